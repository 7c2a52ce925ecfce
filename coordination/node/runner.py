"""The life cycle of a node: assembling it from its settings, running it, and shutting it down cleanly.

The event loop serves HTTP. The Raft member and each duty have a thread of their own. If any of them dies, the
node logs the error and exits, and a restart recovers from what is on disk.
"""

import asyncio
import logging
import signal
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

import uvloop
from django.db import Error as DatabaseError
from django.db import connections

from coordination.errors import CoordinationError, NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.contract import Committed, MemberSettings, Outcome
from coordination.log.raft import Member
from coordination.log.transport import CannotListen
from coordination.machine.commands import AnyCommand
from coordination.machine.events import LockAcquired, LockWaitExpired, Recorded
from coordination.machine.outcomes import Accepted, Rejected
from coordination.machine.policy import Policy
from coordination.node.backlog import Backlog
from coordination.node.duties.begin import BeginDuty
from coordination.node.duties.clocks import STAMP_PAUSE_S, TICK_COUNTED_MS_MAX, TICK_MS, StampDuty, TickDuty
from coordination.node.duties.delays import DELAY_PAUSE_S, DelayDuty
from coordination.node.duties.feed import FEED_PAUSE_S, FeedDuty
from coordination.node.duties.forget import RetentionDuty
from coordination.node.duties.project import ProjectDuty
from coordination.node.duties.schedule import ScheduleDuty
from coordination.node.founding import would_split_cluster
from coordination.node.http import SHUTDOWN_S, NodeInterface, serve
from coordination.node.membership import members_of
from coordination.node.meters import DUTY_FAILING
from coordination.node.proposer import Proposer
from coordination.node.replica import Listener, Replica
from coordination.node.waiters import WaitingClaims, WaitingLocks, freed_by
from gaia_site.database.background import release_connection_if_needed
from gaia_site.env import Environment
from gaia_site.telemetry import RetryLog

log = logging.getLogger("gaia.node")

SUBMIT_TIMEOUT_S = 10.0
BACK_OFF_MAX_S = 2.0
STOP_S = 10.0
SCHEDULE_WAIT_S = 0.25
"""How long a new leader may take to start scheduling. New work wakes the scheduler immediately."""
FINGERPRINT_PAUSE_S = 1.0
BEGIN_PAUSE_S = 0.1
"""How often a node checks whether it leads a new term. More often would dominate its CPU use when idle."""


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The configuration of one node.

    `has_database` enables the projection. `kept` is the retention period of finished tasks, departed sessions
    and events.
    """

    member: MemberSettings
    http_address: str
    secret: str
    policy: Policy
    has_database: bool
    kept: timedelta


def settings_of(environment: Environment) -> NodeSettings:
    """Build this node's settings from the environment. Raises SettingError or NotAMember."""
    environment.require("CLUSTER_SECRET")
    assert environment.cluster_secret is not None
    members = members_of(environment)
    peers = tuple(member for member in members if member.node_id != environment.cluster_node_id)
    member = MemberSettings(
        node_id=environment.cluster_node_id,
        data_dir=environment.cluster_data_dir,
        secret=environment.cluster_secret,
        bind=environment.cluster_bind_addr if environment.cluster_enabled else "",
        advertise=environment.cluster_advertise_addr if environment.cluster_enabled else "",
        may_found=environment.cluster_bootstrap,
        peers=peers,
        heartbeat_timeout_s=environment.raft_heartbeat_timeout_ms / 1000,
        election_timeout_s=environment.raft_election_timeout_ms / 1000,
        snapshot_interval_s=environment.raft_snapshot_interval_ms / 1000,
        snapshot_retain=environment.raft_snapshot_retain,
    )
    policy = Policy(
        lease_ms=environment.session_lease_timeout_ms,
        heartbeat_interval_ms=environment.session_heartbeat_interval_ms,
        claim_ttl_ms=environment.task_claim_timeout_ms,
        tick_slack_ms=TICK_COUNTED_MS_MAX,
    )
    return NodeSettings(
        member=member,
        http_address=environment.cluster_http_addr,
        secret=environment.cluster_secret,
        policy=policy,
        has_database=environment.database_url is not None,
        kept=timedelta(milliseconds=environment.coordination_kept_ms),
    )


class _LongPollListener:
    """A listener that passes the events relevant to long polls from the member's thread to the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, claims: WaitingClaims, locks: WaitingLocks) -> None:
        self._loop, self._claims, self._locks = loop, claims, locks

    def on_events(self, events: list[Recorded]) -> None:
        """Pass on lock grants, expired lock waits and, if any claim is waiting, freed tasks and sessions."""
        task_ids, session_names = freed_by(events) if self._claims.is_anybody_waiting else ([], set())
        lock_events = [recorded for recorded in events if type(recorded.event) in _LOCK_WAIT_EVENTS]
        if (task_ids or session_names or lock_events) and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._notify_waiters, task_ids, session_names, lock_events)

    def on_restored(self) -> None:
        """Make all long polls check again, since the state was replaced by a snapshot."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._claims.note_restored)
            self._loop.call_soon_threadsafe(self._locks.note_restored)

    def _notify_waiters(
        self, task_ids: list[str], session_names: set[str], lock_events: list[Recorded]
    ) -> None:
        if task_ids or session_names:
            self._claims.note_freed(task_ids, session_names)
        for recorded in lock_events:
            self._locks.note(recorded)


_LOCK_WAIT_EVENTS = frozenset({LockAcquired, LockWaitExpired})


class Node:
    """One running node."""

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._stopping = threading.Event()
        self._ended: asyncio.Event
        self._loop: asyncio.AbstractEventLoop
        self._proposer: Proposer
        self._failure: BaseException | None = None
        self._threads: list[threading.Thread] = []

    async def run(self) -> int:
        """Serve until SIGTERM or SIGINT, or until a component fails. Return the exit code."""
        self._loop = asyncio.get_running_loop()
        self._ended = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._ended.set)
        # Start with the configured policy, because a log written by an earlier version may not begin with
        # one.
        replica = Replica(self._settings.policy, is_compared=self._settings.member.bind != "")
        backlog = Backlog()
        member = Member(self._settings.member, replica, on_stopped=self._on_stopped)
        self._member = member
        self._proposer = Proposer(member, self._loop, backlog.count_history)
        claims = WaitingClaims(self._proposer, replica, self._loop, lambda: member.stale)
        locks = WaitingLocks(self._proposer, replica, self._loop, lambda: member.stale)
        schedule = ScheduleDuty(replica, member.soft_state, self._submit)
        begin = BeginDuty(
            replica,
            member.soft_state,
            self._submit,
            self._barrier,
            self._settings.policy,
            has_database=self._settings.has_database,
        )
        projection = ProjectDuty(replica, member.soft_state, backlog, begin.rows_before)
        self._fence: Callable[[], str] = projection.fence if self._settings.has_database else str
        long_polls = _LongPollListener(self._loop, claims, locks)
        listeners: list[Listener] = (
            [long_polls, schedule, backlog] if self._settings.has_database else [long_polls, schedule]
        )
        for listener in listeners:
            replica.listen(listener)
        interface = NodeInterface(
            member=member,
            replica=replica,
            proposer=self._proposer,
            claims=claims,
            locks=locks,
            key=protocol.derive_key(self._settings.secret),
            projected_revision=lambda: projection.revision,
            projection_stuck_s=projection.stuck_s,
            fence=self._fence,
        )
        await asyncio.to_thread(member.start)
        try:
            server = await serve(interface, self._settings.http_address)
        except OSError as error:
            self._stopping.set()
            await asyncio.to_thread(member.stop)
            raise CannotListen.on(self._settings.http_address, "CLUSTER_HTTP_ADDR", error) from error
        offering = self._loop.create_task(self._run_claims(claims))
        self._start_duties(replica, member, begin, schedule, projection, backlog)
        log.info("node_started", extra={"node": self._settings.member.node_id})
        await self._ended.wait()
        log.info("node_stopping", extra={"node": self._settings.member.node_id})
        claims.close()
        locks.close(keeps_places=len(member.soft_state().voters) > 2)  # the others are still a majority
        await server.close(SHUTDOWN_S)
        self._stopping.set()  # only now, because the cluster depends on its leader's duties
        backlog.wake()
        offering.cancel()
        await asyncio.to_thread(self._stop_threads, member)
        return 0 if self._failure is None else 1

    def _start_duties(
        self,
        replica: Replica,
        member: Member,
        begin: BeginDuty,
        schedule: ScheduleDuty,
        projection: ProjectDuty,
        backlog: Backlog,
    ) -> None:
        tick = TickDuty(replica, member.soft_state, self._submit)
        self._start(
            "begin", lambda: begin.step(is_fenced=bool(self._fence())), lambda: self._pause(BEGIN_PAUSE_S)
        )
        # A fenced cluster refuses heartbeats, so its leases and claims must not run out.
        self._start("tick", lambda: not self._fence() and tick.step(), lambda: self._pause(TICK_MS / 1000))
        delay = DelayDuty(replica, member.soft_state, self._submit, self._barrier)
        self._start("delay", lambda: not self._fence() and delay.step(), lambda: self._pause(DELAY_PAUSE_S))
        self._start("schedule", schedule.step, lambda: schedule.await_change(SCHEDULE_WAIT_S))
        self._start("fingerprint", replica.take_fingerprint, lambda: self._pause(FINGERPRINT_PAUSE_S))
        if self._settings.has_database:
            feed = FeedDuty(replica, member.soft_state, self._submit)
            self._start(
                "feed", lambda: projection.has_rows and feed.step(), lambda: self._pause(FEED_PAUSE_S)
            )
            self._start("project", projection.step, lambda: self._await_events(backlog, projection))
            stamp = StampDuty(replica, member.soft_state, self._submit)
            self._start("stamp", stamp.step, lambda: self._pause(STAMP_PAUSE_S))
            retention = RetentionDuty(replica, member.soft_state, self._settings.kept)
            self._start(
                "forget",
                lambda: projection.has_rows and retention.step(),
                lambda: self._pause(retention.pause_s),
            )

    def _start(self, name: str, step: Callable[[], bool], pause: Callable[[], object]) -> None:
        thread = threading.Thread(
            target=self._repeat, args=(name, step, pause), name=f"duty-{name}", daemon=True
        )
        self._threads.append(thread)
        thread.start()

    def _repeat(self, name: str, step: Callable[[], bool], pause: Callable[[], object]) -> None:
        """Call `step` until the node stops, retrying transient errors (no leader, no database) with backoff."""
        back_off_s, failing = 0.05, DUTY_FAILING.labels(name)
        retries = RetryLog(log, "duty_waits")
        try:
            while not self._stopping.is_set():
                try:
                    has_more = step()
                    failing.set(0)
                    release_connection_if_needed()
                    if not has_more:
                        pause()
                    back_off_s = 0.05
                except (CoordinationError, DatabaseError) as error:
                    failing.set(1)
                    # A connection that PostgreSQL has terminated stays broken until we close it.
                    connections.close_all()
                    retries.warn(duty=name, reason=f"{type(error).__name__}: {error}")
                    self._stopping.wait(back_off_s)
                    back_off_s = min(BACK_OFF_MAX_S, back_off_s * 2)
        except BaseException as failure:  # noqa: BLE001  top of the thread: log it and stop the node
            self._fail(f"duty {name}", failure)
        finally:
            connections.close_all()

    def _await_events(self, backlog: Backlog, projection: ProjectDuty) -> None:
        backlog.wait(0.25, heartbeats_until_s=projection.pace.period_ends_s)
        if len(backlog):
            self._pause(projection.rest_s())

    def _pause(self, seconds: float) -> None:
        self._stopping.wait(seconds)

    async def _run_claims(self, claims: WaitingClaims) -> None:
        try:
            await claims.run()
        except Exception as failure:  # noqa: BLE001  as in _repeat
            self._fail("claims", failure)

    def _on_stopped(self, reason: BaseException | None) -> None:
        if not self._stopping.is_set():
            self._fail("member", reason or RuntimeError("the member ended"))

    def _fail(self, part: str, failure: BaseException) -> None:
        log.error("node_failed", extra={"part": part}, exc_info=failure)
        self._failure = failure
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._ended.set)

    def _submit(self, commands: Sequence[AnyCommand]) -> list[Accepted | Rejected]:
        """Call `Proposer.submit` from a duty's thread, and wait for the outcomes."""
        waiting = asyncio.run_coroutine_threadsafe(self._proposer.submit(commands), self._loop)
        try:
            return waiting.result(SUBMIT_TIMEOUT_S)
        except TimeoutError as error:
            waiting.cancel()
            raise OutcomeUnknown("no answer in time") from error

    def _barrier(self) -> None:
        """Block until the local state reflects every acknowledged write. Raises NotAvailable."""
        done = threading.Event()
        outcomes: list[Outcome] = []

        def answered(outcome: Outcome) -> None:
            outcomes.append(outcome)
            done.set()

        self._member.read_index(answered)
        if not done.wait(SUBMIT_TIMEOUT_S) or not isinstance(outcomes[0], Committed):
            raise NotAvailable("a majority has not confirmed the leader")

    def _stop_threads(self, member: Member) -> None:
        member.stop()  # first, so that a duty that is stuck in PostgreSQL does not delay the hand-over
        ends_s = time.monotonic() + STOP_S
        for thread in self._threads:
            thread.join(max(0.0, ends_s - time.monotonic()))


def run_node(environment: Environment) -> int:
    """Run the node that `environment` describes until it stops, and return the exit code."""
    settings = settings_of(environment)
    if settings.has_database and would_split_cluster(settings.member):
        settings = replace(settings, member=replace(settings.member, may_found=False))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(Node(settings).run())
