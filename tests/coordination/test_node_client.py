"""The web process's client of the nodes: batching, retries, deadlines and unknown outcomes."""

import asyncio
import time
from unittest.mock import Mock

import msgspec
import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client import ATTEMPT_TIMEOUT_S, AsyncNodeClient, NodeClient
from coordination.log.client.attempts import DEADLINE_S
from coordination.log.client.batching import POSTS_IN_FLIGHT_MAX
from coordination.machine.commands import (
    LockAcquire,
    SessionRegister,
    TaskClaim,
    TaskEnqueue,
    TaskFail,
    TaskSpec,
    TaskStart,
)
from coordination.machine.outcomes import Accepted, Done, Rejected, SessionAnswer
from tests.coordination.scripted_node import NAMED, SECRET, Scripted
from tests.log.net import free_ports


async def test_batch_above_the_body_limit_is_split_into_several_posts(live_node, settings):
    client = AsyncNodeClient([live_node.nodes[0].url], settings.GAIA.cluster_secret)
    long = TaskFail(task_id="nobody's", claim_token=1, error="x" * 16_000)
    count = protocol.BODY_BYTES_MAX // len(long.error) + 1
    try:
        answers = await asyncio.gather(*(client.submit([long]) for _ in range(count)))
    finally:
        await client.close()

    assert [type(outcome) for (outcome,) in answers] == [Rejected] * count


DONE = (200, protocol.Submitted([Accepted(revision=1, value=Done())]))
NO_LEADER = (503, protocol.Refusal(unknown=False, reason="no leader"))
MAYBE = (503, protocol.Refusal(unknown=True, reason="leader changed"))
PROXYS = (503, "No server is available to handle this request.")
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


@pytest.mark.parametrize("rest", [b"", b"Content-Le", b"Content-Length: ", b"Content-Length: 9\r\n\r\n"])
def test_client_retries_after_a_response_that_ends_before_its_body(scripted, refusals_are_heard, rest):
    first, second = scripted(b"HTTP/1.1 200 OK\r\n" + rest), scripted(DONE)

    (outcome,) = NodeClient([first.url, second.url], SECRET).submit([NAMED])

    assert outcome.revision == 1


def test_client_retries_the_start_of_a_task_even_without_a_request_id(scripted, refusals_are_heard):
    first, second = scripted(MAYBE), scripted(DONE)

    (outcome,) = NodeClient([first.url, second.url], SECRET).submit([TaskStart(task_id="t", claim_token=0)])

    assert outcome.revision == 1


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
    for module in ("attempts", "blocking", "batching"):
        monkeypatch.setattr(f"coordination.log.client.{module}.time", clock)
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
    monkeypatch.setattr("coordination.log.client.blocking.LOOK_TIMEOUT_S", ATTEMPT_TIMEOUT_S)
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
    monkeypatch.setattr("coordination.log.client.attempts.ATTEMPT_MIN_S", ATTEMPT_TIMEOUT_S)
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
