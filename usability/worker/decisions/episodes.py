"""What the decisions about one student do to events and alerts.

An episode has one event and one alert, whose ids are derived from the episode's. The event's `revision` records
which decisions have been written. A recovery has only an alert.
"""

import datetime as dt
import uuid
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import transaction
from prometheus_client import Histogram

from usability.detection.classroom import Recovered
from usability.detection.detectors.asked_for_help import AskedForHelp
from usability.detection.kinds import AlertSeverity, SignalFamily
from usability.kinds import LOST, AlertState
from usability.models import FrustrationEvent, HelpRequest, TeacherDashboardAlert
from usability.policies import from_ms, to_ms
from usability.querysets import moment_of
from usability.worker.decisions.alerts import (
    close_alert,
    close_like,
    interrupt,
    is_closed_by_detection,
    outlasts_help,
    reopen,
    resume,
)
from usability.worker.decisions.details import (
    closing_details,
    details_of,
    episode_details,
    format_time,
    observation_ids,
    reason_details,
)
from usability.worker.decisions.kinds import (
    EpisodeDecision,
    Held,
    Lost,
    alert_id_of,
    alert_id_of_decision,
)
from usability.worker.decisions.rows import DecidedRows

if TYPE_CHECKING:
    from usability.detection.episodes import Episode

# Keys of an alert's details that do not come from its episode, and must survive an update.
_KEPT_DETAILS = ("delay_s", "asked_again_at", "interrupted_at", "held_back_before", "closed_before")
HISTORY_KEPT = 20  # how many entries an alert keeps in `held_back_before`, and in `closed_before`

DELAY = Histogram(
    "gaia_detection_delay_seconds",
    "Time from when an alert was due until it was written",
    buckets=(0.1, 0.25, 0.5, 0.75, 1, 1.25, 1.5, 2, 3, 5, 10, 30),
)


def write_episode(
    rows: DecidedRows, classroom_id: uuid.UUID, decision: EpisodeDecision, seq: int, now: dt.datetime
) -> bool:
    """Create or update an open episode's event and alert. Return False if that is done already, or too late."""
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
        close_like(rows.alerts[alert_id_of_decision(decision)], closed)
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
    return any(moment_of(uuid.UUID(one)) > event.ended_at for one in observation_ids(episode))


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
    alert = rows.alerts.get(alert_id_of_decision(decision))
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
    alert = rows.alerts.get(alert_id_of_decision(decision))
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
        if is_closed_by_detection(alert) and episode.family != SignalFamily.HELP:
            resume(alert)
        elif _should_reopen(alert, decision, now):
            _reopen_for(rows, alert, episode, now)
        _keep_held_back(alert, decision, now)
        details |= {key: alert.details[key] for key in _KEPT_DETAILS if key in alert.details}
        alert.details, alert.severity, alert.seq = details, str(decision.alert), seq
        if decision.interrupts:
            interrupt(alert, now)
    rows.put_alert(alert)
    if episode.family == SignalFamily.HELP:
        rows.put_requests(alert, details["observations"])


def _reopen_for(rows: DecidedRows, alert: TeacherDashboardAlert, episode: Episode, now: dt.datetime) -> None:
    """Reopen a closed alert, because its student has asked again or is still struggling."""
    # The earlier requests have been answered. Only the new one is open.
    rows.store_requests()
    HelpRequest.objects.filter(alert=alert, done_at=None).update(done_at=now)
    if not is_closed_by_detection(alert):
        _keep_closing(alert, now)
    reopen(alert)
    if episode.family == SignalFamily.HELP:
        # It waits again from now, behind students who have not had a turn.
        alert.details["asked_again_at"] = format_time(episode.changed_ms)


def _keep_held_back(alert: TeacherDashboardAlert, decision: EpisodeDecision, now: dt.datetime) -> None:
    """Record why the alert has not interrupted so far, if that changes now."""
    reason = alert.details.get("held_back")
    if reason and reason != decision.held_back and not alert.is_interrupting:
        _add_to_history(alert, "held_back_before", {"held_back": reason}, until=now)


def _keep_closing(alert: TeacherDashboardAlert, now: dt.datetime) -> None:
    """Record how and when the alert was closed, because it reopens now."""
    closing = {"state": str(alert.state), "since": format_time(to_ms(alert.closed_at))}
    _add_to_history(alert, "closed_before", closing, until=now)


def _add_to_history(
    alert: TeacherDashboardAlert, key: str, entry: dict[str, str], *, until: dt.datetime
) -> None:
    """Append what was true of the alert to a list in its details. Explanations of the past read it."""
    ended = entry | {"until": format_time(to_ms(until))}
    alert.details[key] = [*alert.details.get(key, ()), ended][-HISTORY_KEPT:]


def _should_reopen(alert: TeacherDashboardAlert, decision: EpisodeDecision, now: dt.datetime) -> bool:
    """Return whether a closed alert should reopen. This goes by event time, as the worker may be catching up."""
    if alert.is_open:
        return False
    if decision.episode.family == SignalFamily.HELP:
        new = _request_ids(decision.episode).difference(alert.details.get("observations", ()))
        return not all(_is_answered(request, alert, now) for request in new)
    return outlasts_help(alert, decision.episode.changed_ms)


def _is_answered(request: str, alert: TeacherDashboardAlert, now: dt.datetime) -> bool:
    """Return whether a person closed the alert after the request was received.

    If the clocks disagree (`closed_at` is in the future), the request counts as unanswered.
    """
    return alert.closed_by_id is not None and moment_of(uuid.UUID(request)) < alert.closed_at <= now


def _request_ids(episode: Episode) -> set[str]:
    """Return the ids of the episode's help requests, excluding any low rating that belongs to the same episode."""
    asked = (finding for finding in episode.findings if finding.detector == AskedForHelp.name)
    return {key for finding in asked for key in finding.evidence.observations}


def _delay_s(decision: EpisodeDecision, now: dt.datetime) -> float:
    """Return the seconds from when the alert was due until it is written, at `now`.

    It is due once its newest evidence has been received and its hold time, if any, has passed.
    """
    receipts = (moment_of(uuid.UUID(one)) for one in observation_ids(decision.episode))
    due = max([from_ms(decision.episode.opened_ms), *receipts])
    return max(0.0, round((now - due).total_seconds(), 3))


def close_episode(rows: DecidedRows, episode: Episode, seq: int, now: dt.datetime) -> bool:
    """End an episode's event and close its alert. Return whether either changed."""
    event = rows.events.get(uuid.UUID(episode.id))
    if event is None:
        return False
    ending = closing_details(episode)
    # An event in the student's other classroom may already have ended this event. Its alert must still be
    # closed here. If the student came back, the episode has lasted until now.
    has_lasted = event.ended_at is None or _has_come_back(rows, episode, event)
    if has_lasted:
        _end_event(event, episode, ending)
        rows.put_event(event)
    return close_alert(rows, alert_id_of(episode.id), seq, now, ending) or has_lasted


def _end_event(event: FrustrationEvent, episode: Episode, ending: dict[str, Any]) -> None:
    ended_at = max(event.detected_at, from_ms(episode.closed_ms or episode.changed_ms))
    event.ended_at, event.revision = ended_at, episode.revision
    event.details, event.severity = event.details | ending, ending.get("severity", event.severity)
    # An episode that ends on evidence counts as resolved too, with `resolved_by` left empty.
    event.resolved_at = event.resolved_at or ended_at


def end_lost(rows: DecidedRows, lost: Lost, seq: int, now: dt.datetime) -> bool:
    """Close a lost alert, and end its event as of the event's last update."""
    ending = {"closed_by": LOST}
    event = rows.events.get(lost.event_id)
    if event is not None and event.ended_at is None:
        event.ended_at = max(event.detected_at, min(event.updated_at, now))
        event.details = event.details | ending
        rows.put_event(event)
    return close_alert(rows, lost.alert_id, seq, now, ending)


def write_recovery(
    rows: DecidedRows, classroom_id: uuid.UUID, recovery: Recovered, seq: int, now: dt.datetime
) -> bool:
    """Add the alert about a recovery. Return False if it has been written already."""
    recovery_id = alert_id_of_decision(recovery)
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
            **reason_details(recovery.reason),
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
