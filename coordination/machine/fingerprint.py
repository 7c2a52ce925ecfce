"""A number that stands for a node's whole state after one entry of the log, so that members can be compared while they run.

Raft keeps the logs equal, not what is made of them: a defect, versions that read a command differently, or a bit that
flips in memory leave one member with a state of its own, and nothing fails until it leads. Source: etcd's corruption check.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from .state import Snapshot

PERIOD_MS = 300_000
"""The first entry of each such period is the one, by the stamps in the log: the same on every member."""
VALUE_BYTES = 6
"""What a float holds exactly, as Prometheus needs it."""
LAYOUT = hashlib.sha256(msgspec.json.encode(msgspec.json.schema(Snapshot))).hexdigest()[:8]
"""Another version may write the same state in other bytes."""


class Fingerprint(NamedTuple):
    """Two of one `layout` and `stamp_ms`, the stamp of their entry, have one `value` if the states were the same."""

    layout: str
    stamp_ms: int
    value: int


def fingerprint_of(stamp_ms: int, pieces: Iterable[bytes]) -> Fingerprint:
    """Of a snapshot in pieces."""
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return Fingerprint(LAYOUT, stamp_ms, int.from_bytes(digest.digest()[:VALUE_BYTES], "big"))


def parted(fingerprints: Mapping[str, Fingerprint]) -> list[list[str]]:
    """The nodes of each state, the most common first, where some that can be compared differ; else nothing."""
    moments: dict[tuple[str, int], dict[int, list[str]]] = {}
    for node_id, (layout, stamp_ms, value) in sorted(fingerprints.items()):
        moments.setdefault((layout, stamp_ms), {}).setdefault(value, []).append(node_id)
    states = max(moments.values(), key=len, default={})
    return sorted(states.values(), key=len, reverse=True) if len(states) > 1 else []
