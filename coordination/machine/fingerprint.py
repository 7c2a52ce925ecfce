"""A number that stands for a node's whole state after one entry of the log, so that members can be compared while they run.

Raft keeps the logs equal, not what is made of them: a defect, versions that read a command differently, or a bit that
flips in memory leave one member with a state of its own, and nothing fails until it leads. Source: etcd's corruption check.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from .state import Snapshot, State

PERIOD_MS = 300_000
"""The first entry of each such period is the one, by `moment_of`: the same on every member."""
VALUE_BYTES = 6
"""What a float holds exactly, as Prometheus needs it."""
LAYOUT = hashlib.sha256(msgspec.json.encode(msgspec.json.schema(Snapshot))).hexdigest()[:8]
"""Another version may write the same state in other bytes."""


class Fingerprint(NamedTuple):
    """Two of one `layout` and `moment_ms`, that of their entry, have one `value` if the states were the same."""

    layout: str
    moment_ms: int
    value: int


def moment_of(state: State) -> int:
    """Both of the machine's times. The stamp stands still after a node's clock was ahead, the other while nothing waits."""
    return state.stamp_ms + state.clock_ms


def fingerprint_of(moment_ms: int, pieces: Iterable[bytes]) -> Fingerprint:
    """Of a snapshot in pieces."""
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return Fingerprint(LAYOUT, moment_ms, int.from_bytes(digest.digest()[:VALUE_BYTES], "big"))


def parted(fingerprints: Mapping[str, Fingerprint]) -> list[list[str]]:
    """The nodes of each state, the most common first, where some that can be compared differ; else nothing."""
    moments: dict[tuple[str, int], dict[int, list[str]]] = {}
    for node_id, (layout, moment_ms, value) in sorted(fingerprints.items()):
        moments.setdefault((layout, moment_ms), {}).setdefault(value, []).append(node_id)
    states = max(moments.values(), key=len, default={})
    return sorted(states.values(), key=len, reverse=True) if len(states) > 1 else []
