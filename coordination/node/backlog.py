"""The bounded in-memory queue of events that have been applied but not yet projected."""

import threading
import time
from collections import deque
from itertools import takewhile

from coordination.machine.events import DependencyMet, Recorded, SessionRenewed

EVENTS_MAX = 200_000
"""About 100 MB at most. On overflow, the projection is reconciled from the state instead."""


class Backlog:
    """A `replica.Listener` that queues events. The member's thread fills it, and the projection's drains it."""

    def __init__(self, events_max: int = EVENTS_MAX) -> None:
        self._events: deque[Recorded] = deque()
        self._history: deque[int] = deque()  # the revision of each audited event
        self._events_max = events_max
        self._lock = threading.Lock()
        self._wakeup = threading.Event()
        self._urgent_revision = 0

    def on_events(self, events: list[Recorded]) -> None:
        """Queue `events`. On overflow, drop the whole backlog, which the projection then sees as a gap."""
        is_urgent = any(type(recorded.event) is not SessionRenewed for recorded in events)
        history = []
        if is_urgent:
            # Skip DependencyMet. It changes no row and is never the only event of its revision, and one
            # completion can produce ten thousand of them.
            events = [recorded for recorded in events if type(recorded.event) is not DependencyMet]
            history = [recorded.revision for recorded in events if recorded.event.audited]
        with self._lock:
            is_first = not self._events
            if is_urgent:
                self._urgent_revision = events[-1].revision
            self._events.extend(events)
            self._history.extend(history)
            if len(self._events) > self._events_max:
                self._events.clear()
                self._history.clear()
        if is_first or is_urgent:
            self._wakeup.set()

    def on_restored(self) -> None:
        """Drop the queued events, since the ones that follow a snapshot do not continue from them."""
        with self._lock:
            self._events.clear()
            self._history.clear()
        self._wakeup.set()

    def count_history(self) -> int:
        """Return the number of queued audited events. Each needs its own row in the event history."""
        return len(self._history)

    def first(self, audited_max: int) -> list[Recorded]:
        """Return the oldest whole revisions that contain about `audited_max` audited events.

        Other events are not limited. Of all renewals of a lease or claim in one batch only the last is
        written, so the further the projection lags, the cheaper each one is.
        """
        with self._lock:
            if len(self._history) <= audited_max:
                return list(self._events)
            last = self._history[audited_max - 1]
            return list(takewhile(lambda recorded: recorded.revision <= last, self._events))

    def drop_through(self, revision: int) -> None:
        """Drop the events up to and including `revision`, which has been projected."""
        with self._lock:
            while self._events and self._events[0].revision <= revision:
                self._events.popleft()
            while self._history and self._history[0] <= revision:
                self._history.popleft()

    def wait(self, timeout_s: float, *, heartbeats_until_s: float) -> None:
        """Block until new events arrive or `timeout_s` passes.

        If only heartbeats are queued, let them accumulate until the monotonic time `heartbeats_until_s`.
        Otherwise a large idle fleet would cost one transaction per heartbeat.
        """
        if not self._has_heartbeats_alone():
            self._await_wakeup(timeout_s)
        if self._has_heartbeats_alone():
            self._await_wakeup(heartbeats_until_s - time.monotonic())

    def _has_heartbeats_alone(self) -> bool:
        with self._lock:
            return bool(self._events) and self._events[0].revision > self._urgent_revision

    def _await_wakeup(self, timeout_s: float) -> None:
        self._wakeup.wait(timeout_s)
        self._wakeup.clear()

    def wake(self) -> None:
        """Wake the thread that is blocked in `wait`."""
        self._wakeup.set()

    def __len__(self) -> int:
        return len(self._events)
