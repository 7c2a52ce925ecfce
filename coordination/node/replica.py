"""The node's copy of the state machine, updated by the member's thread and read by others under a lock.

This module makes no decisions. It passes the resulting events to its listeners, in log order.
"""

import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Protocol

from coordination.machine.capture import Capture
from coordination.machine.events import Recorded
from coordination.machine.fingerprint import PERIOD_MS, Fingerprint, fingerprint_of, moment_of
from coordination.machine.machine import Applied, Machine
from coordination.machine.policy import Policy
from coordination.machine.state import State

PIECE_PAUSE_S = 0.0005


class Listener(Protocol):
    """A subscriber to applied events.

    It is called in the member's thread, so it must return quickly, must not raise, and must not read the
    replica.
    """

    def on_events(self, events: list[Recorded]) -> None:
        """Handle all events since the previous call."""
        ...

    def on_restored(self) -> None:
        """Handle the replacement of the state by a snapshot, after which events may have been missed."""
        ...


class Replica:
    """The `log.contract.Machine` that a node's Raft member drives.

    With `is_compared`, the state is captured periodically for comparison with the other members, and the
    owner must call `take_fingerprint` regularly.
    """

    def __init__(self, policy: Policy, *, is_compared: bool = False) -> None:
        self._machine = Machine(policy)
        self._lock = threading.Lock()
        self._listeners: list[Listener] = []
        self._is_compared = is_compared
        self._capture: tuple[int, Capture] | None = None
        self.fingerprint: Fingerprint | None = None

    def listen(self, listener: Listener) -> None:
        """Add a listener; call it before the member starts."""
        self._listeners.append(listener)

    def apply(self, payload: bytes) -> Applied:
        """Apply one log entry. The result has one outcome per command."""
        with self._lock:
            state = self._machine.state
            period = moment_of(state) // PERIOD_MS
            applied = self._machine.apply(payload)
            if self._is_compared and moment_of(state) // PERIOD_MS > period:
                if self._capture is not None:
                    self._capture[1].close()  # superseded; a replay passes many periods in quick succession
                self._capture = moment_of(state), self._machine.capture()
            # Notify under the lock. Otherwise the projection could see a revision whose events are not in the
            # backlog yet, and mistake that for a gap.
            if applied.events:
                for listener in self._listeners:
                    listener.on_events(applied.events)
        return applied

    def snapshot(self) -> Iterator[bytes]:
        """Capture the state now, and return its encoding in pieces. Iterate only in a thread that may block."""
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
                # The lock is not fair, so sleep to let the member's thread take it between pieces.
                time.sleep(PIECE_PAUSE_S)
        finally:
            with self._lock:
                capture.close()

    def take_fingerprint(self) -> bool:
        """Hash the state captured for comparison, and return whether there was one. This may block."""
        with self._lock:
            captured, self._capture = self._capture, None
        if captured is not None:
            self.fingerprint = fingerprint_of(captured[0], self._pieces(captured[1]))
        return captured is not None

    def encoded(self) -> bytes:
        """Return the whole encoded state, without blocking the member for the duration."""
        return b"".join(self.snapshot())

    def restore(self, data: bytes) -> None:
        """Replace the whole state."""
        with self._lock:
            self._machine.restore(data)
        for listener in self._listeners:
            listener.on_restored()

    def events_after(self, revision: int) -> list[Recorded] | None:
        """Return the events after `revision`, or None if the state no longer holds them all."""
        with self._lock:
            events = self._machine.events_after(revision)
        # Decode outside the lock: a full ring buffer of events takes 30 ms.
        return None if events is None else list(events)

    @contextmanager
    def reading(self) -> Generator[State]:
        """Lock and yield the live state. Keep the block short, and do not modify the state."""
        with self._lock:
            yield self._machine.state

    def read[Answer](self, query: Callable[[State], Answer]) -> Answer:
        """Return `query(state)`, called under the lock. It must be quick."""
        with self.reading() as state:
            return query(state)
