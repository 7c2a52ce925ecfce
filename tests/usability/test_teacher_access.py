"""Access control: Alice and Bob see 7B, Charlie sees 8C, apps see their own records, operators see all."""

import datetime as dt

import pytest
from django.contrib.auth.models import AnonymousUser
from django.test import Client
from django.utils import timezone
from usability_lessons import APP, Lesson, save_class_settings

from gaia_site.keys import principal_of
from tests.described import undescribed_answer
from usability import access, selectors, services
from usability.errors import NotFound, NotPermitted
from usability.models import Classroom, Enrollment, HelpRequest, Student, TeacherDashboardAlert
from usability.selectors.watch import Baseline, poll_seats

pytestmark = pytest.mark.usefixtures("days")

SETS = {
    "classrooms": access.visible_classrooms,
    "students": access.visible_students,
    "metrics": access.visible_metrics,
    "events": access.visible_events,
    "ratings": access.visible_ratings,
    "alerts": access.visible_alerts,
    "interventions": access.visible_interventions,
}


@pytest.fixture
def everything(room, other_room, alice, raised):
    """Create one record of each kind in 7B, about p1 and reported by the fractions lab."""
    now = timezone.now()
    lesson = Lesson(room, now - dt.timedelta(minutes=10))
    lesson.answers("p1", "+")
    lesson.store()
    services.record_event(
        student_id="p1", app_name=APP, event_type="accuracy", severity="high", details={}, detected_at=now
    )
    services.record_rating(student_id="p1", app_name=APP, session_id="s", rating=3)
    services.record_intervention(raised().pk, who=alice, kind="explained")
    services.take_snapshot(room, APP, lesson.begin, now)
    return room


@pytest.fixture
def callers(alice, bob, charlie, operator, key_of, everything):
    """Return every kind of caller, by name."""
    return {
        "alice": alice,
        "bob": bob,
        "charlie": charlie,
        "operator": operator,
        "nobody": AnonymousUser(),
        "none": None,
        "alice's teacher key": key_of(alice, "teacher"),
        "charlie's teacher key": key_of(charlie, "teacher"),
        "alice's reading key": key_of(alice, "metrics:read"),
        "operator's teacher key": key_of(operator, "teacher"),
        "operator's admin key": key_of(operator, "admin"),
        "charlie's key that names the app": key_of(charlie, "teacher", "metrics:read", app_name=APP),
        "app's reading key": key_of(operator, "metrics:read", app_name=APP),
        "other app's reading key": key_of(operator, "metrics:read", app_name="other-app"),
        "app's writing key": key_of(operator, "metrics:write", app_name=APP),
        "agent key": key_of(alice, "agent"),
    }


def seen_by(who):
    """Return the kinds of records that this caller can see. Of the students, only p1 counts."""
    return {
        name
        for name, rows in SETS.items()
        if (
            rows(who).filter(student_id="p1") if name == "students" else rows(who).exclude(pk__in=[])
        ).exists()
    }


ALL = set(SETS)
OF_AN_APP = {"students", "metrics", "events", "ratings"}
EXPECTED = {
    "alice": ALL,
    "bob": ALL,
    "charlie": {"classrooms"},
    "operator": ALL,
    "nobody": set(),
    "none": set(),
    "alice's teacher key": ALL,
    "charlie's teacher key": {"classrooms"},
    "alice's reading key": ALL - {"alerts", "interventions"},
    "operator's teacher key": set(),
    "operator's admin key": ALL,
    "charlie's key that names the app": {"classrooms"},
    "app's reading key": OF_AN_APP,
    "other app's reading key": set(),
    "app's writing key": set(),
    "agent key": set(),
}


def test_each_kind_of_caller_sees_exactly_its_permitted_records(callers):
    assert {name: seen_by(who) for name, who in callers.items()} == EXPECTED


def test_teacher_sees_only_their_own_classes_and_students(charlie, everything):
    assert [room.name for room in access.visible_classrooms(charlie)] == ["8C Science"]
    assert [card.name for card in selectors.classrooms_of(charlie)] == ["8C Science"]
    assert list(access.visible_students(charlie).values_list("student_id", flat=True)) == ["q0"]


QUESTIONS = {
    "live": lambda room, who, span: selectors.live_class(room, who=who),
    "metrics": lambda room, who, span: selectors.classroom_metrics(room, who=who, **span),
    "struggling": lambda room, who, span: selectors.struggling(room, who=who),
    "snapshots": lambda room, who, span: selectors.snapshots(room, who=who, **span),
    "trends": lambda room, who, span: selectors.trends(room, who=who, **span),
    "student": lambda room, who, span: selectors.student_page("p1", who=who, **span),
    "buckets": lambda room, who, span: selectors.student_buckets("p1", who=who, bucket_s=60, **span),
    "begin": lambda room, who, span: services.begin_lesson(room, who=who),
    "end": lambda room, who, span: services.end_lesson(room, who=who),
    "pause": lambda room, who, span: services.pause_class(room, who=who, minutes=5),
    "resume": lambda room, who, span: services.resume_class(room, who=who),
    "settings": lambda room, who, span: save_class_settings(room, who, alerts=2),
    "seats": lambda room, who, span: services.set_seats(room, who=who, seats={"p1": "D9"}),
}


def answered(room, who) -> set[str]:
    """Return the names of the `QUESTIONS` about this class that do not raise `NotFound` for this caller."""
    span = {"since": timezone.now() - dt.timedelta(hours=1), "until": timezone.now()}
    found = set()
    for name, ask in QUESTIONS.items():
        try:
            ask(room.pk, who, span)
        except NotFound:
            continue
        found.add(name)
    return found


def test_every_class_query_and_action_is_not_found_for_outsiders(callers, everything):
    strangers = ("charlie", "nobody", "charlie's teacher key", "agent key", "app's writing key")
    assert {who: answered(everything, callers[who]) for who in strangers} == {
        name: set() for name in strangers
    }


def test_every_class_query_and_action_works_for_its_teachers_and_operators(callers, everything):
    known = ("alice", "bob", "operator", "alice's teacher key")
    assert {who: answered(everything, callers[who]) for who in known} == {
        name: set(QUESTIONS) for name in known
    }


def test_app_key_can_read_a_students_records_but_no_class(callers, everything):
    assert answered(everything, callers["app's reading key"]) == {"student", "buckets"}


def test_app_key_asking_for_another_apps_buckets_gets_none(callers, everything):
    span = {"since": timezone.now() - dt.timedelta(hours=1), "until": timezone.now(), "bucket_s": 60}
    who = callers["app's reading key"]

    assert selectors.student_buckets("p1", who=who, app_name=APP, **span)
    assert selectors.student_buckets("p1", who=who, app_name="other-app", **span) == []


def test_metrics_read_scope_reveals_no_names_or_seats(alice, secret_of, everything):
    pages = ("students/p1/timeline", "students/p1/frustration", "students/p1/ratings", "ratings")
    secret = secret_of(alice, "metrics:read")

    answers = [
        Client().get(f"/api/v1/usability/{page}", headers={"Authorization": f"Bearer {secret}"})
        for page in pages
    ]

    assert {answer.status_code for answer in answers} == {200}
    told = b"".join(answer.content for answer in answers)
    assert b"p1" in told
    assert [name for name in ("Bartek", "Wolski", "Alice", "alice") if name.encode() in told] == []
    assert answers[0].json()["pupil"]["seat"] == ""


def test_metrics_read_scope_gets_403_on_class_endpoints(alice, secret_of, room):
    headers = {"Authorization": f"Bearer {secret_of(alice, 'metrics:read')}"}

    for part in ("live", "struggling", "metrics", "snapshots"):
        answer = Client().get(f"/api/v1/usability/classrooms/{room.pk}/{part}", headers=headers)
        assert answer.status_code == 403, part


def test_missing_and_forbidden_classes_give_the_same_error(alice, charlie, everything):
    words = set()
    for classroom_id, who in (
        ("01890000-0000-7000-8000-000000000000", alice),
        ("no uuid at all", alice),
        (everything.pk, charlie),
    ):
        with pytest.raises(NotFound) as refused:
            selectors.live_class(classroom_id, who=who)
        words.add(refused.value.detail)
    assert len(words) == 1


def test_teacher_cannot_see_a_student_who_left_the_class(alice, everything):
    Enrollment.objects.filter(student_id="p1").update(ended_on=dt.date(2026, 1, 1))

    with pytest.raises(NotFound):
        access.get_student(alice, "p1")


def test_deactivated_teacher_sees_no_classes(alice, everything):
    alice.is_active = False
    alice.save()

    assert not access.visible_classrooms(alice).exists()


def test_session_token_sees_only_its_own_help_request(room, operator, key_of):
    key = key_of(operator, "metrics:write", app_name=APP)
    mine = HelpRequest.objects.create(student_id="p1", app_name=APP)
    others = HelpRequest.objects.create(student_id="p2", app_name=APP)
    token = services.issue_session_token(who=key, student_id="p1", app_name=APP).token
    pupil = principal_of(token)

    assert selectors.help_request_state(mine.pk, who=pupil)["state"] == "sent"
    with pytest.raises(NotFound):
        selectors.help_request_state(others.pk, who=pupil)
    assert not access.visible_students(pupil).exists()
    assert selectors.help_request_state(others.pk, who=key)["state"] == "sent"


@pytest.mark.parametrize("scopes", [["metrics:write"], ["metrics:write", "metrics:read"]])
def test_write_key_without_an_app_can_poll_help_requests_of_any_app(room, charlie, key_of, scopes):
    asked = HelpRequest.objects.create(student_id="p1", app_name=APP, classroom=room)

    assert selectors.help_request_state(asked.pk, who=key_of(charlie, *scopes)) == {"state": "sent"}
    for stranger in (key_of(charlie, "metrics:read"), key_of(charlie, *scopes, app_name="other-app")):
        with pytest.raises(NotFound):
            selectors.help_request_state(asked.pk, who=stranger)


def test_help_request_is_visible_only_to_the_students_teachers_and_its_own_app(callers, operator, key_of):
    def token(app_name):
        made = services.issue_session_token(
            who=key_of(operator, "metrics:write"), **about | {"app_name": app_name}
        )
        return principal_of(made.token)

    about = {"student_id": "p1", "app_name": APP}
    HelpRequest.objects.create(**about)
    callers |= {"her token": token(APP), "her token in another app": token("other-app")}

    assert {name for name, who in callers.items() if access.visible_help_requests(who).exists()} == {
        *(name for name, seen in EXPECTED.items() if "metrics" in seen),
        "app's writing key",
        "charlie's key that names the app",
        "her token",
    }


def test_alert_addressed_to_one_teacher_is_hidden_from_a_co_teacher(room, alice, bob, raised):
    began = timezone.now()
    event = services.record_event(
        student_id="p1", app_name=APP, event_type="accuracy", severity="high", details={}, detected_at=began
    )
    TeacherDashboardAlert.objects.filter(pk=raised(event=event).pk).update(teacher=bob)

    def shown_to(who):
        (why,) = selectors.student_why("p1", who=who).classes
        return [
            access.visible_alerts(who).count(),
            len(selectors.live_class(room.pk, who=who).signals),
            len(selectors.struggling(room.pk, who=who)),
            len(list(selectors.exported_signals(room.pk, who=who, since=began, until=timezone.now()))),
            sum(one.recorded is not None for one in why.explanations),
        ]

    assert (shown_to(alice), shown_to(bob)) == ([0] * 5, [1] * 5)
    (to_all_sockets,) = poll_seats([Baseline(room.pk)])
    assert to_all_sockets.baseline.seats["p1"].state == "silent"


def test_only_the_apps_write_key_can_issue_a_session_token(alice, operator, key_of, room):
    for who in (alice, key_of(alice, "teacher"), key_of(operator, "metrics:write", app_name="other-app")):
        with pytest.raises(NotPermitted):
            services.issue_session_token(who=who, student_id="p1", app_name=APP)


def test_teacher_of_an_archived_class_keeps_its_alerts_but_not_its_students(room, alice, everything):
    Classroom.objects.filter(pk=room.pk).update(is_archived=True)

    seen = {name for name, visible in SETS.items() if visible(alice).exists()}

    assert seen == {"classrooms", "alerts", "interventions"}
    assert selectors.live_class(room.pk, who=alice).working == ()
    assert Student.objects.unassigned().count() == 6


def test_only_operators_see_a_student_without_a_class(alice, operator, everything):
    Student.objects.create(student_id="stray")

    assert access.get_student(operator, "stray")
    with pytest.raises(NotFound):
        access.get_student(alice, "stray")


def test_id_in_the_class_list_works_in_the_class_endpoints(alice, secret_of, everything):
    client, headers = Client(), {"Authorization": f"Bearer {secret_of(alice, 'teacher')}"}

    (row,) = client.get("/api/v1/usability/classrooms", headers=headers).json()["results"]

    assert client.get(f"/api/v1/usability/classrooms/{row['id']}/live", headers=headers).status_code == 200


def test_teacher_api_responses_match_the_openapi_schema(alice, secret_of, everything):
    client, secret = Client(), secret_of(alice, "teacher", "metrics:read")
    room = f"usability/classrooms/{everything.pk}"

    undescribed = {}
    for path in (
        "usability/students/p1/metrics",
        "usability/students/p1/metrics?bucket_s=60",
        "usability/students/p1/frustration",
        "usability/students/p1/ratings",
        "usability/students/p1/timeline",
        "usability/classrooms",
        *(f"{room}/{part}" for part in ("live", "metrics", "snapshots", "struggling")),
        "usability/frustration-events",
        "usability/alerts",
        "usability/ratings",
        "usability/ratings/summary",
    ):
        answer = client.get(f"/api/v1/{path}", headers={"Authorization": f"Bearer {secret}"})
        undescribed[path] = undescribed_answer("GET", path, answer.status_code, answer.json())

    assert {path: found for path, found in undescribed.items() if found} == {}
