"""Long polls share a request to the node while tasks are ready, and are sent alone when they have to wait."""

import asyncio
import os

import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client import AsyncNodeClient
from coordination.machine.commands import TaskClaim
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Accepted, ClaimAnswer, Rejected
from tests.coordination.scripted_node import SECRET, Scripted
from tests.coordination.test_node_client import MAYBE, NO_LEADER

EMPTY = Accepted(revision=1, value=ClaimAnswer(session_id="s", grants=()))
FINAL = Rejected(revision=2, code=RejectionCode.NOT_FOUND, detail="no such session")


@pytest.fixture
def node(scripted, refusals_are_heard):
    return scripted(NO_LEADER)


@pytest.fixture
async def client(node):
    client = AsyncNodeClient([node.url], SECRET)
    yield client
    await client.close()


def claim() -> TaskClaim:
    return TaskClaim(request_id=os.urandom(16), session_name="s", lease_token=1)


def response(*outcomes):
    return 200, protocol.Submitted(list(outcomes))


def received(node: Scripted) -> list[protocol.Submit]:
    return [protocol.decode_submit(body) for body in node.bodies if body]


@pytest.mark.parametrize("nothing", [EMPTY, protocol.HELD_BACK])
async def test_only_the_long_poll_that_got_nothing_is_sent_again(node, client, nothing):
    node.answers[:] = [response(FINAL, nothing, FINAL), response(EMPTY)]
    claims = {owner: claim() for owner in "123"}

    answers = await asyncio.gather(
        *(client.submit([one], owner=owner, wait_s=20) for owner, one in claims.items())
    )

    assert answers == [[FINAL], [EMPTY], [FINAL]]
    batch, alone = received(node)
    assert (batch.commands, batch.owners) == (list(claims.values()), list(claims))
    assert (alone.commands, alone.owners) == ([claims["2"]], ["2"])
    assert (batch.are_first_attempts, alone.are_first_attempts) == (True, False)
    assert 10_000 < alone.wait_ms <= 20_000


@pytest.mark.parametrize(("no_work_s", "batches"), [(60, 1), (0, 3)])
async def test_idle_fleet_skips_the_batch_for_a_while(node, client, monkeypatch, no_work_s, batches):
    monkeypatch.setattr("coordination.log.client.NO_WORK_S", no_work_s)
    node.answers[:] = [response(EMPTY)]

    for _ in range(3):
        await client.submit([claim()], wait_s=20)

    assert len(received(node)) == 3 + batches


@pytest.mark.parametrize(("first", "failure"), [(NO_LEADER, NotAvailable), (MAYBE, OutcomeUnknown)])
async def test_long_poll_outlasts_its_failed_batch_and_remembers_an_unknown_outcome(
    node, client, first, failure
):
    node.answers.insert(0, first)

    with pytest.raises(failure):
        await client.submit([claim()], wait_s=2, deadline_s=0.5)

    assert not received(node)[-1].are_first_attempts


async def test_long_poll_that_is_cancelled_in_the_queue_is_never_sent(node, client):
    node.answers[:] = [response(FINAL)]
    gone, staying = asyncio.create_task(client.submit([claim()], wait_s=20)), claim()
    await asyncio.sleep(0)
    gone.cancel()

    await client.submit([staying], wait_s=20)

    assert [batch.commands for batch in received(node)] == [[staying]]
