"""Translation of xAPI statements and Caliper events into metrics and alerts, without any typed text."""

from __future__ import annotations

import datetime as dt
import json
import logging
import re
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import connection, transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from psycopg.errors import AdminShutdown

from tests.locks import beside, until_waited_for
from tests.losing import lost_at
from tests.memory import taken_by
from tests.xapi.conftest import VERB, Store, statement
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


# ---------------------------------------------------------------- statements, one by one


@pytest.mark.parametrize(
    ("did", "changed", "expected"),
    [
        ("answered", {}, ("answer", 0.0)),
        ("attempted", {"result": {"success": True}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"raw": 2, "max": 3}}}, ("answer", 0.0)),
        ("answered", {"result": {"score": {"raw": 3, "max": 3}}}, ("answer", 1.0)),
        ("answered", {"result": {"score": {"scaled": 1}}}, ("answer", 1.0)),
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
def test_a_statement_is_a_metric(did: str, changed: dict[str, Any], expected: tuple[str, float]) -> None:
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
def test_a_statement_that_is_none_has_a_reason(reason: str, changed: dict[str, Any]) -> None:
    made = xapi.metric_of(statement(**changed), app_name="maths")

    assert isinstance(made, LeftOut)
    assert made.reason == reason


@pytest.mark.parametrize(
    ("item", "app_name"),
    [("https://maths.example/7", "maths.example"), ("tag:7", "xapi"), ("http://[7", "xapi")],
)
def test_without_a_key_of_an_app_the_item_says_which_it_is(item: str, app_name: str) -> None:
    made = xapi.metric_of(statement(object={"id": item}), app_name="")

    assert isinstance(made, dict)
    assert made["app_name"] == app_name


def test_place_and_pace_come_along() -> None:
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


def test_a_pupils_attempt_at_a_quiz_is_no_skill() -> None:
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
def test_an_item_is_called_by_its_address_and_by_nothing_that_could_be_a_text(
    iri: str, readable: str
) -> None:
    assert re.fullmatch(re.escape(readable) + "[0-9a-f]+", item_id(iri))


def test_an_address_of_very_many_numbers_takes_no_room_for_each() -> None:
    iri = "a:b?" + "id=1&" * 100_000

    assert taken_by(lambda: item_id(iri)).most_bytes < 4 * len(iri)


def test_items_that_differ_in_what_is_left_out_stay_apart() -> None:
    assert item_id("https://a.example/halves?part=a") != item_id("https://a.example/halves?part=b")


# ---------------------------------------------------------------- stored


@pytest.mark.django_db
def test_a_statement_is_counted_once_however_often_it_is_sent(store: Store) -> None:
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
def test_an_old_statement_is_kept_and_makes_no_metric(store: Store) -> None:
    answer = store("POST", "statements", statement(timestamp="2020-01-01T00:00:00Z"))

    assert answer.headers["X-Gaia-Metrics"] == "stored=0, too_old=1"
    assert len(store.ids()) == 1
    assert not UsabilityMetric.objects.exists()


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
def test_without_the_store_statements_become_metrics_and_nothing_of_them_is_kept(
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
    import gaia_site.urls  # noqa: F401  a process reads its addresses once: not while there is no store

    settings.GAIA = replace(settings.GAIA, xapi_lrs_enabled=False)


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
@pytest.mark.parametrize("form", ["%Y-%m-%dT%H:%M:%S", "%Y-%m-%dT%H:%M:%S,000Z", "%Y%m%dT%H%M%S+00"])
def test_without_the_store_every_timestamp_that_is_allowed_dates_a_metric(
    key: Callable[..., str], form: str
) -> None:
    at = dt.datetime.now(tz=dt.UTC).replace(microsecond=0) - dt.timedelta(seconds=30)

    answer = posted("xapi/statements", statement(timestamp=at.strftime(form)), key())

    assert answer.headers["X-Gaia-Metrics"] == "stored=1"
    assert UsabilityMetric.objects.get().timestamp == at


@pytest.mark.django_db
@pytest.mark.usefixtures("without_store")
def test_without_the_store_a_statement_counts_once_whatever_it_comes_with(key: Callable[..., str]) -> None:
    """A queue that has had no answer is sent again with what was added meanwhile."""
    ada, ben = (statement(name, id=str(uuid.uuid4())) for name in ("ada", "ben"))
    secret = key()

    for queue in ([ada], [ada, ben], [ben, statement("cem")]):
        posted("xapi/statements", queue, secret)

    assert sorted(UsabilityMetric.objects.values_list("student_id", flat=True)) == ["ada", "ben", "cem"]


def posted(path: str, body: Any, secret: str, **headers: str) -> Any:
    return Client().post(
        f"/api/v1/usability/{path}",
        json.dumps(body),
        content_type="application/json",
        headers={"Authorization": f"Bearer {secret}", **headers},
    )


@pytest.mark.django_db
def test_the_address_in_the_api_takes_the_same_statements(key: Callable[..., str]) -> None:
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
def test_a_repeated_answer_names_its_version_and_metrics_as_the_first(key: Callable[..., str]) -> None:
    sent, secret = statement(), key()

    first, again = (posted("xapi/statements", sent, secret, **{"Idempotency-Key": "k"}) for _ in range(2))

    assert again.headers["Idempotent-Replayed"] == "true"
    for name in ("X-Experience-API-Version", "X-Gaia-Metrics"):
        assert again.headers[name] == first.headers[name]


def test_the_address_in_the_api_is_the_stores_for_its_clients(store: Store) -> None:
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
def test_what_a_learner_typed_is_in_no_metric_and_no_log(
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


# ---------------------------------------------------------------- to an alert


@pytest.fixture
def room(db: None) -> Classroom:
    school = School.objects.create(name="North")
    room = Classroom.objects.create(school=school, name="5a", app_names=["maths"])
    ClassroomTeacher.objects.create(classroom=room, user=get_user_model().objects.create_user("rosa"))
    Student.objects.create(student_id="ada", school=school)
    Enrollment.objects.create(classroom=room, student_id="ada")
    return room


def detected(room: Classroom) -> list[str]:
    """The kinds of alerts that a worker raises of what is stored, 40 s from now."""
    from usability.worker import Worker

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
        clock.now += dt.timedelta(seconds=1)
    return list(TeacherDashboardAlert.objects.filter(classroom=room).values_list("alert_type", flat=True))


@pytest.mark.django_db
def test_wrong_answers_in_statements_alert_the_teacher(room: Classroom, store: Store) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    moments = [(now - dt.timedelta(seconds=8 * place)).isoformat() for place in range(7, 0, -1)]
    store.put([statement(timestamp=moment) for moment in moments])

    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_a_page_that_is_completed_after_each_wrong_answer_does_not_hide_them(
    room: Classroom, store: Store
) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    page = {"object": {"id": "https://maths.example/pages/1"}, "result": {"score": {"raw": 4, "max": 5}}}
    store.put(
        [
            statement(timestamp=(now - dt.timedelta(seconds=ago_s)).isoformat(), **changed)
            for wrong_s in (30, 20, 10)
            for ago_s, changed in ((wrong_s, {}), (wrong_s - 1, {"did": "completed", **page}))
        ]
    )

    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_right_answers_in_statements_alert_nobody(room: Classroom, store: Store) -> None:
    now = dt.datetime.now(tz=dt.UTC)
    moments = [(now - dt.timedelta(seconds=8 * place)).isoformat() for place in range(7, 0, -1)]
    store.put([statement(timestamp=moment, result={"success": True}) for moment in moments])

    assert "accuracy" not in detected(room)


@pytest.mark.django_db
def test_wrong_answers_in_caliper_events_alert_the_teacher(room: Classroom, key: Callable[..., str]) -> None:
    """A sensor tells that an item is completed before anybody knows whether it is right."""
    now = dt.datetime.now(tz=dt.UTC)
    events = [
        event | {"eventTime": (now - dt.timedelta(seconds=ago_s)).isoformat()}
        for graded_s in (30, 20, 10)
        for ago_s, event in ((graded_s + 1, simple("AssessmentItemEvent", "Completed")), (graded_s, graded()))
    ]

    assert posted("caliper", envelope(*events), key()).json()["accepted"] == 6
    assert "accuracy" in detected(room)


@pytest.mark.django_db
def test_who_asks_for_help_by_a_statement_is_seen(room: Classroom, store: Store) -> None:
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
    ("kind", "action"), [pair for pair in caliper._MAKERS if pair[0] not in ("GradeEvent", "FeedbackEvent")]
)
def test_an_event_is_a_metric_of_its_actor(kind: str, action: str) -> None:
    made = caliper.meaning_of(simple(kind, action), app_name="maths")

    assert isinstance(made, dict)
    assert made["student_id"] == "ada"
    assert made["metadata"] == {"item": "maths.example/pages/1"}


def test_a_grade_is_an_answer_of_who_attempted() -> None:
    wrong = caliper.meaning_of(graded(), app_name="maths")
    right = caliper.meaning_of(graded(generated={"maxScore": 2, "scoreGiven": 2}), app_name="")

    assert isinstance(wrong, dict)
    assert isinstance(right, dict)
    assert (wrong["student_id"], wrong["metric_value"], wrong["session_id"]) == ("ada", 0.0, "s-1")
    assert wrong["metadata"] == {"item": "maths.example/items/7", "correct": False, "attempt": 2}
    assert (right["metric_value"], right["app_name"]) == (1.0, "caliper")


def test_a_grade_has_its_assessment_as_skill_and_took_as_long_as_its_attempt() -> None:
    item = {"id": "https://maths.example/items/7", "isPartOf": "https://maths.example/halves"}
    times = {"startedAtTime": "2026-03-01T12:00:00.000Z", "endedAtTime": "2026-03-01T12:00:42.500Z"}
    event = graded(object=attempt(assignable=item | {"type": "AssessmentItem"}, **times))

    made = caliper.meaning_of(event, app_name="maths")

    assert isinstance(made, dict)
    assert (made["metadata"]["skill"], made["metadata"]["duration_ms"]) == ("maths.example/halves", 42_500)


@pytest.mark.parametrize(
    ("reason", "event"),
    [
        ("wrong_type", 7),
        ("no_event", {"type": "Person", "id": "x"}),
        ("unknown_event", simple("ThreadEvent", "MarkedAsRead")),
        ("unknown_event", simple("ViewEvent", "Viewed") | {"action": ["Viewed"]}),
        ("bad_time", simple("ViewEvent", "Viewed") | {"eventTime": "yesterday"}),
        ("no_pseudonym", simple("ViewEvent", "Viewed") | {"actor": "https://x.example/users/Ada%20L"}),
        ("no_score", graded(generated={})),
        ("no_item", graded(object=attempt(assignable={"id": "a:b", "type": "Assessment"}))),
        ("no_scale", simple("FeedbackEvent", "Ranked")),
        ("no_scale", ranked("happy", type="MultiselectScale", itemValues=["happy", "unhappy"])),
        ("no_scale", ranked(10**400, minValue=0, maxValue=5)),
        ("no_scale", ranked(3, minValue=-(10**400), maxValue=5)),
    ],
)
def test_an_event_that_is_kept_out_has_a_reason(reason: str, event: Any) -> None:
    made = caliper.meaning_of(event, app_name="maths")

    assert isinstance(made, LeftOut)
    assert made.reason == reason


@pytest.mark.django_db
def test_an_envelope_is_taken_once_and_says_what_was_kept_out(key: Callable[..., str]) -> None:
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
def test_the_same_envelope_of_another_app_is_no_repetition(key: Callable[..., str]) -> None:
    sent = envelope(graded())

    answers = [posted("caliper", sent, key(app_name=app_name)) for app_name in ("maths", "piano")]

    assert [answer.json()["duplicate"] for answer in answers] == [False, False]


@pytest.mark.django_db
def test_the_clock_of_a_sensor_is_corrected(key: Callable[..., str]) -> None:
    slow = dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=30)

    answer = posted("caliper", envelope(graded(eventTime=slow.isoformat()), sendTime=slow.isoformat()), key())

    assert answer.json()["accepted"] == 1
    assert abs(UsabilityMetric.objects.get().timestamp - dt.datetime.now(tz=dt.UTC)) < dt.timedelta(
        seconds=30
    )


@pytest.mark.django_db
def test_a_ranking_is_a_rating_from_1_to_5(key: Callable[..., str]) -> None:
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
def test_a_scale_of_numbers_goes_by_them_and_one_of_words_by_their_order(
    selection: Any, points: list[Any], rating: int
) -> None:
    made = caliper.meaning_of(ranked(selection, type="LikertScale", itemValues=points), app_name="maths")

    assert isinstance(made, caliper.Rating)
    assert made.rating == rating


def ranked_ago(selection: int, **ago: int) -> dict[str, Any]:
    at = dt.datetime.now(tz=dt.UTC) - dt.timedelta(**ago)
    return ranked(selection, minValue=1, maxValue=5) | {"eventTime": at.isoformat()}


@pytest.mark.django_db
def test_a_ranking_that_comes_late_is_of_its_own_time(key: Callable[..., str]) -> None:
    sent = envelope(ranked_ago(1, days=3), ranked_ago(2, days=8), ranked_ago(3, days=-1))

    answer = posted("caliper", sent, key()).json()

    assert [entry["index"] for entry in answer["rejected"]] == [1, 2]
    at = SatisfactionRating.objects.get(rating=1).created_at
    assert at == UsabilityMetric.objects.get().timestamp
    assert at < dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=2)


@pytest.mark.django_db
def test_the_later_ranking_of_a_sitting_holds_wherever_it_stands_in_the_envelope(
    key: Callable[..., str],
) -> None:
    posted("caliper", envelope(ranked_ago(5, minutes=1), ranked_ago(1, minutes=2)), key())

    assert SatisfactionRating.objects.get().rating == UsabilityMetric.objects.get().metric_value == 5


@pytest.mark.django_db
def test_a_ranking_from_before_the_one_that_is_kept_does_not_replace_it(key: Callable[..., str]) -> None:
    secret = key()
    posted("caliper", envelope(ranked_ago(5, minutes=1)), secret)

    posted("caliper", envelope(ranked_ago(1, hours=1)), secret)

    assert SatisfactionRating.objects.get().rating == UsabilityMetric.objects.get().metric_value == 5


@pytest.mark.django_db
def test_a_ranking_from_between_two_that_came_before_it_replaces_neither(key: Callable[..., str]) -> None:
    secret = key()

    for minutes in (3, 1, 2):
        posted("caliper", envelope(ranked_ago(minutes, minutes=minutes)), secret)

    assert SatisfactionRating.objects.get().rating == 1


@pytest.mark.django_db
def test_a_ranking_that_is_sent_again_does_not_replace_a_later_one(key: Callable[..., str]) -> None:
    """With its first `sendTime` it would be dated as if the sensor's clock were slow."""
    secret, first = key(), envelope(ranked_ago(1))
    posted("caliper", first, secret)
    posted("caliper", envelope(ranked_ago(5)), secret)

    again = posted("caliper", first, secret)

    assert SatisfactionRating.objects.get().rating == 5
    assert UsabilityMetric.objects.count() == 2
    assert again.json()["duplicate"]


@pytest.mark.django_db
def test_ratings_cost_as_many_queries_however_many_they_are(key: Callable[..., str]) -> None:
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
def test_envelopes_about_the_same_new_pupils_do_not_wait_for_each_other(key: Callable[..., str]) -> None:
    """PostgreSQL once ended one of them as a deadlock."""

    def by(student: str) -> dict[str, Any]:
        event = ranked("3", type="LikertScale", itemValues=["1", "2", "3"])
        return event | {"actor": f"https://maths.example/users/{student}"}

    secret = key()
    with transaction.atomic():
        assert posted("caliper", envelope(by("ada")), secret).json()["accepted"] == 1
        other = beside(posted, "caliper", envelope(by("ben"), by("ada")), secret)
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
def test_what_is_no_envelope_is_refused_by_its_place(
    key: Callable[..., str], loc: list[Any], body: Any
) -> None:
    answer = posted("caliper", body, key())

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"] == loc


# ---------------------------------------------------------------- when PostgreSQL goes


def test_a_connection_that_ends_while_the_metrics_are_copied_is_a_503(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ended(_encoded: object) -> bytes:
        raise AdminShutdown

    monkeypatch.setattr("usability.ingest.direct.copy_data", ended)

    answer = store("POST", "statements", statement())

    assert (answer.status_code, answer.get("Retry-After"), store.ids()) == (503, "1", [])


@pytest.mark.django_db(transaction=True)
def test_statements_that_are_stored_are_acknowledged_though_they_could_not_be_counted(store: Store) -> None:
    """Without ids they would be stored again by whoever repeats them."""
    with lost_at("INSERT INTO usability_apphealthcount"):
        ids = store.put(statement())

    assert (store.ids(), UsabilityMetric.objects.count()) == (ids, 1)
