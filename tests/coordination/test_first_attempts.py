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
from tests.coordination.test_waiting_claims import settled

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


def claim(max_tasks: int = 1) -> TaskClaim:
    return TaskClaim(request_id=os.urandom(16), session_name="s", lease_token=1, max_tasks=max_tasks)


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
    monkeypatch.setattr("coordination.log.client.batching.NO_WORK_S", no_work_s)
    node.answers[:] = [response(EMPTY)]

    for _ in range(3):
        await client.submit([claim()], wait_s=20)

    assert len(received(node)) == 3 + batches


async def test_long_polls_do_not_queue_behind_a_full_batch(client, monkeypatch):
    sent = []

    async def stall(url, method, path, body, *_, **__):
        sent.append(protocol.decode_submit(body))
        await asyncio.Future()

    monkeypatch.setattr(client, "_ask_one", stall)
    polls = asyncio.gather(*(client.submit([claim(100)], wait_s=20) for _ in range(50)))
    await settled()
    polls.cancel()
    await asyncio.gather(polls, return_exceptions=True)

    assert sum(len(submit.commands) for submit in sent) == 50


@pytest.mark.parametrize("second", [NO_LEADER, response(protocol.HELD_BACK)], ids=["refused", "held back"])
@pytest.mark.parametrize(("first", "failure"), [(NO_LEADER, NotAvailable), (MAYBE, OutcomeUnknown)])
async def test_long_poll_outlasts_its_failed_batch_and_remembers_an_unknown_outcome(
    node, client, first, second, failure
):
    node.answers[:0] = first, second

    with pytest.raises(failure):
        await client.submit([claim()], wait_s=0.1, deadline_s=3)

    assert not received(node)[-1].are_first_attempts


async def test_long_poll_that_is_cancelled_in_the_queue_is_never_sent(node, client):
    node.answers[:] = [response(FINAL)]
    gone, staying = asyncio.create_task(client.submit([claim()], wait_s=20)), claim()
    await asyncio.sleep(0)
    gone.cancel()

    await client.submit([staying], wait_s=20)

    assert [batch.commands for batch in received(node)] == [[staying]]
