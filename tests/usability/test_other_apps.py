"""Teachers' views of lessons unlike the simulator's: other apps, other ids and other class sizes."""

import csv
import datetime as dt
from dataclasses import replace

import pytest
from django.db import OperationalError
from django.urls import reverse
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from tests.losing import lost_at
from usability import selectors, services, snapshots
from usability.portal import charts, timeline
from usability.selectors.shapes import Rating

MINUTE = dt.timedelta(minutes=1)
WORDS = "adding-fractions-with-unlike-denominators"


def judge(lesson: Lesson, until_s: float) -> None:
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.at(until_s), before_step=arriving(lesson.rows))


def test_live_page_renders_with_a_subnormal_backspace_count(room, alice, raised, now, client):
    lesson = Lesson(room, now - MINUTE)
    lesson.does(5, "p1", "keypress", 10)
    lesson.does(5, "p1", "backspace", 5e-324)
    lesson.store()
    raised("p1")
    client.force_login(alice)

    assert client.get(reverse("portal:live", args=[room.pk])).status_code == 200


def test_many_older_signals_do_not_hide_a_help_request_or_class_card(room, alice, raised, now):
    for number in range(200):
        raised("p0", alert_type=f"kind-{number}", detected_at=now - MINUTE)
    raised(None, alert_type="class_stuck")
    raised("p1", alert_type="help")

    picture = selectors.live_class(room.pk, who=alice, now=now)

    assert [one.kind for one in picture.signals[:2]] == ["help", "class"]
    assert picture.tally.asked_for_help == 1


def test_class_card_names_its_app(room, alice, lesson, client):
    for number in range(4):
        lesson.answers(f"p{number}", "---", item="1")
    judge(lesson, 60)
    client.force_login(alice)

    assert f"In {APP}" in client.get(f"/classes/{room.pk}/").text


def test_class_card_counts_students_who_join_late(room, lesson):
    for number in range(4):
        lesson.answers(f"p{number}", "---", item="1")
    lesson.answers("p4", "+", begin_s=70).answers("p0", "-", begin_s=80, item="1")

    judge(lesson, 90)

    assert room.alerts.get(student=None).details["reason"].startswith("4 of 5 pupils")


@pytest.mark.parametrize(
    ("name", "item", "skill"),
    [
        ("311", "item 311", "skill 311"),
        ("3f2b8c1e-9d4a-4e7b-a1c3-5e6f7a8b9c0d", "item …7a8b9c0d", "skill …7a8b9c0d"),
        (
            "lms.example.org/mod/quiz/attempt.php/cmid-48213/question-9",
            "item …/cmid-48213/question-9",
            "skill …/cmid-48213/question-9",
        ),
        ("algebra/brackets", "item algebra/brackets", "algebra/brackets"),
        (WORDS, f"item {WORDS}", WORDS),
    ],
)
def test_long_ids_are_shortened_in_the_reason_and_exported_in_full(
    room, alice, lesson, client, name, item, skill
):
    lesson.answers("p0", "---", item=name).answers("p1", "+-" * 5, every_s=6, skill=name)
    judge(lesson, 100)
    client.force_login(alice)

    exported = client.get(reverse("portal:signals-csv", args=[room.pk])).getvalue().decode()

    said = {(row["reason"], row["item"], row["skill"]) for row in csv.DictReader(exported.splitlines())}
    assert (f"3 wrong answers in a row on {item}", name, "") in said
    assert (f"10 tries at {skill}, never three right in a row", "", name) in said


def test_timeline_shows_errors_from_an_app_that_sends_no_answers(alice, lesson, now):
    lesson.does(0, "p0", "error", 4)
    lesson.store()

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)

    assert [row.detail for row in timeline.rows_of(page)] == ["4 errors"]
    assert len(timeline.chart_of(page).wrong) == 1


def test_corrections_line_has_gaps_where_no_metrics_arrived(alice, lesson, now):
    for at_s in (0, 60, 300):
        lesson.does(at_s, "p0", "keypress", 18)
        lesson.does(at_s, "p0", "backspace", 2)
    lesson.store()

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)

    together, alone = timeline.chart_of(page).corrections.split("M")[1:]
    assert together.count("L") == 1
    assert alone.endswith("h6"), "a point would not be drawn"


def test_rating_at_either_end_of_the_timeline_is_not_clipped(alice, lesson, now):
    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)
    ratings = tuple(Rating(APP, 4, "s", "", at) for at in (page.since, page.until))

    first, last = timeline.chart_of(replace(page, ratings=ratings)).ratings

    assert min(first.x - charts.TIMELINE_LEFT, charts.TIMELINE_WIDTH - last.x) >= 24


def test_backspaces_without_keypresses_are_shown_as_a_count_not_a_rate(room, alice, raised, lesson, now):
    lesson.does(60, "p0", "backspace", 12)
    lesson.store()
    raised("p0")

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now, now=now)

    assert [row.detail for row in timeline.rows_of(page)] == ["12 corrections"]
    assert page.signals[0].strip.marks == ()
    assert snapshots.take_snapshot(room, APP, lesson.begin, now).correction_rate is None


def test_typing_strip_marks_corrections_above_the_students_usual_rate(room, alice, lesson):
    for step in range(36):
        lesson.does(10 * step, "p0", "keypress", 30)
        lesson.does(10 * step, "p0", "backspace", 2 if step < 24 else 25)
    judge(lesson, 360)

    (signal,) = selectors.live_class(room.pk, who=alice, now=lesson.at(360)).signals

    kinds = [one.kind for one in charts.placed_on_strip(signal.strip)]
    assert (kinds[0], kinds[-1]) == ("fill", "over")
    assert charts.band_on_strip(signal.strip) is not None


@pytest.mark.parametrize("has_keys", [True, False])
def test_snapshot_is_retaken_to_include_late_answers(room, now, has_keys):
    begin, end = snapshots.window_before(now - 10 * MINUTE)
    lesson = Lesson(room, begin)
    if has_keys:
        lesson.does(10, "p0", "keypress", 10)
        lesson.store()
    snapshots.take_due([room.pk], now=end + snapshots.GRACE)
    room.snapshots.update(updated_at=end + snapshots.GRACE)
    lesson.answers("p0", "+---", begin_s=260, delay_s=120).store()

    taken = [snapshots.take_due([room.pk], now=now) for _ in range(2)]

    assert (taken, room.snapshots.get().error_rate) == ([1, 0], 0.75)


def test_mean_severity_stays_in_range_when_struggling_students_send_nothing(room, lesson, now):
    lesson.answers("p0", "+").store()
    for pupil in ("p1", "p2", "p3"):
        services.record_event(
            student_id=pupil,
            app_name=APP,
            event_type="accuracy",
            severity="critical",
            details={},
            detected_at=lesson.begin,
        )

    snapshot = snapshots.take_snapshot(room, APP, lesson.begin, now)

    assert snapshot.average_frustration_level == 3


def test_daily_error_rate_is_weighted_by_answers_not_by_windows(room, alice, now):
    lesson = Lesson(room, now.replace(hour=0, minute=0, second=0))
    lesson.answers("p0", "+" * 19, every_s=0).answers("p1", "-", begin_s=305).store()
    for begin_s in (0, 300, 600):
        snapshots.take_snapshot(room, APP, lesson.at(begin_s), lesson.at(begin_s + 300))

    (day,) = selectors.trends(room.pk, who=alice, since=lesson.begin, until=lesson.at(900), step="day").spans

    assert day.error_rate == pytest.approx(1 / 20)


def test_snapshots_whose_connection_was_lost_are_retaken_for_both_apps(committed, room, now):
    lesson = Lesson(room, snapshots.window_before(now)[0])
    lesson.answers("p0", "+").answers("p1", "+", app_name="piano").store()
    with lost_at('INSERT INTO "classroom_metrics_snapshots"'), pytest.raises(OperationalError):
        snapshots.take_due([room.pk], now=now)

    snapshots.take_due([room.pk], now=now)

    assert {one.app_name for one in room.snapshots.all()} == {APP, "piano"}
