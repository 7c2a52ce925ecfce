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
    """Return an alert about p1 that Alice attended and resolved, and that reopened five minutes later."""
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


def test_reopened_alert_is_listed_as_unacknowledged(came_back, alice, client, secret_of):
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


def test_dismissing_a_reopened_alert_after_help_still_labels_it_a_problem(room, came_back, alice):
    services.record_intervention(came_back.pk, who=alice, kind="explained")
    services.dismiss_alert(came_back.pk, who=alice)

    (label,) = labels_of(room.pk, came_back.detected_at, came_back.updated_at + dt.timedelta(hours=1))

    assert label.is_problem


def test_episode_visited_before_its_alert_reopened_is_not_measured_as_unhelped(came_back):
    event = came_back.event
    event.ended_at = event.resolved_at = event.detected_at + dt.timedelta(minutes=10)
    event.save()

    assert effects.measure_unhelped(now=event.ended_at + dt.timedelta(minutes=30)) == 0


def test_repeated_help_request_keeps_detected_at_and_restarts_the_wait(room, alice, lesson):
    lesson.does(0, "p1", "help_request"), lesson.does(120, "p1", "help_request")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(20), step_s=20, before_step=store)
    alert = services.resolve_alert(room.alerts.get().pk, who=alice, now=clock.now)
    run_until(worker, clock, lesson.at(140), step_s=60, before_step=store)

    told = consumers.alert_json(selectors.live_signal(alert.pk, who=alice))

    assert (told["state"], told["detected_at"]) == ("new", alert.detected_at)
    assert told["since"] >= lesson.at(120)
