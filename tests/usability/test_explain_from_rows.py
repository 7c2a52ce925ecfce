"""Explaining from stored rows why a student caused no alert: each reason, and what is no longer known."""

import datetime as dt
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from gaia_site.keys import forget_keys
from usability import selectors, services
from usability.detection import engine
from usability.errors import Invalid, NotFound, UsabilityError
from usability.models import (
    Classroom,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    School,
    Student,
    StudentAccess,
    TeacherDashboardAlert,
)
from usability.selectors import explain as explaining
from usability.services.profiles import save_version, set_state

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("days")]


@pytest.fixture
def lesson(room) -> Lesson:
    """Return a lesson that began a quarter of an hour ago, at a whole second."""
    return Lesson(room, (timezone.now() - dt.timedelta(minutes=15)).replace(microsecond=0))


def streak(lesson: Lesson, student_id: str = "p1", begin_s: float = 5, marks: str = "-----") -> None:
    lesson.answers(student_id, marks, begin_s=begin_s, every_s=8, item="8").store()


def in_class(lesson: Lesson, seconds: float, *, who, student_id: str = "p1", now_s: float = 900, **more):
    found = selectors.student_why(student_id, who=who, at=lesson.at(seconds), now=lesson.at(now_s), **more)
    (one,) = found.classes
    return one


def accuracy(found):
    """Return the one accuracy explanation whose rule is neither off nor below its threshold."""
    (one,) = [
        each
        for each in found.explanations
        if each.family == "accuracy" and each.status not in ("below", "off")
    ]
    return one


def below(found, detector: str):
    (one,) = [each for each in found.explanations if (each.status, each.detector) == ("below", detector)]
    return one


def worked(lesson: Lesson, seconds: float) -> None:
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.at(seconds), step_s=10)


# ---------------------------------------------------------------- the reasons


def test_student_without_metrics_is_explained_as_unknown(lesson, alice):
    streak(lesson, "p0")

    found = in_class(lesson, 60, who=alice)

    assert [one.status for one in found.explanations] == ["unknown"]
    assert found.rows == 5


def test_below_threshold_explanation_gives_the_value_and_the_threshold(lesson, alice):
    streak(lesson, marks="--")

    one = below(in_class(lesson, 30, who=alice), "error_streak")

    assert (one.numbers, one.thresholds) == ({"errors_in_a_row": 2.0}, {"warn": 3.0})


def test_explanation_ignores_metrics_received_after_the_requested_time(lesson, alice):
    streak(lesson)

    one = below(in_class(lesson, 15, who=alice), "error_streak")

    assert one.numbers == {"errors_in_a_row": 2.0}


def test_signal_within_its_hold_time_is_explained_as_held(lesson, alice):
    streak(lesson, marks="---")

    one = accuracy(in_class(lesson, 26, who=alice))

    assert (one.status, one.since, one.until) == ("held", lesson.at(5), lesson.at(30))
    assert "3 wrong answers" in one.reason


def test_signal_soon_after_an_episode_is_explained_as_cooldown(lesson, alice):
    lesson.answers("p1", "---", begin_s=10, every_s=10).does(60, "p1", "answer", 1.0)
    lesson.answers("p1", "---", begin_s=90, every_s=5).store()

    one = accuracy(in_class(lesson, 130, who=alice))

    assert one.status == "cooldown"
    assert one.until > lesson.at(130)


def test_interrupting_signal_is_explained_with_its_stored_alert(lesson, alice):
    streak(lesson)
    worked(lesson, 90)

    one = accuracy(in_class(lesson, 80, who=alice))

    assert one.status == "interrupted"
    assert one.recorded.interrupted
    assert one.recorded.alert_id == TeacherDashboardAlert.objects.get(alert_type="accuracy").pk


def test_interrupting_signal_without_a_stored_alert_has_no_record(lesson, alice):
    streak(lesson)

    one = accuracy(in_class(lesson, 80, who=alice))

    assert (one.status, one.recorded) == ("interrupted", None)


def test_signal_over_budget_is_explained_as_held_back_by_the_budget(lesson, alice, room):
    save_version(who=alice, classroom=room, changes={"alerts_per_10_min": 1.0, "alert_burst": 1})
    DetectorProfile.objects.update(state_at=lesson.begin)
    streak(lesson, "p0")
    streak(lesson, "p1", begin_s=20)
    worked(lesson, 120)

    one = accuracy(in_class(lesson, 110, who=alice))

    assert (one.status, one.held_back) == ("listed", "budget")
    assert not one.recorded.interrupted
    assert in_class(lesson, 110, who=alice).not_known == ("pauses",)


def test_signal_in_quiet_hours_is_explained_as_held_back_by_them(lesson, alice, room):
    hours = [
        {"days": [*range(1, 8)], "from": f"{lesson.at(-3600):%H:%M}", "until": f"{lesson.at(3600):%H:%M}"}
    ]
    save_version(who=alice, classroom=room, changes={"quiet_hours": hours})
    DetectorProfile.objects.update(state_at=lesson.begin)
    streak(lesson)

    found = in_class(lesson, 80, who=alice)

    assert (accuracy(found).status, accuracy(found).held_back) == ("listed", "quiet_hours")
    assert found.resting == ("quiet_hours",)


def test_signal_in_a_paused_class_is_explained_as_held_back_by_the_pause(lesson, alice, room):
    Classroom.objects.filter(pk=room.pk).update(paused_until=lesson.at(600))
    streak(lesson)

    found = in_class(lesson, 80, who=alice, now_s=80)

    assert (accuracy(found).status, accuracy(found).held_back) == ("listed", "paused")
    assert (found.resting, found.not_known) == (("paused",), ())


def test_past_pause_is_explained_from_the_stored_alert(lesson, alice, room):
    Classroom.objects.filter(pk=room.pk).update(paused_until=lesson.at(600))
    streak(lesson)
    worked(lesson, 90)
    Classroom.objects.filter(pk=room.pk).update(paused_until=None)

    found = in_class(lesson, 80, who=alice)

    assert (accuracy(found).status, accuracy(found).held_back) == ("listed", "paused")
    assert found.not_known == ("pauses",)


def test_alert_is_explained_by_what_held_it_back_at_the_time(lesson, alice, room):
    lesson.answers("p1", "-" * 12, every_s=10)
    Classroom.objects.update(paused_until=lesson.at(60))
    Enrollment.objects.update(snoozed_until=lesson.at(90))
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.at(120), step_s=10, before_step=arriving(lesson.rows))

    found = [accuracy(in_class(lesson, seconds, who=alice)) for seconds in (50, 85, 120)]

    assert [(one.status, one.held_back) for one in found] == [
        ("listed", "paused"),
        ("listed", "snoozed"),
        ("interrupted", ""),
    ]


@pytest.mark.parametrize(
    "parameters",
    [{"error_streak": {"enabled": False}}, {"episodes": {"hold_s": 300}}],
    ids=["another onset", "still held"],
)
def test_stored_alert_overrides_the_replay_under_another_profile(lesson, alice, room, parameters):
    Classroom.objects.update(paused_until=lesson.at(600))
    streak(lesson, marks="-+--------")
    worked(lesson, 100)
    save_version(who=alice, classroom=room, changes={"parameters": parameters})
    DetectorProfile.objects.update(state_at=lesson.begin)  # as if the worker had not seen it

    one = accuracy(in_class(lesson, 100, who=alice))

    assert (one.status, one.held_back) == ("listed", "paused")


def test_current_pause_is_not_applied_to_a_past_time(lesson, alice, room):
    Classroom.objects.filter(pk=room.pk).update(paused_until=lesson.at(2000))
    streak(lesson)

    found = in_class(lesson, 80, who=alice)

    assert accuracy(found).status == "interrupted"
    assert (found.resting, found.not_known) == ((), ("pauses",))


def test_past_snooze_is_reconstructed_from_alert_steps(lesson, alice, raised):
    first = raised("p1", alert_type="progress")
    services.snooze_alert(first.pk, who=alice, minutes=5, now=lesson.at(10))
    streak(lesson)

    held = in_class(lesson, 80, who=alice)
    before = in_class(lesson, 8, who=alice)
    after = in_class(lesson, 400, who=alice)

    assert held.resting == ("snoozed",)
    assert (accuracy(held).status, accuracy(held).held_back) == ("listed", "snoozed")
    assert (before.resting, after.resting) == ((), ())


def test_later_snooze_does_not_extend_an_earlier_one(lesson, alice, raised):
    first = raised("p1", alert_type="progress")
    services.snooze_alert(first.pk, who=alice, minutes=2, now=lesson.at(10))
    services.snooze_alert(first.pk, who=alice, minutes=30, now=lesson.at(300))

    assert in_class(lesson, 60, who=alice).resting == ("snoozed",)
    assert in_class(lesson, 200, who=alice).resting == ()
    assert in_class(lesson, 400, who=alice).resting == ("snoozed",)


def test_past_snooze_applies_only_to_its_student_in_its_class(lesson, alice, charlie, other_room, raised):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    services.snooze_alert(raised("p0").pk, who=alice, minutes=5, now=lesson.at(10))
    services.snooze_alert(raised("p1", classroom=other_room).pk, who=charlie, minutes=5, now=lesson.at(10))

    assert in_class(lesson, 60, who=alice).resting == ()


def test_past_snooze_is_not_ended_by_a_step_on_another_alert(lesson, alice, raised):
    services.snooze_alert(raised("p1", alert_type="progress").pk, who=alice, minutes=5, now=lesson.at(10))
    services.acknowledge_alert(raised("p1", alert_type="help").pk, who=alice, now=lesson.at(20))

    assert in_class(lesson, 60, who=alice).resting == ("snoozed",)


def test_undone_snooze_ends_at_the_time_of_the_undo(lesson, alice, raised):
    first = raised("p1", alert_type="progress")
    services.snooze_alert(first.pk, who=alice, minutes=30, now=lesson.at(10))
    services.undo(first.pk, who=alice, now=lesson.at(15))

    assert in_class(lesson, 12, who=alice).resting == ("snoozed",)
    assert in_class(lesson, 20, who=alice).resting == ()


def test_explanation_shows_a_dismissal_only_from_when_it_happened(lesson, alice):
    streak(lesson)
    worked(lesson, 80)
    alert = TeacherDashboardAlert.objects.get(alert_type="accuracy")
    services.dismiss_alert(alert.pk, who=alice, now=lesson.at(85))

    assert accuracy(in_class(lesson, 88, who=alice)).recorded.closed_as == "dismissed"
    assert accuracy(in_class(lesson, 83, who=alice)).recorded.closed_as == ""


@pytest.mark.parametrize(
    ("close", "state"), [(services.dismiss_alert, "dismissed"), (services.resolve_alert, "resolved")]
)
def test_reopened_alert_is_explained_as_closed_while_it_was(lesson, alice, close, state):
    for seconds in (5, 60, 80):
        lesson.does(seconds, "p1", "help_request", 1)
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(20), step_s=5, before_step=store)
    close(TeacherDashboardAlert.objects.get().pk, who=alice, now=lesson.at(20))
    run_until(worker, clock, lesson.at(100), step_s=5, before_step=store)

    found = [in_class(lesson, seconds, who=alice).explanations[0] for seconds in (15, 40, 70)]

    assert [one.recorded.closed_as for one in found] == ["", state, ""]


@pytest.mark.parametrize("closed_as", ["", "dismissed"])
def test_alert_is_explained_as_stored_until_its_episode_has_closed(lesson, alice, closed_as):
    lesson.answers("p1", "-----+++++++", begin_s=5, every_s=8, item="8")
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(44), step_s=4, before_step=store)
    alert = TeacherDashboardAlert.objects.get(alert_type="accuracy")
    if closed_as:
        services.dismiss_alert(alert.pk, who=alice, now=clock.now)
    run_until(worker, clock, lesson.at(140), step_s=4, before_step=store)
    cleared_s = (alert.event.ended_at - lesson.begin).total_seconds()

    closing = accuracy(in_class(lesson, cleared_s + 10, who=alice))
    save_version(who=alice, classroom=None, changes={"parameters": {"episodes": {"clear_s": 400}}})
    DetectorProfile.objects.update(state_at=lesson.begin)  # as if the worker had not seen it
    only_in_the_replay = accuracy(in_class(lesson, 140, who=alice))

    assert closing.status == "closing"
    assert (closing.recorded.alert_id, closing.recorded.closed_as) == (alert.pk, closed_as)
    assert only_in_the_replay.recorded is None


def test_manually_recorded_event_is_explained_too(lesson, alice, raised):
    event = services.record_event(
        student_id="p1",
        app_name=APP,
        event_type="progress",
        severity="high",
        details={},
        detected_at=lesson.at(10),
    )
    alert = raised("p1", alert_type="progress", event=event)
    TeacherDashboardAlert.objects.filter(pk=alert.pk).update(
        created_at=lesson.at(11), detected_at=lesson.at(10)
    )

    (one,) = in_class(lesson, 60, who=alice).explanations

    assert (one.status, one.family) == ("interrupted", "progress")


# ---------------------------------------------------------------- limits, and what is said of them


def test_row_limit_keeps_the_newest_rows_and_reports_the_truncation(lesson, alice, monkeypatch):
    monkeypatch.setattr(explaining, "ROWS_LIMIT", 4)
    streak(lesson)

    found = in_class(lesson, 60, who=alice)

    assert (found.rows, found.not_known) == (4, ("pauses", "earlier_rows"))
    assert found.rows_since > lesson.at(10)


def test_rows_that_just_fit_the_limit_are_not_reported_as_truncated(lesson, alice, monkeypatch):
    monkeypatch.setattr(explaining, "ROWS_LIMIT", 5)
    streak(lesson)

    assert in_class(lesson, 60, who=alice).not_known == ("pauses",)


def test_classmates_flood_does_not_crowd_out_the_students_own_rows(lesson, alice, monkeypatch):
    streak(lesson)
    undisturbed = in_class(lesson, 60, who=alice)
    for tenth in range(50):
        lesson.does(50 + tenth / 10, "p0", "click")
    lesson.store()
    monkeypatch.setattr(explaining, "ROWS_LIMIT", 20)

    found = in_class(lesson, 60, who=alice)

    assert (found.rows, found.not_known) == (20, ("pauses", "classmates_rows"))
    assert (found.rows_since, found.explanations) == (undisturbed.rows_since, undisturbed.explanations)


def test_students_own_flood_does_not_hide_a_lull_of_the_class(lesson, alice, monkeypatch):
    for tenth in range(100):
        lesson.does(tenth / 10, "p1", "click")
    for number in range(6):
        lesson.answers(f"p{number}", "+++", begin_s=20, every_s=10).does(60, f"p{number}", "click", item="x")
    lesson.store()
    monkeypatch.setattr(explaining, "ROWS_LIMIT", 50)

    found = in_class(lesson, 310, who=alice)

    assert found.not_known == ("pauses", "earlier_rows")
    assert {one.status for one in found.explanations} - {"below", "off"} == {"lull"}


def test_student_is_explained_alone_if_a_classmate_is_too_slow_to_replay(lesson, alice, monkeypatch):
    streak(lesson)
    undisturbed = in_class(lesson, 60, who=alice)
    streak(lesson, "p0")
    fold, elapsed_s = engine.fold, [0.0]

    def slow_for_the_classmate(student, *more):
        elapsed_s[0] += explaining.FOLD_LIMIT_S * (student.student_id == "p0")
        return fold(student, *more)

    monkeypatch.setattr(engine, "fold", slow_for_the_classmate)
    monkeypatch.setattr(explaining, "time", SimpleNamespace(monotonic=lambda: elapsed_s[0]))

    found = in_class(lesson, 60, who=alice)

    assert (found.rows, found.not_known) == (5, ("pauses", "classmates_rows"))
    assert found.explanations == undisturbed.explanations


def test_student_is_explained_alone_if_the_classmates_are_too_slow_to_read(lesson, alice, monkeypatch):
    streak(lesson)
    read = explaining.rows_of_class

    def slow_for_the_classmates(classroom_id, student_ids, **more):
        if "p0" in student_ids:
            with connection.cursor() as cursor:
                cursor.execute("SET LOCAL statement_timeout = 1; SELECT pg_sleep(5)")
        return read(classroom_id, student_ids, **more)

    monkeypatch.setattr(explaining, "rows_of_class", slow_for_the_classmates)

    found = in_class(lesson, 60, who=alice)

    assert (found.not_known, accuracy(found).status) == (("pauses", "classmates_rows"), "interrupted")


def test_explanation_over_its_time_limit_is_refused_as_overloaded(lesson, alice, monkeypatch):
    monkeypatch.setattr(explaining, "FOLD_LIMIT_S", -1.0)
    streak(lesson)

    with pytest.raises(UsabilityError) as refused:
        in_class(lesson, 60, who=alice)
    assert refused.value.slug == "overloaded"


def test_explanation_over_the_concurrency_limit_is_refused_as_overloaded(lesson, alice, monkeypatch):
    streak(lesson)
    asked = []

    def judged_beside_the_next(*_):
        asked.append(1)
        return in_class(lesson, 60, who=alice)

    with monkeypatch.context() as patch:
        patch.setattr(explaining, "_explain_in_class", judged_beside_the_next)
        with pytest.raises(UsabilityError) as refused:
            in_class(lesson, 60, who=alice)

    assert (refused.value.slug, len(asked)) == ("overloaded", explaining.AT_ONCE)
    assert in_class(lesson, 60, who=alice).explanations


def test_explanations_match_the_events_that_the_worker_stored(lesson, alice):
    for number, marks in enumerate(("-----", "+---+--", "--+----", "++++")):
        streak(lesson, f"p{number}", begin_s=5 + number, marks=marks)
    worked(lesson, 100)

    for number in range(4):
        found = in_class(lesson, 99, who=alice, student_id=f"p{number}").explanations
        told = {one.family for one in found if one.status in ("interrupted", "listed", "closing")}
        stored = set(
            FrustrationEvent.objects.open()
            .filter(student_id=f"p{number}")
            .values_list("event_type", flat=True)
        )
        assert told == stored


def test_explanation_can_be_limited_to_one_app(lesson, alice):
    streak(lesson)
    lesson.does(20, "p1", "keypress", 3, app_name="typing")
    lesson.store()

    found = in_class(lesson, 60, who=alice, app_name="typing")

    assert {one.app_name for one in found.explanations} == {"typing"}


def test_explanation_for_an_app_that_the_student_did_not_use_is_unknown(lesson, alice):
    streak(lesson)

    assert [one.status for one in in_class(lesson, 60, who=alice, app_name="typing").explanations] == [
        "unknown"
    ]


def test_explanation_can_be_limited_to_one_class(lesson, operator, other_room):
    Enrollment.objects.create(student_id="p1", classroom=other_room)

    assert in_class(lesson, 60, who=operator, classroom_id=other_room.pk).classroom_id == other_room.pk


@pytest.mark.parametrize("is_here", [True, False])
def test_only_late_rows_of_the_same_class_are_reported_as_not_known(lesson, alice, other_room, is_here):
    late = Lesson(lesson.classroom if is_here else other_room, lesson.begin)
    late.does(5, "p1", "click", delay_s=100)
    late.store()

    assert ("late_rows" in in_class(lesson, 60, who=alice).not_known) is is_here


def test_explaining_a_future_time_is_rejected(lesson, alice):
    with pytest.raises(Invalid, match="at: must not be after now"):
        selectors.student_why("p1", who=alice, at=lesson.at(60), now=lesson.at(50))


def test_explanation_uses_a_bounded_number_of_queries(lesson, alice, django_assert_max_num_queries):
    for pupil in ("p0", "p1", "p2", "p3"):
        streak(lesson, pupil)

    with django_assert_max_num_queries(22):
        in_class(lesson, 60, who=alice)


def test_explaining_another_teachers_student_is_not_found(lesson, charlie, other_room):
    with pytest.raises(NotFound):
        in_class(lesson, 60, who=charlie)


def test_explanation_omits_classes_of_other_teachers(lesson, alice, charlie, other_room):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    streak(lesson)

    found = selectors.student_why("p1", who=charlie, at=lesson.at(60), now=lesson.at(900))

    assert [one.classroom_id for one in found.classes] == [other_room.pk]
    assert [one.status for one in found.classes[0].explanations] == ["unknown"]


def test_explanation_for_a_moved_student_includes_the_class_at_that_time(lesson, operator, other_room):
    streak(lesson)
    worked(lesson, 100)
    Enrollment.objects.filter(student_id="p1").update(ended_on=lesson.at(60).date())
    Enrollment.objects.create(student_id="p1", classroom=other_room)

    found = selectors.student_why("p1", who=operator, at=lesson.at(60), now=lesson.at(900))

    assert {one.classroom_id: one.explanations[0].status for one in found.classes} == {
        lesson.classroom.pk: "interrupted",
        other_room.pk: "unknown",
    }


def test_explanation_replays_a_student_as_enrolled_on_the_day_they_left(lesson, operator):
    """A student who is not on the roster never interrupts the teacher."""
    streak(lesson)
    Enrollment.objects.filter(student_id="p1").update(ended_on=lesson.at(60).date())

    assert accuracy(in_class(lesson, 60, who=operator)).status == "interrupted"


def test_explanation_ignores_students_who_joined_later(lesson, alice, room):
    """Two of six students make a lesson, in which leaving the app interrupts. Two of nine do not."""
    room.enrollments.update(created_at=lesson.begin)
    lesson.answers("p0", "+" * 40, every_s=15)
    lesson.answers("p1", "+-", every_s=15, item="x").does(30, "p1", "blur")
    lesson.store()
    for number in range(3):
        room.enrollments.create(student=Student.objects.create(student_id=f"new-{number}"))

    found = in_class(lesson, 400, who=alice)

    assert ("away", "interrupted") in [(one.family, one.status) for one in found.explanations]


def test_explanation_omits_a_class_that_the_student_had_already_left(lesson, operator, other_room):
    Enrollment.objects.create(
        student_id="p1", classroom=other_room, ended_on=lesson.begin.date() - dt.timedelta(days=1)
    )

    found = selectors.student_why("p1", who=operator, at=lesson.at(60), now=lesson.at(900))

    assert [one.classroom_id for one in found.classes] == [lesson.classroom.pk]


def test_archived_classes_do_not_crowd_the_current_one_out_of_the_explanation(room, operator):
    for number in range(explaining.CLASSES_LIMIT):
        past = Classroom.objects.create(school=room.school, name=f"Past {number}", is_archived=True)
        Enrollment.objects.create(student_id="p1", classroom=past)
    Classroom.objects.filter(is_archived=True).update(created_at=room.created_at - dt.timedelta(days=365))

    found = selectors.student_why("p1", who=operator)

    assert found.classes[0].classroom_id == room.pk


def test_older_classes_do_not_crowd_out_the_one_in_which_the_student_worked(lesson, operator):
    room = lesson.classroom
    for number in range(explaining.CLASSES_LIMIT):
        subject = Classroom.objects.create(school=room.school, name=f"Subject {number}")
        Enrollment.objects.create(student_id="p1", classroom=subject)
    Classroom.objects.exclude(pk=room.pk).update(created_at=room.created_at - dt.timedelta(days=1))
    streak(lesson)

    found = selectors.student_why("p1", who=operator, at=lesson.at(60), now=lesson.at(900))

    assert found.classes[0].classroom_id == room.pk
    assert accuracy(found.classes[0]).status == "interrupted"


@pytest.mark.parametrize(
    ("zone", "at", "classes"),
    [("America/Los_Angeles", "2026-07-01T00:30Z", 1), ("Pacific/Auckland", "2026-06-30T21:00Z", 0)],
)
def test_enrollment_end_date_uses_the_schools_time_zone(room, operator, zone, at, classes):
    School.objects.update(time_zone=zone)
    Enrollment.objects.update(ended_on=dt.date(2026, 6, 30))

    found = selectors.student_why("p1", who=operator, at=dt.datetime.fromisoformat(at))

    assert len(found.classes) == classes


def test_lookback_is_two_real_hours_across_a_daylight_saving_change(room, alice):
    at = dt.datetime(2026, 3, 29, 4, tzinfo=ZoneInfo("Europe/Berlin"))

    (found,) = selectors.student_why("p1", who=alice, at=at).classes

    assert at.timestamp() - found.rows_since.timestamp() == 7200


@pytest.mark.parametrize(("days", "is_told"), [(89, False), (92, True)])
def test_time_beyond_metric_retention_is_reported_as_deleted_rows(room, alice, days, is_told):
    now = timezone.now()

    (found,) = selectors.student_why("p1", who=alice, at=now - dt.timedelta(days=days), now=now).classes

    assert ("deleted_rows" in found.not_known) is is_told


# ---------------------------------------------------------------- by the API


@pytest.fixture
def ask(secret_of):
    forget_keys()

    def asked(owner, *scopes: str, student_id: str = "p1", **query: str):
        headers = {"Authorization": f"Bearer {secret_of(owner, *scopes)}"} if scopes else {}
        return Client().get(f"/api/v1/usability/students/{student_id}/explain", query, headers=headers)

    return asked


def test_explain_endpoint_requires_a_teacher_of_the_student_or_an_admin(
    lesson, ask, alice, bob, charlie, operator, other_room
):
    assert ask(alice, "teacher").status_code == 200
    assert ask(bob, "teacher").status_code == 200
    assert ask(operator, "admin").status_code == 200
    refused = ask(charlie, "teacher")
    assert (refused.status_code, refused.json()["type"]) == (404, "not-found")
    assert ask(alice, "teacher", student_id="nobody").status_code == 404
    assert ask(alice, "metrics:write").status_code == 403
    assert ask(alice, "metrics:read").status_code == 403
    assert ask(None).status_code == 401


def test_explain_endpoint_returns_the_explanations_for_the_requested_time(lesson, ask, alice, room):
    streak(lesson, marks="--")

    answer = ask(alice, "teacher", at=lesson.at(30).isoformat(), app_name=APP).json()

    (found,) = answer["classes"]
    assert answer["student_id"] == "p1"
    assert dt.datetime.fromisoformat(answer["at"]) == lesson.at(30)
    assert (found["classroom_id"], found["rows"], found["not_known"]) == (str(room.pk), 2, ["pauses"])
    told = {one["detector"]: one for one in found["explanations"]}
    assert told["error_streak"]["numbers"] == {"errors_in_a_row": 2.0}
    assert told["error_streak"]["thresholds"] == {"warn": 3.0}


@pytest.mark.parametrize(
    "query", [{"at": "10:42"}, {"at": "2999-01-01T00:00:00Z"}, {"colour": "red"}, {"app_name": ""}]
)
def test_explain_endpoint_returns_400_for_an_invalid_query(ask, alice, room, query):
    answer = ask(alice, "teacher", **query)

    assert answer.status_code == 400
    assert answer.json()["errors"][0]["loc"][0] == "query"


def test_explain_endpoint_logs_only_successful_access(ask, alice, charlie, other_room):
    ask(alice, "teacher")
    ask(charlie, "teacher")

    looks = StudentAccess.objects.values_list("user__username", "student_id", "action")
    assert list(looks) == [("alice", "p1", "view_explanation")]


# ---------------------------------------------------------------- the settings of that time


@pytest.fixture
def at_second(lesson, monkeypatch):
    """Return a function that calls a service at a second of the lesson."""

    def call(seconds: float, service, *arguments, **keywords):
        with monkeypatch.context() as patch:
            patch.setattr(timezone, "now", lambda: lesson.at(seconds))
            return service(*arguments, **keywords)

    return call


def warn_at(errors: int) -> dict:
    return {"parameters": {"error_streak": {"warn": errors, "strong": 20}}}


def threshold(lesson: Lesson, seconds: float, *, who) -> float:
    return below(in_class(lesson, seconds, who=who), "error_streak").thresholds["warn"]


def test_rule_that_was_off_is_explained_as_off_after_it_is_turned_on_again(lesson, alice, room, at_second):
    off = {"parameters": {"error_streak": {"enabled": False}}}
    at_second(0, save_version, who=alice, classroom=room, changes=off)
    streak(lesson)
    before = in_class(lesson, 60, who=alice)

    at_second(300, save_version, who=alice, classroom=room, changes={"parameters": {}})

    assert in_class(lesson, 60, who=alice) == before
    assert ("off", "error_streak") in [(one.status, one.detector) for one in before.explanations]
    assert before.not_known == ("pauses",)


def test_every_period_of_a_version_that_was_restored_is_known(lesson, alice, room, at_second):
    streak(lesson, marks="-")
    first = at_second(20, save_version, who=alice, classroom=room, changes=warn_at(5))
    at_second(30, save_version, who=alice, classroom=room, changes=warn_at(6))
    at_second(40, set_state, first.pk, "active", who=alice)
    at_second(50, set_state, first.pk, "retired", who=alice)
    at_second(60, save_version, who=alice, classroom=None, app_name=APP, changes=warn_at(7))

    found = [threshold(lesson, seconds, who=alice) for seconds in (19, 20, 29, 30, 40, 50, 60)]

    assert found == [3, 5, 5, 6, 5, 3, 7]


@pytest.mark.parametrize("state", ["draft", "shadow"])
def test_version_that_was_never_active_explains_nothing(lesson, alice, room, at_second, state):
    streak(lesson, marks="-")
    version = at_second(0, save_version, who=alice, classroom=room, state=state, changes=warn_at(5))
    at_second(10, save_version, who=alice, classroom=room, state=state, changes=warn_at(6))
    at_second(40, set_state, version.pk, "retired", who=alice)

    assert [threshold(lesson, seconds, who=alice) for seconds in (8, 30)] == [3, 3]


def test_replay_changes_its_settings_when_the_worker_did(lesson, alice, room, at_second):
    off = {"parameters": {"error_streak": {"enabled": False}}}
    at_second(0, save_version, who=alice, classroom=room, changes=off)
    lesson.answers("p1", "--", begin_s=5, every_s=8).answers("p1", "-", begin_s=65)
    clock = Clock(lesson.begin)
    worker, arrive = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(50), step_s=10, before_step=arrive)
    at_second(50, save_version, who=alice, classroom=room, changes={"parameters": {}})
    run_until(worker, clock, lesson.at(110), step_s=10, before_step=arrive)

    found = in_class(lesson, 110, who=alice)

    assert not FrustrationEvent.objects.filter(detector="error_streak").exists()
    assert below(found, "error_streak").numbers == {"errors_in_a_row": 1.0}


def test_period_whose_start_was_not_recorded_is_inferred_and_reported(lesson, alice, room, at_second):
    streak(lesson, marks="-")
    first = at_second(10, save_version, who=alice, classroom=room, changes=warn_at(5))
    at_second(30, save_version, who=alice, classroom=room, changes=warn_at(6))
    DetectorProfile.objects.filter(pk=first.pk).update(created_at=lesson.at(10), active_periods=[])
    at_second(40, set_state, first.pk, "active", who=alice)
    at_second(50, set_state, first.pk, "retired", who=alice)

    assert [threshold(lesson, seconds, who=alice) for seconds in (9, 20, 35, 45)] == [3, 5, 6, 5]
    assert in_class(lesson, 9, who=alice).not_known == ("pauses",)
    assert in_class(lesson, 20, who=alice).not_known == ("pauses", "profile")


def test_more_changes_than_a_replay_follows_are_reported(lesson, alice, room, at_second, monkeypatch):
    monkeypatch.setattr(explaining, "CHANGES_LIMIT", 2)
    streak(lesson, marks="-")
    for errors in (4, 5, 6):
        at_second(errors * 5, save_version, who=alice, classroom=room, changes=warn_at(errors))

    assert in_class(lesson, 25, who=alice).not_known == ("pauses",)
    assert in_class(lesson, 30, who=alice).not_known == ("pauses", "profile")
    assert threshold(lesson, 30, who=alice) == 6


@pytest.mark.parametrize("seconds", [10, 20])
def test_version_can_be_replaced_after_the_clock_was_set_back(lesson, alice, room, at_second, seconds):
    streak(lesson, marks="-")
    at_second(20, save_version, who=alice, classroom=room, changes=warn_at(5))

    at_second(seconds, save_version, who=alice, classroom=room, changes=warn_at(6))

    assert threshold(lesson, 30, who=alice) == 6
    assert in_class(lesson, 30, who=alice).not_known == ("pauses",)
