"""Unit tests of a node's parts: signatures, batching, waiting, background jobs, members, client retries."""

import asyncio
import dataclasses
import gc
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import urllib3
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from hypothesis import example, given
from hypothesis import strategies as st
from prometheus_client import REGISTRY

from coordination import checks
from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client import (
    ATTEMPT_TIMEOUT_S,
    DEADLINE_S,
    POSTS_IN_FLIGHT_MAX,
    AsyncNodeClient,
    NodeClient,
)
from coordination.log.contract import (
    Committed,
    MemberSettings,
    MemberStatus,
    MemberView,
    NotApplied,
    Peer,
    SoftState,
    Unknown,
)
from coordination.log.disk import DataDirectory
from coordination.log.journal import Journal, JournalDamaged, read_batches
from coordination.log.raft import Member
from coordination.machine import codec
from coordination.machine.codec import encode_batch
from coordination.machine.commands import (
    Batch,
    HeldTask,
    LockAcquire,
    LockRelease,
    PolicySet,
    SessionFailure,
    SessionHeartbeat,
    SessionRegister,
    SessionUpdate,
    TaskCancel,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TaskFail,
    TasksComplete,
    TaskSpec,
    Tick,
)
from coordination.machine.outcomes import Accepted, Done, Rejected, SessionAnswer
from coordination.machine.policy import Policy
from coordination.models import ClaudeSession, DistributedTask, ProjectionState
from coordination.node import proposer as node_proposer
from coordination.node import waiters
from coordination.node.archive import inspected, packed, restore, unpacked
from coordination.node.backlog import Backlog
from coordination.node.duties.begin import BeginDuty
from coordination.node.duties.clocks import TICK_COUNTED_MS_MAX, StampDuty, TickDuty
from coordination.node.duties.feed import FeedDuty
from coordination.node.duties.forget import RetentionDuty
from coordination.node.duties.project import ProjectDuty
from coordination.node.duties.schedule import ScheduleDuty
from coordination.node.http import Gate, observe
from coordination.node.membership import NotAMember, require_member, static_members
from coordination.node.proposer import ENTRY_COMMANDS_MAX, HEARTBEAT_PERIOD_S, HEARTBEATS_AT_ONCE, Proposer
from coordination.node.replica import Replica
from coordination.node.waiters import WaitingLocks
from coordination.projection import REVISION_MARGIN, Watermark, database_now, read_watermark, uncounted_ms
from gaia_site import env
from gaia_site.models import BelievedTime
from tests.cluster import ROOT
from tests.coordination import rows
from tests.log.net import free_ports
from tests.plans import execute, most_read
from tests.polling import eventually

SECRET = "a secret of at least thirty-two characters"
KEY = protocol.derive_key(SECRET)


# Signatures


@given(st.sampled_from(["GET", "POST"]), st.text(min_size=1), st.binary(), st.integers(0, 10**12))
def test_signature_covers_the_method_path_body_time_and_key(method, path, body, at_ms):
    header = protocol.sign(KEY, method, path, body, at_ms)

    assert protocol.signed_at(KEY, header, method, path, body) == at_ms
    assert protocol.signed_at(KEY, header, method, path, body + b"x") is None
    assert protocol.signed_at(KEY, header, method, path + "x", body) is None
    assert protocol.signed_at(KEY, header, "DELETE", path, body) is None
    assert protocol.signed_at(KEY, header.replace(f" {at_ms}.", f" {at_ms + 1}."), method, path, body) is None
    assert protocol.signed_at(protocol.derive_key(SECRET + "x"), header, method, path, body) is None


@given(st.text())
@example("GAIA 0.é")
def test_arbitrary_authorization_header_is_rejected_without_an_exception(header):
    assert protocol.signed_at(KEY, header, "GET", "/status", b"") is None


@pytest.mark.parametrize("hours", [-9, 5])
async def test_client_with_hours_of_clock_skew_corrects_it_and_is_accepted(
    live_node, settings, monkeypatch, hours
):
    own = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: own() + hours * 3_600 * 10**9)
    url, secret = live_node.nodes[0].url, settings.GAIA.cluster_secret

    assert NodeClient([url], secret).status()["role"] == "leader"
    client = AsyncNodeClient([url], secret)
    assert (await client.status())["role"] == "leader"
    await client.close()


async def test_batch_above_the_body_limit_is_split_into_several_posts(live_node, settings):
    client = AsyncNodeClient([live_node.nodes[0].url], settings.GAIA.cluster_secret)
    long = TaskFail(task_id="nobody's", claim_token=1, error="x" * 16_000)
    count = protocol.BODY_BYTES_MAX // len(long.error) + 1
    try:
        answers = await asyncio.gather(*(client.submit([long]) for _ in range(count)))
    finally:
        await client.close()

    assert [type(outcome) for (outcome,) in answers] == [Rejected] * count


@pytest.mark.parametrize("off_ms", [-protocol.CLOCK_SKEW_MS_MAX - 1_000, 2 * protocol.CLOCK_SKEW_MS_MAX])
def test_request_signed_too_far_from_the_nodes_clock_gets_401(live_node, settings, off_ms):
    """A recorded request cannot be replayed later, and the clock in the response is valid only for that request."""
    now_ms = time.time_ns() // 1_000_000
    url, key = live_node.nodes[0].url, protocol.derive_key(settings.GAIA.cluster_secret)
    header = protocol.sign(key, "GET", "/status", b"", now_ms + off_ms)

    answer = urllib3.request("GET", url + "/status", headers={"Authorization": header})

    assert answer.status == 401
    assert protocol.clock_in(key, header, answer.data.decode()) >= now_ms
    assert protocol.clock_in(key, header + "0", answer.data.decode()) is None


# Batching


class OneThread:
    """A fake member that applies each entry at once and records it. Outcomes are delivered by `answer_all`."""

    def __init__(self) -> None:
        self.replica = Replica(Policy())
        self.payloads: list[bytes] = []
        self.answers: list[Callable[[], None]] = []
        self.outcome: Any = None

    def propose(self, payload: bytes, callback: Callable[[Any], None]) -> None:
        self.payloads.append(payload)
        answer = self.outcome or Committed(self.replica.apply(payload))
        self.answers.append(lambda: callback(answer))

    def answer_all(self) -> None:
        while self.answers:
            self.answers.pop(0)()

    def sizes(self) -> list[int]:
        return [len(codec.decode_batch(payload).commands) for payload in self.payloads]


def register(name: str) -> SessionRegister:
    return SessionRegister(session_id=f"id-{name}", session_name=name)


async def settled(member: OneThread, *waiting: "asyncio.Future[Any]") -> list[Any]:
    for _ in range(200):
        await asyncio.sleep(0.002)
        member.answer_all()
        if all(one.done() for one in waiting):
            break
    return await asyncio.gather(*waiting, return_exceptions=True)


async def test_concurrent_commands_share_an_entry_and_get_their_own_outcomes():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())

    tasks = [
        asyncio.ensure_future(proposer.submit([register(f"s{n}"), register(f"t{n}")])) for n in range(10)
    ]
    answers = await settled(member, *tasks)

    assert member.sizes() == [20]
    names = [[outcome.value.session_name for outcome in answer] for answer in answers]
    assert names == [[f"s{n}", f"t{n}"] for n in range(10)]


async def test_first_heartbeat_is_proposed_at_once_and_the_next_share_an_entry():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())

    first = asyncio.ensure_future(proposer.submit([SessionHeartbeat(session_name="a", lease_token=1)]))
    await asyncio.sleep(0.02)
    began = time.monotonic()
    rest = [
        asyncio.ensure_future(proposer.submit([SessionHeartbeat(session_name=f"b{n}", lease_token=1)]))
        for n in range(100)
    ]
    sizes_at_first = member.sizes()
    await settled(member, first, *rest)

    assert sizes_at_first == [1]
    assert member.sizes() == [1, 100]
    assert time.monotonic() - began < 2


def heartbeat(name: str) -> SessionHeartbeat:
    return SessionHeartbeat(session_name=name, lease_token=1)


async def test_steady_heartbeats_are_rate_limited_into_shared_entries():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())

    began, beats = time.monotonic(), []
    while time.monotonic() - began < 0.3:
        beats.append(asyncio.ensure_future(proposer.submit([heartbeat(f"b{len(beats)}")])))
        await asyncio.sleep(0.001)
        member.answer_all()
    took_s = time.monotonic() - began
    await settled(member, *beats)

    assert sum(member.sizes()) == len(beats)
    assert len(member.sizes()) <= HEARTBEATS_AT_ONCE + took_s / HEARTBEAT_PERIOD_S + 2


async def test_waiting_heartbeat_piggybacks_on_the_entry_of_another_command():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())
    on_their_way = []
    for name in ("a", "b"):  # fill the limit of entries in flight, and answer none
        on_their_way.append(asyncio.ensure_future(proposer.submit([heartbeat(name)])))
        await asyncio.sleep(0.005)
    waits = asyncio.ensure_future(proposer.submit([heartbeat("c")]))
    await asyncio.sleep(0.05)
    sizes_before = member.sizes()

    other = asyncio.ensure_future(proposer.submit([register("s")]))
    await asyncio.sleep(0.005)
    sizes = member.sizes()
    answers = await settled(member, *on_their_way, waits, other)

    assert sizes_before == [1, 1]
    assert sizes == [1, 1, 2]
    assert [type(answer) for answer in answers] == [list] * 4


async def test_oversized_entry_is_split_to_isolate_the_large_command(monkeypatch):
    monkeypatch.setattr(node_proposer, "PAYLOAD_BYTES_MAX", 2_000)
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())

    names = ["a", "b", "big" * 1_000, "c", "d"]
    waiting = [asyncio.ensure_future(proposer.submit([register(name)])) for name in names]
    answers = await settled(member, *waiting)

    assert [type(answer) for answer in answers] == [list] * 5
    assert member.sizes() == [2, 1, 2]
    assert [len(payload) > 2_000 for payload in member.payloads] == [False, True, False]


async def test_one_callers_commands_are_split_over_several_entries_if_too_large(monkeypatch):
    """Otherwise a thousand tasks with a hundred dependencies each would be refused forever."""
    monkeypatch.setattr(node_proposer, "PAYLOAD_BYTES_MAX", 2_000)
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())
    names = [f"s{number}" for number in range(100)]

    waiting = asyncio.ensure_future(proposer.submit([register(name) for name in names]))
    (answer,) = await settled(member, waiting)

    assert [outcome.value.session_name for outcome in answer] == names
    assert max(len(payload) for payload in member.payloads) <= 2_000


async def test_batch_completion_is_weighted_by_its_tasks_when_entries_are_filled():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())
    many = TasksComplete(tasks=(HeldTask(task_id="t", claim_token=1),) * (ENTRY_COMMANDS_MAX // 2))

    waiting = [asyncio.ensure_future(proposer.submit([many])) for _ in range(3)]
    await settled(member, *waiting)

    assert member.sizes() == [2, 1]


@pytest.mark.parametrize(
    ("outcome", "failure"), [(NotApplied("no leader"), NotAvailable), (Unknown("time-out"), OutcomeUnknown)]
)
async def test_proposer_distinguishes_not_applied_from_unknown(outcome, failure):
    member = OneThread()
    member.outcome = outcome
    proposer = Proposer(member, asyncio.get_running_loop())

    (answer,) = await settled(member, asyncio.ensure_future(proposer.submit([register("s")])))

    assert type(answer) is failure


async def test_cancelled_caller_does_not_affect_others_in_its_entry():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())
    leaves, stays = (asyncio.ensure_future(proposer.submit([register(name)])) for name in ("a", "b"))
    await asyncio.sleep(0)
    leaves.cancel()

    _, answer = await settled(member, leaves, stays)

    assert answer[0].value.session_name == "b"


# Long polls


async def test_lock_waiter_that_missed_the_grant_event_still_gets_the_lock(monkeypatch):
    """A snapshot from the leader can replace the event. A refusal would leave the lock held until it expired."""
    monkeypatch.setattr(waiters, "GRACE_S", 0.0)
    log = Log()
    first = LockAcquire(lock_key="k", owner_id="a", ttl_ms=60_000)
    second = LockAcquire(lock_key="k", owner_id="b", ttl_ms=60_000, wait_ms=20, request_id=b"b" * 16)
    (held,) = log.submit([first])

    async def submit(commands):
        return log.submit(commands)

    locks = WaitingLocks(SimpleNamespace(submit=submit), log.replica, asyncio.get_running_loop())
    waiting = asyncio.ensure_future(locks.acquire(second))
    await asyncio.sleep(0)
    log.submit([LockRelease(lock_key="k", owner_id="a", fencing_token=held.value.fencing_token)])

    outcome = await waiting
    assert (outcome.value.state, outcome.value.owner_id) == ("held", "b")


async def test_retried_lock_request_keeps_its_place_when_the_original_is_cancelled():
    log = Log()
    (held,) = log.submit([LockAcquire(lock_key="k", owner_id="a", ttl_ms=60_000)])
    request = LockAcquire(lock_key="k", owner_id="b", ttl_ms=60_000, wait_ms=60_000, request_id=b"b" * 16)

    async def submit(commands):
        return log.submit(commands)

    locks = WaitingLocks(SimpleNamespace(submit=submit), log.replica, asyncio.get_running_loop())
    log.replica.listen(SimpleNamespace(on_events=lambda events: list(map(locks.note, events))))
    first, repeated = (asyncio.ensure_future(locks.acquire(request)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    log.submit([LockRelease(lock_key="k", owner_id="a", fencing_token=held.value.fencing_token)])

    assert (await asyncio.wait_for(repeated, 10)).value.state == "held"


async def test_failing_to_dequeue_a_cancelled_lock_waiter_logs_no_error():
    log, loop, errors = Log(), asyncio.get_running_loop(), []
    log.submit([LockAcquire(lock_key="k", owner_id="a", ttl_ms=60_000)])
    loop.set_exception_handler(lambda _, about: errors.append(about["message"]))
    is_over = asyncio.Event()

    async def submit(commands):
        if isinstance(commands[0], LockAcquire):
            return log.submit(commands)
        waiting.cancel()
        await asyncio.wait([waiting])
        loop.call_soon(is_over.set)
        raise NotAvailable("no leader is known at the moment")

    locks = WaitingLocks(SimpleNamespace(submit=submit), log.replica, loop)
    request = LockAcquire(lock_key="k", owner_id="b", ttl_ms=60_000, wait_ms=60_000, request_id=b"b" * 16)
    waiting = asyncio.ensure_future(locks.acquire(request))
    await asyncio.sleep(0)
    waiting.cancel()
    await is_over.wait()
    waiting = None
    gc.collect()

    assert errors == []


# Duties


def status(*, role: str = "leader", term: int = 1) -> SoftState:
    return SoftState("n1", role, term, "c1")


class Log:
    """A fake log that applies the commands of duties to a replica at once."""

    def __init__(self, policy: Policy | None = None) -> None:
        self.replica = Replica(policy or Policy())
        self.commands: list[Any] = []
        self.failure: Exception | None = None

    def submit(self, commands):
        if self.failure:
            raise self.failure
        self.commands.extend(commands)
        payload = codec.encode_batch(codec.Batch(stamp_ms=1, commands=list(commands)))
        return self.replica.apply(payload).outcomes

    @property
    def clock_ms(self) -> int:
        return self.replica.read(lambda state: state.clock_ms)


def begun(log: Log, *, term: int = 1) -> None:
    BeginDuty(
        log.replica, lambda: status(term=term), log.submit, lambda: None, Policy(), has_database=False
    ).step()


def test_new_leader_sets_the_policy_and_ticks_once_per_term():
    log = Log(Policy(lease_ms=60_000))
    duty = BeginDuty(log.replica, status, log.submit, lambda: None, Policy(), has_database=False)

    assert duty.step()
    assert not duty.step()

    assert [type(command).__name__ for command in log.commands] == ["PolicySet", "Tick"]
    assert log.replica.read(lambda state: (state.policy, state.term)) == (Policy(), 1)


def test_replay_gives_the_same_state_whatever_the_local_settings():
    """The log may be replayed by another member, or by this one after SESSION_LEASE_TIMEOUT has changed."""
    first, other = Log(), Log(Policy(lease_ms=60_000))
    begun(first)
    first.submit([register("s")])

    other.submit(first.commands)

    assert other.replica.encoded() == first.replica.encoded()


def projected_days_ago(log: Log) -> None:
    shown = {"revision": log.replica.read(lambda state: state.revision), "clock_ms": log.clock_ms}
    ProjectionState.objects.update_or_create(id=1, defaults={**shown, "cluster_id": "c1"})
    ProjectionState.objects.update(updated_at=Now() - timedelta(hours=72))


@pytest.mark.django_db
def test_days_without_a_leader_count_towards_task_delays():
    """`run_after` is a wall-clock time, so a shutdown over the holidays must not postpone it."""
    log, hour_ms = Log(), 3_600_000
    begun(log)
    for task_id, hours in (("over", 48), ("to come", 73)):
        spec = TaskSpec(task_type="x")
        log.submit([TaskEnqueue(task_id=task_id, spec=spec, delay_ms=hours * hour_ms)])
    projected_days_ago(log)

    BeginDuty(
        log.replica, lambda: status(term=2), log.submit, lambda: None, Policy(), has_database=True
    ).step()

    waits_ms = log.replica.read(
        lambda state: {task.task_id: task.run_after_ms - state.clock_ms for task in state.tasks.values()}
    )
    assert log.replica.read(lambda state: state.tasks["over"].is_claimable)
    assert waits_ms["to come"] == pytest.approx(hour_ms, abs=10_000)


class AfterDays(Log):
    """A log with a new leader after 72 hours without one. The task "old" has a delay of 73 hours."""

    def __init__(self) -> None:
        super().__init__()
        begun(self)
        self.delay("old", hours=73)
        projected_days_ago(self)
        self.begin = BeginDuty(
            self.replica, lambda: status(term=2), self.submit, lambda: None, Policy(), has_database=True
        )

    def delay(self, task_id: str, *, hours: int) -> None:
        self.submit([TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="x"), delay_ms=hours * 3_600_000)])

    def hours_left(self, task_id: str) -> int:
        return self.replica.read(
            lambda state: round((state.tasks[task_id].run_after_ms - state.clock_ms) / 3_600_000)
        )


@pytest.mark.django_db
def test_downtime_shortens_delays_even_if_the_projection_duty_runs_first():
    log = AfterDays()
    log.submit([Tick(elapsed_ms=0, term=2)])
    ProjectDuty(log.replica, lambda: status(term=2), Backlog(), log.begin.rows_before).step()

    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_downtime_does_not_shorten_the_delay_of_a_task_enqueued_after_it():
    log = AfterDays()
    log.delay("new", hours=5)

    log.begin.step()

    assert (log.hours_left("old"), log.hours_left("new")) == (1, 5)


@pytest.mark.django_db
def test_downtime_does_not_shorten_the_delay_of_a_task_of_unknown_age():
    """The projection is further behind than the event ring reaches, as after a restore of PostgreSQL.

    The task must not run days early.
    """
    log = AfterDays()
    log.submit([PolicySet(policy=Policy(event_ring=2))])
    log.delay("new", hours=5)
    log.submit([register(name) for name in "abc"])

    log.begin.step()

    assert log.hours_left("new") == 5


@pytest.mark.django_db
def test_downtime_is_subtracted_once_if_the_response_was_lost(monkeypatch):
    log = AfterDays()
    shorten = log.begin._shorten

    def unanswered(*arguments) -> None:
        shorten(*arguments)
        raise OutcomeUnknown("no answer in time")

    with monkeypatch.context() as patch:
        patch.setattr(log.begin, "_shorten", unanswered)
        with pytest.raises(OutcomeUnknown):
            log.begin.step()
    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_downtime_is_still_subtracted_if_the_command_was_lost(monkeypatch):
    log = AfterDays()

    with monkeypatch.context() as patch:
        patch.setattr(log.begin, "_shorten", Mock(side_effect=OutcomeUnknown("no answer in time")))
        with pytest.raises(OutcomeUnknown):
            log.begin.step()
    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_deposed_leader_does_not_mistake_a_newer_projection_for_data_loss():
    """It would raise the revision by ten billion, and the projection would be reconciled as after a gap."""
    log = Log()
    begun(log)
    projected_days_ago(log)

    def barrier_and_then_a_successor() -> None:
        ProjectionState.objects.update(revision=1_000)

    BeginDuty(
        log.replica, status, log.submit, barrier_and_then_a_successor, Policy(), has_database=True
    ).step()

    assert log.replica.read(lambda state: state.revision) < 1_000


@pytest.mark.django_db
def test_events_in_transit_to_the_backlog_are_not_treated_as_a_gap():
    """If an entry has more events than the ring holds, reconciling would drop the first ones from the history."""
    log, backlog = Log(Policy(event_ring=2)), Backlog()
    projection = ProjectDuty(log.replica, status, backlog, lambda term: None)
    ProjectionState.objects.all().delete()

    def project_unless_it_must_wait(events) -> None:
        if not log.replica._lock.locked():
            projection.step()

    log.replica.listen(SimpleNamespace(on_events=project_unless_it_must_wait))
    log.replica.listen(backlog)
    log.submit([Tick(elapsed_ms=0, term=term) for term in range(1, 6)])
    projection.step()

    assert ProjectionState.objects.values_list("revision", "reconciled_count").get() == (5, 0)


@pytest.mark.django_db
def test_projection_stall_time_counts_failures_but_not_idle_time(monkeypatch):
    now = SimpleNamespace(s=100.0)
    monkeypatch.setattr(
        "coordination.node.duties.project.time", SimpleNamespace(monotonic=lambda: now.s, perf_counter=float)
    )
    monkeypatch.setattr(
        "coordination.node.duties.project.connection", Mock()
    )  # the duty closes it after a failure
    log, backlog = Log(), Backlog()
    projection = ProjectDuty(log.replica, status, backlog, lambda term: None)
    ProjectionState.objects.all().delete()
    log.replica.listen(backlog)

    def stuck_s_a_minute_later() -> float:
        now.s += 60
        with suppress(OperationalError):
            projection.step()
        return projection.stuck_s()

    log.submit([Tick(elapsed_ms=0, term=1)])
    with monkeypatch.context() as full:
        full.setattr(
            "coordination.node.duties.project.project",
            Mock(side_effect=OperationalError("No space left on device")),
        )
        assert [stuck_s_a_minute_later() for _ in range(3)] == [0, 60, 120]
    assert [stuck_s_a_minute_later() for _ in range(2)] == [0, 0]


def rows_of_another(*, revision: int, age_s: int) -> None:
    ProjectionState.objects.update_or_create(id=1, defaults={"revision": revision, "cluster_id": "other"})
    written_at = database_now() - timedelta(seconds=age_s)
    ProjectionState.objects.update(updated_at=written_at)


@pytest.mark.django_db
@pytest.mark.parametrize(("waited_s", "begins"), [(5, True), (60, False)], ids=["stops", "has an outage"])
def test_new_cluster_begins_only_after_the_previous_one_has_stopped(monkeypatch, waited_s, begins):
    now = SimpleNamespace(s=100.0)
    monkeypatch.setattr(
        "coordination.node.duties.begin.time", SimpleNamespace(monotonic=lambda: now.s, time=time.time)
    )
    log = Log()
    duty = BeginDuty(log.replica, status, log.submit, lambda: None, Policy(), has_database=True)
    rows_of_another(revision=7, age_s=1)
    for _ in range(2):
        with pytest.raises(NotAvailable, match="another cluster"):
            duty.step()
        now.s += waited_s
    assert not log.commands

    rows_of_another(revision=7, age_s=20)
    with suppress(NotAvailable):
        duty.step()

    assert bool(log.commands) is begins


@pytest.mark.django_db
def test_idle_cluster_touches_the_watermark():
    log = Log()
    begun(log)
    projected_days_ago(log)
    uncounted = uncounted_ms(0)

    ProjectDuty(log.replica, status, Backlog(), lambda term: None).step()

    assert read_watermark().age_s == 0
    assert uncounted_ms(0) == uncounted


@pytest.mark.django_db
@pytest.mark.parametrize(("revision", "age_s"), [(1_000, 20), (1, 1)], ids=["above", "below, and runs"])
def test_watermark_of_another_cluster_does_not_count_as_projected(revision, age_s):
    """Otherwise a cluster whose database was taken over would report itself healthy, and no alert would fire."""
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    log.submit([Tick(elapsed_ms=0, term=term) for term in (1, 2)])
    rows_of_another(revision=revision, age_s=age_s)
    leader = ProjectDuty(log.replica, status, backlog, lambda term: None)
    follower = ProjectDuty(log.replica, lambda: status(role="follower"), backlog, lambda term: None)

    with pytest.raises(NotAvailable, match="another cluster"):
        leader.step()
    follower.step()

    assert [(duty.revision, duty.has_rows) for duty in (leader, follower)] == [(0, False)] * 2
    assert read_watermark().cluster_id == "other"


@pytest.mark.django_db
@pytest.mark.parametrize(("heartbeats", "left"), [(1, 2), (50, 0)])
def test_projection_writes_in_small_batches_unless_it_is_far_behind(monkeypatch, heartbeats, left):
    monkeypatch.setattr("coordination.node.duties.project.PROJECT_HISTORY_MAX", 2)
    monkeypatch.setattr("coordination.node.duties.project.CATCH_UP_EVENTS", 20)
    rows_of_another(revision=0, age_s=0)
    log, backlog, of_follower = Log(), Backlog(), Backlog()
    log.replica.listen(backlog)
    log.replica.listen(of_follower)
    follower = ProjectDuty(log.replica, lambda: status(role="follower"), of_follower, lambda term: None)
    follower.step()
    log.submit([*map(register, "abcd"), *[heartbeat("a")] * heartbeats])

    ProjectDuty(log.replica, status, backlog, lambda term: None).step()
    follower.step()  # it skips its pause, because the backlog is large

    assert (backlog.count_history(), of_follower.count_history()) == (left, left)


@pytest.mark.django_db
def test_rejected_rows_do_not_block_the_feeder_from_later_ones(monkeypatch):
    """Many urgent tasks stored during an outage may depend on a less urgent one, and must not wait forever."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log()
    begun(log)
    first = DistributedTask.objects.create(idempotency_key="first", task_type="x")
    for number in range(4):
        urgent = DistributedTask.objects.create(idempotency_key=f"{number}", task_type="x", priority=1)
        urgent.depends_on.add(first)
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(6):  # two passes over three pages
        duty.step()

    assert log.replica.read(lambda state: len(state.tasks)) == 5


@pytest.mark.django_db
def test_feeder_does_not_read_task_payloads():
    """While the queue is full, the feeder reads the same thousand rows every second, each up to 256 KiB."""
    stored("waits")
    log = Log()

    with CaptureQueriesContext(connection) as queries:
        FeedDuty(log.replica, status, log.submit).step()

    assert not [query for query in queries if "task_data" in query["sql"]]


@pytest.mark.django_db
def test_feeder_does_not_scan_a_table_that_grew_after_its_plan_was_cached():
    log = Log()
    table, duty = DistributedTask._meta.db_table, FeedDuty(log.replica, status, log.submit)
    DistributedTask.objects.create(
        idempotency_key="done", task_type="x", status="completed", enqueued_revision=1
    )
    execute(f"ANALYZE {table}")  # replace the statistics that other tests left
    most_read(table, duty.step)
    DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"{number}", task_type="x", enqueued_revision=1)
        for number in range(2_000)
    )

    assert most_read(table, duty.step) < 10


def stored(key: str, *needs: DistributedTask) -> DistributedTask:
    """Store an unqueued task with a lower priority than all earlier ones."""
    priority = -DistributedTask.objects.count()
    row = DistributedTask.objects.create(idempotency_key=key, task_type="x", priority=priority)
    row.depends_on.add(*needs)
    return row


@pytest.mark.django_db
def test_exceeding_the_dependant_limit_does_not_block_the_feeder(monkeypatch):
    """If that rejection were taken for a full queue, the feeder would never get past their page."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log(Policy(max_dependents=1))
    gate = stored("gate")
    for number in range(4):
        stored(f"{number}", gate)
    later = stored("later")
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(3):
        duty.step()

    assert log.replica.read(lambda state: str(later.pk) in state.tasks)


@pytest.mark.django_db
def test_feeder_retries_its_first_page_while_the_queue_is_full(monkeypatch):
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log(Policy(max_tasks=1))
    waiting = [str(stored(f"{number}").pk) for number in range(4)]
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(2):
        duty.step()

    assert [command.task_id for command in log.commands] == [waiting[0], waiting[1], waiting[1]]


@pytest.mark.django_db
def test_feeder_passes_over_tasks_that_only_wait_for_the_projection(monkeypatch):
    """Offering them again would add work just when the projection is behind."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log()
    queued, finished, missed = (str(stored(key).pk) for key in ("queued", "finished", "missed"))
    log.submit([TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="x")) for task_id in (queued, finished)])
    log.submit([TaskCancel(task_id=finished)])
    log.commands.clear()
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(2):
        duty.step()

    assert [command.task_id for command in log.commands] == [missed]


def test_only_the_leader_ticks_and_only_while_a_deadline_is_pending():
    log, now, role = Log(), [100.0], ["follower"]
    duty = TickDuty(log.replica, lambda: status(role=role[0]), log.submit, lambda: now[0])
    begun(log)
    log.commands.clear()

    duty.step()
    role[0] = "leader"
    duty.step()
    assert log.commands == []
    log.submit([register("s")])
    log.commands.clear()
    for _ in range(3):
        duty.step()
        now[0] += 0.25

    assert [command.elapsed_ms for command in log.commands] == [0, 250, 250]
    assert log.clock_ms == 500


def test_expiries_above_the_per_tick_limit_trigger_another_tick_at_once():
    log, now = Log(Policy(max_expiries_per_tick=1)), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    log.submit([Tick(elapsed_ms=0, term=1)])
    log.submit([LockAcquire(lock_key=key, owner_id="a", ttl_ms=1) for key in "abc"])
    duty.step()
    now[0] += TICK_COUNTED_MS_MAX / 1000

    assert [duty.step() for _ in range(3)] == [True, True, False]
    assert log.replica.read(lambda state: len(state.locks)) == 0


def test_time_of_a_possibly_lost_tick_is_not_counted_again():
    """An outage may lengthen a lease, but never shorten it."""
    log, now = Log(), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    log.failure = OutcomeUnknown("time-out")
    now[0] += 5.0
    duty.step()
    log.failure = None
    now[0] += 0.25
    duty.step()

    assert log.clock_ms == 250


def test_paused_leader_does_not_count_the_pause_against_leases():
    """A node that is paused for a minute receives no heartbeats, and their senders must keep their leases."""
    log, now = Log(Policy(lease_ms=30_000)), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    now[0] += 60.0
    duty.step()
    now[0] += 0.25
    duty.step()

    assert log.clock_ms == TICK_COUNTED_MS_MAX + 250
    assert log.replica.read(lambda state: next(iter(state.sessions.values())).status) == "idle"


def test_late_tick_does_not_shorten_a_lock_granted_just_before_it():
    """`verify` checks this promise: a lock granted for 3 s must not be given away after 1.3 s."""
    log, now = Log(), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([PolicySet(policy=Policy(tick_slack_ms=TICK_COUNTED_MS_MAX)), register("s")])
    duty.step()

    now[0] += 1.9
    (granted,) = log.submit([LockAcquire(lock_key="k", owner_id="a", ttl_ms=1_000)])
    duty.step()
    for _ in range(4):
        now[0] += 0.24
        duty.step()

    assert granted.value.ttl_ms == 1_000
    assert log.replica.read(lambda state: state.locks["k"].owner_id) == "a"


def test_first_tick_of_a_new_term_counts_no_elapsed_time():
    log, now, term = Log(), [100.0], [1]
    duty = TickDuty(log.replica, lambda: status(term=term[0]), log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    term[0], now[0] = 2, now[0] + 60
    duty.step()

    assert log.clock_ms == 0
    assert isinstance(log.commands[-1], Tick)
    assert log.commands[-1].elapsed_ms == 0


def test_scheduler_pushes_a_task_and_then_idles():
    log = Log()
    duty = ScheduleDuty(log.replica, status, log.submit)
    log.replica.listen(duty)
    begun(log)
    log.submit([SessionRegister(session_id="i", session_name="s", accepts_push=True)])
    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])

    assert duty.step()
    while duty.step():
        pass
    before = len(log.commands)
    assert not duty.step()

    assert log.replica.read(lambda state: state.tasks["t"].claim.session_name) == "s"
    assert len(log.commands) == before


@pytest.mark.parametrize(
    "taker",
    [
        SessionRegister(session_id="j", session_name="other", accepts_push=True),
        SessionUpdate(session_name="s", accepts_push=True),
    ],
)
def test_scheduler_sleeps_until_a_session_accepts_push(taker, monkeypatch):
    monkeypatch.setattr("coordination.node.duties.schedule.SCHEDULE_RECHECK_S", 3_600)
    log = Log()
    duty = ScheduleDuty(log.replica, status, log.submit)
    log.replica.listen(duty)
    begun(log)
    log.submit([register("s")])
    assert not duty.step()

    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])
    assert not duty._wakeup.is_set()

    log.submit([taker])
    assert duty.step()


# The backlog


def events_of(count: int) -> list[Any]:
    log = Log()
    for number in range(count):
        log.submit([register(f"s{number}")])
    return log.replica.events_after(0)


def ended_before(days: int) -> None:
    """Create a task that completed `days` days ago."""
    then = timezone.now() - timedelta(days=days)
    task = rows.task(status="completed", completed_at=then)
    DistributedTask.objects.filter(pk=task.pk).update(updated_at=then)


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("role", "stamp_ahead_s", "own_ahead_s", "believed_ahead_s", "is_corrected"),
    [
        pytest.param("leader", 8 * 3600, 0, 0, True, id="ahead of both clocks"),
        pytest.param("follower", 8 * 3600, 0, 0, False, id="at a follower"),
        pytest.param("leader", 50, 0, 0, False, id="by little"),
        pytest.param("leader", 8 * 3600, 8 * 3600, 0, False, id="the leader's clock is ahead still"),
        pytest.param("leader", 0, -8 * 3600, 0, False, id="the leader's clock is behind"),
        pytest.param("leader", 10**8, 0, 10**8, False, id="both clocks have just leapt back by years"),
    ],
)
def test_stamp_is_corrected_only_if_two_clocks_agree_that_it_is_ahead(
    role, stamp_ahead_s, own_ahead_s, believed_ahead_s, is_corrected
):
    now, log = timezone.now(), Log()
    BelievedTime.objects.update_or_create(defaults={"at": now + timedelta(seconds=believed_ahead_s)})
    now_ms = int(now.timestamp() * 1000)
    ahead_ms = now_ms + stamp_ahead_s * 1000
    log.replica.apply(codec.encode_batch(codec.Batch(stamp_ms=ahead_ms, commands=[])))

    StampDuty(log.replica, lambda: status(role=role), log.submit, lambda: now_ms / 1000 + own_ahead_s).step()

    stamp_ms = log.replica.read(lambda state: state.stamp_ms)
    assert stamp_ms == (pytest.approx(now_ms, abs=10_000) if is_corrected else ahead_ms)


@pytest.mark.django_db
def test_only_the_leader_runs_retention():
    ended_before(days=91)
    replica = Log().replica

    RetentionDuty(replica, lambda: status(role="follower"), timedelta(days=90)).step()
    assert DistributedTask.objects.exists()

    RetentionDuty(replica, status, timedelta(days=90)).step()
    assert not DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_pauses_longer_after_finding_nothing_to_delete():
    ended_before(days=91)
    duty = RetentionDuty(Log().replica, status, timedelta(days=90))

    duty.step()
    after_some = duty.pause_s
    duty.step()

    assert 10 * after_some < duty.pause_s


@pytest.mark.django_db
def test_retention_deletes_nothing_if_the_nodes_clock_is_a_year_ahead(monkeypatch):
    ended_before(days=1)
    next_year = timezone.now() + timedelta(days=365)
    monkeypatch.setattr(timezone, "now", lambda: next_year)

    RetentionDuty(Log().replica, status, timedelta(days=90)).step()

    assert DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_deletes_nothing_after_the_database_clock_jumps(monkeypatch):
    ended_before(days=1)
    duty = RetentionDuty(Log().replica, status, timedelta(days=90))
    duty.step()
    monkeypatch.setattr(
        "coordination.node.duties.forget.database_now", lambda: timezone.now() + timedelta(days=365)
    )

    duty.step()

    assert DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_keeps_sessions_that_the_state_machine_still_holds():
    log, long_ago = Log(), timezone.now() - timedelta(days=91)
    log.submit([register("known")])
    for session_name in ("known", "forgotten"):
        rows.session(session_name=session_name, status="offline", last_heartbeat=long_ago)

    RetentionDuty(log.replica, status, timedelta(days=90)).step()

    assert [session.session_name for session in ClaudeSession.objects.all()] == ["known"]


def test_backlog_batches_contain_whole_revisions():
    log = Log()
    log.submit([register("s")])
    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x", lesson_id="l"))])
    events = log.replica.events_after(0)
    backlog = Backlog()
    log.submit([register("later")])
    backlog.on_events(log.replica.events_after(0))

    assert {one.revision for one in backlog.first(2)} == {1, 2}
    assert len(backlog.first(2)) == len(events)
    backlog.drop_through(1)
    assert {one.revision for one in backlog.first(9)} == {2, 3}


def test_backlog_excludes_heartbeats_from_its_history_count_and_batch_size():
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    log.submit([register("a"), *[heartbeat("a")] * 5, register("b"), register("c")])

    assert (len(backlog), backlog.count_history()) == (8, 3)
    assert [one.revision for one in backlog.first(2)] == [*range(1, 8)]
    backlog.drop_through(7)
    assert backlog.count_history() == 1
    backlog.on_restored()
    assert backlog.count_history() == 0


def test_completion_that_unblocks_many_tasks_does_not_overflow_the_backlog():
    log, backlog, spec = Log(), Backlog(events_max=10), TaskSpec(task_type="x")
    log.submit([register("s"), TaskEnqueue(task_id="t", spec=spec)])
    (claimed,) = log.submit([TaskClaim(session_name="s", lease_token=1)])
    log.submit([TaskEnqueue(task_id=f"t{n}", spec=spec, depends_on=("t",)) for n in range(20)])
    log.replica.listen(backlog)

    log.submit([TaskComplete(task_id="t", claim_token=claimed.revision)])

    assert backlog.first(9)[0].event.kind == "task_completed"


def test_heartbeats_alone_do_not_wake_the_projection_early():
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    (registered,) = log.submit([register("s")])
    backlog.drop_through(registered.revision)
    beat = SessionHeartbeat(session_name="s", lease_token=registered.revision)
    log.submit([beat])

    with ThreadPoolExecutor(1) as pool:
        backlog.wait(3_600, heartbeats_until_s=time.monotonic())
        waiting = pool.submit(backlog.wait, 60, heartbeats_until_s=time.monotonic() + 60)
        log.submit([beat])
        assert wait([waiting], 0.05).not_done

        log.submit([register("other")])
        waiting.result(30)


def test_backlog_is_emptied_when_it_overflows():
    backlog = Backlog(events_max=3)

    backlog.on_events(events_of(4))

    assert (len(backlog), backlog.count_history()) == (0, 0)


# Members


def environment(**values: Any) -> env.Environment:
    return dataclasses.replace(
        env.load(ROOT),
        **{
            "cluster_enabled": True,
            "cluster_node_id": "a",
            "cluster_bind_addr": "0.0.0.0:7400",
            "cluster_advertise_addr": "10.0.0.1:7400",
            "cluster_discovery_nodes": ("a=10.0.0.1:7400", "b=10.0.0.2:7400"),
        }
        | values,
    )


def test_founder_whose_list_gives_no_id_for_another_member_is_told_to_add_it():
    found = environment(cluster_discovery_nodes=("10.0.0.1:7400", "10.0.0.2:7400"))

    with pytest.raises(NotAMember, match=r"no id for 10\.0\.0\.2:7400\. "):
        require_member(static_members(found.cluster_discovery_nodes, found), found)


def test_static_members_are_parsed_into_ids_and_addresses():
    found = environment()

    members = static_members(found.cluster_discovery_nodes, found)

    assert members == (Peer("a", "10.0.0.1:7400"), Peer("b", "10.0.0.2:7400"))
    require_member(members, found)


@pytest.mark.parametrize(
    "values",
    [
        {"cluster_node_id": "c"},
        {"cluster_advertise_addr": "10.0.0.9:7400"},
        {"cluster_discovery_nodes": ()},
        {"cluster_discovery_nodes": ("a=10.0.0.1:7400", "a=10.0.0.2:7400")},
        {"cluster_discovery_nodes": ("a=10.0.0.1:7400", "b=10.0.0.1:7400")},
    ],
    ids=str,
)
def test_node_missing_from_or_ambiguous_in_its_member_list_is_rejected(values):
    found = environment(**values)

    with pytest.raises(NotAMember):
        require_member(static_members(found.cluster_discovery_nodes, found), found)


@pytest.mark.parametrize(
    ("may_found", "told"), [(True, ["coordination.W001", "coordination.E001"]), (False, [])]
)
def test_membership_checks_apply_only_to_a_bootstrapping_node(settings, may_found, told):
    settings.GAIA = environment(cluster_node_id="c", cluster_bootstrap=may_found)

    assert [one.id for one in (*checks.check_membership(None), *checks.check_node(None))] == told


def refusal_of_a_node(**environment: str) -> str:
    """Run `manage.py raft_node`, assert that it exits with 1 and return its stderr."""
    result = subprocess.run(
        [sys.executable, str(ROOT / "manage.py"), "raft_node"],
        env={"CLUSTER_SECRET": SECRET.replace(" ", "-"), "SECRET_KEY": "x" * 40, **environment},
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 1
    return result.stderr


def test_node_missing_from_its_member_list_does_not_start():
    (port,) = free_ports(1)

    refusal = refusal_of_a_node(
        CLUSTER_ENABLED="true",
        CLUSTER_NODE_ID="stranger",
        CLUSTER_DISCOVERY_NODES=f"a=127.0.0.1:{port}",
        GAIA_DATA_DIR="/nonexistent",
    )

    assert "'stranger'" in refusal


def test_data_directory_without_an_identity_is_refused_in_one_line(tmp_path):
    (tmp_path / "journal-0000000001").touch()

    refusal = refusal_of_a_node(CLUSTER_DATA_DIR=str(tmp_path))

    assert refusal == (
        "CommandError: identity.json is missing beside journal-0000000001: restore it, or empty the directory\n"
    )


@pytest.mark.parametrize("variable", ["CLUSTER_DATA_DIR", "GAIA_DATA_DIR"])
def test_uncreatable_data_directory_is_reported_in_one_line(tmp_path, variable):
    (tmp_path / "file").touch()

    (line,) = refusal_of_a_node(**{variable: str(tmp_path / "file")}).splitlines()

    assert f"cannot create or write to {tmp_path / 'file'}" in line
    assert variable in line


@pytest.mark.parametrize("variable", ["CLUSTER_HTTP_ADDR", "CLUSTER_BIND_ADDR"])
def test_occupied_port_is_reported_in_a_sentence(tmp_path, variable):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refusal = refusal_of_a_node(
            CLUSTER_ENABLED="true",
            CLUSTER_BOOTSTRAP="false",
            CLUSTER_DISCOVERY_NODES="other=127.0.0.1:1",
            CLUSTER_DATA_DIR=str(tmp_path),
            **{"CLUSTER_HTTP_ADDR": http, "CLUSTER_BIND_ADDR": raft, variable: address},
        )

    assert "Traceback" not in refusal
    assert refusal.splitlines()[-1].startswith(f"CommandError: cannot listen on {address} ({variable}): ")


# The client


class Scripted:
    """A fake node that gives the next scripted response to each request, and repeats the last one.

    A response is a (status, body) pair, "hang up" or "silence".
    """

    def __init__(self, *answers: Any, takes_s: float = 0.0) -> None:
        self.answers = list(answers)
        self.bodies: list[bytes] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                outer.bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
                answer = outer.answers.pop(0) if len(outer.answers) > 1 else outer.answers[0]
                if answer == "hang up":
                    self.connection.close()
                    return
                if answer == "silence":
                    self.rfile.read()  # until the client hangs up
                    return
                time.sleep(takes_s)
                code, message = answer
                body = protocol.encode(message)
                self.send_response(code)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_POST  # noqa: N815

            def log_message(self, *arguments: Any) -> None:
                """Suppress the access log."""

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def scripted():
    made: list[Scripted] = []

    def make(*answers: Any, takes_s: float = 0.0) -> Scripted:
        made.append(Scripted(*answers, takes_s=takes_s))
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.fixture
def refusals_are_heard(monkeypatch):
    """Lengthen the probe timeouts, so that a busy machine cannot make a refusal look like a hung node."""
    for name in ("client.SILENT_S", "client.LOOK_TIMEOUT_S", "links.SILENT_S"):
        monkeypatch.setattr(f"coordination.log.{name}", ATTEMPT_TIMEOUT_S)


DONE = (200, protocol.Submitted([Accepted(revision=1, value=Done())]))
NO_LEADER = (503, protocol.Refusal(unknown=False, reason="no leader"))
MAYBE = (503, protocol.Refusal(unknown=True, reason="leader changed"))
PROXYS = (503, "No server is available to handle this request.")
NAMED = TaskEnqueue(request_id=b"x" * 16, task_id="t", spec=TaskSpec(task_type="x"))
UNNAMED = TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))


def test_client_retries_a_refused_command_on_the_next_node(scripted):
    first, second = scripted(NO_LEADER), scripted(DONE)

    (outcome,) = NodeClient([first.url, second.url], SECRET).submit([UNNAMED])

    assert outcome.revision == 1
    assert len(first.bodies) == len(second.bodies) == 1


@pytest.mark.parametrize("lost", ["hang up", MAYBE, PROXYS], ids=["connection lost", "unknown", "a proxy's"])
def test_client_retries_an_unknown_outcome_with_the_same_request_id(scripted, refusals_are_heard, lost):
    first, second = scripted(lost), scripted(DONE)

    (outcome,) = NodeClient([first.url, second.url], SECRET).submit([NAMED])

    assert outcome.revision == 1
    assert first.bodies == second.bodies


def test_client_does_not_retry_an_unknown_outcome_without_a_request_id(scripted):
    first, second = scripted(MAYBE), scripted(DONE)

    with pytest.raises(OutcomeUnknown):
        NodeClient([first.url, second.url], SECRET).submit([UNNAMED])

    assert second.bodies == []


@pytest.mark.parametrize("kind", [NodeClient, AsyncNodeClient])
@pytest.mark.parametrize(("passed_s", "left_ms"), [(20, 10_000), (31, 1)])
@pytest.mark.parametrize(
    "command",
    [
        TaskClaim(request_id=b"x" * 16, session_name="s", lease_token=1),
        LockAcquire(request_id=b"x" * 16, lock_key="k", owner_id="a", ttl_ms=1, wait_ms=30_000),
    ],
    ids=["claim", "lock"],
)
async def test_retried_long_poll_waits_only_for_the_remaining_time(
    scripted, refusals_are_heard, monkeypatch, kind, passed_s, left_ms, command
):
    """With the full wait, the second node would respond after the client has given up."""
    first, second = scripted(NO_LEADER), scripted(DONE)
    clock = Mock(wraps=time, monotonic=lambda: passed_s if any(first.bodies) else 0)
    monkeypatch.setattr("coordination.log.client.time", clock)
    client = kind([first.url, second.url], SECRET)

    asking = client.submit([command], wait_s=30)
    if kind is AsyncNodeClient:
        await asking
        await client.close()

    asked = protocol.decode_submit(second.bodies[-1])
    assert asked.wait_ms == getattr(asked.commands[0], "wait_ms", left_ms) == left_ms
    assert asked.commands[0].request_id == command.request_id


def test_client_raises_not_available_if_no_node_is_reachable():
    (port,) = free_ports(1)

    with pytest.raises(NotAvailable):
        NodeClient([f"http://127.0.0.1:{port}"], SECRET).submit([NAMED], deadline_s=0.2)


def test_one_unknown_attempt_makes_the_outcome_unknown_at_the_deadline(scripted):
    node = scripted(MAYBE, NO_LEADER)

    with pytest.raises(OutcomeUnknown):
        NodeClient([node.url], SECRET).submit([NAMED], deadline_s=0.3)


def test_refusal_after_an_unanswered_attempt_is_an_unknown_outcome(scripted, monkeypatch):
    """The node still has the first request, which may be in its log."""
    monkeypatch.setattr("coordination.log.client.LOOK_TIMEOUT_S", ATTEMPT_TIMEOUT_S)
    node = scripted("silence", NO_LEADER)

    with pytest.raises(OutcomeUnknown):
        NodeClient([node.url], SECRET).submit([NAMED], deadline_s=0.3)

    assert node.bodies[1:2] == [b""], "it was looked at, and is there"


async def test_read_with_a_lost_response_raises_not_available(scripted):
    urls = [scripted("hang up").url]
    client = AsyncNodeClient(urls, SECRET)

    with pytest.raises(NotAvailable):
        NodeClient(urls, SECRET).read_index(deadline_s=0.05)
    with pytest.raises(NotAvailable):
        await client.read_index(deadline_s=0.05)
    await client.close()


@pytest.fixture
def slow_to_refuse(scripted, monkeypatch, refusals_are_heard):
    """The URL of a node whose refusal takes longer than a deadline of 0.05 s."""
    monkeypatch.setattr("coordination.log.client.ATTEMPT_MIN_S", ATTEMPT_TIMEOUT_S)
    return scripted(NO_LEADER, takes_s=0.1).url


def test_last_attempt_has_time_to_receive_its_refusal(slow_to_refuse):
    """If it had only the time that is left, it would time out, and a refused command would look unknown."""
    client = NodeClient([slow_to_refuse], SECRET)

    with pytest.raises(NotAvailable):
        client.submit([NAMED], deadline_s=0.05)
    with pytest.raises(NotAvailable):
        client.add_member("n9", "127.0.0.1:9", deadline_s=0.05)


async def test_last_async_attempt_has_time_to_receive_its_refusal(slow_to_refuse):
    client = AsyncNodeClient([slow_to_refuse], SECRET)

    with pytest.raises(NotAvailable):
        await client.read_index(deadline_s=0.05)
    with pytest.raises(NotAvailable, match="no leader"):
        await client.submit([NAMED], deadline_s=0.05)
    await client.close()


async def test_async_submit_gives_up_at_its_deadline(scripted, refusals_are_heard):
    client = AsyncNodeClient([scripted(NO_LEADER).url], SECRET)
    with pytest.raises(NotAvailable, match="no leader"):
        await asyncio.wait_for(client.submit([NAMED], deadline_s=0.1), DEADLINE_S / 2)
    await client.close()


@pytest.mark.parametrize(("first", "failure"), [(NO_LEADER, NotAvailable), (MAYBE, OutcomeUnknown)])
async def test_expired_command_leaves_its_batch_and_the_rest_is_retried(
    scripted, refusals_are_heard, first, failure
):
    node = scripted(first, NO_LEADER)
    client = AsyncNodeClient([node.url], SECRET)
    other = msgspec.structs.replace(NAMED, request_id=b"y" * 16)
    hasty = asyncio.create_task(client.submit([NAMED], deadline_s=0.5))
    patient = asyncio.create_task(client.submit([other], deadline_s=60))

    with pytest.raises(failure):
        await asyncio.wait_for(hasty, DEADLINE_S / 2)
    node.answers[:] = [DONE]

    assert await patient == DONE[1].outcomes
    await client.close()
    sent = [protocol.decode_submit(body).commands for body in node.bodies]
    assert (sent[0], sent[-1]) == ([NAMED, other], [other])


@pytest.fixture
async def busy_client(scripted, refusals_are_heard):
    """A function that returns a leaderless node and a client whose POSTs to it all retry for `busy_s`."""
    node = scripted(NO_LEADER)
    client, ahead = AsyncNodeClient([node.url], SECRET), []

    async def make(busy_s: float) -> tuple[Scripted, AsyncNodeClient]:
        for _ in range(POSTS_IN_FLIGHT_MAX):
            ahead.append(asyncio.create_task(client.submit([NAMED], deadline_s=busy_s)))
            for _ in range(5):  # let its POST start, so that the next command cannot join it
                await asyncio.sleep(0)
        return node, client

    yield make
    await client.close()
    await asyncio.gather(*ahead, return_exceptions=True)


async def test_time_in_the_clients_queue_counts_towards_the_deadline(busy_client):
    _, client = await busy_client(2.0)
    began_s = time.monotonic()

    with pytest.raises(NotAvailable):
        await client.submit([NAMED], deadline_s=2.2)

    assert 2.1 < time.monotonic() - began_s < 4.0


async def test_command_that_expires_in_the_clients_queue_is_never_sent(busy_client):
    node, client = await busy_client(60)
    with pytest.raises(NotAvailable, match="waiting"):
        await asyncio.wait_for(client.submit([UNNAMED], deadline_s=0.05), DEADLINE_S / 2)

    node.answers[:] = [DONE]
    await client.submit([NAMED])

    assert all(protocol.decode_submit(body).commands == [NAMED] for body in node.bodies)


async def test_async_client_batches_concurrent_commands():
    received: list[int] = []

    async def answer(request):
        from aiohttp import web

        asked = protocol.decode_submit(await request.read())
        received.append(len(asked.commands))
        outcomes = [Accepted(revision=n, value=Done()) for n, _ in enumerate(asked.commands)]
        return web.Response(body=protocol.encode(protocol.Submitted(outcomes)))

    from aiohttp import web

    app = web.Application()
    app.router.add_post("/commands", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    (port,) = free_ports(1)
    await web.TCPSite(runner, "127.0.0.1", port).start()
    client = AsyncNodeClient([f"http://127.0.0.1:{port}"], SECRET)
    try:
        answers = await asyncio.gather(*(client.submit([NAMED, NAMED]) for _ in range(50)))
    finally:
        await client.close()
        await runner.cleanup()

    assert sum(received) == 100
    assert len(received) <= 4
    assert all(len(outcomes) == 2 for outcomes in answers)


async def test_undecodable_response_fails_the_caller_instead_of_hanging_it(scripted):
    node = scripted((200, "Welcome!"))
    client = AsyncNodeClient([node.url], SECRET)
    try:
        async with asyncio.timeout(10):
            with pytest.raises(msgspec.ValidationError):
                await client.submit([NAMED])
    finally:
        await client.close()


def test_unsigned_or_wrongly_signed_request_gets_401(live_node, refusals_are_heard):
    answer = urllib3.request(
        "POST", f"{live_node.urls[0]}/commands", body=protocol.encode(protocol.Submit([])), timeout=15.0
    )
    stranger = NodeClient(live_node.urls, "another secret of at least thirty-two")

    assert answer.status == 401
    with pytest.raises(NotAvailable, match="401"):
        stranger.submit([NAMED], deadline_s=2)


def test_node_replays_the_first_outcome_for_a_repeated_request_id(live_node):
    client = live_node.client()
    wish = SessionRegister(request_id=b"once-and-once-on", session_id="not-a-row", session_name="retry/once")

    (first,) = client.submit([wish])
    (second,) = client.submit([wish])

    assert isinstance(first, Accepted)
    assert isinstance(first.value, SessionAnswer)
    assert second == first
    (other,) = client.submit([SessionRegister(session_id="x", session_name="retry/once")])
    assert isinstance(other, Rejected)


def test_node_exposes_metrics_and_readiness(live_node):

    live_node.client().submit([register("measured")])

    text = urllib3.request("GET", f"{live_node.urls[0]}/metrics").data.decode()

    for name in (
        "gaia_node_commands_total",
        "gaia_raft_term",
        "gaia_projection_lag",
        "gaia_machine_revision",
    ):
        assert name in text
    eventually(lambda: urllib3.request("GET", f"{live_node.urls[0]}/readyz").status == 200)


def test_projection_lag_gauge_counts_unprojected_revisions():
    log, seen = Log(), MemberStatus("n1", "leader", "n1", 1, 1, 1, members=())
    log.submit([register("a"), register("b"), register("c")])

    observe(SimpleNamespace(status=lambda: seen), log.replica, projected_revision=1)

    assert REGISTRY.get_sample_value("gaia_projection_lag_revisions") == 2


def test_failed_sessions_count_in_both_the_online_and_failed_gauges():
    log, seen = Log(), MemberStatus("n1", "leader", "n1", 1, 1, 1, members=())
    log.submit([register("a"), register("b"), register("c"), SessionFailure(session_name="b")])

    observe(SimpleNamespace(status=lambda: seen), log.replica, projected_revision=1)

    assert REGISTRY.get_sample_value("gaia_machine_sessions_online") == 3
    assert REGISTRY.get_sample_value("gaia_machine_sessions_failed") == 1


def test_lag_gauge_of_a_removed_member_is_dropped():
    def measured(*members: MemberView) -> float | None:
        seen = MemberStatus("n1", "leader", "n1", 1, 1, 1, members=members)
        observe(SimpleNamespace(status=lambda: seen), Replica(Policy()), 0)
        return REGISTRY.get_sample_value("gaia_raft_member_lag", {"member": "gone"})

    assert measured(MemberView("gone", "gone:7400", "follower", lag=500)) == 500
    assert measured() is None


# Backup and restore


def back_up(settings, file: Path, *urls: str) -> None:
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_node_urls=urls)
    call_command("cluster", "backup", str(file))


def test_backup_comes_from_the_most_up_to_date_node(live_node, scripted, settings, tmp_path):
    """The first node in the list may have been removed or cut off long ago."""
    removed = scripted((200, {"node_id": "removed", "revision": 1, "stale": "no leader is known"}))
    (last,) = live_node.client().submit([register("backed-up")])

    back_up(settings, tmp_path / "backup", removed.url, *live_node.urls)

    assert codec.decode_snapshot(unpacked((tmp_path / "backup").read_bytes())).revision >= last.revision


def test_backup_fails_if_only_an_empty_node_responds(scripted, settings, tmp_path):
    wiped = scripted((200, {"node_id": "wiped", "revision": 0, "stale": "no leader is known"}))

    with pytest.raises(CommandError, match="no node that holds any state responded"):
        back_up(settings, tmp_path / "backup", wiped.url)

    assert not (tmp_path / "backup").exists()


def restored(folder: Path, old: Log) -> Replica:
    """Restore a backup of `old` into `folder`, and return the replica that a member loads from it."""
    restore(packed(old.replica.encoded()), folder, "n0")
    replica = Replica(Policy())
    member = Member(MemberSettings("n0", folder), replica)
    member.start()
    member.stop()
    return replica


@pytest.mark.parametrize(
    "rows",
    [Watermark(5_000, "lost"), Watermark(3, "lost"), Watermark(0, "")],
    ids=["newer than the backup", "older than the backup", "lost as well"],
)
def test_restored_cluster_grants_nothing_until_it_is_above_every_old_token(tmp_path, monkeypatch, rows):
    old, new = Log(), Log()
    begun(old, term=40)
    old.submit([SessionRegister(session_id="i", session_name="s", accepts_push=True)])
    old.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])
    known = max(rows.revision, old.replica.read(lambda state: state.revision))
    new.replica = restored(tmp_path / "data", old)
    gate = Gate(new.replica)
    with pytest.raises(NotAvailable, match="being started"):
        gate.check()
    assert not ScheduleDuty(new.replica, status, new.submit).step()

    monkeypatch.setattr("coordination.node.duties.begin.read_watermark", lambda: rows)
    monkeypatch.setattr("coordination.node.duties.begin.uncounted_ms", lambda clock_ms: 0)
    BeginDuty(new.replica, status, new.submit, lambda: None, Policy(), has_database=True).step()

    gate.check()
    assert ScheduleDuty(new.replica, status, new.submit).step()
    heartbeats_a_week = Policy().max_sessions * 7 * 86_400 // 10
    assert new.replica.read(lambda state: state.tasks["t"].claim.token) > known + heartbeats_a_week


def first_revision(monkeypatch, new: Log, *, dumped_revision: int, unix_s: float) -> int:
    """Begin the cluster `new` at the time `unix_s`, on a dump of another cluster, and return its revision."""
    monkeypatch.setattr(
        "coordination.node.duties.begin.read_watermark", lambda: Watermark(dumped_revision, "lost")
    )
    monkeypatch.setattr("coordination.node.duties.begin.uncounted_ms", lambda clock_ms: 0)
    monkeypatch.setattr("coordination.node.duties.begin.time", SimpleNamespace(time=lambda: unix_s))
    BeginDuty(new.replica, status, new.submit, lambda: None, Policy(), has_database=True).step()
    return new.replica.read(lambda state: state.revision)


@pytest.mark.parametrize("has_backup", [True, False], ids=["backup and dump", "dump alone"])
@pytest.mark.parametrize("second_dump", [5_000, 3], ids=["same dump", "older dump"])
def test_second_restore_starts_above_every_token_of_the_first(tmp_path, monkeypatch, has_backup, second_dump):
    old, first, second = Log(), Log(), Log()
    begun(old)
    if has_backup:
        first.replica, second.replica = restored(tmp_path / "first", old), restored(tmp_path / "second", old)
    now_s, busiest_minute = time.time(), 60 * 500_000

    earlier = first_revision(monkeypatch, first, dumped_revision=5_000, unix_s=now_s)
    later = first_revision(monkeypatch, second, dumped_revision=second_dump, unix_s=now_s + 60)

    assert later > earlier + busiest_minute


@pytest.mark.parametrize("unix_s", [0.0, 1e11], ids=["1970", "5138"])
def test_restore_under_a_wrong_clock_starts_above_the_dump_and_within_the_integers_of_json(
    monkeypatch, unix_s
):
    revision = first_revision(monkeypatch, Log(), dumped_revision=10**15, unix_s=unix_s)

    assert 10**15 + REVISION_MARGIN <= revision < 2**53 - 10**15


def test_ticks_advance_the_clock_after_restoring_a_backup_of_a_high_term(tmp_path):
    old, new = Log(), Log()
    begun(old, term=40)
    old.submit([register("s")])
    new.replica = restored(tmp_path / "data", old)
    begun(new, term=2)

    (outcome,) = new.submit([Tick(elapsed_ms=250, term=2)])

    assert isinstance(outcome, Accepted)
    assert new.clock_ms == old.clock_ms + 250


# Journal inspection


def _journal(folder: Path, segment_bytes: int = 400) -> list[Path]:
    disk = DataDirectory(folder)
    journal = Journal(disk, segment_bytes)
    for index in range(1, 40):
        journal.add(b"\0" + encode_batch(Batch(stamp_ms=1, commands=[register(f"s{index}")])), index, 1)
        journal.sync()
    journal.close()
    disk.close()
    return sorted(folder.glob("journal-*"))


def test_inspection_lists_every_entry_of_an_intact_journal(tmp_path):
    _journal(tmp_path)

    lines = list(inspected(tmp_path))

    assert [line.index for line in lines if line.kind == "entry"] == list(range(1, 40))
    assert {line.commands for line in lines if line.kind == "entry"} == {("SessionRegister",)}
    assert not [line for line in lines if line.note]


def test_inspection_reports_a_torn_tail(tmp_path):
    *_, last = _journal(tmp_path, segment_bytes=1 << 20)
    data = last.read_bytes().rstrip(b"\0")
    last.write_bytes(data[:-3])

    lines = list(inspected(tmp_path))

    assert [(line.kind, line.segment) for line in lines if line.note] == [("torn", last.name)]
    assert [line.index for line in lines if line.kind == "entry"] == list(range(1, 39))


def test_inspection_reports_damaged_and_missing_segments_by_name(tmp_path):
    paths = _journal(tmp_path)
    data = bytearray(paths[1].read_bytes())
    data[60] ^= 1
    paths[1].write_bytes(data)
    paths[3].unlink()

    wrong = [(line.kind, line.segment) for line in inspected(tmp_path) if line.note]

    assert wrong == [("damaged", paths[1].name), ("missing", paths[3].name)]


def test_inspection_reports_the_damage_that_stops_a_node_from_starting(tmp_path):
    """The two cases are a misplaced batch and a journal whose first segments are lost."""
    (path,) = _journal(tmp_path / "misplaced", segment_bytes=1 << 20)
    data = path.read_bytes()
    ends = [0] + [records[-1].end for records in read_batches(data)]
    path.write_bytes(data[: ends[20]] + data[ends[30] : ends[31]] + data[ends[21] :])
    *gone, last = _journal(tmp_path / "begun later")
    for path in gone:
        path.unlink()
    last.write_bytes(b"")

    for folder in ("misplaced", "begun later"):
        wrong = [line.kind for line in inspected(tmp_path / folder) if line.note]
        assert wrong == ["damaged"]
        disk = DataDirectory(tmp_path / folder)
        with pytest.raises(JournalDamaged):
            Journal(disk)
        disk.close()


def test_inspection_does_not_modify_the_journal(tmp_path):
    paths = _journal(tmp_path)
    before = [path.read_bytes() for path in paths]

    list(inspected(tmp_path))

    assert [path.read_bytes() for path in paths] == before


def test_inspection_continues_while_the_node_deletes_segments(tmp_path):
    *forgotten, _ = _journal(tmp_path)
    lines = inspected(tmp_path)
    next(lines)

    for path in forgotten:
        path.unlink()

    assert [line.index for line in lines if line.kind == "entry" or line.note] == list(range(1, 40))


def test_segments_compacted_during_inspection_are_not_reported_missing(tmp_path, monkeypatch):
    paths = _journal(tmp_path)
    read = Path.read_bytes

    def after_compaction(path: Path) -> bytes:
        if path == paths[1]:
            for forgotten in paths[:3]:
                forgotten.unlink()
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", after_compaction)
    lines = list(inspected(tmp_path))

    assert {line.segment for line in lines} == {path.name for path in paths[3:]}
    assert not [line for line in lines if line.note]


def test_batches_written_during_inspection_are_not_reported_as_damage(tmp_path, monkeypatch):
    """Twice, the reader sees preallocated zeros that the node fills before the rest of the file is read."""
    (path,) = _journal(tmp_path, segment_bytes=1 << 20)
    data = path.read_bytes()
    ends = [records[-1].end for records in read_batches(data)]
    overtaken = (data[:end] + bytes(50) + data[end + 50 :] for end in (ends[10], ends[20]))
    monkeypatch.setattr(Path, "read_bytes", lambda _: next(overtaken, data))

    assert not [line for line in inspected(tmp_path) if line.note]
