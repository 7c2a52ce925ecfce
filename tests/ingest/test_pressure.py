"""Ingest under traffic with two web processes, while the database freezes or processes are killed."""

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


def test_each_web_process_exposes_its_own_prometheus_metrics(two_webs: tuple[Up, str]) -> None:
    system, _ = two_webs

    def urls() -> set[str]:
        return {one["metrics_url"] for one in system.run_file()["processes"] if one["role"] == "web"}

    def counted(url: str) -> bool:
        return b'gaia_http_requests_total{method="TRACE"' in urllib3.request("GET", url, timeout=20.0).data

    eventually(lambda: [status_of(url) for url in urls()] == [200, 200], "both", 60, system.lines)

    urllib3.request("TRACE", f"{system.url}/healthz", timeout=20.0)

    eventually(lambda: any(map(counted, urls())), "the request to be counted", 20)
    assert sorted(map(counted, urls())) == [False, True]


def test_frozen_database_keeps_memory_bounded_and_loses_no_acknowledged_batch(
    two_webs: tuple[Up, str],
) -> None:
    system, key = two_webs
    clients = pressure.Clients(system.url, key, connections=60)
    at_first = pressure.stored_counts(system.run_file()["database_url"])

    before, most = asyncio.run(pressure.under_pressure(system, clients, 4.0))
    asyncio.run(clients.repeat_refused())

    found = pressure.stored_counts(system.run_file()["database_url"]) - at_first
    everything = clients.seen.acknowledged | clients.seen.refused
    assert set(clients.seen.answers) == {202, 503}
    assert clients.seen.without_retry_after == 0
    assert most - before < GROWTH_LIMIT_MIB
    assert found["batches"] == len(everything)
    assert found["rows"] == pressure.BATCH * len(everything)


def test_batch_sent_to_two_web_processes_is_stored_once(two_webs: tuple[Up, str]) -> None:
    """Four senders use the same batch ids, so each batch is sent four times at about the same moment."""
    system, key = two_webs
    senders = [pressure.Clients(system.url, key, connections=8, name="both") for _ in range(4)]
    at_first = pressure.stored_counts(system.run_file()["database_url"])

    async def all_at_once() -> None:
        await asyncio.gather(*(sender.run(1.0) for sender in senders))

    asyncio.run(all_at_once())

    sent = set().union(*(sender.seen.acknowledged for sender in senders))
    found = pressure.stored_counts(system.run_file()["database_url"]) - at_first
    assert len(system.pids("web")) == 2
    assert not any(sender.seen.refused for sender in senders)
    assert found["rows"] == pressure.BATCH * len(sent)


@pytest.mark.parametrize("role", ["web", "postgres"])
def test_killing_web_or_postgres_under_traffic_loses_and_duplicates_nothing(
    two_webs: tuple[Up, str], role: str
) -> None:
    system, key = two_webs
    clients = pressure.Clients(system.url, key, connections=8, name=f"pressure-{role}")
    at_first = pressure.stored_counts(system.run_file()["database_url"])
    killed = system.pids(role)

    async def killed_amid_the_traffic() -> None:
        async with clients.sending():
            await asyncio.to_thread(eventually, lambda: len(clients.seen.acknowledged) >= 24, "traffic", 60)
            for pid in killed:
                os.kill(pid, signal.SIGKILL)
            await asyncio.to_thread(eventually, lambda: clients.seen.refused, "a batch that the kill hit", 30)
        await clients.repeat_refused()

    asyncio.run(killed_amid_the_traffic())

    found = pressure.stored_counts(system.run_file()["database_url"]) - at_first
    everything = clients.seen.acknowledged | clients.seen.refused
    assert found["batches"] == len(everything)
    assert found["rows"] == pressure.BATCH * len(everything)
    eventually(lambda: len(set(system.pids(role)) - set(killed)) == len(killed), f"a new {role}", 30)
    eventually(lambda: refuses_nothing(system, key), "connections that all work again", 60)


def refuses_nothing(system: Up, key: str) -> bool:
    """Send traffic for a second and return whether all of it was accepted.

    A database connection that was idle during a kill causes one more refusal, which must not hit the next
    test.
    """
    clients = pressure.Clients(system.url, key, connections=32, name=uuid.uuid4().hex)
    asyncio.run(clients.run(1.0))
    return not clients.seen.refused
