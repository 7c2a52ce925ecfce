"""A point-in-time snapshot that is encoded piece by piece while the state keeps changing (copy on write).

Creating a capture copies the containers but not the records, which takes milliseconds where encoding takes a
second. Before a record that has not been encoded yet is changed, `State.changing_session` and its siblings
call `keep_*` to copy it into the capture. Joined together, the pieces equal
`codec.encode_snapshot(snapshot_of(state))` byte for byte.
"""

from collections.abc import Generator, Iterable, Iterator, Sized
from itertools import batched
from typing import Any

import msgspec

from .codec import SNAPSHOT_VERSION
from .ring import Ring
from .state import Lock, Remembered, Session, Snapshot, State, Task

PIECE_RECORDS = 256
"""Small enough that a piece is encoded in well under a millisecond."""

_encode = msgspec.msgpack.Encoder().encode


def array_header(length: int) -> bytes:
    """Return the header of a msgpack array (https://github.com/msgpack/msgpack/blob/master/spec.md)."""
    if length < 1 << 4:
        return bytes([0x90 | length])
    if length < 1 << 16:
        return b"\xdc" + length.to_bytes(2, "big")
    return b"\xdd" + length.to_bytes(4, "big")


class Capture:
    """An iterator over the pieces of a snapshot. Exhaust it or `close` it.

    Commands may be applied between two pieces, but not while a piece is being produced or the capture is
    being closed. Every piece shows the state as it was when the capture was created.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._mutable: dict[str, dict[str, Any]] = {
            "sessions": dict(state.sessions),
            "tasks": dict(state.tasks),
            "locks": dict(state.locks),
        }
        self._lists: dict[str, list[Any] | Ring] = {
            "finals": list(state.finals.values()),
            "deleted": list(state.deleted.items()),
            "lessons": list(state.lessons.values()),
            "affinities": [row for rows in state.affinities.values() for row in rows.values()],
            "ring": state.ring.copy(),
        }
        self._outcomes = {
            "remembered": list(state.remembered.items()),
            "remembered_idle": list(state.remembered_idle.items()),
        }
        self._values: dict[str, Any] = {
            "version": SNAPSHOT_VERSION,
            "revision": state.revision,
            "clock_ms": state.clock_ms,
            "stamp_ms": state.stamp_ms,
            "term": state.term,
            "extended_until_ms": state.extended_until_ms,
            "policy": state.policy,
            "forgotten_revision": state.forgotten_revision,
            "outdated_revision": state.outdated_revision,
        }
        self._pieces = self._encoded()
        state.captures.append(self)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._pieces)
        except StopIteration:
            self.close()
            raise

    def close(self) -> None:
        """Detach from the state, so that changing records are no longer copied. Idempotent."""
        self._pieces.close()
        if self in self._state.captures:
            self._state.captures.remove(self)

    # ---- what is about to change

    def keep_session(self, session: Session) -> None:
        """Copy a session that is about to change."""
        sessions = self._mutable["sessions"]
        if sessions.get(session.session_id) is session:
            sessions[session.session_id] = msgspec.structs.replace(session)

    def keep_task(self, task: Task) -> None:
        """Copy a task, with its claim, that is about to change."""
        tasks = self._mutable["tasks"]
        if tasks.get(task.task_id) is task:
            claim = None if task.claim is None else msgspec.structs.replace(task.claim)
            tasks[task.task_id] = msgspec.structs.replace(task, claim=claim)

    def keep_lock(self, lock: Lock) -> None:
        """Copy a lock that is about to change."""
        locks = self._mutable["locks"]
        if locks.get(lock.lock_key) is lock:
            locks[lock.lock_key] = msgspec.structs.replace(lock)

    # ---- pieces

    def _encoded(self) -> Generator[bytes]:
        """Yield the snapshot field by field, releasing each field's records once they are encoded."""
        yield array_header(len(Snapshot.__struct_fields__))
        for name in Snapshot.__struct_fields__:
            if name in self._mutable:
                yield from _array(self._mutable[name], self._mutable[name].values())
                self._mutable[name] = {}
            elif name in self._lists:
                records = self._lists.pop(name)
                yield from _array(records, records)
            elif name in self._outcomes:
                outcomes = self._outcomes.pop(name)
                yield from _array(outcomes, (_remembered(entry) for entry in outcomes))
            else:
                yield _encode(self._values[name])


def _remembered(entry: tuple[bytes, Any]) -> Remembered:
    return Remembered(request_id=entry[0], outcome=entry[1])


def _array[Record](sized: Sized, records: Iterable[Record]) -> Iterator[bytes]:
    yield array_header(len(sized))
    for piece in batched(records, PIECE_RECORDS, strict=False):
        yield _encode(piece)[len(array_header(len(piece))) :]
