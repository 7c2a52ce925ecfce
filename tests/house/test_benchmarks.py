"""A check that every benchmark still imports. They are run only by hand, so breakage would go unnoticed."""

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


def test_every_benchmark_can_be_imported() -> None:
    names = [
        f"bench.{path.stem}" for path in sorted((ROOT / "bench").glob("*.py")) if path.stem != "__main__"
    ]
    without_settings = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}

    loaded = subprocess.run(
        [sys.executable, "-c", f"import {', '.join(names)}"],
        cwd=ROOT,
        env=without_settings,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert loaded.returncode == 0, loaded.stderr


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
