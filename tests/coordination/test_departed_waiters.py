"""A lock waiter that disconnects during an outage leaves the queue once the cluster is back."""

import asyncio
from contextlib import closing

import pytest
from django.conf import settings

from coordination.log.client import AsyncNodeClient
from coordination.machine.codec import decode_snapshot
from tests.cluster import Cluster
from tests.coordination.test_node_stop import WAIT_S, wait_for_lock
from tests.polling import eventually


@pytest.mark.timeout(120)
async def test_waiter_that_leaves_while_its_node_is_down_is_taken_out_of_the_queue():
    with closing(Cluster(1, database_url=None)) as cluster:
        client, (node,) = cluster.start().client(), cluster.nodes
        web = AsyncNodeClient(cluster.urls, settings.GAIA.cluster_secret)

        async def until_queue_is(*owners: str) -> None:
            def is_so() -> bool:
                (lock,) = decode_snapshot(client.state()).locks
                return tuple(waiter.owner_id for waiter in lock.waiters) == owners

            await asyncio.to_thread(eventually, is_so, f"the queue {owners}")

        client.submit(wait_for_lock("holder"))
        leaving = asyncio.create_task(web.submit(wait_for_lock("ann"), wait_s=WAIT_S))
        await until_queue_is("ann")
        staying = asyncio.create_task(web.submit(wait_for_lock("bob"), wait_s=WAIT_S))
        await until_queue_is("ann", "bob")

        node.kill()
        leaving.cancel()
        await asyncio.to_thread(cluster.start)

        await until_queue_is("bob")
        staying.cancel()
        await web.close()
