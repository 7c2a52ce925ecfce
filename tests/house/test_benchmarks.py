"""Checks that the benchmarks still work. They are run only by hand, so breakage would go unnoticed."""

import asyncio
import json
import math
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.city import City, Stopwatch
from bench.workers import Notifications, report_waits

ROOT = Path(__file__).resolve().parents[2]


def output_of_python(*arguments: str) -> str:
    without_settings = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        env=without_settings,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_benchmark_can_be_imported() -> None:
    names = [
        f"bench.{path.stem}" for path in sorted((ROOT / "bench").glob("*.py")) if path.stem != "__main__"
    ]

    output_of_python("-c", f"import {', '.join(names)}")


def test_benchmark_that_stubs_a_member_measures_every_stage() -> None:
    """Its stub is not type-checked, so only a run shows that it still fits the node."""
    lines = output_of_python("-c", "from bench import hops; hops.RUNS, hops.CLAIMS = 1, 5; hops.main()")

    measured = {figure["figure"] for figure in map(json.loads, lines.splitlines()) if figure["value"] > 0}
    assert measured >= {"client", "node", "frame", "leader", "follower", "commit"}


async def test_alert_latency_report_counts_only_the_current_round(capsys: pytest.CaptureFixture[str]) -> None:
    city = SimpleNamespace(on_socket=Stopwatch())

    async def asking(student_id: str) -> Notifications:
        heard = city.on_socket.start(student_id)
        city.on_socket.stop(student_id)
        return [heard]

    await report_waits(city, "workers", "at first", asking("alice"))
    await report_waits(city, "workers", "later", asking("bob"))

    assert [json.loads(line)["asked"] for line in capsys.readouterr().out.splitlines()] == [1, 1]


async def test_help_requests_keep_coming_while_an_earlier_one_is_unanswered(monkeypatch) -> None:
    both_sent = asyncio.Barrier(2)

    async def send(_metrics) -> bytes:
        await both_sent.wait()
        return b'{"help_requests": ["id"]}'

    city = City(None, {"url": "", "keys": {"metrics": "", "teacher": ""}}, {})
    monkeypatch.setattr(city, "send", send)

    async with asyncio.timeout(30):
        assert len(await city.ask_for_help(["alice", "bob"], math.inf)) == 2
