"""Translation of xAPI statements and Caliper events into metrics and alerts, without any typed text."""

import base64
import datetime as dt
import json
import logging
import re
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import connection, transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from psycopg.errors import AdminShutdown

from tests.locks import run_concurrently, until_waited_for
from tests.losing import lost_at
from tests.memory import taken_by
from tests.xapi.conftest import VERB, Store, statement
from usability.ingest import health
from usability.ingest.adapters import caliper, xapi
from usability.ingest.adapters.ids import item_id
from usability.ingest.adapters.xapi import LeftOut
from usability.models import (
    AppHealthCount,
    Classroom,
    ClassroomTeacher,
    Enrollment,
    HelpRequest,
    SatisfactionRating,
    School,
    Student,
    TeacherDashboardAlert,
    UsabilityMetric,
)

SECRET = "xylophone quandary mother"
ANONYMOUS = {"id": "http://purl.imsglobal.org/caliper/Person", "type": "Person"}
CRAWLER = {"id": "https://x.example/crawler", "type": "SoftwareApplication"}


# ---------------------------------------------------------------- statements, one by one


@pytest.mark.parametrize(
    ("did", "changed", "expected"),
    [
        ("answered", {}, ("answer", 0.0)),
        ("attempted", {"result": {"success": True}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"raw": 2, "max": 3}}}, ("answer", 0.0)),
        ("answered", {"result": {"score": {"raw": 3, "max": 3}}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"raw": 4, "max": 5}}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"scaled": 1}}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"scaled": 0.8}}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"scaled": 0.79}}}, ("answer", 0.0)),
        ("answered", {"result": {"score": {"scaled": 0.9}, "success": False}}, ("answer", 0.0)),
        ("answered", {"result": {"score": {"scaled": 0.8}, "success": True}}, ("answer", 1.0)),
        ("completed", {"result": None}, ("completion", 1.0)),
        ("failed", {"result": None}, ("completion", 1.0)),
        ("requested-hint", {"result": None}, ("hint", 1.0)),
        ("asked_for_help", {"result": None}, ("help_request", 1.0)),
        ("initialized", {"result": None}, ("focus", 1.0)),
        ("experienced", {"result": None}, ("navigation", 1.0)),
        ("interacted", {"result": None}, ("click", 1.0)),
    ],
)
def test_verb_and_result_determine_the_metric_type_and_value(
    did: str, changed: dict[str, Any], expected: tuple[str, float]
) -> None:
    made = xapi.metric_of(statement(did=did, **changed), app_name="maths")

    assert isinstance(made, dict)
    assert (made["metric_type"], made["metric_value"]) == expected
    assert (made["student_id"], made["app_name"]) == ("ada", "maths")


@pytest.mark.parametrize(
    ("reason", "changed"),
    [
        ("unknown_verb", {"verb": {"id": VERB + "laughed"}}),
        ("no_success", {"result": {"response": "b"}}),
        ("no_success", {"result": {"score": {"raw": 3}}}),
        ("no_success", {"result": {"score": {"raw": 0, "max": 0}}}),
        ("no_success", {"verb": {"id": VERB + "attempted"}, "result": {"score": {"scaled": 0.5}}}),
        ("no_pseudonym", {"actor": {"mbox": "mailto:ada@school.example"}}),
        ("no_pseudonym", {"actor": {"account": {"homePage": "https://s.example", "name": "Ada Lovelace"}}}),
        ("no_pseudonym", {"actor": {"objectType": "Group", "member": [statement()["actor"]]}}),
        ("no_activity", {"object": {"objectType": "Agent", "mbox": "mailto:a@b.c"}}),
    ],
)
def test_statement_that_yields_no_metric_reports_the_reason(reason: str, changed: dict[str, Any]) -> None:
    made = xapi.metric_of(statement(**changed), app_name="maths")

    assert isinstance(made, LeftOut)
    assert made.reason == reason


@pytest.mark.parametrize(
    ("item", "app_name"),
    [("https://maths.example/7", "maths.example"), ("tag:7", "xapi"), ("http://[7", "xapi")],
)
def test_app_name_comes_from_the_activitys_host_when_the_key_has_no_app(item: str, app_name: str) -> None:
    made = xapi.metric_of(statement(object={"id": item}), app_name="")

    assert isinstance(made, dict)
    assert made["app_name"] == app_name


def test_metric_carries_item_skill_session_and_duration() -> None:
    around = {
        "parent": [{"id": "https://maths.example/sets/3"}],
        "grouping": [
            {"id": "https://maths.example/skills/halves", "definition": {"type": "https://x.example/skill"}}
        ],
    }
    registration = "ec531277-b57b-4c15-8d91-d292c5b2b8f7"
    made = xapi.metric_of(
        statement(
            result={"success": True, "duration": "PT1M2.5S"},
            context={"registration": registration, "contextActivities": around},
        ),
        app_name="",
    )

    assert isinstance(made, dict)
    assert made["app_name"] == "maths.example"
    assert made["session_id"] == registration
    assert made["metadata"] == {
        "item": "maths.example/items/7",
        "skill": "maths.example/skills/halves",
        "correct": True,
        "duration_ms": 62_500,
    }


def test_parent_activity_of_type_attempt_is_not_used_as_the_skill() -> None:
    parents = [
        {"id": "https://maths.example/attempts/5", "definition": {"type": "https://x.example/attempt"}},
        {"id": "https://maths.example/quizzes/2"},
    ]
    made = xapi.metric_of(statement(context={"contextActivities": {"parent": parents}}), app_name="maths")

    assert isinstance(made, dict)
    assert made["metadata"]["skill"] == "maths.example/quizzes/2"


@pytest.mark.parametrize(
    ("iri", "readable"),
    [
        ("https://a.example/quiz.php?cmid=4&id=17", "a.example/quiz.php/cmid-4/id-17:"),
        ("https://a.example/halves?subContentId=7c1e-4b", "a.example/halves:"),
        ("https://a.example/course#/id/c-05", "a.example/course/id/c-05:"),
        ("https://a.example/find?q=xylophone&id=quandary&answer=42", "a.example/find:"),
        ("https://a.example/quiz?userid=4711&studentid=20260815&id=3", "a.example/quiz/id-3:"),
        ("https://a.example/xylophone%20quandary?id=1", "iri:"),
    ],
)
def test_item_id_keeps_the_path_and_numeric_ids_but_no_free_text(iri: str, readable: str) -> None:
    assert re.fullmatch(re.escape(readable) + "[0-9a-f]+", item_id(iri))


def test_item_id_of_an_iri_with_many_parameters_uses_bounded_memory() -> None:
    iri = "a:b?" + "id=1&" * 100_000

    assert taken_by(partial(item_id, iri)).most_bytes < 4 * len(iri)


def test_item_ids_differ_when_only_dropped_query_parameters_differ() -> None:
    assert item_id("https://a.example/halves?part=a") != item_id("https://a.example/halves?part=b")


# ---------------------------------------------------------------- stored metrics


@pytest.mark.django_db
def test_resent_statement_yields_only_one_metric(store: Store) -> None:
    sent = statement() | {"id": str(uuid.uuid4())}

    first = store(
        "POST", "statements", [sent, statement(did="laughed"), statement(actor={"mbox": "mailto:a@b.c"})]
    )
    again = store("POST", "statements", [sent])

    assert first.headers["X-Gaia-Metrics"] == "stored=1, no_pseudonym=1, unknown_verb=1"
    assert again.headers["X-Gaia-Metrics"] == "stored=0"
    assert UsabilityMetric.objects.count() == 1
    assert AppHealthCount.objects.get(app_name="maths", label="no_pseudonym").count == 1


@pytest.mark.django_db
def test_a_refused_request_leaves_no_metric(store: Store) -> None:
    statement_id = str(uuid.uuid4())
    store.put(statement() | {"id": statement_id})

    store("POST", "statements", [statement("ben"), statement("cleo") | {"id": statement_id}])

    assert set(UsabilityMetric.objects.values_list("student_id", flat=True)) == {"ada"}


@pytest.mark.django_db
def test_old_statement_is_stored_but_yields_no_metric(store: Store) -> None:
    answer = store("POST", "statements", statement(timestamp="2020-01-01T00:00:00Z"))

    assert answer.headers["X-Gaia-Metrics"] == "stored=0, too_old=1"
    assert len(store.ids()) == 1
    assert not UsabilityMetric.objects.exists()


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
def test_with_the_lrs_disabled_statements_yield_metrics_but_are_not_stored(
    key: Callable[..., str],
) -> None:
    from usability.xapi.models import XapiStatement

    sent = statement() | {"id": str(uuid.uuid4())}
    for _ in range(2):
        answer = posted("xapi/statements", [sent], key())
        assert answer.status_code == 200

    assert UsabilityMetric.objects.count() == 1
    assert not XapiStatement.objects.exists()


@pytest.fixture
def without_store(settings: Any) -> None:
    import gaia_site.urls  # noqa: F401  load the URLconf, which is read once, while the LRS is still enabled

    settings.GAIA = replace(settings.GAIA, xapi_lrs_enabled=False)


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
@pytest.mark.parametrize("form", ["%Y-%m-%dT%H:%M:%S", "%Y-%m-%dT%H:%M:%S,000Z", "%Y%m%dT%H%M%S+00"])
def test_with_the_lrs_disabled_every_valid_timestamp_format_dates_the_metric(
    key: Callable[..., str], form: str
) -> None:
    at = dt.datetime.now(tz=dt.UTC).replace(microsecond=0) - dt.timedelta(seconds=30)

    answer = posted("xapi/statements", statement(timestamp=at.strftime(form)), key())

    assert answer.headers["X-Gaia-Metrics"] == "stored=1"
    assert UsabilityMetric.objects.get().timestamp == at


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
def test_with_the_lrs_disabled_a_statement_resent_in_another_batch_counts_once(
    key: Callable[..., str],
) -> None:
    """A client that gets no response resends its queue, including the statements added since."""
    ada, ben = (statement(name, id=str(uuid.uuid4())) for name in ("ada", "ben"))
    secret = key()

    for queue in ([ada], [ada, ben], [ben, statement("cem")]):
        posted("xapi/statements", queue, secret)

    assert sorted(UsabilityMetric.objects.values_list("student_id", flat=True)) == ["ada", "ben", "cem"]


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
def test_with_the_lrs_disabled_only_a_post_with_a_bearer_key_works_and_ids_never_conflict(
    key: Callable[..., str],
) -> None:
    secret, same = key(), str(uuid.uuid4())
    basic = "Basic " + base64.b64encode(f"lms:{secret}".encode()).decode()

    assert posted("xapi/statements", statement(), secret, Authorization=basic).status_code == 401
    assert Client().put("/api/v1/usability/xapi/statements").status_code == 405
    answers = [posted("xapi/statements", statement(name, id=same), secret) for name in ("ada", "ben")]
    assert [answer.headers["X-Gaia-Metrics"] for answer in answers] == ["stored=1", "stored=0"]


def posted(path: str, body: Any, secret: str, **headers: str) -> Any:
    return Client().post(
        f"/api/v1/usability/{path}",
        json.dumps(body),
        content_type="application/json",
        headers={"Authorization": f"Bearer {secret}", **headers},
    )


@pytest.mark.django_db
def test_api_alias_validates_and_stores_statements(key: Callable[..., str]) -> None:
    secret = key()

    answer = posted("xapi/statements", statement(), secret)
    wrong = posted("xapi/statements", [statement(), {}], secret)
    nothing = Client().generic(
        "POST",
        "/api/v1/usability/xapi/statements",
        headers={"Authorization": f"Bearer {secret}", "Content-Type": "application/json"},
    )

    assert answer.status_code == 200
    assert answer.headers["X-Experience-API-Version"] == "2.0.0"
    assert Store(secret).ids() == answer.json()
    assert wrong.json()["errors"][0]["loc"] == ["body", 1, "actor"]
    assert nothing.status_code == 400


@pytest.mark.django_db
def test_idempotent_replay_repeats_the_version_and_metrics_headers(key: Callable[..., str]) -> None:
    sent, secret = statement(), key()

    first, again = (posted("xapi/statements", sent, secret, **{"Idempotency-Key": "k"}) for _ in range(2))

    assert again.headers["Idempotent-Replayed"] == "true"
    for name in ("X-Experience-API-Version", "X-Gaia-Metrics"):
        assert again.headers[name] == first.headers[name]


def test_api_alias_serves_xapi_clients_like_the_statements_resource(store: Store) -> None:
    alias = "/api/v1/usability/xapi/statements"
    first = str(uuid.uuid4())

    put = store("PUT", alias, statement(), statementId=first)
    (second,) = store("POST", alias, statement()).json()
    page = store("GET", alias, limit="1").json()
    rest = store("GET", page["more"]).json()

    assert put.status_code == 204
    assert [one["id"] for one in (*page["statements"], *rest["statements"])] == [second, first]
    assert store("HEAD", alias, statementId=first).status_code == 200
    assert store("GET", alias, headers={"Authorization": "Basic eDp5"}).status_code == 401


@pytest.mark.django_db(transaction=True)
def test_text_a_student_typed_is_in_no_log_and_no_table_outside_the_lrs(
    store: Store, key: Callable[..., str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    typed = {"en": SECRET}
    sent = statement(
        actor=statement()["actor"] | {"name": SECRET},
        verb={"id": VERB + "answered", "display": typed},
        object={"id": "https://maths.example/items/7", "definition": {"name": typed, "description": typed}},
        result={"success": False, "response": SECRET, "extensions": {"https://x.example/note": SECRET}},
        context={"platform": SECRET, "revision": SECRET, "extensions": {"https://x.example/note": SECRET}},
    )
    store.put(sent)
    assert store("POST", "statements", sent | {"timestamp": SECRET}).status_code == 400
    posted(
        "caliper", envelope(graded(object=attempt() | {"name": SECRET, "extensions": {"x": SECRET}})), key()
    )
    posted("caliper", envelope(graded(eventTime=SECRET), {"type": SECRET}), key())

    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT table_name FROM information_schema.tables WHERE table_schema = 'public'"
            " AND table_type = 'BASE TABLE' AND table_name NOT LIKE 'xapi\\_%'"
        )
        tables = [row[0] for row in cursor.fetchall()]
        holding, as_text_or_bytes = [], [f"%{SECRET}%", f"%{SECRET.encode().hex()}%"]
        for table in tables:
            cursor.execute(f'SELECT count(*) FROM "{table}" t WHERE t::text LIKE ANY(%s)', [as_text_or_bytes])
            holding += [table] * cursor.fetchone()[0]
    assert UsabilityMetric.objects.count() == 2
    assert holding == []
    assert SECRET not in caplog.text


# ---------------------------------------------------------------- alerts


@pytest.fixture
def room(db: None) -> Classroom:
    school = School.objects.create(name="North")
    room = Classroom.objects.create(school=school, name="5a", app_names=["maths"])
    ClassroomTeacher.objects.create(classroom=room, user=get_user_model().objects.create_user("rosa"))
    Student.objects.create(student_id="ada", school=school)
    Enrollment.objects.create(classroom=room, student_id="ada")
    return room


def detected(room: Classroom, *, step_s: int = 1) -> list[str]:
    """Run a worker for 60 simulated steps over the stored metrics, and return the types of its alerts."""
    from usability.worker.loop import Worker

    class Clock:
        now = dt.datetime.now(tz=dt.UTC)

        def __call__(self) -> dt.datetime:
            return self.now

        def monotonic_s(self) -> float:
            return self.now.timestamp()

    clock = Clock()
    worker = Worker("w1", redis_url=None, clock=clock, monotonic_s=clock.monotonic_s, block_ms=1)
    for _ in range(60):
        worker.step()
        clock.now += dt.timedelta(seconds=step_s)
    return list(TeacherDashboardAlert.objects.filter(classroom=room).values_list("alert_type", flat=True))


@pytest.mark.django_db
def test_wrong_answers_in_statements_alert_the_teacher(room: Classroom, store: Store) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    moments = [(now - dt.timedelta(seconds=8 * place)).isoformat() for place in range(7, 0, -1)]
    store.put([statement(timestamp=moment) for moment in moments])

    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_failed_page_completions_between_wrong_answers_do_not_prevent_the_alert(
    room: Classroom, store: Store
) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    page = {"object": {"id": "https://maths.example/pages/1"}, "result": {"score": {"raw": 3, "max": 5}}}
    store.put(
        [
            statement(timestamp=(now - dt.timedelta(seconds=ago_s)).isoformat(), **changed)
            for wrong_s in (30, 20, 10)
            for ago_s, changed in ((wrong_s, {}), (wrong_s - 1, {"did": "completed", **page}))
        ]
    )

    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_pupil_who_has_passed_a_quiz_that_ends_in_wrong_answers_raises_no_alert(
    room: Classroom, store: Store
) -> None:
    """Moodle reports the completion first, and then the answers with the same timestamp."""
    at = dt.datetime.now(tz=dt.UTC).isoformat(timespec="seconds")
    answers = [statement(timestamp=at, result={"success": mark == "+"}) for mark in "+++++++---"]
    store.put([statement(did="completed", timestamp=at, result={"success": True}), *answers])

    assert detected(room, step_s=3) == []


@pytest.mark.django_db
@pytest.mark.parametrize("after", [{}, {"did": "experienced"}, {"student": "ben"}])
def test_completion_stays_ahead_of_what_may_have_followed_it(store: Store, after: dict[str, str]) -> None:
    at = dt.datetime.now(tz=dt.UTC).isoformat() if after else None
    store.put([statement(did="completed", timestamp=at), statement(timestamp=at, **after)])

    assert UsabilityMetric.objects.earliest("id").metric_type == "completion"


@pytest.mark.django_db
def test_right_answers_in_statements_raise_no_accuracy_alert(room: Classroom, store: Store) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    moments = [(now - dt.timedelta(seconds=8 * place)).isoformat() for place in range(7, 0, -1)]
    store.put([statement(timestamp=moment, result={"success": True}) for moment in moments])

    assert "accuracy" not in detected(room)


@pytest.mark.django_db
def test_wrong_answers_in_caliper_events_alert_the_teacher(room: Classroom, key: Callable[..., str]) -> None:
    """A sensor reports that an item is completed before the item is graded."""
    now = dt.datetime.now(tz=dt.UTC)
    events = [
        event | {"eventTime": (now - dt.timedelta(seconds=ago_s)).isoformat()}
        for graded_s in (30, 20, 10)
        for ago_s, event in ((graded_s + 1, simple("AssessmentItemEvent", "Completed")), (graded_s, graded()))
    ]

    assert posted("caliper", envelope(*events), key()).json()["accepted"] == 6
    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_pupil_whose_quiz_is_graded_after_its_submission_is_not_idle(
    room: Classroom, key: Callable[..., str]
) -> None:
    submitted_at = dt.datetime.now(tz=dt.UTC) - dt.timedelta(seconds=1)
    submitted = graded(
        type="AssessmentEvent",
        action="Submitted",
        actor=attempt()["assignee"],
        object={"id": "https://maths.example/halves", "type": "Assessment"},
        generated=None,
        eventTime=submitted_at.isoformat(),
    )

    for event in (submitted, graded()):
        assert posted("caliper", envelope(event), key()).json()["accepted"] == 1

    assert detected(room, step_s=3) == []


@pytest.mark.django_db
def test_marking_yesterdays_work_raises_no_alert(room: Classroom, key: Callable[..., str]) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    work = attempt(endedAtTime=(now - dt.timedelta(days=1)).isoformat())
    events = [
        graded(object=work, eventTime=(now - dt.timedelta(seconds=s)).isoformat()) for s in (30, 20, 10)
    ]

    assert posted("caliper", envelope(*events), key()).json()["accepted"] == 3
    assert detected(room, step_s=3) == []


@pytest.mark.django_db
def test_help_request_statement_creates_a_help_request_and_an_alert(room: Classroom, store: Store) -> None:
    store.put(statement(did="requested-help", result=None))

    assert HelpRequest.objects.filter(student_id="ada", classroom=room).exists()
    assert detected(room)


# ---------------------------------------------------------------- Caliper


def attempt(**fields: Any) -> dict[str, Any]:
    return {
        "id": "https://maths.example/attempts/1",
        "type": "Attempt",
        "assignee": {"id": "https://maths.example/users/ada", "type": "Person"},
        "assignable": {"id": "https://maths.example/items/7", "type": "AssessmentItem"},
        "count": 2,
    } | fields


def graded(**fields: Any) -> dict[str, Any]:
    return {
        "id": f"urn:uuid:{uuid.uuid4()}",
        "type": "GradeEvent",
        "actor": {"id": "https://maths.example/grader", "type": "SoftwareApplication"},
        "action": "Graded",
        "object": attempt(),
        "generated": {"type": "Score", "maxScore": 2, "scoreGiven": 1},
        "eventTime": dt.datetime.now(tz=dt.UTC).isoformat(),
        "session": "https://maths.example/sessions/s-1",
    } | fields


def envelope(*events: Any, **fields: Any) -> dict[str, Any]:
    return {
        "sensor": "https://maths.example/sensor",
        "sendTime": dt.datetime.now(tz=dt.UTC).isoformat(),
        "dataVersion": "http://purl.imsglobal.org/ctx/caliper/v1p2",
        "data": list(events),
    } | fields


def from_caliper(*data: Any, app_name: str = "maths") -> Any:
    """Return the translation of the last entry of an envelope."""
    return list(caliper.translate_events(list(data), app_name=app_name))[-1]


def simple(kind: str, action: str) -> dict[str, Any]:
    return {
        "type": kind,
        "action": action,
        "actor": "https://maths.example/users/ada",
        "object": "https://maths.example/pages/1",
        "eventTime": "2026-03-01T12:00:00.000Z",
    }


def ranked(selection: Any, **scale: Any) -> dict[str, Any]:
    return simple("FeedbackEvent", "Ranked") | {
        "session": "https://maths.example/sessions/s-9",
        "generated": {"type": "Rating", "question": {"scale": scale}, "selections": [selection]},
        "eventTime": dt.datetime.now(tz=dt.UTC).isoformat(),
    }


@pytest.mark.parametrize(
    ("kind", "action"),
    [pair for pair in caliper._TRANSLATORS if pair[0] not in ("GradeEvent", "FeedbackEvent")],
)
def test_caliper_event_becomes_a_metric_of_its_actor(kind: str, action: str) -> None:
    made = from_caliper(simple(kind, action))

    assert isinstance(made, dict)
    assert made["student_id"] == "ada"
    assert made["metadata"] == {"item": "maths.example/pages/1"}


@pytest.mark.parametrize("action", ["Started", "Resumed", "Restarted", "JumpedTo", "ForwardedTo"])
def test_playing_or_seeking_in_a_video_is_navigation(action: str) -> None:
    assert from_caliper(simple("MediaEvent", action))["metric_type"] == "navigation"


@pytest.mark.parametrize(("given", "value"), [(9.1, 0.0), (9.2, 1.0)])
def test_grade_is_right_from_80_percent(given: float, value: float) -> None:
    assert from_caliper(graded(generated={"maxScore": 11.5, "scoreGiven": given}))["metric_value"] == value


def test_grade_event_becomes_an_answer_by_the_attempts_assignee() -> None:
    wrong = from_caliper(graded())
    right = from_caliper(graded(generated={"maxScore": 2, "scoreGiven": 2}), app_name="")

    assert isinstance(wrong, dict)
    assert isinstance(right, dict)
    assert (wrong["student_id"], wrong["metric_value"], wrong["session_id"]) == ("ada", 0.0, "s-1")
    assert wrong["metadata"] == {"item": "maths.example/items/7", "correct": False, "attempt": 2}
    assert (right["metric_value"], right["app_name"]) == (1.0, "caliper")


def test_grade_event_takes_skill_from_its_assessment_and_duration_from_its_attempt() -> None:
    item = {"id": "https://maths.example/items/7", "isPartOf": "https://maths.example/halves"}
    times = {"startedAtTime": "2026-03-01T12:00:00.000Z", "endedAtTime": "2026-03-01T12:00:42.500Z"}
    event = graded(object=attempt(assignable=item | {"type": "AssessmentItem"}, **times))

    made = from_caliper(event)

    assert isinstance(made, dict)
    assert (made["metadata"]["skill"], made["metadata"]["duration_ms"]) == ("maths.example/halves", 42_500)


@pytest.mark.parametrize(("graded_at", "late"), [("12:10:00", None), ("12:10:01", True)])
def test_grade_is_late_by_the_sensors_own_clock(graded_at: str, late: bool | None) -> None:
    event = graded(object=attempt(endedAtTime="2026-03-01T12:00:00Z"), eventTime=f"2026-03-01T{graded_at}Z")

    (made,) = caliper.translate_events([event], app_name="maths", skew=dt.timedelta(hours=1))

    assert isinstance(made, dict)
    assert made["metadata"].get("late") is late


def test_attempt_without_an_end_has_the_duration_that_it_states() -> None:
    assert from_caliper(graded(object=attempt(duration="PT1M2.5S")))["metadata"]["duration_ms"] == 62_500


QUIZ = {"id": "urn:quiz:halves", "type": "Assessment"}
ITEM = {"id": "urn:item:7", "type": "AssessmentItem", "isPartOf": QUIZ}
SCORE = {"id": "urn:score:1", "type": "Score", "maxScore": 2, "scoreGiven": 1}
TIMES = {"startedAtTime": "2026-03-01T12:00:00Z", "endedAtTime": "2026-03-01T12:00:42Z"}


def rated_on(**scale: Any) -> dict[str, Any]:
    question = {"id": "urn:question:1", "scale": {"id": "urn:scale:1"} | scale}
    return ranked("2") | {"generated": {"id": "urn:rating:1", "question": question, "selections": ["2"]}}


def id_and_type(entity: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in entity.items() if name in ("id", "type")}


def thinned(
    entity: dict[str, Any], refer_to: Callable[[Any], Any] = itemgetter("id")
) -> list[dict[str, Any]]:
    """Return the entities inside `entity` as entries of their own, and then `entity` with references to them."""
    inner = {name: value for name, value in entity.items() if isinstance(value, dict)}
    described = [entry for one in inner.values() for entry in thinned(one, refer_to)]
    return [*described, entity | {name: refer_to(one) for name, one in inner.items()}]


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(graded(object=attempt(assignable=ITEM, **TIMES), generated=SCORE), id="item"),
        pytest.param(graded(object=attempt(duration="PT5S"), generated=SCORE), id="duration"),
        pytest.param(graded(object=attempt(assignable=QUIZ), generated=SCORE), id="whole quiz"),
        pytest.param(simple("ViewEvent", "Viewed") | {"actor": CRAWLER}, id="software"),
        pytest.param(rated_on(itemValues=["1", "2"]), id="points"),
        pytest.param(rated_on(minValue=1, maxValue=3), id="range"),
    ],
)
def test_event_means_the_same_if_its_entities_are_described_earlier(event: dict[str, Any]) -> None:
    *described, thin = thinned(event)

    assert from_caliper(*described, thin) == from_caliper(event, thin) == from_caliper(event)
    assert from_caliper(*thinned(event, id_and_type)) == from_caliper(event)
    assert from_caliper(thin) != from_caliper(event)


def test_later_description_adds_to_an_earlier_one() -> None:
    quiz = QUIZ | {"items": [ITEM]}
    stub = id_and_type(ITEM)

    made = from_caliper(quiz, attempt(count=1), attempt(assignable=stub), graded(object=attempt()["id"]))

    assert made["metadata"] == from_caliper(graded(object=attempt(assignable=ITEM)))["metadata"]


@pytest.mark.parametrize("other", [{"assignee": "urn:user:ben"}, {"assignable": "urn:item:8"}, {"count": 3}])
def test_another_attempt_with_the_same_id_does_not_inherit_times(other: dict[str, Any]) -> None:
    made = from_caliper(attempt(**TIMES), attempt(duration="PT5S", **other), graded(object=attempt()["id"]))

    assert made["metadata"]["duration_ms"] == 5_000


@pytest.mark.parametrize(
    ("again", "kept"), [({"assignee": "urn:user:ben"}, set()), ({"count": None}, {"duration_ms"})]
)
def test_only_the_same_attempt_keeps_what_was_said_before(again: dict[str, Any], kept: set[str]) -> None:
    made = from_caliper(attempt(**TIMES), id_and_type(attempt()) | again, graded(object=attempt()["id"]))

    assert made["metadata"].keys() & {"attempt", "duration_ms"} == kept


def test_item_that_was_also_described_as_a_page_is_still_answered() -> None:
    page = {"id": ITEM["id"], "type": "WebPage"}

    assert from_caliper(page, graded(object=attempt(assignable=ITEM["id"])))["metric_type"] == "answer"


def test_large_property_is_not_read_again_for_each_reference() -> None:
    event = rated_on(itemValues=["2", "9" * caliper.PROPERTY_BYTES])

    assert from_caliper(*thinned(event)).reason == "no_scale"


@pytest.mark.parametrize(
    ("reason", "event"),
    [
        ("wrong_type", 7),
        ("no_event", {"type": "Person", "id": "x"}),
        ("unknown_event", simple("ThreadEvent", "MarkedAsRead")),
        ("unknown_event", simple("ViewEvent", "Viewed") | {"action": ["Viewed"]}),
        ("bad_time", simple("ViewEvent", "Viewed") | {"eventTime": "yesterday"}),
        ("no_pseudonym", simple("ViewEvent", "Viewed") | {"actor": "https://x.example/users/Ada%20L"}),
        ("no_pseudonym", simple("ViewEvent", "Viewed") | {"actor": ANONYMOUS}),
        ("no_pseudonym", graded(object=attempt(assignee=ANONYMOUS["id"]))),
        ("no_pseudonym", simple("ViewEvent", "Viewed") | {"actor": CRAWLER}),
        ("no_score", graded(generated={})),
        ("no_item", graded(object=attempt(assignable={"id": "a:b", "type": "Assessment"}))),
        ("no_item", graded(object=attempt(assignable={}))),
        ("no_scale", ranked(3, itemValues=list(range(caliper.POINTS_LIMIT + 1)))),
        ("no_scale", simple("FeedbackEvent", "Ranked")),
        ("no_scale", ranked("happy", type="MultiselectScale", itemValues=["happy", "unhappy"])),
        ("no_scale", ranked(10**400, minValue=0, maxValue=5)),
        ("no_scale", ranked(3, minValue=-(10**400), maxValue=5)),
    ],
)
def test_rejected_caliper_event_reports_the_reason(reason: str, event: Any) -> None:
    made = from_caliper(event)

    assert isinstance(made, LeftOut)
    assert made.reason == reason


@pytest.mark.django_db
def test_caliper_event_is_stored_once_however_a_retry_regroups_it(key: Callable[..., str]) -> None:
    """A wrong answer that counted twice would bring an alert closer."""
    ada, ben, cay = (graded(object=attempt() | {"assignee": name}) for name in ("ada", "ben", "cay"))
    invalid, rating, secret = graded(eventTime="2001-01-01T00:00:00Z"), ranked_ago(1, hours=1), key()
    sent = [(ada, rating), (invalid, ada, ranked_ago(5), ben, ben), (ben, rating, cay), (cay, invalid, ada)]

    answers = [posted("caliper", envelope(*events), secret).json() for events in sent]

    assert [one["accepted"] for one in answers] == [2, 4, 3, 2]
    assert [one["duplicate"] for one in answers] == [False, False, False, True]
    answered = UsabilityMetric.objects.filter(metric_type="answer").values_list("student_id", flat=True)
    assert sorted(answered) == ["ada", "ben", "cay"]
    assert SatisfactionRating.objects.get().rating == 5


@pytest.mark.django_db
def test_caliper_envelope_is_stored_once_and_lists_its_rejected_events(key: Callable[..., str]) -> None:
    sent = envelope(graded(), {"type": "Person"}, graded(eventTime="2020-01-01T00:00:00Z"))
    secret = key()

    first, again = (
        posted("caliper", sent | {"sendTime": dt.datetime.now(tz=dt.UTC).isoformat()}, secret) for _ in "ab"
    )

    assert first.status_code == 202
    assert first.json()["accepted"] == 1
    assert [entry["loc"] for entry in first.json()["rejected"]] == [["body", "data", 1], ["body", "data", 2]]
    assert again.json()["duplicate"]
    assert UsabilityMetric.objects.count() == 1


@pytest.mark.django_db
def test_envelope_with_its_members_in_another_order_is_a_duplicate(key: Callable[..., str]) -> None:
    secret, event = key(), graded()
    posted("caliper", envelope(event), secret)

    again = posted("caliper", envelope(json.loads(json.dumps(event, sort_keys=True))), secret)

    assert again.json()["duplicate"]
    assert UsabilityMetric.objects.count() == 1


@pytest.mark.django_db
@pytest.mark.parametrize("app_name", ["maths", ""])
def test_envelope_that_is_retried_with_a_new_key_is_a_duplicate(
    key: Callable[..., str], app_name: str
) -> None:
    sent = envelope(graded())

    answers = [posted("caliper", sent, key(app_name=app_name)) for _ in ("old", "new")]

    assert [answer.json()["duplicate"] for answer in answers] == [False, True]
    assert UsabilityMetric.objects.count() == 1


@pytest.mark.django_db
def test_same_envelope_from_another_app_is_not_a_duplicate(key: Callable[..., str]) -> None:
    sent = envelope(graded())

    answers = [posted("caliper", sent, key(app_name=app_name)) for app_name in ("maths", "piano")]

    assert [answer.json()["duplicate"] for answer in answers] == [False, False]


@pytest.mark.django_db
def test_send_time_corrects_a_slow_sensor_clock(key: Callable[..., str]) -> None:
    slow = dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=30)

    answer = posted("caliper", envelope(graded(eventTime=slow.isoformat()), sendTime=slow.isoformat()), key())

    assert answer.json()["accepted"] == 1
    assert abs(UsabilityMetric.objects.get().timestamp - dt.datetime.now(tz=dt.UTC)) < dt.timedelta(
        seconds=30
    )


@pytest.mark.django_db
def test_ranked_event_becomes_a_rating_scaled_from_1_to_5(key: Callable[..., str]) -> None:
    event = ranked("3", type="LikertScale", itemValues=["1", "2", "3"])

    assert posted("caliper", envelope(event), key()).json()["accepted"] == 1
    assert SatisfactionRating.objects.get().rating == 5


@pytest.mark.parametrize(
    ("selection", "points", "rating"),
    [
        ("5", ["5", "4", "3", "2", "1"], 5),
        ("2", ["5", "4", "3", "2", "1"], 2),
        (10, [10, 9, 8], 5),
        ("1", [-2, -1, 1, 2], 4),
        (1, ["-2", "-1", "1", "2"], 4),
        ("good", ["bad", "fair", "good"], 5),
    ],
)
def test_numeric_scales_rank_by_value_and_word_scales_by_position(
    selection: Any, points: list[Any], rating: int
) -> None:
    made = from_caliper(ranked(selection, type="LikertScale", itemValues=points))

    assert isinstance(made, caliper.Rating)
    assert made.rating == rating


def test_ranking_in_an_anonymous_session_is_kept_under_its_event_id() -> None:
    anonymous = {"id": "urn:uuid:e-1", "session": "http://purl.imsglobal.org/caliper/Session"}

    made = from_caliper(ranked(3, minValue=1, maxValue=5) | anonymous)

    assert isinstance(made, caliper.Rating)
    assert made.session_id == "e-1"


def ranked_ago(selection: int, **ago: int) -> dict[str, Any]:
    at = dt.datetime.now(tz=dt.UTC) - dt.timedelta(**ago)
    return ranked(selection, minValue=1, maxValue=5) | {"eventTime": at.isoformat()}


@pytest.mark.django_db
def test_late_ranking_keeps_its_event_time_and_out_of_range_ones_are_rejected(
    key: Callable[..., str],
) -> None:
    sent = envelope(ranked_ago(1, days=3), ranked_ago(2, days=8), ranked_ago(3, days=-1))

    answer = posted("caliper", sent, key()).json()

    assert [entry["index"] for entry in answer["rejected"]] == [1, 2]
    at = SatisfactionRating.objects.get(rating=1).created_at
    assert at == UsabilityMetric.objects.get().timestamp
    assert at < dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=2)


@pytest.mark.django_db
@pytest.mark.parametrize("days", [8, -1])
def test_event_out_of_range_is_rejected_in_calipers_own_terms(key: Callable[..., str], days: int) -> None:
    rating = ranked_ago(3, days=days)

    answer = posted("caliper", envelope(rating, graded(eventTime=rating["eventTime"])), key()).json()

    of_rating, of_grade = (entry["msg"] for entry in answer["rejected"])
    assert of_rating == of_grade
    assert re.fullmatch("eventTime .* sendTime", of_grade)


@pytest.mark.django_db
def test_latest_ranking_of_a_session_wins_regardless_of_envelope_order(
    key: Callable[..., str],
) -> None:
    posted("caliper", envelope(ranked_ago(5, minutes=1), ranked_ago(1, minutes=2)), key())

    assert SatisfactionRating.objects.get().rating == UsabilityMetric.objects.get().metric_value == 5


@pytest.mark.django_db
def test_older_ranking_does_not_replace_the_stored_rating(key: Callable[..., str]) -> None:
    secret = key()
    posted("caliper", envelope(ranked_ago(5, minutes=1)), secret)

    posted("caliper", envelope(ranked_ago(1, hours=1)), secret)

    assert SatisfactionRating.objects.get().rating == UsabilityMetric.objects.get().metric_value == 5


@pytest.mark.django_db
def test_latest_of_three_rankings_wins_when_they_arrive_out_of_order(key: Callable[..., str]) -> None:
    secret = key()

    for minutes in (3, 1, 2):
        posted("caliper", envelope(ranked_ago(minutes, minutes=minutes)), secret)

    assert SatisfactionRating.objects.get().rating == 1


@pytest.mark.django_db
def test_resent_ranking_does_not_replace_a_later_one(key: Callable[..., str]) -> None:
    """Its original `sendTime` would make the sensor's clock look slow, and so date it after the later one."""
    secret, first = key(), envelope(ranked_ago(1))
    posted("caliper", first, secret)
    posted("caliper", envelope(ranked_ago(5)), secret)

    again = posted("caliper", first, secret)

    assert SatisfactionRating.objects.get().rating == 5
    assert UsabilityMetric.objects.count() == 2
    assert again.json()["duplicate"]


@pytest.mark.django_db
def test_query_count_does_not_grow_with_the_ratings_in_an_envelope(key: Callable[..., str]) -> None:
    secret, asked = key(), []
    for number in (2, 60):
        rated = ranked("b", itemValues=["a", "b", "c"])
        events = [rated | {"session": f"https://maths.example/sessions/{number}-{n}"} for n in range(number)]
        with CaptureQueriesContext(connection) as queries:
            assert posted("caliper", envelope(*events), secret).json()["accepted"] == number
        asked.append(len(queries))

    assert SatisfactionRating.objects.filter(rating=3).count() == 62
    assert asked[1] <= asked[0]


@pytest.mark.django_db(transaction=True)
def test_envelopes_about_the_same_new_students_do_not_deadlock(key: Callable[..., str]) -> None:

    def by(student: str) -> dict[str, Any]:
        event = ranked("3", type="LikertScale", itemValues=["1", "2", "3"])
        return event | {"actor": f"https://maths.example/users/{student}"}

    secret = key()
    with transaction.atomic():
        assert posted("caliper", envelope(by("ada")), secret).json()["accepted"] == 1
        other = run_concurrently(posted, "caliper", envelope(by("ben"), by("ada")), secret)
        until_waited_for()

        assert posted("caliper", envelope(by("ben")), secret).json()["accepted"] == 1

    assert other.result().json()["accepted"] == 2


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("loc", "body"),
    [
        (["body"], []),
        (["body", "sendTime"], {"sensor": "x", "dataVersion": "x", "data": []}),
        (["body", "dataVersion"], envelope(dataVersion="http://purl.imsglobal.org/ctx/caliper/v9")),
        (["body", "sendTime"], envelope(sendTime="noon")),
        (["body", "data"], envelope(data={})),
    ],
)
def test_invalid_envelope_gets_400_with_the_location_of_the_error(
    key: Callable[..., str], loc: list[Any], body: Any
) -> None:
    answer = posted("caliper", body, key())

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"] == loc


# ---------------------------------------------------------------- PostgreSQL failures


def test_connection_lost_while_copying_metrics_gets_503_and_stores_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ended(_encoded: object) -> bytes:
        raise AdminShutdown

    monkeypatch.setattr("usability.ingest.direct.copy_data", ended)

    answer = store("POST", "statements", statement())

    assert (answer.status_code, answer.get("Retry-After"), store.ids()) == (503, "1", [])


@pytest.mark.django_db(transaction=True)
def test_stored_statements_are_acknowledged_even_if_health_counting_fails(store: Store) -> None:
    """A retry would store statements without ids a second time."""
    with lost_at("INSERT INTO usability_apphealthcount"):
        ids = store.put(statement())

    assert (store.ids(), UsabilityMetric.objects.count()) == (ids, 1)


@pytest.mark.django_db(transaction=True)
def test_stored_statements_are_acknowledged_even_if_health_counts_are_refused(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "ADD_COUNTS", health.ADD_COUNTS.replace("apphealthcount", "missing"))

    ids = store.put(statement())

    assert (store.ids(), UsabilityMetric.objects.count()) == (ids, 1)
