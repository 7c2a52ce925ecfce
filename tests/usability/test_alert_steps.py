"""A teacher's actions on an alert: each state change, its undo, repeated taps and co-teachers."""

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import quiet, save_class_settings

from usability import selectors, services
from usability.errors import Conflict, Invalid, NotFound
from usability.models import AlertStep, Enrollment, FrustrationEvent, Intervention, TeacherDashboardAlert
from usability.services.alerts import _RESTORED as RESTORED

pytestmark = pytest.mark.usefixtures("days")

SECOND = dt.timedelta(seconds=1)


@pytest.fixture
def now():
    return timezone.now().replace(microsecond=0)


def stored(alert):
    return TeacherDashboardAlert.objects.get(pk=alert.pk)


def test_on_my_way_is_shared_with_the_co_teacher(room, alice, bob, raised, now):
    alert = services.on_my_way(raised().pk, who=alice, now=now)

    picture = selectors.live_class(room.pk, who=bob)

    assert (alert.state, alert.helping_at, alert.acknowledged_by) == ("helping", now, alice)
    assert picture.signals[0].helpers == ("Alice",)
    assert (picture.tally.being_helped, picture.tally.needs_now) == (1, 0)


def test_first_teacher_on_the_way_stays_the_helper(alice, bob, raised, now):
    alert = raised()
    services.on_my_way(alert.pk, who=alice, now=now)
    services.on_my_way(alert.pk, who=bob, now=now + SECOND)

    assert stored(alert).helping_by == alice


def test_on_my_way_to_an_expired_alert_is_a_conflict_unless_it_is_a_repeat(alice, bob, raised, now):
    alert = services.on_my_way(raised().pk, who=alice, now=now)
    type(alert).objects.filter(pk=alert.pk).update(state="expired", closed_at=now)

    assert services.on_my_way(alert.pk, who=alice).state == "expired"
    assert alert.steps.count() == 1
    with pytest.raises(Conflict):
        services.on_my_way(alert.pk, who=bob)


def test_second_acknowledgement_stores_its_note_but_keeps_the_first_teacher(alice, bob, raised):
    alert = raised()
    services.acknowledge_alert(alert.pk, who=alice)
    services.acknowledge_alert(alert.pk, who=bob, note="needs the number line")

    assert (stored(alert).acknowledged_by, stored(alert).note) == (alice, "needs the number line")


@pytest.mark.parametrize("close", [services.resolve_alert, services.dismiss_alert])
def test_closing_an_already_closed_alert_with_a_note_is_a_conflict(alice, bob, raised, close):
    alert = raised()
    close(alert.pk, who=alice)

    with pytest.raises(Conflict):
        close(alert.pk, who=bob, note="needs the number line")


def test_help_from_two_teachers_records_one_intervention_each(alice, bob, raised, now):
    alert = raised()
    services.helped(alert.pk, who=alice, category="hinted", now=now)

    services.helped(alert.pk, who=bob, category="explained", now=now + SECOND)
    services.helped(alert.pk, who=bob, category="explained", now=now + 2 * SECOND)

    assert [(one.teacher, one.kind) for one in Intervention.objects.order_by("at")] == [
        (alice, "hinted"),
        (bob, "explained"),
    ]


def test_helped_resolves_the_alert_and_records_an_intervention(alice, raised, now):
    alert = services.helped(raised().pk, who=alice, category="explained", note="with a drawing", now=now)

    kept = Intervention.objects.get()
    assert (alert.state, alert.closed_by, alert.closed_at) == ("resolved", alice, now)
    assert (kept.kind, kept.note, kept.teacher) == ("explained", "with a drawing", alice)


def test_help_on_a_closed_alert_is_recorded_without_changing_closed_at(alice, raised, now):
    alert = raised()
    TeacherDashboardAlert.objects.filter(pk=alert.pk).update(state="resolved", closed_at=now)

    services.helped(alert.pk, who=alice, category="hinted", now=now + SECOND)

    assert stored(alert).closed_at == now
    assert Intervention.objects.count() == 1


def test_dismissing_an_alert_records_a_dismiss_step(alice, raised):
    alert = services.dismiss_alert(raised().pk, who=alice)

    assert alert.state == "dismissed"
    assert AlertStep.objects.get(alert=alert).verb == "dismiss"


def test_helped_acknowledges_the_event_but_does_not_end_the_episode(alice, room, raised):
    event = services.record_event(
        student_id="p1",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=timezone.now(),
    )
    services.helped(raised(event=event).pk, who=alice, category="explained")
    event.refresh_from_db()

    assert event.is_open
    assert event.acknowledged_by == alice


@pytest.mark.parametrize("was_acknowledged", [False, True])
def test_undo_takes_back_only_its_own_acknowledgement_of_the_event(alice, bob, raised, now, was_acknowledged):
    event = services.record_event(
        student_id="p1", app_name="maths", event_type="accuracy", severity="high", details={}, detected_at=now
    )
    if was_acknowledged:
        services.acknowledge_event(event.pk, who=bob, now=now)
    alert = services.dismiss_alert(raised(event=event).pk, who=alice, now=now + SECOND)

    services.undo(alert.pk, who=alice, now=now + 2 * SECOND)

    event.refresh_from_db()
    assert (event.acknowledged_at, event.acknowledged_by) == (
        (now, bob) if was_acknowledged else (None, None)
    )


def test_snoozed_alert_stays_open_and_returns_to_the_list_after_the_snooze(room, alice, raised, now):
    alert = services.snooze_alert(raised().pk, who=alice, minutes=10, now=now)

    picture = selectors.live_class(room.pk, who=alice, now=now + SECOND)
    later = selectors.live_class(room.pk, who=alice, now=now + dt.timedelta(minutes=11))

    assert alert.is_open
    assert Enrollment.objects.get(student_id="p1").snoozed_until == now + dt.timedelta(minutes=10)
    assert ([one.alert_id for one in picture.snoozed], picture.signals) == ([alert.pk], ())
    assert [one.alert_id for one in later.signals] == [alert.pk]


@pytest.mark.parametrize("minutes", [0, -5, 24 * 60 + 1])
def test_snooze_length_out_of_range_is_rejected(alice, raised, minutes):
    with pytest.raises(Invalid):
        services.snooze_alert(raised().pk, who=alice, minutes=minutes)


STEPS = {
    "acknowledge": lambda pk, who, now: services.acknowledge_alert(pk, who=who, note="n", now=now),
    "on_my_way": lambda pk, who, now: services.on_my_way(pk, who=who, now=now),
    "helped": lambda pk, who, now: services.helped(pk, who=who, category="explained", now=now),
    "dismiss": lambda pk, who, now: services.dismiss_alert(pk, who=who, now=now),
    "snooze": lambda pk, who, now: services.snooze_alert(pk, who=who, now=now),
    "resolve": lambda pk, who, now: services.resolve_alert(pk, who=who, now=now),
}


@pytest.mark.parametrize("verb", STEPS)
def test_every_step_can_be_undone_within_ten_seconds(alice, raised, now, verb):
    alert = raised()
    before = {name: getattr(stored(alert), name) for name in RESTORED}
    changed = STEPS[verb](alert.pk, alice, now)

    undone = services.undo(alert.pk, who=alice, now=now + 10 * SECOND)

    assert {name: getattr(stored(alert), name) for name in RESTORED} == before
    assert undone.seq > changed.seq
    assert not Intervention.objects.exists()
    assert Enrollment.objects.get(student_id="p1").snoozed_until is None


@pytest.mark.parametrize("verb", sorted(set(STEPS) - {"on_my_way"}))
def test_undo_after_the_time_limit_is_a_conflict(alice, raised, now, verb):
    alert = raised()
    STEPS[verb](alert.pk, alice, now)
    with pytest.raises(Conflict):
        services.undo(alert.pk, who=alice, now=now + 60 * SECOND)


def test_on_my_way_can_be_undone_after_the_time_limit(alice, raised, now):
    alert = raised()
    services.on_my_way(alert.pk, who=alice, now=now)

    services.undo(alert.pk, who=alice, now=now + 300 * SECOND)

    assert stored(alert).state == "new"


def test_undoing_another_teachers_step_is_a_conflict(alice, bob, raised, now):
    alert = raised()
    services.dismiss_alert(alert.pk, who=alice, now=now)
    with pytest.raises(Conflict):
        services.undo(alert.pk, who=bob, now=now)


def test_undo_keeps_a_recorded_intervention_and_reverts_the_step_before_it(alice, raised, now):
    alert = raised()
    services.acknowledge_alert(alert.pk, who=alice, now=now)
    services.record_intervention(alert.pk, who=alice, kind="talked", now=now)

    undone = services.undo(alert.pk, who=alice, now=now)

    assert (undone.state, undone.interventions.count()) == ("new", 1)


def test_repeated_undo_reverts_steps_in_reverse_order(alice, raised, now):
    alert = raised()
    services.on_my_way(alert.pk, who=alice, now=now)
    services.helped(alert.pk, who=alice, category="explained", now=now + SECOND)

    states = [services.undo(alert.pk, who=alice, now=now + 2 * SECOND).state for _ in range(2)]

    assert states == ["helping", "new"]


@pytest.mark.parametrize("verb", sorted(set(STEPS) - {"snooze"}))
def test_repeating_a_step_is_idempotent(alice, raised, now, verb):
    alert = raised()
    first = STEPS[verb](alert.pk, alice, now)
    STEPS[verb](alert.pk, alice, now + SECOND)

    assert stored(alert).seq == first.seq
    assert AlertStep.objects.count() == 1
    assert Intervention.objects.count() == (1 if verb == "helped" else 0)


@pytest.mark.parametrize("verb", STEPS)
def test_step_on_an_alert_of_another_teachers_class_is_not_found(other_room, charlie, raised, now, verb):
    alert = raised()
    with pytest.raises(NotFound):
        STEPS[verb](alert.pk, charlie, now)
    assert stored(alert).state == "new"


def test_alert_expires_after_an_hour_without_updates(alice, raised, now):
    stale, fresh = raised(), raised("p2")
    TeacherDashboardAlert.objects.filter(pk=stale.pk).update(updated_at=now - dt.timedelta(minutes=61))

    assert services.expire_alerts(now=now) == 1
    assert (stored(stale).state, stored(fresh).state) == ("expired", "new")


def test_alert_and_episode_dated_a_year_in_the_future_expire(raised, now):
    ahead = now + dt.timedelta(days=365)
    event = FrustrationEvent.objects.create(
        student_id="p1", app_name="maths", event_type="help", severity="high", detected_at=ahead, revision=1
    )
    raised(event=event)
    FrustrationEvent.objects.update(updated_at=ahead)
    TeacherDashboardAlert.objects.update(updated_at=ahead)

    assert services.expire_alerts(now=now) == 1
    assert not FrustrationEvent.objects.open().exists()


def test_expiry_on_a_clock_years_behind_does_not_backdate_closed_at(raised, now):
    alert = raised()

    services.expire_alerts(now=now.replace(year=2000))

    assert stored(alert).closed_at >= alert.created_at


def test_alert_does_not_expire_while_its_episode_is_open(raised, room, now):
    event = services.record_event(
        student_id="p1",
        app_name="fractions-lab",
        event_type="accuracy",
        severity="high",
        details={},
        detected_at=now,
    )
    alert = raised(event=event)
    TeacherDashboardAlert.objects.filter(pk=alert.pk).update(updated_at=now - dt.timedelta(minutes=61))

    assert services.expire_alerts(now=now) == 0


# ---------------------------------------------------------------- class settings


def test_class_can_be_paused_and_resumed(room, alice, now):
    services.pause_class(room.pk, who=alice, minutes=15, now=now)
    paused = selectors.live_class(room.pk, who=alice, now=now).pause
    services.resume_class(room.pk, who=alice)

    assert (paused.why, paused.until) == ("paused", now + dt.timedelta(minutes=15))
    assert selectors.live_class(room.pk, who=alice, now=now).pause is None


def test_changing_the_budget_creates_a_new_profile_version_and_keeps_the_old_one(room, alice):
    from usability.models import DetectorProfile
    from usability.policies import room_policies

    save_class_settings(room.pk, alice, burst=4)
    save_class_settings(room.pk, alice, alerts=2, burst=5)

    versions = DetectorProfile.objects.filter(classroom=room).order_by("version")
    budget = room_policies([room.pk], timezone.now())[room.pk].profile.budget
    assert [(row.version, row.is_active) for row in versions] == [(1, False), (2, True)]
    assert (budget.interval_s, budget.burst) == (300, 5)


def test_quiet_hours_use_the_schools_time_zone(room, alice):
    room.school.time_zone = "Asia/Tokyo"
    room.school.save()
    save_class_settings(room.pk, alice, quiet_hours=quiet("12:00", "13:00"))
    noon_in_tokyo = dt.datetime(2026, 6, 1, 3, 30, tzinfo=dt.UTC)

    inside = selectors.live_class(room.pk, who=alice, now=noon_in_tokyo).pause
    outside = selectors.live_class(room.pk, who=alice, now=noon_in_tokyo + dt.timedelta(hours=1)).pause

    assert (inside.why, inside.until) == ("quiet_hours", dt.datetime(2026, 6, 1, 4, tzinfo=dt.UTC))
    assert outside is None


def test_overnight_quiet_hours_belong_to_the_day_they_start_on(room, alice):
    save_class_settings(room.pk, alice, quiet_hours=quiet("22:00", "06:00", 1))
    tuesday_early = dt.datetime(2026, 6, 2, 3, tzinfo=dt.UTC)

    assert selectors.live_class(room.pk, who=alice, now=tuesday_early).pause.why == "quiet_hours"
    assert selectors.live_class(room.pk, who=alice, now=tuesday_early + dt.timedelta(days=1)).pause is None


def test_class_settings_keep_the_app_tuning_that_the_teacher_did_not_override(room, alice):
    from usability.detection.registry import BY_NAME
    from usability.policies import effective_profile, profile_of, room_policies
    from usability.services.profiles import save_version

    for app_name, parameters in (
        ("", {"error_streak": {"warn": 4}}),
        ("slides", {"error_streak": {"warn": 2}, "idle": {"enabled": False}, "away": {"away_s": 90}}),
    ):
        save_version(who=alice, classroom=None, app_name=app_name, changes={"parameters": parameters})

    save_class_settings(room.pk, alice, burst=5, preset="later", off={"away"})

    profile = room_policies([room.pk], timezone.now())[room.pk].app_profiles["slides"]
    params = dict(zip(BY_NAME, profile.detectors, strict=True))
    assert (params["error_streak"].warn, params["idle"].enabled) == (2, False)
    assert (params["away"].enabled, profile.episodes.hold_s, profile.budget.burst) == (False, 60, 5)
    assert profile_of(effective_profile(room, "slides")) == profile


def test_later_global_change_does_not_override_app_tuning_in_a_class(room, alice):
    from usability.policies import effective_profile
    from usability.services.profiles import save_version

    def tune(app_name, **parameters):
        save_version(who=alice, classroom=None, app_name=app_name, changes={"parameters": parameters})

    tune("", away={"enabled": False})
    tune("slides", away={"enabled": False}, idle={"enabled": False})
    # The class has enabled the `away` detector.
    save_version(who=alice, classroom=room, changes={"parameters": {}})

    tune("", away={"enabled": False}, idle={"warn_s": 200})

    assert effective_profile(room, "slides").parameters["detectors"] == {"idle": {"enabled": False}}


@pytest.mark.parametrize("later", [{"error_streak": {"warn": 3}}, {}], ids=["changed", "taken out"])
def test_global_values_copied_into_a_class_profile_never_override_app_tuning(room, alice, later):
    from usability.policies import effective_profile, profile_of, room_policies
    from usability.services.profiles import save_version

    def tune(app_name, **parameters):
        save_version(who=alice, classroom=None, app_name=app_name, changes={"parameters": parameters})

    # Superseded before the class copies, so `away` off below is the teacher's own.
    tune("", away={"enabled": False})
    tune("", error_streak={"warn": 4})
    tune("slides", error_streak={"warn": 2}, away={"away_s": 90})
    save_class_settings(room.pk, alice, burst=5)

    tune("", **later)
    save_class_settings(room.pk, alice, off={"away"})

    row = effective_profile(room, "slides")
    assert row.parameters["detectors"] == {
        "error_streak": {"warn": 2},
        "away": {"away_s": 90, "enabled": False},
    }
    assert room_policies([room.pk], timezone.now())[room.pk].app_profiles["slides"] == profile_of(row)


def test_class_settings_apply_a_preset_and_disable_detectors(room, alice):
    from usability.detection.registry import DETECTORS
    from usability.policies import room_policies

    save_class_settings(room.pk, alice, preset="later", off={"idle"})

    profile = room_policies([room.pk], timezone.now())[room.pk].profile
    by_name = {detector.name: params for detector, params in zip(DETECTORS, profile.detectors, strict=True)}
    assert profile.episodes.hold_s == 60
    assert not by_name["idle"].enabled
    assert by_name["error_streak"].enabled


@pytest.mark.parametrize(
    "change",
    [
        lambda room, who: save_class_settings(room, who, alerts=21),
        lambda room, who: save_class_settings(room, who, quiet_hours=quiet("25:00", "06:00")),
        lambda room, who: save_class_settings(room, who, preset="wild"),
        lambda room, who: save_class_settings(room, who, off={"mood"}),
        lambda room, who: services.pause_class(room, who=who, minutes=0),
        lambda room, who: services.set_seats(room, who=who, seats={"p1": "12"}),
        lambda room, who: services.set_seats(room, who=who, seats={"p1": "A1"}),
    ],
)
def test_invalid_class_setting_is_rejected_and_changes_nothing(room, alice, change):
    from usability.models import DetectorProfile

    with pytest.raises(Invalid):
        change(room.pk, alice)
    assert not DetectorProfile.objects.exists()
    assert Enrollment.objects.get(student_id="p1").seat == "B1"


def test_two_students_can_swap_seats(room, alice):
    plan = services.set_seats(room.pk, who=alice, seats={"p0": "B1", "p1": "A1"})

    assert (plan["p0"], plan["p1"]) == ("B1", "A1")
    assert Enrollment.objects.get(student_id="p0").seat == "B1"


def test_undo_does_not_reopen_an_alert_that_detection_has_since_closed(alice, raised, now):
    alert = raised()
    services.acknowledge_alert(alert.pk, who=alice, now=now)
    TeacherDashboardAlert.objects.filter(pk=alert.pk).update(state="resolved", closed_at=now + SECOND)

    services.undo(alert.pk, who=alice, now=now + 2 * SECOND)

    assert (stored(alert).state, stored(alert).closed_at) == ("resolved", now + SECOND)
    assert stored(alert).acknowledged_at is None


def test_undoing_a_snooze_restores_the_students_snooze_from_another_alert(alice, bob, raised, now):
    first, second = raised(), raised()
    services.snooze_alert(first.pk, who=bob, now=now)
    services.snooze_alert(second.pk, who=alice, now=now + SECOND)

    services.undo(second.pk, who=alice, now=now + 2 * SECOND)

    assert Enrollment.objects.get(student_id="p1").snoozed_until == now + dt.timedelta(minutes=10)


def test_undo_does_not_close_an_alert_that_detection_has_reopened(alice, bob, raised, now):
    alert = raised()
    services.helped(alert.pk, who=alice, category="hinted", now=now)
    services.helped(alert.pk, who=bob, category="hinted", now=now + SECOND)
    # The student asks again.
    TeacherDashboardAlert.objects.update(state="new", closed_at=None, closed_by=None)

    services.undo(alert.pk, who=bob, now=now + 2 * SECOND)

    assert (stored(alert).state, Intervention.objects.get().teacher) == ("new", alice)
