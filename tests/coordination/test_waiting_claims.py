"""Long-polling claims in a node: which waiting claim is retried, and when.

The tests use the real state machine with a log that applies commands immediately.
"""

import asyncio
import gc
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log.protocol import HELD_BACK, Submit
from coordination.machine.codec import encode_batch
from coordination.machine.commands import (
    Batch,
    PolicySet,
    SessionDeregister,
    SessionRegister,
    TaskAssign,
    TaskCancel,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TaskFail,
    TaskSpec,
    Tick,
    TimeWindow,
)
from coordination.machine.kinds import RejectionCode, Tier
from coordination.machine.policy import Policy
from coordination.node import throttle, waiters
from coordination.node.http import NodeInterface
from coordination.node.replica import Replica
from coordination.node.runner import _LongPollListener


class Node:
    """A node with an instant log.

    `asked` lists the session of each proposed claim. Outcomes are withheld while `answers` is not set.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.replica = Replica(Policy())
        self.unwritten = 0
        self.throttle = throttle.Throttle(self._propose, lambda: self.unwritten)
        self.claims = waiters.WaitingClaims(
            self.throttle, self.replica, loop, lambda: "no leader" if self.is_cut_off else ""
        )
        self.replica.listen(
            _LongPollListener(loop, self.claims, waiters.WaitingLocks(self.throttle, self.replica, loop))
        )
        self.asked: list[str] = []
        self.entries = 0
        self.is_cut_off = False
        self.answers = asyncio.Event()
        self.answers.set()
        self.running = [loop.create_task(self.claims.run())]

    def apply(self, *commands):
        return self.replica.apply(encode_batch(Batch(stamp_ms=1, commands=list(commands)))).outcomes

    async def _propose(self, commands):
        if self.is_cut_off:
            raise NotAvailable("no leader")
        self.entries += 1
        self.asked += [command.session_name for command in commands]
        outcomes = self.apply(*commands)
        await self.answers.wait()
        return outcomes

    def claim_of(self, name: str, *task_types: str, **traits) -> TaskClaim:
        """Register a session, by default with capacity for one task, and return a claim for it."""
        traits.setdefault("max_concurrent_tasks", 1)
        (outcome,) = self.apply(
            SessionRegister(session_id=name, session_name=name, accepts_push=True, **traits)
        )
        lease = outcome.value.lease_token
        return TaskClaim(
            request_id=os.urandom(16), session_name=name, lease_token=lease, task_types=task_types
        )

    async def first_attempts(self, commands: list[TaskClaim]):
        """Pass a batch of first attempts to the node's interface, as a web process sends it."""
        interface = NodeInterface(
            member=None,
            replica=self.replica,
            proposer=None,
            claims=self.claims,
            locks=None,
            key=b"",
            projected_revision=int,
        )
        return await interface._outcomes(Submit(commands, are_first_attempts=True))

    async def wait(self, command: TaskClaim) -> asyncio.Task:
        self.running.append(asyncio.create_task(self.claims.claim(command, 60_000)))
        await settled()
        return self.running[-1]


@pytest.fixture
async def node(request, monkeypatch):
    """A node whose periodic recheck is disabled, unless the test passes an interval."""
    monkeypatch.setattr(waiters, "RECHECK_S", getattr(request, "param", 3_600))
    monkeypatch.setattr(waiters, "EXAMINE_S", 3_600)  # so that batches do not depend on the machine's speed
    node = Node()
    yield node
    for running in node.running:
        running.cancel()


async def settled() -> None:
    """Yield to the event loop more often than it takes for an event to lead to a claim's response."""
    for _ in range(20):
        await asyncio.sleep(0)


def task(task_id: str) -> TaskEnqueue:
    return TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="work"))


async def granted(waiting: asyncio.Task) -> list[str]:
    outcome = await asyncio.wait_for(waiting, 10)
    return [grant.task_id for grant in outcome.value.grants]


async def test_unrelated_work_does_not_repropose_idle_long_polls(node):
    for name in "abc":
        await node.wait(node.claim_of(name, "other"))

    node.apply(task("t"))
    await settled()
    (grant,) = node.apply(node.claim_of("worker"))[0].value.grants
    node.apply(TaskComplete(task_id="t", claim_token=grant.claim_token))
    await settled()

    assert node.asked == ["a", "b", "c"]


@pytest.mark.parametrize("hangs_up", [True, False])
async def test_long_poll_that_ends_at_the_throttle_leaves_the_task_to_others(node, monkeypatch, hangs_up):
    monkeypatch.setattr(throttle._WaitQueue, "may_trickle", lambda _: False)
    leaving = asyncio.create_task(node.claims.claim(node.claim_of("a"), 300))
    staying = await node.wait(node.claim_of("b"))
    node.unwritten = throttle.BEHIND_EVENTS
    node.apply(task("t1"), task("t2"))
    await settled()

    if hangs_up:
        leaving.cancel()
        await settled()
    else:
        assert await granted(leaving) == []
    node.unwritten = 0

    assert await granted(staying) == ["t1"]


@pytest.mark.parametrize(
    ("spec", "looked_at"),
    [
        (TaskSpec(task_type="work"), "a"),
        (TaskSpec(task_type="work", target_session="c"), "c"),
        (TaskSpec(task_type="other"), ""),
        (TaskSpec(task_type="work", required_capabilities=("rust",)), ""),
        (TaskSpec(task_type="work", tier="manager"), ""),
    ],
)
async def test_unclaimable_task_does_not_make_new_tasks_check_every_waiter(
    node, monkeypatch, spec, looked_at
):
    node.apply(TaskEnqueue(task_id="stuck", spec=TaskSpec(task_type="work", required_capabilities=("gpu",))))
    for name in "abcd":
        await node.wait(node.claim_of(name, "work"))
    looks = Mock(wraps=waiters.finds_nothing)
    monkeypatch.setattr(waiters, "finds_nothing", looks)

    node.apply(TaskEnqueue(task_id="t", spec=spec))
    await settled()

    assert [call.args[1].session_name for call in looks.call_args_list] == [*looked_at]


async def test_simultaneous_tasks_each_reach_a_waiter_that_meets_their_requirements(node):
    able = await node.wait(node.claim_of("a", capabilities=("go", "rust")))
    manager = await node.wait(node.claim_of("b", tier=Tier.MANAGER))

    node.apply(
        TaskEnqueue(task_id="t1", spec=TaskSpec(task_type="work", tier="manager")),
        TaskEnqueue(task_id="t2", spec=TaskSpec(task_type="work", required_capabilities=("rust",))),
    )

    assert (await granted(manager), await granted(able)) == (["t1"], ["t2"])


async def test_task_that_arrives_in_a_snapshot_is_offered_to_waiters(node):
    waiting, leader = await node.wait(node.claim_of("a")), Replica(Policy())
    leader.restore(node.replica.encoded())
    leader.apply(encode_batch(Batch(stamp_ms=1, commands=[task("t")])))

    node.replica.restore(leader.encoded())

    assert await granted(waiting) == ["t"]


async def test_retried_long_poll_gets_its_grant_however_short_its_wait(node):
    command = node.claim_of("a")
    first = await node.wait(command)
    node.apply(task("t"))
    assert await granted(first) == ["t"]
    node.running[0].cancel()  # no claim is proposed again

    assert await granted(node.claims.claim(command, 1)) == ["t"]


async def test_long_polls_wait_at_the_throttle_for_their_full_wait_time(node, monkeypatch):
    monkeypatch.setattr(throttle._WaitQueue, "may_trickle", lambda _: False)
    monkeypatch.setattr(throttle, "WAIT_MAX_S", 0.0)
    earlier = await node.wait(node.claim_of("a"))
    node.unwritten = throttle.BEHIND_EVENTS
    node.apply(task("t1"), task("t2"))
    later = await node.wait(node.claim_of("b"))

    node.unwritten = 0

    assert sorted(await granted(earlier) + await granted(later)) == ["t1", "t2"]


@pytest.mark.parametrize("node", [0], indirect=True)
@pytest.mark.parametrize("is_announced", [True, False])
async def test_idle_fleet_gets_a_new_task_while_large_claims_wait_at_the_throttle(
    node, monkeypatch, is_announced
):
    first, *_ = [await node.wait(node.claim_of(f"s{number}")) for number in range(throttle.FEW_TASKS + 1)]
    monkeypatch.setattr(node.throttle._large_claims, "may_trickle", lambda: False)
    node.unwritten = throttle.BEHIND_EVENTS
    await settled()
    if not is_announced:
        monkeypatch.setattr(node.claims, "note_freed", lambda *_: None)

    node.apply(TaskEnqueue(task_id="t", spec=TaskSpec(task_type="work", target_session="s0")))

    assert await granted(first) == ["t"]


async def test_burst_of_tasks_reaches_small_long_polls_while_large_claims_wait(node, monkeypatch):
    names = [f"{number:02}" for number in range(throttle.FEW_TASKS + 1)]
    small = [await node.wait(node.claim_of(name)) for name in names]
    monkeypatch.setattr(node.throttle._large_claims, "may_trickle", lambda: False)
    node.unwritten = throttle.BEHIND_EVENTS

    node.apply(*map(task, names))

    assert [await granted(waiting) for waiting in small] == [[name] for name in names]


@pytest.mark.parametrize("sizes", [[20, 4], [10] * 11], ids=["behind a large one", "too many"])
async def test_other_bursts_leave_the_queue_for_small_claims_alone(node, monkeypatch, sizes):
    polls = [
        await node.wait(replace(node.claim_of(f"s{number}"), max_tasks=size))
        for number, size in enumerate(sizes)
    ]
    monkeypatch.setattr(node.throttle._small_claims, "may_trickle", lambda: False)
    node.unwritten = throttle.BEHIND_EVENTS

    node.apply(*(task(f"{number:03}") for number in range(sum(sizes))))

    firsts = [(await granted(waiting))[0] for waiting in polls]
    assert firsts == sorted(firsts)


async def test_new_tasks_are_proposed_only_for_the_oldest_matching_waiters(node):
    await node.wait(node.claim_of("unfit", "other"))
    first, second, _ = [await node.wait(node.claim_of(name)) for name in "abc"]
    node.asked.clear()

    node.apply(task("t1"), task("t2"))

    assert (await granted(first), await granted(second)) == (["t1"], ["t2"])
    assert node.asked == ["a", "b"]


async def test_sessions_freed_together_are_proposed_in_arrival_order(node):
    names = "hgfedcba"
    claims = [node.claim_of(name) for name in names]
    for name, claim in zip(names, claims, strict=True):
        node.apply(task(name), TaskAssign(task_id=name, session_name=name))
        node.apply(TaskClaim(session_name=name, lease_token=claim.lease_token))
    node.apply(task("last"))
    first, *_ = [await node.wait(claim) for claim in claims]
    node.asked.clear()

    node.apply(*(TaskCancel(task_id=name) for name in sorted(names)))

    assert await granted(first) == ["last"]
    assert node.asked == list(names)


@pytest.mark.parametrize(
    "end",
    [
        lambda token: TaskComplete(task_id="held", claim_token=token),
        lambda token: TaskFail(task_id="held", claim_token=token, retryable=True),
        lambda token: TaskFail(task_id="held", claim_token=token, retryable=False),
        lambda token: TaskCancel(task_id="held"),
    ],
    ids=["completed", "to be retried", "failed", "cancelled"],
)
async def test_full_session_gets_the_next_task_however_its_current_one_ends(node, end):
    command = node.claim_of("a")
    *_, first = node.apply(
        task("held"), task("next"), TaskClaim(session_name="a", lease_token=command.lease_token)
    )
    waiting = await node.wait(command)

    node.apply(end(first.value.grants[0].claim_token))

    assert await granted(waiting) == ["next"]


async def test_waiter_taking_an_older_task_does_not_hide_a_new_one_from_the_next(node):
    command = node.claim_of("a", "work")
    *_, first = node.apply(
        task("held"), task("old"), TaskClaim(session_name="a", lease_token=command.lease_token)
    )
    full, other = await node.wait(command), await node.wait(node.claim_of("b", "review"))

    node.apply(
        TaskComplete(task_id="held", claim_token=first.value.grants[0].claim_token),
        TaskEnqueue(task_id="new", spec=TaskSpec(task_type="review")),
    )

    assert (await granted(full), await granted(other)) == (["old"], ["new"])


async def test_pushed_task_answers_the_sessions_long_poll(node):
    waiting = await node.wait(node.claim_of("a"))

    node.apply(task("t"), TaskAssign(task_id="t"))

    assert await granted(waiting) == ["t"]


async def test_waiters_with_ended_leases_are_refused_in_batches_and_skipped(node):
    commands = [node.claim_of(f"s{number}") for number in range(300)]
    gone = [await node.wait(command) for command in commands]
    waiting = await node.wait(node.claim_of("last"))
    node.entries = 0

    node.apply(
        *(SessionDeregister(session_name=one.session_name, lease_token=one.lease_token) for one in commands),
        task("t"),
    )

    assert await granted(waiting) == ["t"]
    assert {outcome.code for outcome in await asyncio.gather(*gone)} == {RejectionCode.LEASE_EXPIRED}
    assert node.entries <= 10


async def test_claims_that_are_slow_to_examine_leave_the_loop_to_others_and_all_get_their_turn(
    node, monkeypatch
):
    node.apply(TaskEnqueue(task_id="stuck", spec=TaskSpec(task_type="work", required_capabilities=("gpu",))))
    for name in "abcdef":
        await node.wait(node.claim_of(name))
    looks, seen = Mock(wraps=waiters.finds_nothing), {0}
    monkeypatch.setattr(waiters, "finds_nothing", looks)
    monkeypatch.setattr(waiters, "EXAMINE_S", 2)
    monkeypatch.setattr(waiters, "time", SimpleNamespace(thread_time=lambda: looks.call_count))

    node.claims.note_restored()
    for _ in range(20):
        await asyncio.sleep(0)
        seen.add(looks.call_count)

    assert seen == {0, 2, 4, 6}
    assert [call.args[1].session_name for call in looks.call_args_list] == [*"abcdef"]


async def test_task_enqueued_while_an_empty_outcome_is_in_flight_is_not_missed(node):
    node.answers.clear()
    waiting = await node.wait(node.claim_of("a"))

    node.apply(task("t"))
    node.answers.set()

    assert await granted(waiting) == ["t"]


async def test_long_poll_that_times_out_during_a_proposal_still_gets_its_grant(node, monkeypatch):
    """Otherwise the task would be claimed by a session that never learns of it."""
    waiting = await node.wait(node.claim_of("a"))
    node.answers.clear()
    node.apply(task("t"))
    await settled()

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda own=loop.time: own() + 61)
    await settled()
    assert not node.claims.is_anybody_waiting
    node.answers.set()

    assert await granted(waiting) == ["t"]


async def test_recheck_proposes_only_the_claim_whose_time_window_has_opened(node):
    await node.wait(node.claim_of("idle", "other"))
    late = await node.wait(node.claim_of("late", time_windows=(TimeWindow(start_ms=60_000),)))
    node.apply(task("t"))
    await settled()
    node.asked.clear()
    await node.claims._recheck()
    assert node.asked == []

    node.replica.apply(encode_batch(Batch(stamp_ms=60_000, commands=[Tick(elapsed_ms=200, term=0)])))
    await node.claims._recheck()

    assert await granted(late) == ["t"]
    assert node.asked == ["late"]


@pytest.mark.parametrize("ends_by", ["recheck", "timeout"])
async def test_retry_that_waits_beside_its_first_request_gets_the_same_grant(node, monkeypatch, ends_by):
    """The connection of the first request broke, and only its client has noticed."""
    command = node.claim_of("a", max_concurrent_tasks=2)
    first, retry = await node.wait(command), await node.wait(command)
    node.apply(task("t"))
    assert await granted(first) == ["t"]

    if ends_by == "recheck":
        await node.claims._recheck()
    else:
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda own=loop.time: own() + 61)
        await settled()

    assert await granted(retry) == ["t"]


async def test_two_waits_of_one_claim_take_one_task_between_them(node):
    command = node.claim_of("a", max_concurrent_tasks=2)
    first, retry = await node.wait(command), await node.wait(command)
    other = await node.wait(node.claim_of("b"))

    node.apply(task("t1"), task("t2"))

    assert [await granted(waiting) for waiting in (first, retry, other)] == [["t1"], ["t1"], ["t2"]]


@pytest.mark.parametrize("lost_races", [0, waiters.ATTEMPTS_SEARCHED - 2])
@pytest.mark.parametrize("has_other_work", [False, True])
async def test_retried_long_poll_gets_its_grant_after_its_empty_attempts_are_forgotten(
    node, lost_races, has_other_work
):
    command = node.claim_of("a", max_concurrent_tasks=2)
    lost = await node.wait(command)
    for _ in range(lost_races):
        await node.claims._propose(list(node.claims._waiting))
    node.apply(task("t"))
    assert await granted(lost) == ["t"]
    idle = node.claim_of("idle")
    node.apply(*(replace(idle, request_id=os.urandom(16)) for _ in range(Policy().remembered_idle)))
    if has_other_work:
        node.apply(task("other"))

    assert await granted(node.claims.claim(command, 1)) == ["t"]
    retried, fresh = await node.first_attempts([command, idle])
    assert (retried, len(fresh.value.grants)) == (lost.result(), has_other_work)
    assert node.replica.read(lambda state: state.sessions["a"].current_task_count) == 1


async def test_batched_first_attempts_do_not_wait_at_the_throttle_or_pass_it(node, monkeypatch):
    monkeypatch.setattr(throttle._WaitQueue, "may_trickle", lambda _: False)
    claims = [node.claim_of(name) for name in "ab"]
    node.apply(task("t"))
    node.unwritten = throttle.BEHIND_EVENTS
    assert await node.first_attempts(claims) == [HELD_BACK] * 2

    ahead = await node.wait(node.claim_of("c"))
    node.unwritten = 0

    assert await node.first_attempts(claims) == [HELD_BACK] * 2
    assert await granted(ahead) == ["t"]


async def test_long_poll_retried_at_a_lagging_node_gets_its_grant_once_that_has_caught_up(node):
    node.apply(PolicySet(policy=Policy(remembered_idle=0)))
    command = node.claim_of("a")
    lagging, lost = node.replica.encoded(), await node.wait(command)
    await node.claims._propose(list(node.claims._waiting))
    node.apply(task("t"))
    assert await granted(lost) == ["t"]
    current = node.replica.encoded()

    node.replica.restore(lagging)
    node.answers.clear()
    retry = await node.wait(command)
    node.replica.restore(current)
    node.answers.set()

    assert await granted(retry) == ["t"]


@pytest.mark.parametrize("node", [0.001], indirect=True)
@pytest.mark.parametrize("unwritten", [0, throttle.BEHIND_EVENTS])
async def test_long_poll_at_an_isolated_node_fails_with_not_available(node, unwritten):
    waiting = await node.wait(node.claim_of("a"))

    node.is_cut_off, node.unwritten = True, unwritten

    with pytest.raises(NotAvailable):
        await granted(waiting)


async def test_failed_proposal_for_a_cancelled_long_poll_logs_no_error(node, monkeypatch):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, about: errors.append(about["message"]))
    await node.wait(node.claim_of("gone"))
    staying = await node.wait(node.claim_of("b"))
    monkeypatch.setattr(throttle._WaitQueue, "may_trickle", lambda _: False)
    node.unwritten = throttle.BEHIND_EVENTS
    node.apply(task("t1"), task("t2"))
    await settled()

    node.running.pop(1).cancel()
    await settled()
    node.is_cut_off, node.unwritten = True, 0
    with pytest.raises(NotAvailable):
        await granted(staying)
    del node.running[1], staying
    await settled()
    gc.collect()

    assert errors == []


async def test_stopping_node_sends_long_polls_away_but_delivers_a_grant_in_flight(node):
    served, idle = await node.wait(node.claim_of("a")), await node.wait(node.claim_of("b"))
    node.answers.clear()
    node.apply(task("t"))
    await settled()

    node.claims.close()
    await settled()
    node.answers.set()
    later = await node.wait(node.claim_of("c"))

    assert await granted(served) == ["t"]
    assert [type(waiting.exception()) for waiting in (idle, later)] == [OutcomeUnknown] * 2
