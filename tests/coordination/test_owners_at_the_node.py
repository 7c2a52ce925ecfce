"""Ownership checks in a node before it proposes a command, including when its replica lags."""

import asyncio
from types import SimpleNamespace

import pytest

from coordination.errors import NotAvailable
from coordination.log import protocol
from coordination.log.contract import Committed, NotApplied
from coordination.machine import commands as c
from coordination.machine.codec import encode_batch
from coordination.machine.policy import Policy
from coordination.node.http import NodeInterface
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica

ALICE, BOB, ADMIN = "1", "2", ""


class Node:
    """Both `committed` and `on_its_way` are applied before what is proposed next; a linearizable read brings the first."""

    def __init__(self) -> None:
        self.replica = Replica(Policy())
        self.committed: list[c.AnyCommand] = []
        self.on_its_way: list[c.AnyCommand] = []
        self.reads = 0
        self.has_leader = True
        self._interface = NodeInterface(
            member=self,
            replica=self.replica,
            proposer=Proposer(self, asyncio.get_running_loop()),
            claims=None,
            locks=None,
            key=b"",
            projected_revision=int,
        )

    def apply(self, *commands):
        return self.replica.apply(encode_batch(c.Batch(stamp_ms=1, commands=list(commands)))).outcomes

    def read_index(self, answer) -> None:
        self.reads += 1
        self.apply(*self.committed)
        self.committed = []
        answer(Committed(0) if self.has_leader else NotApplied("no leader"))

    def propose(self, payload, answer) -> None:
        self.apply(*self.committed, *self.on_its_way)
        self.committed, self.on_its_way = [], []
        answer(Committed(self.replica.apply(payload)))

    async def told(self, *asked: tuple[str, c.AnyCommand]) -> list[str]:
        """What each command of one post came to: `done`, or the code of its refusal."""
        post = protocol.Submit([command for _, command in asked], owners=[owner for owner, _ in asked])
        outcomes = await self._interface._outcomes(protocol.decode_submit(protocol.encode(post)))
        return [getattr(outcome, "code", "done") for outcome in outcomes]


@pytest.fixture
async def node():
    return Node()


def register(user: str, lease_token: int = 0) -> c.SessionRegister:
    """As the first command it is granted the token 1."""
    return c.SessionRegister(session_id="s", session_name="s", user=user, lease_token=lease_token)


HEARTBEAT = c.SessionHeartbeat(session_name="s", lease_token=1)
GOODBYE = c.SessionDeregister(session_name="s")


def claim_of(task_id: str) -> list[c.AnyCommand]:
    """Takes two revisions: the second is the claim's token."""
    task = c.TaskEnqueue(task_id=task_id, spec=c.TaskSpec(task_type="work"))
    return [task, c.TaskClaim(session_name="s", lease_token=1)]


async def test_commands_that_share_a_post_are_judged_each_by_its_owner(node):
    node.apply(register(ALICE))

    told = await node.told((ALICE, HEARTBEAT), (BOB, HEARTBEAT), (ADMIN, HEARTBEAT))

    assert told == ["done", "lease-expired", "done"]


async def test_the_owners_work_waits_for_no_other_node(node):
    node.apply(register(ALICE), *claim_of("t"))
    many = c.TasksComplete(tasks=(c.HeldTask(task_id="t", claim_token=3),))

    told = await node.told((ALICE, register(ALICE, 1)), (ALICE, HEARTBEAT), (ALICE, many))

    assert (told, node.reads) == (["done"] * 3, 0)


async def test_an_owners_lock_and_new_task_do_not_wait_for_the_state(node, monkeypatch):
    lock = c.LockAcquire(lock_key="k", owner_id="a", ttl_ms=60_000)
    task, _ = claim_of("t")
    monkeypatch.setattr(node.replica, "read", None)

    assert await node.told((ALICE, lock), (ALICE, task)) == ["done", "done"]


@pytest.mark.parametrize(("owner", "expected"), [(ALICE, "done"), (BOB, "lease-expired")])
async def test_a_node_that_lags_catches_up_before_it_judges_a_token(node, owner, expected):
    node.committed = [register(ALICE)]

    assert await node.told((owner, HEARTBEAT)) == [expected]


async def test_a_node_that_cannot_catch_up_proposes_nothing(node):
    node.has_leader = False

    with pytest.raises(NotAvailable):
        await node.told((BOB, HEARTBEAT))


async def test_a_lease_token_guessed_ahead_of_its_grant_is_refused(node):
    node.on_its_way = [register(ALICE)]

    assert await node.told((BOB, HEARTBEAT), (BOB, register(BOB, 1))) == ["lease-expired", "conflict"]


async def test_a_claim_token_guessed_ahead_of_its_grant_is_refused(node):
    node.apply(register(ALICE))
    node.on_its_way = claim_of("t")

    assert await node.told((BOB, c.TaskComplete(task_id="t", claim_token=3))) == ["stale-token"]
    assert await node.told((ALICE, c.TaskComplete(task_id="t", claim_token=3))) == ["done"]


async def test_a_session_without_an_owner_is_open_to_all_also_after_one_resumed_it(node):
    node.apply(register(""))

    assert await node.told((BOB, register(BOB, 1))) == ["done"]
    assert await node.told((ALICE, HEARTBEAT)) == ["done"]


async def test_a_goodbye_without_a_token_ends_no_later_lease(node):
    node.apply(register(BOB))
    node.on_its_way = [GOODBYE, register(ALICE)]

    assert await node.told((BOB, GOODBYE)) == ["lease-expired"]


async def test_who_had_a_name_does_not_fail_who_has_it_now_at_a_node_that_lags(node):
    node.apply(register(BOB))
    node.committed = [GOODBYE, register(ALICE)]

    assert await node.told((BOB, c.SessionFailure(session_name="s"))) == ["lease-expired"]


async def test_who_has_left_a_name_does_not_fail_who_is_about_to_take_it(node):
    node.apply(register(BOB), GOODBYE)
    node.on_its_way = [register(ALICE)]

    assert await node.told((BOB, c.SessionFailure(session_name="s"))) == ["lease-expired"]


async def test_a_repetition_is_answered_as_before_when_the_name_has_become_anothers(node):
    failure = c.SessionFailure(request_id=b"r" * 16, session_name="s")
    node.apply(register(BOB), failure, GOODBYE, register(ALICE))

    assert await node.told((BOB, failure)) == ["done"]


async def test_a_post_of_an_earlier_web_process_names_no_owners_and_is_taken(node):
    node.apply(register(ALICE))

    (outcome,) = await node._interface._outcomes(protocol.decode_submit(protocol.encode([[HEARTBEAT], 0])))

    assert outcome.value.session_id == "s"


async def test_a_linearizable_read_at_a_node_that_lags_covers_what_was_committed(node):
    node.committed = [register(ALICE)]

    answer = await node._interface._read_index("", b"")

    assert protocol.decode_read_index(answer.body).revision == 1


async def test_no_command_is_proposed_before_the_first_term_has_begun(node):
    """A restored cluster would grant tokens that are out already."""
    with pytest.raises(NotAvailable, match="being started"):
        await node._interface._commands("", protocol.encode(protocol.Submit([register(ALICE)])))


async def test_nothing_but_probes_and_metrics_is_answered_unsigned(node):
    routes = [one for one in node._interface._routes if one[1] not in {"healthz", "readyz", "metrics"}]
    assert len(routes) > 5

    for method, name, has_rest in routes:
        target = f"/{name}/x" if has_rest else f"/{name}"
        request = SimpleNamespace(method=method, target=target, authorization="", body=b"")
        assert (await node._interface.answer(request)).status == 401, target
