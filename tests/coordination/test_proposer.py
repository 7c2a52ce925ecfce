"""How a node batches commands into log entries, and handles callers who stop waiting."""

import asyncio
import gc
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log.contract import Committed, NotApplied, Unknown
from coordination.machine import codec
from coordination.machine.commands import (
    AffinitySet,
    HeldTask,
    LockAcquire,
    LockRelease,
    SessionHeartbeat,
    TasksComplete,
)
from coordination.machine.policy import Policy
from coordination.machine.versions import DATA_VERSION
from coordination.node import proposer as node_proposer
from coordination.node import waiters
from coordination.node.proposer import (
    ENTRIES_IN_FLIGHT_MAX,
    ENTRY_COMMANDS_MAX,
    HEARTBEAT_PERIOD_S,
    HEARTBEATS_AT_ONCE,
    Proposer,
)
from coordination.node.replica import Replica
from coordination.node.waiters import WaitingLocks
from tests.coordination.duties import Log, heartbeat, register


class OneThread:
    """A fake member that applies each entry at once and records it. Outcomes are delivered by `answer_all`."""

    def __init__(self) -> None:
        self.replica = Replica(Policy())
        self.payloads: list[bytes] = []
        self.answers: list[Callable[[], None]] = []
        self.outcome: Any = None
        self.hang = ""
        self.cluster_version = DATA_VERSION

    def propose(self, payload: bytes, callback: Callable[[Any], None]) -> None:
        self.payloads.append(payload)
        answer = self.outcome or Committed(self.replica.apply(payload))
        self.answers.append(lambda: callback(answer))

    def answer_all(self) -> None:
        while self.answers:
            self.answers.pop(0)()

    def sizes(self) -> list[int]:
        return [len(codec.decode_batch(payload).commands) for payload in self.payloads]


async def settled(member: OneThread, *waiting: asyncio.Future[Any]) -> list[Any]:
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


async def test_command_is_refused_instead_of_queued_behind_the_entries_of_a_hung_member():
    """That is how a claim that was already waiting at a busy node is sent to another."""
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())
    stuck = []
    for n in range(ENTRIES_IN_FLIGHT_MAX):
        stuck.append(asyncio.ensure_future(proposer.submit([register(f"s{n}")])))
        await asyncio.sleep(0.005)
    member.hang = "blocked"

    with pytest.raises(NotAvailable, match="blocked"):
        await asyncio.wait_for(proposer.submit([register("late")]), 5)

    await settled(member, *stuck)
    assert sum(member.sizes()) == len(stuck)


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


async def test_steady_heartbeats_are_rate_limited_into_shared_entries():
    member = OneThread()
    proposer = Proposer(member, asyncio.get_running_loop())

    began, beats = time.monotonic(), []
    while time.monotonic() - began < 0.3:
        beats.append(asyncio.ensure_future(proposer.submit([heartbeat(f"b{len(beats)}")])))
        await asyncio.sleep(0)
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


@pytest.mark.parametrize(("cluster_version", "makes_room"), [(7, False), (8, True)])
async def test_field_enters_the_log_only_once_every_member_knows_it(cluster_version, makes_room):
    member = OneThread()
    member.cluster_version = cluster_version
    proposer = Proposer(member, asyncio.get_running_loop())
    command = AffinitySet(affinity_id="a", session_name="s", lesson_id="l", makes_room=True)

    await settled(member, asyncio.ensure_future(proposer.submit([command])))

    (logged,) = codec.decode_batch(member.payloads[0]).commands
    assert (logged.affinity_id, logged.makes_room) == ("a", makes_room)
