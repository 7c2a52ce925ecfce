"""Lock requests that wait in a node, using the real state machine and a log that applies immediately."""

import asyncio

import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.machine.codec import encode_batch
from coordination.machine.commands import (
    Batch,
    LockAcquire,
    LockRelease,
    PolicySet,
    SessionDeregister,
    SessionRegister,
)
from coordination.machine.policy import Policy
from coordination.node import waiters
from coordination.node.replica import Replica
from coordination.node.runner import _LongPollListener
from tests.coordination.test_waiting_claims import settled

RELEASE = LockRelease(lock_key="k", force=True, reason="its holder is done")


def apply(replica: Replica, *commands):
    return replica.apply(encode_batch(Batch(stamp_ms=1, commands=list(commands)))).outcomes


class Node:
    """A node with an instant log, in which lock `k` is already held."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.replica = Replica(Policy())
        self.stale = ""
        self.locks = waiters.WaitingLocks(self, self.replica, loop, lambda: self.stale)
        self.replica.listen(
            _LongPollListener(loop, waiters.WaitingClaims(self, self.replica, loop), self.locks)
        )
        self.is_cut_off = False
        self.running: list[asyncio.Task] = []
        apply(self.replica, LockAcquire(lock_key="k", owner_id="holder", ttl_ms=60_000))

    async def submit(self, commands):
        if self.is_cut_off:
            raise NotAvailable("no leader")
        return apply(self.replica, *commands)

    async def wait(self, owner_id: str, wait_ms: int = 30_000) -> asyncio.Task:
        request_id = len(self.running).to_bytes(16, "big")
        command = LockAcquire(
            request_id=request_id, lock_key="k", owner_id=owner_id, ttl_ms=60_000, wait_ms=wait_ms
        )
        self.running.append(asyncio.create_task(self.locks.acquire(command)))
        await settled()
        return self.running[-1]

    @property
    def queue(self) -> list[str]:
        return self.replica.read(lambda state: [one.owner_id for one in state.locks["k"].waiters])


@pytest.fixture
async def node():
    node = Node()
    yield node
    for running in node.running:
        running.cancel()


async def let_pass(seconds: float, monkeypatch) -> None:
    """Advance the node's clock, but not the state machine's."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda own=loop.time: own() + seconds)
    await settled()


async def test_timeout_of_a_forgotten_request_keeps_the_owners_newer_wait_queued(node, monkeypatch):
    apply(node.replica, PolicySet(policy=Policy(remembered_outcomes=2)))
    earlier = await node.wait("ann", wait_ms=1_000)
    await node.wait("bob")
    await node.wait("ann")

    await let_pass(1 + waiters.GRACE_S, monkeypatch)

    assert earlier.done()
    assert node.queue == ["ann", "bob"]


async def test_lock_granted_in_a_snapshot_wakes_only_the_new_holder(node):
    first, second, leader = await node.wait("ann"), await node.wait("bob"), Replica(Policy())
    leader.restore(node.replica.encoded())
    apply(leader, RELEASE)

    node.replica.restore(leader.encoded())
    await settled()

    assert (first.done(), second.done()) == (True, False)
    assert (first.result().value.state, first.result().value.owner_id) == ("held", "ann")


async def test_wait_that_ended_in_a_snapshot_is_refused_at_once(node):
    apply(node.replica, SessionRegister(session_id="a", session_name="ann"))
    waiting, leader = await node.wait("ann"), Replica(Policy())
    leader.restore(node.replica.encoded())
    apply(leader, SessionDeregister(session_name="ann", lease_token=0))

    node.replica.restore(leader.encoded())
    await settled()

    assert waiting.result().detail == "stopped waiting for lock k: no longer in its queue"


async def test_lock_granted_in_a_snapshot_that_overtakes_the_queued_outcome_is_not_missed(node, monkeypatch):
    async def submit(commands):
        outcomes, leader = apply(node.replica, *commands), Replica(Policy())
        leader.restore(node.replica.encoded())
        apply(leader, RELEASE)
        node.replica.restore(leader.encoded())
        await asyncio.sleep(0)
        return outcomes

    monkeypatch.setattr(node, "submit", submit)

    waiting = await node.wait("ann")

    assert waiting.result().value.state == "held"


async def test_lock_wait_that_cannot_be_cancelled_without_a_leader_is_unknown(node, monkeypatch):
    """The request stays in the queue, and the next leader may grant it the lock."""
    waiting = await node.wait("ann")
    node.is_cut_off = True

    await let_pass(30 + waiters.GRACE_S, monkeypatch)

    assert node.queue == ["ann"]
    assert type(waiting.exception()) is OutcomeUnknown


async def test_lock_waiter_is_sent_away_once_its_node_is_stale_and_keeps_its_place(node, monkeypatch):
    waiting = await node.wait("ann")
    await let_pass(waiters.STALE_CHECK_S, monkeypatch)
    assert not waiting.done()

    node.stale = "the disk is full"
    await let_pass(waiters.STALE_CHECK_S, monkeypatch)

    assert type(waiting.exception()) is OutcomeUnknown
    assert node.queue == ["ann"]


async def test_wait_that_ends_with_its_session_is_not_reported_as_a_timeout(node):
    (registered,) = apply(node.replica, SessionRegister(session_id="a", session_name="ann"))
    waiting = await node.wait("ann")

    apply(node.replica, SessionDeregister(session_name="ann", lease_token=registered.value.lease_token))

    assert (await waiting).detail == "stopped waiting for lock k: session left"


@pytest.mark.parametrize(("keeps_places", "queue"), [(True, ["ann", "bob"]), (False, [])])
async def test_stopping_node_sends_earlier_and_later_waiters_away(node, keeps_places, queue):
    earlier = await node.wait("ann")

    node.locks.close(keeps_places=keeps_places)
    later = await node.wait("bob")

    assert [type(waiting.exception()) for waiting in (earlier, later)] == [OutcomeUnknown] * 2
    assert node.queue == queue


@pytest.mark.parametrize(("request_number", "queue"), [(0, ["ann"]), (1, [])], ids=["replaced", "current"])
async def test_withdrawal_ends_only_the_wait_of_its_own_request(node, request_number, queue):
    await node.wait("ann")
    await node.wait("ann")
    node.locks.close(keeps_places=True)
    await asyncio.gather(*node.running, return_exceptions=True)

    await node.locks.withdraw("k", request_number.to_bytes(16, "big"))

    assert node.queue == queue


async def test_withdrawal_spares_a_request_whose_retry_is_waiting(node):
    await node.wait("ann")

    assert not await node.locks.withdraw("k", bytes(16))
    assert node.queue == ["ann"]


async def test_withdrawal_spares_a_newer_request_of_its_owner_that_is_not_applied_yet(node, monkeypatch):
    await node.wait("ann")
    node.is_cut_off = True
    node.running[0].cancel()
    await settled()
    monkeypatch.setattr(node, "submit", lambda _: asyncio.Event().wait())
    await node.wait("ann")

    assert not await asyncio.wait_for(node.locks.withdraw("k", bytes(16)), 5)
