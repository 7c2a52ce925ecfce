"""What the decisions about a whole class do to its card, which is an alert without a student or an event."""

import datetime as dt
import uuid
from typing import TYPE_CHECKING

from usability.detection.classroom import ClassStuckUpdated
from usability.detection.kinds import AlertSeverity
from usability.models import TeacherDashboardAlert
from usability.policies import from_ms
from usability.worker.decisions.alerts import (
    close_like,
    interrupt,
    is_closed_by_detection,
    outlasts_help,
    reopen,
    resume,
)
from usability.worker.decisions.details import card_details, updated_card_details
from usability.worker.decisions.kinds import HeldCard, alert_id_of_decision
from usability.worker.decisions.rows import DecidedRows

if TYPE_CHECKING:
    from usability.detection.class_stuck import ClassCard


def open_card(
    rows: DecidedRows, card: ClassCard, seq: int, now: dt.datetime, *, interrupts: bool, held_back: str
) -> bool:
    """Add the alert of a new card. Return False if it has been written already."""
    if uuid.UUID(card.id) in rows.alerts:
        return False
    alert = TeacherDashboardAlert(
        id=uuid.UUID(card.id),
        classroom_id=uuid.UUID(card.classroom_id),
        student_id=None,
        app_name=card.topic.app_name,
        alert_type="class_stuck",
        severity=AlertSeverity.WARNING,
        details=card_details(card, held_back),
        seq=seq,
        first_seq=seq,
        is_interrupting=interrupts,
        detected_at=from_ms(card.opened_ms),
        created_at=now,
    )
    rows.put_alert(alert)
    return True


def resume_card(rows: DecidedRows, decision: HeldCard, seq: int) -> bool:
    """Take back the end of a card that a replay finds still open. One that a teacher has closed stays closed."""
    alert, card = rows.alerts[alert_id_of_decision(decision)], decision.card
    if alert.how_it_ended is None or alert.closed_at > from_ms(decision.clock_ms):
        return False
    if is_closed_by_detection(alert):
        if closed := _closed_successor_of(alert, card):
            close_like(alert, closed)
        else:
            resume(alert)
        alert.details = updated_card_details(alert.details, decision)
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


def update_card(rows: DecidedRows, decision: ClassStuckUpdated, seq: int, now: dt.datetime) -> bool:
    """Update the alert of a card that has not ended. Return whether it changed."""
    card = decision.card
    alert = rows.alerts.get(uuid.UUID(card.id))
    if alert is None or alert.how_it_ended is not None:
        return False
    before = alert.state, alert.is_interrupting, alert.details
    if outlasts_help(alert, card.changed_ms):
        reopen(alert)
    if alert.is_open:
        alert.details = updated_card_details(alert.details, decision)
    if decision.interrupts:
        interrupt(alert, now)
    if before == (alert.state, alert.is_interrupting, alert.details):
        return False
    alert.seq = seq
    rows.put_alert(alert)
    return True
