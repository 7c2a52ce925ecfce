"""Ownership checks in a node before it proposes a command, including when its replica lags."""

import asyncio
from types import SimpleNamespace

import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client.lanes import body_of
from coordination.log.contract import Committed, NotApplied
from coordination.machine import commands as c
from coordination.machine.codec import encode_batch
from coordination.machine.kinds import SessionStatus
from coordination.machine.policy import Policy
from coordination.machine.versions import DATA_VERSION
from coordination.node.http import NodeInterface
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica

ALICE, BOB, ADMIN = "1", "2", ""


class Node:
    """A node whose replica lags by the commands in `committed` and `in_flight`.

    Both lists are applied before the next proposal, but a linearizable read applies only `committed`.
    """

    def __init__(self) -> None:
        self.replica = Replica(Policy())
        self.committed: list[c.AnyCommand] = []
        self.in_flight: list[c.AnyCommand] = []
        self.reads = 0
        self.has_leader = True
        self.fence = self.hang = ""
        self.cluster_version = DATA_VERSION
        self._interface = NodeInterface(
            member=self,
            replica=self.replica,
            proposer=Proposer(self, asyncio.get_running_loop()),
            claims=None,
            locks=None,
            key=b"",
            projected_revision=int,
            fence=lambda: self.fence,
        )

    def apply(self, *commands):
        return self.replica.apply(encode_batch(c.Batch(stamp_ms=1, commands=list(commands)))).outcomes

    def read_index(self, answer) -> None:
        self.reads += 1
        self.apply(*self.committed)
        self.committed = []
        answer(Committed(0) if self.has_leader else NotApplied("no leader"))

    def propose(self, payload, answer) -> None:
        self.apply(*self.committed, *self.in_flight)
        self.committed, self.in_flight = [], []
        answer(Committed(self.replica.apply(payload)))

    async def submit(self, *asked: tuple[str, c.AnyCommand]) -> list[str]:
        """Submit (owner, command) pairs in one POST, and return `done` or the rejection code for each."""
        post = body_of([command for _, command in asked], [owner for owner, _ in asked], wait_s=0)
        outcomes = await self._interface._outcomes(protocol.decode_submit(post))
        return [getattr(outcome, "code", "done") for outcome in outcomes]


@pytest.fixture
async def node():
    return Node()


def register(user: str, lease_token: int = 0) -> c.SessionRegister:
    """Return a registration. As the first command of a log, it is granted lease token 1."""
    return c.SessionRegister(session_id="s", session_name="s", user=user, lease_token=lease_token)


HEARTBEAT = c.SessionHeartbeat(session_name="s", lease_token=1)
GOODBYE = c.SessionDeregister(session_name="s")


def claim_of(task_id: str) -> list[c.AnyCommand]:
    """Return commands that enqueue and claim a task. They take two revisions, and the second is the claim token."""
    task = c.TaskEnqueue(task_id=task_id, spec=c.TaskSpec(task_type="work"))
    return [task, c.TaskClaim(session_name="s", lease_token=1)]


async def test_each_command_in_a_post_is_checked_against_its_own_owner(node):
    node.apply(register(ALICE))

    codes = await node.submit((ALICE, HEARTBEAT), (BOB, HEARTBEAT), (ADMIN, HEARTBEAT))

    assert codes == ["done", "lease-expired", "done"]


async def test_owners_valid_commands_need_no_linearizable_read(node):
    node.apply(register(ALICE), *claim_of("t"))
    many = c.TasksComplete(tasks=(c.HeldTask(task_id="t", claim_token=3),))

    codes = await node.submit((ALICE, register(ALICE, 1)), (ALICE, HEARTBEAT), (ALICE, many))

    assert (codes, node.reads) == (["done"] * 3, 0)


async def test_locks_and_enqueues_skip_the_ownership_check(node, monkeypatch):
    lock = c.LockAcquire(lock_key="k", owner_id="a", ttl_ms=60_000)
    task, _ = claim_of("t")
    monkeypatch.setattr(node.replica, "read", None)

    assert await node.submit((ALICE, lock), (ALICE, task)) == ["done", "done"]


@pytest.mark.parametrize(("owner", "expected"), [(ALICE, "done"), (BOB, "lease-expired")])
async def test_lagging_node_catches_up_before_it_checks_a_token(node, owner, expected):
    node.committed = [register(ALICE)]

    assert await node.submit((owner, HEARTBEAT)) == [expected]


async def test_lagging_node_without_a_leader_raises_not_available(node):
    node.has_leader = False

    with pytest.raises(NotAvailable):
        await node.submit((BOB, HEARTBEAT))


async def test_lease_token_guessed_before_its_grant_is_refused(node):
    node.in_flight = [register(ALICE)]

    assert await node.submit((BOB, HEARTBEAT), (BOB, register(BOB, 1))) == ["lease-expired", "conflict"]


async def test_claim_token_guessed_before_its_grant_is_refused(node):
    node.apply(register(ALICE))
    node.in_flight = claim_of("t")

    assert await node.submit((BOB, c.TaskComplete(task_id="t", claim_token=3))) == ["stale-token"]
    assert await node.submit((ALICE, c.TaskComplete(task_id="t", claim_token=3))) == ["done"]


async def test_ownerless_session_stays_open_to_all_after_a_user_resumes_it(node):
    node.apply(register(""))

    assert await node.submit((BOB, register(BOB, 1))) == ["done"]
    assert await node.submit((ALICE, HEARTBEAT)) == ["done"]


async def test_tokenless_deregistration_does_not_end_a_later_lease(node):
    node.apply(register(BOB))
    node.in_flight = [GOODBYE, register(ALICE)]

    assert await node.submit((BOB, GOODBYE)) == ["lease-expired"]


BY_NAME = [
    c.SessionUpdate(session_name="s", max_concurrent_tasks=1),
    c.SessionTransition(session_name="s", to=SessionStatus.PAUSED),
    c.SessionFailure(session_name="s"),
]


@pytest.mark.parametrize("command", BY_NAME, ids=["update", "pause", "fail"])
@pytest.mark.parametrize(("owner", "expected"), [(BOB, "lease-expired"), (ADMIN, "done")])
async def test_only_an_admins_tokenless_command_affects_a_later_lease(node, command, owner, expected):
    node.apply(register(BOB))
    node.in_flight = [GOODBYE, register(ALICE)]

    assert await node.submit((owner, command)) == [expected]


async def test_token_guessed_before_its_grant_does_not_fail_a_later_lease(node):
    node.apply(register(BOB))
    node.in_flight = [GOODBYE, register(ALICE)]

    assert await node.submit((BOB, c.SessionFailure(session_name="s", lease_token=3))) == ["lease-expired"]
    assert await node.submit((ALICE, c.SessionFailure(session_name="s", lease_token=3))) == ["done"]


async def test_commands_from_an_older_web_process_get_their_sessions_token_too(node):
    node.apply(register(BOB))
    post = protocol.decode_submit(protocol.encode([BY_NAME, 0, [BOB] * len(BY_NAME)]))

    assert {command.lease_token for command in await node._interface._admitted(post)} == {1}


async def test_previous_owner_cannot_fail_the_new_session_at_a_lagging_node(node):
    node.apply(register(BOB))
    node.committed = [GOODBYE, register(ALICE)]

    assert await node.submit((BOB, c.SessionFailure(session_name="s"))) == ["lease-expired"]


async def test_previous_owner_cannot_fail_a_session_whose_registration_is_in_flight(node):
    node.apply(register(BOB), GOODBYE)
    node.in_flight = [register(ALICE)]

    assert await node.submit((BOB, c.SessionFailure(session_name="s"))) == ["lease-expired"]


async def test_retry_gets_its_first_outcome_after_the_name_changed_owner(node):
    failure = c.SessionFailure(request_id=b"r" * 16, session_name="s")
    node.apply(register(BOB), failure, GOODBYE, register(ALICE))

    assert await node.submit((BOB, failure)) == ["done"]


async def test_post_without_owners_from_an_older_web_process_is_accepted(node):
    node.apply(register(ALICE))

    (outcome,) = await node._interface._outcomes(protocol.decode_submit(protocol.encode([[HEARTBEAT], 0])))

    assert outcome.value.session_id == "s"


async def test_linearizable_read_at_a_lagging_node_covers_committed_writes(node):
    node.committed = [c.Tick(elapsed_ms=0, term=1), register(ALICE)]

    answer = await node._interface._read_index("", b"")

    assert protocol.decode_read_index(answer.body).revision == 2


async def test_commands_are_refused_until_the_first_term_has_begun(node):
    """A restored cluster would grant tokens that were already issued."""
    with pytest.raises(NotAvailable, match="being started"):
        await node._interface._commands("", protocol.encode(protocol.Submit([register(ALICE)])))


async def test_every_route_except_probes_and_metrics_requires_a_signature(node):
    routes = [one for one in node._interface._routes if one[1] not in {"healthz", "readyz", "metrics"}]
    assert len(routes) > 5

    for method, name, has_rest in routes:
        target = f"/{name}/x" if has_rest else f"/{name}"
        request = SimpleNamespace(method=method, target=target, authorization="", body=b"")
        assert (await node._interface.answer(request)).status == 401, target


async def test_grant_is_withheld_if_the_node_was_fenced_while_the_request_waited(node):
    node.apply(c.Tick(elapsed_ms=0, term=1))
    asyncio.get_running_loop().call_soon(setattr, node, "fence", "replaced")

    with pytest.raises(OutcomeUnknown, match="replaced"):
        await node._interface._commands("", body_of([register(ALICE)], [ALICE], wait_s=0))
