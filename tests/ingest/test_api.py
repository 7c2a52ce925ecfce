"""The usability endpoints that Django serves: authorization, responses and stored effects."""

import datetime as dt
import json
import re
import uuid
from dataclasses import dataclass, replace
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.test import Client
from django.utils import timezone

from gaia_site.api import idempotency
from gaia_site.api.docs import schema
from gaia_site.keys import forget_keys, issue_key
from gaia_site.models import Scope
from tests.ingest.senders import metric
from usability import services
from usability.models import (
    App,
    AppHealthCount,
    Classroom,
    ClassroomTeacher,
    Enrollment,
    HelpRequest,
    Intervention,
    SatisfactionRating,
    School,
    Student,
    StudentAccess,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.storage.partitions import ensure_partitions

pytestmark = pytest.mark.django_db

NOW = dt.datetime.now(tz=dt.UTC)


class Caller:
    def __init__(self, secret: str | None) -> None:
        self._secret = secret

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        if self._secret:
            headers.setdefault("Authorization", f"Bearer {self._secret}")
        data = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        content_type = headers.pop("Content_Type", "application/json")
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return Client().generic(method, f"/api/v1/usability/{path}", data, content_type, headers=named)


@dataclass
class World:
    """Rosa teaches Ada and Ben; Otto teaches Cleo. All use the app maths."""

    rosa: Caller
    otto: Caller
    app: Caller
    piano: Caller
    admin: Caller
    nobody: Caller
    room: Classroom
    other_room: Classroom


@pytest.fixture
def world(db: None) -> World:
    forget_keys()
    ensure_partitions(NOW.date())
    people = {name: get_user_model().objects.create_user(name) for name in ("rosa", "otto", "apps", "root")}
    school = School.objects.create(name="North")
    rooms = {}
    for teacher, room, students in (("rosa", "5a", ("ada", "ben")), ("otto", "5b", ("cleo",))):
        rooms[room] = Classroom.objects.create(school=school, name=room, app_names=["maths"])
        ClassroomTeacher.objects.create(classroom=rooms[room], user=people[teacher])
        for place, student_id in enumerate(students, 1):
            Student.objects.create(student_id=student_id, display_name=student_id.title() + " Secret")
            Enrollment.objects.create(classroom=rooms[room], student_id=student_id, seat=f"A{place}")

    def caller(owner: str, *scopes: str, **more: Any) -> Caller:
        return Caller(issue_key(name=f"{owner}'s", owner=people[owner], scopes=scopes, **more)[1])

    yield World(
        rosa=caller("rosa", "teacher"),
        otto=caller("otto", "teacher"),
        app=caller("apps", "metrics:write", "metrics:read", app_name="maths"),
        piano=caller("apps", "metrics:write", "metrics:read", app_name="piano"),
        admin=caller("root", "admin"),
        nobody=Caller(None),
        room=rooms["5a"],
        other_room=rooms["5b"],
    )
    forget_keys()


def recorded(student_id: str = "ada", **fields: Any) -> None:
    services.record_metrics([metric(student_id=student_id, **fields)])


def alerted(world: World, student_id: str = "ada") -> TeacherDashboardAlert:
    event = services.record_event(
        student_id=student_id,
        app_name="maths",
        event_type="accuracy",
        severity="high",
        details={"reason": "5 errors in a row"},
        detected_at=NOW,
        detector="error_streak",
        params_version="1",
    )
    return services.raise_alert(
        student_id=student_id,
        app_name="maths",
        alert_type="accuracy",
        severity="warning",
        details={"reason": "5 errors in a row"},
        event=event,
    )


# ---------------------------------------------------------------- authorization

READS = (
    "students/ada/metrics",
    "students/ada/frustration",
    "students/ada/ratings",
    "students/ada/timeline",
    "classrooms/{room}/metrics",
    "classrooms/{room}/live",
    "classrooms/{room}/snapshots",
    "classrooms/{room}/struggling",
    "alerts/{alert}",
    "alerts/{alert}/interventions",
)
STEPS = (
    "alerts/{alert}/acknowledge",
    "alerts/{alert}/snooze",
    "alerts/{alert}/resolve",
    "alerts/{alert}/dismiss",
    "alerts/{alert}/on-my-way",
    "alerts/{alert}/interventions",
    "frustration-events/{event}/acknowledge",
    "frustration-events/{event}/resolve",
)


def filled(path: str, world: World, alert: TeacherDashboardAlert) -> str:
    return path.format(room=world.room.pk, alert=alert.pk, event=alert.event_id)


@pytest.mark.parametrize("path", READS)
def test_read_is_200_for_own_teacher_404_for_other_teacher_and_401_anonymously(
    world: World, path: str
) -> None:
    path = filled(path, world, alerted(world))

    assert world.rosa("GET", path).status_code == 200
    assert world.admin("GET", path).status_code == 200
    refused = world.otto("GET", path)
    assert (refused.status_code, refused.json()["type"]) == (404, "not-found")
    assert world.nobody("GET", path).status_code == 401


@pytest.mark.parametrize("path", STEPS)
def test_only_the_students_own_teacher_can_act_on_an_alert_or_event(world: World, path: str) -> None:
    path = filled(path, world, alerted(world))

    assert world.otto("POST", path, {}).status_code == 404
    assert world.app("POST", path, {}).status_code == 403
    assert world.nobody("POST", path, {}).status_code == 401
    assert world.rosa("POST", path, {}).status_code in (200, 201)


TEACHERS = {"teacher", "admin"}
READERS = {"metrics:read", *TEACHERS}
OPENED_BY = {
    "POST metrics": {"metrics:write", "token"},
    "POST ratings": {"metrics:write", "token"},
    "POST sessions": {"metrics:write"},
    "POST caliper": {"metrics:write"},
    "POST xapi/statements": {"metrics:write"},
    "GET help-requests/*": {"metrics:write", "token", *READERS},
    "GET students/*/metrics": READERS,
    "GET students/*/frustration": READERS,
    "GET students/*/ratings": READERS,
    "GET students/*/timeline": READERS,
    "GET frustration-events": READERS,
    "GET ratings": READERS,
    "GET ratings/summary": READERS,
    "GET apps/*/health": READERS,
}


def test_each_endpoint_admits_exactly_its_listed_scopes_or_else_teachers_only(world: World) -> None:
    owner = get_user_model().objects.get(username="rosa")
    callers = {one: Caller(issue_key(name=one, owner=owner, scopes=[one])[1]) for one in Scope.values}
    callers["token"] = browser_of_ada(world)
    calls = [
        f"{verb.upper()} {re.sub(r'{[^}]+}', '*', path.removeprefix('/api/v1/usability/'))}"
        for path, verbs in schema()["paths"].items()
        for verb in verbs
        if path.startswith("/api/v1/usability/")
    ]

    def let_in(call: str) -> set[str]:
        verb, path = call.replace("*", str(uuid.uuid4())).split()
        return {name for name, caller in callers.items() if caller(verb, path, {}).status_code != 403}

    assert {call: let_in(call) for call in calls} == dict.fromkeys(calls, TEACHERS) | OPENED_BY


def test_undo_by_another_teacher_is_404(world: World) -> None:
    assert world.otto("POST", f"alerts/{alerted(world).pk}/undo", {}).status_code == 404


def test_teacher_lists_contain_only_rows_of_their_own_classes(world: World) -> None:
    alerted(world, "ada")
    alerted(world, "cleo")

    for path in ("alerts", "frustration-events"):
        assert [row["student_id"] for row in world.rosa("GET", path).json()["results"]] == ["ada"]
        assert [row["student_id"] for row in world.otto("GET", path).json()["results"]] == ["cleo"]
        assert len(world.admin("GET", path).json()["results"]) == 2
    assert [room["name"] for room in world.rosa("GET", "classrooms").json()["results"]] == ["5a"]
    assert world.rosa("GET", "classrooms?limit=1").json()["next"] is None


def test_timeline_shows_the_display_name_to_a_teacher_but_not_to_an_app(world: World) -> None:
    recorded()

    answer = world.app("GET", "students/ada/timeline")

    assert answer.status_code == 200
    assert b"Secret" not in answer.content
    assert b"Ada Secret" in world.rosa("GET", "students/ada/timeline").content


def test_last_seen_does_not_reveal_a_students_activity_in_another_app(world: World) -> None:
    recorded(app_name="piano", timestamp=(NOW - dt.timedelta(hours=1)).isoformat())
    Student.objects.filter(student_id="ada").update(first_seen_app="maths")

    assert world.app("GET", "students/ada/timeline").json()["last_seen"] is None
    assert world.piano("GET", "students/ada/timeline").json()["last_seen"] is not None
    assert world.rosa("GET", "students/ada/timeline").json()["last_seen"] is not None


def test_app_reads_its_own_metrics_and_gets_404_for_another_apps_student(world: World) -> None:
    recorded()

    (metric,) = world.app("GET", "students/ada/metrics").json()["results"]
    assert metric["metadata"] == {}
    assert world.piano("GET", "students/ada/metrics").status_code == 404


def test_filtering_by_another_apps_name_does_not_reveal_its_counts(world: World) -> None:
    recorded(metric_type="error", metric_value=1)
    recorded(app_name="piano", metric_type="keypress", metric_value=7)

    def keys_told_to(app: Caller) -> float:
        buckets = app("GET", "students/ada/metrics?app_name=piano&bucket_s=60").json()["results"]
        return sum(bucket["keypresses"] for bucket in buckets)

    assert (keys_told_to(world.app), keys_told_to(world.piano)) == (0, 7)


def test_student_timeline_is_sent_with_cache_control_no_store(world: World) -> None:
    assert world.rosa("GET", "students/ada/timeline")["Cache-Control"] == "no-store"


def test_each_permitted_view_of_a_student_is_written_to_the_access_log(world: World) -> None:
    for view in ("metrics", "frustration", "ratings", "timeline"):
        world.rosa("GET", f"students/ada/{view}")
        world.otto("GET", f"students/ada/{view}")

    looks = list(StudentAccess.objects.order_by("id").values_list("user__username", "student_id", "action"))
    assert looks == [
        ("rosa", "ada", f"view_{view}") for view in ("metrics", "frustration", "ratings", "timeline")
    ]


@pytest.mark.parametrize(
    ("path", "action"),
    [
        ("alerts", "list_alerts"),
        ("alerts/{alert}", "view_alert"),
        ("alerts/{alert}/interventions", "list_interventions"),
        ("frustration-events", "list_frustration"),
        ("ratings", "list_ratings"),
    ],
)
def test_reading_rows_about_students_is_written_to_the_access_log(
    world: World, path: str, action: str
) -> None:
    services.record_rating(**rating())

    world.rosa("GET", filled(path, world, alerted(world)))

    assert list(StudentAccess.objects.values_list("student_id", "action")) == [("ada", action)]


# ---------------------------------------------------------------- responses


def test_four_student_views_accept_and_reject_the_same_query_parameters(world: World) -> None:
    asked = "app_name=typing&metric_type=answer&bucket_s=3600"
    for view in ("metrics", "frustration", "ratings", "timeline"):
        assert world.rosa("GET", f"students/ada/{view}?{asked}").status_code == 200, view
        assert world.rosa("GET", f"students/ada/{view}?bucket_s=0").status_code == 400, view
        assert world.rosa("GET", f"students/ada/{view}?metric_type=").status_code == 400, view
        assert world.rosa("GET", f"students/ada/{view}?colour=red").status_code == 400, view


def test_views_of_an_unknown_student_are_404(world: World) -> None:
    for view in ("metrics", "frustration", "ratings", "timeline"):
        assert world.rosa("GET", f"students/nobody-of-that-name/{view}").status_code == 404


def test_student_metrics_are_paginated_oldest_first(world: World) -> None:
    for age_s in (30, 20, 10):
        recorded(timestamp=(NOW - dt.timedelta(seconds=age_s)).isoformat(), metric_value=age_s)

    first = world.rosa("GET", "students/ada/metrics?limit=2").json()
    second = Client().get(first["next"], headers={"Authorization": f"Bearer {world.rosa._secret}"}).json()

    assert [row["metric_value"] for row in first["results"] + second["results"]] == [30, 20, 10]
    assert second["next"] is None


def test_default_period_does_not_move_between_pages(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Yesterday's lesson at the same hour lies at the very start of the default period."""
    began = timezone.now() - dt.timedelta(days=1)
    for number in (1, 2, 3):
        recorded(timestamp=(began + dt.timedelta(minutes=number)).isoformat(), metric_value=number)
    first = world.rosa("GET", "students/ada/metrics?limit=1").json()

    monkeypatch.setattr(timezone, "now", lambda: began + dt.timedelta(days=1, minutes=2.5))
    second = Client().get(first["next"], headers={"Authorization": f"Bearer {world.rosa._secret}"}).json()

    assert [row["metric_value"] for row in first["results"] + second["results"]] == [1, 2]


def test_student_metrics_can_be_aggregated_into_time_buckets(world: World) -> None:
    recorded(metric_type="keypress", metric_value=7)
    recorded(metric_type="backspace", metric_value=3)

    answer = world.rosa("GET", "students/ada/metrics?bucket_s=3600").json()

    assert sum(bucket["keypresses"] for bucket in answer["results"]) == 7
    assert sum(bucket["backspaces"] for bucket in answer["results"]) == 3


def test_timeline_can_be_filtered_by_app_and_metric_type(world: World) -> None:
    at = timezone.now().isoformat()  # one time for all, so that they cannot fall into two buckets
    for app_name in ("maths", "piano"):
        recorded(app_name=app_name, metric_type="keypress", metric_value=7, timestamp=at)
        recorded(app_name=app_name, metric_type="error", metric_value=1, timestamp=at)
    alerted(world)

    def counted(query: str) -> tuple[float, float, int]:
        page = world.rosa("GET", f"students/ada/timeline?bucket_s=60&{query}").json()
        (bucket,) = page["buckets"]
        return bucket["keypresses"], bucket["errors"], len(page["episodes"])

    assert counted("app_name=maths") == (7, 1, 1)
    assert counted("app_name=piano") == (7, 1, 0)
    assert counted("app_name=piano&metric_type=error") == (0, 1, 0)


@pytest.mark.parametrize(
    "query",
    [
        "since=yesterday",
        "since=2026-01-01T00:00:00",
        "since=2026-01-02T00:00:00Z&until=2026-01-01T00:00:00Z",
        "bucket_s=0",
        "bucket_s=x",
        "colour=red",
        "limit=501",
        "since=1970-01-02T00:00:00Z",
        "bucket_s=1",
    ],
)
def test_invalid_or_unknown_query_parameter_of_student_metrics_is_400(world: World, query: str) -> None:
    answer = world.rosa("GET", f"students/ada/metrics?{query}")

    assert (answer.status_code, answer.json()["type"]) == (400, "validation-error")
    assert answer.json()["errors"][0]["loc"][0] == "query"


@pytest.mark.parametrize("query", ["student_id=", "since=2026-01-01T00:00:00", "min_index=7"])
def test_event_list_rejects_an_invalid_or_unknown_parameter_by_name(world: World, query: str) -> None:
    answer = world.rosa("GET", f"frustration-events?{query}")

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"] == ["query", query.partition("=")[0]]


def test_frustration_view_has_no_last_metric_time_until_a_metric_arrives(world: World) -> None:
    assert world.rosa("GET", "students/ada/frustration").json()["last_metric_at"] is None

    recorded()

    assert world.rosa("GET", "students/ada/frustration").json()["last_metric_at"] is not None


def test_events_can_be_filtered_by_severity_student_app_and_resolution(world: World) -> None:
    alert = alerted(world)

    def found(query: str) -> int:
        return len(world.rosa("GET", f"frustration-events?{query}").json()["results"])

    assert (found("severity=high"), found("severity=low"), found("unresolved=true")) == (1, 0, 1)
    assert (found("student_id=ada"), found("student_id=ben"), found("app_name=piano")) == (1, 0, 0)
    world.rosa("POST", f"frustration-events/{alert.event_id}/resolve")
    assert (found("unresolved=true"), found("unresolved=false")) == (0, 1)
    assert (found("unresolved=1"), found("unresolved=0")) == (0, 1)


def test_reference_events_are_listed_only_when_asked_for_by_type(world: World) -> None:
    event = alerted(world).event
    event.event_type = "reference"
    event.save()

    found = [
        world.rosa("GET", f"frustration-events{query}").json() for query in ("", "?event_type=reference")
    ]

    assert [len(one["results"]) for one in found] == [0, 1]


def test_event_that_ended_without_resolution_is_not_listed_as_unresolved(world: World) -> None:
    event = alerted(world).event
    event.ended_at = event.detected_at
    event.save()

    found = [world.rosa("GET", f"frustration-events?unresolved={flag}").json() for flag in ("true", "false")]

    assert [len(one["results"]) for one in found] == [0, 1]


def test_second_acknowledgement_of_an_event_keeps_the_first_timestamp(world: World) -> None:
    alert = alerted(world)

    first = world.rosa("POST", f"frustration-events/{alert.event_id}/acknowledge").json()["acknowledged_at"]
    second = world.rosa("POST", f"frustration-events/{alert.event_id}/acknowledge").json()["acknowledged_at"]

    assert first == second is not None


def test_alert_moves_through_its_states_and_cannot_be_snoozed_once_resolved(world: World) -> None:
    path = f"alerts/{alerted(world).pk}"

    assert world.rosa("POST", f"{path}/acknowledge", {"note": "I see"}).json()["state"] == "acknowledged"
    assert world.rosa("POST", f"{path}/on-my-way").json()["state"] == "helping"
    until = world.rosa("POST", f"{path}/snooze", {"duration_s": 90}).json()["snoozed_until"]
    assert 60 < (dt.datetime.fromisoformat(until) - timezone.now()).total_seconds() <= 90
    assert world.rosa("POST", f"{path}/resolve").json()["state"] == "resolved"
    assert world.rosa("POST", f"{path}/snooze").status_code == 409
    assert world.rosa("POST", f"{path}/snooze", {"kind": "talked"}).status_code == 409
    assert not Intervention.objects.exists()


@pytest.mark.parametrize(
    ("action", "body", "state", "recorded"),
    [
        ("acknowledge", {"intervention_note": "we drew it"}, "acknowledged", ("other", "we drew it")),
        ("snooze", {"kind": "paired"}, "new", ("paired", "")),
        (
            "resolve",
            {"intervention_note": "we drew it", "kind": "explained"},
            "resolved",
            ("explained", "we drew it"),
        ),
    ],
)
def test_action_on_an_alert_records_the_help_that_its_body_names(
    world: World, action: str, body: dict[str, str], state: str, recorded: tuple[str, str]
) -> None:
    alert = world.rosa("POST", f"alerts/{alerted(world).pk}/{action}", body).json()

    assert alert["state"] == state
    assert [(one["kind"], one["intervention_note"]) for one in alert["interventions"]] == [recorded]


@pytest.mark.parametrize(
    ("action", "component"), [("acknowledge", "RemarkWithHelpRequest"), ("snooze", "SnoozeRequest")]
)
def test_action_with_the_schemas_defaults_records_no_help(world: World, action: str, component: str) -> None:
    """A generated client sends every default."""
    fields = schema()["components"]["schemas"][component]["properties"]
    defaults = {name: field["default"] for name, field in fields.items() if "default" in field}

    alert = world.rosa("POST", f"alerts/{alerted(world).pk}/{action}", defaults).json()

    assert alert["interventions"] == []


def test_intervention_is_stored_with_its_teacher_and_listed(world: World) -> None:
    path = f"alerts/{alerted(world).pk}/interventions"

    made = world.rosa("POST", path, {"intervention_note": "we drew it", "kind": "explained"})

    assert made.status_code == 201
    assert (made.json()["kind"], made.json()["intervention_note"], made.json()["effect"]) == (
        "explained",
        "we drew it",
        None,
    )
    assert Intervention.objects.get().teacher.username == "rosa"
    assert [row["id"] for row in world.rosa("GET", path).json()["results"]] == [made.json()["id"]]


@pytest.mark.parametrize(
    "body", [[], 0, "text", {"kind": 3}, {"kind": "two words"}, {"intervention_note": 3}]
)
def test_malformed_intervention_is_400_and_not_stored(world: World, body: Any) -> None:
    answer = world.rosa("POST", f"alerts/{alerted(world).pk}/interventions", body)

    assert (answer.status_code, answer.json()["type"]) == (400, "validation-error")
    assert not Intervention.objects.exists()


def test_retry_with_the_same_idempotency_key_records_one_intervention(world: World) -> None:
    path = f"alerts/{alerted(world).pk}/interventions"
    body = {"intervention_note": "we drew it", "kind": "explained"}

    first = world.rosa("POST", path, body, Idempotency_Key="tap-1")
    second = world.rosa("POST", path, body, Idempotency_Key="tap-1")

    assert first.content == second.content
    assert second.headers["Idempotent-Replayed"] == "true"
    assert Intervention.objects.count() == 1


def test_forbidden_request_does_not_use_up_its_idempotency_key(world: World) -> None:
    answers = [
        world.app("POST", "ratings", rating(app_name=app_name), Idempotency_Key="tap-1")
        for app_name in ("piano", "maths")
    ]

    assert [answer.status_code for answer in answers] == [403, 201]


def test_intervention_is_rolled_back_if_its_idempotent_response_is_not_saved(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the client's retry would create a second intervention."""
    path = f"alerts/{alerted(world).pk}/interventions"
    monkeypatch.setattr(idempotency, "_write", lambda outcome: False)

    answer = world.rosa("POST", path, {"kind": "explained"}, Idempotency_Key="tap-1")

    assert answer.status_code == 503
    assert not Intervention.objects.exists()


def test_struggling_list_has_only_students_of_the_class_with_an_open_signal(world: World) -> None:
    alerted(world, "ada")
    alerted(world, "cleo")

    (one,) = world.rosa("GET", f"classrooms/{world.room.pk}/struggling").json()["results"]

    assert (one["pupil"]["student_id"], one["pupil"]["seat"]) == ("ada", "A1")
    assert world.rosa("GET", f"classrooms/{world.room.pk}/struggling?app_name=piano").json()["results"] == []


def test_struggling_list_is_cut_to_its_limit(world: World) -> None:
    alerted(world, "ada")
    alerted(world, "ben")
    address = f"classrooms/{world.room.pk}/struggling"

    first, _ = world.rosa("GET", f"{address}?limit=500").json()["results"]

    assert world.rosa("GET", f"{address}?limit=1").json()["results"] == [first]


def test_classroom_list_is_paginated_in_the_requested_order(world: World) -> None:
    first = world.admin("GET", "classrooms?limit=1&ordering=-name").json()
    second = Client().get(first["next"], headers={"Authorization": f"Bearer {world.admin._secret}"}).json()

    assert [card["name"] for card in first["results"] + second["results"]] == ["5b", "5a"]
    assert second["next"] is None


def test_classroom_metrics_count_only_the_students_of_that_class(world: World) -> None:
    recorded("ada", metric_type="answer", metric_value=0)
    recorded("cleo", metric_type="answer", metric_value=0)

    found = world.rosa("GET", f"classrooms/{world.room.pk}/metrics").json()

    assert (found["total_students"], found["active_students"]) == (2, 1)


def test_classroom_metrics_count_each_completion_once_whatever_its_value(world: World) -> None:
    for value in (0, 100):
        recorded("ada", metric_type="completion", metric_value=value)
        recorded("ada", metric_type="keypress", metric_value=value)

    found = world.rosa("GET", f"classrooms/{world.room.pk}/metrics").json()

    assert found["counts"] == {"completion": 2, "keypress": 100}


# ---------------------------------------------------------------- ratings, tokens, help, health


def rating(**fields: Any) -> dict[str, Any]:
    return {"student_id": "ada", "app_name": "maths", "session_id": "sitting-1", "rating": 4} | fields


def test_second_rating_of_a_session_replaces_the_first(world: World) -> None:
    assert world.app("POST", "ratings", rating()).status_code == 201
    assert world.app("POST", "ratings", rating(rating=2, feedback_text="hard")).status_code == 201

    assert list(SatisfactionRating.objects.values_list("rating", "feedback_text")) == [(2, "hard")]


@pytest.mark.parametrize(
    "wrong",
    [
        {"rating": 0},
        {"rating": 6},
        {"rating": 3.5},
        {"rating": "4"},
        {"rating": True},
        {"student_id": "not an id"},
        {"student_id": "x" * 51},
        {"session_id": ""},
        {"feedback_text": "x" * 1001},
        {"colour": "red"},
    ],
)
def test_invalid_rating_is_400_and_names_the_field(world: World, wrong: dict[str, Any]) -> None:
    answer = world.app("POST", "ratings", rating(**wrong))

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"] == ["body", next(iter(wrong))]
    assert not SatisfactionRating.objects.exists()


def test_only_the_apps_own_key_can_post_its_ratings(world: World) -> None:
    assert world.piano("POST", "ratings", rating()).status_code == 403
    assert world.rosa("POST", "ratings", rating()).status_code == 403


def test_rating_summary_averages_visible_ratings_and_is_null_without_any(world: World) -> None:
    assert world.rosa("GET", "ratings/summary").json()["average"] is None

    world.app("POST", "ratings", rating(rating=4))
    world.app("POST", "ratings", rating(rating=1, session_id="sitting-2"))

    found = world.rosa("GET", "ratings/summary?app_name=maths").json()
    assert (found["average"], found["count"], found["counts"]["4"]) == (2.5, 2, 1)
    assert world.otto("GET", "ratings/summary").json()["count"] == 0


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ("student_id=ada", 2),
        ("student_id=cleo", 0),
        ("session_id=sitting-2", 1),
        ("rating=4", 1),
        ("until=2020-01-01T00:00:00Z", 0),
    ],
)
def test_rating_summary_takes_the_filters_of_the_list(world: World, query: str, count: int) -> None:
    world.app("POST", "ratings", rating(rating=4))
    world.app("POST", "ratings", rating(rating=1, session_id="sitting-2"))
    world.app("POST", "ratings", rating(rating=2, student_id="cleo"))

    assert world.rosa("GET", f"ratings/summary?{query}").json()["count"] == count


@pytest.mark.parametrize(
    ("query", "logged"),
    [("student_id=ada", ["ada"]), ("session_id=sitting-2", ["ada"]), ("app_name=maths", [])],
)
def test_rating_summary_of_one_student_or_session_is_in_the_access_log(
    world: World, query: str, logged: list[str]
) -> None:
    world.app("POST", "ratings", rating(session_id="sitting-2"))

    world.rosa("GET", f"ratings/summary?{query}")

    assert list(StudentAccess.objects.values_list("student_id", flat=True)) == logged


def test_session_token_can_only_write_and_only_for_its_own_student(world: World) -> None:
    made = world.app("POST", "sessions", {"student_id": "ada", "app_name": "maths"})
    assert made.status_code == 201
    browser = Caller(made.json()["token"])

    assert browser("POST", "ratings", rating()).status_code == 201
    assert browser("POST", "ratings", rating(student_id="ben")).status_code == 403
    assert browser("GET", "ratings").status_code == 403
    assert browser("GET", "students/ada/metrics").status_code == 403
    assert browser("POST", "sessions", {"student_id": "ada", "app_name": "maths"}).status_code == 403


def browser_of_ada(world: World) -> Caller:
    return Caller(world.app("POST", "sessions", {"student_id": "ada", "app_name": "maths"}).json()["token"])


@pytest.mark.parametrize("path", ["caliper", "xapi/statements"])
def test_session_token_is_forbidden_on_caliper_and_xapi_endpoints(world: World, path: str) -> None:
    """The token has the scope that these endpoints require, but their bodies may be about any student."""
    assert browser_of_ada(world)("POST", path, {}).status_code == 403


def test_session_token_gets_the_student_rate_limit(world: World) -> None:
    assert browser_of_ada(world)("POST", "ratings", rating())["RateLimit"].startswith('"pupil"')


def test_django_view_rejects_a_tokens_metrics_for_another_student_or_app(world: World) -> None:
    batch = [metric(student_id="ada"), metric(student_id="ben"), metric(student_id="ada", app_name="piano")]

    answer = browser_of_ada(world)("POST", "metrics", batch)

    assert [one["index"] for one in answer.json()["rejected"]] == [1, 2]


def test_session_token_requires_the_apps_own_key_and_a_valid_body(world: World) -> None:
    body = {"student_id": "ada", "app_name": "maths"}

    assert world.piano("POST", "sessions", body).status_code == 403
    assert world.rosa("POST", "sessions", body).status_code == 403
    for wrong in ({"ttl_s": 86_401}, {"ttl_s": 0}, {"student_id": "a b"}):
        assert world.app("POST", "sessions", body | wrong).status_code == 400


def test_help_request_state_follows_its_alert_and_is_hidden_from_other_students(world: World) -> None:
    token = world.app("POST", "sessions", {"student_id": "ada", "app_name": "maths"}).json()["token"]
    other = world.app("POST", "sessions", {"student_id": "ben", "app_name": "maths"}).json()["token"]
    recorded("ada", metric_type="help_request", metric_value=1)
    asked = HelpRequest.objects.get()
    path = f"help-requests/{asked.pk}"

    assert Caller(token)("GET", path).json() == {"state": "sent"}
    alert = alerted(world)
    HelpRequest.objects.update(alert=alert)
    for step, state in (("acknowledge", "seen"), ("on-my-way", "coming"), ("resolve", "done")):
        world.rosa("POST", f"alerts/{alert.pk}/{step}")
        assert Caller(token)("GET", path).json() == {"state": state}
    assert Caller(other)("GET", path).status_code == 404


@pytest.mark.parametrize(
    ("step", "told"),
    [("acknowledge", {"state": "done", "unanswered": True}), ("on-my-way", {"state": "done"})],
)
def test_expired_help_request_is_unanswered_unless_a_teacher_was_on_the_way(
    world: World, step: str, told: dict
) -> None:
    alert = alerted(world)
    asked = HelpRequest.objects.create(student_id="ada", app_name="maths", alert=alert)
    world.rosa("POST", f"alerts/{alert.pk}/{step}")

    TeacherDashboardAlert.objects.update(state="expired", closed_at=timezone.now())

    assert world.app("GET", f"help-requests/{asked.pk}").json() == told


def test_help_request_with_an_intervention_is_not_unanswered(world: World) -> None:
    alert = alerted(world)
    asked = HelpRequest.objects.create(student_id="ada", app_name="maths", alert=alert)
    alert.interventions.create(kind="explained")

    TeacherDashboardAlert.objects.update(state="resolved", closed_at=timezone.now())

    assert world.app("GET", f"help-requests/{asked.pk}").json() == {"state": "done"}


@pytest.mark.parametrize(("student_id", "is_detecting"), [("stranger", True), ("ada", False)])
def test_help_request_that_reaches_no_teacher_is_unanswered(
    world: World, settings: Any, student_id: str, *, is_detecting: bool
) -> None:
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=is_detecting)
    recorded(student_id, metric_type="help_request", metric_value=1)

    told = world.app("GET", f"help-requests/{HelpRequest.objects.get().pk}").json()

    assert told == {"state": "sent", "unanswered": True}


@pytest.mark.parametrize(("minutes", "more"), [(12, {}), (16, {"unanswered": True})])
def test_help_request_too_late_for_an_alert_is_unanswered_after_15_minutes(
    world: World, minutes: int, more: dict
) -> None:
    asked_at = timezone.now() - dt.timedelta(minutes=minutes)
    recorded("ada", metric_type="help_request", metric_value=1, timestamp=asked_at.isoformat())

    told = world.app("GET", f"help-requests/{HelpRequest.objects.get().pk}").json()

    assert told == {"state": "sent", **more}


def test_old_help_request_withdrawal_is_done_and_not_unanswered(world: World) -> None:
    long_ago = timezone.now() - dt.timedelta(minutes=16)
    recorded("ada", metric_type="help_request", metric_value=0, timestamp=long_ago.isoformat())

    told = world.app("GET", f"help-requests/{HelpRequest.objects.get().pk}").json()

    assert told == {"state": "done"}


def test_app_reads_its_own_health_and_gets_404_for_another_apps(world: World) -> None:
    hour = NOW.replace(minute=0, second=0, microsecond=0)
    for measure, label, count in (
        ("accepted", "", 8),
        ("late", "", 2),
        ("rejected", "bad_id", 3),
        ("dead_click", "item-7", 5),
        ("sdk", "1.2.0", 8),
    ):
        AppHealthCount.objects.create(app_name="maths", hour=hour, measure=measure, label=label, count=count)

    found = world.app("GET", "apps/maths/health").json()

    assert (found["metrics"], found["late_share"], found["rejected"]) == (8, 0.25, {"bad_id": 3})
    assert (found["dead_clicks"], found["sdk_versions"]) == ([["item-7", 5]], {"1.2.0": 8})
    assert world.piano("GET", "apps/maths/health").status_code == 404


def test_teacher_sees_an_apps_health_only_if_it_reports_on_their_class(world: World) -> None:
    AppHealthCount.objects.create(
        app_name="puzzles", hour=NOW.replace(minute=0, second=0, microsecond=0), measure="accepted", count=1
    )
    assert world.rosa("GET", "apps/puzzles/health").status_code == 404
    recorded("ada", app_name="puzzles")

    assert world.rosa("GET", "apps/puzzles/health").json()["metrics"] == 1
    assert world.otto("GET", "apps/puzzles/health").status_code == 404


# ---------------------------------------------------------------- metrics through the Django view


def test_django_view_deduplicates_batch_ids_per_app(world: World) -> None:
    batch = {"batch_id": "b-9", "metrics": [metric(), metric(metric_type="nonsense")]}

    first = world.app("POST", "metrics", batch)
    second = world.app("POST", "metrics", batch)

    assert (first.status_code, first.json()["accepted"], len(first.json()["rejected"])) == (202, 1, 1)
    assert (first.json()["duplicate"], second.json()["duplicate"]) == (False, True)
    assert UsabilityMetric.objects.count() == 1
    of_another_app = world.piano("POST", "metrics", batch | {"metrics": [metric(app_name="piano")]})
    assert not of_another_app.json()["duplicate"]


def test_student_token_cannot_use_up_the_batch_ids_of_its_app(world: World) -> None:
    browser_of_ada(world)("POST", "metrics", {"batch_id": "b-1", "metrics": [metric(student_id="ada")]})

    world.app("POST", "metrics", {"batch_id": "b-1", "metrics": [metric(student_id="ben")]})

    assert set(UsabilityMetric.objects.values_list("student_id", flat=True)) == {"ada", "ben"}


def test_django_view_validates_ndjson_without_storing_and_rejects_xml(world: World) -> None:
    lines = "\n".join(json.dumps(metric()) for _ in range(3)).encode()

    answer = world.app("POST", "metrics?validate_only=1", lines, Content_Type="application/x-ndjson")

    assert (answer.status_code, answer.json()["accepted"]) == (200, 3)
    assert not UsabilityMetric.objects.exists()
    assert world.app("POST", "metrics", b"<a/>", Content_Type="text/xml").status_code == 415


def test_retry_with_another_key_of_the_app_returns_the_same_help_request_id(world):
    other = Caller(
        issue_key(
            name="2",
            owner=get_user_model().objects.get(username="apps"),
            scopes=["metrics:write"],
            app_name="maths",
        )[1]
    )
    batch = {
        "batch_id": "b1",
        "metrics": [metric(student_id="ada", metric_type="help_request", metric_value=1)],
    }

    first, again = world.app("POST", "metrics", batch).json(), other("POST", "metrics", batch).json()

    assert first["help_requests"] == [str(HelpRequest.objects.get().pk)]
    assert again == first | {"duplicate": True}


def test_retried_batch_does_not_return_a_help_request_of_another_app(world: World) -> None:
    batch = {"batch_id": "b-1", "metrics": [metric(metric_type="help_request", metric_value=1)]}
    first = world.app("POST", "metrics", batch)
    recorded("stu-0001", app_name="piano", metric_type="help_request", metric_value=1)

    assert world.app("POST", "metrics", batch).json()["help_requests"] == first.json()["help_requests"]


def test_retried_batch_does_not_return_a_later_help_request(world: World) -> None:
    batch = {"batch_id": "b-1", "metrics": [metric(metric_type="help_request", metric_value=1)] * 2}
    first = world.app("POST", "metrics", batch).json()
    own = [str(asked.pk) for asked in HelpRequest.objects.order_by("pk")]
    world.app("POST", "metrics", batch | {"batch_id": "b-2"})

    assert world.app("POST", "metrics", batch).json()["help_requests"] == first["help_requests"] == own


def test_retried_batch_keeps_its_rejections_after_the_type_is_registered(world: World) -> None:
    batch = {"batch_id": "b-1", "metrics": [metric(), metric(metric_type="drag")]}
    first = world.app("POST", "metrics", batch).json()
    App.objects.update_or_create(name="maths", defaults={"metric_types": ["drag"]})

    again = world.app("POST", "metrics", batch).json()

    assert first["accepted"] == 1
    assert again == first | {"duplicate": True}


def test_metric_that_is_corrected_under_the_same_batch_id_is_not_reported_as_accepted(world: World) -> None:
    world.app("POST", "metrics", {"batch_id": "b-1", "metrics": [metric(), metric(metric_value=-1)]})

    again = world.app("POST", "metrics", {"batch_id": "b-1", "metrics": [metric(), metric()]}).json()

    assert again["accepted"] == UsabilityMetric.objects.count() == 1
    (rejection,) = again["rejected"]
    assert rejection["loc"] == ["body", "metrics", 1]
    assert "new batch_id" in rejection["msg"]


@pytest.mark.parametrize(
    ("content_type", "status"), [("application/json", 400), ("application/x-ndjson", 202)]
)
def test_django_view_treats_an_empty_body_like_the_hot_route(
    world: World, content_type: str, status: int
) -> None:
    headers = {"Authorization": f"Bearer {world.app._secret}"}

    answer = Client().generic("POST", "/api/v1/usability/metrics", CONTENT_TYPE=content_type, headers=headers)

    assert answer.status_code == status
