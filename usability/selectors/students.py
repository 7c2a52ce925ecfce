"""Queries about one student: activity over time, episodes, interventions and ratings."""

import datetime as dt
from typing import TYPE_CHECKING, Any

from django.db.models import F, Q
from django.db.models.functions import Coalesce
from django.utils import timezone

from gaia_site.database.plans import without_prepared_statements
from usability import access
from usability.effect_measures import RIGHT_ANSWERS
from usability.effects import INSUFFICIENT
from usability.errors import Invalid
from usability.models import Enrollment, FrustrationEvent, Intervention, SatisfactionRating
from usability.selectors.activity import buckets_of, last_received_of, strips_of
from usability.selectors.shapes import Bucket, Effect, Episode, Help, Rating, StudentPage
from usability.selectors.signals import in_order, name_of, pupil_of, signal_of, with_people

if TYPE_CHECKING:
    import uuid

# The most buckets that a range may span. Empty buckets are omitted, so a result is usually far smaller.
BUCKETS_LIMIT = 10_000
BUCKETS_WANTED = 60
# Bucket lengths that are easy to read off an axis.
NICE_S = (15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14_400, 43_200, 86_400)
ROWS_LIMIT = 500


def student_page(
    student_id: str,
    *,
    who: Any,
    since: dt.datetime,
    until: dt.datetime,
    bucket_s: int | None = None,
    app_name: str | None = None,
    metric_type: str | None = None,
    classroom_id: uuid.UUID | None = None,
    now: dt.datetime | None = None,
) -> StudentPage:
    """Return everything that a student's page shows for the time range.

    `app_name` excludes other apps, whereas `metric_type` filters only the buckets. The seat is the one in
    `classroom_id`, even if the student has left that class. Otherwise it is the one in the class that the student
    joined first. Raise `NotFound` if `who` may not see the student.
    """
    student = access.get_student(who, student_id)
    classrooms = access.visible_classrooms(who).values("pk")
    asked_for = Q(ended_on=None) | Q(classroom=classroom_id)
    enrollments = list(
        Enrollment.objects.filter(asked_for, student=student, classroom__in=classrooms).order_by(
            F("ended_on").desc(nulls_first=True), "created_at", "id"
        )
    )
    enrollments.sort(key=lambda one: one.classroom_id != classroom_id)
    pupil = pupil_of(student_id, student.display_name, enrollments[0].seat if enrollments else "")
    of_app = {} if app_name is None else {"app_name": app_name}
    alerts = list(with_people(access.visible_alerts(who).filter(student=student, **of_app).open()))
    now = now or timezone.now()
    within = access.classes_within(who)
    strips = strips_of([student_id], until=now, within=within) if alerts else {}
    bucket_s = bucket_s or bucket_for(since, until)
    buckets = _visible_buckets(
        student_id,
        who=who,
        within=within,
        since=since,
        until=until,
        bucket_s=bucket_s,
        app_name=app_name,
        metric_type=metric_type,
    )
    return StudentPage(
        pupil=pupil,
        classroom_ids=tuple(one.classroom_id for one in enrollments),
        since=since,
        until=until,
        signals=tuple(in_order(signal_of(alert, {student_id: pupil}, strips) for alert in alerts)),
        episodes=tuple(episodes_of(student_id, who=who, since=since, until=until, app_name=app_name)),
        interventions=tuple(
            interventions_of(student_id, who=who, since=since, until=until, app_name=app_name)
        ),
        bucket_s=bucket_s,
        buckets=tuple(buckets),
        ratings=tuple(ratings_of(student_id, who=who, since=since, until=until, app_name=app_name)),
        last_seen=last_received_of(
            student_id,
            since=min(since, now - dt.timedelta(days=7)),
            until=now,
            app_name=access.visibility_of(who).app_name or None,
            within=within,
        ),
        late_count=sum(bucket.late for bucket in buckets),
    )


def student_buckets(
    student_id: str,
    *,
    who: Any,
    since: dt.datetime,
    until: dt.datetime,
    bucket_s: int,
    app_name: str | None = None,
    metric_type: str | None = None,
) -> list[Bucket]:
    """Return the student's counts in time buckets, oldest first.

    Raise `NotFound` if `who` may not see the student, and `Invalid` if there would be too many buckets.
    """
    access.get_student(who, student_id)
    return _visible_buckets(
        student_id,
        who=who,
        within=access.classes_within(who),
        since=since,
        until=until,
        bucket_s=bucket_s,
        app_name=app_name,
        metric_type=metric_type,
    )


def _visible_buckets(
    student_id: str,
    *,
    who: Any,
    within: list[uuid.UUID] | None,
    since: dt.datetime,
    until: dt.datetime,
    bucket_s: int,
    app_name: str | None,
    metric_type: str | None,
) -> list[Bucket]:
    """Return `student_buckets`. The caller must have checked that `who` may see the student."""
    if bucket_s < 1:
        raise Invalid("bucket_s", f"must be at least 1, not {bucket_s}", place="query")
    if (until - since).total_seconds() / bucket_s > BUCKETS_LIMIT:
        raise Invalid(
            "bucket_s",
            f"too small: at most {BUCKETS_LIMIT} buckets may lie between since and until",
            place="query",
        )
    visibility = access.visibility_of(who)
    if visibility.app_name and app_name not in (None, visibility.app_name):
        return []
    return buckets_of(
        [student_id],
        since=since,
        until=until,
        bucket_s=bucket_s,
        app_name=visibility.app_name or app_name,
        metric_type=metric_type,
        within=within,
    )


def bucket_for(since: dt.datetime, until: dt.datetime) -> int:
    """Return a bucket length in seconds that divides the time range into about sixty buckets."""
    wanted = (until - since).total_seconds() / BUCKETS_WANTED
    return next((length for length in NICE_S if length >= wanted), NICE_S[-1])


def episodes_of(
    student_id: str, *, who: Any, since: dt.datetime, until: dt.datetime, app_name: str | None = None
) -> list[Episode]:
    """Return the student's episodes that overlap the time range, oldest first.

    Episodes that began more than a day before `since` are left out. If there are more than `ROWS_LIMIT`, the
    newest are kept.
    """
    events = access.visible_events(who).filter(
        student_id=student_id, detected_at__lt=until, detected_at__gte=since - dt.timedelta(days=1)
    )
    events = events.without_reference().alias(end=Coalesce("ended_at", "resolved_at"))
    events = events.filter(Q(end=None) | Q(end__gte=since))
    if app_name is not None:
        events = events.filter(app_name=app_name)
    return [_episode(event) for event in events.order_by("-detected_at", "-id")[:ROWS_LIMIT]][::-1]


def _episode(event: FrustrationEvent) -> Episode:
    return Episode(
        event_id=event.pk,
        app_name=event.app_name,
        event_type=event.event_type,
        severity=event.severity,
        reason=str(event.details.get("reason", event.event_type.replace("_", " "))),
        started_at=event.detected_at,
        ended_at=event.ended_at or event.resolved_at,
        acknowledged_at=event.acknowledged_at,
        resolved_at=event.resolved_at,
        details=event.details,
    )


def interventions_of(
    student_id: str, *, who: Any, since: dt.datetime, until: dt.datetime, app_name: str | None = None
) -> list[Help]:
    """Return the interventions for the student in the time range, newest first."""
    rows = (
        access.visible_interventions(who)
        .filter(alert__student_id=student_id, at__gte=since, at__lt=until)
        .select_related("teacher")
        .order_by("-at", "-id")
    )
    if app_name is not None:
        rows = rows.filter(alert__app_name=app_name)
    # A generic plan assumes a short time range, and would read everybody's interventions in it.
    with without_prepared_statements():
        return [help_of(row) for row in rows[:ROWS_LIMIT]]


def help_of(row: Intervention) -> Help:
    """Build the `Help` that shows an intervention."""
    return Help(row.pk, row.alert_id, row.kind, row.note, row.at, name_of(row.teacher), effect_of(row))


def effect_of(row: Intervention) -> Effect | None:
    """Return the intervention's measured effect, or None if it has not been measured yet."""
    if row.effect is None:
        return None
    stored = row.effect
    before, after = stored.get("before") or {}, stored.get("after") or {}
    unhelped = stored.get("unhelped") or {}
    verdict = str(stored.get("verdict", INSUFFICIENT))
    return Effect(
        # Effects stored by earlier versions use another name for this verdict.
        verdict=INSUFFICIENT if verdict == "too_little_data" else verdict,
        before=before.get("share"),
        before_n=int(before.get("n") or 0),
        before_low=before.get("low"),
        before_high=before.get("high"),
        after=after.get("share"),
        after_n=int(after.get("n") or 0),
        after_low=after.get("low"),
        after_high=after.get("high"),
        window_s=int(stored.get("window_s", 600)),
        measure=str(stored.get("measure", RIGHT_ANSWERS)).replace("share of right answers", RIGHT_ANSWERS),
        compared=str(stored.get("compared", INSUFFICIENT)),
        unhelped_before=(unhelped.get("before") or {}).get("share"),
        unhelped_after=(unhelped.get("after") or {}).get("share"),
        unhelped_episodes=int(unhelped.get("episodes") or 0),
        unhelped_among=str(unhelped.get("among", "")),
    )


def ratings_of(
    student_id: str, *, who: Any, since: dt.datetime, until: dt.datetime, app_name: str | None = None
) -> list[Rating]:
    """Return the student's ratings in the time range, newest first."""
    rows = (
        access.visible_ratings(who)
        .for_student(student_id)
        .filter(created_at__gte=since, created_at__lt=until)
    )
    if app_name is not None:
        rows = rows.filter(app_name=app_name)
    return [_rating(row) for row in rows[:ROWS_LIMIT]]


def _rating(row: SatisfactionRating) -> Rating:
    return Rating(row.app_name, row.rating, row.session_id, row.feedback_text, row.created_at)
