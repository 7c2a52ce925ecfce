"""Persistence of detection's decisions as events and numbered alerts, for many classrooms in one transaction.

Writing is idempotent, because a worker that takes over repeats the decisions made around the time its
predecessor stopped. An episode has one event and one alert, whose ids are derived from the episode's. The
event's `revision` records which decisions have been written.

Teachers' actions are respected. A dismissed alert stays dismissed for the rest of its episode. A resolved
alert is reopened if the episode is still going on five minutes later, or if the student asks for help again.

After a takeover, the past may be replayed under a changed policy and yield different episodes. `reconcile` then
reconciles the stored rows with the new state, through `Lost`, `Held` and `HeldCard` decisions.
"""

from __future__ import annotations

import datetime as dt
import logging
import uuid
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from django.db import DataError, IntegrityError, connection, transaction
from msgspec.structs import replace
from prometheus_client import Counter, Histogram

from gaia_site.database.compiled import Parameter, compiled_once
from usability.detection.classroom import (
    AppHealth,
    ClassroomState,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
    Recovered,
    open_episodes,
)
from usability.detection.detectors.asked_for_help import AskedForHelp
from usability.detection.engine import ABSENCE
from usability.detection.kinds import ALERT_SEVERITY, AlertSeverity, SignalFamily
from usability.detection.words import say
from usability.kinds import AlertState
from usability.models import Enrollment, FrustrationEvent, HelpRequest, TeacherDashboardAlert
from usability.policies import REOPEN_AFTER, from_ms, to_ms
from usability.push import hint_after_commit
from usability.querysets import moment_of
from usability.services.numbering import take_seqs_of_free
from usability.worker.decided_rows import DecidedRows

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from django.db.models import QuerySet

    from usability.detection.class_stuck import ClassCard
    from usability.detection.episodes import Episode
    from usability.detection.signals import Reason

log = logging.getLogger("gaia.detection")

LOST = "lost"  # the `closed_by` value written for a `Lost` decision
RETRACTED = say("taken_back", "Taken back: what the pupil did meanwhile arrived late")
NAMESPACE = uuid.UUID("6f6d7c5e-64d5-4a3e-8f5b-5f0f3b6b7d11")
# The version of name-based UUIDs. Only alerts raised by detection have one. Those created by apps or people
# have version 7.
NAMED_VERSION = 5
# Keys of an alert's details that do not come from its episode, and must survive an update.
_KEPT_DETAILS = ("delay_s", "asked_again_at", "interrupted_at", "held_back_before", "closed_before")
HISTORY_KEPT = 20  # how many entries an alert keeps in `held_back_before`, and in `closed_before`

DECISIONS = Counter("gaia_detection_decisions_total", "Decisions of detection that were written", ["kind"])
REFUSED = Counter("gaia_detection_refused_total", "Decisions dropped because PostgreSQL rejected them")
DELAY = Histogram(
    "gaia_detection_delay_seconds",
    "Time from when an alert was due until it was written",
    buckets=(0.1, 0.25, 0.5, 0.75, 1, 1.25, 1.5, 2, 3, 5, 10, 30),
)


@dataclass(frozen=True, slots=True)
class Lost:
    """A decision to close what is stored as ongoing but is missing from the classroom's state.

    `event_id` is None for a class-wide card, which has no event.
    """

    alert_id: uuid.UUID
    event_id: uuid.UUID | None


class Held(EpisodeUpdated, frozen=True):
    """A decision to rewrite an episode that is open in the state at `clock_ms`, but whose stored rows disagree."""

    clock_ms: int


class HeldCard(ClassStuckOpened, frozen=True):
    """A decision to show a class-wide card that is open in the state at `clock_ms`, but is not stored as open."""

    clock_ms: int


EpisodeDecision = EpisodeOpened | EpisodeUpdated | EpisodeEscalated
ClassDecision = ClassStuckOpened | ClassStuckUpdated
# What can be written: `Lost`, and every decision of the fold except `LeftOut`, which the worker only reports.
AlertDecision = EpisodeDecision | EpisodeClosed | Recovered | ClassDecision | ClassStuckClosed | Lost
WritableDecision = AlertDecision | AppHealth
Numbered = tuple[uuid.UUID, int, WritableDecision]
"""A decision, with its classroom and its sequence number in that classroom."""


def write(decided: Mapping[uuid.UUID, Sequence[WritableDecision]], *, now: dt.datetime) -> set[uuid.UUID]:
    """Write each classroom's decisions in order, and return the classrooms that were written.

    Must be called inside a transaction. Hints about urgent changes are sent after the commit.

    A classroom is skipped, without waiting, if it no longer exists or another transaction (such as a roster
    import) has locked its row. For a student who has left the class or was erased, only the end of an episode
    is written. A decision that PostgreSQL rejects is dropped, except that a concurrent delete of a referenced
    row fails the commit instead.
    """
    assert connection.in_atomic_block, "decisions are written within the transaction that checks the owner"
    first_seqs = take_seqs_of_free(
        {classroom_id: len(decisions_of_class) for classroom_id, decisions_of_class in decided.items()}
    )
    numbered = [
        (classroom_id, seq, decision)
        for classroom_id, first_seq in first_seqs.items()
        for seq, decision in enumerate(decided[classroom_id], start=first_seq)
    ]
    for *_, decision in _write_storable(numbered, now):
        DECISIONS.labels(type(decision).__name__).inc()
    return set(first_seqs)


def reconcile(states: Mapping[uuid.UUID, ClassroomState]) -> dict[uuid.UUID, list[WritableDecision]]:
    """Return the decisions that reconcile each classroom's stored alerts with its state, which has just caught up.

    The two differ if the past was replayed under a different policy. Help requests are left alone, and so are
    alerts created after the state's clock, by a worker whose clock was ahead.
    """
    alerts = TeacherDashboardAlert.objects.exclude(
        alert_type__in=(SignalFamily.HELP, "recovered")
    ).values_list("classroom_id", "pk", "event_id", "event__revision", "created_at")
    open_events = FrustrationEvent.objects.open().filter(classroom__in=states)
    rows = alerts.open().filter(classroom__in=states).union(alerts.filter(event__in=open_events))
    unstored = {classroom_id: _open_in_state(state) for classroom_id, state in states.items()}
    lost: dict[uuid.UUID, list[Lost]] = {classroom_id: [] for classroom_id in states}
    for classroom_id, alert_id, event_id, revision, created_at in rows:
        decision = unstored[classroom_id].pop(alert_id, None)
        if isinstance(decision, Held) and (revision or 0) > decision.episode.revision:
            # Otherwise its next revisions would be taken as already written.
            unstored[classroom_id][alert_id] = decision
        is_before_clock = created_at <= from_ms(states[classroom_id].clock_ms)
        if decision is None and is_before_clock and alert_id.version == NAMED_VERSION:
            lost[classroom_id].append(Lost(alert_id, event_id))
    # Missing episodes go first, because a new event only inherits a dismissal from an event that is still
    # open.
    return {classroom_id: [*unstored[classroom_id].values(), *lost[classroom_id]] for classroom_id in states}


def _open_in_state(state: ClassroomState) -> dict[uuid.UUID, AlertDecision]:
    """Return the state's open episodes and class-wide cards by alert id, as decisions that do not interrupt.

    The time to interrupt the teacher about them has passed.
    """
    decisions: list[AlertDecision] = [
        Held(
            episode, ALERT_SEVERITY[episode.severity], interrupts=False, held_back="", clock_ms=state.clock_ms
        )
        for episode in open_episodes(state)
        if episode.family not in (SignalFamily.HELP, SignalFamily.REFERENCE)
    ]
    decisions += [
        HeldCard(card, interrupts=False, held_back="", clock_ms=state.clock_ms)
        for card in state.cards.values()
    ]
    return {_alert_id(decision): decision for decision in decisions}


def _write_storable(numbered: list[Numbered], now: dt.datetime) -> list[Numbered]:
    """Write the decisions and return those that changed something, bisecting to isolate any that PostgreSQL rejects.

    A single rejected decision is retried once before it is dropped, because it may have raced with another
    writer that opened an event of the same kind.
    """
    for _ in range(2 if len(numbered) == 1 else 1):
        try:
            with transaction.atomic():
                return _write_batch(numbered, now)
        except (IntegrityError, DataError) as error:
            error_type = type(error.__cause__).__name__  # only the type, because the message quotes the row
    if half := len(numbered) // 2:
        return _write_storable(numbered[:half], now) + _write_storable(numbered[half:], now)
    REFUSED.inc()
    log.error("decision_refused", extra={"classroom": str(numbered[0][0]), "error": error_type})
    return []


def _write_batch(numbered: list[Numbered], now: dt.datetime) -> list[Numbered]:
    decisions = [decision for *_, decision in numbered]
    enrollments = _enrollments_of(decisions)
    rows = DecidedRows(
        episodes=[
            decision.episode
            for decision in decisions
            if isinstance(decision, EpisodeDecision | EpisodeClosed)
        ],
        events=[
            decision.event_id for decision in decisions if isinstance(decision, Lost) and decision.event_id
        ],
        alerts={_alert_id(decision) for decision in decisions if not isinstance(decision, AppHealth)},
    )
    written = [
        (classroom_id, seq, decision)
        for classroom_id, seq, decision in numbered
        if _may_be_written(decision, classroom_id, enrollments)
        and _write_one(rows, classroom_id, _without_unenrolled(enrollments, classroom_id, decision), seq, now)
    ]
    rows.store()
    # A change of wording alone gets no hint and waits for the sockets' next poll. While a class is stuck,
    # every answer causes one.
    for classroom_id, seq in rows.urgent_seqs().items():
        hint_after_commit(classroom_id, seq)
    return written


def alert_id_of(episode_id: str) -> uuid.UUID:
    """Return the id of an episode's alert."""
    return uuid.uuid5(NAMESPACE, episode_id)


def _alert_id(decision: AlertDecision) -> uuid.UUID:
    if isinstance(decision, Lost):
        return decision.alert_id
    if isinstance(decision, EpisodeDecision | EpisodeClosed):
        return alert_id_of(decision.episode.id)
    if isinstance(decision, Recovered):
        return uuid.uuid5(NAMESPACE, f"{decision.student_id}\n{decision.app_name}\n{decision.at_ms}")
    return uuid.UUID(decision.card.id)


def _student_of(decision: WritableDecision) -> str | None:
    """Return the student that the decision is about, or None if it is not about one student."""
    if isinstance(decision, EpisodeDecision | EpisodeClosed):
        return decision.episode.student_id
    return decision.student_id if isinstance(decision, Recovered | AppHealth) else None


def _enrollments_of(decisions: Sequence[WritableDecision]) -> set[tuple[uuid.UUID, str]]:
    """Return the current (classroom, student) enrollments of the students that the decisions are about."""
    wanted = {student_id for decision in decisions if (student_id := _student_of(decision)) is not None}
    wanted.update(*(decision.card.students for decision in decisions if isinstance(decision, ClassDecision)))
    return set(_current_enrollments(student_ids=list(wanted)))


@compiled_once
def _current_enrollments(*, student_ids: Parameter) -> QuerySet[Enrollment]:
    enrollments = Enrollment.objects.current().filter(student_id__in=student_ids.as_texts())
    return enrollments.order_by().values_list("classroom", "student")


def _may_be_written(
    decision: WritableDecision, classroom_id: uuid.UUID, enrollments: set[tuple[uuid.UUID, str]]
) -> bool:
    """Return whether the decision may be written: its student, if any, is still enrolled, or it ends an episode.

    A worker remembers a student for two hours, and would otherwise report one who has moved or was erased as
    idle.
    """
    student_id = _student_of(decision)
    return (
        student_id is None or isinstance(decision, EpisodeClosed) or (classroom_id, student_id) in enrollments
    )


def _without_unenrolled(
    enrollments: set[tuple[uuid.UUID, str]], classroom_id: uuid.UUID, decision: WritableDecision
) -> WritableDecision:
    """Keep only enrolled students on a class-wide card, so that it cannot bring back one who was just erased."""
    if not isinstance(decision, ClassDecision):
        return decision
    students = tuple(
        student_id for student_id in decision.card.students if (classroom_id, student_id) in enrollments
    )
    return replace(decision, card=replace(decision.card, students=students))


def _write_one(
    rows: DecidedRows, classroom_id: uuid.UUID, decision: WritableDecision, seq: int, now: dt.datetime
) -> bool:
    match decision:
        case EpisodeOpened() | EpisodeUpdated() | EpisodeEscalated():
            return _write_episode(rows, classroom_id, decision, seq, now)
        case EpisodeClosed(episode):
            return _close_episode(rows, episode, seq, now)
        case Recovered():
            return _write_recovery(rows, classroom_id, decision, seq, now)
        case HeldCard() if _alert_id(decision) in rows.alerts:
            return _resume_card(rows, decision, seq)
        case ClassStuckOpened(card, interrupts, held_back):
            return _open_card(rows, card, seq, now, interrupts=interrupts, held_back=held_back)
        case ClassStuckUpdated():
            return _update_card(rows, decision, seq, now)
        case ClassStuckClosed(card, _):
            return _close_alert(rows, uuid.UUID(card.id), seq, now, {"closed_by": "evidence"})
        case Lost():
            return _end_lost(rows, decision, seq, now)
        case AppHealth():
            # This concerns the app, not a student, and ingest already counts it by item and hour.
            return False


# ---------------------------------------------------------------- episodes


def _write_episode(
    rows: DecidedRows, classroom_id: uuid.UUID, decision: EpisodeDecision, seq: int, now: dt.datetime
) -> bool:
    episode = decision.episode
    event = rows.events.get(uuid.UUID(episode.id))
    if event is not None and event.details.get("closed_by") == LOST and not rows.displaced_by(event):
        # The episode was not really lost: the new policy only held it back for longer. Its revisions count
        # from the start again. If another event has taken its place, only `_resume_event` may end that one.
        event.ended_at, event.revision = None, 0
        rows.open_event(event)
    closed = (
        _resume_event(rows, event, decision) if event is not None and isinstance(decision, Held) else None
    )
    if event is not None and (_is_over(rows, episode, event) or _is_written(episode, event)):
        return False
    details = details_of(decision)
    if event is None:
        event = _new_event(classroom_id, episode)
        closed = _closed_alert_of(event, rows.displaced_by(event), AlertState.DISMISSED)
        rows.open_event(event)
    else:
        # Only one event of a kind may be open, so this one waits until the other classroom's has ended.
        if _has_come_back(rows, episode, event) and not rows.displaced_by(event):
            event.ended_at = None
            rows.open_event(event)
        event.severity, event.details, event.revision = str(episode.severity), details, episode.revision
        rows.put_event(event)
    if episode.family != SignalFamily.REFERENCE:
        _write_alert(rows, classroom_id, event, decision, dict(details), seq, now)
    if closed is not None:
        _close_like(rows.alerts[_alert_id(decision)], closed)
    return True


def _is_over(rows: DecidedRows, episode: Episode, event: FrustrationEvent) -> bool:
    """Return whether the event has ended, and the episode's changes must no longer reach its alert.

    An event in the student's other classroom may have ended this one. A repeated help request must get through
    even so, and so must a struggle that goes on here after the student has come back.
    """
    if event.ended_at is None or episode.family == SignalFamily.HELP:
        return False
    return not _has_come_back(rows, episode, event)


def _has_come_back(rows: DecidedRows, episode: Episode, event: FrustrationEvent) -> bool:
    """Return whether the episode has new evidence since an event in another classroom ended `event`."""
    alert = rows.alerts.get(alert_id_of(episode.id))
    if event.ended_at is None or alert is None or alert.how_it_ended is not None:
        return False
    return any(moment_of(uuid.UUID(one)) > event.ended_at for one in _observation_ids(episode))


def _is_written(episode: Episode, event: FrustrationEvent) -> bool:
    """Return whether the event already has this revision of the episode, and some event its newest help request.

    The revision is not enough: a previous worker may have counted further, and `reconcile` leaves help alone.
    """
    if event.revision < episode.revision:
        return False
    newest = max(_request_ids(episode), default="")  # ids sort by receipt time
    if newest <= max(event.details.get("observations", ()), default=""):
        return True
    return FrustrationEvent.objects.filter(
        student_id=event.student_id,
        classroom_id=event.classroom_id,
        event_type=SignalFamily.HELP,
        details__contains={"observations": [newest]},
    ).exists()


def _resume_event(rows: DecidedRows, event: FrustrationEvent, decision: Held) -> TeacherDashboardAlert | None:
    """Resume an event that ended, or reached a higher revision, under a different policy.

    If this displaces a later event whose alert was dismissed or resolved, return that alert.
    """
    if event.ended_at is None and event.revision > decision.episode.revision:
        event.revision = 0
    alert = rows.alerts.get(_alert_id(decision))
    if alert is None or alert.details.get("closed_by") not in ("evidence", LOST):
        return None
    if alert.closed_at > from_ms(decision.clock_ms) or _is_open_in_other_class(event):
        return None
    if event.resolved_by_id is None:
        event.resolved_at = None
    event.ended_at, event.revision = None, 0
    closed = _closed_alert_of(event, rows.displaced_by(event), AlertState.DISMISSED, AlertState.RESOLVED)
    rows.open_event(event)
    return closed


def _is_open_in_other_class(event: FrustrationEvent) -> bool:
    """Return whether another of the student's classrooms has an open event of the same app and family."""
    same_kind = FrustrationEvent.objects.open().filter(
        student_id=event.student_id, app_name=event.app_name, event_type=event.event_type
    )
    return same_kind.exclude(classroom=event.classroom_id).exists()


def _closed_alert_of(
    event: FrustrationEvent, displaced: FrustrationEvent | None, *states: AlertState
) -> TeacherDashboardAlert | None:
    """Return the alert of the `displaced` event, if it is about the same struggle and in one of `states`.

    One struggle can have two events, because a different policy gives it a different onset and so a different
    id.
    """
    if (
        displaced is None
        or displaced.classroom_id != event.classroom_id
        or event.event_type == SignalFamily.HELP
    ):
        return None
    # An alert that was last updated before this event began is about a different struggle.
    return TeacherDashboardAlert.objects.filter(
        pk=alert_id_of(str(displaced.pk)), state__in=states, updated_at__gte=event.detected_at
    ).first()


def _close_like(alert: TeacherDashboardAlert, other: TeacherDashboardAlert) -> None:
    """Close `alert` in the same way as `other`, an alert about the same struggle.

    A dismissed alert stays dismissed.
    """
    if alert.state != AlertState.DISMISSED:
        alert.state, alert.closed_by_id = other.state, other.closed_by_id
        alert.closed_at = max(alert.created_at, other.closed_at)
    alert.is_interrupting = False


def _new_event(classroom_id: uuid.UUID, episode: Episode) -> FrustrationEvent:
    headline = min(
        episode.findings, key=lambda finding: (not finding.is_raised, finding.since_ms), default=None
    )
    return FrustrationEvent(
        id=uuid.UUID(episode.id),
        student_id=episode.student_id,
        classroom_id=classroom_id,
        app_name=episode.app_name,
        event_type=str(episode.family),
        severity=str(episode.severity),
        details=episode_details(episode),
        detected_at=from_ms(episode.onset_ms),
        revision=episode.revision,
        detector=headline.detector[:50] if headline else "",
        params_version=str(episode.profile_version),
    )


def _write_alert(
    rows: DecidedRows,
    classroom_id: uuid.UUID,
    event: FrustrationEvent,
    decision: EpisodeDecision,
    details: dict[str, Any],
    seq: int,
    now: dt.datetime,
) -> None:
    episode = decision.episode
    alert = rows.alerts.get(_alert_id(decision))
    if alert is None:
        details["delay_s"] = _delay_s(decision, now)
        transaction.on_commit(partial(DELAY.observe, details["delay_s"]))
        alert = TeacherDashboardAlert(
            id=alert_id_of(episode.id),
            classroom_id=classroom_id,
            student_id=episode.student_id,
            event=event,
            app_name=episode.app_name,
            alert_type=str(episode.family),
            severity=str(decision.alert),
            details=details,
            seq=seq,
            first_seq=seq,
            is_interrupting=decision.interrupts,
            detected_at=event.detected_at,
            created_at=now,
        )
    else:
        was_closed_by_detection = alert.state == alert.how_it_ended and alert.closed_by_id is None
        is_resumed = was_closed_by_detection and episode.family != SignalFamily.HELP
        # Restore the alert's previous state, unless a teacher recorded help while it was closed. That teacher
        # is no longer on the way, so the alert reopens as new.
        if is_resumed and not alert.interventions.filter(at__gte=alert.closed_at).exists():
            alert.state, alert.closed_at = _state_while_open(alert), None
        elif is_resumed or _should_reopen(alert, decision, now):
            # The earlier requests have been answered. Only the new one is open.
            rows.store_requests()
            HelpRequest.objects.filter(alert=alert, done_at=None).update(done_at=now)
            if not was_closed_by_detection:
                _keep_closing(alert, now)
            _reopen(alert)
            if episode.family == SignalFamily.HELP:
                # It waits again from now, behind students who have not had a turn.
                alert.details["asked_again_at"] = _format_time(episode.changed_ms)
        _keep_held_back(alert, decision, now)
        details |= {key: alert.details[key] for key in _KEPT_DETAILS if key in alert.details}
        alert.details, alert.severity, alert.seq = details, str(decision.alert), seq
        if decision.interrupts:
            _interrupt(alert, now)
    rows.put_alert(alert)
    if episode.family == SignalFamily.HELP:
        rows.put_requests(alert, details["observations"])


def _keep_held_back(alert: TeacherDashboardAlert, decision: EpisodeDecision, now: dt.datetime) -> None:
    """Record why the alert has not interrupted so far, if that changes now."""
    reason = alert.details.get("held_back")
    if reason and reason != decision.held_back and not alert.is_interrupting:
        _add_to_history(alert, "held_back_before", {"held_back": reason}, until=now)


def _keep_closing(alert: TeacherDashboardAlert, now: dt.datetime) -> None:
    """Record how and when the alert was closed, because it reopens now."""
    closing = {"state": str(alert.state), "since": _format_time(to_ms(alert.closed_at))}
    _add_to_history(alert, "closed_before", closing, until=now)


def _add_to_history(
    alert: TeacherDashboardAlert, key: str, entry: dict[str, str], *, until: dt.datetime
) -> None:
    """Append what was true of the alert to a list in its details. Explanations of the past read it."""
    ended = entry | {"until": _format_time(to_ms(until))}
    alert.details[key] = [*alert.details.get(key, ()), ended][-HISTORY_KEPT:]


def _state_while_open(alert: TeacherDashboardAlert) -> AlertState:
    if alert.helping_at is not None:
        return AlertState.HELPING
    return AlertState.NEW if alert.acknowledged_at is None else AlertState.ACKNOWLEDGED


def _should_reopen(alert: TeacherDashboardAlert, decision: EpisodeDecision, now: dt.datetime) -> bool:
    """Return whether a closed alert should reopen. This goes by event time, as the worker may be catching up."""
    if alert.is_open:
        return False
    if decision.episode.family == SignalFamily.HELP:
        new = _request_ids(decision.episode).difference(alert.details.get("observations", ()))
        return not all(_is_answered(request, alert, now) for request in new)
    return _outlasts_help(alert, decision.episode.changed_ms)


def _is_answered(request: str, alert: TeacherDashboardAlert, now: dt.datetime) -> bool:
    """Return whether a person closed the alert after the request was received.

    If the clocks disagree (`closed_at` is in the future), the request counts as unanswered.
    """
    return alert.closed_by_id is not None and moment_of(uuid.UUID(request)) < alert.closed_at <= now


def _outlasts_help(alert: TeacherDashboardAlert, changed_ms: int) -> bool:
    return alert.state == AlertState.RESOLVED and from_ms(changed_ms) - alert.closed_at >= REOPEN_AFTER


def _reopen(alert: TeacherDashboardAlert) -> None:
    alert.state, alert.closed_at, alert.closed_by = AlertState.NEW, None, None
    alert.helping_at, alert.helping_by = None, None


def _interrupt(alert: TeacherDashboardAlert, now: dt.datetime) -> None:
    """Make an alert that was only listed interrupt the teacher, unless it is dismissed.

    The check is needed here because the fold learns of a dismissal up to a second late.
    """
    if not alert.is_interrupting and alert.state != AlertState.DISMISSED:
        alert.is_interrupting = True
        alert.details = alert.details | {"interrupted_at": _format_time(to_ms(now))}


def _close_episode(rows: DecidedRows, episode: Episode, seq: int, now: dt.datetime) -> bool:
    event = rows.events.get(uuid.UUID(episode.id))
    if event is None:
        return False
    ending = _closing_details(episode)
    # An event in the student's other classroom may already have ended this event. Its alert must still be
    # closed here. If the student came back, the episode has lasted until now.
    has_lasted = event.ended_at is None or _has_come_back(rows, episode, event)
    if has_lasted:
        _end_event(event, episode, ending)
        rows.put_event(event)
    return _close_alert(rows, alert_id_of(episode.id), seq, now, ending) or has_lasted


def _closing_details(episode: Episode) -> dict[str, Any]:
    """Return the details to add when an episode ends.

    An absence that turns out to have ended before it was reported was only a network delay, and is retracted.
    """
    ended_before_opening = (episode.closed_ms or episode.changed_ms) < episode.opened_ms
    if episode.family in ABSENCE and episode.closed_by == "evidence" and ended_before_opening:
        return {"closed_by": "late", **_reason_details(RETRACTED), "evidence": "", "severity": "low"}
    return {"closed_by": episode.closed_by}


def _end_event(event: FrustrationEvent, episode: Episode, ending: dict[str, Any]) -> None:
    ended_at = max(event.detected_at, from_ms(episode.closed_ms or episode.changed_ms))
    event.ended_at, event.revision = ended_at, episode.revision
    event.details, event.severity = event.details | ending, ending.get("severity", event.severity)
    # An episode that ends on evidence counts as resolved too, with `resolved_by` left empty.
    event.resolved_at = event.resolved_at or ended_at


def _end_lost(rows: DecidedRows, lost: Lost, seq: int, now: dt.datetime) -> bool:
    """Close a lost alert, and end its event as of the event's last update."""
    ending = {"closed_by": LOST}
    event = rows.events.get(lost.event_id)
    if event is not None and event.ended_at is None:
        event.ended_at = max(event.detected_at, min(event.updated_at, now))
        event.details = event.details | ending
        rows.put_event(event)
    return _close_alert(rows, lost.alert_id, seq, now, ending)


def _close_alert(
    rows: DecidedRows, alert_id: uuid.UUID, seq: int, now: dt.datetime, ending: dict[str, Any]
) -> bool:
    """Record the end of an alert's signal, and close the alert if it is open. Return whether it changed.

    An alert that a person has closed keeps its state, but still records the end so that an undo does not
    reopen it.
    """
    alert = rows.alerts.get(alert_id)
    if alert is None or alert.how_it_ended is not None:
        return False
    alert.details, alert.seq = alert.details | ending, seq
    if alert.is_open:
        alert.state, alert.closed_at, alert.closed_by = alert.how_it_ended, now, None
    else:
        alert.details["episode_closed_at"] = _format_time(to_ms(now))  # for explanations of the time between
    rows.put_alert(alert)
    return True


# ---------------------------------------------------------------- recoveries and class-wide cards


def _write_recovery(
    rows: DecidedRows, classroom_id: uuid.UUID, recovery: Recovered, seq: int, now: dt.datetime
) -> bool:
    recovery_id = _alert_id(recovery)
    if recovery_id in rows.alerts:
        return False
    alert = TeacherDashboardAlert(
        id=recovery_id,
        classroom_id=classroom_id,
        student_id=recovery.student_id,
        app_name=recovery.app_name,
        alert_type="recovered",
        severity=AlertSeverity.INFO,
        details={
            "family": str(SignalFamily.RECOVERY),
            "severity": "low",
            **_reason_details(recovery.reason),
            "numbers": recovery.evidence.numbers,
            "observations": list(recovery.evidence.observations),
            "evidence": "",
        },
        seq=seq,
        first_seq=seq,
        is_interrupting=False,
        detected_at=from_ms(recovery.at_ms),
        created_at=now,
    )
    rows.put_alert(alert)
    return True


def _open_card(
    rows: DecidedRows, card: ClassCard, seq: int, now: dt.datetime, *, interrupts: bool, held_back: str
) -> bool:
    if uuid.UUID(card.id) in rows.alerts:
        return False
    alert = TeacherDashboardAlert(
        id=uuid.UUID(card.id),
        classroom_id=uuid.UUID(card.classroom_id),
        student_id=None,
        app_name=card.topic.app_name,
        alert_type="class_stuck",
        severity=AlertSeverity.WARNING,
        details=_card_details(card, held_back),
        seq=seq,
        first_seq=seq,
        is_interrupting=interrupts,
        detected_at=from_ms(card.opened_ms),
        created_at=now,
    )
    rows.put_alert(alert)
    return True


def _resume_card(rows: DecidedRows, decision: HeldCard, seq: int) -> bool:
    """Take back the end of a card that a replay finds still open. One that a teacher has closed stays closed."""
    alert, card = rows.alerts[_alert_id(decision)], decision.card
    if alert.how_it_ended is None or alert.closed_at > from_ms(decision.clock_ms):
        return False
    if alert.state == alert.how_it_ended and alert.closed_by_id is None:
        if closed := _closed_successor_of(alert, card):
            _close_like(alert, closed)
        elif alert.interventions.filter(at__gte=alert.closed_at).exists():
            _reopen(alert)  # the teacher who has helped since is no longer on the way
        else:
            alert.state, alert.closed_at = _state_while_open(alert), None
        alert.details = _updated_card_details(alert.details, decision)
    del alert.details["closed_by"]
    alert.seq = seq
    rows.put_alert(alert)
    return True


def _closed_successor_of(alert: TeacherDashboardAlert, card: ClassCard) -> TeacherDashboardAlert | None:
    """Return a card about the same topic that a teacher has closed since `alert` ended, if any."""
    return TeacherDashboardAlert.objects.filter(
        classroom_id=alert.classroom_id,
        app_name=alert.app_name,
        alert_type=alert.alert_type,
        details__contains={card.topic.kind: card.topic.name},
        closed_by__isnull=False,
        closed_at__gte=alert.closed_at,
    ).first()


def _update_card(rows: DecidedRows, decision: ClassStuckUpdated, seq: int, now: dt.datetime) -> bool:
    card = decision.card
    alert = rows.alerts.get(uuid.UUID(card.id))
    if alert is None or alert.how_it_ended is not None:
        return False
    before = alert.state, alert.is_interrupting, alert.details
    if _outlasts_help(alert, card.changed_ms):
        _reopen(alert)
    if alert.is_open:
        alert.details = _updated_card_details(alert.details, decision)
    if decision.interrupts:
        _interrupt(alert, now)
    if before == (alert.state, alert.is_interrupting, alert.details):
        return False
    alert.seq = seq
    rows.put_alert(alert)
    return True


def _updated_card_details(stored: dict[str, Any], decision: ClassDecision) -> dict[str, Any]:
    former = {"former_students": _former_students(stored, decision.card)}
    return stored | _card_details(decision.card, decision.held_back) | former


def _former_students(stored: Mapping[str, Any], card: ClassCard) -> dict[str, str]:
    """Return who has left a class-wide card, and when. The effect of help is measured on those students too."""
    left = stored.get("former_students", {}) | dict.fromkeys(
        stored["students"], _format_time(card.changed_ms)
    )
    return {student_id: at for student_id, at in left.items() if student_id not in card.students}


def _card_details(card: ClassCard, held_back: str) -> dict[str, Any]:
    return {
        "family": "class_stuck",
        "severity": "high",
        **_reason_details(card.reason),
        "students": list(card.students),
        "active_pupils": card.active_pupils,
        card.topic.kind: card.topic.name,
        "held_back": held_back,
    }


# ---------------------------------------------------------------- details


def details_of(decision: EpisodeDecision) -> dict[str, Any]:
    """Return the details of an alert and its event: the reason, the evidence and the activity strip."""
    return {**episode_details(decision.episode), "held_back": decision.held_back}


def episode_details(episode: Episode) -> dict[str, Any]:
    """Return an episode's stored details: reasons, numbers, thresholds and observation ids, but no typed text."""
    raised = [finding for finding in episode.findings if finding.is_raised]
    shown = raised or list(episode.findings)
    return {
        "family": str(episode.family),
        "severity": str(episode.severity),
        **_reason_details(episode.reason),
        "evidence": "; ".join(
            finding.reason.text for finding in shown if finding.reason.text != episode.reason.text
        ),
        "item": episode.item,
        "skill": episode.skill,
        "findings": [
            {
                "detector": finding.detector,
                "version": finding.version,
                "since": _format_time(finding.since_ms),
                "reason": finding.reason.text,
                "reason_key": finding.reason.key,
                "numbers": finding.evidence.numbers,
                "thresholds": finding.evidence.thresholds,
                "is_raised": finding.is_raised,
            }
            for finding in episode.findings
        ],
        "observations": _observation_ids(episode),
        "strip": [msgspec.structs.asdict(point) for point in episode.strip],
        "opened_at": _format_time(episode.opened_ms),
    }


def _format_time(unix_ms: int) -> str:
    """Format a time as the API does, because details are returned exactly as stored."""
    return from_ms(unix_ms).isoformat().replace("+00:00", "Z")


def _observation_ids(episode: Episode) -> list[str]:
    return sorted({key for finding in episode.findings for key in finding.evidence.observations})


def _request_ids(episode: Episode) -> set[str]:
    """Return the ids of the episode's help requests, excluding any low rating that belongs to the same episode."""
    asked = (finding for finding in episode.findings if finding.detector == AskedForHelp.name)
    return {key for finding in asked for key in finding.evidence.observations}


def _reason_details(reason: Reason) -> dict[str, Any]:
    return {"reason": reason.text, "reason_key": reason.key, "reason_params": dict(reason.params)}


def _delay_s(decision: EpisodeDecision, now: dt.datetime) -> float:
    """Return the seconds from when the alert was due until it is written, at `now`.

    It is due once its newest evidence has been received and its hold time, if any, has passed.
    """
    receipts = (moment_of(uuid.UUID(one)) for one in _observation_ids(decision.episode))
    due = max([from_ms(decision.episode.opened_ms), *receipts])
    return max(0.0, round((now - due).total_seconds(), 3))
