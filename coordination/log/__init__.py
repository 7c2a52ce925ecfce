"""The replicated log: pysyncobj's Raft, with our own journal, transport and snapshots.

The package delivers opaque payloads to a state machine, in the same order on every member, and reports the
outcome of each. It knows nothing about the rules or the database, and nothing outside it imports pysyncobj.
Start with `contract` and `raft` for the interface, and `replica` for the implementation. docs/consensus.md
lists the guarantees.

`client` and `protocol` are not part of Raft: they are how a web process talks to a node.
"""
