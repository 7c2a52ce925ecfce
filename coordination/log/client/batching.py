"""The client for an event loop, which batches concurrent commands into one POST and moves to the leader."""

import asyncio
import contextlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any
from urllib.parse import quote

import msgspec

from coordination.errors import NotAvailable, OutcomeUnknown, after_a_change
from coordination.log import protocol
from coordination.log.client.attempts import (
    ATTEMPT_TIMEOUT_S,
    CONFIRM_S,
    DEADLINE_S,
    PAUSE_S,
    Nodes,
    Signer,
    attempt_timeout_s,
    body_builder,
    body_or_raise,
)
from coordination.log.client.lanes import FOLD_GRANTS_MAX, Lane, Outcomes, Post, Submission, is_safe_to_retry
from coordination.log.client.links import LOOK_TIMEOUT_S, Links
from coordination.machine.commands import AnyCommand, LockAcquire, SessionHeartbeat, TaskClaim

POSTS_IN_FLIGHT_MAX = 2
"""Per lane. Commands accumulate while these are in flight, so a higher limit would only make the batches smaller."""
COMMANDS_WAITING_MAX = 20_000
LEAVING_S = 600.0
"""How long to keep trying to take a lock request whose caller has gone out of the lock's queue."""
NO_WORK_S = 0.1
"""For this long after a batched first attempt found no task, long polls skip the batch.

In an idle fleet, it would cost each of them one more request and log entry.
"""
LEADER_SEARCH_S = 2.0
"""The shortest time between two searches for the leader."""
LEADER_TIMEOUT_S = 1.0
"""The timeout of an attempt at a leader that the client has moved to, if the request can be retried.

A leader whose disk hangs still answers probes, long after the others have replaced it.
"""
type _IsAbandoned = Callable[[Exception], bool]
"""Called between attempts with the failure so far. It returns whether nobody is waiting for the response any more."""


def _never(_: Exception) -> bool:
    return False


class AsyncNodeClient:
    """The client for one event loop. Commands that arrive while POSTs are in flight share the next one."""

    def __init__(self, urls: Sequence[str], secret: str) -> None:
        self._nodes = Nodes(urls)
        self._signer = Signer(secret)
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
        body_for = body_builder(commands, owner, wait_s)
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
        began_s, body_for = time.monotonic(), body_builder([claim], owner, wait_s)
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
        except NotAvailable, OutcomeUnknown, msgspec.MsgspecError:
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
            timeout_s = attempt_timeout_s(
                left_s, LEADER_TIMEOUT_S if is_brief else ATTEMPT_TIMEOUT_S + wait_s
            )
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
        return body_or_raise(status, answer)
