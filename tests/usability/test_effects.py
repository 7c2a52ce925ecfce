"""Measuring the effect of help: before and after, compared with similar moments in which nobody helped."""

import datetime as dt
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from usability_lessons import APP, Lesson

from tests.plans import execute, most_read
from usability import effects, selectors, services
from usability.effect_measures import BeforeAfter, Stretch, measure_of, measured
from usability.effects import (
    comparison_of_visit,
    comparison_of_visits,
    landmark_of,
    similar_severities,
    verdict_of,
)
from usability.models import (
    Classroom,
    Enrollment,
    FrustrationEvent,
    Intervention,
    School,
    Student,
    TeacherDashboardAlert,
    UnhelpedMoment,
)
from usability.proportions import Gap, Share, gap, gap_of_gaps, pooled

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("days")]
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def noon() -> dt.datetime:
    """Return a time 90 minutes ago, for which a metrics partition exists."""
    return dt.datetime.now(tz=dt.UTC).replace(second=0, microsecond=0) - 90 * MINUTE


def episode(room, student_id: str, begin: dt.datetime, minutes: float = 5, **more) -> FrustrationEvent:
    """Store an ended episode of wrong answers, as detection would."""
    end = begin + dt.timedelta(minutes=minutes)
    fields = {"event_type": "accuracy", "severity": "high", "app_name": APP, **more}
    return FrustrationEvent.objects.create(
        student_id=student_id, classroom=room, detected_at=begin, ended_at=end, resolved_at=end, **fields
    )


def alert_of(event: FrustrationEvent) -> TeacherDashboardAlert:
    return services.raise_alert(
        classroom=event.classroom,
        student_id=event.student_id,
        app_name=event.app_name,
        alert_type=event.event_type,
        severity="warning",
        details={},
        event=event,
        detected_at=event.detected_at,
    )


def answers_around(room, student_id: str, middle: dt.datetime, before: str, after: str) -> None:
    lesson = Lesson(room, middle - 10 * MINUTE)
    lesson.answers(student_id, before, begin_s=10, every_s=590 / len(before) - 1)
    lesson.answers(student_id, after, begin_s=610, every_s=590 / len(after) - 1)
    lesson.store()


def around(stretch: Stretch) -> BeforeAfter:
    return measured([stretch])[0].around()


# ---------------------------------------------------------------- what is measured


def test_answers_before_and_after_are_counted_only_for_the_student_and_app(room, noon):
    answers_around(room, "p1", noon, "----+", "++++-+")
    answers_around(room, "p2", noon, "++++", "++++")
    Lesson(room, noon).answers("p1", "----", app_name="other-app").store()

    found = around(Stretch(("p1",), APP, noon, "right_answers"))

    assert (found.before, found.after) == (Share(1, 5), Share(5, 6))


def test_work_is_counted_in_half_minutes_and_no_metrics_means_no_data(room, noon):
    lesson = Lesson(room, noon - 10 * MINUTE)
    for second in (0, 10, 40, 70):
        lesson.does(second, "p1", "keypress", 5)
    lesson.does(100, "p1", "hesitation", 20)
    lesson.store()

    found = around(Stretch(("p1",), APP, noon, "working"))

    assert found.before == Share(3, 20)
    assert found.after == Share(0, 0)


@pytest.mark.parametrize(("metric_type", "worked"), [("hint", 1), ("answer", 1), ("keypress", 0)])
def test_value_of_zero_is_work_unless_it_is_a_count(room, noon, metric_type, worked):
    lesson = Lesson(room, noon)
    lesson.does(10, "p1", metric_type, 0)
    lesson.store()

    assert around(Stretch(("p1",), APP, noon, "working")).after == Share(worked, 20)


def at_work(room, pupils, begin: dt.datetime, minutes: int, *, every_s: int = 10) -> None:
    lesson = Lesson(room, begin)
    for second in range(0, minutes * 60, every_s):
        for pupil in pupils:
            lesson.does(second, pupil, "keypress", 5)
    lesson.store()


@pytest.mark.parametrize(("begins", "shares"), [(-10, [(20, 20), (6, 6)]), (-3, [(6, 6), (20, 20)])])
def test_time_outside_the_lesson_does_not_count_as_student_inactivity(room, alice, noon, begins, shares):
    at_work(room, ("p0", "p1", "p2"), noon + begins * MINUTE, 13)
    alert = alert_of(episode(room, "p0", noon, event_type="pause"))
    helped = services.record_intervention(alert.pk, who=alice, kind="explained", now=noon)

    effects.measure_helped(now=noon + 30 * MINUTE)

    helped.refresh_from_db()
    assert [Share.from_json(helped.effect[part]) for part in ("before", "after")] == [
        Share(*one) for one in shares
    ]
    assert helped.effect["verdict"] == "unclear"


def test_going_on_with_the_class_in_another_app_counts_as_working(room, alice, noon):
    lesson = Lesson(room, noon - 10 * MINUTE)
    for second in range(0, 1200, 10):
        for pupil in ("p0", "p1", "p2"):
            lesson.does(second, pupil, "keypress", 5, app_name=APP if second < 720 else "other-app")
    lesson.store()
    alert = alert_of(episode(room, "p0", noon, event_type="pause"))
    helped = services.record_intervention(alert.pk, who=alice, kind="explained", now=noon)

    effects.measure_helped(now=noon + 30 * MINUTE)

    helped.refresh_from_db()
    assert (helped.effect["verdict"], Share.from_json(helped.effect["after"])) == ("unclear", Share(20, 20))


def test_inactivity_counts_only_while_a_quarter_of_the_classmates_work(room, noon):
    at_work(room, ("p0",), noon - 2 * MINUTE, 3)
    at_work(room, ("p1",), noon - 10 * MINUTE, 20)
    at_work(room, ("p2",), noon - 5 * MINUTE, 9)

    found = around(Stretch(("p0",), APP, noon, "working", room.pk))

    assert (found.before, found.after) == (Share(4, 10), Share(2, 8))


@pytest.mark.parametrize(("begins", "shares"), [(-10, [(8, 20), (0, 20)]), (0, [(0, 20), (8, 20)])])
def test_silence_throughout_a_lesson_is_an_outcome_and_not_missing_data(room, noon, begins, shares):
    at_work(room, ("p1", "p2"), noon - 10 * MINUTE, 20)
    at_work(room, ("p0",), noon + begins * MINUTE, 4)

    found = around(Stretch(("p0",), APP, noon, "working", room.pk))

    assert [found.before, found.after] == [Share(*one) for one in shares]


def test_work_after_the_bell_does_not_make_up_for_inactivity_before_it(room, noon):
    at_work(room, ("p1", "p2"), noon - 10 * MINUTE, 13)
    at_work(room, ("p0",), noon + 3 * MINUTE, 7)

    assert around(Stretch(("p0",), APP, noon, "working", room.pk)).after == Share(0, 6)


@pytest.mark.parametrize(("minutes", "after"), [(12, Share(4, 4)), (5, Share(0, 0))])
def test_any_classmate_shows_the_bell_if_too_few_are_present_for_a_lesson(room, noon, minutes, after):
    at_work(room, ("p1",), noon - 10 * MINUTE, 12)
    at_work(room, ("p0",), noon - 10 * MINUTE, minutes)

    assert around(Stretch(("p0",), APP, noon, "working", room.pk)).after == after


def test_second_classmate_who_works_briefly_does_not_reverse_the_effect(room, noon):
    at_work(room, ("p0",), noon - 10 * MINUTE, 3)
    at_work(room, ("p0",), noon, 9)
    at_work(room, ("p1",), noon - 10 * MINUTE, 20)
    for begins in (-10, 9):
        at_work(room, ("p2",), noon + begins * MINUTE, 1)

    assert around(Stretch(("p0",), APP, noon, "working", room.pk)) == BeforeAfter(Share(6, 20), Share(18, 20))


@pytest.mark.parametrize(("classmates", "begins", "minutes"), [(("p1",), -2, 1), (("p1", "p2"), 15, 3)])
def test_brief_or_later_work_of_classmates_does_not_change_the_measure_of_a_student_alone(
    room, noon, classmates, begins, minutes
):
    at_work(room, ("p0",), noon - 10 * MINUTE, 3)
    at_work(room, ("p0",), noon, 10)
    at_work(room, classmates, noon + begins * MINUTE, minutes)

    found = around(Stretch(("p0",), APP, noon, "working", room.pk, length_s=600))

    assert (found.before, found.after) == (Share(6, 20), Share(20, 20))


@pytest.mark.parametrize(
    ("helped_minutes", "unhelped_minutes", "compared"),
    [
        ([9] * 10, [9] * 5 + [0] * 5, "like_without_help"),
        ([10] * 6 + [0] * 4, [8] * 10, "like_without_help"),
        ([9] * 10, [2] * 8 + [0] * 2, "more_than_without_help"),
        ([0] * 10, [9] * 10, "less_than_without_help"),
    ],
    ids=["some unhelped have left", "help often failed", "help worked", "help always failed"],
)
def test_working_time_is_called_more_only_if_it_is_with_and_without_silent_students(
    room, alice, noon, helped_minutes, unhelped_minutes, compared
):
    minutes = {f"helped-{n}": one for n, one in enumerate(helped_minutes)}
    minutes |= {f"unhelped-{n}": one for n, one in enumerate(unhelped_minutes)}
    Student.objects.ensure(dict.fromkeys(minutes, APP))
    Enrollment.objects.bulk_create(Enrollment(classroom=room, student_id=pupil) for pupil in minutes)
    at_work(room, [f"p{n}" for n in range(6)], noon - 10 * MINUTE, 20, every_s=30)
    at_work(room, minutes, noon - 10 * MINUTE, 3, every_s=30)
    for pupil, worked in minutes.items():
        at_work(room, [pupil], noon, worked, every_s=30)
        event = episode(room, pupil, noon, minutes=1, event_type="pause")
        if pupil.startswith("helped"):
            services.record_intervention(alert_of(event).pk, who=alice, kind="explained", now=noon)

    effects.measure_due(now=noon + 40 * MINUTE)

    (kind,) = selectors.trends(
        room.pk, who=alice, since=noon - 60 * MINUTE, until=noon + 60 * MINUTE
    ).help_kinds
    assert (kind.times, kind.effect.unhelped_episodes, kind.effect.compared) == (10, 10, compared)


def test_one_visit_is_not_called_more_because_the_unhelped_students_had_left():
    back, gone = (BeforeAfter(Share(6, 20), Share(after, 20)) for after in (18, 0))
    others = [back] * 5 + [gone] * 95

    assert effects.comparison_of_visit(back, others) == "more_than_without_help"
    assert effects.comparison_of_visit(back, others, "working") == "like_without_help"


def test_lesson_time_is_not_shown_by_the_students_own_work(room, noon):
    at_work(room, ("p0", "p1"), noon, 1)

    assert measured([Stretch(("p0",), APP, noon, "working", room.pk)])[0].lesson == set()


@pytest.mark.parametrize(("metric_type", "is_here"), [("hesitation", True), ("keypress", False)])
def test_lesson_time_is_not_shown_by_classmates_who_pause_or_work_in_another_class(
    room, other_room, noon, metric_type, is_here
):
    lesson = Lesson(room if is_here else other_room, noon)
    for pupil in ("p1", "p2"):
        lesson.does(10, pupil, metric_type, 40)
    lesson.store()

    assert measured([Stretch(("p0",), APP, noon, "working", room.pk)])[0].lesson == set()


@pytest.mark.parametrize("time_zone", ["UTC", "Etc/GMT+12", "Etc/GMT-14"])
@pytest.mark.parametrize(("left_days", "lesson"), [(-1, set()), (0, {0, 1}), (1, {0, 1})])
def test_classmates_show_the_lesson_time_through_the_schools_day_on_which_they_leave(
    room, noon, time_zone, left_days, lesson
):
    """At any time, the date in one of the two distant zones differs from the date in UTC."""
    School.objects.update(time_zone=time_zone)
    left_on = noon.astimezone(ZoneInfo(time_zone)).date() + dt.timedelta(days=left_days)
    Enrollment.objects.exclude(student="p0").update(ended_on=left_on)
    at_work(room, ("p1", "p2"), noon, 1)

    assert measured([Stretch(("p0",), APP, noon, "working", room.pk)])[0].lesson == lesson


def test_finding_the_lesson_time_reads_few_rows_of_classmates(room, noon):
    at_work(room, ("p1", "p2", "p3", "p4", "p5"), noon - 10 * MINUTE, 20, every_s=1)
    at_work(room, ("p0",), noon, 1)
    execute("ANALYZE usability_metrics")
    stretch = Stretch(("p0",), APP, noon, "working", room.pk)

    assert most_read("usability_metrics", lambda: measured([stretch])) < 200


def test_lesson_time_of_a_large_class_is_found_from_a_sample(room, noon):
    pupils = [f"many-{index}" for index in range(400)]
    Student.objects.ensure(dict.fromkeys(pupils, APP))
    Enrollment.objects.bulk_create(Enrollment(classroom=room, student_id=pupil) for pupil in pupils)
    at_work(room, pupils[200:], noon, 1, every_s=30)
    execute("ANALYZE usability_metrics")
    stretch = Stretch(("p0",), APP, noon, "working", room.pk)

    assert measured([stretch])[0].lesson == {0, 1}
    assert most_read("usability_metrics", lambda: measured([stretch])) < 50


def test_corrections_are_averaged_over_half_minutes_with_typing(room, noon):
    lesson = Lesson(room, noon - 10 * MINUTE)
    for begin, strokes, backspaces in ((0, 5, 5), (31, 30, 0), (62, 8, 1)):
        lesson.does(begin, "p1", "keypress", strokes)
        lesson.does(begin + 1, "p1", "backspace", backspaces)
    lesson.store()

    found = around(Stretch(("p1",), APP, noon, "uncorrected_typing"))

    assert (found.before.right, found.before.n) == (pytest.approx(1.5), 2)


def test_batch_measurement_returns_results_in_input_order(room, noon):
    answers_around(room, "p1", noon, "-----", "+++++")
    answers_around(room, "p2", noon, "+++++", "-----")

    stretches = [
        Stretch((pupil,), "", noon, measure)
        for pupil in ("p2", "p1", "p3")
        for measure in ("right_answers", "working")
    ]
    found = [course.around() for course in measured(stretches)]

    assert [one.after.right for one in found[::2]] == [0, 5, 0]
    assert all(one.before.n == 20 for one in found[1:4:2])


@pytest.mark.parametrize(
    ("family", "measure"),
    [
        ("accuracy", "right_answers"),
        ("class_stuck", "right_answers"),
        ("pause", "working"),
        ("typing", "uncorrected_typing"),
    ],
)
def test_each_signal_family_maps_to_its_effect_measure(family, measure):
    assert measure_of(family) == measure


# ---------------------------------------------------------------- moments without help


def test_unhelped_episode_is_measured_once_at_each_landmark_it_reached(room, noon):
    episode(room, "p1", noon, minutes=4)
    answers_around(room, "p1", noon, "-----", "--+++")

    effects.measure_unhelped(now=noon + 30 * MINUTE)

    moments = UnhelpedMoment.objects.order_by("after_s")
    assert [one.after_s for one in moments] == [0, 30, 60, 90, 120, 150, 180, 240]
    assert (moments[0].before_good, moments[0].before_n, moments[0].after_good, moments[0].after_n) == (
        0,
        5,
        3,
        5,
    )
    assert effects.measure_unhelped(now=noon + 30 * MINUTE) == 0


def test_subnormal_keypress_count_does_not_break_effect_measurement(room, alice, noon):
    lesson = Lesson(room, noon)
    lesson.does(5, "p1", "keypress", 5e-324)
    lesson.does(6, "p1", "backspace", 10)
    lesson.store()
    typing = alert_of(episode(room, "p1", noon, event_type="typing"))
    services.record_intervention(typing.pk, who=alice, kind="explained", now=noon + MINUTE)

    assert effects.measure_due(now=noon + 30 * MINUTE) == 1


def test_unhelped_episode_is_not_measured_until_its_after_window_has_passed(room, noon):
    episode(room, "p1", noon, minutes=4)

    assert effects.measure_unhelped(now=noon + 14 * MINUTE) == 0
    assert effects.measure_unhelped(now=noon + 15 * MINUTE) > 0


def test_retracted_idle_episode_is_not_an_unhelped_moment(room, noon):
    episode(room, "p0", noon, 0, event_type="pause", severity="low", details={"closed_by": "late"})
    real = episode(room, "p1", noon, 0, event_type="pause", details={"closed_by": "evidence"})

    effects.measure_unhelped(now=noon + 60 * MINUTE)

    assert UnhelpedMoment.objects.get().event == real


def test_episode_resolved_by_a_teacher_is_not_an_unhelped_moment(room, alice, noon):
    services.resolve_alert(alert_of(episode(room, "p0", noon)).pk, who=alice, now=noon + MINUTE)

    assert effects.measure_unhelped(now=noon + 60 * MINUTE) == 0


def test_episodes_with_individual_help_class_help_or_a_visit_are_not_unhelped(room, alice, noon):
    events = [episode(room, f"p{number}", noon + number * 40 * MINUTE) for number in (0,)]
    helped = alert_of(events[0])
    services.record_intervention(helped.pk, who=alice, kind="explained", now=noon + 2 * MINUTE)
    visited = alert_of(episode(room, "p1", noon))
    TeacherDashboardAlert.objects.filter(pk=visited.pk).update(state="helping", helping_at=noon)
    dealt_with = episode(room, "p2", noon)
    FrustrationEvent.objects.filter(pk=dealt_with.pk).update(resolved_by=alice)

    assert effects.measure_unhelped(now=noon + 60 * MINUTE) == 0

    alone = episode(room, "p3", noon)
    assert effects.measure_unhelped(now=noon + 60 * MINUTE) == 9
    assert set(UnhelpedMoment.objects.values_list("event", flat=True)) == {alone.pk}

    card = services.raise_alert(
        classroom=room, student_id=None, app_name="", alert_type="class_stuck", severity="warning", details={}
    )
    episode(room, "p4", noon)
    services.record_intervention(card.pk, who=alice, kind="explained", now=noon + 2 * MINUTE)
    assert effects.measure_unhelped(now=noon + 60 * MINUTE) == 0


@pytest.mark.parametrize("student_id", ["p0", None], ids=["the student", "the class"])
@pytest.mark.parametrize(("minute", "is_unhelped"), [(-11, True), (-9, False), (14, False), (16, True)])
def test_episode_is_unhelped_only_without_help_in_the_ten_minutes_around_it(
    room, alice, raised, noon, student_id, minute, is_unhelped
):
    episode(room, "p0", noon, minutes=5)
    other_alert = raised(student_id, alert_type="pause" if student_id else "class_stuck")
    services.record_intervention(other_alert.pk, who=alice, kind="explained", now=noon + minute * MINUTE)

    assert bool(effects.measure_unhelped(now=noon + 60 * MINUTE)) is is_unhelped


def test_help_for_another_class_and_a_visit_to_a_classmate_leave_an_episode_unhelped(
    room, other_room, alice, charlie, raised, noon
):
    alone = episode(room, "p0", noon)
    services.on_my_way(alert_of(episode(room, "p1", noon)).pk, who=alice, now=noon)
    card = raised(None, alert_type="class_stuck", classroom=other_room)
    services.record_intervention(card.pk, who=charlie, kind="explained", now=noon)

    assert effects.unhelped_due(now=noon + 60 * MINUTE, limit=9) == [alone.pk]


@pytest.mark.parametrize("is_undone", [False, True])
def test_visit_that_only_the_steps_record_counts_as_help_unless_it_was_undone(room, alice, noon, is_undone):
    alert = alert_of(episode(room, "p0", noon))
    services.on_my_way(alert.pk, who=alice, now=noon)
    if is_undone:
        services.undo(alert.pk, who=alice, now=noon + MINUTE)
    TeacherDashboardAlert.objects.update(state="new", helping_at=None, helping_by=None)  # as reopening does

    assert bool(effects.measure_unhelped(now=noon + 60 * MINUTE)) is is_undone


def test_episode_whose_metrics_may_be_gone_is_not_measured(room, noon):
    episode(room, "p0", noon)

    assert effects.measure_unhelped(now=noon + effects.MEASURED_BACK + 6 * MINUTE) == 0


def test_no_more_episodes_than_the_limit_are_measured_at_once(room, noon):
    episode(room, "p0", noon, minutes=0), episode(room, "p1", noon, minutes=0)

    assert effects.measure_unhelped(now=noon + 30 * MINUTE, limit=1) == 1


def test_episode_outside_any_class_is_not_measured(room, noon):
    episode(None, "p0", noon)

    assert effects.unhelped_due(now=noon + 60 * MINUTE, limit=9) == []


# ---------------------------------------------------------------- the effect


def helped_and_unhelped(room, alice, noon, *, without: str, others: int = 6) -> Intervention:
    """Return a measured intervention for p0, who is helped two minutes into an episode and then answers right.

    There are also `others` unhelped episodes, whose students go on to answer `without`.
    """
    event = episode(room, "p0", noon)
    intervention = services.record_intervention(
        alert_of(event).pk, who=alice, kind="explained", now=noon + 2 * MINUTE
    )
    answers_around(room, "p0", noon + 2 * MINUTE, "-" * 20, "+" * 20)
    for number in range(others):
        pupil = f"p{1 + number % 5}"
        begin = noon - (number // 5) * 45 * MINUTE
        episode(room, pupil, begin, severity=("high", "medium", "critical")[number % 3])
        answers_around(room, pupil, begin + 2 * MINUTE, "-" * 20, without)
    effects.measure_due(now=noon + 30 * MINUTE)
    intervention.refresh_from_db()
    return intervention


def unhelped(room, begin: dt.datetime, *, after_s: int = 0, after_good: int = 0, **more) -> UnhelpedMoment:
    """Store an unhelped moment with 0 of 20 answers right before it and `after_good` of 20 after it."""
    counts = {"before_good": 0, "before_n": 20, "after_good": after_good, "after_n": 20}
    kind = {"family": "accuracy", "severity": "high", "measure": "right_answers", **more}
    event = episode(room, "p1", begin)
    return UnhelpedMoment.objects.create(
        event=event, classroom=room, after_s=after_s, at=begin, **kind, **counts
    )


def test_effect_is_reported_with_a_comparison_to_unhelped_moments(room, alice, noon):
    effect = helped_and_unhelped(room, alice, noon, without="-" * 16 + "++++").effect

    assert effect["verdict"] == "better"
    assert (effect["before"]["n"], effect["after"]["n"]) == (20, 20)
    assert effect["unhelped"]["episodes"] == 6
    assert effect["unhelped"]["lasted_s"] == 120
    assert effect["unhelped"]["after"]["share"] == pytest.approx(0.2)
    assert effect["compared"] == "more_than_without_help"
    assert effect["change"]["low"] > 0
    assert "not proof" in effect["note"]


def test_improvement_that_also_occurs_unhelped_is_like_without_help(room, alice, noon):
    effect = helped_and_unhelped(room, alice, noon, without="+" * 20).effect

    assert effect["verdict"] == "better"
    assert effect["compared"] == "like_without_help"


def test_effect_within_the_spread_of_unhelped_moments_is_like_without_help(room, alice, noon):
    helped = services.record_intervention(
        alert_of(episode(room, "p0", noon)).pk, who=alice, kind="hinted", now=noon
    )
    answers_around(room, "p0", noon, "-" * 20, "+" * 20)
    for number in range(40):
        unhelped(room, noon - number * MINUTE, after_good=20 * (number % 2))

    effects.measure_helped(now=noon + 30 * MINUTE)

    helped.refresh_from_db()
    assert helped.effect["unhelped"]["after"]["high"] < helped.effect["after"]["low"]
    assert helped.effect["compared"] == "like_without_help"


def test_effect_is_measured_from_on_my_way_not_from_when_help_was_recorded(room, alice, noon):
    alert = alert_of(episode(room, "p0", noon))
    services.on_my_way(alert.pk, who=alice, now=noon)
    helped = services.record_intervention(alert.pk, who=alice, kind="explained", now=noon + 4 * MINUTE)
    answers_around(room, "p0", noon, "-" * 20, "+" * 20)

    effects.measure_helped(now=noon + 30 * MINUTE)

    helped.refresh_from_db()
    assert (helped.effect["before"]["share"], helped.effect["after"]["share"]) == (0, 1)


@pytest.mark.parametrize(
    ("set_off_minute", "is_undone", "began_minute"),
    [(2, False, 2), (2, True, 12), (1, False, 12), (12, False, 12), (13, False, 12)],
    ids=["ten minutes before", "undone", "longer before", "at once", "afterwards"],
)
def test_help_begins_at_on_my_way_only_if_that_stands_and_came_shortly_before(
    room, alice, noon, set_off_minute, is_undone, began_minute
):
    alert = alert_of(episode(room, "p0", noon))
    services.on_my_way(alert.pk, who=alice, now=noon + set_off_minute * MINUTE)
    if is_undone:
        services.undo(alert.pk, who=alice, now=noon + 3 * MINUTE)
    helped = services.record_intervention(alert.pk, who=alice, kind="hinted", now=noon + 12 * MINUTE)

    assert effects.began_at(helped) == noon + began_minute * MINUTE


def test_help_on_a_reopened_alert_does_not_begin_at_the_earlier_visit(room, alice, noon):
    alert = alert_of(episode(room, "p0", noon))
    services.on_my_way(alert.pk, who=alice, now=noon)
    TeacherDashboardAlert.objects.update(state="new", helping_at=None, helping_by=None)  # as reopening does

    services.helped(alert.pk, who=alice, category="hinted", now=noon + 4 * MINUTE)

    assert effects.began_at(Intervention.objects.get()) == noon + 4 * MINUTE


def test_help_is_measured_once_and_only_when_late_rows_have_had_time_to_arrive(room, alice, noon):
    for pupil in ("p0", "p1"):
        services.record_intervention(
            alert_of(episode(room, pupil, noon)).pk, who=alice, kind="hinted", now=noon
        )

    counts = [effects.measure_helped(now=noon + minute * MINUTE, limit=1) for minute in (10, 11, 11, 11)]

    assert counts == [0, 1, 1, 0]


@pytest.mark.parametrize(("after_end_s", "is_compared"), [(None, True), (30, True), (31, False)])
def test_help_is_compared_while_its_episode_lasts_or_its_card_is_still_shown(
    room, alice, noon, after_end_s, is_compared
):
    event = episode(room, "p0", noon, minutes=0)
    if after_end_s is None:
        FrustrationEvent.objects.update(ended_at=None, resolved_at=None)
    at = noon + dt.timedelta(seconds=after_end_s or 60)
    services.record_intervention(alert_of(event).pk, who=alice, kind="hinted", now=at)

    assert (effects.match_criteria_of(Intervention.objects.get()) is not None) is is_compared


def controls_of_help(room, alice, noon) -> dict | None:
    """Record and measure help at the start of a high episode, and return what it was compared with."""
    services.record_intervention(alert_of(episode(room, "p0", noon)).pk, who=alice, kind="hinted", now=noon)
    effects.measure_helped(now=noon + 30 * MINUTE)
    return Intervention.objects.get().effect["unhelped"]


@pytest.mark.parametrize(
    ("age_days", "differing", "episodes"),
    [
        (89, {"severity": "medium"}, 6),
        (91, {}, 5),
        (1, {"severity": "low"}, 5),
        (1, {"family": "hints"}, 5),
        (1, {"after_s": 30}, 5),
    ],
)
def test_controls_are_recent_and_of_the_same_family_and_landmark_and_a_similar_severity(
    room, alice, noon, age_days, differing, episodes
):
    for number in range(5):
        unhelped(room, noon - number * MINUTE)
    unhelped(room, noon - dt.timedelta(days=age_days), **differing)

    assert controls_of_help(room, alice, noon)["episodes"] == episodes


@pytest.mark.parametrize(("in_class", "among", "episodes"), [(5, "class", 5), (4, "school", 6)])
def test_controls_come_from_the_class_or_else_its_school_but_never_another_school(
    room, other_room, alice, noon, in_class, among, episodes
):
    far_room = Classroom.objects.create(school=School.objects.create(name="Elm Lane School"), name="9A")
    for number, where in enumerate([room] * in_class + [other_room, far_room] * 2):
        unhelped(where, noon - number * MINUTE)

    controls = controls_of_help(room, alice, noon)

    assert (controls["among"], controls["episodes"]) == (among, episodes)


def test_episode_is_not_its_own_control(room, alice, noon):
    own, *_ = [unhelped(room, noon - number * MINUTE) for number in range(6)]
    services.record_intervention(alert_of(own.event).pk, who=alice, kind="hinted", now=noon)

    effects.measure_helped(now=noon + 30 * MINUTE)

    assert Intervention.objects.get().effect["unhelped"]["episodes"] == 5


def test_only_the_latest_controls_are_used_if_there_are_too_many(room, alice, noon, monkeypatch):
    monkeypatch.setattr(effects, "COMPARED_MAX", 5)
    for number in range(10):
        unhelped(room, noon - number * MINUTE, after_good=20 if number < 5 else 0)

    assert controls_of_help(room, alice, noon)["after"]["share"] == 1


def test_visit_is_paired_with_the_nearest_moment_of_a_similar_severity(room, alice, noon):
    alert = alert_of(episode(room, "p0", noon))
    helped = services.record_intervention(alert.pk, who=alice, kind="hinted", now=noon)
    milder = unhelped(room, noon - MINUTE, severity="low")
    near, far = unhelped(room, noon + 2 * MINUTE), unhelped(room, noon - 3 * MINUTE)

    assert effects.match_controls([helped], [far, milder, near]) == [(helped, near)]


def test_help_after_an_episode_ended_is_not_compared_with_ongoing_episodes(room, alice, noon):
    alert = alert_of(episode(room, "p0", noon, minutes=1))
    helped = services.record_intervention(alert.pk, who=alice, kind="hinted", now=noon + 2 * MINUTE)
    answers_around(room, "p0", noon + 2 * MINUTE, "-" * 20, "+" * 20)
    for number in range(6):
        unhelped(room, noon - number * MINUTE, after_s=120)

    effects.measure_helped(now=noon + 30 * MINUTE)

    helped.refresh_from_db()
    assert (helped.effect["verdict"], helped.effect["compared"]) == ("better", "insufficient_data")


def test_help_kind_is_compared_with_unhelped_moments_of_the_same_landmark_mix(room, alice, noon):
    """Nothing improves early in an episode and everything does late, and most unhelped moments are early ones."""
    for number, (after_s, good) in enumerate([(0, 0)] * 11 + [(240, 20)] * 10):
        begin = noon - number * MINUTE
        alert = alert_of(episode(room, "p0", begin))
        one = services.record_intervention(
            alert.pk, who=alice, kind="hinted", now=begin + dt.timedelta(seconds=after_s)
        )
        effect = {"before": Share(0, 20).as_json(), "after": Share(good, 20).as_json()}
        Intervention.objects.filter(pk=one.pk).update(effect=effect)
        for _ in range(1 if good else 5):
            unhelped(room, begin, after_s=after_s, after_good=good)

    found = selectors.trends(room.pk, who=alice, since=noon - 60 * MINUTE, until=noon + 60 * MINUTE)

    (kind,) = found.help_kinds
    assert (kind.effect.verdict, kind.effect.compared) == ("better", "like_without_help")
    assert kind.effect.unhelped_after == pytest.approx(kind.effect.after)
    assert [one.episodes for one in found.unhelped] == [21]


def test_help_that_two_teachers_recorded_on_one_card_is_pooled_once(room, alice, admin_user, noon):
    for number in range(5):
        alert = alert_of(episode(room, "p0", noon - number * MINUTE))
        for who, after_s in ((alice, 0), (admin_user, 20)):
            services.record_intervention(
                alert.pk, who=who, kind="hinted", now=noon + dt.timedelta(seconds=after_s)
            )
    effect = {"before": Share(0, 20).as_json(), "after": Share(20, 20).as_json()}
    assert Intervention.objects.update(effect=effect) == 10

    (kind,) = selectors.trends(room.pk, who=alice, since=noon - MINUTE, until=noon + MINUTE).help_kinds

    assert (kind.effect.before_n, kind.effect.after_n) == (100, 100)


def test_moments_without_answers_on_one_side_are_left_out(room, alice, noon):
    helped = []
    for number, pupil in enumerate(["p0"] * 6 + ["p2"]):
        alert = alert_of(episode(room, pupil, noon - dt.timedelta(seconds=number)))
        helped.append(services.record_intervention(alert.pk, who=alice, kind="hinted", now=noon))
        unhelped(room, noon - number * MINUTE)
    answers_around(room, "p0", noon, "-" * 20, "+" * 20)
    Lesson(room, noon - 5 * MINUTE).answers("p2", "+++++").store()
    UnhelpedMoment.objects.filter(at=noon).update(after_n=0)
    UnhelpedMoment.objects.filter(at=noon - MINUTE).update(before_n=0)

    effects.measure_helped(now=noon + 30 * MINUTE)
    found = selectors.trends(room.pk, who=alice, since=noon - 60 * MINUTE, until=noon + 60 * MINUTE)

    (kind,) = found.help_kinds
    assert (kind.times, kind.effect.before, kind.effect.unhelped_episodes) == (6, 0, 5)
    assert Intervention.objects.get(pk=helped[0].pk).effect["unhelped"]["episodes"] == 5


def test_too_few_unhelped_moments_give_no_comparison(room, alice, noon):
    effect = helped_and_unhelped(room, alice, noon, without="+" * 20, others=3).effect

    assert effect["unhelped"] is None
    assert effect["compared"] == "insufficient_data"


def test_student_page_shows_the_stored_effect(room, alice, noon):
    intervention = helped_and_unhelped(room, alice, noon, without="+" * 20)

    page = selectors.student_page("p0", who=alice, since=noon - 60 * MINUTE, until=noon + 60 * MINUTE)

    (given_help,) = page.interventions
    assert given_help.effect.verdict == intervention.effect["verdict"]
    assert given_help.effect.unhelped_episodes == 6
    assert given_help.effect.compared == "like_without_help"
    assert {"before", "after", "verdict"} <= intervention.effect.keys()


def test_effect_of_help_without_metrics_is_insufficient_data(room, alice, noon):
    intervention = services.record_intervention(
        alert_of(episode(room, "p0", noon)).pk, who=alice, kind="hinted", now=noon
    )

    effects.measure_due(now=noon + 30 * MINUTE)

    intervention.refresh_from_db()
    assert intervention.effect["verdict"] == "insufficient_data"
    assert intervention.effect["compared"] == "insufficient_data"
    assert intervention.effect["change"] is None


def test_effect_stored_in_the_legacy_format_is_still_readable(room, alice, noon):
    intervention = services.record_intervention(
        alert_of(episode(room, "p0", noon)).pk, who=alice, kind="hinted", now=noon
    )
    Intervention.objects.filter(pk=intervention.pk).update(
        effect={"before": {}, "after": {}, "verdict": "too_little_data", "measure": "share of right answers"}
    )

    (given_help,) = selectors.student_page(
        "p0", who=alice, since=noon - 60 * MINUTE, until=noon + 60 * MINUTE
    ).interventions

    assert (given_help.effect.verdict, given_help.effect.measure) == ("insufficient_data", "right_answers")


@pytest.mark.parametrize(("lasted_s", "landmark"), [(-5, 0), (59, 60), (170, 180), (350, 300), (4000, 600)])
def test_episode_duration_maps_to_the_nearest_landmark(lasted_s, landmark):
    assert landmark_of(lasted_s) == landmark


def test_similar_severities_are_the_adjacent_ones():
    assert similar_severities("high") == ("medium", "high", "critical")
    assert similar_severities("low") == ("low", "medium")


# ---------------------------------------------------------------- intervals


counts = st.tuples(st.integers(1, 60), st.integers(0, 60)).map(lambda pair: Share(min(pair), pair[0]))


@given(counts, counts)
def test_gap_lies_within_its_interval_and_is_antisymmetric(one, other):
    there, back = gap(one, other), gap(other, one)

    assert -1 <= there.low <= there.value + 1e-12
    assert there.value - 1e-12 <= there.high <= 1
    assert there.low == pytest.approx(-back.high)


@given(counts, counts, counts, counts)
def test_gap_of_gaps_has_an_interval_at_least_as_wide_as_either_gap(a, b, c, d):
    one, other = gap(a, b), gap(c, d)
    between = gap_of_gaps(one, other)

    assert between.low <= between.value <= between.high
    assert between.high - between.low >= max(one.high - one.low, other.high - other.low) - 1e-9


@given(st.lists(counts, min_size=1, max_size=20))
def test_pooling_keeps_the_share_and_bounds_the_effective_sample_size(parts):
    found = pooled(parts)
    total = sum(part.n for part in parts)

    assert found.value == pytest.approx(sum(part.right for part in parts) / total)
    assert len(parts) <= found.n <= total


def test_pooling_all_or_nothing_moments_counts_each_as_one_sample():
    parts = [Share(20, 20)] * 5 + [Share(0, 20)] * 5

    assert pooled(parts).n == 10


def test_one_part_alone_tells_no_more_than_two_that_differ():
    assert pooled([Share(10, 20)]).n <= pooled([Share(5, 20), Share(15, 20)]).n


def test_a_comparison_needs_five_episodes():
    one = BeforeAfter(Share(2, 20), Share(18, 20))

    assert comparison_of_visit(one, [one] * 4) == "insufficient_data"
    assert comparison_of_visit(one, [one] * 5) == "like_without_help"


@pytest.mark.parametrize(("visits", "others"), [(4, 5), (5, 4)])
def test_a_comparison_of_several_visits_needs_five_on_each_side(visits, others):
    one = BeforeAfter(Share(2, 20), Share(18, 20))

    assert comparison_of_visits([one] * visits, [one] * others) == "insufficient_data"


@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [(5, 5, "better"), (4, 50, "insufficient_data"), (50, 4, "insufficient_data")],
)
def test_a_verdict_needs_five_answers_on_each_side(before, after, verdict):
    assert verdict_of(Share(0, before), Share(after, after)) == verdict


def test_gap_with_an_empty_share_is_none():
    assert gap(Share(0, 0), Share(1, 2)) is None
    assert Gap(0.1, 0.0, 0.2).as_json() == {"value": 0.1, "low": 0.0, "high": 0.2}
