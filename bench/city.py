"""Latency from a help request to the teacher's WebSocket, with forty classes working at once.

1,200 simulated students run at triple speed, so each sends three times the rate measured in real classrooms.
Each app sends a batch every five seconds, one detection worker reads everything, and every class has a
teacher's socket open. Once a second, a student who has not asked before requests help. Latency runs from just
before that request is sent until the message about the student arrives. Goal: p99 under 2 s for ten minutes.

Three more latencies show how everything else fares. One runs until any batch is accepted. Two run until the message
about a struggle: from when it meets its rule ("detected"), which includes the app's batching, and from when its
evidence has also arrived ("received"). Both include any time that detection waits for reordered metrics.

With --pages, everyone behaves like a browser. Each student has a session token and a connection and, like
gaia.js, sends every two seconds and polls the status of a help request (here for a minute). Teachers are
signed in and refresh the class view (the "picture") as static/portal/live.js does. The socket message then
includes the rendered alert card, and a second latency runs until a full picture, with seats and counts,
arrives that is at least as recent as the card.

With --in-use, students belong to six classes, teachers have begun lessons, and detector profiles are stored
(see `bench.school`).

With --history N, each class has N alerts from the past school year.

With --all-wrong N, the app marks every answer wrong in N classes.

With --returning N, N classes were offline until the run begins and first send a five-minute backlog.

With --database-url, the system uses that empty database and leaves its rows there. Use it to measure TimescaleDB.

Run: python -m bench.city [--seconds 600] [--pages] [--in-use] [--history 0] [--all-wrong 0] [--returning 0]
[--database-url URL]
"""

import argparse
import asyncio
import datetime as dt
import json
import os
import random
import re
import time
import uuid
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import chain
from typing import Any

import aiohttp
import msgspec

from bench.connection import Connection
from bench.figures import percentile, report
from bench.idle import cpu_s_by_role, stolen_s
from bench.ingest import METRICS
from bench.school import PUPILS_A_CLASS, add_history, marked_wrong, new_classes
from bench.system import running_system
from gaia_site.runtime import raise_open_file_limit, tune_gc
from tests.running import Up
from usability.querysets import moment_of
from usability.simulator import ClassSimulator

CLASSES = 40
SPEED = 3.0
BATCH_EVERY_S = 5.0
ALREADY_AT_WORK_S = 300
APP = "simulated-maths"
TIMEOUT = aiohttp.ClientTimeout(total=30)
NOTIFY_TIMEOUT_S = 30.0
WAITS_FOR_HELP_S = 60.0
RETRY_FOR_S = 120.0
# These mirror gaia.js.
SDK_BATCH_EVERY_S = 2.0
SDK_BATCH_ROWS = 50
SDK_VERSION = "1.1.0"
SDK_RETRY_S = (2.0, 4.0)
# These mirror static/portal/live.js.
GATHER_S = 0.02
HINT_S = 1.0
POLL_S = 5.0
QUIET_S = 15.0
DEFER_MAX_S = 30.0
CURSOR = re.compile(r'data-cursor="(\d+)"')

type Metric = dict[str, Any]


class Stopwatch:
    """A timer per student, from the help request until the teacher is notified."""

    def __init__(self) -> None:
        self._running: dict[str, tuple[float, asyncio.Future[None]]] = {}
        self.took: dict[str, float] = {}

    def start(self, student_id: str) -> asyncio.Future[None]:
        """Start the student's timer and return a future that completes when it is stopped."""
        stopped = asyncio.get_running_loop().create_future()
        self._running[student_id] = time.perf_counter(), stopped
        return stopped

    def stop(self, student_id: str) -> None:
        if student_id in self._running:
            started, stopped = self._running.pop(student_id)
            self.took[student_id] = time.perf_counter() - started
            stopped.set_result(None)


class Page:
    """The refresh schedule of a teacher's live page, driven by the socket messages it receives."""

    def __init__(self, classroom_id: str) -> None:
        self.classroom_id = classroom_id
        self.is_open = asyncio.Event()
        # Students whose help request is not in a picture yet, each with the cursor of the alert.
        self.hands: dict[str, int] = {}
        self._has_alert = asyncio.Event()
        self._due_s = self._asked_s = self._insisted_s = self.drawn_s = 0.0

    def hear(self, message: dict[str, Any]) -> None:
        self.is_open.set()
        if message["type"] == "student" or message.get("reworded"):
            self.ask_soon()
        elif message["type"].startswith("alert"):
            self._has_alert.set()

    def ask_soon(self) -> None:
        self._due_s = self._asked_s + POLL_S

    async def next_asking(self) -> dict[str, str]:
        """Wait until the page would request the next picture, and return the headers for that request."""
        while time.monotonic() < self._due_s and not self._has_alert.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_alert.wait(), 1.0)
        await asyncio.sleep(max(GATHER_S, self._asked_s + HINT_S - time.monotonic()))
        is_owed = self._has_alert.is_set() or self._insisted_s > self.drawn_s
        is_routine = not is_owed and time.monotonic() - self.drawn_s < DEFER_MAX_S
        self._has_alert.clear()
        self._asked_s = time.monotonic()
        self._due_s = self._asked_s + QUIET_S
        if is_routine:
            return {"Prefer": "wait=0"}
        self._insisted_s = self._asked_s
        return {}


class City:
    """The students' apps and the teachers' pages of all classes."""

    def __init__(
        self, http: aiohttp.ClientSession, demo: dict[str, Any], classes: dict[str, list[str]]
    ) -> None:
        self._http = http
        self._url = demo["url"]
        self._metrics_key = demo["keys"]["metrics"]
        self._tokens: dict[str, str] = {}
        self._idle: dict[str, list[Connection]] = {}  # by API key or session token
        self._teacher = {"Authorization": f"Bearer {demo['keys']['teacher']}"}
        self._classes = classes
        self._has_pages = False
        self.all_wrong = self.returning = 0
        self._backlogs: dict[int, list[Metric]] = {}  # offline backlog, by class number
        # Students who have requested help, including those the simulator made ask.
        self._have_asked: set[str] = set()
        self.caught_up_s = 0.0
        self.on_socket, self.in_picture = Stopwatch(), Stopwatch()
        self.accepted_after_s: list[float] = []
        self.detected_after_s: list[float] = []
        self.detected_after_receipt_s: list[float] = []
        self.stored = self.pictures = self.put_off = 0

    async def sign_in(self, login: dict[str, str]) -> None:
        """Switch from API keys to browser credentials: a teacher's cookie and students' session tokens."""
        url = f"{self._url}/sign-in/"
        async with self._http.get(url) as form:
            token = form.cookies["csrftoken"].value
        async with self._http.post(
            url,
            data=login | {"csrfmiddlewaretoken": token},
            cookies={"csrftoken": token},
            allow_redirects=False,
        ) as answer:
            self._teacher = {"Cookie": f"csrftoken={token}; sessionid={answer.cookies['sessionid'].value}"}
        app = await Connection(self._url, self._metrics_key).open()
        for student_id in chain(*self._classes.values()):
            body = msgspec.json.encode({"student_id": student_id, "app_name": APP})
            _, issued = await app.post("/api/v1/usability/sessions", body)
            self._tokens[student_id] = json.loads(issued)["token"]
        app.close()
        self._has_pages = True

    def lessons(self) -> list[ClassSimulator]:
        """Return a simulator for each class, already `ALREADY_AT_WORK_S` into its lesson."""
        start_ms = round((time.time() - ALREADY_AT_WORK_S) * 1000)
        lessons = [
            ClassSimulator(pupils, seed=number, start_ms=start_ms, app_name=APP, speed=SPEED)
            for number, pupils in enumerate(self._classes.values())
        ]
        self._backlogs = {
            n: one.until(round(time.time() * 1000)) for n, one in enumerate(lessons[: self.returning])
        }
        # Discard the metrics from before the run. The second pass discards those that fell due during the
        # first.
        for lesson in lessons * 2:
            lesson.until(round(time.time() * 1000))
        return lessons

    async def send(self, metrics: list[Metric]) -> bytes:
        """Post one batch, with a batch id and retries as the SDK would, and return the response body."""
        secret = self._tokens.get(metrics[0]["student_id"], self._metrics_key)
        self._have_asked.update(one["student_id"] for one in metrics if one["metric_type"] == "help_request")
        idle = self._idle.setdefault(secret, [])
        connection = idle.pop() if idle else await Connection(self._url, secret).open()
        if self._has_pages:
            metrics[0]["metadata"] = metrics[0].get("metadata", {}) | {"sdk": SDK_VERSION}
        batch_id = f"{int(time.time() / 60)}{uuid.uuid4().hex}"
        body = msgspec.json.encode({"batch_id": batch_id, "metrics": metrics})
        began_s = time.monotonic()
        status, answer = await connection.post(METRICS, body)
        while status in (429, 503) and time.monotonic() - began_s < RETRY_FOR_S:
            self.put_off += 1
            await asyncio.sleep(random.uniform(*SDK_RETRY_S))
            status, answer = await connection.post(METRICS, body)
        assert status == 202, answer
        self.accepted_after_s.append(time.monotonic() - began_s)
        idle.append(connection)
        self.stored += len(metrics)
        return answer

    async def send_in_turn(self, metrics: list[Metric]) -> None:
        """Post one student's metrics sequentially, in batches of the SDK's size."""
        for begin in range(0, len(metrics), SDK_BATCH_ROWS):
            await self.send(metrics[begin : begin + SDK_BATCH_ROWS])

    async def class_at_work(self, number: int, lesson: ClassSimulator, ends: float) -> None:
        """Send one class's metrics until `ends`, each student separately at a random point of the interval.

        A batch holds everything up to the moment at which it is sent. Classes start staggered.
        """
        every_s = SDK_BATCH_EVERY_S if self._has_pages else BATCH_EVERY_S
        await asyncio.sleep(number * BATCH_EVERY_S / CLASSES)
        began = time.monotonic()
        await asyncio.gather(*map(self.send_in_turn, by_pupil(self._backlogs.pop(number, []))))
        self.caught_up_s = max(self.caught_up_s, time.monotonic() - began)
        unsent: dict[str, list[Metric]] = {student_id: [] for student_id in lesson.student_ids}

        async def pupil_at_work(student_id: str) -> None:
            due_s = time.monotonic() + random.uniform(0, every_s)
            while due_s < ends:
                await asyncio.sleep(due_s - time.monotonic())
                for one in lesson.until(round(time.time() * 1000)):
                    unsent[one["student_id"]].append(marked_wrong(one) if number < self.all_wrong else one)
                batch, unsent[student_id] = unsent[student_id], []
                await self.send_in_turn(batch)
                due_s = max(due_s + every_s, time.monotonic())

        await asyncio.gather(*map(pupil_at_work, lesson.student_ids))

    async def watch(self, page: Page) -> None:
        """Read a teacher's socket until cancelled."""
        url = f"{self._url.replace('http', 'ws', 1)}/ws/classrooms/{page.classroom_id}/"
        asked = {"html": "1"} if self._has_pages else {}
        async with self._http.ws_connect(url, params=asked, headers=self._teacher) as socket:
            async for message in socket:
                heard = json.loads(message.data)
                page.hear(heard)
                alert = heard.get("alert")
                if alert and alert["kind"] == "help":
                    self.on_socket.stop(alert["student_id"])
                    page.hands.setdefault(alert["student_id"], heard["cursor"])
                elif heard["type"] == "alert" and "opened_at" in alert["details"]:
                    self.time_struggle(alert["details"])
        raise AssertionError(f"a socket was closed with {socket.close_code}")

    def time_struggle(self, details: dict[str, Any]) -> None:
        """Record the latencies of a new alert."""
        met_s = dt.datetime.fromisoformat(details["opened_at"]).timestamp()
        receipts_s = (moment_of(uuid.UUID(one)).timestamp() for one in details["observations"])
        self.detected_after_s.append(time.time() - met_s)
        self.detected_after_receipt_s.append(time.time() - max([met_s, *receipts_s]))

    async def look(self, page: Page) -> None:
        """Refresh a teacher's page until cancelled."""
        while True:
            url = f"{self._url}/classes/{page.classroom_id}/fragment/"
            headers = self._teacher | await page.next_asking()
            async with self._http.get(url, headers=headers, allow_redirects=False) as answer:
                if answer.status in (204, 503):
                    page.ask_soon()
                    continue
                (shown,) = CURSOR.findall(await answer.text())
            self.pictures += 1
            page.drawn_s = time.monotonic()
            for student_id in [one for one, cursor in page.hands.items() if cursor <= int(shown)]:
                del page.hands[student_id]
                self.in_picture.stop(student_id)

    async def ask_for_help(self, pupils: Iterable[str], ends: float) -> list[asyncio.Future[None]]:
        """Request help for one student per second; return futures that complete as teachers are notified.

        No request waits for the one before, or the slowest moments would have the fewest samples.
        """
        heard = list[asyncio.Future[None]]()
        async with asyncio.TaskGroup() as asking:
            for student_id in pupils:
                if time.monotonic() >= ends:
                    break
                if student_id in self._have_asked:
                    # This student's card is already on the page, so the timer would run until the card's text
                    # is next refreshed.
                    continue
                heard.append(self.on_socket.start(student_id))
                if self._has_pages:
                    heard.append(self.in_picture.start(student_id))
                asking.create_task(self.raise_hand(student_id, ends))
                await asyncio.sleep(1.0)
        return heard

    async def raise_hand(self, student_id: str, ends: float) -> None:
        body = {"student_id": student_id, "app_name": APP, "metric_type": "help_request", "metric_value": 1}
        (request_id,) = json.loads(await self.send([body]))["help_requests"]
        if self._has_pages:
            await self.wait_for_help(student_id, request_id, min(ends, time.monotonic() + WAITS_FOR_HELP_S))

    async def wait_for_help(self, student_id: str, request_id: str, ends: float) -> None:
        """Poll the status of a help request until `ends`, with exponential backoff."""
        url = f"{self._url}/api/v1/usability/help-requests/{request_id}"
        headers = {"Authorization": f"Bearer {self._tokens[student_id]}"}
        pause_s = 1.0
        while time.monotonic() + pause_s < ends:
            await asyncio.sleep(pause_s)
            async with self._http.get(url, headers=headers, raise_for_status=True) as answer:
                await answer.read()
            pause_s = min(1.3 * pause_s, 10.0)

    @asynccontextmanager
    async def watched(self) -> AsyncGenerator[None]:
        """Keep every teacher's page open for the duration of the block."""
        async with asyncio.TaskGroup() as group:
            tasks = []
            for page in map(Page, self._classes):
                tasks.append(group.create_task(self.watch(page)))
                await asyncio.wait_for(page.is_open.wait(), NOTIFY_TIMEOUT_S)
                if self._has_pages:
                    tasks.append(group.create_task(self.look(page)))
            yield
            for task in tasks:
                task.cancel()

    async def run(self, lessons: list[ClassSimulator], seconds: float) -> None:
        """Run all classes for `seconds`, and assert that every help request reaches its teacher."""
        everyone = [student_id for pupils in self._classes.values() for student_id in pupils]
        random.Random(1).shuffle(everyone)
        ends = time.monotonic() + seconds
        at_work = (self.class_at_work(number, lesson, ends) for number, lesson in enumerate(lessons))
        heard, *_ = await asyncio.gather(self.ask_for_help(everyone, ends), *at_work)
        _, missing = await asyncio.wait(heard, timeout=NOTIFY_TIMEOUT_S)
        assert not missing, f"{len(missing)} help requests never reached the teacher"


def by_pupil(metrics: Iterable[Metric]) -> Iterable[list[Metric]]:
    found: dict[str, list[Metric]] = {}
    for metric in metrics:
        found.setdefault(metric["student_id"], []).append(metric)
    return found.values()


async def measure(system: Up, demo: dict[str, Any], options: argparse.Namespace) -> None:
    seconds, has_pages = options.seconds, options.pages
    connector = aiohttp.TCPConnector(limit=0)
    jar = aiohttp.DummyCookieJar()
    async with aiohttp.ClientSession(timeout=TIMEOUT, connector=connector, cookie_jar=jar) as http:
        classes = new_classes(system.run_file()["database_url"], CLASSES, is_in_use=options.in_use)
        if options.history:
            add_history(system.run_file()["database_url"], options.history)
        city = City(http, demo, classes)
        city.all_wrong, city.returning = options.all_wrong, options.returning
        if has_pages:
            await city.sign_in(demo["logins"]["teacher"])
        async with city.watched():
            lessons = await asyncio.to_thread(city.lessons)
            tune_gc()  # The client's GC pauses would otherwise count as latency of the system.
            before = cpu_and_steal_s(system)
            began, city.pictures = time.monotonic(), 0
            await city.run(lessons, seconds)
            lasted_s = time.monotonic() - began
    pupils = list(classes.values())
    returned, stayed = set(chain(*pupils[: city.returning])), set(chain(*pupils[city.returning :]))
    first = "card" if has_pages else "socket"
    for where, stopwatch, who in (
        (first, city.on_socket, stayed),
        ("picture", city.in_picture, stayed),
        (f"{first} in a class that returns", city.on_socket, returned),
    ):
        if took := [took_s for student_id, took_s in stopwatch.took.items() if student_id in who]:
            report_latency(f"receipt to {where}", took)
    if city.detected_after_s:
        report_latency(f"detected struggle to {first}", city.detected_after_s)
        report_latency(f"received struggle to {first}", city.detected_after_receipt_s)
    report_latency("batch accepted", city.accepted_after_s)
    report("city", "metrics stored", [city.stored / seconds], "1/s", pupils=CLASSES * PUPILS_A_CLASS)
    if city.returning:
        report("city", "until all that was kept is stored", [city.caught_up_s], "s")
    report("city", "batches put off", [city.put_off], "batches")
    if has_pages:
        report("city", "pictures", [city.pictures / lasted_s], "1/s")
    for role, after_s in cpu_and_steal_s(system).items():
        report("city", f"processor, {role}", [100 * (after_s - before[role]) / lasted_s], "% of a core")


def report_latency(figure: str, took_s: list[float]) -> None:
    about = {"samples": len(took_s), "worst": round(max(took_s), 2), "load1": round(os.getloadavg()[0], 1)}
    report("city", f"{figure} p50", [percentile(took_s, 0.5)], "s")
    report("city", f"{figure} p99", [percentile(took_s, 0.99)], "s", **about)


def cpu_and_steal_s(system: Up) -> dict[str, float]:
    return cpu_s_by_role(system) | {"kept by the host": stolen_s()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--pages", action="store_true")
    parser.add_argument("--in-use", action="store_true")
    parser.add_argument("--history", type=int, default=0)
    parser.add_argument("--all-wrong", type=int, default=0)
    parser.add_argument("--returning", type=int, default=0)
    parser.add_argument("--database-url", default="")
    options = parser.parse_args()
    raise_open_file_limit()
    with running_system(DATABASE_URL=options.database_url) as (system, demo):
        asyncio.run(measure(system, demo, options))


if __name__ == "__main__":
    main()
