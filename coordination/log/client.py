"""The clients through which a web process sends commands to the nodes, with retries and failover.

`NodeClient` is for threads (views, services, management commands). `AsyncNodeClient` is for the event loop of
a hot route. It batches concurrent commands into one POST, and moves to the leader when it can.

Both retry a failed request on the next node with the same request ids, so a command is never applied twice. A
command that is unsafe to retry and may have been applied raises OutcomeUnknown; a read never does. A node
that is slow to respond is probed, and abandoned if it is hung.
"""

import asyncio
import contextlib
import functools
import itertools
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
from coordination.log.lanes import (
    FOLD_GRANTS_MAX,
    Lane,
    Outcomes,
    Post,
    Submission,
    body_of,
    is_safe_to_retry,
)
from coordination.log.links import CONNECT_TIMEOUT_S, LOOK_PATH, LOOK_TIMEOUT_S, SILENT_S, Links
from coordination.machine.commands import (
    AnyCommand,
    LockAcquire,
    SessionHeartbeat,
    TaskClaim,
)

DEADLINE_S = 10.0
ATTEMPT_TIMEOUT_S = 6.0
ATTEMPT_MIN_S = 0.5
"""The minimum timeout of an attempt, even just before the deadline.

An attempt with no time to receive a refusal would leave the outcome unknown.
"""
PAUSE_S = 0.05
SLOW_REFUSAL_S = 0.3
CONNECTIONS_MAX = 64

POSTS_IN_FLIGHT_MAX = 2
"""Per lane. Commands accumulate while these are in flight, so a higher limit would only make the batches smaller."""
COMMANDS_WAITING_MAX = 20_000
LEAVING_S = 600.0
"""How long to keep trying to take a lock request whose caller has gone out of the lock's queue."""
NO_WORK_S = 0.1
"""For this long after a batched first attempt found no task, long polls skip the batch.

In an idle fleet, it would cost each of them one more request and log entry.
"""
CONFIRM_S = 0.5
"""How long a caller that can do without a leader waits for one to confirm the latest revision."""
LEADER_SEARCH_S = 2.0
"""The shortest time between two searches for the leader."""
LEADER_TIMEOUT_S = 1.0
"""The timeout of an attempt at a leader that the client has moved to, if the request can be retried.

A leader whose disk hangs still answers probes, long after the others have replaced it.
"""
LEADER_FAILED_S = 30.0
"""How long not to search after the leader has failed a request. It may report its status and still fail commands."""

_IsAbandoned = Callable[[Exception], bool]
"""Called between attempts with the failure so far. It returns whether nobody is waiting for the response any more."""


class _Silent(OutcomeUnknown):
    """The request was sent, but timed out without a response."""


class _Nodes:
    """The nodes' URLs, tried in rotation.

    The rotation starts with `leader` if that is set, or else with the node that last responded, until it fails.
    The two are kept apart because long polls go on responding from a node that the client has left.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        if not urls:
            raise ValueError("no node is known: set CLUSTER_NODE_URLS")
        self.urls = tuple(url.rstrip("/") for url in urls)
        self._preferred = 0
        self.leader = ""
        self.next_search_s = self.no_leader_until_s = 0.0

    def in_turn(self) -> "itertools.cycle[str]":
        first = self.urls.index(self.leader) if self.leader else self._preferred
        return itertools.cycle(self.urls[first:] + self.urls[:first])

    def prefer(self, url: str) -> None:
        self._preferred = self.urls.index(url)

    def note_failure(self, url: str, failure: NotAvailable | OutcomeUnknown, took_s: float) -> None:
        """Stop starting with a node whose failure was costly. Two such would use up the deadline of every call.

        A prompt refusal costs nothing, and the next node may be a hung one.
        """
        if url == self.leader:
            self.leader = ""
            self.next_search_s = self.no_leader_until_s = time.monotonic() + LEADER_FAILED_S
        first = self._preferred
        if self.urls[first] == url and (isinstance(failure, OutcomeUnknown) or took_s >= SLOW_REFUSAL_S):
            self._preferred = (first + 1) % len(self.urls)


class _Signer:
    """A request signer that corrects for the known clock offset of each node."""

    def __init__(self, secret: str) -> None:
        self._key = protocol.derive_key(secret)
        self._ahead_ms: dict[str, int] = {}

    def sign(self, url: str, method: str, path: str, body: bytes) -> str:
        now_ms = time.time_ns() // 1_000_000 + self._ahead_ms.get(url, 0)
        return protocol.sign(self._key, method, path, body, now_ms)

    def learn_clock_offset(self, url: str, signature: str, status: int, answer: bytes) -> bool:
        """Return whether the request was rejected only for clock skew. If so, record the node's offset for the retry."""
        if status != 401:
            return False
        clock_ms = protocol.clock_in(self._key, signature, answer.decode(errors="replace"))
        if clock_ms is not None:
            self._ahead_ms[url] = clock_ms - time.time_ns() // 1_000_000
        return clock_ms is not None


def _body_builder(commands: Sequence[AnyCommand], owner: str, wait_s: float) -> Callable[[str], bytes]:
    """Return a function that builds the request body for each attempt.

    A long poll asks only for its remaining time. If a retry asked for the full wait, the node would respond
    after the deadline.
    """
    owners, ends_s = [owner] * len(commands), time.monotonic() + wait_s

    def body_for(_: str) -> bytes:
        if wait_s <= 0:
            return body_of(commands, owners, 0.0)
        # Never 0, because only for a long poll does a node check what an earlier attempt was granted.
        left_ms = max(1, round((ends_s - time.monotonic()) * 1000))
        return body_of([_waiting_at_most(left_ms, command) for command in commands], owners, left_ms / 1000)

    return body_for


def _waiting_at_most(wait_ms: int, command: AnyCommand) -> AnyCommand:
    if isinstance(command, LockAcquire) and command.wait_ms > wait_ms:
        return msgspec.structs.replace(command, wait_ms=wait_ms)
    return command


def _attempt_s(left_s: float, max_s: float) -> float:
    return min(max(left_s, ATTEMPT_MIN_S), max_s)


class NodeClient:
    """The synchronous client. It is thread-safe, and a process needs only one."""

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
        """Submit `commands`, and return one outcome per command, in order.

        With an `owner`, they cannot affect another user's sessions or claims. `wait_s` turns a single claim
        or lock request into a long poll. No attempt starts after `deadline_s + wait_s`, and the last may end
        up to ATTEMPT_MIN_S later.

        Raises NotAvailable (certainly not applied) or OutcomeUnknown (may have been applied, or may still
        be).
        """
        if not commands:
            return []
        may_repeat = is_safe_to_retry(commands)
        answer = self._ask(
            "POST",
            "/commands",
            _body_builder(commands, owner, wait_s),
            wait_s=wait_s,
            deadline_s=deadline_s,
            may_repeat=may_repeat,
            may_leave=may_repeat,
        )
        return protocol.decode_submitted(answer).outcomes

    def status(self) -> dict[str, Any]:
        """Return one node's status: its `MemberStatus`, and the revisions of its state machine and the projection."""
        return protocol.decode_plain(self._ask("GET", "/status", may_leave=True))

    def status_of_each(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any] | None]:
        """Return the status of every known node by URL, with None for those that do not respond."""
        by_url: dict[str, dict[str, Any] | None] = dict.fromkeys(self._nodes.urls)
        with contextlib.suppress(NotAvailable):
            by_url |= self.statuses(timeout_s)
        return by_url

    def statuses(self, timeout_s: float = 1.0) -> dict[str, dict[str, Any]]:
        """Return the status of each responding node by URL. Raises NotAvailable, with every reason, if none responds."""
        return self._ask_each("GET", "/status", timeout_s)

    def read_index(self, deadline_s: float = DEADLINE_S) -> int:
        """Return a revision that covers every write acknowledged before this call (linearizable)."""
        answer = self._ask("GET", "/read-index", deadline_s=deadline_s, may_leave=True)
        return protocol.decode_read_index(answer).revision

    def latest_revision(self) -> int:
        """Return `read_index`, or without a leader the revision of any node. Raises NotAvailable if none responds.

        A node's own revision may not yet cover a write that another node has acknowledged.
        """
        try:
            return self.read_index(CONFIRM_S)
        except NotAvailable:
            return int(self.status()["revision"])

    def explain(self, task_id: str) -> dict[str, Any] | None:
        """Return why a task is or is not assigned, or None if the state machine does not hold it."""
        with contextlib.suppress(NotAvailable):
            self.read_index(CONFIRM_S)  # the node catches up with the leader, or is left for the next one
        answer = self._ask("GET", f"/explain/{quote(task_id, safe='')}", none_at_404=True)
        return protocol.decode_plain(answer) if answer else None

    def state(self) -> bytes:
        """Return a snapshot of the whole state, for a backup."""
        return self._ask("GET", "/state", deadline_s=60.0, attempt_s=60.0)

    def transfer(self, node_id: str) -> None:
        """Transfer leadership to `node_id`. Only the leader can, so try each node until one succeeds."""
        failures = []
        for url in self._nodes.urls:
            try:
                self._ask_if_alive(
                    url, "POST", f"/transfer/{quote(node_id, safe='')}", b"", ATTEMPT_TIMEOUT_S
                )
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
            else:
                return
        raise NotAvailable("; ".join(failures))

    def add_member(self, node_id: str, address: str, deadline_s: float = DEADLINE_S) -> None:
        """Add a member. Raises the same errors as `remove_member`."""
        body = protocol.encode(protocol.NewMember(node_id, address))
        self._change("POST", "/members", body, deadline_s)

    def remove_member(self, node_id: str, deadline_s: float = DEADLINE_S) -> None:
        """Remove a member.

        Raises NotFound, RejectedError (impossible in the current state), NotAvailable (no leader, or another
        change was in progress until the deadline) or OutcomeUnknown (safe to retry).
        """
        # Quote before signing, because the node verifies the signature against the path as sent.
        # That includes dots, or urllib3 would resolve the ids `.` and `..` as parts of the path.
        segment = quote(node_id, safe="").replace(".", "%2E")
        self._change("DELETE", f"/members/{segment}", b"", deadline_s)

    def snapshot(self) -> list[dict[str, Any]]:
        """Ask every node to take a snapshot, and return the responses. Raises NotAvailable if there are none."""
        return list(self._ask_each("POST", "/snapshot", 5.0).values())

    def _ask_each(self, method: str, path: str, timeout_s: float) -> dict[str, dict[str, Any]]:
        by_url, failures = {}, []
        for url in self._nodes.urls:
            try:
                by_url[url] = protocol.decode_plain(self._ask_one(url, method, path, b"", timeout_s))
            except (NotAvailable, OutcomeUnknown) as failure:
                failures.append(f"{url}: {failure.detail}")
        if not by_url:
            raise NotAvailable("; ".join(failures))
        return by_url

    def _change(self, method: str, path: str, body: bytes, deadline_s: float) -> None:
        """Try the nodes in rotation until the leader makes the membership change, retrying while it is busy."""
        ends_s = time.monotonic() + deadline_s
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            try:
                answer = protocol.decode_changed(
                    self._ask_if_alive(url, method, path, body, _attempt_s(left_s, ATTEMPT_TIMEOUT_S + 1.0))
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
            body, began_s = body_for(url), time.monotonic()
            try:
                ask = self._ask_unless_hung if may_leave else self._ask_one
                answer = ask(
                    url, method, path, body, _attempt_s(left_s, attempt_s + wait_s), none_at_404=none_at_404
                )
            except (NotAvailable, OutcomeUnknown) as failure:
                reasons.append(f"{url}: {failure.detail}")
                self._nodes.note_failure(url, failure, time.monotonic() - began_s)
                if isinstance(failure, OutcomeUnknown):
                    was_unknown = True
                    if not may_repeat:
                        break
            else:
                self._nodes.prefer(url)
                return answer
            time.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
        failure_kind = OutcomeUnknown if was_unknown and method != "GET" else NotAvailable
        raise failure_kind("; ".join(reasons) or "no answer in time")

    def _ask_unless_hung(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """Send a request, and fail early if the node is hung.

        The first try has a short timeout. If it expires but the node responds to a probe, the request is sent
        again, which is as safe as retrying on another node. A long poll would lose its place in the queue
        that way, so its node is probed beforehand instead.
        """
        if timeout_s > ATTEMPT_TIMEOUT_S:
            return self._ask_if_alive(url, method, path, body, timeout_s, none_at_404=none_at_404)
        try:
            return self._ask_one(url, method, path, body, SILENT_S, none_at_404=none_at_404)
        except _Silent:
            if not self._is_alive(url):
                raise
        with after_a_change("no answer, then: "):  # the first request may already be in the log
            return self._ask_one(url, method, path, body, timeout_s - SILENT_S, none_at_404=none_at_404)

    def _ask_if_alive(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, none_at_404: bool = False
    ) -> bytes:
        """Probe the node, and send the request only if it responds. This is for requests that are sent only once."""
        if not self._is_alive(url):
            raise NotAvailable("the node is hung or down, so the request was not sent")
        return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)

    def _is_alive(self, url: str) -> bool:
        """Return whether the node responds to a liveness probe."""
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
        if not response.data and not response.headers.get("Content-Length"):
            # http.client takes the end of the connection for the end of the headers.
            raise OutcomeUnknown("no answer (it ended within its headers)")
        if self._signer.learn_clock_offset(url, signature, response.status, response.data):
            return self._ask_one(url, method, path, body, timeout_s, none_at_404=none_at_404)
        if none_at_404 and response.status == 404:
            return b""
        return _checked(response.status, response.data)


def _checked(status: int, body: bytes) -> bytes:
    """Return the body of a 200 response. Raise NotAvailable or OutcomeUnknown for any other status."""
    if status == 200:
        return body
    if status == 503:
        with contextlib.suppress(msgspec.MsgspecError):  # an undecodable 503 is from a proxy
            refusal = protocol.decode_refusal(body)
            raise OutcomeUnknown(refusal.reason) if refusal.unknown else NotAvailable(refusal.reason)
    text = body[:200].decode(errors="replace")
    if status in (400, 401, 404, 413):
        raise NotAvailable(f"the node answered {status}: {text}")
    raise OutcomeUnknown(f"the node answered {status}: {text}")


def _never(_: Exception) -> bool:
    return False


class AsyncNodeClient:
    """The client for one event loop. Commands that arrive while POSTs are in flight share the next one."""

    def __init__(self, urls: Sequence[str], secret: str) -> None:
        self._nodes = _Nodes(urls)
        self._signer = _Signer(secret)
        self._links = Links()
        self._heartbeats, self._others = Lane(), Lane()
        self._claims, self._first_attempts = Lane(FOLD_GRANTS_MAX), Lane(FOLD_GRANTS_MAX)
        self._no_work_until_s = 0.0
        self._posts: set[asyncio.Task[None]] = set()
        self._leaving = asyncio.Lock()

    async def close(self) -> None:
        """Close the connections. Requests in flight end with OutcomeUnknown."""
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
        """Like `NodeClient.submit`. A claim that is cancelled while it waits, here or at a node, is not granted.

        `deadline_s` includes the time spent queueing for a POST. No attempt starts after it, but one that is
        in flight is awaited. Cutting it short would leave every outcome unknown under overload, when each
        command is sent just before its deadline.
        """
        if not commands:
            return []
        if wait_s <= 0:
            return await self._submit_batched(self._lane_of(commands), commands, owner, deadline_s)
        match commands:
            case [TaskClaim() as claim] if self._may_batch_first_attempt(claim):
                return await self._claim_or_wait(claim, owner, wait_s, deadline_s)
        body_for = _body_builder(commands, owner, wait_s)
        try:
            return await self._post(
                body_for, may_repeat=is_safe_to_retry(commands), wait_s=wait_s, deadline_s=deadline_s
            )
        except asyncio.CancelledError:
            if isinstance(commands[0], LockAcquire) and len(self._posts) < COMMANDS_WAITING_MAX:
                self._start(self._leave_queue(commands[0]))
            raise

    async def status(self) -> dict[str, Any]:
        """Like `NodeClient.status`."""
        return protocol.decode_plain(await self._ask("GET", "/status", may_repeat=True))

    async def read_index(self, deadline_s: float = DEADLINE_S) -> int:
        """Like `NodeClient.read_index`."""
        answer = await self._ask("GET", "/read-index", may_repeat=True, deadline_s=deadline_s)
        return protocol.decode_read_index(answer).revision

    async def latest_revision(self) -> int:
        """Like `NodeClient.latest_revision`."""
        try:
            return await self.read_index(CONFIRM_S)
        except NotAvailable:
            return int((await self.status())["revision"])

    def _may_batch_first_attempt(self, claim: TaskClaim) -> bool:
        # Keep the lane to about one POST, or an idle fleet that polls all at once would delay a ready task.
        has_room = self._first_attempts.unanswered * claim.max_tasks < FOLD_GRANTS_MAX
        return has_room and bool(claim.request_id) and time.monotonic() >= self._no_work_until_s

    async def _claim_or_wait(
        self, claim: TaskClaim, owner: str, wait_s: float, deadline_s: float
    ) -> Outcomes:
        """Make a long poll's first attempt in a batch, and send it a second time, alone, only if it has to wait.

        To the node, the second request is a retry, so the two together grant no more than one would.
        """
        began_s, body_for = time.monotonic(), _body_builder([claim], owner, wait_s)
        is_unknown = False
        try:
            # Half, because an attempt that starts just before a batch's deadline may take as long again.
            (outcome,) = await self._submit_batched(self._first_attempts, [claim], owner, deadline_s / 2)
        except (NotAvailable, OutcomeUnknown) as failure:
            is_unknown = isinstance(failure, OutcomeUnknown)
        else:
            if outcome != protocol.HELD_BACK and not protocol.is_empty_claim(outcome):
                self._no_work_until_s = 0.0
                return [outcome]
        self._no_work_until_s = time.monotonic() + NO_WORK_S
        took_s = time.monotonic() - began_s
        with after_a_change() if is_unknown else contextlib.nullcontext():
            return await self._post(body_for, may_repeat=True, wait_s=wait_s, deadline_s=deadline_s - took_s)

    async def _submit_batched(
        self, lane: Lane, commands: Sequence[AnyCommand], owner: str, deadline_s: float
    ) -> Outcomes:
        if lane.unanswered + len(commands) > COMMANDS_WAITING_MAX:
            raise NotAvailable(f"{lane.unanswered} commands are already waiting")
        loop = asyncio.get_running_loop()
        unit = Submission(commands, owner, loop.create_future(), time.monotonic(), deadline_s)
        expiry = loop.call_later(deadline_s, unit.expire_if_unsent)
        lane.units.append(unit)
        lane.unanswered += len(commands)
        try:
            if lane.posts < POSTS_IN_FLIGHT_MAX:
                lane.posts += 1
                self._start(self._post_waiting(lane))
            return await unit.answer
        except asyncio.CancelledError:
            unit.is_withdrawn = protocol.grants_of(commands) > 0
            if lane is self._claims and unit.sent_to:  # first attempts never wait at a node
                self._start(self._withdraw(unit))
            raise
        finally:
            expiry.cancel()
            lane.unanswered -= len(commands)

    def _lane_of(self, commands: Sequence[AnyCommand]) -> Lane:
        """Choose the lane. A node may delay heartbeats and claims, so other commands must not queue behind them."""
        if protocol.grants_of(commands):
            return self._claims
        return (
            self._heartbeats
            if all(type(command) is SessionHeartbeat for command in commands)
            else self._others
        )

    def _start(self, posting: Coroutine[None, None, None]) -> None:
        post = asyncio.get_running_loop().create_task(posting)
        self._posts.add(post)
        post.add_done_callback(self._posts.discard)

    async def _withdraw(self, unit: Submission) -> None:
        """Withdraw a cancelled claim from its node. If that fails or is too late, the grant expires like any other."""
        with contextlib.suppress(NotAvailable, OutcomeUnknown):
            for command in unit.commands:
                await self._ask_one(
                    unit.sent_to, "POST", "/withdraw", command.request_id, ATTEMPT_TIMEOUT_S, may_leave=True
                )

    async def _leave_queue(self, command: LockAcquire) -> None:
        """Take a cancelled request out of its lock's queue, which its node cannot do during an outage.

        These calls take turns, so that only one of them polls a cluster that is down.
        """
        path = f"/withdraw/{quote(command.lock_key, safe='')}"
        with contextlib.suppress(NotAvailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(LEAVING_S), self._leaving:
                await self._ask(
                    "POST", path, lambda _: command.request_id, may_repeat=True, deadline_s=LEAVING_S
                )

    async def _post_waiting(self, lane: Lane) -> None:
        try:
            await asyncio.sleep(0)  # let everything that is ready in this loop iteration join the batch
            while units := lane.next_post():
                await self._send_batch(lane, units)
        finally:
            lane.posts -= 1

    async def _send_batch(self, lane: Lane, units: list[Submission]) -> None:
        try:
            post = Post(units, are_first_attempts=lane is self._first_attempts)
            if len(post.body) > protocol.BODY_BYTES_MAX and (half := len(units) // 2):
                await self._send_batch(lane, units[:half])
                await self._send_batch(lane, units[half:])
                return
            outcomes = await self._post(
                post.body_for,
                may_repeat=is_safe_to_retry(units[0].commands),
                deadline_s=max(unit.deadline_s for unit in units),
                is_abandoned=post.expire,
            )
        except Exception as failure:  # noqa: BLE001  pass on any failure, or the callers would wait forever
            for unit in units:
                unit.fail(failure)
            return
        except asyncio.CancelledError:
            for unit in units:
                unit.fail(OutcomeUnknown("the client was closed"))
            raise
        post.resolve(outcomes)

    async def _post(
        self,
        body_for: Callable[[str], bytes],
        *,
        may_repeat: bool,
        wait_s: float = 0.0,
        deadline_s: float,
        is_abandoned: _IsAbandoned = _never,
    ) -> Outcomes:
        answer = await self._ask(
            "POST",
            "/commands",
            body_for,
            wait_s=wait_s,
            deadline_s=deadline_s,
            may_repeat=may_repeat,
            is_abandoned=is_abandoned,
        )
        submitted = protocol.decode_submitted(answer)
        if submitted.is_from_follower and time.monotonic() >= self._nodes.next_search_s:
            self._nodes.next_search_s = time.monotonic() + LEADER_SEARCH_S
            self._start(self._find_leader())
        return submitted.outcomes

    async def _find_leader(self) -> None:
        """Send later requests to the leader of the node in use, if that leader responds at one of the URLs.

        Nodes do not know each other's URLs, so each is asked who it is. No command waits for this.
        """
        urls = list(itertools.islice(self._nodes.in_turn(), len(self._nodes.urls)))
        statuses = await asyncio.gather(*map(self._status_of, urls))
        if time.monotonic() < self._nodes.no_leader_until_s:
            return  # The leader failed during this search, perhaps after it had reported its status.
        if current := statuses[0]:
            wanted = current["cluster_id"], current["leader"]
            for url, status in zip(urls, statuses, strict=True):
                if status and (status["cluster_id"], status["node_id"]) == wanted and not status["stale"]:
                    self._nodes.leader = url

    async def _status_of(self, url: str) -> dict[str, Any] | None:
        try:
            answer = await self._ask_one(url, "GET", "/status", b"", LOOK_TIMEOUT_S, may_leave=False)
            return protocol.decode_plain(answer)
        except (NotAvailable, OutcomeUnknown, msgspec.MsgspecError):
            return None

    async def _ask(
        self,
        method: str,
        path: str,
        body_for: Callable[[str], bytes] = lambda _: b"",
        *,
        may_repeat: bool,
        wait_s: float = 0.0,
        deadline_s: float = DEADLINE_S,
        is_abandoned: _IsAbandoned = _never,
    ) -> bytes:
        ends_s = time.monotonic() + deadline_s + wait_s
        failure_kind: type[NotAvailable | OutcomeUnknown] = NotAvailable
        reasons: deque[str] = deque(maxlen=len(self._nodes.urls))
        for url in self._nodes.in_turn():
            left_s = ends_s - time.monotonic()
            if left_s <= 0:
                break
            body, began_s = body_for(url), time.monotonic()
            is_brief = url == self._nodes.leader and may_repeat and wait_s <= 0
            timeout_s = _attempt_s(left_s, LEADER_TIMEOUT_S if is_brief else ATTEMPT_TIMEOUT_S + wait_s)
            try:
                answer = await self._ask_one(url, method, path, body, timeout_s, may_leave=may_repeat)
            except (NotAvailable, OutcomeUnknown) as failure:
                reasons.append(f"{url}: {failure.detail}")
                self._nodes.note_failure(url, failure, time.monotonic() - began_s)
                if isinstance(failure, OutcomeUnknown):
                    failure_kind = NotAvailable if method == "GET" else OutcomeUnknown
                    if not may_repeat:
                        break
            else:
                self._nodes.prefer(url)
                return answer
            await asyncio.sleep(min(PAUSE_S, max(0.0, ends_s - time.monotonic())))
            if is_abandoned(failure_kind("; ".join(reasons))):
                break
        raise failure_kind("; ".join(reasons) or "no answer in time")

    async def _ask_one(
        self, url: str, method: str, path: str, body: bytes, timeout_s: float, *, may_leave: bool
    ) -> bytes:
        signature = self._signer.sign(url, method, path, body)
        status, answer = await self._links.ask(
            url, method, path, signature, body, timeout_s, may_leave=may_leave
        )
        if self._signer.learn_clock_offset(url, signature, status, answer):
            return await self._ask_one(url, method, path, body, timeout_s, may_leave=may_leave)
        return _checked(status, answer)


_guard = threading.Lock()


@functools.cache
def _client_of(urls: tuple[str, ...], secret: str) -> NodeClient:
    return NodeClient(urls, secret)


def node_client() -> NodeClient:
    """Return this process's client for the configured nodes.

    The caller is about to wait for a node, so its database connection is first returned to the pool.
    """
    from django.conf import settings  # noqa: PLC0415  the rest of this module needs no Django

    from gaia_site.database.background import release_connection  # noqa: PLC0415

    release_connection()
    settings.GAIA.require("CLUSTER_SECRET")
    with _guard:
        return _client_of(tuple(settings.GAIA.cluster_node_urls), settings.GAIA.cluster_secret)


_async_clients: dict[asyncio.AbstractEventLoop, AsyncNodeClient] = {}


def async_node_client() -> AsyncNodeClient:
    """Return the running event loop's client for the configured nodes."""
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
