"""A student in several classes that share an app: activity counts for the lesson the student is attending."""

import datetime as dt

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from usability import access, selectors, services
from usability.backtest import rows
from usability.backtest.replay import replay
from usability.backtest.run import PRESENT, policies_of
from usability.backtest.spec import BackTestSpec
from usability.effect_measures import RIGHT_ANSWERS, WORKING, Stretch, measured
from usability.errors import NotFound
from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    Enrollment,
    HelpRequest,
    StudentAccess,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.policies import to_ms
from usability.proportions import Share
from usability.querysets import LESSON_LENGTH
from usability.recordings.importing import import_metrics
from usability.selectors.explain import student_why
from usability.selectors.watch import Baseline, poll_seats
from usability.services import pupil_data
from usability.services.routing import classroom_of
from usability.snapshots import take_due, window_before
from usability.storage import hours

pytestmark = pytest.mark.usefixtures("days")

KEYS = {"student_id": "p1", "app_name": APP, "metric_type": "keypress", "metric_value": 3}


@pytest.fixture
def science(other_room):
    """Return Charlie's class, with p1 of 7B enrolled in it too. Only 7B lists the app."""
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    return other_room


def ago(**stretch):
    return timezone.now() - dt.timedelta(**stretch)


def test_lesson_claims_the_students_of_its_class_until_it_ends(room, science, charlie):
    assert classroom_of("p1", APP) == room

    services.begin_lesson(science.pk, who=charlie)
    assert [classroom_of(pupil, APP) for pupil in ("p1", "p2")] == [science, room]

    services.end_lesson(science.pk, who=charlie)
    assert classroom_of("p1", APP) == room


def test_most_recently_begun_lesson_claims_a_shared_student(room, science, alice, charlie):
    services.begin_lesson(science.pk, who=charlie, now=ago(minutes=50))
    services.begin_lesson(room.pk, who=alice, now=ago(minutes=1))
    assert classroom_of("p1", "another-app") == room

    services.begin_lesson(science.pk, who=charlie)
    assert classroom_of("p1", APP) == science


def test_lesson_that_is_never_ended_expires(room, science, charlie):
    services.begin_lesson(science.pk, who=charlie, now=timezone.now() - LESSON_LENGTH)

    assert classroom_of("p1", APP) == room
    assert selectors.live_class(science.pk, who=charlie).lesson_until is None


@pytest.mark.parametrize("has", ["left", "been archived"])
def test_lesson_does_not_claim_a_student_who_left_or_whose_class_is_archived(room, science, charlie, has):
    services.begin_lesson(science.pk, who=charlie)
    if has == "left":
        Enrollment.objects.filter(classroom=science).update(ended_on=timezone.localdate())
    else:
        Classroom.objects.filter(pk=science.pk).update(is_archived=True)

    assert classroom_of("p1", APP) == room


def test_imported_past_metrics_do_not_count_for_the_running_lesson(room, science, charlie):
    services.begin_lesson(science.pk, who=charlie)

    list(import_metrics([(to_ms(ago(hours=3)), KEYS)]))

    assert UsabilityMetric.objects.get().classroom_id == room.pk


def test_beginning_a_lesson_is_logged_in_each_students_access_log(science, charlie):
    services.begin_lesson(science.pk, who=charlie)

    looks = StudentAccess.objects.filter(action="begin_lesson", user=charlie)
    assert sorted(looks.values_list("student_id", flat=True)) == ["p1", "q0"]


def test_live_class_lists_students_whose_metrics_count_in_another_class(room, science, alice, charlie):
    def elsewhere():
        return [pupil.student_id for pupil in selectors.live_class(science.pk, who=charlie).elsewhere]

    services.record_metrics([KEYS])
    assert elsewhere() == ["p1"]

    services.begin_lesson(science.pk, who=charlie)
    assert elsewhere() == []

    services.begin_lesson(science.pk, who=charlie, now=ago(minutes=45))
    services.begin_lesson(room.pk, who=alice)
    services.record_metrics([KEYS])
    assert elsewhere() == ["p1"]


def test_student_in_another_lesson_raises_no_idle_alert_in_their_usual_class(room, science, alice, charlie):
    lesson = Lesson(room, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "+-").answers("p2", "+-")
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(400), before_step=arriving(lesson.rows))

    assert list(TeacherDashboardAlert.objects.values_list("student_id", flat=True)) == ["p2"]
    (why,) = student_why("p1", who=alice, at=lesson.at(300)).classes
    assert "elsewhere" in [one.status for one in why.explanations]


def alerts_of(classroom):
    rows = TeacherDashboardAlert.objects.filter(classroom=classroom).order_by("student_id", "alert_type")
    return list(rows.values_list("student_id", "alert_type", "state"))


@pytest.mark.parametrize("is_ended", [True, False], ids=["ended", "run out"])
def test_student_who_returns_to_their_usual_class_raises_no_idle_alert(science, charlie, is_ended):
    lesson = Lesson(science, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "+-").answers("q0", "+++++++-")  # q0 keeps working in this class.
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(0 if is_ended else 20 - 90 * 60))
    clock = Clock(lesson.begin)
    worker, stored = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(20), before_step=stored)
    if is_ended:
        services.end_lesson(science.pk, who=charlie, now=clock.now)

    run_until(worker, clock, lesson.at(300), step_s=20, before_step=stored)

    assert alerts_of(science) == [("q0", "pause", "new")]


def test_alert_does_not_escalate_after_the_student_moves_to_another_lesson(room, science, charlie):
    lesson = Lesson(room, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "------").does(46, "p1", "help_request")
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(70))
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(700), step_s=20, before_step=arriving(lesson.rows))

    assert alerts_of(room) == [("p1", "accuracy", "expired"), ("p1", "help", "new")]


def test_time_in_another_lesson_does_not_count_as_idle_after_the_student_returns(room, science, charlie):
    lesson = Lesson(room, ago(minutes=30).replace(microsecond=0))
    lesson.answers("p1", "+-").answers("p1", "+-", begin_s=800)
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    clock = Clock(lesson.begin)
    worker, stored = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(600), step_s=20, before_step=stored)
    services.end_lesson(science.pk, who=charlie, now=clock.now)

    run_until(worker, clock, lesson.at(900), step_s=20, before_step=stored)
    assert alerts_of(room) == []

    run_until(worker, clock, lesson.at(1000), step_s=20, before_step=stored)
    assert alerts_of(room) == [("p1", "pause", "new")]


def test_idle_alert_is_still_raised_after_a_mistaken_lesson_is_overridden(room, science, alice, charlie):
    lesson = Lesson(room, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "+-")
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    services.begin_lesson(room.pk, who=alice, now=lesson.at(60))
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(200), step_s=20, before_step=arriving(lesson.rows))

    assert alerts_of(room) == [("p1", "pause", "new")]


@pytest.mark.parametrize("is_helped", [False, True])
def test_card_keeps_up_with_a_struggle_that_a_mistaken_lesson_took_away_for_a_minute(
    room, science, alice, charlie, is_helped
):
    """The event in science ends the one in 7B, where the same episode goes on once the student is back."""
    begin = ago(minutes=30)
    maths = Lesson(room, begin).answers("p1", "-" * 8, every_s=10, item="8")
    mistaken = Lesson(science, begin).answers("p1", "-" * 6, begin_s=85, every_s=10, item="8")
    maths.answers("p1", "-" * 28, begin_s=145, every_s=10, item="8")
    clock = Clock(begin)
    worker, store = worker_at(clock), arriving(maths.rows + mistaken.rows)
    run_until(worker, clock, maths.at(80), step_s=20, before_step=store)
    alert = room.alerts.get(alert_type="accuracy")
    if is_helped:
        services.helped(alert.pk, who=alice, category="explained", now=clock.now)
    services.begin_lesson(science.pk, who=charlie, now=clock.now)
    run_until(worker, clock, maths.at(140), step_s=20, before_step=store)
    assert science.alerts.filter(alert_type="accuracy").exists()

    services.begin_lesson(room.pk, who=alice, now=clock.now)
    run_until(worker, clock, maths.at(420), step_s=40, before_step=store)

    alert = room.alerts.get(alert_type="accuracy")
    assert (alert.state, alert.severity) == ("new", "critical")
    assert alert.details["reason"] == "36 wrong answers in a row on item 8"


@pytest.mark.parametrize("marks", ["-" * 30, "-" * 8 + "+" * 22], ids=["going on", "over"])
def test_snapshot_counts_the_rest_of_a_struggle_that_a_mistaken_lesson_took_away(
    room, science, alice, charlie, marks
):
    begin = ago(minutes=30)
    maths = Lesson(room, begin).answers("p1", "-" * 8, every_s=10, item="8")
    mistaken = Lesson(science, begin).answers("p1", "-" * 6, begin_s=85, every_s=10, item="8")
    maths.answers("p1", marks, begin_s=145, every_s=10, item="8")
    services.begin_lesson(science.pk, who=charlie, now=maths.at(80))
    services.begin_lesson(room.pk, who=alice, now=maths.at(140))
    clock, store = Clock(begin), arriving(maths.rows + mistaken.rows)

    run_until(worker_at(clock), clock, maths.at(420), step_s=20, before_step=store)

    assert services.take_snapshot(room, APP, maths.at(210), maths.at(420)).struggling_student_count == 1
    assert room.frustration_events.get(event_type="accuracy").is_open == marks.endswith("-")


@pytest.mark.parametrize("since", ["it was ended", "the next one began"])
def test_why_no_alert_explains_that_the_student_was_in_another_lesson(room, science, alice, charlie, since):
    lesson = Lesson(room, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "+-").store()
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    if since == "it was ended":
        services.end_lesson(science.pk, who=charlie)
    else:
        services.begin_lesson(room.pk, who=alice)

    (why,) = student_why("p1", who=alice, at=lesson.at(300)).classes

    assert {one.status for one in why.explanations} - {"below"} == {"elsewhere"}


def test_back_test_raises_no_idle_alert_for_a_student_in_another_lesson(room, science, charlie):
    lesson = Lesson(room, ago(minutes=20).replace(microsecond=0))
    lesson.answers("p1", "+-").answers("p2", "+-").store()
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    services.end_lesson(science.pk, who=charlie)
    spec = BackTestSpec((room.pk,), lesson.begin, lesson.at(600))

    chunks, policy = rows.observations(room.pk, spec.since, spec.until), policies_of(spec, room.pk)[PRESENT]
    *_, (outcome,) = replay(str(room.pk), chunks, [policy], time_zone="UTC", until=spec.until)

    assert [one.student_id for one in outcome.raised] == ["p2"]


def test_class_gets_no_snapshot_from_activity_in_another_lesson(room, science):
    lesson = Lesson(science, window_before(ago(minutes=10))[0])
    lesson.answers("p1", "+-").store()

    take_due([room.pk, science.pk], now=lesson.at(400))

    assert list(ClassroomMetricsSnapshot.objects.values_list("classroom", flat=True)) == [science.pk]


def judged(clock, worker):
    """Run the worker until it has processed all stored metrics. Its clock may already be ahead."""
    run_until(worker, clock, max(clock.now, timezone.now()) + dt.timedelta(seconds=4), step_s=2)


@pytest.fixture
def hand_up(room, science):
    """Raise a help alert for p1 in 7B, and return a function that runs the worker again."""
    clock = Clock(timezone.now())
    worker = worker_at(clock)
    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])
    judged(clock, worker)
    assert alerts_of(room) == [("p1", "help", "new")]
    return lambda: judged(clock, worker)


def test_help_request_made_just_before_a_lesson_is_repeated_in_that_lesson(room, science, charlie, hand_up):
    request = HelpRequest.objects.get()

    services.begin_lesson(science.pk, who=charlie)
    services.begin_lesson(science.pk, who=charlie)  # A co-teacher begins it too.
    hand_up()

    (card,) = selectors.live_class(science.pk, who=charlie).signals
    assert (card.kind, card.reason) == ("help", "Asked for help")
    services.on_my_way(card.alert_id, who=charlie)
    assert HelpRequest.objects.get(pk=request.pk).state == "coming"
    # The original alert stays, since the lesson may have been begun by mistake.
    assert alerts_of(room) == [("p1", "help", "new")]


@pytest.mark.parametrize("after", ["checkpoint", "help_request", "metric", "log_name", "alert"])
def test_lesson_begun_during_an_erasure_leaves_no_repeated_help_request(science, charlie, hand_up, after):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == after)

    services.begin_lesson(science.pk, who=charlie)
    list(steps)

    assert not pupil_data.is_known("p1")


def test_help_request_without_an_alert_yet_is_repeated_in_the_new_lesson(room, science, charlie):
    """This happens while the worker is behind or being replaced."""
    clock = Clock(timezone.now())
    worker = worker_at(clock)
    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])

    services.begin_lesson(science.pk, who=charlie)
    judged(clock, worker)

    assert alerts_of(science) == [("p1", "help", "new")]


def test_help_request_without_an_alert_is_not_repeated_if_a_later_one_was_answered(
    room, science, alice, charlie, hand_up
):
    """When a help button fires in a loop, the alert is linked to only the latest requests."""
    HelpRequest.objects.create(student_id="p1", classroom=room, app_name=APP, requested_at=ago(minutes=1))
    services.on_my_way(room.alerts.get().pk, who=alice)

    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    assert alerts_of(science) == []


@pytest.mark.parametrize("it_is", ["of the lesson before", "answered", "taken back", "of another pupil"])
def test_old_answered_withdrawn_or_unrelated_help_requests_are_not_repeated(
    room, science, alice, charlie, hand_up, it_is
):
    if it_is == "of the lesson before":
        HelpRequest.objects.update(requested_at=ago(minutes=6))
    elif it_is == "answered":
        services.on_my_way(room.alerts.get().pk, who=alice)
    elif it_is == "taken back":
        services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 0}])
        hand_up()
    else:
        Enrollment.objects.filter(classroom=science, student="p1").delete()

    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    assert alerts_of(science) == []


@pytest.mark.parametrize(("age_ms", "cards"), [(0, 0), (60_000, 1)], ids=["this one", "an earlier one"])
def test_help_request_withdrawn_in_another_class_is_not_repeated(
    room, science, charlie, hand_up, age_ms, cards
):
    """This happens once the lesson in which it was made is over: the alert there misses the withdrawal."""
    Classroom.objects.filter(pk=science.pk).update(app_names=[APP])
    taken_back = {"metric_type": "help_request", "metric_value": 0, "metadata": {"age_ms": age_ms}}
    services.record_metrics([KEYS | taken_back])
    hand_up()
    assert alerts_of(room) == [("p1", "help", "new")]

    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    assert len(alerts_of(science)) == cards


def test_many_help_requests_of_one_alert_move_to_the_lesson_in_one_update(room, science, charlie, hand_up):
    alert = room.alerts.get()
    HelpRequest.objects.bulk_create(
        HelpRequest(student_id="p1", classroom=room, app_name=APP, alert=alert) for _ in range(200)
    )

    with CaptureQueriesContext(connection) as queries:
        services.begin_lesson(science.pk, who=charlie)

    (update,) = [one["sql"] for one in queries if one["sql"].startswith('UPDATE "usability_helprequest"')]
    assert update.count(science.pk.hex) == 1
    assert set(HelpRequest.objects.filter(alert=alert).values_list("classroom", flat=True)) == {science.pk}


def test_help_request_moved_back_to_its_first_class_counts_as_one_request(
    room, science, alice, charlie, hand_up
):
    request = HelpRequest.objects.get()
    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    services.begin_lesson(room.pk, who=alice)
    hand_up()

    (card,) = selectors.live_class(room.pk, who=alice).signals
    assert card.reason == "Asked for help"
    services.on_my_way(card.alert_id, who=alice)
    assert HelpRequest.objects.get(pk=request.pk).state == "coming"


def test_older_help_request_moves_to_the_lesson_with_the_recent_one(room, science, charlie, hand_up):
    """The student's screen follows each request, and would be told that nobody will respond to the older one."""
    HelpRequest.objects.update(requested_at=ago(minutes=6))
    older = HelpRequest.objects.get()
    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])
    hand_up()

    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    services.on_my_way(science.alerts.get().pk, who=charlie)
    assert HelpRequest.objects.get(pk=older.pk).state == "coming"


def test_help_request_is_not_repeated_if_a_later_one_was_answered_in_another_class(
    room, science, charlie, hand_up
):
    Classroom.objects.filter(pk=science.pk).update(app_names=[APP])
    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])
    hand_up()
    services.helped(science.alerts.get().pk, who=charlie, category="hint")

    services.begin_lesson(science.pk, who=charlie)
    hand_up()

    assert alerts_of(science) == [("p1", "help", "resolved")]


def test_moved_help_request_does_not_run_out_with_an_older_card_of_its_new_class(
    room, science, alice, charlie
):
    clock = Clock(ago(minutes=14))
    worker = worker_at(clock)
    before = Lesson(room, clock.now)
    before.does(0, "p1", "help_request")
    before.store()
    services.begin_lesson(science.pk, who=charlie, now=ago(minutes=3))
    run_until(worker, clock, ago(seconds=30), step_s=30)
    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])
    judged(clock, worker)

    services.begin_lesson(room.pk, who=alice)
    judged(clock, worker)
    run_until(worker, clock, clock.now + dt.timedelta(minutes=3), step_s=30)

    assert room.alerts.get(alert_type="help").is_open


def test_student_back_from_another_lesson_can_raise_a_new_help_alert(room, science, alice, charlie, hand_up):
    services.begin_lesson(science.pk, who=charlie)
    hand_up()
    services.resolve_alert(room.alerts.get().pk, who=alice)
    services.end_lesson(science.pk, who=charlie)

    services.record_metrics([KEYS | {"metric_type": "help_request", "metric_value": 1}])
    hand_up()

    assert alerts_of(room) == [("p1", "help", "new")]


@pytest.fixture
def two_lessons(room, science, charlie):
    """Give p1 two right answers in 7B, then three wrong ones, an episode and a rating in science.

    Return the time span that covers both.
    """
    maths = Lesson(room, ago(minutes=4))
    maths.answers("p1", "++").store()
    services.begin_lesson(science.pk, who=charlie, now=maths.at(30))
    Lesson(science, maths.at(60)).answers("p1", "---").store()
    about = {"student_id": "p1", "app_name": APP}
    services.record_event(
        **about, event_type="accuracy", severity="high", details={}, detected_at=maths.at(70)
    )
    services.record_rating(**about, session_id="s", rating=1, feedback_text="too fast")
    return {"since": maths.begin, "until": timezone.now() + dt.timedelta(minutes=1)}


def count_the_hours():
    """Roll up metrics until the current hour is served from its counts.

    A step that finds no rows is not necessarily the last. TimescaleDB's aggregate never serves the current hour.
    """
    now = timezone.now()
    while not hours.is_aggregate() and hours.whole_hours(now, now + 2 * hours.HOUR) is None:
        hours.count_step(now=now + 3 * hours.HOUR)


@pytest.mark.parametrize("bucket_s", [60, 3600])
def test_student_page_hides_data_from_another_teachers_lesson(
    alice, bob, charlie, operator, two_lessons, bucket_s
):
    count_the_hours()
    span = {"since": ago(hours=3), "until": timezone.now() + dt.timedelta(hours=2)}

    def seen_by(who):
        page = selectors.student_page("p1", who=who, bucket_s=bucket_s, **span)
        answers = access.visible_metrics(who).filter(metric_type="answer").count()
        return answers, sum(one.attempts for one in page.buckets), len(page.episodes), len(page.ratings)

    assert seen_by(alice) == seen_by(bob) == (2, 2, 0, 0)
    assert seen_by(charlie) == (3, 3, 1, 1)
    assert seen_by(operator) == (5, 5, 1, 1)


def test_api_hides_student_data_from_another_teachers_lesson(room, alice, charlie, client, two_lessons):
    def told(who):
        client.force_login(who)
        paths = ("students/p1/metrics?metric_type=answer", "students/p1/frustration", "students/p1/ratings")
        pages = [client.get(f"/api/v1/usability/{path}").json() for path in (*paths, "ratings")]
        return [len(page["results"]) for page in pages], pages[1]["last_metric_at"]

    (hers, last_in_maths), (his, last_in_science) = told(alice), told(charlie)

    assert (hers, his) == ([2, 0, 0, 0], [3, 1, 1, 1])
    assert last_in_maths != last_in_science
    assert selectors.student_page("p1", who=alice, **two_lessons).classroom_ids == (room.pk,)
    assert selectors.classroom_metrics(room.pk, who=alice, **two_lessons).average_satisfaction_rating is None


def test_other_lessons_data_stays_hidden_after_its_enrollment_is_deleted(science, alice, two_lessons):
    Enrollment.objects.filter(classroom=science).delete()

    page = selectors.student_page("p1", who=alice, **two_lessons)

    assert sum(one.attempts for one in page.buckets) == 2


def test_activity_strip_has_no_marks_from_another_lesson(room, science, alice, raised, two_lessons):
    raised()
    typing = Lesson(science, ago(minutes=1))
    typing.does(0, "p1", "keypress", 20), typing.does(0, "p1", "backspace", 20)
    typing.store()

    for page in (
        selectors.live_class(room.pk, who=alice),
        selectors.student_page("p1", who=alice, **two_lessons),
    ):
        assert [mark.kind for mark in page.signals[0].strip.marks] == ["right", "right"]


def test_seat_does_not_reveal_that_a_student_is_away_in_another_lesson(room, science, alice, charlie):
    lesson = Lesson(science, ago(minutes=1))
    lesson.does(0, "p1", "blur")
    lesson.store()

    picture = selectors.live_class(room.pk, who=alice)
    (result,) = poll_seats([Baseline(room.pk)])

    assert (picture.tally.silent, result.baseline.seats["p1"].state) == (6, "silent")
    assert selectors.live_class(science.pk, who=charlie).tally.away == 1


def test_snapshot_excludes_what_a_student_did_in_another_lesson(room, two_lessons):
    taken = services.take_snapshot(room, APP, two_lessons["since"], two_lessons["until"])

    assert (taken.snapshot_data["attempts"], taken.error_rate) == (2, 0)
    assert (taken.struggling_student_count, taken.average_satisfaction_rating) == (0, None)


def test_effect_of_help_ignores_answers_from_another_lesson(room, two_lessons):
    helped_at = two_lessons["since"] + dt.timedelta(seconds=30)

    (course,) = measured([Stretch(("p1",), APP, helped_at, RIGHT_ANSWERS, room.pk)])

    assert (course.around().before, course.around().after) == (Share(2, 2), Share(0, 0))


@pytest.mark.parametrize("gone", [["p1"], ["p2", "p3"]], ids=["the pupil", "the others"])
def test_effect_of_help_counts_time_in_another_lesson_as_neither_work_nor_idle(room, science, gone):
    here, there = Lesson(room, ago(minutes=20)), Lesson(science, ago(minutes=18))
    for pupil in ("p1", "p2", "p3"):
        here.answers(pupil, "++++", every_s=30)
    for pupil in gone:
        there.answers(pupil, "+" * 16, every_s=30)
    for pupil in {"p2", "p3"} - set(gone):
        here.answers(pupil, "+" * 16, begin_s=125, every_s=30)
    here.store(), there.store()

    (course,) = measured([Stretch(("p1",), APP, here.begin, WORKING, room.pk)])

    assert course.around().after == Share(4, 4)


@pytest.mark.parametrize("has_checkpoint", [True, False], ids=["stopped", "never ran"])
def test_new_worker_accounts_for_a_lesson_that_ended_before_it_started(
    room, science, charlie, has_checkpoint
):
    lesson = Lesson(room, ago(minutes=30).replace(microsecond=0))
    lesson.answers("p1", "+-").answers("p2", "+-")
    clock, stored = Clock(lesson.begin), arriving(lesson.rows)
    if has_checkpoint:
        first = worker_at(clock)
        run_until(first, clock, lesson.at(20), before_step=stored)
        first.stop()
    services.begin_lesson(science.pk, who=charlie, now=lesson.at(30))
    services.end_lesson(science.pk, who=charlie, now=lesson.at(300))
    clock.now = lesson.at(310)

    run_until(worker_at(clock, "w2"), clock, lesson.at(330), before_step=stored)

    assert alerts_of(room) == [("p2", "pause", "new")]


def test_changed_rating_of_a_session_moves_to_the_current_lessons_class(room, science, charlie):
    sitting = {"student_id": "p1", "app_name": APP, "session_id": "all morning", "rating": 4}
    services.record_rating(**sitting)
    services.begin_lesson(science.pk, who=charlie)

    assert services.record_rating(**sitting).classroom_id == room.pk  # An identical rating is only a retry.
    services.record_rating(**sitting, feedback_text="too fast")

    assert access.visible_ratings(charlie).get().feedback_text == "too fast"


def test_classroom_metrics_exclude_other_lessons_for_every_caller(
    room, science, alice, bob, operator, two_lessons
):
    science.teachers.create(user=bob)
    count_the_hours()
    span = {"since": ago(hours=3), "until": timezone.now() + dt.timedelta(hours=2)}

    for who in (alice, bob, operator):
        found = selectors.classroom_metrics(room.pk, who=who, **span)
        assert (found.counts, found.error_rate, found.average_satisfaction_rating) == ({"answer": 2}, 0, None)


def test_last_seen_ignores_activity_in_another_teachers_lesson(room, alice, two_lessons):
    last_here = UsabilityMetric.objects.filter(classroom=room).latest("timestamp")

    assert selectors.student_page("p1", who=alice, **two_lessons).last_seen == last_here.received_at


def test_student_is_counted_as_active_only_in_the_class_of_their_lesson(alice, charlie, two_lessons):
    assert [selectors.classrooms_of(who)[0].active for who in (alice, charlie)] == [0, 1]


def test_app_health_is_not_found_for_an_app_used_only_in_another_class(science, alice, charlie):
    lesson = Lesson(science, ago(minutes=1))
    lesson.does(0, "p1", "keypress", app_name="reading-aid")
    lesson.store()
    span = {"since": lesson.begin, "until": lesson.at(1)}

    assert selectors.app_health("reading-aid", who=charlie, **span).app_name == "reading-aid"
    with pytest.raises(NotFound):
        selectors.app_health("reading-aid", who=alice, **span)


def test_help_can_be_noted_only_for_a_student_of_the_class(room, science, alice):
    services.note_help(room.pk, "p1", who=alice, at=timezone.now())
    with pytest.raises(NotFound):
        services.note_help(room.pk, "q0", who=alice, at=timezone.now())

    assert Enrollment.objects.exclude(helped_at=None).get().classroom == room


def test_help_request_in_another_teachers_lesson_is_not_found(science, alice, charlie):
    asked = HelpRequest.objects.create(student_id="p1", app_name=APP, classroom=science)

    assert selectors.help_request_state(asked.pk, who=charlie) == {"state": "sent"}
    with pytest.raises(NotFound):
        selectors.help_request_state(asked.pk, who=alice)
