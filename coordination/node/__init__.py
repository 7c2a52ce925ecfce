"""The node process: a Raft member, its state machine, its private HTTP interface and its background duties.

`runner` assembles the parts. A command passes through `http`, `owners`, `throttle` and `proposer` into the log,
and is applied by `replica`. Its events go to `waiters` (long polls) and through `backlog` to the projection.
"""
