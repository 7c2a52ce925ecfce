"""The clients of the nodes recover from connections and nodes that break without notice."""

import asyncio

import pytest

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.log.client import AsyncNodeClient, NodeClient
from coordination.log.client.attempts import Nodes
from tests.coordination.scripted_node import SECRET
from tests.coordination.test_links import Writer, node

BODY = protocol.encode(protocol.ReadIndex(7))
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
KEPT = 5


async def read(client: NodeClient | AsyncNodeClient, **options: float) -> int:
    if isinstance(client, NodeClient):
        return await asyncio.to_thread(client.read_index, **options)
    return await client.read_index(**options)


@pytest.mark.parametrize("kind", [NodeClient, AsyncNodeClient])
async def test_client_tries_only_one_of_its_connections_to_a_host_that_was_replaced(kind, refusals_are_heard):
    """A host that vanishes closes nothing, so its connections look open until they are used."""
    old: list[Writer] = []
    all_open = asyncio.Barrier(KEPT)

    async def say(writer: Writer) -> None:
        if writer in old:
            raise ConnectionError
        if len(old) < KEPT:
            old.append(writer)
            await all_open.wait()
        writer.write(ANSWER)

    async with node(say) as (one, url, _):
        client = kind([url], SECRET)
        await asyncio.gather(*(read(client) for _ in range(KEPT)))
        one.requests.clear()

        revision = await read(client)
        if kind is AsyncNodeClient:
            await client.close()

    assert (revision, len(one.requests)) == (7, 2)


@pytest.mark.parametrize("kind", [NodeClient, AsyncNodeClient])
async def test_next_call_starts_after_the_node_that_used_up_a_deadline(scripted, refusals_are_heard, kind):
    stuck = scripted((503, protocol.Refusal(unknown=False, reason="timed out")), takes_s=0.4)
    client = kind([stuck.url, scripted(ANSWER).url], SECRET)
    with pytest.raises(NotAvailable):
        await read(client, deadline_s=0.3)

    revision = await read(client)
    if kind is AsyncNodeClient:
        await client.close()

    assert (revision, len(stuck.bodies)) == (7, 1)


@pytest.mark.parametrize(
    ("url", "failure", "took_s", "first"),
    [
        ("a", NotAvailable, 0, "a"),
        ("a", NotAvailable, 5, "b"),
        ("a", OutcomeUnknown, 0, "b"),
        ("c", OutcomeUnknown, 5, "a"),
    ],
)
def test_only_a_costly_failure_of_the_first_node_changes_where_calls_start(url, failure, took_s, first):
    nodes = Nodes(["a", "b", "c"])

    nodes.note_failure(url, failure("no"), took_s)

    assert next(nodes.in_turn()) == first
