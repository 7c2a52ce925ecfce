"""Replaying and importing recorded data: the rows, their timing, repeated runs and what detection finds."""

import asyncio
import dataclasses
import datetime as dt
import gzip
import json
import os
import threading
import time
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import StringIO
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.core.management import CommandError, call_command
from django.db import connection
from django.utils import timezone

from tests.detection.test_evaluation import SHARED, plain_groups
from tests.ingest.senders import app_key, send_batch, stored_rows_of
from tests.plans import UNTIL_A_PLAN_IS_KEPT
from usability import snapshots
from usability.detection import classroom
from usability.detection.classroom import EpisodeOpened
from usability.detection.kinds import SignalFamily
from usability.ingest import direct
from usability.ingest.decode import Rules, validate_values
from usability.ingest.endpoint import Ingest
from usability.ingest.stream import observation_of
from usability.models import Classroom, ClassroomTeacher, Enrollment, School, Student, UsabilityMetric
from usability.policies import to_ms
from usability.recordings.formats import RecordingError
from usability.recordings.importing import _STORED, import_metrics
from usability.recordings.replay import (
    ATTEMPTS_MAX,
    Answer,
    ReplayRefusedError,
    batches,
    load,
    play,
    rfc3339,
    with_students,
)
from usability.selectors.trends import class_hours, trends
from usability.selectors.watch import Baseline, poll_seats
from usability.storage.partitions import drop_expired

OURS = Path(__file__).parent.parent / "data" / "sequences.txt"
T0 = 1_760_000_000_000


@pytest.fixture
def stored(stored: None) -> Iterator[None]:
    """Drop the old partitions that an import creates, because other tests count the expired ones."""
    yield
    drop_expired(dt.datetime.now(tz=dt.UTC).date())


def recording(path: Path = OURS, **options: Any) -> list[Any]:
    return load(path, **{"app_name": "tutor", "every_s": 20.0, "students": None} | options)


def observations(student_ids: list[str]) -> list[Any]:
    return [observation_of(row) for row in stored_rows_of(student_ids)]


# Loading a recording


def test_sequence_file_loads_as_answer_metrics_in_time_order():
    timed = recording()

    assert len(timed) == 14 + 24 + 22 + 10 + 18 + 1
    assert [at_ms for at_ms, _ in timed] == sorted(at_ms for at_ms, _ in timed)
    assert timed[0] == (
        20_000,
        {
            "student_id": "student-0",
            "app_name": "tutor",
            "metric_type": "answer",
            "metric_value": 1,
            "metadata": {"skill": "skill-1", "correct": True, "item": "item-520"},
        },
    )
    assert (
        "item" not in next(metric for _, metric in timed if metric["student_id"] == "student-2")["metadata"]
    )
    assert {metric["student_id"] for _, metric in recording(students=2)} == {"student-0", "student-1"}


def test_two_sequences_with_the_same_index_become_two_students(tmp_path):
    path = tmp_path / "joined.txt"
    path.write_text("0\n\n3,3\n1,1\n" + "0\n\n3\n0\n")

    assert Counter(metric["student_id"] for _, metric in recording(path)) == {
        "student-0": 2,
        "student-0.2": 1,
    }


def test_with_students_reassigns_a_recording_and_drops_surplus_students():
    played = with_students(recording(), ["ann", "ben"])

    assert Counter(metric["student_id"] for _, metric in played) == {"ann": 14, "ben": 24}


@pytest.mark.parametrize("speed", [1.0, 7.0, 1000.0])
def test_playback_starts_now_and_divides_intervals_by_the_speed(speed):
    timed = recording()

    sent_out = [(due, metric) for due, batch in batches(timed, speed=speed, start_ms=T0) for metric in batch]

    assert [metric["timestamp"] for _, metric in sent_out] == [
        rfc3339(T0 + round((at_ms - 20_000) / speed)) for at_ms, _ in timed
    ]
    for due, metric in sent_out:
        happened = dt.datetime.fromisoformat(metric["timestamp"]).timestamp() * 1000
        assert -1 <= due - happened <= 1000


def test_playback_batches_have_at_most_500_metrics():
    timed = [(index, {"student_id": "a"}) for index in range(1200)]

    assert [len(batch) for _, batch in batches(timed, speed=100, start_ms=T0)] == [500, 500, 200]
    assert list(batches([], speed=1, start_ms=T0)) == []


def test_ndjson_recording_is_sorted_by_timestamp(tmp_path):
    path = tmp_path / "metrics.ndjson"
    lines = [{"student_id": "a", "timestamp": rfc3339(T0 + each)} for each in (500, 0, 250)]
    path.write_text("\n".join(map(json.dumps, lines)))

    assert [at_ms - T0 for at_ms, _ in recording(path)] == [0, 250, 500]


def test_ndjson_timestamp_may_be_in_lower_case_as_in_the_api(tmp_path):
    path = tmp_path / "metrics.ndjson"
    path.write_text(json.dumps({"student_id": "a", "timestamp": rfc3339(T0).lower()}))

    assert [at_ms for at_ms, _ in recording(path)] == [T0]


def test_ndjson_may_begin_with_blank_lines(tmp_path):
    path = tmp_path / "metrics.ndjson"
    metric = {"student_id": "a", "timestamp": rfc3339(T0)}
    path.write_text(f"\n \n{json.dumps(metric)}\n")

    assert recording(path) == [(T0, metric)]


@pytest.mark.parametrize("stamp", [None, "yesterday", "2025-10-09T08:53:20"])
def test_ndjson_recording_without_valid_timestamps_is_refused(tmp_path, stamp):
    path = tmp_path / "metrics.ndjson"
    path.write_text(json.dumps({"student_id": "a", "timestamp": stamp}))

    with pytest.raises(RecordingError, match="expected a"):
        recording(path)


def test_error_about_a_saved_batch_does_not_print_the_whole_batch(tmp_path):
    path = tmp_path / "batch.json"
    path.write_text(json.dumps({"metrics": [{"student_id": "a", "timestamp": rfc3339(T0)}] * 5_000}))

    with pytest.raises(RecordingError, match="expected a metric with an RFC 3339 timestamp") as raised:
        recording(path)

    assert len(str(raised.value)) < 400


# Sending


class Clock:
    def __init__(self) -> None:
        self.now_ms = T0
        self.slept: list[float] = []

    def __call__(self) -> int:
        return self.now_ms

    def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        self.now_ms += round(seconds * 1000)


def played(post: Any, **options: Any) -> tuple[Any, Clock]:
    clock = Clock()
    timed = options.pop("timed", recording())
    *_, tally = play(timed, speed=20, post=post, clock_ms=clock, sleep=clock.sleep)
    return tally, clock


def test_playback_takes_the_recorded_duration_divided_by_the_speed():
    tally, clock = played(lambda body: Answer(202, {"accepted": len(body["metrics"]), "rejected": []}))

    assert (tally.accepted, tally.rejected, tally.retries) == (89, 0, 0)
    assert 23_000 <= clock.now_ms - T0 <= 25_000


def test_playback_retries_a_batch_with_the_same_id_until_it_is_accepted():
    seen: list[str] = []

    def post(body: dict[str, Any]) -> Answer:
        seen.append(body["batch_id"])
        is_third = seen.count(body["batch_id"]) == 3
        return Answer(202, {"accepted": 1, "rejected": [{}]}) if is_third else Answer(503, {}, 0.5)

    tally, clock = played(post, timed=recording()[:3])

    assert set(Counter(seen).values()) == {3}
    assert (tally.retries, tally.rejected) == (2 * tally.batches, tally.batches)
    assert clock.slept.count(0.5) == tally.retries


@pytest.mark.parametrize(("status", "times"), [(403, 1), (503, ATTEMPTS_MAX)])
def test_playback_stops_at_once_on_403_and_after_the_last_retry_on_503(status, times):
    seen = []

    def post(body: dict[str, Any]) -> Answer:
        seen.append(body)
        return Answer(status, {"detail": "no"}, 60.0)

    with pytest.raises(ReplayRefusedError, match=f"{status}: no"):
        played(post)
    assert len(seen) == times


# Through the ingest


@pytest.mark.django_db(transaction=True)
async def test_recording_played_through_ingest_is_stored_with_its_intervals(ingest: Ingest) -> None:
    loop, key = asyncio.get_running_loop(), app_key()

    def post(body: dict[str, Any]) -> Answer:
        answer = asyncio.run_coroutine_threadsafe(send_batch(ingest, body, principal=key), loop).result(20)
        return Answer(answer.status, answer.body)

    timed = recording(students=3)
    *_, tally = await asyncio.to_thread(
        list,
        play(timed, speed=400, post=post, clock_ms=lambda: time.time_ns() // 1_000_000, sleep=time.sleep),
    )

    found = await sync_to_async(observations)(["student-0", "student-1", "student-2"])
    assert tally.accepted == len(found) == 60
    for student, skills, marks in plain_groups(OURS, 3):
        own = [each for each in found if each.student_id == f"student-{student}"]
        assert [each.skill for each in own] == [f"skill-{skill}" for skill in skills]
        assert [each.correct for each in own] == marks
        gaps = [later.at_ms - earlier.at_ms for earlier, later in pairwise(own)]
        # Each batch is corrected by its own receipt time, and those differ by a few milliseconds.
        assert sum(gaps) == pytest.approx(50 * len(gaps), abs=150)


# Importing


def expected_wheel_spinning(path: Path, students: int) -> set[tuple[str, str]]:
    """Return the (student, skill) pairs with at least ten attempts and no three right in a row in the first ten."""
    found = set()
    for student, skills, marks in plain_groups(path, students):
        for skill in set(skills):
            own = "".join(
                "+" if mark else "-" for each, mark in zip(skills, marks, strict=True) if each == skill
            )
            if len(own) >= 10 and "+++" not in own[:10]:
                found.add((f"student-{student}", f"skill-{skill}"))
    return found


def spinning_found(student_ids: list[str]) -> set[tuple[str, str]]:
    from usability.detection.practice import NO_NORMS, NO_PRACTICE
    from usability.detection.registry import BY_NAME
    from usability.detection.skill_detector import Standing

    detector, found = BY_NAME["wheel_spinning"], set()
    params, states, days = detector.Params(), {}, {}
    for observation in observations(student_ids):
        student, skill = observation.student_id, observation.skill
        days[student] = days.get(student, NO_PRACTICE).after(
            skill, correct=bool(observation.correct), norms=NO_NORMS
        )
        states[student], signals = detector.advance_practice(
            states.get(student) or detector.start(),
            observation,
            params,
            Standing(skill, days[student], NO_NORMS),
        )
        found |= {(student, signal.skill) for signal in signals if signal.raised}
    return found


@pytest.mark.parametrize(
    ("path", "students"),
    [
        (OURS, 6),
        pytest.param(
            SHARED,
            25,
            marks=pytest.mark.skipif(not SHARED.exists(), reason="the shared development data is not here"),
        ),
    ],
    ids=["ours", "shared"],
)
@pytest.mark.usefixtures("stored")
def test_imported_sequences_give_the_wheel_spinning_signals_of_the_definition(path, students):
    timed = [(T0 + at_ms, metric) for at_ms, metric in recording(path, students=students)]

    *_, imported = import_metrics(timed)

    assert (imported.stored, imported.rejected) == (len(timed), 0)
    assert UsabilityMetric.objects.count() == len(timed)
    assert spinning_found(sorted({metric["student_id"] for _, metric in timed})) == expected_wheel_spinning(
        path, students
    )


@pytest.mark.usefixtures("stored")
def test_imported_rows_keep_their_times_and_open_the_expected_episodes():
    list(import_metrics([(T0 + at_ms, metric) for at_ms, metric in recording()]))
    rows = observations([f"student-{index}" for index in range(6)])

    _, decisions = classroom.rebuild("room-1", rows, now_ms=T0 + 900_000)

    assert {each.at_ms for each in rows} == {T0 + 20_000 * count for count in range(1, 25)}
    assert all(0 < each.received_ms - each.at_ms <= 1000 for each in rows)
    opened = {
        (each.episode.student_id, each.episode.family)
        for each in decisions
        if isinstance(each, EpisodeOpened)
    }
    # Accuracy: students 1, 3 and 4 have three wrong in a row, and student 2 has seven of ten wrong. Progress:
    # 1, 2 and 4 have ten attempts at a skill without three right in a row, and 3 has most first attempts
    # wrong.
    assert {student for student, family in opened if family == SignalFamily.ACCURACY} == {
        "student-1",
        "student-2",
        "student-3",
        "student-4",
    }
    assert {student for student, family in opened if family == SignalFamily.PROGRESS} == {
        "student-1",
        "student-2",
        "student-3",
        "student-4",
    }


@pytest.mark.usefixtures("stored")
def test_import_rejects_and_reports_a_metric_that_ingest_would_reject():
    good = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    bad = good | {"student_id": "Ann Smith", "metadata": {"text": "hello"}}

    *_, imported = import_metrics([(T0, good), (T0 + 1, bad)])

    assert (imported.stored, imported.rejected) == (1, 1)
    assert len(imported.refusals) == 1


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("commits", [0, 1, 2, None])
def test_rerunning_an_interrupted_import_stores_only_the_missing_metrics(monkeypatch, commits):
    monkeypatch.setattr("usability.recordings.importing.ROWS_A_COMMIT", 4)
    click = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 0.1}
    timed = [(T0 + 700 * (number // 3), click) for number in range(15)]  # three identical ones at a time
    list(islice(import_metrics(timed), commits))
    there = UsabilityMetric.objects.count()

    *_, imported = import_metrics(timed)

    assert (imported.stored, imported.known) == (15 - there, there)
    assert sorted(map(to_ms, UsabilityMetric.objects.values_list("timestamp", flat=True))) == [
        at_ms for at_ms, _ in timed
    ]


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize(
    "other", [{}, {"student_id": "b"}, {"app_name": "piano"}, {"metric_type": "hint"}, {"metric_value": 2}]
)
def test_import_skips_only_one_identical_metric_per_stored_row(other):
    click = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    list(import_metrics([(T0, click)]))

    list(import_metrics([(T0, click | other), (T0, click)]))

    columns = ("student_id", "app_name", "metric_type", "metric_value")
    assert list(UsabilityMetric.objects.order_by("id").values(*columns)) in (
        [click, click | other],
        [click | other, click],
    )


def store_as_sent(*metrics: dict[str, Any]) -> None:
    now = timezone.now()
    direct.store(validate_values(list(metrics), received_at=now, rules=Rules()), received_at=now)


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("microsecond", [123_456, 500, 1_500, 999_700])
def test_import_skips_a_metric_that_was_ingested_with_microseconds(tmp_path: Path, microsecond: int) -> None:
    at = timezone.now().replace(microsecond=microsecond) - dt.timedelta(hours=1)
    click = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    click["timestamp"] = at.isoformat()
    store_as_sent(click)
    path = tmp_path / "sent.ndjson"
    path.write_text(json.dumps(click))

    call_command("replay_metrics", path, "--import", stdout=StringIO())

    assert UsabilityMetric.objects.count() == 1


@pytest.mark.usefixtures("stored")
def test_import_fetches_only_stored_rows_at_the_imported_timestamps():
    """Otherwise importing a few answers spread over a term would load every keystroke of that term."""
    click = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    timed = [(T0 + 1000 * second, click) for second in range(50)]
    list(import_metrics(timed))
    fetched = []

    def count(execute, sql, params, many, context):
        execute(sql, params, many, context)
        if "metric_value" in sql:
            fetched.append(context["cursor"].rowcount)

    with connection.execute_wrapper(count):
        *_, imported = import_metrics([timed[0], timed[-1]])

    assert imported.known == 2
    assert fetched == [2]


@pytest.mark.usefixtures("stored")
def test_import_never_prepares_its_search_for_stored_rows():
    """A cached plan would compare each stored row with every imported timestamp, instead of hashing them."""
    click = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}

    for _ in range(UNTIL_A_PLAN_IS_KEPT):
        list(import_metrics([(T0, click)]))

    with connection.cursor() as cursor:
        prepared = [sql for (sql,) in cursor.execute("SELECT statement FROM pg_prepared_statements")]
    assert prepared
    assert not [sql for sql in prepared if sql.startswith(_STORED.partition("%s")[0])]


# The command


class Site(ThreadingHTTPServer):
    """A fake API that answers 503 to the first attempt at each batch and 202 to the next."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), SiteHandler)
        self.bodies: list[dict[str, Any]] = []
        self.keys: set[str] = set()


class SiteHandler(BaseHTTPRequestHandler):
    server: Site

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        known = [each["batch_id"] for each in self.server.bodies]
        self.server.bodies.append(body)
        self.server.keys.add(self.headers["Authorization"])
        if self.path != "/api/v1/usability/metrics":
            self.reply(404, b"<html>")
        elif body["batch_id"] not in known:
            self.reply(503, b'{"detail": "full"}', "0.01" if known else "soon")
        else:
            self.reply(202, json.dumps({"accepted": len(body["metrics"]), "rejected": []}).encode())

    def reply(self, status: int, body: bytes, retry_after: str = "0") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", retry_after)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: Any) -> None:
        """Suppress the request log."""


@pytest.fixture
def site():
    server = Site()
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield server
    server.shutdown()
    thread.join(5)
    server.server_close()


def test_replay_command_posts_over_http_and_retries_after_503(site):
    out = StringIO()
    url = f"http://127.0.0.1:{site.server_port}"

    call_command("replay_metrics", OURS, "--speed", "10000", "--url", url, "--key", "k-1\r", stdout=out)

    assert "89 metrics accepted, 0 rejected, 1 batches, 1 sent again" in out.getvalue()
    assert site.keys == {"Bearer k-1"}
    assert {each["batch_id"] for each in site.bodies} == {site.bodies[0]["batch_id"]}


@pytest.fixture
def half_an_emoji(tmp_path: Path) -> Path:
    """Provide a recording with a valid metric and one with a lone surrogate, as in a truncated JavaScript string."""
    good = {"student_id": "a", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    good["timestamp"] = rfc3339(T0)
    path = tmp_path / "cut.ndjson"
    path.write_text("\n".join(map(json.dumps, [good | {"metadata": {"skill": "adding \ud83d"}}, good])))
    return path


def test_playback_sends_a_lone_surrogate_unchanged(site, half_an_emoji):
    url = f"http://127.0.0.1:{site.server_port}"

    call_command("replay_metrics", half_an_emoji, "--url", url, "--key", "k", stdout=StringIO())

    assert site.bodies[0]["metrics"][0]["metadata"] == {"skill": "adding \ud83d"}


@pytest.mark.usefixtures("stored")
def test_import_rejects_only_the_metric_with_a_lone_surrogate(half_an_emoji):
    out = StringIO()

    call_command("replay_metrics", half_an_emoji, "--import", stdout=out, stderr=StringIO())

    assert "1 metrics stored at their original times, 1 rejected" in out.getvalue()


@pytest.mark.usefixtures("stored")
def test_import_fails_if_every_metric_is_rejected():
    with pytest.raises(CommandError, match="every metric was rejected"):
        call_command("replay_metrics", OURS, "--import", app="not an app", stderr=StringIO())


def test_playback_fails_and_prints_the_first_reasons_if_every_metric_is_rejected(monkeypatch):
    def reject_all(body: dict[str, Any]) -> Answer:
        rejected = [
            {"index": index, "loc": ["body", "metrics", index, "app_name"], "msg": "not this key's app"}
            for index in range(len(body["metrics"]))
        ]
        return Answer(202, {"accepted": 0, "rejected": rejected})

    monkeypatch.setattr("usability.management.commands.replay_metrics._make_post", lambda *_: reject_all)
    errors = StringIO()

    with pytest.raises(CommandError, match="every metric was rejected"):
        call_command("replay_metrics", OURS, speed=10_000, url="http://site", key="k", stderr=errors)

    assert errors.getvalue().splitlines() == ["  app_name: not this key's app"] * 5


def test_recording_from_a_pipe_is_rejected_instead_of_losing_its_start():
    reading, writing = os.pipe()
    os.write(writing, OURS.read_bytes())
    os.close(writing)

    with os.fdopen(reading), pytest.raises(CommandError, match="expected a file, found a pipe"):
        call_command("replay_metrics", f"/dev/fd/{reading}", url="http://127.0.0.1:9", key="k")


def test_replay_command_fails_with_the_status_of_the_api(site):
    url = f"http://127.0.0.1:{site.server_port}/elsewhere"

    with pytest.raises(CommandError, match="404: the answer is not a JSON object"):
        call_command("replay_metrics", OURS, "--speed", "10000", "--url", url, "--key", "k")


def test_replay_command_reports_a_missing_run_file(settings, tmp_path):
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path)

    with pytest.raises(CommandError, match=r"run\.json: not found"):
        call_command("replay_metrics", OURS)


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("run.json", b'{"url": "http', "not valid JSON"),
        ("run.json", b"\xff", "not valid JSON"),
        ("run.json", b"[]", "expected a string at url"),
        ("run.json", b'{"url": null}', "expected a string at url"),
        ("demo.json", b'{"keys": {}}', "expected a string at keys.metrics"),
    ],
)
def test_replay_command_reports_a_damaged_run_or_demo_file(settings, tmp_path, name, content, words):
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path)
    (tmp_path / "run.json").write_text('{"url": "http://127.0.0.1:1"}')
    (tmp_path / name).write_bytes(content)

    with pytest.raises(CommandError, match=f"{name}: {words}"):
        call_command("replay_metrics", OURS)


def test_replay_command_reports_an_unreadable_run_file(settings, tmp_path):
    settings.GAIA = dataclasses.replace(settings.GAIA, data_dir=tmp_path)
    (tmp_path / "run.json").mkdir()

    with pytest.raises(CommandError, match=r"run\.json: cannot be read \(Is a directory\)"):
        call_command("replay_metrics", OURS)


def test_replay_command_reports_an_unreachable_server(monkeypatch, site):
    monkeypatch.setattr("usability.recordings.replay.RETRY_MAX_S", 0.001)
    site.shutdown()
    site.server_close()
    url = f"http://127.0.0.1:{site.server_port}"

    with pytest.raises(CommandError, match="503: no answer from"):
        call_command("replay_metrics", OURS, "--speed", "10000", "--url", url, "--key", "k")


@pytest.mark.usefixtures("stored")
def test_import_with_class_assigns_the_recording_to_its_students():
    school = School.objects.create(name="A school")
    room = Classroom.objects.create(school=school, name="7b")
    for name in ("pupil-a", "pupil-b"):
        Enrollment.objects.create(student=Student.objects.create(student_id=name), classroom=room)
    out = StringIO()

    call_command("replay_metrics", OURS, "--import", "--class", str(room.id), stdout=out)

    assert "38 metrics stored at their original times, 0 rejected" in out.getvalue()
    assert set(UsabilityMetric.objects.values_list("student_id", flat=True)) == {"pupil-a", "pupil-b"}


@pytest.fixture
def six(stored: None) -> Classroom:
    room = Classroom.objects.create(school=School.objects.create(name="A school"), name="7b")
    for number in range(6):
        Enrollment.objects.create(student=Student.objects.create(student_id=f"p-{number}"), classroom=room)
    room.enrollments.update(created_at=timezone.now() - dt.timedelta(days=30))
    return room


def test_trends_include_imported_work_without_a_struggle_share(six, admin_user, client):
    ClassroomTeacher.objects.create(classroom=six, user=admin_user)
    for _ in range(2):
        call_command("replay_metrics", OURS, "--import", "--class", str(six.id), stdout=StringIO())
    answers = [metric["metric_value"] for _, metric in recording()]
    now = timezone.now()
    since = now - dt.timedelta(days=3)

    found = trends(six.id, who=admin_user, since=since, until=now, step="day")

    assert found.class_hours == pytest.approx(10 / 60)
    assert [day.error_rate for day in found.spans if day.error_rate] == [
        pytest.approx(answers.count(0) / len(answers))
    ]
    assert {day.share for day in found.spans} == {None}
    assert class_hours(six, since, now, with_imported=False) == 0
    client.force_login(admin_user)
    assert "may have been imported" in client.get(f"/classes/{six.id}/trends/").content.decode()


def test_imported_snapshot_does_not_block_the_live_snapshot_of_another_app(six):
    now = timezone.now()
    start, _ = snapshots.window_before(now)
    click = {"student_id": "p-0", "app_name": "piano", "metric_type": "click", "metric_value": 1}
    store_as_sent(click | {"timestamp": start.isoformat()})
    snapshots.take_imported({snapshots.Window(six.id, "maths", start)})

    snapshots.take_due([six.id], now=now)

    assert six.snapshots.filter(app_name="piano").exists()


def test_poll_returns_the_live_snapshot_but_not_a_partial_imported_one(six):
    now = timezone.now()
    start = snapshots.start_of(now)
    (before,) = poll_seats([Baseline(six.id)], now=now)

    snapshots.take_imported({snapshots.Window(six.id, "maths", start)})
    (imported,) = poll_seats([before.baseline], now=now)
    whole = snapshots.take_snapshot(six, "maths", start, start + snapshots.WINDOW)
    (taken,) = poll_seats([imported.baseline], now=now)

    assert (imported.snapshots, taken.snapshots) == ((), (whole,))


def test_window_with_work_in_two_apps_counts_once_in_class_hours(six):
    start = snapshots.start_of(timezone.now() - dt.timedelta(days=1))
    later = start + snapshots.WINDOW
    windows = [("maths", start), ("piano", start), ("piano", later)]
    snapshots.take_imported({snapshots.Window(six.id, *window) for window in windows})
    six.snapshots.update(active_count=1)

    assert class_hours(six, start, timezone.now(), with_imported=True) == pytest.approx(10 / 60)


def test_import_does_not_overwrite_a_live_snapshot(six):
    start = snapshots.start_of(timezone.now() - dt.timedelta(days=1))
    taken = snapshots.take_snapshot(six, "maths", start, start + snapshots.WINDOW)

    snapshots.take_imported({snapshots.Window(six.id, "maths", start)})

    assert six.snapshots.get().updated_at == taken.updated_at


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("wrong", ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z"])
def test_import_stores_nothing_if_a_timestamp_is_before_1970_or_in_the_future(
    tmp_path: Path, wrong: str
) -> None:
    one = {"student_id": "s-1", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    path = tmp_path / "clocks.ndjson"
    path.write_text("\n".join(json.dumps(one | {"timestamp": at}) for at in (rfc3339(T0), wrong)))

    with pytest.raises(CommandError, match=f"between 1970 and now, found {wrong}"):
        call_command("replay_metrics", path, "--import")

    assert not UsabilityMetric.objects.exists()


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("days", [1, 100])
def test_import_warns_about_metrics_older_than_the_retention_period(tmp_path: Path, days: int) -> None:
    one = {"student_id": "s-1", "app_name": "maths", "metric_type": "click", "metric_value": 1}
    path, said = tmp_path / "old.ndjson", StringIO()
    path.write_text(
        json.dumps(one | {"timestamp": (dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=days)).isoformat()})
    )

    call_command("replay_metrics", path, "--import", stdout=StringIO(), stderr=said)

    assert ("1 of the file's metrics are over 90 days old" in said.getvalue()) == (days == 100)


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--speed", "0"], "must be over 0"),
        (["--every", "0"], "must be over 0"),
        (["--every", "nan"], "must be over 0"),
        (["--speed", "1e-320"], "--speed 1e-320: must be over 0.001"),
        (["--students", "0"], "--students 0: must be at least 1"),
        (["--students", "-1"], "--students -1: must be at least 1"),
        (["--class", "7b"], "is not the id of a class"),
        (["--class", "018f0000-0000-7000-8000-000000000000"], "no pupil is enrolled"),
        (["--key", "secret…"], "--key: has a character that no API key has: copy the key again$"),
        (["--url", "http://127.0.0.1:9"], "start the system"),
    ],
)
def test_replay_command_explains_invalid_arguments(arguments, words):
    with pytest.raises(CommandError, match=words):
        call_command("replay_metrics", OURS, *arguments)


@pytest.mark.parametrize("suffix", [".txt", ".gz"])
@pytest.mark.parametrize(
    "command", [["replay_metrics"], ["replay_metrics", "--import"], ["evaluate_detectors"]]
)
def test_undecodable_file_is_a_command_error_and_not_a_traceback(
    tmp_path: Path, command: list[str], suffix: str
) -> None:
    path = tmp_path / f"picture{suffix}"
    whole = gzip.compress(OURS.read_bytes())
    # The .gz is a truncated archive, and the .txt is invalid UTF-8.
    path.write_bytes(whole[: len(whole) // 2] if suffix == ".gz" else b"\x89PNG")
    more = ["--scores", str(tmp_path / "scores.csv")] if command == ["evaluate_detectors"] else []

    with pytest.raises(CommandError, match="UTF-8"):
        call_command(command[0], str(path), *command[1:], *more)
