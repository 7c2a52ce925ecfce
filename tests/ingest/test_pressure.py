"""Ingest under traffic with two web processes, while the database freezes or processes are killed."""

from __future__ import annotations

import asyncio
import os
import signal
import uuid
from collections.abc import Iterator

import pytest
import urllib3

from bench import pressure
from bench.system import running_system
from tests.polling import eventually
from tests.running import Up, status_of

GROWTH_LIMIT_MIB = 150


@pytest.fixture(scope="module")
def two_webs() -> Iterator[tuple[Up, str]]:
    with running_system(WEB_PROCESSES="2", FRUSTRATION_DETECTION_ENABLED="false") as (system, demo):
        yield system, demo["keys"]["metrics"]


def test_each_web_process_is_scraped_by_itself(two_webs: tuple[Up, str]) -> None:
    system, _ = two_webs

    def urls() -> set[str]:
        return {one["metrics_url"] for one in system.run_file()["processes"] if one["role"] == "web"}

    def counted(url: str) -> bool:
        return b'gaia_http_requests_total{method="TRACE"' in urllib3.request("GET", url, timeout=20.0).data

    eventually(lambda: [status_of(url) for url in urls()] == [200, 200], "both", 60, system.lines)

    urllib3.request("TRACE", f"{system.url}/healthz", timeout=20.0)

    eventually(lambda: any(map(counted, urls())), "the request to be counted", 20)
    assert sorted(map(counted, urls())) == [False, True]


def test_while_the_database_stands_memory_is_bounded_and_nothing_acknowledged_is_lost(
    two_webs: tuple[Up, str],
) -> None:
    system, key = two_webs
    clients = pressure.Clients(system.url, key, connections=60)
    at_first = pressure.stored(system.run_file()["database_url"])

    before, most = asyncio.run(pressure.under_pressure(system, clients, 4.0))
    asyncio.run(clients.repeat_refused())

    found = pressure.stored(system.run_file()["database_url"]) - at_first
    everything = clients.seen.acknowledged | clients.seen.refused
    assert set(clients.seen.answers) == {202, 503}
    assert clients.seen.without_retry_after == 0
    assert most - before < GROWTH_LIMIT_MIB
    assert found["batches"] == len(everything)
    assert found["rows"] == pressure.BATCH * len(everything)


def test_two_web_processes_store_a_batch_once_that_both_are_sent(two_webs: tuple[Up, str]) -> None:
    """Four senders count their batches alike, so that each batch is sent four times at about the same moment."""
    system, key = two_webs
    senders = [pressure.Clients(system.url, key, connections=8, name="both") for _ in range(4)]
    at_first = pressure.stored(system.run_file()["database_url"])

    async def all_at_once() -> None:
        await asyncio.gather(*(sender.run(1.0) for sender in senders))

    asyncio.run(all_at_once())

    sent = set().union(*(sender.seen.acknowledged for sender in senders))
    found = pressure.stored(system.run_file()["database_url"]) - at_first
    assert len(system.pids("web")) == 2
    assert not any(sender.seen.refused for sender in senders)
    assert found["rows"] == pressure.BATCH * len(sent)


@pytest.mark.parametrize("role", ["web", "postgres"])
def test_a_kill_in_the_middle_of_the_traffic_loses_and_doubles_nothing(
    two_webs: tuple[Up, str], role: str
) -> None:
    system, key = two_webs
    clients = pressure.Clients(system.url, key, connections=8, name=f"pressure-{role}")
    at_first = pressure.stored(system.run_file()["database_url"])
    killed = system.pids(role)

    async def killed_amid_the_traffic() -> None:
        async with clients.sending():
            await asyncio.to_thread(eventually, lambda: len(clients.seen.acknowledged) >= 24, "traffic", 60)
            for pid in killed:
                os.kill(pid, signal.SIGKILL)
            await asyncio.to_thread(eventually, lambda: clients.seen.refused, "a batch that the kill hit", 30)
        await clients.repeat_refused()

    asyncio.run(killed_amid_the_traffic())

    found = pressure.stored(system.run_file()["database_url"]) - at_first
    everything = clients.seen.acknowledged | clients.seen.refused
    assert found["batches"] == len(everything)
    assert found["rows"] == pressure.BATCH * len(everything)
    eventually(lambda: len(set(system.pids(role)) - set(killed)) == len(killed), f"a new {role}", 30)
    eventually(lambda: refuses_nothing(system, key), "connections that all work again", 60)


def refuses_nothing(system: Up, key: str) -> bool:
    """A connection to the database that was idle during a kill costs one more refusal: not the next test's."""
    clients = pressure.Clients(system.url, key, connections=32, name=uuid.uuid4().hex)
    asyncio.run(clients.run(1.0))
    return not clients.seen.refused
