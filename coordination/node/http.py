"""The node's private HTTP interface, for submitting commands and for inspecting and managing the node.

Bodies are msgpack (see `log.protocol`). Every request must be signed, except health probes and Prometheus
scrapes.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from typing import Any
from urllib.parse import unquote

import msgspec
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from coordination.errors import NotAvailable, OutcomeUnknown, after_a_change
from coordination.log import protocol
from coordination.log.contract import BUSY, LEADER, Answer, Committed, NotApplied, Outcome
from coordination.log.raft import Member
from coordination.machine.commands import AnyCommand, LockAcquire, TaskClaim
from coordination.machine.kinds import SessionStatus
from coordination.machine.outcomes import Accepted, ClaimAnswer, Grant, LockAnswer, Rejected
from coordination.machine.scoring import explain
from coordination.machine.state import State
from coordination.node import meters
from coordination.node.owners import admitted, has_any_to_check, has_any_without_token, with_lease_tokens
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica
from coordination.node.server import Request, Response, Server
from coordination.node.waiters import WaitingClaims, WaitingLocks
from gaia_site.env import split_address

log = logging.getLogger("gaia.node")

UNSIGNED_PATHS = frozenset({"/healthz", "/readyz", "/metrics"})
MSGPACK = "application/msgpack"
OUTCOME_TIMEOUT_S = 6.0
"""Longer than the member's own command timeout, so that its outcome normally arrives first."""
SHUTDOWN_S = 5.0

type Route = Callable[[str, bytes], Awaitable[Response]]
"""A route handler. It takes the rest of the path after the route's name, and the request body."""


class Gate:
    """A guard that turns clients away while this node's answers could contradict another cluster's.

    That is so until a new or restored cluster has chosen its starting revision (`BeginDuty`), and whenever
    `fence` returns a reason (`ProjectDuty.fence`).
    """

    def __init__(self, replica: Replica, fence: Callable[[], str] = str) -> None:
        self._replica = replica
        self._fence = fence
        self._has_begun = False

    def why_closed(self) -> str:
        """Return why the gate is closed, or "" if it is open."""
        if not self._has_begun:
            self._has_begun = self._replica.read(lambda state: state.has_begun)
        return self._fence() if self._has_begun else "the cluster is being started"

    def check(self) -> None:
        """Raise NotAvailable if the gate is closed."""
        if reason := self.why_closed():
            raise NotAvailable(reason)


class NodeInterface:
    """The HTTP routes of one node."""

    def __init__(
        self,
        *,
        member: Member,
        replica: Replica,
        proposer: Proposer,
        claims: WaitingClaims,
        locks: WaitingLocks,
        key: bytes,
        projected_revision: Callable[[], int],
        projection_stuck_s: Callable[[], float] = float,
        fence: Callable[[], str] = str,
    ) -> None:
        self._member = member
        self._replica = replica
        self._proposer = proposer
        self._claims = claims
        self._locks = locks
        self._key = key
        self._projected_revision = projected_revision
        self._projection_stuck_s = projection_stuck_s
        self._gate = Gate(replica, fence)
        # Keyed by method, route name, and whether the path continues after the name.
        self._routes: dict[tuple[str, str, bool], Route] = {
            ("POST", "commands", False): self._commands,
            ("POST", "withdraw", False): self._withdraw,
            ("POST", "withdraw", True): self._withdraw_from_lock,
            ("GET", "status", False): self._status,
            ("GET", "read-index", False): self._read_index,
            ("GET", "explain", True): self._explain,
            ("GET", "state", False): self._state,
            ("POST", "transfer", True): self._transfer,
            ("POST", "members", False): self._add_member,
            ("DELETE", "members", True): self._remove_member,
            ("POST", "snapshot", False): self._snapshot,
            ("GET", "healthz", False): self._healthz,
            ("GET", "readyz", False): self._readyz,
            ("GET", "metrics", False): self._metrics,
        }

    async def answer(self, request: Request) -> Response:
        """Authenticate and route a request. Flag a GET as stale if the member says that it may be."""
        path = request.target.partition("?")[0]
        refusal = None if path in UNSIGNED_PATHS else self._refusal(request)
        if refusal is not None:
            meters.REQUESTS_REFUSED.labels("signature").inc()
            return refusal
        _, name, *rest = path.split("/", 2)
        method = "GET" if request.method == "HEAD" else request.method
        route = self._routes.get((method, name, bool(rest)))
        if route is None:
            return _refused(404, "there is no such route")
        response = await _with_refusals(route(unquote(rest[0]) if rest else "", request.body))
        if request.method == "GET" and self._member.stale:
            response.headers = {protocol.STALE_HEADER: "true"}
        return response

    def is_authenticated(self, request: Request) -> bool:
        """Return whether the request has a valid signature that has not expired."""
        return self._refusal(request) is None

    def _refusal(self, request: Request) -> Response | None:
        """Return a 401 response if the signature is invalid or expired, else None.

        If only the timestamp is off, the response carries our time, so that the client can sign again with
        it.
        """
        now_ms = time.time_ns() // 1_000_000
        at_ms = protocol.signed_at(
            self._key, request.authorization, request.method, request.target, request.body
        )
        if at_ms is None:
            return _refused(401, "not signed with this cluster's secret")
        if abs(now_ms - at_ms) > protocol.CLOCK_SKEW_MS_MAX:
            return _refused(401, protocol.sign_clock(self._key, request.authorization, now_ms))
        return None

    async def _commands(self, rest: str, body: bytes) -> Response:
        try:
            submission = protocol.decode_submit(body)
        except msgspec.MsgspecError as error:
            return _refused(400, f"not a list of commands: {error}")
        if protocol.weight_of(submission.commands) > protocol.COMMANDS_MAX:
            return _refused(413, f"more than {protocol.COMMANDS_MAX} commands")
        if hang := self._member.hang:  # before they wait at the throttle
            raise NotAvailable(hang)
        self._gate.check()
        outcomes = await self._outcomes(submission)
        with after_a_change():
            self._gate.check()  # it may have closed during a long poll
        if any(type(outcome) is Accepted and type(outcome.value) in _GRANTING for outcome in outcomes):
            with self._replica.reading() as state:
                outcomes = [_as_of_now(state, outcome) for outcome in outcomes]
        return _packed(protocol.Submitted(outcomes, self._member.soft_state().role != LEADER))

    async def _outcomes(self, submission: protocol.Submit) -> list[Accepted | Rejected]:
        wait_ms = min(submission.wait_ms, protocol.WAIT_MS_MAX)
        match await self._admitted(submission):
            case claims if submission.are_first_attempts:
                return await self._claims.claim_at_once(claims)
            case [TaskClaim() as claim] if wait_ms > 0:
                return [await self._claims.claim(claim, wait_ms)]
            case [LockAcquire() as acquire] if acquire.wait_ms > 0 and acquire.request_id:
                return [await self._locks.acquire(acquire)]
            case commands:
                return await self._proposer.submit(commands)

    async def _admitted(self, submission: protocol.Submit) -> list[AnyCommand]:
        """Return the commands after the ownership check (see `owners`).

        A lagging state could void a valid token, so the node first catches up if the check would change
        anything, or if a command has no token.
        """
        commands, owners = submission.commands, submission.owners or [""] * len(submission.commands)
        if not has_any_to_check(commands, owners):
            return commands
        check = partial(admitted, commands=commands, owners=owners)
        if not has_any_without_token(commands) and self._replica.read(check) == commands:
            return commands
        await self._committed(self._member.read_index)
        with self._replica.reading() as state:
            return admitted(state, with_lease_tokens(state, commands, owners), owners)

    async def _withdraw(self, rest: str, body: bytes) -> Response:
        """Withdraw a waiting claim whose caller has gone. The body is its request id."""
        return _packed(self._proposer.withdraw(body))

    async def _withdraw_from_lock(self, rest: str, body: bytes) -> Response:
        """End the wait for the lock `rest` of a request whose caller has gone. The body is its request id."""
        await self._committed(self._member.read_index)
        return _packed(await self._locks.withdraw(rest, body))

    async def _status(self, rest: str, body: bytes) -> Response:
        seen = self._replica.read(_machine_view)
        status = asdict(self._member.status())
        rows = {"projected_revision": self._projected_revision(), "stuck_s": self._projection_stuck_s()}
        return _packed({**status, **seen, **rows, "fingerprint": self._replica.fingerprint})

    async def _read_index(self, rest: str, body: bytes) -> Response:
        """Return a revision that covers every write acknowledged before this call."""
        await self._committed(self._member.read_index)
        self._gate.check()
        return _packed(protocol.ReadIndex(self._replica.read(lambda state: state.revision)))

    async def _explain(self, rest: str, body: bytes) -> Response:
        now_ms = time.time_ns() // 1_000_000
        explained = self._replica.read(lambda state: explain(state, rest, now_ms=now_ms))
        if explained is None:
            return _refused(404, "the machine does not hold this task")
        return _packed(explained)

    async def _state(self, rest: str, body: bytes) -> Response:
        """Return a snapshot of the whole state, for a backup."""
        snapshot = await asyncio.to_thread(self._replica.encoded)
        return Response(snapshot, content_type=MSGPACK)

    async def _transfer(self, rest: str, body: bytes) -> Response:
        await self._committed(lambda answer: self._member.transfer(rest, answer))
        return _packed({"leader": self._member.status().leader})

    async def _add_member(self, rest: str, body: bytes) -> Response:
        try:
            new = protocol.decode_new_member(body)
            split_address(new.address)
        except (msgspec.MsgspecError, ValueError) as error:
            return _refused(400, f"not a member's id and address: {error}")
        outcome = await self._outcome_of(lambda answer: self._member.add_member(new.id, new.address, answer))
        return _packed(_changed(outcome))

    async def _remove_member(self, rest: str, body: bytes) -> Response:
        return _packed(
            _changed(await self._outcome_of(lambda answer: self._member.remove_member(rest, answer)))
        )

    async def _snapshot(self, rest: str, body: bytes) -> Response:
        """Trigger a snapshot on this node."""
        applied_index = await self._committed(self._member.take_snapshot)
        status = self._member.status()
        return _packed(
            {"node_id": status.node_id, "cluster_id": status.cluster_id, "applied_index": applied_index}
        )

    async def _committed(self, ask: Callable[[Answer], None]) -> object:
        """Return the result of a request to the member. Raises NotAvailable for any outcome but `Committed`."""
        outcome = await self._outcome_of(ask)
        if not isinstance(outcome, Committed):
            raise NotAvailable(outcome.reason)
        return outcome.result

    async def _outcome_of(self, ask: Callable[[Answer], None]) -> Outcome:
        loop = asyncio.get_running_loop()
        done: asyncio.Future[Outcome] = loop.create_future()

        def settle(outcome: Outcome) -> None:
            if not done.done():
                done.set_result(outcome)

        def answered(outcome: Outcome) -> None:
            loop.call_soon_threadsafe(settle, outcome)

        ask(answered)
        async with asyncio.timeout(OUTCOME_TIMEOUT_S):
            return await done

    async def _healthz(self, rest: str, body: bytes) -> Response:
        return _json({"status": "ok"})

    async def _readyz(self, rest: str, body: bytes) -> Response:
        """Respond with 200 if the gate is open and the member is not stale, else with 503."""
        status = self._member.status()
        why_closed = self._gate.why_closed()
        reason = status.stale or why_closed
        state = "missing" if why_closed else "stale" if status.stale else "ready"
        answer = {"status": state, "leader": status.leader or None, "reason": reason or None}
        return _json(answer, status=503 if reason else 200)

    async def _metrics(self, rest: str, body: bytes) -> Response:
        observe(self._member, self._replica, self._projected_revision())
        meters.READY.set(0 if self._member.status().stale or self._gate.why_closed() else 1)
        return Response(generate_latest(), content_type=CONTENT_TYPE_LATEST)


async def _with_refusals(answer: Awaitable[Response]) -> Response:
    """Turn expected failures into a 503 `Refusal`. Any other exception becomes a 500, whose outcome is unknown."""
    try:
        return await answer
    except NotAvailable as refusal:
        meters.REQUESTS_REFUSED.labels("not_available").inc()
        return _packed(protocol.Refusal(unknown=False, reason=refusal.detail), status=503)
    except OutcomeUnknown as refusal:
        meters.REQUESTS_REFUSED.labels("unknown").inc()
        return _packed(protocol.Refusal(unknown=True, reason=refusal.detail), status=503)
    except TimeoutError:
        meters.REQUESTS_REFUSED.labels("unknown").inc()
        return _packed(protocol.Refusal(unknown=True, reason="no answer in time"), status=503)


_GRANTING = (LockAnswer, ClaimAnswer)


def _as_of_now(state: State, outcome: Accepted | Rejected) -> Accepted | Rejected:
    """Return `outcome` with the time that is left of its lock or claims."""
    match outcome:
        case Accepted(value=LockAnswer() as held):
            return Accepted(revision=outcome.revision, value=_with_time_left(state, held))
        case Accepted(value=ClaimAnswer(grants=grants) as claimed) if grants:
            grants = tuple(_with_time_left(state, grant) for grant in grants)
            return Accepted(revision=outcome.revision, value=msgspec.structs.replace(claimed, grants=grants))
    return outcome


def _with_time_left[Held: (LockAnswer, Grant)](state: State, held: Held) -> Held:
    """Shorten the TTL of a grant that has used up its slack, such as the remembered outcome that a retry gets.

    The caller counts the TTL from now, and would otherwise still be working when the lock or task is given away.
    """
    if not held.ttl_ms or state.clock_ms + held.ttl_ms <= held.expires_ms:
        return held
    return msgspec.structs.replace(held, ttl_ms=state.time_left_ms(held.expires_ms))


def _changed(outcome: Outcome) -> protocol.Changed:
    match outcome:
        case Committed():
            return protocol.Changed()
        case NotApplied():
            return protocol.Changed(outcome.code or BUSY, outcome.reason)
        case _:
            raise OutcomeUnknown(outcome.reason)


def _packed(message: Any, status: int = 200) -> Response:
    return Response(protocol.encode(message), status, MSGPACK)


def _json(message: Any, status: int = 200) -> Response:
    return Response(msgspec.json.encode(message), status, "application/json")


def _refused(status: int, why: str) -> Response:
    return Response(why.encode(), status)


def _machine_view(state: State) -> dict[str, int]:
    return {"revision": state.revision, "clock_ms": state.clock_ms, "stamp_ms": state.stamp_ms}


def observe(member: Member, replica: Replica, projected_revision: int) -> None:
    """Update the gauges that are sampled from the current state at each scrape."""
    status = member.status()
    meters.RAFT_TERM.set(status.term)
    meters.RAFT_COMMIT_INDEX.set(status.commit_index)
    meters.RAFT_APPLIED_INDEX.set(status.applied_index)
    meters.RAFT_IS_LEADER.set(1 if status.leader == status.node_id else 0)
    meters.RAFT_IS_JOINING.set(1 if status.role == "joining" else 0)
    meters.RAFT_MEMBER_LAG.clear()  # otherwise a removed member would report its last lag forever
    for view in status.members:
        meters.RAFT_MEMBER_LAG.labels(view.id).set(view.lag or 0)
    for kind, count in status.counters.items():
        meters.RAFT_EVENTS.labels(kind).set(count)
    with replica.reading() as state:
        revision = state.revision
        claimed = sum(len(tasks) for tasks in state.claims_index.values())
        failed = [session.status for session in state.sessions.values()].count(SessionStatus.FAILED)
        counts = (len(state.sessions) - len(state.offline_index), len(state.tasks), len(state.locks))
    if (fingerprint := replica.fingerprint) is not None:
        meters.FINGERPRINT.labels(fingerprint.layout).set(fingerprint.value)
        meters.FINGERPRINT_TIME.set(fingerprint.moment_ms / 1000)
    meters.REVISION.set(revision)
    meters.PROJECTION_LAG.set(max(0, revision - projected_revision))
    meters.SESSIONS_ONLINE.set(counts[0])
    meters.SESSIONS_FAILED.set(failed)
    meters.TASKS_LIVE.labels("claimed").set(claimed)
    meters.TASKS_LIVE.labels("waiting").set(counts[1] - claimed)
    meters.LOCKS_HELD.set(counts[2])


async def serve(interface: NodeInterface, address: str) -> Server:
    """Start a server on `address` (`host:port`) and return it. A client that disconnects cancels its long poll."""
    server = Server(interface.answer, protocol.BODY_BYTES_MAX, interface.is_authenticated)
    await server.listen(*split_address(address))
    log.info("node_listening", extra={"address": address})
    return server
