"""A card's life cycle with a real worker: what reopens it, what ends it, and when it may interrupt."""

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import Clock, Lesson, arriving, run_until, save_class_settings, worker_at

from usability import effects, selectors, services
from usability.models import Enrollment, FrustrationEvent, HelpRequest, RoomCheckpoint
from usability.services.profiles import save_version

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


def test_low_rating_does_not_reopen_a_resolved_help_alert(room, alice, lesson):
    lesson.does(10, "p1", "help_request"), lesson.does(50, "p1", "rating", 2)
    watch = Watch(lesson).until(40)
    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(40))

    watch.until(80)

    assert room.alerts.get().state == "resolved"


def asks(lesson, seconds):
    row = lesson.does(seconds, "p1", "help_request")
    return HelpRequest.objects.create(
        id=row.pk, student_id="p1", app_name=row.app_name, classroom=row.classroom, requested_at=row.timestamp
    )


def test_expired_help_request_is_unanswered_even_if_an_earlier_one_was_helped(room, alice, lesson):
    requests = asks(lesson, 10), asks(lesson, 60)
    watch = Watch(lesson).until(40)
    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(40))

    watch.until(1000, step_s=120)

    assert [HelpRequest.objects.get(pk=one.pk).is_unanswered for one in requests] == [False, True]


def test_second_visit_is_recorded_once_after_the_card_reopened_and_closed(room, alice, lesson):
    asks(lesson, 10), asks(lesson, 60), lesson.does(90, "p1", "completion")
    watch, card = Watch(lesson).until(40), room.alerts.get()
    services.helped(card.pk, who=alice, category="explained", now=lesson.at(40))
    watch.until(100)

    for seconds in (110, 111):
        services.helped(card.pk, who=alice, category="explained", now=lesson.at(seconds))

    assert sorted(one.at for one in card.interventions.all()) == [lesson.at(40), lesson.at(110)]


@pytest.mark.parametrize(("again_s", "state"), [(50, "resolved"), (70, "new")], ids=["before", "after"])
def test_catching_up_reopens_a_help_alert_only_for_a_request_after_the_help(
    room, alice, lesson, again_s, state
):
    asks(lesson, 10), asks(lesson, again_s)
    watch = Watch(lesson).until(40)
    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(60))

    watch.until(80, step_s=40)

    assert room.alerts.get(alert_type="help").state == state


@pytest.mark.parametrize("alert_type", ["accuracy", "class_stuck"])
@pytest.mark.parametrize(
    ("marks", "state"), [("-----+", "resolved"), ("------", "new")], ids=["ended", "lasts"]
)
def test_undo_reopens_a_card_only_while_its_signal_lasts(room, alice, lesson, alert_type, marks, state):
    for number in range(4):
        lesson.answers(f"p{number}", marks, begin_s=30, every_s=10, item="8")
    watch = Watch(lesson).until(84, step_s=28)
    card = room.alerts.open().filter(alert_type=alert_type).first()
    services.dismiss_alert(card.pk, who=alice, now=lesson.at(84))
    watch.until(94, step_s=10)

    assert services.undo(card.pk, who=alice, now=lesson.at(94)).state == state


def rebuilt(watch):
    """Replace the worker with one that has no checkpoint and must rebuild the class, as after an upgrade."""
    watch.worker.stop()
    RoomCheckpoint.objects.all().delete()
    watch.worker = worker_at(watch.clock, "w2")
    return watch


def test_rebuild_expires_signals_that_the_new_profile_does_not_detect(room, operator, lesson, raised):
    lesson.answers("p1", "+-----", item="8").does(10, "p2", "help_request")
    watch = Watch(lesson).until(120)
    by_hand = raised(None, alert_type="class_stuck", now=lesson.at(100))
    stricter = {"error_streak": {"warn": 6, "strong": 8}, "asked_for_help": {"enabled": False}}
    save_version(who=operator, classroom=room, changes={"parameters": {"detectors": stricter}})

    rebuilt(watch).until(140)

    lost = room.alerts.get(alert_type="accuracy")
    assert (lost.state, lost.event.is_open) == ("expired", False)
    assert set(room.alerts.open().exclude(alert_type="pause")) == {
        by_hand,
        room.alerts.get(alert_type="help"),
    }


@pytest.mark.parametrize(("preset", "states"), [("balanced", ["new"]), ("later", ["expired", "new"])])
def test_rebuild_leaves_one_open_card_for_a_class_that_is_still_stuck(room, alice, lesson, preset, states):
    for number in range(4):
        lesson.answers(f"p{number}", "-----", item="8")
    watch = Watch(lesson).until(140)
    save_class_settings(room.pk, alice, preset=preset)

    rebuilt(watch).until(160)

    assert sorted(one.state for one in room.alerts.filter(alert_type="class_stuck")) == states


@pytest.mark.parametrize("answers", [10, 20], ids=["silent since", "answering on"])
def test_dismissed_signal_stays_dismissed_when_a_rebuild_detects_it_again(room, alice, lesson, answers):
    lesson.answers("p1", "+++--+" + "-" * answers, begin_s=10, every_s=20, item="8")
    watch = Watch(lesson).until(300, step_s=60)
    services.dismiss_alert(room.alerts.get().pk, who=alice, now=lesson.at(300))
    save_class_settings(room.pk, alice, off={"error_streak"})
    watch.until(420, step_s=60)

    rebuilt(watch).until(520)

    assert [one.state for one in room.alerts.filter(alert_type="accuracy")] == ["dismissed"] * 2


@pytest.mark.parametrize("state", ["new", "helping"])
def test_card_expired_by_a_longer_hold_reopens_once_that_hold_has_passed(room, alice, lesson, state):
    watch = Watch(lesson.answers("p1", "-" * 12, item="8")).until(40)
    if state == "helping":
        services.on_my_way(room.alerts.get().pk, who=alice, now=lesson.at(40))
    save_class_settings(room.pk, alice, preset="later")

    rebuilt(watch).until(50, step_s=10)
    assert room.alerts.get().state == "expired"
    watch.until(90)
    assert (room.alerts.get().state, room.alerts.get().event.is_open) == (state, True)


def test_card_keeps_updating_after_a_rebuild_with_fewer_episode_revisions(room, alice, lesson):
    lesson.answers("p1", "-" * 24, every_s=4, item="8").does(150, "p1", "answer", 0, item="8")
    watch = Watch(lesson).until(110, step_s=55)
    save_class_settings(room.pk, alice, preset="later")

    rebuilt(watch).until(130).until(330, step_s=100)

    card = room.alerts.get(alert_type="accuracy")
    assert (card.severity, card.details["reason"]) == ("critical", "25 wrong answers in a row on item 8")


@pytest.mark.parametrize(
    ("dismissed", "state"), [(None, "new"), ("first", "dismissed"), ("second", "dismissed")]
)
def test_two_signals_merged_by_a_rebuild_share_one_card(room, alice, lesson, dismissed, state):
    """The signal lapses for 15 s, which ends an episode under `balanced` but not under `later`."""
    save_class_settings(room.pk, alice, off={"low_recent_success"})
    lesson.answers("p1", "-" * 16 + "+" + "-" * 80, every_s=5, item="8")
    watch = Watch(lesson).until(60, step_s=60)
    first = room.alerts.get()
    if dismissed == "first":
        services.dismiss_alert(first.pk, who=alice, now=lesson.at(60))
    watch.until(420, step_s=60)
    second = room.alerts.exclude(pk=first.pk).get()
    if dismissed == "second":
        services.dismiss_alert(second.pk, who=alice, now=lesson.at(420))
    save_class_settings(room.pk, alice, preset="later", off={"low_recent_success"})

    rebuilt(watch).until(460)

    first = room.alerts.get(pk=first.pk)
    assert (first.state, first.event.is_open, first.how_it_ended) == (state, True, None)
    assert not room.alerts.get(pk=second.pk).is_open


def two_signals(room, alice, lesson):
    """Run a lesson with two signals that `later` would merge, and return the watch and the second card."""
    save_class_settings(room.pk, alice, off={"low_recent_success"})
    lesson.answers("p1", "-" * 16 + "+" + "-" * 150, every_s=5, item="8")
    watch = Watch(lesson).until(420, step_s=60)
    return watch, room.alerts.open().get()


def test_help_on_the_second_of_two_merged_signals_lasts_five_minutes(room, alice, lesson):
    watch, second = two_signals(room, alice, lesson)
    services.helped(second.pk, who=alice, category="explained", now=lesson.at(420))
    save_class_settings(room.pk, alice, preset="later", off={"low_recent_success"})

    rebuilt(watch).until(460)
    assert not room.alerts.open().exists()
    watch.until(820, step_s=120)
    assert room.alerts.open().count() == 1


def test_second_merged_signal_regains_its_card_when_the_profile_is_reverted(room, alice, lesson):
    watch, second = two_signals(room, alice, lesson)
    save_class_settings(room.pk, alice, preset="later", off={"low_recent_success"})
    rebuilt(watch).until(460)
    save_class_settings(room.pk, alice, preset="balanced", off={"low_recent_success"})

    rebuilt(watch).until(500)

    assert list(room.alerts.open()) == [second]


def test_rebuild_does_not_reopen_an_event_that_is_now_open_in_another_class(
    room, other_room, alice, lesson, caplog
):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    lesson.rows += Lesson(other_room, lesson.at(420)).answers("p1", "-" * 12, item="8").rows
    watch, _ = two_signals(room, alice, lesson)
    watch.until(480, step_s=60)  # A separate step, because within a step classes are processed in id order.
    save_class_settings(room.pk, alice, preset="later", off={"low_recent_success"})
    assert FrustrationEvent.objects.open().get().classroom == other_room

    rebuilt(watch).until(520)

    assert FrustrationEvent.objects.open().get().classroom == other_room
    assert "decision_refused" not in caplog.text


def test_card_expired_by_a_longer_hold_yields_to_an_event_in_another_class(
    room, other_room, alice, lesson, caplog
):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    lesson.rows += Lesson(other_room, lesson.at(20)).answers("p1", "-----", item="8").rows
    watch = Watch(lesson.answers("p1", "-" * 12, item="8")).until(40)
    save_class_settings(room.pk, alice, preset="later")

    rebuilt(watch).until(90, step_s=5)

    assert FrustrationEvent.objects.open().get().classroom == other_room
    assert "decision_refused" not in caplog.text


@pytest.mark.parametrize("state", ["new", "helping", "dismissed"])
def test_class_card_is_as_it_was_when_the_profile_is_reverted(room, alice, lesson, state):
    for number in range(4):
        lesson.answers(f"p{number}", "-----", item="8")
    watch, cards = Watch(lesson).until(100), room.alerts.filter(alert_type="class_stuck")
    card = cards.get()
    if tap := {"helping": services.on_my_way, "dismissed": services.dismiss_alert}.get(state):
        tap(card.pk, who=alice, now=lesson.at(100))
    save_class_settings(room.pk, alice, preset="later")
    rebuilt(watch).until(120)
    save_class_settings(room.pk, alice, preset="balanced")

    rebuilt(watch).until(140)

    assert [(one, one.state) for one in cards.all() if one.how_it_ended is None] == [(card, state)]


def test_class_card_dismissed_under_another_profile_does_not_return_with_the_first(room, alice, lesson):
    for number in range(4):
        lesson.answers(f"p{number}", "-" * 12, item="8")
    watch, cards = Watch(lesson).until(120), room.alerts.open().filter(alert_type="class_stuck")
    save_class_settings(room.pk, alice, preset="later")
    rebuilt(watch).until(140)
    services.dismiss_alert(cards.get().pk, who=alice, now=lesson.at(140))
    save_class_settings(room.pk, alice, preset="balanced")

    rebuilt(watch).until(160)

    assert not cards.exists()


def test_answered_request_is_not_raised_again_by_a_rebuild_that_joins_it_to_an_earlier_one(
    room, alice, lesson
):
    """The wrong answer commits late, so only the first worker sees three right in a row end the first request."""
    lesson.answers("p1", "+++", begin_s=6, every_s=2)
    asks(lesson, 3)
    asks(lesson, 16)
    watch = Watch(lesson).until(14, step_s=2)
    lesson.does(9, "p1", "answer", 0).save(force_insert=True)
    watch.until(24, step_s=2)
    services.helped(room.alerts.open().get().pk, who=alice, category="explained", now=lesson.at(24))

    rebuilt(watch).until(30, step_s=2)

    assert not room.alerts.open().exists()


def test_card_reopened_after_a_rebuild_drops_a_helper_who_has_already_helped(room, alice, lesson):
    watch = Watch(lesson.answers("p1", "-" * 12, item="8")).until(40)
    services.on_my_way(room.alerts.get().pk, who=alice, now=lesson.at(40))
    save_class_settings(room.pk, alice, preset="later")
    rebuilt(watch).until(50, step_s=10)

    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(55))
    watch.until(90)

    assert (room.alerts.get().state, room.alerts.get().helping_by) == ("new", None)


@pytest.mark.parametrize(
    ("idle_ones", "interrupting"),
    [("shown", {"p0", "p1", "p2"}), ("dismissed", {"p3"}), ("helped", {"p3"}), ("moved", {"p3"})],
)
def test_only_cards_that_a_teacher_still_sees_spend_the_budget(room, alice, lesson, idle_ones, interrupting):
    idle = ("p0", "p1", "p2")
    for pupil in idle:
        lesson.does(10, pupil, "keypress", 3, item=pupil)
    for pupil, last in (("p3", "----"), ("p4", "++++"), ("p5", "++++")):
        lesson.answers(pupil, "+" * 18 + last, every_s=20, item="8")
    watch = Watch(lesson).until(160, step_s=80)
    if idle_ones == "dismissed":
        for alert in room.alerts.all():
            services.dismiss_alert(alert.pk, who=alice, now=lesson.at(160))
    if idle_ones == "helped":
        for alert in room.alerts.all():
            services.helped(alert.pk, who=alice, category="explained", now=lesson.at(160))
    if idle_ones == "moved":
        room.enrollments.filter(student__in=idle).update(ended_on=lesson.begin.date())

    watch.until(480, step_s=80)

    assert {one.student_id for one in room.alerts.filter(is_interrupting=True)} == interrupting


def test_listed_card_interrupts_when_it_reopens_after_help(room, alice, lesson):
    services.pause_class(room.pk, who=alice, minutes=2, now=lesson.begin)
    watch = Watch(lesson.answers("p1", "-" * 24, every_s=20, item="8")).until(100, step_s=50)
    services.helped(room.alerts.get().pk, who=alice, category="explained", now=lesson.at(100))

    watch.until(380, step_s=70)
    assert (room.alerts.get().state, room.alerts.get().is_interrupting) == ("resolved", False)
    watch.until(450, step_s=70)
    assert (room.alerts.get().state, room.alerts.get().is_interrupting) == ("new", True)


@pytest.fixture
def class_helped(room, alice, lesson):
    """Return the card of six stuck students after Alice has helped the class.

    p0 recovered before she came, p1 to p3 while she explained, and p4 and p5 never did.
    """
    for number, wrong in enumerate((4, 6, 6, 6, 10, 10)):
        lesson.answers(f"p{number}", ("-" * wrong).ljust(10, "+"), every_s=10, item="8")
    watch = Watch(lesson).until(60)
    card = room.alerts.get(alert_type="class_stuck")
    services.on_my_way(card.pk, who=alice, now=lesson.at(60))
    watch.until(80)
    return services.helped(card.pk, who=alice, category="explained", now=lesson.at(80))


def test_class_help_is_measured_on_the_students_stuck_when_it_began(class_helped):
    effects.measure_helped(now=timezone.now())

    after = class_helped.interventions.get().effect["after"]
    assert (after["n"], after["share"]) == (5 * 2, pytest.approx(3 / 5))


def test_erased_student_is_removed_from_a_class_cards_former_students(class_helped):
    list(services.erase_pupil("p1", who=None))

    class_helped.refresh_from_db()
    assert set(class_helped.details["former_students"]) == {"p0", "p2", "p3"}


@pytest.mark.parametrize("after", ["log_name", "enrollment", "mention"])
def test_erased_student_is_removed_from_a_class_card_updated_during_erasure(room, lesson, after):
    for number in range(5):
        lesson.answers(f"p{number}", "-" * 40, begin_s=10 + number, every_s=5, item="8")
    watch = Watch(lesson).until(60)

    for kind, _ in services.erase_pupil("p1", who=None):
        if kind == after:
            watch.until(140)
    watch.until(200)

    assert "p1" not in str(room.alerts.get(alert_type="class_stuck").details)


def stuck_one_by_one(lesson):
    """Run a lesson in which three students spend the burst before the fourth triggers a class card."""
    for number in range(4):
        lesson.answers(f"p{number}", "-" * 36, begin_s=10 + number, every_s=20, item="8")
    return Watch(lesson).until(100, step_s=50)


def test_class_card_interrupts_once_the_budget_allows(room, lesson):
    watch, card = stuck_one_by_one(lesson), room.alerts.filter(alert_type="class_stuck")

    watch.until(600, step_s=100)
    assert not card.get().is_interrupting
    watch.until(700, step_s=100)
    assert card.get().is_interrupting


def test_dismissed_class_card_stays_dismissed_and_spends_no_budget(room, alice, lesson):
    watch, card = stuck_one_by_one(lesson), room.alerts.filter(alert_type="class_stuck")
    services.dismiss_alert(card.get().pk, who=alice, now=lesson.at(100))

    watch.until(700, step_s=100)

    assert (card.get().state, card.get().is_interrupting) == ("dismissed", False)
    assert str(card.get().pk) not in watch.worker.rooms[room.pk].state.told


def test_class_card_leaves_the_budget_to_other_cards_after_help(room, alice, lesson):
    lesson.answers("p4", "+" * 30 + "------", every_s=20, item="9")
    watch, card = (
        stuck_one_by_one(lesson).until(500, step_s=100),
        room.alerts.filter(alert_type="class_stuck"),
    )
    services.helped(card.get().pk, who=alice, category="explained", now=lesson.at(500))

    watch.until(740, step_s=40)

    assert not card.get().is_interrupting
    assert room.alerts.get(student_id="p4").is_interrupting


def test_class_card_does_not_interrupt_while_snoozed(room, alice, lesson):
    watch, card = stuck_one_by_one(lesson), room.alerts.filter(alert_type="class_stuck")
    services.snooze_alert(card.get().pk, who=alice, minutes=10, now=lesson.at(100))

    watch.until(680, step_s=116)
    assert not card.get().is_interrupting
    watch.until(720, step_s=40)
    assert card.get().is_interrupting


def test_class_card_reopens_if_the_class_stays_stuck_after_help(room, alice, lesson):
    watch, card = stuck_one_by_one(lesson), room.alerts.filter(alert_type="class_stuck")
    services.helped(card.get().pk, who=alice, category="explained", now=lesson.at(100))

    watch.until(400, step_s=100)
    assert card.get().state == "resolved"
    watch.until(500, step_s=100)
    assert card.get().state == "new"


def why_status(lesson, who, *, at_s, now_s):
    (found,) = selectors.student_why("p1", who=who, at=lesson.at(at_s), now=lesson.at(now_s)).classes
    return next(one.status for one in found.explanations if one.recorded)


@pytest.mark.parametrize(("rest", "now_s"), [("snooze", 80), ("snooze", 900), ("pause", 80)])
def test_explanation_keeps_an_interruption_that_preceded_a_snooze_or_pause(room, alice, lesson, rest, now_s):
    Watch(lesson.answers("p1", "++----", item="8")).until(60)
    if rest == "snooze":
        services.snooze_alert(room.alerts.get().pk, who=alice, now=lesson.at(70))
    else:
        services.pause_class(room.pk, who=alice, minutes=10, now=lesson.at(70))

    assert why_status(lesson, alice, at_s=80, now_s=now_s) == "interrupted"


def test_explanation_does_not_backdate_a_delayed_interruption(room, alice, lesson):
    services.pause_class(room.pk, who=alice, minutes=1, now=lesson.begin)
    Watch(lesson.answers("p1", "-" * 12, item="8")).until(100)

    assert [why_status(lesson, alice, at_s=at_s, now_s=900) for at_s in (50, 100)] == [
        "listed",
        "interrupted",
    ]


def test_card_that_was_snoozed_before_the_help_is_shown_when_it_reopens(room, alice, lesson):
    lesson.answers("p1", "-" * 40, every_s=12, item="8")
    watch, card = Watch(lesson).until(100), room.alerts.get()
    services.snooze_alert(card.pk, who=alice, now=lesson.at(100))
    services.helped(card.pk, who=alice, category="explained", now=lesson.at(110))

    watch.until(460, step_s=60)

    live = selectors.live_class(room.pk, who=alice, now=lesson.at(460))
    assert ([one.alert_id for one in live.signals], live.snoozed) == ([card.pk], ())


@pytest.mark.parametrize("step", [services.snooze_alert, services.dismiss_alert, services.resolve_alert])
def test_answering_a_relapse_does_not_uncover_back_on_track(room, alice, lesson, step):
    lesson.answers("p1", "-" * 6 + "+" * 9 + "-" * 25, every_s=12, item="8")
    Watch(lesson).until(480, step_s=60)
    recovery, relapse = room.alerts.open().order_by("created_at")
    assert (recovery.alert_type, relapse.alert_type) == ("recovered", "accuracy")

    step(relapse.pk, who=alice, now=lesson.at(480))

    assert selectors.live_class(room.pk, who=alice, now=lesson.at(480)).signals == ()


def test_back_on_track_outlives_an_earlier_signal_a_low_one_and_a_help_request(alice, raised):
    earlier, recovery = raised(), raised(alert_type="recovered", severity="info")
    requests = [raised(alert_type=kind) for kind in ("help", "help_request")]

    for alert in (earlier, raised(severity="info"), *requests, raised("p2")):
        services.resolve_alert(alert.pk, who=alice)

    recovery.refresh_from_db()
    assert recovery.is_open
