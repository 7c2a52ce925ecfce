"""A card through its lesson, with a worker: what brings it back, what ends it, and what may interrupt."""

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import Clock, Lesson, arriving, run_until, worker_at

from usability import services

pytestmark = pytest.mark.usefixtures("days")


@pytest.fixture
def lesson(room):
    return Lesson(room, (timezone.now() - dt.timedelta(minutes=30)).replace(microsecond=0))


class Watch:
    """A worker that follows the lesson."""

    def __init__(self, lesson):
        self.lesson, self.clock, self.store = lesson, Clock(lesson.begin), arriving(lesson.rows)
        self.worker = worker_at(self.clock)

    def until(self, seconds, step_s=20):
        run_until(self.worker, self.clock, self.lesson.at(seconds), step_s=step_s, before_step=self.store)
        return self


def test_a_low_rating_is_no_new_request_for_help(room, alice, lesson):
    lesson.does(10, "p1", "help_request"), lesson.does(50, "p1", "rating", 2)
    watch = Watch(lesson).until(40)
    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(40))

    watch.until(80)

    assert room.alerts.get().state == "resolved"


@pytest.mark.parametrize("alert_type", ["accuracy", "class_stuck"])
@pytest.mark.parametrize(
    ("marks", "state"), [("-----+", "resolved"), ("------", "new")], ids=["ended", "lasts"]
)
def test_undo_opens_a_card_only_while_its_signal_lasts(room, alice, lesson, alert_type, marks, state):
    for number in range(4):
        lesson.answers(f"p{number}", marks, begin_s=30, every_s=10, item="8")
    watch = Watch(lesson).until(84, step_s=28)
    card = room.alerts.open().filter(alert_type=alert_type).first()
    services.dismiss_alert(card.pk, who=alice, now=lesson.at(84))
    watch.until(94, step_s=10)

    assert services.undo(card.pk, who=alice, now=lesson.at(94)).state == state
