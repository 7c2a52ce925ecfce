"""The replicated state machine: pure rules over commands, events and state.

A rule (`rules/`) reads the state and turns a command into events; `evolve` applies each event to the state;
`Machine` runs the two for every log entry. Nothing in this package reads a clock, draws a random number, does
I/O or logs. Time arrives in `Tick` commands and jitter is derived from request ids, so all members that apply
the same log reach the same state, byte for byte.
"""
