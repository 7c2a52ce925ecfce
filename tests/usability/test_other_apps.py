"""Teachers' views of lessons unlike the simulator's: other apps, other ids and other class sizes."""

from __future__ import annotations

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


def test_a_count_of_backspaces_next_to_nothing_leaves_the_live_page_standing(
    room, alice, raised, now, client
):
    lesson = Lesson(room, now - MINUTE)
    lesson.does(5, "p1", "keypress", 10)
    lesson.does(5, "p1", "backspace", 5e-324)
    lesson.store()
    raised("p1")
    client.force_login(alice)

    assert client.get(reverse("portal:live", args=[room.pk])).status_code == 200


def test_no_number_of_older_signals_hides_a_raised_hand_or_the_card_of_the_class(room, alice, raised, now):
    for number in range(200):
        raised("p0", alert_type=f"kind-{number}", detected_at=now - MINUTE)
    raised(None, alert_type="class_stuck")
    raised("p1", alert_type="help")

    picture = selectors.live_class(room.pk, who=alice, now=now)

    assert [one.kind for one in picture.signals[:2]] == ["help", "class"]
    assert picture.tally.asked_for_help == 1


def test_the_card_of_the_class_names_its_app(room, alice, lesson, client):
    for number in range(4):
        lesson.answers(f"p{number}", "---", item="1")
    judge(lesson, 60)
    client.force_login(alice)

    assert f"In {APP}" in client.get(f"/classes/{room.pk}/").text


def test_the_stored_card_counts_pupils_who_join_late(room, lesson):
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
def test_an_id_is_said_so_that_it_can_be_read_and_is_exported_whole(
    room, alice, lesson, client, name, item, skill
):
    lesson.answers("p0", "---", item=name).answers("p1", "+-" * 5, every_s=6, skill=name)
    judge(lesson, 100)
    client.force_login(alice)

    exported = client.get(reverse("portal:signals-csv", args=[room.pk])).getvalue().decode()

    said = {(row["reason"], row["item"], row["skill"]) for row in csv.DictReader(exported.splitlines())}
    assert (f"3 wrong answers in a row on {item}", name, "") in said
    assert (f"10 tries at {skill}, never three right in a row", "", name) in said


def test_errors_are_on_the_page_of_a_pupil_whose_app_sends_no_answers(alice, lesson, now):
    lesson.does(0, "p0", "error", 4)
    lesson.store()

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)

    assert [row.detail for row in timeline.rows_of(page)] == ["4 errors"]
    assert len(timeline.chart_of(page).wrong) == 1


def test_the_line_of_corrections_leaves_out_the_time_in_which_nothing_came(alice, lesson, now):
    for at_s in (0, 60, 300):
        lesson.does(at_s, "p0", "keypress", 18)
        lesson.does(at_s, "p0", "backspace", 2)
    lesson.store()

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)

    together, alone = timeline.chart_of(page).corrections.split("M")[1:]
    assert together.count("L") == 1
    assert alone.endswith("h6"), "a point would not be drawn"


def test_a_rating_at_either_end_of_the_timeline_is_written_whole(alice, lesson, now):
    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now)
    ratings = tuple(Rating(APP, 4, "s", "", at) for at in (page.since, page.until))

    first, last = timeline.chart_of(replace(page, ratings=ratings)).ratings

    assert min(first.x - charts.TIMELINE_LEFT, charts.TIMELINE_WIDTH - last.x) >= 24


def test_backspaces_without_keys_are_a_number_and_no_share(room, alice, raised, lesson, now):
    lesson.does(60, "p0", "backspace", 12)
    lesson.store()
    raised("p0")

    page = selectors.student_page("p0", who=alice, since=now - 60 * MINUTE, until=now, now=now)

    assert [row.detail for row in timeline.rows_of(page)] == ["12 corrections"]
    assert page.signals[0].strip.marks == ()
    assert snapshots.take_snapshot(room, APP, lesson.begin, now).correction_rate is None


def test_the_strip_of_a_writer_marks_the_corrections_that_are_above_the_usual(room, alice, lesson):
    for step in range(36):
        lesson.does(10 * step, "p0", "keypress", 30)
        lesson.does(10 * step, "p0", "backspace", 2 if step < 24 else 25)
    judge(lesson, 360)

    (signal,) = selectors.live_class(room.pk, who=alice, now=lesson.at(360)).signals

    kinds = [one.kind for one in charts.placed_on_strip(signal.strip)]
    assert (kinds[0], kinds[-1]) == ("fill", "over")
    assert charts.band_on_strip(signal.strip) is not None


@pytest.mark.parametrize("has_keys", [True, False])
def test_answers_that_come_minutes_late_are_in_the_snapshot_of_their_time(room, now, has_keys):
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


def test_the_mean_severity_stays_on_its_scale_where_pupils_with_a_signal_send_nothing(room, lesson, now):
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


def test_the_wrong_answers_of_a_day_are_a_share_of_its_answers_whenever_they_came(room, alice, now):
    lesson = Lesson(room, now.replace(hour=0, minute=0, second=0))
    lesson.answers("p0", "+" * 19, every_s=0).answers("p1", "-", begin_s=305).store()
    for begin_s in (0, 300, 600):
        snapshots.take_snapshot(room, APP, lesson.at(begin_s), lesson.at(begin_s + 300))

    (day,) = selectors.trends(room.pk, who=alice, since=lesson.begin, until=lesson.at(900), step="day").spans

    assert day.error_rate == pytest.approx(1 / 20)


def test_a_window_that_failed_between_two_apps_is_taken_of_both_in_the_next_round(committed, room, now):
    lesson = Lesson(room, snapshots.window_before(now)[0])
    lesson.answers("p0", "+").answers("p1", "+", app_name="piano").store()
    with lost_at('INSERT INTO "classroom_metrics_snapshots"', after=1), pytest.raises(OperationalError):
        snapshots.take_due([room.pk], now=now)

    snapshots.take_due([room.pk], now=now)

    assert {one.app_name for one in room.snapshots.all()} == {APP, "piano"}
