"""The changes that detection makes to an alert's state, whether it is about a student or a class.

Teachers' actions are respected. A dismissed alert stays dismissed for the rest of its episode. A resolved
alert is reopened if the episode is still going on five minutes later, or if the student asks for help again.
"""

import datetime as dt
import uuid
from typing import Any

from usability.kinds import AlertState
from usability.models import TeacherDashboardAlert
from usability.policies import REOPEN_AFTER, from_ms, to_ms
from usability.worker.decisions.details import format_time
from usability.worker.decisions.rows import DecidedRows


def interrupt(alert: TeacherDashboardAlert, now: dt.datetime) -> None:
    """Make an alert that was only listed interrupt the teacher, unless it is dismissed.

    The check is needed here because the fold learns of a dismissal up to a second late.
    """
    if not alert.is_interrupting and alert.state != AlertState.DISMISSED:
        alert.is_interrupting = True
        alert.details = alert.details | {"interrupted_at": format_time(to_ms(now))}


def close_alert(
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
        alert.details["episode_closed_at"] = format_time(to_ms(now))  # for explanations of the time between
    rows.put_alert(alert)
    return True


def close_like(alert: TeacherDashboardAlert, other: TeacherDashboardAlert) -> None:
    """Close `alert` in the same way as `other`, an alert about the same struggle.

    A dismissed alert stays dismissed.
    """
    if alert.state != AlertState.DISMISSED:
        alert.state, alert.closed_by_id = other.state, other.closed_by_id
        alert.closed_at = max(alert.created_at, other.closed_at)
    alert.is_interrupting = False


def outlasts_help(alert: TeacherDashboardAlert, changed_ms: int) -> bool:
    """Return whether evidence at `changed_ms` is late enough after the alert was resolved to reopen it."""
    return alert.state == AlertState.RESOLVED and from_ms(changed_ms) - alert.closed_at >= REOPEN_AFTER


def reopen(alert: TeacherDashboardAlert) -> None:
    """Make a closed alert new again, without the visit or the snooze from before it closed."""
    alert.state, alert.closed_at, alert.closed_by = AlertState.NEW, None, None
    alert.helping_at, alert.helping_by = None, None
    alert.snoozed_until, alert.snoozed_by = None, None


def resume(alert: TeacherDashboardAlert) -> None:
    """Return an alert that detection has closed to the state it had before.

    If a teacher recorded help while it was closed, that teacher is no longer on the way, so it reopens as new.
    """
    if alert.interventions.filter(at__gte=alert.closed_at).exists():
        reopen(alert)
        return
    alert.closed_at = None
    if alert.helping_at is not None:
        alert.state = AlertState.HELPING
    else:
        alert.state = AlertState.NEW if alert.acknowledged_at is None else AlertState.ACKNOWLEDGED


def is_closed_by_detection(alert: TeacherDashboardAlert) -> bool:
    """Return whether the alert is closed because its signal ended, and not because a person closed it."""
    return alert.state == alert.how_it_ended and alert.closed_by_id is None
