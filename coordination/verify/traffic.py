"""The workload: many small API clients ("processes") that each make one call at a time and record it.

The seed determines what each client asks for; how their calls interleave depends on the machine. Half of the
clients retry a call whose response was lost, with the same Idempotency-Key, as the API recommends. The others
leave its outcome unknown. A client whose call ends with an unknown outcome continues under a new process
number.
"""

import asyncio
import hashlib
import json
import random
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote

import aiohttp
import msgspec

from coordination.verify.history import Operation, Seen, encode

ATTEMPT_TIMEOUT_S = 8.0
OPERATION_DEADLINE_S = 20.0
RETRY_PAUSE_S = 0.25
PAGE = 500
PAGES_MAX = 10_000
WATCH_PAUSE_S = 0.3
STREAM_READ_S = 40.0
CLAIM_WAIT_S = 1.0
WORKER_WAIT_S = 2.5
"""Long enough for a lost wake-up to show: with shorter waits, another worker soon takes the task."""
MISTAKES_APART_S = 20.0
"""Minimum time between a worker's deliberate mistakes: three expired claims in a row fail its session."""


@dataclass(frozen=True, slots=True)
class Answer:
    """An API response: its status, its body, and the revision from its X-Raft-Index header."""

    status: int
    body: Any
    index: int

    @property
    def is_ok(self) -> bool:
        """Whether the call succeeded."""
        return 200 <= self.status < 300


class NotSent(Exception):
    """The connection failed, so the request was never sent."""


class Refused(Exception):
    """The system under test gave no usable response to a setup or inspection call."""


class Api:
    """A client for the HTTP API at one or more addresses. Retries rotate through the addresses."""

    def __init__(self, urls: list[str], key: str) -> None:
        self._urls = [f"{url.rstrip('/')}/api/v1/" for url in urls]
        self._key = key
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        connector = aiohttp.TCPConnector(limit=0, force_close=False)
        self._session = aiohttp.ClientSession(
            connector=connector, headers={"Authorization": f"Bearer {self._key}"}, trust_env=False
        )
        # aiohttp silently repeats a PUT or DELETE whose connection breaks, which would hide that the first may
        # have been applied. It has no public switch for that.
        self._session._retry_connection = False  # noqa: SLF001
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._session is not None:
            await self._session.close()

    @property
    def count(self) -> int:
        """The number of addresses."""
        return len(self._urls)

    async def attempt(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        at: int = 0,
        idempotency_key: str = "",
        timeout_s: float = ATTEMPT_TIMEOUT_S,
    ) -> Answer | None:
        """Send one request to address number `at`; return None if the outcome is unknown. Raises NotSent."""
        assert self._session is not None, "use it as a context manager"
        headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
        try:
            async with self._session.request(
                method,
                self._urls[at % len(self._urls)] + path,
                json=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=timeout_s),
            ) as response:
                content = await response.read()
                index = int(response.headers.get("X-Raft-Index") or 0)
                return _parse_answer(response.status, content, index)
        except aiohttp.ClientConnectorError as error:
            raise NotSent(str(error)) from error
        except (aiohttp.ClientError, TimeoutError):
            return None

    async def events(self, after: int, at: int) -> "aiohttp.ClientResponse":
        """Open the event stream after an index; the caller closes it. Raises ClientError and TimeoutError."""
        assert self._session is not None
        return await self._session.get(
            f"{self._urls[at % len(self._urls)]}events",
            headers={"Accept": "text/event-stream", "Last-Event-ID": str(after)},
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=STREAM_READ_S),
        )

    async def ask(self, method: str, path: str, body: Any = None, *, deadline_s: float = 60.0) -> Answer:
        """Make an unrecorded setup or inspection call, retrying until the status is below 500 and not 429.

        Raises Refused after `deadline_s`.
        """
        ends_s, at, key = time.monotonic() + deadline_s, 0, uuid.uuid4().hex if method != "GET" else ""
        answer: Answer | None = None
        while time.monotonic() < ends_s:
            try:
                answer = await self.attempt(method, path, body, at=at, idempotency_key=key)
            except NotSent:
                answer = None
            if answer is not None and answer.status < 500 and answer.status != 429:
                return answer
            at += 1
            await asyncio.sleep(RETRY_PAUSE_S)
        raise Refused(f"{method} {path}: no answer within {deadline_s:.0f} s (the last one: {answer})")

    async def require(self, method: str, path: str, body: Any = None) -> Any:
        """Like `ask`, but return the body, and raise Refused unless the call succeeded."""
        answer = await self.ask(method, path, body)
        if not answer.is_ok:
            raise Refused(f"{method} {path}: {answer.status} {answer.body}")
        return answer.body


def _parse_answer(status: int, content: bytes, index: int) -> Answer | None:
    """Parse a response; return None if it leaves open whether the request took effect."""
    try:
        body = msgspec.json.decode(content) if content else None
    except msgspec.MsgspecError:
        return None
    if status < 500 and status != 408:
        return Answer(status, body, index)
    is_certain = status == 503 and isinstance(body, dict) and _slug(body) == "no-leader"
    return Answer(status, body, index) if is_certain else None


def _slug(body: dict[str, Any]) -> str:
    return str(body.get("type", "")).rpartition("/")[2]


class Recorder:
    """The writer of the history file. Operations still pending when it closes are written as unknown."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb")
        self._pending: dict[int, Operation] = {}
        self._processes = 0
        self.successes_ns: list[tuple[int, int]] = []

    def process(self) -> int:
        """Return a new process number."""
        self._processes += 1
        return self._processes

    def invoke(self, process: int, op: str, key: str | None, body: dict[str, Any]) -> Operation:
        """Record the start of an operation."""
        begun = Operation(
            process=process,
            op=op,
            key=key,
            input=body,
            output=None,
            invoke_ns=time.monotonic_ns(),
            return_ns=None,
        )
        self._pending[id(begun)] = begun
        return begun

    def forget(self, begun: Operation) -> None:
        """Discard an operation whose request was never sent."""
        del self._pending[id(begun)]

    def finish(
        self,
        begun: Operation,
        key: str | None,
        output: dict[str, Any] | None,
        revision: int = 0,
        attempts: int = 1,
    ) -> None:
        """Write a finished operation; `output` is None if its outcome is unknown."""
        del self._pending[id(begun)]
        now_ns = time.monotonic_ns()
        done = Operation(
            process=begun.process,
            op=begun.op,
            key=key,
            input=begun.input,
            output=output,
            invoke_ns=begun.invoke_ns,
            return_ns=None if output is None else now_ns,
            revision=revision,
            gave_up_ns=now_ns if output is None else None,
            attempts=attempts,
        )
        if done.is_ok:
            self.successes_ns.append((done.invoke_ns, now_ns))
        self._file.write(encode(done))

    def close(self) -> None:
        """Write the pending operations as unknown, and close the file."""
        for begun in self._pending.values():
            self._file.write(encode(begun))
        self._pending.clear()
        self._file.close()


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

    def client(self, name: str) -> "Client":
        """Return a new client, with a random generator seeded from the run's seed and `name`."""
        return Client(self, random.Random(f"{self.seed} {name}"))

    def roles(self) -> list[Awaitable[None]]:
        """Return one coroutine per client, to be run concurrently."""
        load = self.load
        found: list[Awaitable[None]] = []
        for register in range(load.registers):
            shared = Register(self, register)
            found += [shared.write(self.client(f"w{register}.{n}")) for n in range(load.writers)]
            found += [shared.read(self.client(f"r{register}.{n}")) for n in range(load.readers)]
        for lock in range(load.locks):
            found += [hold_locks(self.client(f"l{lock}.{n}"), lock) for n in range(load.owners)]
        for session in range(load.sessions):
            found += [contend(self.client(f"s{session}.{n}"), session) for n in range(load.contenders)]
        found += [enqueue(self.client(f"e{n}")) for n in range(load.enqueuers)]
        found += [work(self.client(f"k{n}")) for n in range(load.workers)]
        return found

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
            output = {"status": answer.status} | (output_of or _fields)(answer)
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


def _fields(answer: Answer) -> dict[str, Any]:
    """Return the body's fields, with its own `status` renamed to `state` as in the API's batch responses."""
    if not isinstance(answer.body, dict):
        return {}
    body = {name: value for name, value in answer.body.items() if name != "status"}
    if "status" in answer.body and answer.is_ok:
        body["state"] = answer.body["status"]
    return body


# --- registers -----------------------------------------------------------------------------------


class Register:
    """A register for the linearizability check: a session's `metadata.value`.

    It is written with PATCH and read with a linearizable GET. The session sends no heartbeats, because its
    metadata outlives its lease and its owner may still change it. The session is replaced every
    `generation_s`, which keeps each history short enough to search.
    """

    def __init__(self, traffic: Traffic, number: int) -> None:
        self._traffic, self._number = traffic, number
        self._name, self._until_s = "", 0.0
        self._turn = asyncio.Lock()

    async def _current(self) -> str:
        """Return the current session's name, replacing the session if it is due. May be empty at shutdown."""
        async with self._turn:
            while time.monotonic() >= self._until_s and not self._traffic.is_over:
                await self._make_next()
            return self._name

    async def _make_next(self) -> None:
        api, names = self._traffic.api, self._traffic.names
        name = names.session(f"register-{self._number}", self._traffic.next("register"))
        body = {"session_name": name, "tier": "worker", "provider": "claude"}
        try:
            registered = await api.ask("POST", "sessions", body, deadline_s=15.0)
            if not registered.is_ok:
                return
            self._traffic.live_sessions[name] = registered.body["lease_token"]
            await api.ask("GET", f"sessions/{name}?min_index={registered.index}", deadline_s=15.0)
        except Refused:
            return
        self._name = name
        self._until_s = time.monotonic() + self._traffic.load.generation_s

    async def write(self, client: Client) -> None:
        """Keep writing values, each of them unique."""
        while not client.is_over():
            name = await self._current()
            value = self._traffic.next("value")
            if name and not client.is_over():
                await client.do(
                    "register.write",
                    name,
                    "PATCH",
                    f"sessions/{name}",
                    {"metadata": {"value": value}},
                    recorded_input={"value": value},
                    output_of=_refusal,
                )
            await client.think()

    async def read(self, client: Client) -> None:
        """Keep reading the register."""
        while not client.is_over():
            name = await self._current()
            if name and not client.is_over():
                await client.do(
                    "register.read",
                    name,
                    "GET",
                    f"sessions/{name}?consistency=linearizable",
                    recorded_input={},
                    output_of=_value,
                )
            await client.think()


def _value(answer: Answer) -> dict[str, Any]:
    return {"value": answer.body["metadata"].get("value")} if answer.is_ok else _refusal(answer)


def _refusal(answer: Answer) -> dict[str, Any]:
    return {} if answer.is_ok else _fields(answer)


# --- locks ---------------------------------------------------------------------------------------


async def hold_locks(client: Client, number: int) -> None:
    """Repeatedly acquire, renew and release a lock; sometimes let it expire, or release it too late."""
    traffic, rng = client.traffic, client.rng
    ttl_s = traffic.load.lock_ttl_s
    while not client.is_over():
        owner = f"owner-{client.number}"
        key = traffic.names.lock(number)
        path = f"locks/{quote(key, safe='')}"
        body = {"owner_id": owner, "ttl_s": ttl_s, "wait_s": rng.choice([0, 0, 1.0, ttl_s])}
        taken = await client.do("lock.acquire", key, "POST", f"{path}/acquire", body)
        if taken is None or not taken.is_ok:
            await client.think(2)
            continue
        holder = {"owner_id": owner, "fencing_token": taken.body["fencing_token"]}
        for _ in range(rng.choice([0, 0, 1, 2])):
            await client.think()
            renewed = await client.do("lock.renew", key, "POST", f"{path}/renew", holder | {"ttl_s": ttl_s})
            if renewed is None or not renewed.is_ok:
                break
        fate = rng.random()
        if fate < 0.08:
            continue  # leave it to expire, unless this owner's next acquire renews it
        if fate < 0.14:
            await traffic.pause(ttl_s * rng.uniform(0.9, 2.0))
        else:
            await client.think()
        if f"owner-{client.number}" == owner:
            await client.do("lock.release", key, "POST", f"{path}/release", holder)


# --- sessions ------------------------------------------------------------------------------------


def _session_body(traffic: Traffic, name: str) -> dict[str, Any]:
    return {
        "session_name": name,
        "tier": "worker",
        "provider": "claude",
        "capabilities": [traffic.names.capability],
        "max_concurrent_tasks": 5,
    }


async def _register(client: Client, name: str, lease_token: int = 0) -> int:
    """Register a session and return its lease token, or 0 on failure."""
    body = _session_body(client.traffic, name) | ({"lease_token": lease_token} if lease_token else {})
    answer = await client.do("session.register", name, "POST", "sessions", body)
    if answer is None or not answer.is_ok:
        return 0
    client.traffic.live_sessions[name] = answer.body["lease_token"]
    return int(answer.body["lease_token"])


async def _heartbeat(client: Client, name: str, token: int) -> Answer | None:
    return await client.do(
        "session.heartbeat", name, "POST", f"sessions/{name}/heartbeat", {"lease_token": token}
    )


async def contend(client: Client, number: int) -> None:
    """Compete for a shared session name: hold its lease for a while, then go silent to be taken over.

    Each takeover is followed by a heartbeat with the superseded token, as if its holder had woken up.
    """
    traffic, rng = client.traffic, client.rng
    name = traffic.names.session("shared", number)
    while not client.is_over():
        superseded = traffic.live_sessions.get(name, 0)
        token = await _register(client, name)
        if not token:
            await traffic.pause(rng.uniform(0.2, 0.8))
            continue
        if 0 < superseded < token:
            await _heartbeat(client, name, superseded)
        for _ in range(rng.randint(2, 8)):
            await traffic.pause(traffic.lease_s * rng.uniform(0.1, 0.6))
            if client.is_over():
                return
            if rng.random() < 0.15:
                await _register(client, name, token)
            heartbeat = await _heartbeat(client, name, token)
            if heartbeat is not None and not heartbeat.is_ok and heartbeat.status < 429:
                break


# --- tasks ---------------------------------------------------------------------------------------


async def enqueue(client: Client) -> None:
    """Keep enqueuing tasks, some of them twice, and pause while too many are open."""
    traffic, rng = client.traffic, client.rng
    while not client.is_over():
        if traffic.has_backlog:
            await traffic.pause(0.2)
            continue
        name = traffic.names.task(traffic.next("task"))
        body = {
            "idempotency_key": name,
            "task_type": traffic.names.task_type,
            "task_data": {"name": name},
            "priority": rng.randint(0, 3),
            "required_capabilities": [traffic.names.capability],
            "max_retries": 100,
            "claim_ttl_s": traffic.load.claim_ttl_s,
        }
        answer = await _enqueue(client, body)
        if answer is None or rng.random() < 0.1:
            await client.think()
            await _enqueue(client, body)
        await client.think(2)


async def _enqueue(client: Client, body: dict[str, Any]) -> Answer | None:
    answer = await client.do(
        "task.enqueue",
        body["idempotency_key"],
        "POST",
        "tasks",
        body,
        key_of=lambda response: response.body["id"] if response.is_ok else body["idempotency_key"],
    )
    if answer is not None and answer.is_ok:
        client.traffic.note_enqueued(answer.body["id"])
    return answer


async def work(client: Client) -> None:
    """Act as a worker that claims and completes tasks, and sometimes abandons one or completes it late."""
    traffic = client.traffic
    while not client.is_over():
        name = traffic.names.session("worker", traffic.next("worker"))
        token = await _register(client, name)
        if token:
            await _work_as(client, name, token)
        else:
            await client.think(4)


async def _work_as(client: Client, name: str, token: int) -> None:
    """Work as one session until it is rejected or can get no more tasks, or an outcome is unknown."""
    traffic, rng = client.traffic, client.rng
    heartbeat_at_s, mistake_at_s = time.monotonic(), float("-inf")
    number = client.number
    while not client.is_over() and client.number == number:
        if time.monotonic() - heartbeat_at_s > traffic.heartbeat_s * 0.8:
            heartbeat_at_s = time.monotonic()
            heartbeat = await _heartbeat(client, name, token)
            if heartbeat is not None and not heartbeat.is_ok and heartbeat.status < 429:
                return
        # A claim that waits nearly always gets a task, which would leave few empty claims to check.
        claimed = await _claim(client, name, token, wait_s=rng.choice([0, WORKER_WAIT_S]))
        if claimed is None:
            continue
        if not claimed.is_ok:
            if claimed.status < 429:
                return
            continue
        if not claimed.body["tasks"]:
            if claimed.body.get("reason") != "nothing_pending":
                return
            await client.think()
            continue
        task = claimed.body["tasks"][0]
        # Stand in for the former holder. Its own late completion rarely arrives while the task is claimed again.
        if superseded := traffic.note_claimed(task["id"], task["claim_token"]):
            await _complete(client, task["id"], superseded)
        may_err = time.monotonic() - mistake_at_s > MISTAKES_APART_S
        fate = rng.random()
        if may_err and fate < 0.3:
            mistake_at_s = time.monotonic()
            if fate < 0.15:
                continue  # abandon the claim: it expires and the task is claimed again
            await traffic.pause(traffic.load.claim_ttl_s * rng.uniform(0.8, 2.5))
        else:
            await client.think()
        await _complete(client, task["id"], task["claim_token"])


async def _claim(client: Client, name: str, token: int, *, wait_s: float = CLAIM_WAIT_S) -> Answer | None:
    """Claim a task of the run's own type. Without the filter we could take a live system's real tasks."""
    body = {
        "session_name": name,
        "lease_token": token,
        "max": 1,
        "wait_s": wait_s,
        "task_types": [client.traffic.names.task_type],
    }
    if token % 2:  # about half of the sessions claim like the agent client, without an Idempotency-Key
        body["request_id"] = uuid.uuid4().hex
    return await client.do(
        "task.claim",
        None,
        "POST",
        "tasks/claim",
        body,
        key_of=_claimed_task,
        timeout_s=ATTEMPT_TIMEOUT_S + wait_s,
    )


def _claimed_task(answer: Answer) -> str | None:
    tasks = answer.body.get("tasks") if isinstance(answer.body, dict) else None
    return tasks[0]["id"] if tasks else None


async def _complete(client: Client, task: str, token: int) -> None:
    body = {"claim_token": token, "result": {"by": client.number}}
    answer = await client.do("task.complete", task, "POST", f"tasks/{task}/complete", body)
    if answer is None:
        client.traffic.note_in_doubt(task)
    elif answer.is_ok:
        client.traffic.note_completed(task)


async def drain(traffic: Traffic, deadline_s: float) -> bool:
    """Complete all remaining tasks with one client; return whether that finished in time."""
    # An enqueue with an unknown outcome may have stored its task, and no later session could claim it.
    with suppress(Refused):
        for task_id, row in (await all_tasks(traffic.api, traffic.names.task_type, "status")).items():
            if row["status"] != "completed":
                traffic.note_enqueued(task_id)
    client = traffic.client("drain")
    traffic.stopping.clear()
    ends_s = time.monotonic() + deadline_s
    name, token, heartbeat_at_s = "", 0, 0.0
    while traffic.open_tasks and time.monotonic() < ends_s:
        if not token:
            name = traffic.names.session("drain", traffic.next("drain"))
            token, heartbeat_at_s = await _register(client, name), time.monotonic()
            continue
        if time.monotonic() - heartbeat_at_s > traffic.heartbeat_s * 0.8:
            heartbeat_at_s = time.monotonic()
            heartbeat = await _heartbeat(client, name, token)
            if heartbeat is None or not heartbeat.is_ok:
                token = 0
                continue
        claimed = await _claim(client, name, token)
        if claimed is not None and claimed.is_ok and claimed.body["tasks"]:
            task = claimed.body["tasks"][0]
            await _complete(client, task["id"], task["claim_token"])
        elif claimed is None or not claimed.is_ok:
            token = 0
        else:
            await _settle_open(traffic)
    traffic.stopping.set()
    return not traffic.open_tasks


async def _settle_open(traffic: Traffic) -> None:
    """Look up the open tasks, because a completion whose response was lost may have succeeded."""
    for task in list(traffic._open):  # noqa: SLF001  the same module
        try:
            found = await traffic.api.ask("GET", f"tasks/{task}?consistency=linearizable", deadline_s=15.0)
        except Refused:
            return
        if found.is_ok and found.body["status"] == "completed":
            traffic.note_completed(task)


# --- events --------------------------------------------------------------------------------------


async def watch_pages(traffic: Traffic, name: str, after: int, at: int) -> None:
    """Watch the events by polling for pages, until all up to `watch_until` have arrived."""
    traffic.watched_to[name] = after
    while not _has_seen_all(traffic, name):
        answer = None
        try:
            path = f"events?after_index={traffic.watched_to[name]}&limit={PAGE}"
            answer = await traffic.api.attempt("GET", path, at=at)
        except NotSent:
            at += 1
        if answer is None or not answer.is_ok:
            await asyncio.sleep(WATCH_PAUSE_S)
            continue
        _note(traffic, name, answer.body["results"])
        traffic.watched_to[name] = max(traffic.watched_to[name], answer.body["last_index"])
        if answer.body["next"] is None:
            await asyncio.sleep(WATCH_PAUSE_S)


async def watch_stream(traffic: Traffic, name: str, after: int, at: int) -> None:
    """Watch the live event stream, and reconnect after the last event if the connection is lost."""
    traffic.watched_to[name] = after
    while not _has_seen_all(traffic, name):
        at += 1
        try:
            response = await traffic.api.events(traffic.watched_to[name], at)
            async with response:
                await _read_stream(traffic, name, response)
        except (aiohttp.ClientError, TimeoutError):
            await asyncio.sleep(WATCH_PAUSE_S)


async def _read_stream(traffic: Traffic, name: str, response: aiohttp.ClientResponse) -> None:
    """Record server-sent events until the connection closes or the watcher has seen everything.

    The events of one index may arrive in several reads. So an index counts as seen only when the next one
    begins or the stream is quiet for a second: resuming after a partly read index would skip the rest of it.
    """
    if response.status != 200:
        await asyncio.sleep(WATCH_PAUSE_S)
        return
    waiting: list[dict[str, Any]] = []
    reading = asyncio.ensure_future(response.content.readline())
    try:
        while not _has_seen_all(traffic, name):
            await asyncio.wait({reading}, timeout=1.0)
            if not reading.done():
                _flush(traffic, name, waiting)
                continue
            line = reading.result()
            if not line:
                return
            reading = asyncio.ensure_future(response.content.readline())
            if line.startswith(b"data: "):
                event = json.loads(line[6:])
                if waiting and event["index"] != waiting[0]["index"]:
                    _flush(traffic, name, waiting)
                waiting.append(event)
    finally:
        reading.cancel()


def _flush(traffic: Traffic, name: str, waiting: list[dict[str, Any]]) -> None:
    if waiting:
        _note(traffic, name, waiting)
        traffic.watched_to[name] = waiting[-1]["index"]
        waiting.clear()


def _has_seen_all(traffic: Traffic, name: str) -> bool:
    return traffic.watch_until is not None and traffic.watched_to[name] >= traffic.watch_until


def _note(traffic: Traffic, name: str, events: list[dict[str, Any]]) -> None:
    """Record the events, up to as many for each watcher as `all_events` can fetch to compare them with."""
    if len(traffic.seen) < traffic.load.watchers * PAGES_MAX * PAGE:
        traffic.seen.extend(seen_of(name, event) for event in events)


def seen_of(name: str, event: dict[str, Any]) -> Seen:
    """Return the record of `event` as the watcher `name` received it."""
    content = json.dumps(event, sort_keys=True).encode()
    return Seen(
        watcher=name,
        index=event["index"],
        sequence=event["sequence"],
        kind=event["kind"],
        subject=event["subject"],
        digest=hashlib.sha256(content).hexdigest()[:16],
        owner=event["data"].get("owner_id", ""),
    )


async def all_events(api: Api, after: int) -> list[Seen]:
    """Fetch the current event history after index `after`. Raises Refused."""
    found: list[Seen] = []
    fresh = "&consistency=linearizable"
    for _ in range(PAGES_MAX):
        page = await api.require("GET", f"events?after_index={after}&limit={PAGE}{fresh}")
        found.extend(seen_of("history", event) for event in page["results"])
        after, fresh = page["last_index"], ""
        if page["next"] is None:
            return found
    raise Refused(f"more than {PAGES_MAX} pages of events")


async def lease_of_new_session(traffic: Traffic, role: str) -> dict[str, Any]:
    """Register an unrecorded session, and return its name and lease token as a claim needs them. Raises Refused.

    It sends no heartbeats, so the caller replaces it when its lease has expired.
    """
    name = traffic.names.session(role, traffic.next(f"{role} session"))
    body = {"session_name": name, "tier": "worker", "provider": "claude"}
    answer = await traffic.api.ask("POST", "sessions", body)
    return {"session_name": name, "lease_token": answer.body["lease_token"]} if answer.is_ok else {}


async def all_tasks(api: Api, task_type: str, *fields: str) -> dict[str, dict[str, Any]]:
    """Fetch the current `fields` of all tasks of a type, by id. Raises Refused."""
    found: dict[str, dict[str, Any]] = {}
    path = f"tasks?task_type={task_type}&limit={PAGE}&consistency=linearizable"
    for _ in range(PAGES_MAX):
        page = await api.require("GET", path)
        for row in page["results"]:
            found[row["id"]] = {name: row[name] for name in fields}
        if page["next"] is None:
            return found
        path = page["next"].partition("/api/v1/")[2]
    raise Refused(f"more than {PAGES_MAX} pages of tasks")
