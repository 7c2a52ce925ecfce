"""A reopened alert is shown as new again, while the help given earlier still counts."""

import datetime as dt

import pytest
from usability_lessons import Clock, Lesson, arriving, run_until, worker_at

from usability import consumers, effects, selectors, services
from usability.backtest.run import labels_of
from usability.models import TeacherDashboardAlert

pytestmark = pytest.mark.usefixtures("days")


@pytest.fixture
def came_back(room, alice):
    """Alice went to p1 and resolved the alert; five minutes later it is back."""
    lesson = Lesson(room, dt.datetime.now(tz=dt.UTC).replace(microsecond=0) - dt.timedelta(minutes=30))
    lesson.answers("p1", "-" * 26, every_s=20, item="8")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(150), step_s=50, before_step=store)
    alert = TeacherDashboardAlert.objects.get(alert_type="accuracy")
    services.on_my_way(alert.pk, who=alice, now=lesson.at(150))
    services.resolve_alert(alert.pk, who=alice, now=lesson.at(160))
    run_until(worker, clock, lesson.at(500), step_s=50, before_step=store)
    alert.refresh_from_db()
    assert alert.state == "new"
    return alert


def test_who_asks_for_what_nobody_has_seen_gets_it(came_back, alice, client, secret_of):
    def listed(flag):
        answer = client.get(
            "/api/v1/usability/alerts",
            {"unacknowledged": flag, "alert_type": "accuracy"},
            headers={"Authorization": f"Bearer {secret_of(alice, 'teacher')}"},
        )
        return len(answer.json()["results"])

    assert (listed("true"), listed("false")) == (1, 0)
    assert came_back in TeacherDashboardAlert.objects.unacknowledged()
    services.acknowledge_alert(came_back.pk, who=alice)
    assert (listed("true"), listed("false")) == (0, 1)


def test_not_a_problem_any_more_makes_no_false_alarm_of_what_was_helped(room, came_back, alice):
    services.record_intervention(came_back.pk, who=alice, kind="explained")
    services.dismiss_alert(came_back.pk, who=alice)

    (label,) = labels_of(room.pk, came_back.detected_at, came_back.updated_at + dt.timedelta(hours=1))

    assert label.is_problem


def test_its_first_visit_makes_it_no_episode_without_help(came_back):
    event = came_back.event
    event.ended_at = event.resolved_at = event.detected_at + dt.timedelta(minutes=10)
    event.save()

    assert effects.measure_unhelped(now=event.ended_at + dt.timedelta(minutes=30)) == 0


def test_a_hand_that_goes_up_again_was_detected_once_and_waits_anew(room, alice, lesson):
    lesson.does(0, "p1", "help_request"), lesson.does(120, "p1", "help_request")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(20), step_s=20, before_step=store)
    alert = services.resolve_alert(room.alerts.get().pk, who=alice, now=clock.now)
    run_until(worker, clock, lesson.at(140), step_s=60, before_step=store)

    told = consumers.alert_json(selectors.live_signal(alert.pk, who=alice))

    assert (told["state"], told["detected_at"]) == ("new", alert.detected_at)
    assert told["since"] >= lesson.at(120)
