"""The clients of the nodes recover from connections that break without notice."""

import asyncio

import pytest

from coordination.log import protocol
from coordination.log.client import AsyncNodeClient, NodeClient
from tests.coordination.scripted_node import SECRET
from tests.coordination.test_links import Writer, node

BODY = protocol.encode(protocol.ReadIndex(7))
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
KEPT = 5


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

    async def read() -> int:
        return await (asyncio.to_thread(client.read_index) if kind is NodeClient else client.read_index())

    async with node(say) as (one, url, _):
        client = kind([url], SECRET)
        await asyncio.gather(*(read() for _ in range(KEPT)))
        one.requests.clear()

        revision = await read()
        if kind is AsyncNodeClient:
            await client.close()

    assert (revision, len(one.requests)) == (7, 2)
