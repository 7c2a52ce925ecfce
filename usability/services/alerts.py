"""Raising and expiring alerts, and the actions that a teacher takes on them.

Each action ("step") is stored as an `AlertStep` together with the alert's previous state, so that it can be
undone. Steps are safe to repeat: a tap that is sent twice changes nothing the second time.

An alert tracks the teacher's response, while its frustration event tracks the student. Closing an alert
therefore never ends the episode; only evidence does.
"""

import datetime as dt
import re
import uuid
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.db.models import F, OuterRef, Q
from django.db.models.functions import Greatest
from django.utils import timezone

from usability.access import get_alert, person
from usability.errors import Conflict, Invalid, NotFound
from usability.kinds import HELP_TYPES, AlertSeverity, AlertState, AlertVerb
from usability.models import (
    HELP_RUNS_OUT,
    AlertStep,
    Classroom,
    Enrollment,
    FrustrationEvent,
    Intervention,
    Student,
    TeacherDashboardAlert,
)
from usability.policies import help_lifetimes
from usability.push import hint_after_commit
from usability.services.numbering import take_seq
from usability.services.routing import classroom_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping


UNDO_WITHIN = dt.timedelta(seconds=10)
# The undo button is shown for `UNDO_WITHIN`. The server allows this much extra for the request to arrive.
UNDO_GRACE = dt.timedelta(seconds=5)
SNOOZE_LIMIT_MINUTES = 24 * 60
NOTE_LIMIT = 1000
KIND_PATTERN = re.compile(r"[a-z0-9_-]{1,50}")
EXPIRE_AFTER = dt.timedelta(minutes=60)
RECOVERED_EXPIRES_AFTER = dt.timedelta(minutes=10)
# Detection gets this long to close a help request that has run out, because it also ends the episode.
RUN_OUT_GRACE = dt.timedelta(minutes=1)
LOST_AFTER = dt.timedelta(hours=3)

# The alert fields that a step may change, and that undo therefore restores.
_RESTORED = (
    "state",
    "acknowledged_at",
    "acknowledged_by_id",
    "helping_at",
    "helping_by_id",
    "closed_at",
    "closed_by_id",
    "snoozed_until",
    "snoozed_by_id",
    "note",
)


_CLOSING_FIELDS = frozenset({"state", "closed_at", "closed_by_id"})
CLOSING = frozenset({AlertVerb.HELPED, AlertVerb.DISMISS, AlertVerb.RESOLVE})


def raise_alert(
    *,
    student_id: str | None,
    app_name: str,
    alert_type: str,
    severity: str,
    details: dict[str, Any],
    classroom: Classroom | None = None,
    event: FrustrationEvent | None = None,
    interrupts: bool = True,
    detected_at: dt.datetime | None = None,
    now: dt.datetime | None = None,
) -> TeacherDashboardAlert:
    """Create an alert in a classroom, give it the next `seq`, and push it after the commit.

    `student_id` is None for an alert about the whole class. Raises `NotFound` for an unknown student, and
    `Invalid` if the student is in no classroom, because there is then no teacher to alert.
    """
    now = now or timezone.now()
    if severity not in AlertSeverity.values:
        raise Invalid("severity", f"must be one of {', '.join(AlertSeverity.values)}, not {severity!r}")
    if student_id is not None and not Student.objects.filter(student_id=student_id).exists():
        raise NotFound
    where = classroom or (classroom_of(student_id, app_name) if student_id else None)
    if where is None:
        raise Invalid("student_id", "is not enrolled in any classroom, so there is no teacher to alert")
    with transaction.atomic():
        seq = take_seq(where.pk)
        alert = TeacherDashboardAlert.objects.create(
            classroom=where,
            student_id=student_id,
            event=event,
            app_name=app_name,
            alert_type=alert_type,
            severity=severity,
            details=details,
            seq=seq,
            first_seq=seq,
            is_interrupting=interrupts,
            detected_at=detected_at or now,
            created_at=now,
        )
        hint_after_commit(where.pk, seq)
    return alert


def acknowledge_alert(
    alert_id: Any, *, who: Any, note: str = "", now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Mark the alert as seen. Only the first acknowledgement is kept; a non-empty `note` is stored."""

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        _acknowledge(alert, who, at)
        alert.note = note or alert.note

    return _apply_step(alert_id, AlertVerb.ACKNOWLEDGE, change, who=who, note=note, now=now)


def on_my_way(alert_id: Any, *, who: Any, now: dt.datetime | None = None) -> TeacherDashboardAlert:
    """Record that a teacher is on the way, for co-teachers to see. The first to say so stays the helper."""

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        _acknowledge(alert, who, at)
        if alert.state != AlertState.HELPING:
            alert.state = AlertState.HELPING
            alert.helping_at, alert.helping_by = at, person(who)

    return _apply_step(alert_id, AlertVerb.ON_MY_WAY, change, who=who, now=now)


def helped(
    alert_id: Any, *, who: Any, category: str, note: str = "", now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Record an intervention and resolve the alert.

    If the alert has closed in the meantime, for example because the student recovered, it keeps its state and
    the intervention is still recorded.
    """
    _check_kind(category, "category")

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        _acknowledge(alert, who, at)
        alert.note = note or alert.note
        if alert.is_open:
            _close(alert, AlertState.RESOLVED, who, at)

    kept = {"kind": category, "note": note}
    return _apply_step(
        alert_id, AlertVerb.HELPED, change, who=who, note=note, now=now, closed=True, intervention=kept
    )


def dismiss_alert(
    alert_id: Any, *, who: Any, note: str = "", now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Close the alert as not a problem, which labels it for back-tests. The episode is not affected."""

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        _acknowledge(alert, who, at)
        alert.note = note or alert.note
        _close(alert, AlertState.DISMISSED, who, at)

    return _apply_step(alert_id, AlertVerb.DISMISS, change, who=who, note=note, now=now)


def resolve_alert(
    alert_id: Any, *, who: Any, note: str = "", now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Close the alert as dealt with, without recording an intervention."""

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        _acknowledge(alert, who, at)
        alert.note = note or alert.note
        _close(alert, AlertState.RESOLVED, who, at)

    return _apply_step(alert_id, AlertVerb.RESOLVE, change, who=who, note=note, now=now)


def snooze_alert(
    alert_id: Any, *, who: Any, minutes: float = 10, now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Stop alerts about this student from interrupting for `minutes`.

    Help requests and critical alerts still interrupt. The alert stays open.
    """
    if not 0 < minutes <= SNOOZE_LIMIT_MINUTES:
        raise Invalid("minutes", f"must be more than 0 and at most {SNOOZE_LIMIT_MINUTES}, not {minutes}")

    def change(alert: TeacherDashboardAlert, at: dt.datetime) -> None:
        until = at + dt.timedelta(minutes=minutes)
        alert.snoozed_until, alert.snoozed_by = until, person(who)
        _snooze_pupil(alert, until)

    return _apply_step(alert_id, AlertVerb.SNOOZE, change, who=who, now=now)


def record_intervention(
    alert_id: Any, *, who: Any, kind: str, note: str = "", now: dt.datetime | None = None
) -> Intervention:
    """Record the help that a teacher gave, without changing the alert's state.

    The effect of the intervention is measured some minutes later.
    """
    _check_kind(kind, "kind")
    _check_note(note)
    now = now or timezone.now()
    found = get_alert(who, alert_id)
    with transaction.atomic():
        seq = take_seq(found.classroom_id)
        _lock_alert(found)  # This locks its event first, which a step in the same transaction will need.
        TeacherDashboardAlert.objects.filter(pk=found.pk).update(seq=seq, updated_at=now)
        kept = _add_intervention(found, who, now, kind=kind, note=note)
        hint_after_commit(found.classroom_id, seq)
    return kept


def undo(
    alert_id: Any, *, who: Any, of: Collection[dt.datetime] = (), now: dt.datetime | None = None
) -> TeacherDashboardAlert:
    """Undo the caller's last step on the alert, if it was taken in the last ten seconds.

    Otherwise withdraw the caller's "On my way". That has no time limit and works even after the signal has
    ended, until a person closes the alert or the caller records an intervention.

    If `of` is given, only a step that the caller took at one of those times is undone, and nothing happens if
    it is already undone. This makes the call idempotent.

    Raises `Conflict` if there is no step to undo, if it is too old, or if somebody else has acted since.
    """
    now = now or timezone.now()
    found = get_alert(who, alert_id)
    with transaction.atomic():
        seq = take_seq(found.classroom_id)
        alert = _lock_alert(found)
        steps = alert.steps.filter(undone_at__isnull=True).order_by("-at", "-id")
        step, me = steps.first(), getattr(person(who), "pk", None)
        requested = alert.steps.filter(actor=me, at__in=of).order_by("-at", "-id").first()
        if requested is not None and requested.undone_at is not None:
            return alert
        is_mine = step is not None and step.actor_id == me and (not of or step == requested)
        is_visit = is_mine and step.verb == AlertVerb.ON_MY_WAY
        is_still_going = is_visit and alert.closed_by_id is None and not _has_intervention_since(step)
        visit = steps.filter(verb=AlertVerb.ON_MY_WAY, actor=me, at=alert.helping_at).last()
        may_withdraw = visit is not None and (not of or visit == requested)
        if is_still_going or (is_mine and now - step.at <= UNDO_WITHIN + UNDO_GRACE):
            _restore_before(alert, step, seq)
        elif may_withdraw and alert.closed_by_id is None and not _has_intervention_since(visit):
            step = visit
            _withdraw_visit(alert, seq)
        elif is_mine:
            raise Conflict(
                f"Too late to undo: an action can only be undone within {UNDO_WITHIN.seconds} seconds."
            )
        else:
            raise Conflict(
                "Nothing to undo: you have not acted on this alert, or somebody else has acted since."
            )
        step.undone_at = now
        step.save(update_fields=["undone_at"])
        hint_after_commit(alert.classroom_id, seq)
    return alert


_STEPS = {
    AlertVerb.ON_MY_WAY: on_my_way,
    AlertVerb.DISMISS: dismiss_alert,
    AlertVerb.SNOOZE: snooze_alert,
    AlertVerb.RESOLVE: resolve_alert,
}


def take_tap(
    seen: Mapping[TeacherDashboardAlert, int], verb: AlertVerb, *, who: Any, category: str
) -> list[AlertStep]:
    """Apply a tap on a dashboard card to each of the card's alerts, and return the resulting steps.

    `seen` maps each alert to the `seq` it had when the card was rendered. If the caller has already taken
    this step since then, the tap is a duplicate: it changes nothing and returns the same steps, whatever has
    happened in between.
    """
    first = next(iter(seen))

    def step(alert_id: uuid.UUID) -> AlertStep | None:
        # One visit counts as one intervention, so the card's other alerts are only resolved.
        own = AlertVerb.RESOLVE if verb == AlertVerb.HELPED and alert_id != first.pk else verb
        left = AlertStep.objects.filter(
            alert=alert_id, actor=person(who), verb=own, undone_at=None, before__seq__gte=seqs[alert_id]
        )
        if not left.exists():
            take = partial(helped, category=category) if own == AlertVerb.HELPED else _STEPS[own]
            take(alert_id, who=who)
        return left.first()

    seqs = {alert.pk: seq for alert, seq in seen.items()}
    return [one for one in step_with_each(seen, step) if one is not None]


def step_with_each[T](alerts: Iterable[TeacherDashboardAlert], step: Callable[[uuid.UUID], T]) -> list[T]:
    """Call `step` for each alert in one transaction, with no other step in between, and return the results.

    An alert whose step raises `Conflict`, because it has closed or has nothing to undo, is skipped. If every
    step raises, the first `Conflict` is raised again.
    """
    taken, refusals, alerts = [], [], list(alerts)
    with transaction.atomic():
        _lock_events_of(alerts)
        for alert in alerts:
            try:
                taken.append(step(alert.pk))
            except Conflict as refusal:
                refusals.append(refusal)
    if not taken:
        raise refusals[0]
    return taken


def _lock_events_of(alerts: list[TeacherDashboardAlert]) -> None:
    """Lock the alerts' classrooms and then their events, each in id order.

    Detection workers lock in the same order. That prevents a deadlock with a worker that is ending these
    events on behalf of another of the student's classes.
    """
    for model, keys in (
        (Classroom, [one.classroom_id for one in alerts]),
        (FrustrationEvent, [one.event_id for one in alerts]),
    ):
        list(model.objects.select_for_update(no_key=True).filter(pk__in=keys).order_by("pk").values("pk"))


def expire_alerts(*, now: dt.datetime | None = None, limit: int = 500) -> int:
    """Expire up to `limit` stale alerts and return how many were closed.

    An alert is stale if its episode is over and it has not changed for an hour; a `recovered` alert is stale
    after ten minutes. A snoozed alert is never stale. An open episode that has not been updated for three
    hours, because detection lost its state, is first ended at the time of its last update.

    A help request is stale once it has run out. Detection normally closes it first, but cannot if a rebuild has
    missed the request, as when the student was out of the class at the time.
    """
    now = now or timezone.now()
    _end_lost_episodes(now)
    is_over = Q(event__isnull=True) | Q(event__ended_at__isnull=False) | Q(event__resolved_at__isnull=False)
    is_old_news = Q(alert_type="recovered") & _not_updated_for(RECOVERED_EXPIRES_AFTER, now)
    stale = TeacherDashboardAlert.objects.open().filter(
        is_old_news | _has_run_out(now) | (is_over & _not_updated_for(EXPIRE_AFTER, now)),
        Q(snoozed_until__isnull=True) | Q(snoozed_until__lt=now),
    )
    found = stale.order_by("classroom_id", "id").values_list("classroom_id", "pk")[:limit]
    return sum(_expire(classroom_id, alert_id, now) for classroom_id, alert_id in list(found))


def _has_run_out(now: dt.datetime) -> Q:
    """Match detection's help alerts that are older than their profile lets a request last, and `HELP_RUNS_OUT`."""
    is_old = Q(alert_type="help", event__revision__gt=0) & _not_updated_for(HELP_RUNS_OUT, now)
    scopes = set(TeacherDashboardAlert.objects.open().filter(is_old).values_list("classroom", "app_name"))
    found = Q(pk__in=())
    for (classroom_id, app_name), lifetime in help_lifetimes(scopes).items():
        found |= Q(classroom=classroom_id, app_name=app_name) & _not_updated_for(
            lifetime + RUN_OUT_GRACE, now
        )
    return is_old & found


def _not_updated_for(length: dt.timedelta, now: dt.datetime) -> Q:
    """Match rows last updated more than `length` ago, or that far ahead if the clock was set back."""
    return ~Q(updated_at__range=(now - length, now + length))


def _expire(classroom_id: uuid.UUID, alert_id: uuid.UUID, now: dt.datetime) -> int:
    """Expire one alert unless it has changed since it was selected. Return 1 if it was closed, else 0."""
    # If the clock is years behind, a `closed_at` of `now` would get the alert deleted as old.
    closed_at = Greatest(F("updated_at"), now)
    with transaction.atomic():
        seq = take_seq(classroom_id)
        changed = (
            TeacherDashboardAlert.objects.open()
            .filter(_not_updated_for(RECOVERED_EXPIRES_AFTER, now), pk=alert_id)
            .update(state=AlertState.EXPIRED, closed_at=closed_at, closed_by=None, seq=seq, updated_at=now)
        )
        hint_after_commit(classroom_id, seq)
    return changed


def _end_lost_episodes(now: dt.datetime) -> None:
    FrustrationEvent.objects.open().exclude(revision=0).filter(_not_updated_for(LOST_AFTER, now)).update(
        ended_at=Greatest(F("detected_at"), F("updated_at")), updated_at=now
    )


# ---------------------------------------------------------------- one step


def _apply_step(
    alert_id: Any,
    verb: AlertVerb,
    change: Callable[[TeacherDashboardAlert, dt.datetime], None],
    *,
    who: Any,
    note: str = "",
    now: dt.datetime | None = None,
    closed: bool = False,
    intervention: dict[str, str] | None = None,
) -> TeacherDashboardAlert:
    """Apply `change` to the alert, record it as an `AlertStep`, take a new `seq` and push the update.

    A repeat of the last step returns the alert unchanged. A step on a closed alert raises `Conflict`, unless
    `closed` allows it.
    """
    _check_note(note)
    now = now or timezone.now()
    found = get_alert(who, alert_id)
    with transaction.atomic():
        seq = take_seq(found.classroom_id)
        alert = _lock_alert(found)
        if _is_repeat(alert, verb, who, note):
            return alert
        if not alert.is_open and not closed:
            raise Conflict(
                f"The alert was already {alert.state} at {timezone.localtime(alert.closed_at):%H:%M %Z}."
            )
        before = {name: _to_json_value(getattr(alert, name)) for name in (*_RESTORED, "seq")}
        change(alert, now)
        alert.seq = seq
        alert.save()
        if intervention is not None:
            kept = _add_intervention(alert, who, now, **intervention)
            before["intervention"] = str(kept.pk)
        AlertStep.objects.create(alert=alert, actor=person(who), verb=verb, at=now, before=before)
        hint_after_commit(alert.classroom_id, seq)
        if verb in CLOSING or verb == AlertVerb.SNOOZE:
            _expire_recoveries_before(alert, now)
    return alert


def _expire_recoveries_before(alert: TeacherDashboardAlert, now: dt.datetime) -> None:
    """Expire the student's *Back on track* if `alert` is a relapse, or it would take the place of that card."""
    if alert.student_id is None or alert.alert_type in HELP_TYPES or alert.severity == AlertSeverity.INFO:
        return
    outdated = TeacherDashboardAlert.objects.open().filter(
        classroom=alert.classroom_id,
        student=alert.student_id,
        alert_type="recovered",
        first_seq__lt=alert.first_seq,
    )
    for recovery in outdated.select_for_update(no_key=True):
        recovery.state, recovery.closed_at = AlertState.EXPIRED, now
        recovery.seq = take_seq(alert.classroom_id)
        recovery.save()
        hint_after_commit(alert.classroom_id, recovery.seq)


def _add_intervention(
    alert: TeacherDashboardAlert, who: Any, at: dt.datetime, *, kind: str, note: str
) -> Intervention:
    return Intervention.objects.create(
        alert_id=alert.pk,
        classroom_id=alert.classroom_id,
        student_id=alert.student_id,
        teacher=person(who),
        kind=kind,
        note=note,
        at=at,
    )


def complete_interventions() -> int:
    """Copy the class and student to interventions that an older version stored without them. Return how many."""
    alert = TeacherDashboardAlert.objects.filter(pk=OuterRef("alert"))
    return Intervention.objects.filter(classroom_id=None).update(
        classroom_id=alert.values("classroom"), student_id=alert.values("student")
    )


def _lock_alert(found: TeacherDashboardAlert) -> TeacherDashboardAlert:
    """Lock the alert and read it again. Raises `NotFound` if it was erased after it was looked up.

    Its event is locked first, because retention holds an event while it unlinks the event's alerts.
    """
    list(FrustrationEvent.objects.select_for_update(no_key=True).filter(pk=found.event_id).values("pk"))
    alert = TeacherDashboardAlert.objects.select_for_update(no_key=True).filter(pk=found.pk).first()
    if alert is None:
        raise NotFound
    return alert


def _is_repeat(alert: TeacherDashboardAlert, verb: AlertVerb, who: Any, note: str) -> bool:
    """Return whether this step repeats the last one, as it does when a tap is sent twice.

    If the alert is `new` again, it was reopened after the last step, so this one is not a repeat.
    """
    if verb == AlertVerb.ON_MY_WAY and alert.is_open:
        # Check the state rather than the last step, because a visit can be withdrawn while later steps
        # remain.
        return alert.state == AlertState.HELPING
    last = alert.steps.filter(undone_at__isnull=True).order_by("-at", "-id").first()
    if last is None or last.verb != verb or verb == AlertVerb.SNOOZE or alert.state == AlertState.NEW:
        return False
    if (note and note != alert.note) or (verb == AlertVerb.HELPED and _has_closed_again(alert, last)):
        return False
    if last.actor_id != getattr(person(who), "pk", None):
        # The same action by a co-teacher counts as a repeat, except that two teachers who helped made two
        # visits, and that nobody is on the way to a closed alert.
        return verb == AlertVerb.ACKNOWLEDGE or (
            verb in (AlertVerb.DISMISS, AlertVerb.RESOLVE) and not alert.is_open
        )
    return True


def _has_closed_again(alert: TeacherDashboardAlert, step: AlertStep) -> bool:
    """Return whether the alert was reopened after `step` left it closed, and has closed again since."""
    return alert.closed_at != (_from_json_value("closed_at", step.before["closed_at"]) or step.at)


def _acknowledge(alert: TeacherDashboardAlert, who: Any, at: dt.datetime) -> None:
    """Record the first acknowledgement on the alert and on its event."""
    if alert.acknowledged_at is None:
        alert.acknowledged_at, alert.acknowledged_by = at, person(who)
    if alert.state == AlertState.NEW:
        alert.state = AlertState.ACKNOWLEDGED
    if alert.event_id is not None:
        FrustrationEvent.objects.filter(pk=alert.event_id, acknowledged_at__isnull=True).update(
            acknowledged_at=at, acknowledged_by=person(who), updated_at=at
        )


def _close(alert: TeacherDashboardAlert, state: AlertState, who: Any, at: dt.datetime) -> None:
    alert.state, alert.closed_at, alert.closed_by = state, at, person(who)


def _snooze_pupil(alert: TeacherDashboardAlert, until: dt.datetime | None) -> None:
    if alert.student_id is not None:
        Enrollment.objects.current().filter(
            classroom_id=alert.classroom_id, student_id=alert.student_id
        ).update(snoozed_until=until)


def _restore_before(alert: TeacherDashboardAlert, step: AlertStep, seq: int) -> None:
    """Restore the alert to what it was before `step`.

    What detection has done since then is kept: an alert that it closed stays closed, and one that it reopened
    stays `new`.
    """
    kept: Collection[str] = ()
    if alert.state == AlertState.NEW:
        kept = {*_CLOSING_FIELDS, "helping_at", "helping_by_id"}
    elif not alert.is_open and step.verb not in CLOSING:
        kept = _CLOSING_FIELDS
    for name in _RESTORED:
        if name not in kept:
            setattr(alert, name, _from_json_value(name, step.before[name]))
    if alert.is_open and alert.how_it_ended is not None:
        # The signal ended while the alert was closed, so detection will not close it again. Close it here.
        alert.state, alert.closed_at, alert.closed_by = alert.how_it_ended, step.at, None
    alert.seq = seq
    alert.save()
    if alert.acknowledged_at is None:
        # The step may have acknowledged the event too. Somebody who has resolved the event has seen it anyway.
        FrustrationEvent.objects.filter(pk=alert.event_id, acknowledged_at=step.at, resolved_by=None).update(
            acknowledged_at=None, acknowledged_by=None, updated_at=alert.updated_at
        )
    if step.verb == AlertVerb.SNOOZE:
        # The student may still be snoozed through an earlier snooze of another alert.
        others = AlertStep.objects.filter(
            alert__classroom=alert.classroom_id,
            alert__student=alert.student_id,
            verb=step.verb,
            undone_at=None,
        ).exclude(pk=step.pk)
        _snooze_pupil(alert, others.order_by("at").values_list("alert__snoozed_until", flat=True).last())
    if "intervention" in step.before:
        Intervention.objects.filter(pk=uuid.UUID(step.before["intervention"]), alert=alert).delete()


def _has_intervention_since(visit: AlertStep) -> bool:
    """Return whether the teacher has recorded an intervention since the "On my way" step `visit`.

    The alert's `closed_by` cannot show this, because help that is recorded after the signal has ended does
    not close the alert.
    """
    return visit.alert.interventions.filter(teacher=visit.actor_id, at__gte=visit.at).exists()


def _withdraw_visit(alert: TeacherDashboardAlert, seq: int) -> None:
    """Withdraw "On my way" while keeping the steps taken since.

    Their saved states are rewritten, so that undoing one of them does not bring the visit back.
    """
    for later in alert.steps.filter(before__helping_at=_to_json_value(alert.helping_at)):
        later.before |= {"helping_at": None, "helping_by_id": None}
        if later.before["state"] == AlertState.HELPING:
            later.before["state"] = AlertState.ACKNOWLEDGED
        later.save(update_fields=["before"])
    if alert.is_open:
        alert.state = AlertState.ACKNOWLEDGED
    alert.helping_at, alert.helping_by, alert.seq = None, None, seq
    alert.save()


def _to_json_value(value: Any) -> Any:
    return value.isoformat() if isinstance(value, dt.datetime) else value


def _from_json_value(name: str, value: Any) -> Any:
    is_time = name.endswith(("_at", "_until"))
    return dt.datetime.fromisoformat(value) if is_time and value is not None else value


def _check_kind(kind: str, field: str) -> None:
    if not isinstance(kind, str) or not KIND_PATTERN.fullmatch(kind):
        raise Invalid(field, "must be 1 to 50 characters from a-z, 0-9, _ and -")


def _check_note(note: str) -> None:
    if not isinstance(note, str) or len(note) > NOTE_LIMIT or "\0" in note:
        raise Invalid("note", f"must be text of at most {NOTE_LIMIT} characters, without NUL")
