"""The queries behind teachers' pages: the live class, one student, trends, effects of help and app health."""

import datetime as dt

import pytest
from django.db.models import F
from hypothesis import given
from hypothesis import strategies as st
from usability_lessons import APP, Lesson, quiet, save_class_settings

from usability import access, effects, selectors, services, snapshots
from usability.effects import verdict_of
from usability.errors import Invalid, NotFound
from usability.kinds import AlertVerb
from usability.models import (
    App,
    AppHealthCount,
    Classroom,
    ClassroomMetricsSnapshot,
    ClassroomTeacher,
    DetectorProfile,
    FrustrationEvent,
    Intervention,
    School,
    Student,
    TeacherDashboardAlert,
)
from usability.portal.cards import cards_of
from usability.proportions import Share, gap
from usability.selectors import apps
from usability.selectors.signals import name_sort_key, short_name
from usability.selectors.watch import Baseline, poll_alerts, poll_seats

MINUTE = dt.timedelta(minutes=1)


# ---------------------------------------------------------------- live


def test_cards_are_ordered_by_help_then_class_wide_then_severity_and_age(room, alice, raised, now):
    mild = raised("p0", details={"severity": "medium"}, detected_at=now - 30 * MINUTE)
    grave_new = raised("p1", details={"severity": "high"}, detected_at=now - 2 * MINUTE)
    grave_old = raised("p2", details={"severity": "high"}, detected_at=now - 9 * MINUTE)
    worst = raised("p3", details={"severity": "critical"}, severity="critical")
    whole_class = raised(None, alert_type="class_stuck", details={"severity": "high"})
    asked = raised("p4", alert_type="help", details={"severity": "medium"})

    picture = selectors.live_class(room.pk, who=alice, now=now)

    expected = [asked, whole_class, worst, grave_old, grave_new, mild]
    assert [one.alert_id for one in picture.signals] == [alert.pk for alert in expected]
    assert picture.cursor == asked.seq


def test_card_with_several_signals_is_ranked_by_the_most_severe(room, alice, raised, now):
    raised("p0", details={"severity": "critical"})
    raised("p0", alert_type="pace", details={"severity": "low"})
    raised("p1", details={"severity": "high"})

    first, second = cards_of(selectors.live_class(room.pk, who=alice, now=now).signals)

    assert first.rank < second.rank


def test_alert_of_a_student_who_left_the_class_is_not_shown_or_counted(room, alice, raised, now):
    raised("p1")
    moved = room.enrollments.get(student="p1")
    moved.ended_on = now.date()
    moved.save()

    live, (card,) = selectors.live_class(room.pk, who=alice), selectors.classrooms_of(alice)

    assert (live.signals, live.tally.needs_now, card.needs_now) == ((), 0, 0)


def test_tally_counts_each_student_once_in_their_most_severe_state(room, alice, raised, lesson, now):
    raised("p0", details={"severity": "high"})
    raised("p0", alert_type="pace", details={"severity": "low"})
    raised("p1", details={"severity": "medium"})
    raised("p2", alert_type="help", details={"severity": "high"})
    lesson.does(595, "p3", "keypress", 5)
    lesson.does(500, "p4", "focus")
    lesson.does(510, "p4", "blur")
    lesson.store()

    tally = selectors.live_class(room.pk, who=alice, now=now).tally

    assert (tally.needs_now, tally.rising, tally.asked_for_help) == (1, 1, 1)
    assert (tally.working, tally.away, tally.silent) == (1, 1, 1)


def test_seat_map_keeps_empty_seats_and_shows_each_students_state(room, alice, raised, now):
    raised("p1", details={"severity": "high", "reason": "5 wrong answers in a row"})
    services.set_seats(room.pk, who=alice, seats={"p5": ""})

    seats = selectors.live_class(room.pk, who=alice, now=now).seats

    assert [seat.place for seat in seats] == ["A1", "B1", "C1", "A2", "B2", "C2"]
    assert [seat.state for seat in seats] == ["silent", "needs", "silent", "silent", "silent", "empty"]
    assert seats[1].words == "5 wrong answers in a row"


def test_polling_alerts_of_several_classes_takes_a_bounded_number_of_queries(
    room, other_room, raised, django_assert_max_num_queries
):
    first, second = raised("p1"), raised("p2")
    theirs = services.raise_alert(
        classroom=other_room, student_id="q0", app_name="lab", alert_type="pace", severity="info", details={}
    )

    with django_assert_max_num_queries(5):
        found = poll_alerts([Baseline(room.pk), Baseline(other_room.pk), Baseline(room.pk, first.seq)])

    told = [[change.signal.alert_id for change in result.changes] for result in found]
    assert told == [[first.pk, second.pk], [theirs.pk], [second.pk]]


@pytest.mark.parametrize(("read", "queries"), [(poll_alerts, 1), (poll_seats, 4)])
def test_batched_poll_matches_single_polls_in_a_fixed_number_of_queries(
    room, other_room, raised, django_assert_num_queries, read, queries
):
    classes = [result.baseline for result in read([Baseline(room.pk), Baseline(other_room.pk)])]
    raised("p1")

    ours, theirs = read(classes)

    assert [ours, theirs] == [read([known])[0] for known in classes]
    assert [one.pupil.student_id for one in (*ours.seats, *(change.signal for change in ours.changes))] == [
        "p1"
    ]
    assert theirs.is_empty
    with django_assert_num_queries(queries):
        assert all(result.is_empty for result in read([ours.baseline, theirs.baseline]))


def test_seat_shows_the_worst_unsnoozed_alert_on_the_page_and_the_socket(room, alice, raised, now):
    raised("p1", details={"severity": "medium", "reason": "3 hints in a row"})
    gravest = raised("p1", alert_type="pace", details={"severity": "high", "reason": "slower than usual"})

    def words() -> list[str]:
        live = selectors.live_class(room.pk, who=alice, now=now)
        return [
            live.seats[1].words,
            poll_seats([Baseline(room.pk, 0)], now=now)[0].baseline.seats["p1"].words,
        ]

    before = words()
    services.snooze_alert(gravest.pk, who=alice, now=now)

    assert (before, words()) == (["slower than usual"] * 2, ["3 hints in a row"] * 2)


@pytest.mark.parametrize("typed", ["ZZ99", "AB2", "N1", "A13"])
def test_seat_outside_the_largest_grid_is_left_off_the_seat_map(room, alice, now, typed):
    services.set_seats(room.pk, who=alice, seats={"p5": typed})

    picture = selectors.live_class(room.pk, who=alice, now=now)

    assert [seat.place for seat in picture.seats] == ["A1", "B1", "C1", "A2", "B2", "C2"]
    assert picture.seats[-1].pupil is None


def test_todays_alert_delay_uses_the_schools_time_zone(room, alice, raised):
    room.school.time_zone = "Pacific/Auckland"
    room.school.save()
    morning = dt.datetime(2026, 3, 4, 20, 0, tzinfo=dt.UTC)  # 09:00 on 5 March in Auckland
    raised(details={"delay_s": 0.4}, now=morning)

    afternoon = selectors.live_class(room.pk, who=alice, now=morning + dt.timedelta(hours=6))
    next_day = selectors.live_class(room.pk, who=alice, now=morning + dt.timedelta(hours=16))

    assert (afternoon.freshness.delay_s, next_day.freshness.delay_s) == (0.4, None)


def test_budget_preview_applies_quiet_hours_correctly_across_a_dst_change(room, alice, raised):
    room.school.time_zone = "Europe/Berlin"
    room.school.save()
    save_class_settings(room.pk, alice, quiet_hours=quiet("15:00", "16:00"))
    raised(now=dt.datetime(2026, 10, 23, 13, 30, tzinfo=dt.UTC))  # 15:30 summer time

    in_winter = dt.datetime(2026, 10, 27, 9, 0, tzinfo=dt.UTC)
    preview = selectors.budget_preview(room.pk, who=alice, alerts_per_10_min=1, burst=3, now=in_winter)

    assert (preview.interrupting, preview.waiting) == (0, 1)


def test_working_students_are_ordered_least_recently_helped_first(room, alice, raised, lesson, now):
    for student_id in ("p0", "p1", "p2"):
        lesson.does(595, student_id, "keypress", 5)
    lesson.store()
    services.helped(raised("p0").pk, who=alice, category="explained", now=now - 5 * MINUTE)
    services.helped(raised("p2").pk, who=alice, category="explained", now=now - 9 * MINUTE)

    working = selectors.live_class(room.pk, who=alice, now=now).working

    assert [one.pupil.student_id for one in working if one.last_seen] == ["p1", "p2", "p0"]


def test_late_metric_does_not_update_last_seen(room, alice, lesson, now):
    lesson.does(400, "p1", "keypress", 5)
    lesson.store()
    before = selectors.live_class(room.pk, who=alice, now=now).working
    lesson.does(300, "p1", "keypress", 5, delay_s=290)
    lesson.store()

    after = selectors.live_class(room.pk, who=alice, now=now).working

    assert any(one.last_seen for one in before)
    assert [one.last_seen for one in after] == [one.last_seen for one in before]


def test_freshness_distinguishes_no_data_late_data_and_live_data(room, alice, lesson, now):
    states = [selectors.live_class(room.pk, who=alice, now=now).freshness.state]
    lesson.does(400, "p1", "keypress", 5)
    lesson.store()
    states.append(selectors.live_class(room.pk, who=alice, now=now).freshness.state)
    lesson.does(598, "p1", "keypress", 5)
    lesson.store()
    states.append(selectors.live_class(room.pk, who=alice, now=now).freshness.state)

    assert states == ["none", "late", "live"]


def test_activity_strip_shows_the_last_ten_minutes(room, alice, raised, lesson, now):
    raised("p1")
    lesson.does(-5, "p1", "answer", 0)
    lesson.does(60, "p1", "answer", 1)
    lesson.does(120, "p1", "answer", 0)
    lesson.does(180, "p1", "hint")
    lesson.does(240, "p1", "hesitation", 45)
    lesson.does(300, "p1", "keypress", 20)
    lesson.does(300.5, "p1", "backspace", 20)  # This is in the same half minute, whenever the test runs.
    lesson.store()

    strip = selectors.live_class(room.pk, who=alice, now=now).signals[0].strip

    assert [mark.kind for mark in strip.marks] == ["right", "wrong", "hint", "pause", "corrections"]
    assert strip.marks[-1].size == pytest.approx(0.5)
    assert strip.words == "Last 10 minutes: 1 right, 1 wrong, 1 hint, 1 pause"


def test_class_list_takes_a_fixed_number_of_queries(room, alice, raised, django_assert_num_queries):
    raised("p0", details={"severity": "high"})
    for number in range(5):
        more = Classroom.objects.create(school=room.school, name=f"9{number}")
        ClassroomTeacher.objects.create(classroom=more, user=alice)
    selectors.classrooms_of(alice)

    with django_assert_num_queries(5):
        cards = selectors.classrooms_of(alice)

    assert {card.name: card.needs_now for card in cards}["7B Maths"] == 1
    assert len(cards) == 6


def test_class_list_and_live_class_report_the_same_counts(room, alice, raised, now):
    services.on_my_way(raised("p0", details={"severity": "high"}).pk, who=alice)
    raised("p0", alert_type="pause", details={"severity": "critical"})
    services.on_my_way(raised("p1", details={"severity": "high"}).pk, who=alice)
    raised("p1", alert_type="help", details={"severity": "high"})
    raised("p2", details={"severity": "high"})

    (card,) = selectors.classrooms_of(alice)
    tally = selectors.live_class(room.pk, who=alice).tally

    assert (tally.needs_now, tally.asked_for_help, tally.being_helped) == (1, 1, 1)
    assert (card.needs_now, card.asked_for_help) == (tally.needs_now, tally.asked_for_help)


def test_snoozed_student_is_being_helped_for_as_long_as_a_teacher_is_on_the_way(room, alice, raised):
    alert = raised("p1")
    services.snooze_alert(alert.pk, who=alice)

    services.on_my_way(alert.pk, who=alice)
    going = selectors.live_class(room.pk, who=alice)
    services.undo(alert.pk, who=alice)
    back = selectors.live_class(room.pk, who=alice)

    assert (going.tally.being_helped, len(going.signals), going.snoozed) == (1, 1, ())
    assert (back.tally.snoozed, back.signals, len(back.snoozed)) == (1, (), 1)


def test_class_list_and_live_class_agree_on_a_new_signal_during_a_visit_to_a_snoozed_student(
    room, alice, raised
):
    alert = raised("p1")
    services.snooze_alert(alert.pk, who=alice)
    services.on_my_way(alert.pk, who=alice)
    raised("p1", alert_type="pause")

    (card,) = selectors.classrooms_of(alice)

    assert card.needs_now == selectors.live_class(room.pk, who=alice).tally.needs_now == 0


def test_students_with_the_same_short_name_are_shown_with_full_names(room, alice, raised):
    Student.objects.filter(student_id="p1").update(display_name="Amara Okoye")
    raised("p1")

    picture = selectors.live_class(room.pk, who=alice)

    assert picture.signals[0].pupil.short_name == "Amara Okoye"
    assert [seat.pupil.short_name for seat in picture.seats[:3]] == ["Amara Obi", "Amara Okoye", "Chiyo S."]


@pytest.mark.parametrize(
    ("name", "short"),
    [
        ("Thandi van Zyl", "Thandi Z."),
        ("Leilani \N{MODIFIER LETTER TURNED COMMA}Akau", "Leilani A."),
        ("Ada Bell (7c)", "Ada B."),
        ("Олена Шевченко", "Олена Ш."),
        ("Zoë E\N{COMBINING ACUTE ACCENT}mile", "Zoë É."),
        ("Omar \N{LEFT-TO-RIGHT MARK}Haddad", "Omar H."),
        *((name, name) for name in ("Sukarno", "Pupil 12", "عبد الرحمن الخطيب", "สมชาย เจริญ", "伟 王")),
    ],
)
def test_name_is_shortened_only_to_an_initial_that_a_reader_would_recognise(name, short):
    assert short_name(name) == short


def test_names_are_sorted_without_regard_to_accents_strokes_and_case():
    names = ["ada", "Émile", "Łukasz", "Mila", "Øystein", "Zoe"]

    assert sorted(set(names), key=name_sort_key) == names


def test_budget_preview_of_too_many_alerts_keeps_the_rate(room, alice, raised, now, monkeypatch):
    monkeypatch.setattr("usability.selectors.settings.PREVIEW_MAX", 2)
    for hours in range(1, 5):
        at = now - 60 * hours * MINUTE
        raised(alert_type="help", now=at)
        ClassroomMetricsSnapshot.objects.create(
            classroom=room,
            app_name=APP,
            window_start=at,
            window_end=at + 60 * MINUTE,
            student_count=6,
            active_count=6,
        )

    preview = selectors.budget_preview(room.pk, who=alice, alerts_per_10_min=1, burst=3, now=now)

    assert (preview.interrupting, preview.per_hour) == (2, 1)


def test_budget_preview_applies_global_quiet_hours(room, alice, raised, now):
    always = {"days": [1, 2, 3, 4, 5, 6, 7], "from": "00:00", "until": "00:00"}
    DetectorProfile.objects.create(quiet_hours=[always])
    raised(now=now - MINUTE)

    preview = selectors.budget_preview(room.pk, who=alice, alerts_per_10_min=1, burst=3, now=now)

    assert (preview.interrupting, preview.waiting) == (0, 1)


def test_students_are_sorted_by_name_ignoring_accents_and_case(room, alice):
    names = ["Zoe Adams", "Élodie Blanc", "anna Berg", "", "Zoë Berg", "Emil Roth"]
    for number, name in enumerate(names):
        Student.objects.filter(student_id=f"p{number}").update(display_name=name)
    register = ["anna Berg", "Élodie Blanc", "Emil Roth", "p3", "Zoe Adams", "Zoë Berg"]

    live, settings = selectors.live_class(room.pk, who=alice), selectors.class_settings(room.pk, who=alice)

    assert [one.pupil.name for one in live.working] == register
    assert [one.name for one in settings.pupils] == register


def test_struggling_lists_each_student_once_with_all_reasons(room, alice, raised, now):
    raised(
        "p1",
        details={"severity": "medium", "reason": "slower than usual", "family": "pace"},
        alert_type="pace",
    )
    raised("p1", details={"severity": "high", "reason": "5 wrong", "family": "accuracy"})
    raised("p2", details={"severity": "critical", "reason": "12 tries", "family": "progress"})
    raised("p3", alert_type="recovered", severity="info", details={"family": "recovery"})

    found = selectors.struggling(room.pk, who=alice, app_name=APP)

    assert [(one.pupil.student_id, one.severity, len(one.reasons)) for one in found] == [
        ("p2", "critical", 1),
        ("p1", "high", 2),
    ]
    assert selectors.struggling(room.pk, who=alice, app_name="other-app") == []


def test_struggling_omits_a_student_who_left_the_class(room, alice, raised, now):
    raised("p1")
    room.enrollments.filter(student="p1").update(ended_on=now.date())

    assert selectors.struggling(room.pk, who=alice) == []


# ---------------------------------------------------------------- one student


def test_student_page_shows_all_records_of_the_time_range(room, alice, raised, lesson, now):
    lesson.answers("p1", "+--+").does(100, "p1", "hint", late=True)
    lesson.store()
    event = services.record_event(
        student_id="p1",
        app_name=APP,
        event_type="accuracy",
        severity="high",
        details={"reason": "5 wrong"},
        detected_at=lesson.at(60),
    )
    services.record_intervention(raised(event=event).pk, who=alice, kind="explained", now=lesson.at(120))
    services.record_rating(student_id="p1", app_name=APP, session_id="s", rating=2, now=lesson.at(200))

    page = selectors.student_page("p1", who=alice, since=lesson.begin, until=now, now=now)

    assert page.pupil.name == "Bartek Wolski"
    assert page.classroom_ids == (room.pk,)
    assert sum(bucket.attempts for bucket in page.buckets) == 4
    assert (sum(bucket.right for bucket in page.buckets), page.late_count) == (2, 1)
    assert [episode.reason for episode in page.episodes] == ["5 wrong"]
    assert [(one.kind, one.by, one.effect) for one in page.interventions] == [("explained", "Alice", None)]
    assert [rating.rating for rating in page.ratings] == [2]
    assert len(page.signals) == 1
    assert page.last_seen is not None


def test_help_and_rating_on_the_boundary_are_only_in_the_later_period(room, alice, raised, now):
    at = now - 10 * MINUTE
    services.record_intervention(raised().pk, who=alice, kind="explained", now=at)
    services.record_rating(student_id="p1", app_name=APP, session_id="s", rating=2, now=at)

    pages = [
        selectors.student_page("p1", who=alice, since=one, until=one + MINUTE) for one in (at - MINUTE, at)
    ]

    assert [(len(page.interventions), len(page.ratings)) for page in pages] == [(0, 0), (1, 1)]


def test_student_page_keeps_the_newest_episodes_at_the_row_limit(room, alice, now, monkeypatch):
    monkeypatch.setattr("usability.selectors.students.ROWS_LIMIT", 2)
    for ago in (90, 30, 20, 10):
        at = now - ago * MINUTE
        event = services.record_event(
            student_id="p1", app_name=APP, event_type="accuracy", severity="high", details={}, detected_at=at
        )
        services.resolve_event(event.pk, who=alice, now=at + MINUTE)

    page = selectors.student_page("p1", who=alice, since=now - 60 * MINUTE, until=now, now=now)

    assert [one.started_at for one in page.episodes] == [now - 20 * MINUTE, now - 10 * MINUTE]


def test_bucket_boundaries_do_not_depend_on_the_requested_range(lesson, alice, now):
    lesson.answers("p1", "+" * 40, every_s=10)
    lesson.store()

    whole = selectors.student_buckets("p1", who=alice, since=lesson.begin, until=now, bucket_s=60)
    part = selectors.student_buckets("p1", who=alice, since=whole[2].at, until=now, bucket_s=60)

    assert part == whole[2:]
    assert all(bucket.at.second == 0 for bucket in whole)
    assert sum(bucket.attempts for bucket in whole) == 40


def test_request_for_too_many_buckets_is_refused(room, alice, now):
    with pytest.raises(Invalid):
        selectors.student_buckets("p1", who=alice, since=now - dt.timedelta(days=7), until=now, bucket_s=1)


# ---------------------------------------------------------------- effects


def test_intervention_effect_is_measured_once_its_window_has_passed(room, alice, raised, now):
    lesson = Lesson(room, now - 25 * MINUTE)
    lesson.answers("p1", "-" * 12, begin_s=10, every_s=20)
    lesson.answers("p1", "+" * 12, begin_s=310, every_s=20)
    lesson.answers("p2", "-" * 12, begin_s=310, every_s=20)
    lesson.store()
    early = services.record_intervention(raised().pk, who=alice, kind="explained", now=lesson.at(300))
    recent = services.record_intervention(raised("p2").pk, who=alice, kind="hinted", now=now - 2 * MINUTE)

    assert effects.measure_due(now=now) == 1
    assert effects.measure_due(now=now) == 0

    early.refresh_from_db()
    recent.refresh_from_db()
    assert early.effect["verdict"] == "better"
    assert (early.effect["before"]["n"], early.effect["after"]["n"]) == (12, 12)
    assert recent.effect is None


def test_effect_without_answers_has_the_verdict_insufficient_data(raised, alice, now):
    services.record_intervention(raised().pk, who=alice, kind="explained", now=now - 30 * MINUTE)

    effects.measure_due(now=now)

    assert Intervention.objects.get().effect["verdict"] == "insufficient_data"


def test_wilson_interval_matches_the_published_value():
    low, high = Share(81, 263).interval()

    assert (round(low, 4), round(high, 4)) == (0.2553, 0.3662)


def test_interval_of_a_difference_matches_newcombes_published_value():
    """56/70 against 48/80: 0.2, from 0.0524 to 0.3339 (Newcombe 1998, table II, method 10)."""
    found = gap(Share(48, 80), Share(56, 70))

    assert (round(found.low, 4), round(found.high, 4)) == (0.0524, 0.3339)


@given(st.integers(5, 200), st.data())
def test_swapping_before_and_after_reverses_the_verdict(n, data):
    before, after = (Share(data.draw(st.integers(0, n)), n) for _ in range(2))
    opposite = {"better": "worse", "worse": "better", "unclear": "unclear"}

    assert verdict_of(after, before) == opposite[verdict_of(before, after)]
    low, high = before.interval()
    assert 0 <= low <= before.value <= high <= 1


def test_seat_poll_reports_a_new_snapshot_once_and_ignores_old_ones(room, now):
    def taken(ended_ago: dt.timedelta):
        end = now - ended_ago
        return snapshots.take_snapshot(room, APP, end - snapshots.WINDOW, end)

    taken(dt.timedelta(weeks=20))
    (before,) = poll_seats([Baseline(room.pk, 0)], now=now)
    fresh = taken(MINUTE)
    (after,) = poll_seats([before.baseline], now=now)
    (again,) = poll_seats([after.baseline], now=now)

    assert before.baseline.snapshot_ids == frozenset()
    assert (after.snapshots, again.snapshots) == ((fresh,), ())


# ---------------------------------------------------------------- trends, apps


def test_last_complete_window_gets_one_snapshot_per_app_in_use(room, now):
    end = snapshots.window_before(now)[1]
    lesson = Lesson(room, end - 3 * MINUTE)
    lesson.does(0, "p1", "keypress", 10)
    lesson.does(0, "p1", "keypress", 10, app_name="other-app")
    lesson.store()

    assert snapshots.take_due([room.pk], now=now) == 2
    assert snapshots.take_due([room.pk], now=now) == 0


def test_trends_omit_groups_small_enough_to_identify_a_student(room, alice, raised, now):
    room.enrollments.update(created_at=now - dt.timedelta(days=300))
    for number in range(6):
        services.record_event(
            student_id=f"p{number % 3}",
            app_name=APP,
            event_type=("accuracy", "pace")[number % 2],
            severity="high",
            details={},
            detected_at=now - dt.timedelta(days=8),
        )
    for kind, times in (("explained", 5), ("hinted", 4)):
        for _ in range(times):
            services.record_intervention(raised().pk, who=alice, kind=kind, now=now - dt.timedelta(days=7))
    Intervention.objects.update(
        effect={"before": {"share": 0.2, "n": 10}, "after": {"share": 0.8, "n": 10}, "verdict": "better"}
    )

    found = selectors.trends(room.pk, who=alice, since=now - dt.timedelta(weeks=4), until=now)

    assert [week.with_signal for week in found.spans if week.with_signal] == [3]
    busy = next(week for week in found.spans if week.with_signal)
    assert busy.share == pytest.approx(0.5)
    assert busy.low < busy.share < busy.high
    assert all(week.share is None for week in found.spans if not week.with_signal)
    assert [(kind.kind, kind.times, kind.effect.verdict) for kind in found.help_kinds] == [
        ("explained", 5, "better")
    ]
    assert {family.family: family.signals for family in found.families} == {"accuracy": 3, "pace": 3}


def signalled(at: str) -> None:
    moment = dt.datetime.fromisoformat(at)
    services.record_event(
        student_id="p0", app_name=at, event_type="accuracy", severity="high", details={}, detected_at=moment
    )


@pytest.mark.parametrize(
    ("zone", "step", "since", "at", "starts_on"),
    [
        ("CET", "day", "2026-07-01T00:00+02", "2026-07-02T00:30+02", ["07-01", "07-02"]),
        ("Europe/Berlin", "day", "2026-10-25T00:00+02", "2026-10-25T23:30+01", ["10-25"]),
        ("Asia/Kathmandu", "week", "2026-12-24T00:00+05:45", "2027-01-03T23:59+05:45", ["12-21", "12-28"]),
        ("Pacific/Kiritimati", "day", "2028-02-28T00:00+14", "2028-02-29T00:00+14", ["02-28", "02-29"]),
    ],
)
def test_trend_days_and_weeks_follow_the_schools_time_zone(room, alice, zone, step, since, at, starts_on):
    School.objects.update(time_zone=zone)
    signalled(at)
    begin, end = dt.datetime.fromisoformat(since), dt.datetime.fromisoformat(at) + MINUTE / 2

    found = selectors.trends(room.pk, who=alice, since=begin, until=end, step=step)

    assert [f"{one.starts_on:%m-%d}" for one in found.spans] == starts_on
    assert found.spans[-1].with_signal == 1


def test_trends_ignore_low_severity_signals(room, alice):
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)
    signalled("2026-09-08T10:00Z")
    for student_id in ("p1", "p2", "p3"):
        services.record_event(
            student_id=student_id,
            app_name=APP,
            event_type="pause",
            severity="low",
            details={},
            detected_at=since,
        )

    found = selectors.trends(room.pk, who=alice, since=since, until=since + dt.timedelta(days=6))

    assert [week.with_signal for week in found.spans] == [1]
    assert [one.family for one in found.families] == ["accuracy"]


def test_minute_with_one_kind_of_signal_in_two_apps_counts_once(room, alice):
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)
    for student_id, app_name, start, end in (
        ("p0", APP, 0, 10),
        ("p0", "other", 5, 12),
        ("p0", APP, 20, 23),
        ("p1", APP, 0, 10),
    ):
        FrustrationEvent.objects.create(
            classroom=room,
            student_id=student_id,
            app_name=app_name,
            event_type="accuracy",
            severity="high",
            detected_at=since + start * MINUTE,
            ended_at=since + end * MINUTE,
        )

    found = selectors.trends(room.pk, who=alice, since=since, until=since + 60 * MINUTE)

    assert [(one.signals, one.minutes) for one in found.families] == [(4, 12 + 3 + 10)]


@pytest.fixture
def alert_about(room, raised, now):
    """Return a function that raises an alert with its event."""

    def make(student_id: str, family: str, app_name: str = APP) -> TeacherDashboardAlert:
        fields = {"student_id": student_id, "app_name": app_name, "event_type": family, "severity": "high"}
        event = FrustrationEvent.objects.create(classroom=room, detected_at=now, **fields)
        return raised(student_id, alert_type=family, event=event)

    return make


def tap(verb: AlertVerb, *card: TeacherDashboardAlert, who) -> None:
    seqs = dict(TeacherDashboardAlert.objects.values_list("pk", "seq"))
    services.take_tap({alert: seqs[alert.pk] for alert in card}, verb, who=who, category="explained")


def visits_by_kind(room, who, now) -> dict[str, int]:
    found = selectors.trends(room.pk, who=who, since=now - MINUTE, until=now + 10 * MINUTE)
    return {one.family: one.visits for one in found.families}


def test_one_visit_counts_for_each_kind_of_signal_on_the_students_card(room, alice, alert_about, now):
    services.dismiss_alert(alert_about("p0", "pace").pk, who=alice)
    alert_about("p1", "typing")
    tap(AlertVerb.HELPED, alert_about("p0", "help"), alert_about("p0", "accuracy"), who=alice)
    alert_about("p0", "pause")

    found = selectors.trends(room.pk, who=alice, since=now - MINUTE, until=now + 10 * MINUTE)

    visits = {one.family: one.visits for one in found.families}
    assert visits == {"help": 1, "accuracy": 1, "pace": 0, "typing": 0, "pause": 0}
    assert found.help_times == 1


def test_one_visit_counts_once_for_a_kind_of_signal_in_two_apps(room, alice, alert_about, now):
    tap(AlertVerb.HELPED, alert_about("p0", "accuracy"), alert_about("p0", "accuracy", "other"), who=alice)

    assert visits_by_kind(room, alice, now) == {"accuracy": 1}


def test_second_visit_counts_for_each_kind_of_signal_that_has_reopened(room, alice, alert_about, now):
    card = alert_about("p0", "help"), alert_about("p0", "accuracy")
    tap(AlertVerb.HELPED, *card, who=alice)
    TeacherDashboardAlert.objects.update(state="new", closed_at=None, closed_by=None, seq=F("seq") + 10)
    tap(AlertVerb.HELPED, *card, who=alice)

    assert visits_by_kind(room, alice, now) == {"help": 2, "accuracy": 2}


def test_later_visit_does_not_count_for_a_signal_dismissed_on_the_way(room, alice, alert_about, now):
    pace = alert_about("p0", "pace")
    tap(AlertVerb.ON_MY_WAY, pace, who=alice)
    tap(AlertVerb.DISMISS, pace, who=alice)
    tap(AlertVerb.HELPED, alert_about("p0", "help"), who=alice)

    assert visits_by_kind(room, alice, now) == {"pace": 0, "help": 1}


def test_only_the_next_visit_counts_for_signals_that_ended_on_the_way(room, alice, alert_about, now):
    card = alert_about("p0", "accuracy"), alert_about("p0", "pace")
    tap(AlertVerb.ON_MY_WAY, *card, who=alice)
    TeacherDashboardAlert.objects.update(state="resolved", closed_at=F("helping_at"))
    tap(AlertVerb.HELPED, *card, who=alice)
    tap(AlertVerb.HELPED, alert_about("p0", "help"), who=alice)

    assert visits_by_kind(room, alice, now) == {"accuracy": 1, "pace": 1, "help": 1}


def test_weekly_trend_does_not_grow_with_the_number_of_lessons(room, alice):
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)
    for day, student_id, active in ((0, "p0", 6), (7, "p0", 6), (8, "p1", 6), (9, "p2", 6), (12, None, 2)):
        at = since + dt.timedelta(days=day, hours=10)
        window = {"window_start": at, "window_end": at + 5 * MINUTE}
        ClassroomMetricsSnapshot.objects.create(
            classroom=room, app_name=APP, student_count=6, active_count=active, **window
        )
        if student_id:
            services.record_event(
                student_id=student_id,
                app_name=str(day),
                event_type="accuracy",
                severity="high",
                details={},
                detected_at=at,
            )

    found = selectors.trends(room.pk, who=alice, since=since, until=since + dt.timedelta(days=13))

    assert [week.with_signal for week in found.spans] == pytest.approx([1, 0.9])


def test_trends_do_not_count_a_student_in_weeks_before_they_joined(room, alice):
    room.enrollments.update(created_at=dt.datetime(2026, 9, 1, tzinfo=dt.UTC))
    room.enrollments.filter(student="p5").update(created_at=dt.datetime(2026, 9, 16, tzinfo=dt.UTC))
    signalled("2026-09-08T10:00Z")
    signalled("2026-09-15T10:00Z")
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)

    found = selectors.trends(room.pk, who=alice, since=since, until=since + dt.timedelta(days=13))

    assert [week.pupils for week in found.spans] == [5, 6]


@pytest.mark.parametrize(
    ("pupils", "in_time", "error_rate"),
    [(5, 5, 0.75), (4, 4, None), (6, 1, None), (5, 0, 0.75), (4, 0, None)],
    ids=["five", "four", "others joined later", "five imported", "four imported"],
)
def test_trends_show_no_share_of_wrong_answers_for_fewer_than_five_students(
    room, alice, pupils, in_time, error_rate
):
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)
    room.enrollments.filter(student_id__gte=f"p{pupils}").delete()
    room.enrollments.update(created_at=since + dt.timedelta(days=30))
    room.enrollments.filter(student_id__lt=f"p{in_time}").update(created_at=since)
    ClassroomMetricsSnapshot.objects.create(
        classroom=room, app_name=APP, window_start=since, window_end=since + 5 * MINUTE, error_rate=0.75
    )

    found = selectors.trends(room.pk, who=alice, since=since, until=since + dt.timedelta(days=34))

    assert found.spans[0].error_rate == error_rate


def test_trends_do_not_count_a_student_who_joined_after_the_period(room, alice):
    room.enrollments.exclude(student="p5").update(created_at=dt.datetime(2026, 9, 1, tzinfo=dt.UTC))
    signalled("2026-09-08T10:00Z")
    since = dt.datetime(2026, 9, 7, tzinfo=dt.UTC)

    found = selectors.trends(room.pk, who=alice, since=since, until=since + dt.timedelta(days=6))

    assert (found.pupils, [week.pupils for week in found.spans]) == (5, [5])


def test_trends_count_a_student_on_the_day_they_left(room, alice):
    room.enrollments.update(created_at=dt.datetime(2026, 9, 1, tzinfo=dt.UTC))
    signalled("2026-09-08T10:00Z")
    signalled("2026-09-09T10:00Z")
    room.enrollments.filter(student="p1").update(ended_on=dt.date(2026, 9, 8))
    since = dt.datetime(2026, 9, 8, tzinfo=dt.UTC)

    found = selectors.trends(
        room.pk, who=alice, since=since, until=since + dt.timedelta(hours=36), step="day"
    )

    assert (found.pupils, [day.pupils for day in found.spans]) == (6, [6, 5])


def test_a_class_keeps_its_trends_when_the_school_year_is_over(room, alice, now):
    room.enrollments.update(created_at=now - dt.timedelta(days=300))
    for student_id in ("p0", "p1"):
        services.record_event(
            student_id=student_id,
            app_name=APP,
            event_type="accuracy",
            severity="high",
            details={},
            detected_at=now - dt.timedelta(days=8),
        )
    room.enrollments.filter(student="p5").update(ended_on=now.date() - dt.timedelta(days=30))
    room.enrollments.exclude(student="p5").update(ended_on=now.date())

    found = selectors.trends(room.pk, who=alice, since=now - dt.timedelta(weeks=3), until=now)

    assert found.pupils == 5
    assert [(week.with_signal, week.pupils) for week in found.spans if week.share] == [(2, 5)]


def test_app_health_summarises_the_stored_counts(room, alice, charlie, other_room, now):
    hour = now.replace(minute=0, second=0)
    for measure, label, count in (
        ("accepted", "", 200),
        ("late", "", 10),
        ("rejected", "unknown_type", 3),
        ("rage_click", "submit", 7),
        ("sdk", "1.2.0", 200),
    ):
        AppHealthCount.objects.create(app_name=APP, hour=hour, measure=measure, label=label, count=count)

    found = selectors.app_health(APP, who=alice, since=now - dt.timedelta(hours=1), until=now + MINUTE)

    assert (found.metrics, found.late_share) == (200, 0.05)
    assert found.rejected == {"unknown_type": 3}
    assert found.rage_clicks == (("submit", 7),)
    assert found.sdk_versions == {"1.2.0": 200}
    with pytest.raises(NotFound):
        selectors.app_health(APP, who=charlie, since=hour, until=now)


def test_made_up_labels_do_not_crowd_out_other_app_health_counts(operator, now, monkeypatch):
    monkeypatch.setattr(apps, "COUNTS_READ", 2 * apps.LABELS_READ)
    hour = now.replace(minute=0, second=0)
    AppHealthCount.objects.create(app_name="piano", hour=hour, measure="accepted", count=1)
    AppHealthCount.objects.bulk_create(
        AppHealthCount(app_name=APP, hour=hour, measure="sdk", label=f"1.{n}", count=n) for n in range(2, 200)
    )

    found = {one.app_name: one for one in apps.health_of_apps(who=operator, since=hour, until=now + MINUTE)}

    assert found["piano"].metrics == 1
    assert list(found[APP].sdk_versions.values()) == list(range(199, 199 - apps.LABELS_READ, -1))


def test_made_up_app_names_do_not_crowd_out_registered_or_busy_apps(operator, now):
    hour = now.replace(minute=0, second=0)
    App.objects.create(name="silent")
    AppHealthCount.objects.create(app_name="reader", hour=hour, measure="accepted", count=3_000)
    AppHealthCount.objects.create(
        app_name="rejected", hour=hour, measure="rejected", label="too_old", count=9
    )
    AppHealthCount.objects.bulk_create(
        AppHealthCount(app_name=f"app-{n}", hour=hour, measure="accepted", count=1)
        for n in range(apps.APPS_SHOWN)
    )

    found = [one.app_name for one in apps.health_of_apps(who=operator, since=hour, until=now + MINUTE)]

    assert (len(found), found[0], found[-2:]) == (apps.APPS_SHOWN, "rejected", ["reader", "silent"])


def test_ratings_summary_counts_each_star_value(room, alice, charlie, other_room):
    for number, stars in enumerate((5, 5, 2)):
        services.record_rating(student_id=f"p{number}", app_name=APP, session_id="s", rating=stars)

    found = selectors.ratings_summary(access.visible_ratings(alice))

    assert (found.count, found.counts) == (3, {1: 0, 2: 1, 3: 0, 4: 0, 5: 2})
    assert found.average == pytest.approx(4)
    assert selectors.ratings_summary(access.visible_ratings(charlie)).average is None


def test_alerts_after_a_cursor_come_in_order_of_change(room, alice, raised):
    first, second, third = raised("p0"), raised("p1"), raised("p2")
    services.on_my_way(first.pk, who=alice)

    changes = selectors.alerts_after(room.pk, first.seq)

    assert [change.signal.alert_id for change in changes] == [second.pk, third.pk, first.pk]
    assert [change.type_for(first.seq) for change in changes] == ["alert", "alert", "alert.updated"]
    assert selectors.alerts_after(room.pk, changes[-1].cursor) == []
    assert TeacherDashboardAlert.objects.values("seq").distinct().count() == 3


def test_pause_reports_quiet_hours_while_the_two_overlap(room, alice, now):
    School.objects.update(time_zone="Asia/Kolkata")
    DetectorProfile.objects.create(
        classroom=room, state="active", quiet_hours=[{"from": "23:55", "until": "00:15"}]
    )
    begins = now.astimezone(dt.UTC).replace(hour=18, minute=25, second=0)
    services.pause_class(room.pk, who=alice, minutes=30, now=begins - MINUTE)

    pauses = [selectors.live_class(room.pk, who=alice, now=begins + n * MINUTE).pause for n in (-1, 10, 20)]

    assert [(one.why, (one.until - begins) / MINUTE) for one in pauses] == [
        ("paused", 29),
        ("quiet_hours", 20),
        ("paused", 29),
    ]
