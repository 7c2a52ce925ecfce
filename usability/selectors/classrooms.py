"""Queries about a class over a time range: counts, rates, and who is struggling."""

import datetime as dt
import uuid
from typing import Any

from django.db.models import Avg, Q, QuerySet

from usability import access
from usability.models import ClassroomMetricsSnapshot, Enrollment
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.activity import totals_of
from usability.selectors.shapes import ClassroomMetrics, Signal, Struggling
from usability.selectors.signals import in_order, roster_of, signal_of, with_people

# What a teacher might try first, by the family of the student's most severe signal.
SUGGESTED_HELP = {
    "help": "guidance",
    "accuracy": "guidance",
    "progress": "guidance",
    "guessing": "encouragement",
    "typing": "guidance",
    "pace": "encouragement",
    "pause": "encouragement",
    "away": "encouragement",
}


def classroom_metrics(
    classroom_id: Any, *, who: Any, since: dt.datetime, until: dt.datetime, app_name: str | None = None
) -> ClassroomMetrics:
    """Return the counts and rates of the students now enrolled. Raise `NotFound` for another's class.

    Metrics and ratings that were attributed to another class are excluded.
    """
    classroom = access.get_classroom(who, classroom_id)
    pupils = pupils_of(classroom.pk)
    totals = totals_of(pupils, since=since, until=until, app_name=app_name, within=[classroom.pk])
    open_alerts = access.visible_alerts(who).filter(classroom=classroom, student_id__in=pupils).open()
    ratings = access.visible_ratings(who).filter(
        Q(classroom=None) | Q(classroom=classroom),
        student_id__in=pupils,
        created_at__gte=since,
        created_at__lt=until,
    )
    if app_name is not None:
        open_alerts, ratings = open_alerts.filter(app_name=app_name), ratings.filter(app_name=app_name)
    struggling_pupils = open_alerts.exclude(alert_type="recovered").values("student_id").distinct().count()
    minutes = (until - since).total_seconds() / 60
    return ClassroomMetrics(
        classroom_id=classroom.pk,
        app_name=app_name,
        since=since,
        until=until,
        total_students=len(pupils),
        active_students=totals.active,
        struggling_student_count=struggling_pupils,
        counts=totals.counts,
        error_rate=totals.error_rate,
        correction_share=totals.correction_share,
        completion_rate=totals.counts.get("completion", 0) / totals.active / minutes
        if totals.active
        else None,
        average_hesitation_s=totals.average_hesitation_s,
        average_satisfaction_rating=ratings.aggregate(mean=Avg("rating"))["mean"],
    )


def pupils_of(classroom_id: uuid.UUID) -> list[str]:
    """Return the sorted pseudonyms of the students now enrolled in the class."""
    enrolled = Enrollment.objects.current().filter(classroom_id=classroom_id)
    return sorted(enrolled.values_list("student_id", flat=True))


def struggling(
    classroom_id: Any, *, who: Any, app_name: str | None = None, now: dt.datetime | None = None
) -> list[Struggling]:
    """Return the students with an open signal, once per app: most severe first, then longest-lasting."""
    classroom = access.get_classroom(who, classroom_id)
    pupils = roster_of(classroom.pk)
    alerts = access.visible_alerts(who).filter(classroom=classroom, student_id__in=pupils).open()
    alerts = alerts.exclude(alert_type="recovered")
    if app_name is not None:
        alerts = alerts.filter(app_name=app_name)
    by_pupil: dict[tuple[str, str], list[Signal]] = {}
    for signal in in_order(signal_of(alert, pupils) for alert in with_people(alerts)):
        assert signal.pupil is not None  # the alerts were filtered by student
        by_pupil.setdefault((signal.pupil.student_id, signal.app_name), []).append(signal)
    found = [_struggling(signals) for signals in by_pupil.values()]
    return sorted(
        found, key=lambda one: (-EVENT_SEVERITY_RANK[one.severity], one.since, one.pupil.student_id)
    )


def _struggling(signals: list[Signal]) -> Struggling:
    worst = max(signals, key=lambda one: EVENT_SEVERITY_RANK[one.severity])
    assert worst.pupil is not None
    return Struggling(
        pupil=worst.pupil,
        app_name=worst.app_name,
        severity=worst.severity,
        reasons=tuple(one.reason for one in signals),
        since=min(one.since for one in signals),
        suggested_help=SUGGESTED_HELP.get(worst.family, "guidance"),
    )


def snapshots(
    classroom_id: Any, *, who: Any, since: dt.datetime, until: dt.datetime, app_name: str | None = None
) -> QuerySet[ClassroomMetricsSnapshot]:
    """Return the class's snapshots whose windows start in the time range, oldest first.

    Raise `NotFound` if `who` may not see the class.
    """
    classroom = access.get_classroom(who, classroom_id)
    rows = ClassroomMetricsSnapshot.objects.for_classroom(classroom, since).filter(window_start__lt=until)
    return rows if app_name is None else rows.filter(app_name=app_name)
