"""A hash of the whole state at one log entry, by which running members are compared.

Raft keeps the logs equal, but not the states built from them. A bug, versions that interpret a command
differently, or a flipped bit can make one member diverge, and nothing would show until it became leader. The
idea is etcd's corruption check.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from .state import Snapshot, State

PERIOD_MS = 300_000
"""The state is hashed after the first entry of each such period of `moment_of`, the same entry on every member."""
VALUE_BYTES = 6
"""Prometheus stores values as floats, which hold six bytes exactly."""
LAYOUT = hashlib.sha256(msgspec.json.encode(msgspec.json.schema(Snapshot))).hexdigest()[:8]
"""Identifies the snapshot schema. Versions with different schemas may encode the same state differently."""


class Fingerprint(NamedTuple):
    """A state's hash. Equal `layout` and `moment_ms` with different `value` means that two states diverged."""

    layout: str
    moment_ms: int
    value: int


def moment_of(state: State) -> int:
    """Return the sum of the machine's two clocks, which advances even when one of them stands still.

    The stamp stalls after a node's clock was ahead, and the logical clock stalls while nothing has a
    deadline.
    """
    return state.stamp_ms + state.clock_ms


def fingerprint_of(moment_ms: int, pieces: Iterable[bytes]) -> Fingerprint:
    """Return the fingerprint of a snapshot given in pieces."""
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return Fingerprint(LAYOUT, moment_ms, int.from_bytes(digest.digest()[:VALUE_BYTES], "big"))


def diverged_groups(fingerprints: Mapping[str, Fingerprint]) -> list[list[str]]:
    """Group the nodes by state, largest group first, if comparable fingerprints differ; else return []."""
    moments: dict[tuple[str, int], dict[int, list[str]]] = {}
    for node_id, (layout, moment_ms, value) in sorted(fingerprints.items()):
        moments.setdefault((layout, moment_ms), {}).setdefault(value, []).append(node_id)
    states = max(moments.values(), key=len, default={})
    return sorted(states.values(), key=len, reverse=True) if len(states) > 1 else []
