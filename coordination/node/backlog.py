"""Events that wait to be projected, bounded; and a bell that rings when there are new ones."""

import threading
import time
from collections import deque
from itertools import takewhile

from coordination.machine.events import DependencyMet, Recorded, SessionRenewed

EVENTS_MAX = 200_000
"""Some 100 MB at the most. Beyond it the rows are reconciled from the state instead."""


class Backlog:
    """A `replica.Listener`. Filled by the member's thread, emptied by the projection's."""

    def __init__(self, events_max: int = EVENTS_MAX) -> None:
        self._events: deque[Recorded] = deque()
        self._history: deque[int] = deque()  # the revision of each that is audited
        self._events_max = events_max
        self._lock = threading.Lock()
        self._bell = threading.Event()
        self._pressing_revision = 0

    def on_events(self, events: list[Recorded]) -> None:
        """Keep events; where there are too many all of them go, which the projection sees as a gap."""
        is_pressing = any(type(recorded.event) is not SessionRenewed for recorded in events)
        history = []
        if is_pressing:
            # No row shows these, none is alone in its revision, and one completion may make ten thousand.
            events = [recorded for recorded in events if type(recorded.event) is not DependencyMet]
            history = [recorded.revision for recorded in events if recorded.event.audited]
        with self._lock:
            is_first = not self._events
            if is_pressing:
                self._pressing_revision = events[-1].revision
            self._events.extend(events)
            self._history.extend(history)
            if len(self._events) > self._events_max:
                self._events.clear()
                self._history.clear()
        if is_first or is_pressing:
            self._bell.set()

    def on_restored(self) -> None:
        """Events were missed: what is kept no longer joins what comes."""
        with self._lock:
            self._events.clear()
            self._history.clear()
        self._bell.set()

    def count_history(self) -> int:
        """How many of its events are audited. Each of these costs a row of its own."""
        return len(self._history)

    def first(self, of_history: int) -> list[Recorded]:
        """Whole revisions with about so many audited events, and however many others: of all the renewals of a lease or a
        claim that come together only the last is written, so the further behind the rows are, the less each costs.
        """
        with self._lock:
            if len(self._history) <= of_history:
                return list(self._events)
            last = self._history[of_history - 1]
            return list(takewhile(lambda recorded: recorded.revision <= last, self._events))

    def drop_through(self, revision: int) -> None:
        """Forget events up to a revision that is projected."""
        with self._lock:
            while self._events and self._events[0].revision <= revision:
                self._events.popleft()
            while self._history and self._history[0] <= revision:
                self._history.popleft()

    def wait(self, timeout_s: float, *, heartbeats_until_s: float) -> None:
        """Return when new events came, or after a while. Heartbeats alone gather until that time of the monotonic clock:
        a large fleet that does nothing would have a transaction for each.
        """
        if not self._has_heartbeats_alone():
            self._await_bell(timeout_s)
        if self._has_heartbeats_alone():
            self._await_bell(heartbeats_until_s - time.monotonic())

    def _has_heartbeats_alone(self) -> bool:
        with self._lock:
            return bool(self._events) and self._events[0].revision > self._pressing_revision

    def _await_bell(self, timeout_s: float) -> None:
        self._bell.wait(timeout_s)
        self._bell.clear()

    def ring(self) -> None:
        """Let whoever waits look again."""
        self._bell.set()

    def __len__(self) -> int:
        return len(self._events)
