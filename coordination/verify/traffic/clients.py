"""What a run's clients share, and the sequential client that makes and records their calls."""

import asyncio
import random
import time
import uuid
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from coordination.verify.api import ATTEMPT_TIMEOUT_S, RETRY_PAUSE_S, Answer, Api, NotSent
from coordination.verify.history import Seen
from coordination.verify.traffic.recorder import Recorder

OPERATION_DEADLINE_S = 20.0


@dataclass(slots=True)
class Names:
    """The names that a run uses. All contain the run's id, so they cannot clash with a live system's."""

    run: str

    @property
    def capability(self) -> str:
        """The capability that the run's tasks require and that only its sessions have."""
        return f"verify-{self.run}"

    def lock(self, number: int) -> str:
        """Return a lock's key."""
        return f"verify/{self.run}/lock-{number}"

    def session(self, role: str, number: int) -> str:
        """Return a session's name."""
        return f"verify-{self.run}-{role}-{number}"

    def task(self, number: int) -> str:
        """Return a task's idempotency_key."""
        return f"verify-{self.run}-task-{number}"

    @property
    def task_type(self) -> str:
        """The type of the run's tasks."""
        return f"verify.{self.run}"


@dataclass(frozen=True, slots=True)
class Load:
    """The shape of the workload: the number of clients of each kind, their think time, and the TTLs."""

    registers: int = 2
    writers: int = 2
    readers: int = 2
    locks: int = 2
    owners: int = 3
    sessions: int = 2
    contenders: int = 2
    enqueuers: int = 2
    workers: int = 4
    watchers: int = 2
    think_s: float = 0.06
    lock_ttl_s: float = 3.0
    claim_ttl_s: float = 3.0
    generation_s: float = 30.0
    open_tasks_max: int = 60


@dataclass(slots=True)
class Traffic:
    """The state shared by a run's clients, including the `stopping` event that ends them."""

    api: Api
    recorder: Recorder
    names: Names
    load: Load
    seed: int
    lease_s: float = 30.0
    heartbeat_s: float = 10.0
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    seen: list[Seen] = field(default_factory=list)
    watched_to: dict[str, int] = field(default_factory=dict)
    live_sessions: dict[str, int] = field(default_factory=dict)
    watch_until: int | None = None
    _counts: Counter[str] = field(default_factory=Counter)
    _open: set[str] = field(default_factory=set)
    _completed: set[str] = field(default_factory=set)
    _in_doubt: set[str] = field(default_factory=set)
    _claim_tokens: dict[str, int] = field(default_factory=dict)

    def next(self, what: str) -> int:
        """Return the next number, from 1, of the counter named `what`."""
        self._counts[what] += 1
        return self._counts[what]

    @property
    def is_over(self) -> bool:
        """Whether the traffic has been told to stop."""
        return self.stopping.is_set()

    async def pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the traffic stops."""
        try:
            async with asyncio.timeout(seconds):
                await self.stopping.wait()
        except TimeoutError:
            return

    def client(self, name: str) -> Client:
        """Return a new client, with a random generator seeded from the run's seed and `name`."""
        return Client(self, random.Random(f"{self.seed} {name}"))

    def note_enqueued(self, task: str) -> None:
        """Record that a task is known to exist."""
        if task not in self._completed:
            self._open.add(task)

    def note_claimed(self, task: str, token: int) -> int:
        """Record a claim, and return the token of the earlier one that it supersedes, or 0."""
        known = self._claim_tokens.get(task, 0)
        self._claim_tokens[task] = max(known, token)
        return known if known < token else 0

    def note_completed(self, task: str) -> None:
        """Record that a task is known to be completed."""
        self._claim_tokens.pop(task, None)
        self._completed.add(task)
        self._open.discard(task)

    def note_in_doubt(self, task: str) -> None:
        """Record that a task's completion has an unknown outcome."""
        self._in_doubt.add(task)

    @property
    def has_backlog(self) -> bool:
        """Whether too many tasks are open. Those in doubt do not count, as they may stay so until the drain."""
        return len(self._open - self._in_doubt) >= self.load.open_tasks_max

    @property
    def open_tasks(self) -> int:
        """The number of tasks that are known to exist, but not yet known to be completed."""
        return len(self._open)


class Client:
    """One sequential client; `number` is its current process number in the history."""

    def __init__(self, traffic: Traffic, rng: random.Random) -> None:
        self.traffic, self.rng = traffic, rng
        self._repeats = rng.random() < 0.5
        self._at = rng.randrange(traffic.api.count)
        self.number = traffic.recorder.process()

    def is_over(self) -> bool:
        """Return whether the traffic has been told to stop."""
        return self.traffic.is_over

    async def think(self, times: float = 1.0) -> None:
        """Pause between two calls."""
        await self.traffic.pause(self.rng.uniform(0.2, 1.8) * self.traffic.load.think_s * times)

    async def do(
        self,
        op: str,
        key: str | None,
        method: str,
        path: str,
        body: Any = None,
        *,
        recorded_input: dict[str, Any] | None = None,
        output_of: Callable[[Answer], dict[str, Any]] | None = None,
        key_of: Callable[[Answer], str | None] | None = None,
        timeout_s: float = ATTEMPT_TIMEOUT_S,
    ) -> Answer | None:
        """Make one API call, with retries if this client makes them, and record it as an operation.

        `recorded_input` replaces the body as the recorded input. `output_of` builds the recorded output from the response.
        `key_of` takes the key from the response, for operations that only learn it there. Returns None if the
        outcome is unknown or the request was never sent.
        """
        recorder = self.traffic.recorder
        begun = recorder.invoke(self.number, op, key, body if recorded_input is None else recorded_input)
        try:
            answer, attempts = await self._send_with_retries(
                method, path, body, timeout_s, certain=op != "task.enqueue"
            )
        except asyncio.CancelledError:
            recorder.finish(begun, key, None)
            raise
        if not attempts:
            recorder.forget(begun)
            self._at += 1
            await self.traffic.pause(RETRY_PAUSE_S)
            return None
        output = None
        if answer is not None:
            output = {"status": answer.status} | (output_of or fields_of)(answer)
            key = key_of(answer) if key_of is not None else key
        recorder.finish(begun, key, output, 0 if answer is None else answer.index, attempts)
        if answer is None:
            self.number = recorder.process()
            self._at += 1
        elif answer.status >= 429:
            self._at += 1
            await self.traffic.pause(RETRY_PAUSE_S)
        return answer

    async def _send_with_retries(
        self, method: str, path: str, body: Any, timeout_s: float, *, certain: bool
    ) -> tuple[Answer | None, int]:
        """Return the response, or None if the outcome is unknown, and how many requests were sent.

        `certain` says that a 503 `no-leader` proves that nothing happened. That is false for an enqueue,
        which stores the task's row first and keeps offering it to the log.
        """
        # Not derived from the seed, because a running system remembers the keys of earlier runs.
        idempotency_key = "" if method == "GET" or "request_id" in (body or ()) else uuid.uuid4().hex
        ends_s = time.monotonic() + OPERATION_DEADLINE_S
        is_unknown, attempts = False, 0
        while True:
            try:
                answer = await self.traffic.api.attempt(
                    method, path, body, at=self._at, idempotency_key=idempotency_key, timeout_s=timeout_s
                )
                attempts += 1
            except NotSent:
                answer = None
                if not attempts:
                    return None, 0
            else:
                if answer is not None and answer.status < 429:
                    return answer, attempts
                is_unknown = is_unknown or answer is None or (answer.status == 503 and not certain)
            if not self._repeats or time.monotonic() > ends_s:
                return (None if is_unknown else answer), attempts
            self._at += 1
            await asyncio.sleep(RETRY_PAUSE_S)


def fields_of(answer: Answer) -> dict[str, Any]:
    """Return the body's fields, with its own `status` renamed to `state` as in the API's batch responses."""
    if not isinstance(answer.body, dict):
        return {}
    body = {name: value for name, value in answer.body.items() if name != "status"}
    if "status" in answer.body and answer.is_ok:
        body["state"] = answer.body["status"]
    return body
