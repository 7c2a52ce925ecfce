"""Sustained ingest through `POST usability/metrics` in batches of 500, checked against the table.

Goals: 100,000 metrics/s for 60 s on two cores (`--seconds 60`), and a single metric accepted in 2 ms (p99)
under light load. The client, the web processes and PostgreSQL share the machine.

Each run measures a system with one web process, a system with two, and then the limit of the table itself:
similar rows written by plain COPY into the first system's indexed table, 5,000 rows per commit, sorted by
student, over one connection and over two. Goals: HTTP reaches 0.7 of the COPY rate over one connection and
0.45 of the rate over two. The disk's sync time is reported too, as the lower bound for a single metric's
latency.

These systems publish metrics to the detection stream but run no detection worker. A last system has
everything enabled and the students enrolled in classes, and its worker folds as much as it can.

Run: python -m bench.ingest [--seconds 12] [--runs 3]
"""

import argparse
import asyncio
import json
import os
import random
import statistics
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import psycopg

from bench.connection import Connection
from bench.figures import percentile, report
from bench.idle import cpu_s_by_role
from bench.school import PUPILS_A_CLASS, new_classes
from bench.system import running_system
from tests.running import Up
from usability.ingest.copy import COPY_STATEMENT, Encoder, copy_data, ids_from
from usability.ingest.decode import Decoded, Metadata, Metric

BENCH = "ingest"
APP = "fractions-lab"
METRICS = "/api/v1/usability/metrics"
BATCH = 500
COMMIT_ROWS = 5_000
CONNECTIONS = 32
STUDENTS = 3_000
BODIES = 64
SINGLES = 1_500
SYNCS = 300
WARM_UP_S = 3.0
RAW_S = 4.0
RAW_COMMITS = 10
RAW_RATE = 300_000
"""Rows to pre-encode per second of plain COPY. A faster run ends early."""
TYPES = ("keypress", "backspace", "mouse_movement", "answer", "hesitation")


def random_batch(rng: random.Random) -> list[Metric]:
    """Return a batch like that of a busy app server: many students, and metadata on every other metric."""
    batch = []
    for number in range(BATCH):
        student = rng.randrange(STUDENTS)
        details = Metadata(item=f"item-{number % 50}", skill="fractions", seq=number) if number % 2 else None
        batch.append(
            Metric(f"stu-{student + 1}", APP, rng.choice(TYPES), 1.0, None, f"sitting-{student:05}", details)
        )
    return batch


def as_json(batch: list[Metric]) -> bytes:
    """Encode `batch` as the JSON list of a request body, with a timestamp on every metric."""
    return json.dumps(
        [{name: value for name, value in as_dict(one).items() if value is not None} for one in batch]
    ).encode()


def as_dict(metric: Metric) -> dict[str, object]:
    fields: dict[str, object] = {name: getattr(metric, name) for name in metric.__struct_fields__}
    fields["timestamp"] = time.strftime("%Y-%m-%dT%H:%M:%S.123Z", time.gmtime())
    if metric.metadata is not None:
        fields["metadata"] = {
            "item": metric.metadata.item,
            "skill": metric.metadata.skill,
            "seq": metric.metadata.seq,
        }
    return fields


class Load:
    """A load generator that posts batches over several connections, each batch with a unique id."""

    def __init__(self, url: str, key: str) -> None:
        self._url, self._key = url, key
        self._bodies: list[bytes] = []
        self.accepted = 0
        self.refused = 0
        self.latencies_ms: list[float] = []

    async def run(self, seconds: float) -> float:
        """Send for `seconds` and return metrics accepted per second. All are timestamped at the start."""
        rng = random.Random(7)
        self._bodies = [as_json(random_batch(rng)) for _ in range(BODIES)]
        self.accepted, self.refused, self.latencies_ms = 0, 0, []
        begun = time.perf_counter()
        await asyncio.gather(*(self._send(number, begun + seconds) for number in range(CONNECTIONS)))
        return self.accepted / (time.perf_counter() - begun)

    async def _send(self, number: int, end_s: float) -> None:
        connection = await Connection(self._url, self._key).open()
        turn = number
        while (now := time.perf_counter()) < end_s:
            turn += CONNECTIONS
            name = f"{number}-{turn}-{time.time_ns()}".encode()
            body = b'{"batch_id":"' + name + b'","metrics":' + self._bodies[turn % BODIES] + b"}"
            status, answer = await connection.post(METRICS, body)
            if status == 202:
                self.accepted += json.loads(answer)["accepted"]
                self.latencies_ms.append((time.perf_counter() - now) * 1000)
            else:
                self.refused += 1
                await asyncio.sleep(0.1)


async def single_latencies_ms(url: str, key: str) -> list[float]:
    """Return the latencies in ms of sequential requests with one metric each."""
    connection = await Connection(url, key).open()
    (body,) = (as_json(random_batch(random.Random(n))[:1])[1:-1] for n in (1,))
    took = []
    for _ in range(SINGLES):
        begun = time.perf_counter()
        status, _ = await connection.post(METRICS, body)
        assert status == 202
        took.append((time.perf_counter() - begun) * 1000)
    return took


def sync_times_ms(folder: Path) -> list[float]:
    """Return samples of the time in ms that the disk takes to sync one page."""
    took = []
    with (folder / "sync").open("wb", buffering=0) as file:
        for _ in range(SYNCS):
            file.write(bytes(8192))
            begun = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append((time.perf_counter() - begun) * 1000)
    return took


def random_commit(rng: random.Random) -> list[Metric]:
    return [one for _ in range(COMMIT_ROWS // BATCH) for one in random_batch(rng)]


def as_copy_data(encoder: Encoder, metrics: list[Metric]) -> bytes:
    """Return the input for COPY_STATEMENT, with new ids and the present time."""
    now_us = time.time_ns() // 1000
    decoded = Decoded(metrics, [one.sitting for one in metrics], [now_us] * len(metrics))
    return copy_data([encoder.encode(decoded, ids_from(now_us, len(metrics)), now_us)])


def raw_copy(database_url: str, seconds: float, connections: int) -> float:
    """Return rows per second for plain COPY of pre-encoded data. Stops early if the data runs out."""
    rng = random.Random(7)
    encoder = Encoder(lambda *_: None)
    known = [random_commit(rng) for _ in range(RAW_COMMITS)]
    count = int(seconds * RAW_RATE / COMMIT_ROWS)
    prepared = [as_copy_data(encoder, known[number % RAW_COMMITS]) for number in range(count)]
    begun = time.perf_counter()

    def write() -> None:
        with psycopg.connect(database_url, autocommit=True) as connection:
            while prepared and time.perf_counter() < begun + seconds:
                wire = prepared.pop()
                with connection.cursor() as cursor, cursor.copy(COPY_STATEMENT) as copy:
                    copy.write(wire)

    writers = [threading.Thread(target=write) for _ in range(connections)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    return (count - len(prepared)) * COMMIT_ROWS / (time.perf_counter() - begun)


def rows_in(database_url: str) -> int:
    with psycopg.connect(database_url) as connection:
        return connection.execute("SELECT count(*) FROM usability_metrics").fetchone()[0]


class MeasuredSystem:
    """The load on one running system, and the results of each run."""

    def __init__(self, system: Up, key: str) -> None:
        self.system = system
        self.database_url = system.run_file()["database_url"]
        self._load = Load(system.url, key)
        self.rates: list[float] = []
        self.p50: list[float] = []
        self.p99: list[float] = []
        self.spent_us: dict[str, list[float]] = {"web": [], "postgres": [], "redis": [], "client": []}
        asyncio.run(self._load.run(WARM_UP_S))

    def sustain(self, seconds: float) -> None:
        """Do one run, and assert that every acknowledged metric is in the table."""
        load, before = self._load, rows_in(self.database_url)
        cpu_before = self._cpu_s()
        self.rates.append(asyncio.run(load.run(seconds)))
        for role, used in self._cpu_s().items():
            self.spent_us[role].append((used - cpu_before[role]) / load.accepted * 1e6)
        assert load.refused == 0, f"{load.refused} requests were refused"
        assert rows_in(self.database_url) - before == load.accepted, (
            "the rows stored do not match the metrics acknowledged"
        )
        self.p50.append(percentile(load.latencies_ms, 0.5))
        self.p99.append(percentile(load.latencies_ms, 0.99))

    def _cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds that each kind of process has used so far."""
        return cpu_s_by_role(self.system, ("web", "postgres", "redis"))

    def show(self, **given: object) -> None:
        """Print the rate, the CPU time per metric and the batch latency."""
        report(BENCH, "metrics stored through HTTP", self.rates, "1/s", goal=100_000, **given)
        spent = {role: round(statistics.median(used), 2) for role, used in self.spent_us.items()}
        all_us = [sum(used) for used in zip(*self.spent_us.values(), strict=True)]
        report(BENCH, "CPU for a metric", all_us, "us", of=spent, **given)
        report(BENCH, "batch latency p50", self.p50, "ms", **given)
        report(BENCH, "batch latency p99", self.p99, "ms", **given)


def main(seconds: float, runs: int) -> None:
    raw: dict[int, list[float]] = {1: [], 2: []}
    single: list[list[float]] = []
    disk: list[list[float]] = []
    with ExitStack() as running:
        systems = [
            running.enter_context(
                running_system(FRUSTRATION_DETECTION_ENABLED="false", WEB_PROCESSES=str(count))
            )
            for count in (1, 2)
        ]
        one, two = (MeasuredSystem(system, demo["keys"]["metrics"]) for system, demo in systems)
        # Single metrics come first, because light load also means that PostgreSQL has nothing left to flush
        # or vacuum.
        for _ in range(runs):
            disk.append(sync_times_ms(one.system.data))
            single.append(asyncio.run(single_latencies_ms(one.system.url, systems[0][1]["keys"]["metrics"])))
        for _ in range(runs):
            one.sustain(seconds)
            two.sustain(seconds)
            for connections, rates in raw.items():
                rates.append(raw_copy(one.database_url, min(seconds, RAW_S), connections))
    with running_system() as (system, demo):
        new_classes(system.run_file()["database_url"], STUDENTS // PUPILS_A_CLASS)
        with_all = MeasuredSystem(system, demo["keys"]["metrics"])
        for _ in range(runs):
            with_all.sustain(seconds)
    given = {"batch": BATCH, "connections": CONNECTIONS, "seconds": seconds}
    for web, measured in ((1, one), (2, two)):
        measured.show(web_processes=web, **given)
        for connections, goal in ((1, 0.7), (2, 0.45)):
            ratios = [rate / alone for rate, alone in zip(measured.rates, raw[connections], strict=True)]
            more = {"copy_connections": connections, "web_processes": web}
            report(BENCH, "through HTTP over COPY alone", ratios, "ratio", goal=goal, **more)
    with_all.show(web_processes=1, everything_on=True, **given)
    for connections, alone in raw.items():
        report(BENCH, "rows by COPY alone", alone, "1/s", connections=connections, commit_rows=COMMIT_ROWS)
    for name, took, limit in (("one metric accepted", single, {"goal": 2}), ("sync of the disk", disk, {})):
        report(BENCH, f"{name} p50", [percentile(one_run, 0.5) for one_run in took], "ms")
        report(BENCH, f"{name} p99", [percentile(one_run, 0.99) for one_run in took], "ms", **limit)
    report(BENCH, "load average at the end", [os.getloadavg()[0]], "processes")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=12)
    parser.add_argument("--runs", type=int, default=3)
    given = parser.parse_args()
    main(given.seconds, given.runs)
