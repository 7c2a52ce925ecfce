"""The demo's traffic, all through the public API: agents running tasks, and a simulated class."""

import itertools
import sys
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import structlog
import urllib3

from coordination.agent.gaia_agent import StateFile
from gaia_site.demo.run_task import ROOT, TASK_TYPES
from gaia_site.demo.setting import APP_NAME
from gaia_site.demo.workload import LessonPlan, lesson_plans
from gaia_site.embedded.supervisor import Part, Supervisor
from usability.simulator import ClassSimulator

AGENTS = 8
AGENT = ROOT / "coordination" / "agent" / "gaia_agent.py"
TASK_SCRIPT = ROOT / "gaia_site" / "demo" / "run_task.py"

LESSON_EVERY_S = 20.0
"""A lesson has at most 17 tasks, so this gives about 50 a minute."""
METRICS_EVERY_S = 2.0
METRICS_PER_BATCH = 2_000
BATCHES_WAITING = 300
"""Batches buffered while the site is unavailable (ten minutes' worth); beyond that the oldest are dropped."""
STRUGGLES_PER_LESSON = 14
ALREADY_AT_WORK_MS = 360_000
"""How far into its lesson the class starts, so that the first struggle is old enough to raise an alert."""
REQUEST_TIMEOUT_S = 10.0
DRAIN_S = 3
"""How long an agent may take to finish its task when the demo stops. No task takes longer."""

log = structlog.get_logger("gaia.demo")


def wall_clock_ms() -> int:
    """Return the wall clock time in whole milliseconds."""
    return round(time.time() * 1000)


class Refused(Exception):
    """The API answered with an error; its status and body are in the message."""


class Api:
    """A client for this site's public API, with one key."""

    def __init__(self, url: str, key: str) -> None:
        self._url = f"{url}/api/v1/"
        self._headers = {"Authorization": f"Bearer {key}"}
        self._pool = urllib3.PoolManager(
            timeout=urllib3.Timeout(total=REQUEST_TIMEOUT_S), retries=False, maxsize=2
        )

    def post(self, path: str, body: Any, *, idempotency_key: str = "") -> Any:
        """POST `body` and return the response's JSON. Raises Refused or urllib3's HTTPError.

        A retry is safe if it has the same `idempotency_key`.
        """
        return self.request("POST", path, body, idempotency_key=idempotency_key)

    def request(self, method: str, path: str, body: Any = None, *, idempotency_key: str = "") -> Any:
        """Like `post`, for any method."""
        headers = self._headers | ({"Idempotency-Key": idempotency_key} if idempotency_key else {})
        answer = self._pool.request(method, self._url + path, json=body, headers=headers)
        if answer.status >= 400:
            raise Refused(f"{path}: {answer.status} {answer.data[:300]!r}")
        return answer.json()


class Repeating:
    """A periodic action. If a request fails, the error is logged and the action runs again when next due."""

    def __init__(self, name: str, every_s: float, action: Callable[[], None]) -> None:
        self._name, self._every_s, self._action = name, every_s, action
        self._due = 0.0

    def step(self, now: float) -> bool:
        """Run the action if it is due, and return whether it was."""
        if now < self._due:
            return False
        self._due = now + self._every_s
        try:
            self._action()
        except (Refused, urllib3.exceptions.HTTPError) as error:
            log.warning("demo_waits", activity=self._name, reason=str(error)[:300])
        return True


class TaskProducer:
    """An endless source of lessons for the agents."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._lessons: Iterator[LessonPlan] = itertools.chain.from_iterable(
            iter(lambda: list(lesson_plans()), [])
        )

    def enqueue_lesson(self) -> None:
        """Enqueue the next lesson and its tasks. Raises Refused and urllib3's HTTPError."""
        plan, key = next(self._lessons), f"demo-{uuid.uuid4()}"
        lesson_id = self._api.post("lessons", plan.lesson, idempotency_key=key)["id"]
        lines = self._api.post("tasks", plan.tasks(lesson_id), idempotency_key=f"{key}-tasks")
        task_ids = [line["id"] for line in lines if "id" in line]
        self._api.post("tasks", plan.survey(lesson_id, task_ids), idempotency_key=f"{key}-survey")


class SimulatedClass:
    """The simulated students' apps, which send a batch every two seconds and retry until it is acknowledged.

    The time before `ended_ms`, when the last run ended, is not simulated again, or students would have done
    two things at once. After a long pause, such as a suspended laptop, the class restarts instead of catching
    up: one night would be a million metrics.
    """

    def __init__(self, api: Api, student_ids: list[str], *, now_ms: int, ended_ms: int = 0) -> None:
        self._api, self._student_ids = api, student_ids
        self._played_ms = now_ms
        self._simulator = self._new_simulator(now_ms, ended_ms)
        self._waiting: deque[dict[str, Any]] = deque(maxlen=BATCHES_WAITING)

    def _new_simulator(self, now_ms: int, ended_ms: int) -> ClassSimulator:
        return ClassSimulator(
            self._student_ids,
            seed=now_ms // 1000,
            start_ms=min(now_ms, max(ended_ms, now_ms - ALREADY_AT_WORK_MS)),
            app_name=APP_NAME,
            struggles=STRUGGLES_PER_LESSON,
        )

    def send(self) -> None:
        """Send the metrics generated since the last call. Raises Refused and urllib3's HTTPError."""
        now_ms = wall_clock_ms()
        if now_ms - self._played_ms > ALREADY_AT_WORK_MS:
            self._simulator = self._new_simulator(now_ms, self._played_ms)
        self._played_ms = now_ms
        # Sort by student. In time order, the first batch of a backlog would make every student look idle
        # until the last batch arrived.
        metrics = sorted(self._simulator.until(now_ms), key=lambda metric: metric["student_id"])
        for start in range(0, len(metrics), METRICS_PER_BATCH):
            chunk = metrics[start : start + METRICS_PER_BATCH]
            self._waiting.append({"batch_id": str(uuid.uuid4()), "metrics": chunk})
        while self._waiting:
            batch = self._waiting[0] | {"sent_at": datetime.now(UTC).isoformat().replace("+00:00", "Z")}
            # `batch_id` makes a retry safe. With an Idempotency-Key it would be rejected, because `sent_at`
            # changes.
            self._api.post("usability/metrics", batch)
            self._waiting.popleft()


def _session_name(number: int) -> str:
    return f"demo/agent-{number}"


def agent(number: int, *, url: str, key: str, environment: dict[str, str]) -> Part:
    """Return the process of one agent: the standard client, running `run_task.py` for each task.

    It claims only demo tasks, to leave alone the tasks of anyone trying out the system. It gets only
    `environment`, the URL and its key, and none of the servers' secrets.
    """
    name = f"agent-{number}"
    command = (
        *(sys.executable, str(AGENT), "run", "--name", _session_name(number), "--drain-s", str(DRAIN_S)),
        *(word for task_type in TASK_TYPES for word in ("--task-type", task_type)),
        *("--", sys.executable, str(TASK_SCRIPT)),
    )
    return Part(name, "agent", command, environment | {"GAIA_URL": url, "GAIA_KEY": key}, cwd=str(ROOT))


def start_agents(content: dict[str, Any], supervisor: Supervisor, environment: dict[str, str]) -> None:
    """Start the agents under `supervisor`. `content` is the content of demo.json."""
    try:
        end_old_sessions(content, Path(environment["GAIA_STATE_DIR"]))
    except (Refused, urllib3.exceptions.HTTPError) as error:
        log.warning("demo_sessions_not_ended", reason=str(error)[:300])
    for number in range(1, AGENTS + 1):
        supervisor.start(
            agent(number, url=content["url"], key=content["keys"]["agent"], environment=environment)
        )


def end_old_sessions(content: dict[str, Any], state_folder: Path) -> None:
    """End the sessions that hold the agents' names, as those in a restored backup do. Raises like `Api.post`.

    An agent exits if its name is taken at its start. Asking for each name instead of reading the list would log
    a 404 for each on a new system.
    """
    url = content["url"]
    api = Api(url, content["keys"]["admin"])
    names = map(_session_name, range(1, AGENTS + 1))
    # A name that is kept alive belongs to a demo that is still running.
    unused = {name for name in names if not StateFile(state_folder, url, name).is_kept_alive}
    query = "consistency=linearizable"
    while query:
        page = api.request("GET", f"sessions?{query}")
        for session in page["results"]:
            if session["session_name"] in unused and session["status"] != "offline":
                api.request("DELETE", f"sessions/{session['session_name']}")
        query = urlsplit(page["next"] or "").query


def run(
    content: dict[str, Any], supervisor: Supervisor, environment: dict[str, str], *, ended_ms: int
) -> None:
    """Run the agents and the class until the supervisor is asked to stop.

    `content` is the content of demo.json, and `ended_ms` is when the last run ended. Raises PartFailed if an
    agent keeps dying.
    """
    url, keys = content["url"], content["keys"]
    start_agents(content, supervisor, environment)
    producer = TaskProducer(Api(url, keys["agent"]))
    lesson = SimulatedClass(
        Api(url, keys["metrics"]), content["student_ids"], now_ms=wall_clock_ms(), ended_ms=ended_ms
    )
    activities = (
        Repeating("class", METRICS_EVERY_S, lesson.send),
        Repeating("tasks", LESSON_EVERY_S, producer.enqueue_lesson),
    )
    while not supervisor.must_stop:
        for activity in activities:
            activity.step(time.monotonic())
        supervisor.step(0.25)
