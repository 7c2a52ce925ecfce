"""The machine as one node holds it: applied by the member's thread, read by others under its lock.

Nothing here decides anything. What was applied is handed on to listeners in the order of the log.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol, TypeVar

from coordination.machine.capture import Capture
from coordination.machine.events import Recorded
from coordination.machine.fingerprint import PERIOD_MS, Fingerprint, fingerprint_of, moment_of
from coordination.machine.machine import Applied, Machine
from coordination.machine.policy import Policy
from coordination.machine.state import State

Answer = TypeVar("Answer")

PIECE_PAUSE_S = 0.0005


class Listener(Protocol):
    """Told of what was applied, in the member's thread: must return at once, and neither raise nor read the replica."""

    def on_events(self, events: list[Recorded]) -> None:
        """These events happened, and no others since the last call."""
        ...

    def on_restored(self) -> None:
        """The state was replaced by a snapshot: events may have been missed."""
        ...


class Replica:
    """What `log.raft.Member` drives; see `log.contract.Machine`. Who says `is_compared` calls `take_fingerprint`."""

    def __init__(self, policy: Policy, *, is_compared: bool = False) -> None:
        self._machine = Machine(policy)
        self._lock = threading.Lock()
        self._listeners: list[Listener] = []
        self._is_compared = is_compared
        self._held: tuple[int, Capture] | None = None
        self.fingerprint: Fingerprint | None = None

    def listen(self, listener: Listener) -> None:
        """Add a listener; call it before the member starts."""
        self._listeners.append(listener)

    def apply(self, payload: bytes) -> Applied:
        """Apply one entry of the log; the result has one outcome a command."""
        with self._lock:
            state = self._machine.state
            period = moment_of(state) // PERIOD_MS
            applied = self._machine.apply(payload)
            if self._is_compared and moment_of(state) // PERIOD_MS > period:
                if self._held is not None:
                    self._held[1].close()  # a replay passes many periods in a moment
                self._held = moment_of(state), self._machine.capture()
            # Under the lock: a revision whose events are not in the backlog would be taken for a gap.
            if applied.events:
                for listener in self._listeners:
                    listener.on_events(applied.events)
        return applied

    def snapshot(self) -> Iterator[bytes]:
        """The whole state as it is now, encoded in pieces; to be taken in a thread that may wait."""
        with self._lock:
            capture = self._machine.capture()
        return self._pieces(capture)

    def _pieces(self, capture: Capture) -> Iterator[bytes]:
        try:
            while True:
                with self._lock:
                    piece = next(capture, None)
                if piece is None:
                    return
                yield piece
                # The lock is not fair: whoever applies shall have it between any two pieces.
                time.sleep(PIECE_PAUSE_S)
        finally:
            with self._lock:
                capture.close()

    def take_fingerprint(self) -> bool:
        """Of the state that is held for it, if one is; in a thread that may wait."""
        with self._lock:
            held, self._held = self._held, None
        if held is not None:
            self.fingerprint = fingerprint_of(held[0], self._pieces(held[1]))
        return held is not None

    def encoded(self) -> bytes:
        """The whole state in one piece; the member goes on meanwhile."""
        return b"".join(self.snapshot())

    def restore(self, data: bytes) -> None:
        """Replace the whole state."""
        with self._lock:
            self._machine.restore(data)
        for listener in self._listeners:
            listener.on_restored()

    def events_after(self, revision: int) -> list[Recorded] | None:
        """The recorded events after this revision; None where the state no longer has them all."""
        with self._lock:
            events = self._machine.events_after(revision)
        # Not under the lock: a whole ring takes 30 ms to decode.
        return None if events is None else list(events)

    @contextmanager
    def reading(self) -> Iterator[State]:
        """The live state, for the caller alone while the block lasts: keep it short, and leave it as it was."""
        with self._lock:
            yield self._machine.state

    def read(self, question: Callable[[State], Answer]) -> Answer:
        """The answer of a short question to the live state."""
        with self.reading() as state:
            return question(state)
