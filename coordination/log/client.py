"""How web reaches a node: commands out, outcomes back, whichever node answers.

`NodeClient` is for threads (views, services, management commands), `AsyncNodeClient` for the event loop of
a hot route; it folds commands that arrive together into one post. Both repeat a request at the next node
with the same request ids, so a command is never applied twice; what has no request id and may have been
applied ends as OutcomeUnknown; a read never does. A node that is silent for a moment is looked at, and left
if it hangs.
"""

import asyncio
import contextlib
import functools
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any
from urllib.parse import quote, unquote

import msgspec
import urllib3

from coordination.errors import NotAvailable, NotFound, OutcomeUnknown, RejectedError, after_a_change
from coordination.log import protocol
from coordination.log.contract import CONFLICT, MISSING
from coordination.log.links import CONNECT_TIMEOUT_S, LOOK_PATH, LOOK_TIMEOUT_S, SILENT_S, Links
from coordination.machine.commands import AnyCommand, LockAcquire, SessionHeartbeat, TasksComplete, Tick
from coordination.machine.outcomes import Accepted, Rejected

DEADLINE_S = 10.0
ATTEMPT_TIMEOUT_S = 6.0
ATTEMPT_LEAST_S = 0.5
"""Also just before the deadline: an attempt with no time to hear its refusal would leave the outcome unknown."""
PAUSE_S = 0.05
CONNECTIONS_MAX = 64

FOLD_COMMANDS_MAX = 2_000
FOLD_GRANTS_MAX = 500
"""Of a post of claims: at a node whose rows stand still, the next waits half a second for these."""
POSTS_IN_FLIGHT_MAX = 2
"""One is on its way while the next gathers: more would only mean smaller posts."""
COMMANDS_WAITING_MAX = 20_000

_REPEATABLE_WITHOUT_ID = (SessionHeartbeat, TasksComplete)
"""Applied twice these come to the same: a heartbeat renews a lease from the moment it is applied, and a task knows
the token that completed it.
"""

Outcomes = list[Accepted | Rejected]


class _Silent(OutcomeUnknown):
    """The connection stands and nothing comes."""


class _Nodes:
    """The known addresses; starts with the one that answered last."""

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("no node is known: set CLUSTER_NODE_URLS")
        self.urls = tuple(url.rstrip("/") for url in urls)
        self._preferred = 0

    def in_turn(self) -> "itertools.cycle[str]":
        first = self._preferred
        return itertools.cycle(self.urls[first:] + self.urls[:first])

    def prefer(self, url: str) -> None:
        self._preferred = self.urls.index(url)


class _Signer:
    """Signs requests by the clock of the node they go to, as far as it is known to differ from ours."""

    def __init__(self, secret: str) -> None:
        self._key = protocol.derive_key(secret)
        self._ahead_ms: dict[str, int] = {}

    def sign(self, url: str, method: str, path: str, body: bytes) -> str:
        now_ms = time.time_ns() // 1_000_000 + self._ahead_ms.get(url, 0)
        return protocol.sign(self._key, method, path, body, now_ms)

    def has_learned(self, url: str, signature: str, status: int, answer: bytes) -> bool:
        """Whether the request was refused for its time alone: the same again is signed by the node's clock."""
        if status != 401:
            return False
        clock_ms = protocol.clock_in(self._key, signature, answer.decode(errors="replace"))
        if clock_ms is not None:
            self._ahead_ms[url] = clock_ms - time.time_ns() // 1_000_000
        return clock_ms is not None


def _body_of(commands: Sequence[AnyCommand], owners: list[str], wait_s: float) -> bytes:
    return protocol.encode(protocol.Submit(list(commands), round(wait_s * 1000), owners))


def _bodies_of(commands: Sequence[AnyCommand], owner: str, wait_s: float) -> Callable[[str], bytes]:
    """For each attempt. A long poll has the time that is left: with all of it, a later node would answer past the deadline."""
    owners, ends_s = [owner] * len(commands), time.monotonic() + wait_s

    def body_for(_: str) -> bytes:
        if wait_s <= 0:
            return _body_of(commands, owners, 0.0)
        # Never 0: only for a request that waits does a node look after what an earlier attempt was granted.
        left_ms = max(1, round((ends_s - time.monotonic()) * 1000))
        return _body_of([_waiting_at_most(left_ms, command) for command in commands], owners, left_ms / 1000)

    return body_for


def _waiting_at_most(wait_ms: int, command: AnyCommand) -> AnyCommand:
    if isinstance(command, LockAcquire) and command.wait_ms > wait_ms:
        return msgspec.structs.replace(command, wait_ms=wait_ms)
    return command


def _may_repeat(commands: Sequence[AnyCommand]) -> bool:
    return all(
        (command.request_id or isinstance(command, _REPEATABLE_WITHOUT_ID)) and not isinstance(command, Tick)
        for command in commands
    )


def _attempt_s(left_s: float, most_s: float) -> float:
    return min(max(left_s, ATTEMPT_LEAST_S), most_s)


class NodeClient:
    """The synchronous client; one per process, safe in threads."""

    def __init__(self, urls: Sequence[str], secret: str) -> None:
        self._nodes = _Nodes(urls)
        self._signer = _Signer(secret)
        self._pool = urllib3.PoolManager(maxsize=CONNECTIONS_MAX, block=False, retries=False)

    def submit(
        self,
        commands: Sequence[AnyCommand],
        *,
        owner: str = "",
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
    ) -> Outcomes:
        """One outcome a command, in order.

        With an `owner` they touch no session or claim of another user. `wait_s` lets a single claim or lock request wait
        for its turn. Raises NotAvailable (certainly not applied) or OutcomeUnknown (may have been, or may still be).
        No attempt begins after `deadline_s`; the last may end up to ATTEMPT_LEAST_S later.
        """
        if not commands:
            return []
        may_repeat = _may_repeat(commands)
        answer = self._ask(
            "POST",
            "/commands",
            _bodies_of(commands, owner, wait_s),
            wait_s=wait_s,
            deadline_s=deadline_s,
            may_repeat=may_repeat,
            may_leave=may_repeat,
        )
        return protocol.decode_submitted(answer).outcomes

    def status(self) -> dict[str, Any]:
        """What the node that answers believes: `MemberStatus` and the machine's and projection's revision."""
        return protocol.decode_plain(self._ask("GET", "/status", may_leave=True))

    def status_of_each(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any] | None]:
        """The status of every known node by its address; None for one that does not answer."""
        found: dict[str, dict[str, Any] | None] = dict.fromkeys(self._nodes.urls)
        with contextlib.suppress(NotAvailable):
            found |= self.statuses(timeout_s)
        return found

    def statuses(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any]]:
        """Of those that answer. Raises NotAvailable with the reason of each if none does."""
        return self._ask_each("GET", "/status", timeout_s)

    def read_index(self, deadline_s: float = DEADLINE_S) -> int:
        """The revision that covers every write acknowledged before this call (linearizable)."""
        answer = self._ask("GET", "/read-index", deadline_s=deadline_s, may_leave=True)
        return protocol.decode_read_index(answer).revision

    def explain(self, task_id: str) -> dict[str, Any] | None:
        """Why a task is or is not assigned; None where the machine does not hold it."""
        answer = self._ask("GET", f"/explain/{quote(task_id, safe='')}", none_at_404=True)
        return protocol.decode_plain(answer) if answer else None

    def state(self) -> bytes:
        """The machine's whole state as a snapshot, for backup."""
        return self._ask("GET", "/state", deadline_s=60.0, attempt_s=60.0)

    def transfer(self, node_id: str) -> None:
        """Hand leadership to a member. Only the leader can, so each node is asked until one does."""
        failures = []
        for url in self._nodes.urls:
            try:
                self._ask_if_there(
                    url, "POST", f"/transfer/{quote(node_id, safe='')}", b"", ATTEMPT_TIMEOUT_S
                )
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
            else:
                return
        raise NotAvailable("; ".join(failures))

    def add_member(self, node_id: str, address: str, deadline_s: float = DEADLINE_S) -> None:
        """Take a member in. Raises as `remove_member`."""
        body = protocol.encode(protocol.NewMember(node_id, address))
        self._change("POST", "/members", body, deadline_s)

    def remove_member(self, node_id: str, deadline_s: float = DEADLINE_S) -> None:
        """Send a member away.

        Raises NotFound, RejectedError (as things stand it cannot be done), NotAvailable (nobody leads, or another
        change was under way all the time), OutcomeUnknown (repeat it).
        """
        # Quoted before it is signed: the path that arrives is the one the signature is over.
        self._change("DELETE", f"/members/{quote(node_id, safe='')}", b"", deadline_s)

    def snapshot(self) -> list[dict[str, Any]]:
        """Have every node that answers take a snapshot; what each said. Raises NotAvailable if none did."""
        return list(self._ask_each("POST", "/snapshot", 5.0).values())

    def _ask_each(self, method: str, path: str, timeout_s: float) -> dict[str, dict[str, Any]]:
        found, failures = {}, []
        for url in self._nodes.urls:
            try:
                found[url] = protocol.decode_plain(self._ask_one(url, method, path, b"", timeout_s))
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
        if not found:
            raise NotAvailable("; ".join(failures))
        return found

    def _change(self, method: str, path: str, body: bytes, deadline_s: float) -> None:
        """Ask each node until the leader does it, and again while it is busy or hands over."""
        ends_s = time.monotonic() + deadline_s
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            try:
                answer = protocol.decode_changed(
                    self._ask_if_there(url, method, path, body, _attempt_s(left_s, ATTEMPT_TIMEOUT_S + 1.0))
                )
            except NotAvailable as failure:
                reasons.append(f"{url}: {failure.detail}")
            else:
                if not answer.code:
                    return
                if answer.code == MISSING:
                    raise NotFound("member", unquote(path.rpartition("/")[2]))
                if answer.code == CONFLICT:
                    raise RejectedError("conflict", answer.reason)
                reasons.append(f"{url}: {answer.reason}")
            time.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        raise NotAvailable("; ".join(reasons) or "no answer in time")

    def _ask(
        self,
        method: str,
        path: str,
        body_for: Callable[[str], bytes] = lambda _: b"",
        *,
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
        attempt_s: float = ATTEMPT_TIMEOUT_S,
        may_repeat: bool = True,
        may_leave: bool = False,
        none_at_404: bool = False,
    ) -> bytes:
        ends_s = time.monotonic() + deadline_s + wait_s
        was_unknown = False
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            body = body_for(url)
            try:
                ask = self._ask_or_leave if may_leave else self._ask_one
                answer = ask(
                    url, method, path, body, _attempt_s(left_s, attempt_s + wait_s), none_at_404=none_at_404
                )
            except NotAvailable as failure:
                reasons.append(f"{url}: {failure.detail}")
            except OutcomeUnknown as failure:
                was_unknown = True
                reasons.append(f"{url}: {failure.detail}")
                if not may_repeat:
                    break
            else:
                self._nodes.prefer(url)
                return answer
            time.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        failure_kind = OutcomeUnknown if was_unknown and method != "GET" else NotAvailable
        raise failure_kind("; ".join(reasons) or "no answer in time")

    def _ask_or_leave(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """What the node answers; raises as soon as it is known to hang. One that is only slow is asked a second time,
        which is as safe as asking another. A long poll would lose its turn by that: so its node is looked at before.
        """
        if timeout_s > ATTEMPT_TIMEOUT_S:
            return self._ask_if_there(url, method, path, body, timeout_s, none_at_404=none_at_404)
        try:
            return self._ask_one(url, method, path, body, SILENT_S, none_at_404=none_at_404)
        except _Silent:
            if not self._is_there(url):
                raise
        with after_a_change("no answer, then: "):  # the first request may be in its log
            return self._ask_one(url, method, path, body, timeout_s - SILENT_S, none_at_404=none_at_404)

    def _ask_if_there(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """For what is not asked twice: a node that hangs is not asked at all, so that the next may be."""
        if not self._is_there(url):
            raise NotAvailable("it hangs or is down, and was not asked")
        return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)

    def _is_there(self, url: str) -> bool:
        """Whether the node answers anything at all."""
        try:
            self._pool.request("GET", url + LOOK_PATH, timeout=urllib3.Timeout(LOOK_TIMEOUT_S))
        except urllib3.exceptions.HTTPError:
            return False
        return True

    def _ask_one(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        signature = self._signer.sign(url, method, path, body)
        timeout = urllib3.Timeout(connect=min(CONNECT_TIMEOUT_S, timeout_s), read=timeout_s)
        try:
            response = self._pool.request(
                method, url + path, body=body or None, headers={"Authorization": signature}, timeout=timeout
            )
        except (urllib3.exceptions.NewConnectionError, urllib3.exceptions.ConnectTimeoutError) as error:
            raise NotAvailable(f"cannot connect ({type(error).__name__})") from error
        except urllib3.exceptions.ReadTimeoutError as error:
            raise _Silent("no answer (ReadTimeoutError)") from error
        except urllib3.exceptions.HTTPError as error:
            raise OutcomeUnknown(f"no answer ({type(error).__name__})") from error
        if self._signer.has_learned(url, signature, response.status, response.data):
            return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)
        if none_at_404 and response.status == 404:
            return b""
        return _checked(response.status, response.data)


def _checked(status: int, body: bytes) -> bytes:
    """The body of a good answer; raises what a refusal means."""
    if status == 200:
        return body
    if status == 503:
        with contextlib.suppress(msgspec.MsgspecError):  # then it is a proxy's, not the node's
            refusal = protocol.decode_refusal(body)
            raise OutcomeUnknown(refusal.reason) if refusal.unknown else NotAvailable(refusal.reason)
    text = body[:200].decode(errors="replace")
    if status in (400, 401, 404, 413):
        raise NotAvailable(f"the node answered {status}: {text}")
    raise OutcomeUnknown(f"the node answered {status}: {text}")


class _Unit(msgspec.Struct):
    """Commands of one caller, and where the answer goes."""

    commands: Sequence[AnyCommand]
    owner: str
    answer: "asyncio.Future[Outcomes]"
    arrived_s: float
    sent_to: str = ""
    is_withdrawn: bool = False

    def tell(self, outcomes: Outcomes) -> None:
        if not self.answer.done():
            self.answer.set_result(outcomes)

    def fail(self, failure: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(failure)


class _Post:
    """Units that go to a node together."""

    def __init__(self, units: list[_Unit]) -> None:
        self._fold(units)

    def body_for(self, url: str) -> bytes:
        """Without what was withdrawn since the last attempt: they go on for seconds while nobody leads."""
        if any(unit.is_withdrawn for unit in self.units):
            self._fold([unit for unit in self.units if not unit.is_withdrawn])
        for unit in self.units:
            unit.sent_to = url
        return self.body

    def _fold(self, units: list[_Unit]) -> None:
        self.units = units
        commands = [command for unit in units for command in unit.commands]
        self.body = _body_of(commands, [unit.owner for unit in units for _ in unit.commands], wait_s=0.0)


class _Lane:
    """Units that wait for a post; how many posts of this lane are on their way, and how many commands unanswered."""

    def __init__(self, weight_max: int = FOLD_COMMANDS_MAX, *, patience_s: float = math.inf) -> None:
        self.units: deque[_Unit] = deque()
        self.posts = self.unanswered = 0
        self._weight_max, self._patience_s = weight_max, patience_s

    def next_post(self) -> list[_Unit]:
        """Its units, taken from the front; those that have waited too long are refused before their callers leave.

        Units are folded only with their like, so one that may not be repeated spoils no other's retry.
        """
        waiting = self.units
        while waiting and time.monotonic() - waiting[0].arrived_s > self._patience_s:
            late = waiting.popleft()
            late.tell([protocol.HELD_BACK] * len(late.commands))
        if not waiting:
            return []
        units = [waiting.popleft()]
        may_repeat = _may_repeat(units[0].commands)
        weight = protocol.weight_of(units[0].commands)
        while waiting:
            weight += protocol.weight_of(waiting[0].commands)
            if weight > self._weight_max or _may_repeat(waiting[0].commands) is not may_repeat:
                break
            units.append(waiting.popleft())
        return units


class AsyncNodeClient:
    """The client of one event loop. Commands that arrive while posts are on their way share the next one."""

    def __init__(self, urls: Sequence[str], secret: str) -> None:
        self._nodes = _Nodes(urls)
        self._signer = _Signer(secret)
        self._links = Links()
        self._heartbeats, self._others = _Lane(), _Lane()
        self._claims = _Lane(FOLD_GRANTS_MAX, patience_s=DEADLINE_S)
        self._posts: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """Close the connections; what is on its way ends as unknown."""
        for post in tuple(self._posts):
            post.cancel()
        self._links.close()

    async def submit(
        self,
        commands: Sequence[AnyCommand],
        *,
        owner: str = "",
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
    ) -> Outcomes:
        """As `NodeClient.submit`. A claim that is cancelled while it waits, here or at a node, is not granted."""
        if not commands:
            return []
        if wait_s > 0:
            body_for = _bodies_of(commands, owner, wait_s)
            return await self._post(
                body_for, may_repeat=_may_repeat(commands), wait_s=wait_s, deadline_s=deadline_s
            )
        lane = self._lane_of(commands)
        if lane.unanswered + len(commands) > COMMANDS_WAITING_MAX:
            raise NotAvailable(f"{lane.unanswered} commands wait already")
        unit = _Unit(commands, owner, asyncio.get_running_loop().create_future(), time.monotonic())
        lane.units.append(unit)
        lane.unanswered += len(commands)
        try:
            if lane.posts < POSTS_IN_FLIGHT_MAX:
                lane.posts += 1
                self._start(self._post_waiting(lane))
            return await unit.answer
        except asyncio.CancelledError:
            unit.is_withdrawn = lane is self._claims
            if unit.is_withdrawn and unit.sent_to:
                self._start(self._withdraw(unit))
            raise
        finally:
            lane.unanswered -= len(commands)

    async def status(self) -> dict[str, Any]:
        """As `NodeClient.status`."""
        return protocol.decode_plain(await self._ask("GET", "/status", may_repeat=True))

    async def read_index(self, deadline_s: float = DEADLINE_S) -> int:
        """As `NodeClient.read_index`."""
        answer = await self._ask("GET", "/read-index", may_repeat=True, deadline_s=deadline_s)
        return protocol.decode_read_index(answer).revision

    def _lane_of(self, commands: Sequence[AnyCommand]) -> "_Lane":
        """A node gathers heartbeats for a while, and may hold claims back: nothing else shall wait behind their posts."""
        if protocol.grants_of(commands):
            return self._claims
        return self._heartbeats if all(type(one) is SessionHeartbeat for one in commands) else self._others

    def _start(self, posting: Coroutine[None, None, None]) -> None:
        post = asyncio.get_running_loop().create_task(posting)
        self._posts.add(post)
        post.add_done_callback(self._posts.discard)

    async def _withdraw(self, unit: _Unit) -> None:
        """Where this fails or comes too late, what is granted runs out as every claim does."""
        with contextlib.suppress(NotAvailable, OutcomeUnknown):
            for command in unit.commands:
                await self._ask_one(
                    unit.sent_to, "POST", "/withdraw", command.request_id, ATTEMPT_TIMEOUT_S, may_leave=True
                )

    async def _post_waiting(self, lane: "_Lane") -> None:
        try:
            await asyncio.sleep(0)  # let everything that is ready in this turn of the loop join
            while units := lane.next_post():
                await self._answer(units)
        finally:
            lane.posts -= 1

    async def _answer(self, units: "list[_Unit]") -> None:
        try:
            post = _Post(units)
            if len(post.body) > protocol.BODY_BYTES_MAX and (half := len(units) // 2):
                await self._answer(units[:half])
                await self._answer(units[half:])
                return
            outcomes = iter(await self._post(post.body_for, may_repeat=_may_repeat(units[0].commands)))
        except Exception as failure:  # noqa: BLE001  whatever it is: those who wait would wait for ever
            for unit in units:
                unit.fail(failure)
            return
        except asyncio.CancelledError:
            for unit in units:
                unit.fail(OutcomeUnknown("the client was closed"))
            raise
        for unit in post.units:
            unit.tell([next(outcomes) for _ in unit.commands])

    async def _post(
        self,
        body_for: Callable[[str], bytes],
        *,
        may_repeat: bool,
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
    ) -> Outcomes:
        answer = await self._ask(
            "POST", "/commands", body_for, wait_s=wait_s, deadline_s=deadline_s, may_repeat=may_repeat
        )
        return protocol.decode_submitted(answer).outcomes

    async def _ask(
        self,
        method: str,
        path: str,
        body_for: Callable[[str], bytes] = lambda _: b"",
        *,
        may_repeat: bool,
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
    ) -> bytes:
        ends_s = time.monotonic() + deadline_s + wait_s
        was_unknown = False
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            body = body_for(url)
            try:
                answer = await self._ask_one(
                    url,
                    method,
                    path,
                    body,
                    _attempt_s(left_s, ATTEMPT_TIMEOUT_S + wait_s),
                    may_leave=may_repeat,
                )
            except NotAvailable as failure:
                reasons.append(f"{url}: {failure.detail}")
            except OutcomeUnknown as failure:
                was_unknown = True
                reasons.append(f"{url}: {failure.detail}")
                if not may_repeat:
                    break
            else:
                self._nodes.prefer(url)
                return answer
            await asyncio.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        failure_kind = OutcomeUnknown if was_unknown and method != "GET" else NotAvailable
        raise failure_kind("; ".join(reasons) or "no answer in time")

    async def _ask_one(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, may_leave: bool
    ) -> bytes:
        signature = self._signer.sign(url, method, path, body)
        status, answer = await self._links.ask(
            url, method, path, signature, body, timeout_s, may_leave=may_leave
        )
        if self._signer.has_learned(url, signature, status, answer):
            return await self._ask_one(url, method, path, body, timeout_s, may_leave=may_leave)
        return _checked(status, answer)


_guard = threading.Lock()


@functools.cache
def _client_of(urls: tuple[str, ...], secret: str) -> NodeClient:
    return NodeClient(urls, secret)


def node_client() -> NodeClient:
    """This process's client of the configured nodes. Whoever asks for it waits for one of them next."""
    from django.conf import settings  # noqa: PLC0415  the rest of this module needs no Django

    from gaia_site.background import hand_back_connection  # noqa: PLC0415

    hand_back_connection()
    settings.GAIA.require("CLUSTER_SECRET")
    with _guard:
        return _client_of(tuple(settings.GAIA.cluster_node_urls), settings.GAIA.cluster_secret)


_async_clients: dict[asyncio.AbstractEventLoop, AsyncNodeClient] = {}


def async_node_client() -> AsyncNodeClient:
    """The running event loop's client of the configured nodes."""
    loop = asyncio.get_running_loop()
    client = _async_clients.get(loop)
    if client is None:
        from django.conf import settings  # noqa: PLC0415

        settings.GAIA.require("CLUSTER_SECRET")
        for closed in [known for known in _async_clients if known.is_closed()]:
            del _async_clients[closed]
        client = AsyncNodeClient(tuple(settings.GAIA.cluster_node_urls), settings.GAIA.cluster_secret)
        _async_clients[loop] = client
    return client
