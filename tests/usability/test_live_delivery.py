"""End to end with real processes: an app posts metrics, a worker detects, and a teacher's socket alerts.

The web process and the workers run as in production, on the tests' database and Redis.
"""

import json
import os
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import urllib3
from django.core.management import call_command
from websockets.sync.client import connect

from tests.cluster import test_database_url
from tests.detection.test_evaluation import OURS, SHARED, first_lines, plain_groups
from tests.polling import eventually
from tests.running import free_port

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ROOT = Path(__file__).resolve().parents[2]
START_S = 60
# Far above the promised latency, because the machine may be busy. The benchmark measures the promise.
ARRIVES_S = 20
HOLD_S = 25
APP = "fractions-lab"


class Processes:
    """Web and worker processes on the test database, all of which are killed at the end of the test."""

    def __init__(self, folder: Path) -> None:
        from django.conf import settings

        self.folder = folder
        self.running: list[subprocess.Popen[bytes]] = []
        self.environment = os.environ | {
            "DATABASE_URL": test_database_url(),
            "REDIS_URL": settings.GAIA.redis_url,
        }

    def start(self, *command: str, **environment: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{len(self.running)}.log").open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, *command],
                cwd=ROOT,
                env=self.environment | environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.running.append(process)
        return process

    def worker(self, name: str, **environment: str) -> subprocess.Popen[bytes]:
        return self.start("manage.py", "usability_worker", f"--name={name}", **environment)

    def web(self) -> str:
        port = free_port()
        self.start("manage.py", "web", "--host", "127.0.0.1", "--port", str(port))
        url = f"http://127.0.0.1:{port}"
        eventually(lambda: is_up(url), "web", START_S, self.said())
        return url

    def said(self) -> list[str]:
        return [path.read_text(errors="replace")[-3000:] for path in sorted(self.folder.glob("*.log"))]

    def end(self) -> None:
        for process in self.running:
            if process.poll() is None:
                process.kill()
        for process in self.running:
            process.wait(timeout=10)


def is_up(url: str) -> bool:
    try:
        return urllib3.request("GET", f"{url}/healthz", timeout=2, retries=False).status == 200
    except urllib3.exceptions.HTTPError:
        return False


@pytest.fixture
def processes(committed: None, tmp_path: Path) -> Iterator[Processes]:
    started = Processes(tmp_path)
    yield started
    started.end()


@pytest.fixture
def keys(room: Any, alice: Any, secret_of: Callable[..., str]) -> dict[str, str]:
    from gaia_site.keys import issue_key

    writer = issue_key(name="lab", owner=alice, scopes=["metrics:write"], app_name=APP)[1]
    return {"teacher": secret_of(alice, "teacher"), "app": writer}


def post(url: str, key: str, *metrics: dict[str, Any]) -> None:
    body = {"batch_id": uuid.uuid4().hex, "metrics": list(metrics)}
    answer = urllib3.request(
        "POST",
        f"{url}/api/v1/usability/metrics",
        json=body,
        headers={"Authorization": f"Bearer {key}"},
        timeout=10,
        retries=False,
    )
    assert answer.status == 202, answer.data
    assert answer.json()["rejected"] == []


def metric(student_id: str, metric_type: str, value: float = 1, **metadata: Any) -> dict[str, Any]:
    found = {"student_id": student_id, "app_name": APP, "metric_type": metric_type, "metric_value": value}
    return found | ({"metadata": metadata} if metadata else {})


def socket_of(url: str, room: Any, key: str, after: int | None = None) -> Any:
    query = "" if after is None else f"?after={after}"
    return connect(
        f"{url.replace('http', 'ws')}/ws/classrooms/{room.pk}/{query}",
        additional_headers={"Authorization": f"Bearer {key}"},
        open_timeout=10,
    )


def next_alert(socket: Any, student_id: str) -> dict[str, Any]:
    """Return the next alert message about this student."""
    deadline = time.monotonic() + ARRIVES_S
    while True:
        message = json.loads(socket.recv(timeout=max(0.0, deadline - time.monotonic())))
        if message["type"].startswith("alert") and message["alert"]["student_id"] == student_id:
            return message


def holders() -> dict[str, int]:
    """Return the number of partitions that each worker holds."""
    from django.utils import timezone

    from usability.models import StreamPartition

    rows = StreamPartition.objects.filter(until__gt=timezone.now()).values_list("owner", flat=True)
    return {name: list(rows).count(name) for name in set(rows)}


def test_a_worker_killed_mid_traffic_is_replaced_and_nothing_is_lost_or_doubled(processes, room, keys):
    from usability.models import FrustrationEvent, TeacherDashboardAlert

    url = processes.web()
    first = processes.worker("first")
    eventually(lambda: holders().get("first") == 16, "the first worker", START_S, processes.said())

    with socket_of(url, room, keys["teacher"]) as socket:
        assert json.loads(socket.recv(timeout=10))["type"] == "hello"
        post(url, keys["app"], metric("p0", "help_request", item="1"))
        told = next_alert(socket, "p0")
        assert (told["type"], told["alert"]["kind"]) == ("alert", "help")
        cursor = told["cursor"]
        processes.worker("second")
        eventually(lambda: len(holders()) == 2, "both to share", START_S, processes.said())
        for student_id in ("p1", "p2"):
            post(url, keys["app"], metric(student_id, "help_request", item="2"))
        os.kill(first.pid, signal.SIGKILL)
        for student_id in ("p3", "p4", "p5"):
            post(url, keys["app"], metric(student_id, "help_request", item="3"))
        eventually(lambda: holders() == {"second": 16}, "the second to take over", START_S, processes.said())
        eventually(
            lambda: TeacherDashboardAlert.objects.filter(alert_type="help").count() == 6,
            "all six alerts",
            ARRIVES_S,
            processes.said(),
        )
    with socket_of(url, room, keys["teacher"], after=cursor) as socket:
        assert json.loads(socket.recv(timeout=10))["cursor"] == cursor
        told = [json.loads(socket.recv(timeout=10))["alert"]["student_id"] for _ in range(5)]

    assert sorted(told) == ["p1", "p2", "p3", "p4", "p5"]
    assert FrustrationEvent.objects.filter(event_type="help").count() == 6


def fails_in_the_end(marks: list[bool]) -> bool:
    """Return whether the answers end in an accuracy signal, computed independently of the detectors.

    That is so if the last three are wrong, or from when at most three of the last ten are right until five
    are.
    """
    known, is_low = [True] * 10 + marks, False
    for end in range(11, len(known) + 1):
        right = sum(known[end - 10 : end])
        is_low = right < 5 if is_low else right <= 3 and not known[end - 1]
    return is_low or (len(marks) >= 3 and not any(marks[-3:]))


def spins_in_the_end(skills: list[str], marks: list[bool]) -> bool:
    """Return whether the last answer's skill has ten or more tries and never three right in a row."""
    own = "".join(
        "+" if mark else "-" for skill, mark in zip(skills, marks, strict=True) if skill == skills[-1]
    )
    return len(own) >= 10 and "+++" not in own


def test_replayed_recording_gives_the_metrics_and_alerts_of_a_reference_model(
    processes, room, keys, tmp_path
):
    from usability.models import FrustrationEvent, TeacherDashboardAlert, UsabilityMetric

    recording = SHARED if SHARED.exists() else OURS
    lines = first_lines(recording, 4 * 6)
    slice_path = tmp_path / "slice.txt"
    slice_path.write_text("\n".join(",".join(line.split(",")[:12]) for line in lines) + "\n")
    played = {f"p{at}": group[1:] for at, group in enumerate(plain_groups(slice_path, 6))}
    failing = {pupil for pupil, (_, marks) in played.items() if fails_in_the_end(marks)}
    spinning = {pupil for pupil, (skills, marks) in played.items() if spins_in_the_end(skills, marks)}
    assert failing
    assert spinning
    url = processes.web()
    processes.worker("one")

    call_command(
        "replay_metrics",
        slice_path,
        *("--speed", "400", "--app", APP, "--class", str(room.pk), "--url", url, "--key", keys["app"]),
    )

    for pupil, (skills, marks) in played.items():
        rows = UsabilityMetric.objects.filter(student_id=pupil).order_by("timestamp")
        assert [(row.metadata["skill"], row.metric_value == 1) for row in rows] == [
            (f"skill-{skill}", mark) for skill, mark in zip(skills, marks, strict=True)
        ]
    alerts = TeacherDashboardAlert.objects.filter(alert_type="accuracy")
    signals = FrustrationEvent.objects.filter(details__findings__contains=[{"detector": "wheel_spinning"}])
    eventually(
        lambda: alerts.count() >= len(failing) and signals.count() >= len(spinning),
        "the alerts",
        HOLD_S + ARRIVES_S,
        processes.said(),
    )
    assert sorted(alerts.values_list("student_id", flat=True)) == sorted(failing)
    assert sorted(signals.values_list("student_id", flat=True)) == sorted(spinning)
