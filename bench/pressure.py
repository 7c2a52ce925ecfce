"""Ingest while the database hangs: the web process's memory, its responses, and whether data is lost.

PostgreSQL's processes get SIGSTOP, which is harder to handle than a crash because connections stay open and
no call fails. Many connections keep sending batches for a minute, then PostgreSQL gets SIGCONT.

Goals: the web process grows by less than 300 MiB; meanwhile every request gets a 503 with Retry-After or
stays unacknowledged; every acknowledged batch is stored exactly once, and so is every refused batch after it
is resent.

Run: python -m bench.pressure [--seconds 60]
"""

import argparse
import asyncio
import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import AsyncGenerator, Generator, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import psycopg

from bench.figures import report
from bench.idle import process_tree
from bench.ingest import BATCH, as_json, random_batch
from bench.system import running_system
from tests.running import Up

BENCH = "pressure"
CONNECTIONS = 400
BEFORE_S = 3.0
GROWTH_GOAL_MIB = 300
ANSWER_LIMIT_S = 40.0
RESEND_CONNECTIONS = 16
RESEND_LIMIT_S = 120.0
PAUSE_S = 0.5
"""A connection's pause after a refusal. It is shorter than Retry-After, which not all clients obey."""


@dataclass(slots=True)
class Seen:
    """What the clients observed: acknowledged and refused batches, responses by status, the longest wait."""

    acknowledged: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    answers: Counter[int] = field(default_factory=Counter)
    without_retry_after: int = 0
    longest_s: float = 0.0


class Clients:
    """Connections that send batches continuously."""

    def __init__(self, url: str, key: str, connections: int, name: str = "pressure") -> None:
        self._url = f"{url}/api/v1/usability/metrics"
        self._headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        self._connections = connections
        self._body = as_json(random_batch(random.Random(7)))
        self._name = name
        self._numbers = iter(range(1 << 60))
        self.seen = Seen()

    async def run(self, seconds: float) -> None:
        """Send for `seconds`."""
        async with self.sending():
            await asyncio.sleep(seconds)

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncGenerator[None]:
        """Send for the duration of the block, then wait for the requests still in flight."""
        connector = aiohttp.TCPConnector(limit=0)
        timeout = aiohttp.ClientTimeout(total=ANSWER_LIMIT_S)
        over = asyncio.Event()
        async with (
            aiohttp.ClientSession(connector=connector, timeout=timeout) as http,
            asyncio.TaskGroup() as senders,
        ):
            for _ in range(self._connections):
                senders.create_task(self._send(http, over))
            yield
            over.set()

    async def _send(self, http: aiohttp.ClientSession, over: asyncio.Event) -> None:
        while not over.is_set():
            if await self._post(http, f"{self._name}-{next(self._numbers)}") != 202:
                await asyncio.sleep(PAUSE_S)

    async def _post(self, http: aiohttp.ClientSession, batch_id: str) -> int:
        body = b'{"batch_id":"' + batch_id.encode() + b'","metrics":' + self._body + b"}"
        begun = time.monotonic()
        status = 0
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with http.post(self._url, data=body, headers=self._headers) as answer:
                status = answer.status
                if status == 503 and "Retry-After" not in answer.headers:
                    self.seen.without_retry_after += 1
        self.seen.longest_s = max(self.seen.longest_s, time.monotonic() - begun)
        self.seen.answers[status] += 1
        (self.seen.acknowledged if status == 202 else self.seen.refused).add(batch_id)
        return status

    async def repeat_refused(self) -> None:
        """Resend every refused or unanswered batch until it is acknowledged, for up to `RESEND_LIMIT_S` each."""
        batch_ids = iter(sorted(self.seen.refused))
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ANSWER_LIMIT_S)) as http:
            await asyncio.gather(*(self._resend(http, batch_ids) for _ in range(RESEND_CONNECTIONS)))

    async def _resend(self, http: aiohttp.ClientSession, batch_ids: Iterator[str]) -> None:
        for batch_id in batch_ids:
            deadline = time.monotonic() + RESEND_LIMIT_S
            while (status := await self._post(http, batch_id)) != 202:
                assert time.monotonic() < deadline, f"batch {batch_id} is still refused, with status {status}"
                await asyncio.sleep(PAUSE_S)


@contextlib.contextmanager
def stopped_database(system: Up) -> Generator[None]:
    """Suspend all of PostgreSQL's processes for the duration of the block."""
    (server,) = system.pids("postgres")
    suspended = process_tree([server])
    for pid in suspended:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in suspended:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def resident_mib(system: Up) -> float:
    """Return the resident memory of the largest web process."""
    pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in system.pids("web")]
    return max(pages) * os.sysconf("SC_PAGE_SIZE") / 2**20


async def under_pressure(system: Up, clients: Clients, seconds: float) -> tuple[float, float]:
    """Return the web process's memory in MiB before the database is suspended, and its peak meanwhile."""
    await clients.run(BEFORE_S)
    before = most = resident_mib(system)
    with stopped_database(system):
        sending = asyncio.create_task(clients.run(seconds))
        while not sending.done():
            await asyncio.wait({sending}, timeout=0.25)
            most = max(most, resident_mib(system))
    return before, most


def stored_counts(database_url: str) -> Counter[int]:
    """Count the stored metric rows and this benchmark's batch ids."""
    with psycopg.connect(database_url) as connection:
        rows = connection.execute("SELECT count(*) FROM usability_metrics").fetchone()[0]
        batches = connection.execute(
            "SELECT count(*) FROM usability_ingestbatch WHERE batch_id LIKE 'pressure-%'"
        ).fetchone()[0]
    return Counter(rows=rows, batches=batches)


def main(seconds: float) -> None:
    with running_system(FRUSTRATION_DETECTION_ENABLED="false") as (system, demo):
        clients = Clients(system.url, demo["keys"]["metrics"], CONNECTIONS)
        at_first = stored_counts(system.run_file()["database_url"])
        before, most = asyncio.run(under_pressure(system, clients, seconds))
        answers = dict(clients.seen.answers)
        asyncio.run(clients.repeat_refused())
        found = stored_counts(system.run_file()["database_url"]) - at_first
        everything = clients.seen.acknowledged | clients.seen.refused
        assert found["batches"] == len(everything), "an acknowledged batch is missing"
        assert found["rows"] == BATCH * len(everything), "a batch was stored twice or only in part"
    given = {"connections": CONNECTIONS, "seconds": seconds, "answers": answers}
    report(BENCH, "memory of web before", [before], "MiB")
    report(BENCH, "growth while the database stands", [most - before], "MiB", goal=GROWTH_GOAL_MIB, **given)
    report(BENCH, "longest wait for an answer", [clients.seen.longest_s], "s")
    report(BENCH, "503 without Retry-After", [clients.seen.without_retry_after], "answers", goal=0)
    report(BENCH, "batches stored once of those sent", [found["batches"] / len(everything)], "share", goal=1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    main(parser.parse_args().seconds)
