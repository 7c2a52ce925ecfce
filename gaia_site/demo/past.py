"""The weeks before the demonstration began, so that trends, effects and a pupil's earlier lessons have something to show.

The API takes nothing so old. These lessons are imported, and judged by the detectors of production. Pupils take no notice
of the help that their teacher noted, so the comparison with no help should find nothing.
"""

from __future__ import annotations

import calendar
import random
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, time, timedelta
from uuid import UUID

from django.contrib.auth.models import User
from django.db import transaction
from django.db.models import F, OuterRef, Subquery

from usability import decisions, effects, services, snapshots
from usability.detection import classroom as detection
from usability.detection.kinds import AlertSeverity
from usability.detection.observations import from_metric
from usability.importing import import_metrics
from usability.models import (
    Classroom,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    TeacherDashboardAlert,
)
from usability.policies import from_ms, to_ms
from usability.selectors.classrooms import pupils_of
from usability.simulator import LESSON_S, ClassSimulator

APP_NAME = "simulated-fractions"
"""Not the app of today's lesson: a pupil has one open episode of a kind in an app, and an old one would end today's."""
STRUGGLES = (18, 17, 15, 12, 9, 8, 7)
"""Of each lesson, one a week."""
LESSON = timedelta(seconds=LESSON_S)
UNTIL_ALL_IS_OVER = timedelta(minutes=30)
HELPED_SHARE = 0.4
RATING_SHARE = 0.5
COMES_AFTER_S = (15, 180)
HELP = ("explained", "hinted")

Shown = dict[UUID, tuple[datetime, datetime]]
"""By alert, from when it was more than information until it was over, or the lesson was."""


def fill_in(classroom_id: UUID, teacher: User, *, now: datetime) -> None:
    """Play the lessons that are missing, each in some seconds. One that was broken off is completed.

    Raises django.db.Error.
    """
    classroom = Classroom.objects.get(pk=classroom_id)
    made = datetime.combine(classroom.created_at.astimezone(UTC), time(9), UTC)
    if now - made > timedelta(weeks=1):
        return  # what is missing by now may have been deleted as old
    first = made - timedelta(weeks=len(STRUGGLES), days=made.weekday() - calendar.THURSDAY)
    classroom.enrollments.filter(created_at__gt=first).update(created_at=first)
    for week, struggles in enumerate(STRUGGLES):
        begin = first + timedelta(weeks=week)
        windows = [begin + place * snapshots.WINDOW for place in range(LESSON // snapshots.WINDOW)]
        if classroom.snapshots.filter(app_name=APP_NAME, window_start=windows[-1]).exists():
            continue
        rng = random.Random(week)
        for alert_id, comes, kind in visits(play(classroom_id, begin, seed=week, struggles=struggles), rng):
            if not Intervention.objects.filter(alert=alert_id).exists():
                services.record_intervention(alert_id, who=teacher, kind=kind, now=comes)
        _rate(classroom_id, begin + LESSON, rng)
        measure(begin)
        for start in windows:
            snapshots.take_snapshot(classroom, APP_NAME, start, start + snapshots.WINDOW)


def play(classroom_id: UUID, begin: datetime, *, seed: int, struggles: int) -> Shown:
    """Store one lesson that is over, with what detection makes of it; nothing twice."""
    end = begin + LESSON
    simulator = ClassSimulator(
        pupils_of(classroom_id), seed=seed, start_ms=to_ms(begin), app_name=APP_NAME, struggles=struggles
    )
    timed = [
        (to_ms(datetime.fromisoformat(one.pop("timestamp"))), one) for one in simulator.until(to_ms(end))
    ]
    for _ in import_metrics(timed):
        pass
    observations = [
        from_metric(id=str(UUID(int=at_ms << 80 | place)), at_ms=at_ms, received_ms=at_ms, **one)
        for place, (at_ms, one) in enumerate(timed)
    ]
    _, decided = detection.rebuild(str(classroom_id), observations, now_ms=to_ms(end + UNTIL_ALL_IS_OVER))
    _write(classroom_id, decided, begin)
    shown: Shown = {}
    for one in decided:
        if isinstance(one, decisions.Told) and one.alert != AlertSeverity.INFO:
            shown.setdefault(decisions.alert_id_of(one.episode.id), (from_ms(one.episode.changed_ms), end))
        elif (
            isinstance(one, detection.EpisodeClosed)
            and (key := decisions.alert_id_of(one.episode.id)) in shown
        ):
            shown[key] = shown[key][0], min(end, from_ms(one.episode.changed_ms))
    return shown


def visits(shown: Shown, rng: random.Random) -> Iterator[tuple[UUID, datetime, str]]:
    """To which alerts a teacher comes, when, and with what help."""
    for alert_id, (since, until) in shown.items():
        comes = since + timedelta(seconds=rng.uniform(*COMES_AFTER_S))
        if rng.random() < HELPED_SHARE and comes < until:
            yield alert_id, comes, rng.choice(HELP)


def measure(begin: datetime) -> None:
    """The effects of the lesson that began then."""
    while effects.measure_due(now=begin + LESSON + UNTIL_ALL_IS_OVER):
        pass


def _write(classroom_id: UUID, decided: Sequence[detection.Decision], begin: datetime) -> None:
    """In one go, so that no live page sees a card of then; good news, which nothing closes, is left out."""
    end = begin + LESSON
    with transaction.atomic():
        Classroom.objects.select_for_update(no_key=True).get(pk=classroom_id)  # `write` would not wait for it
        decisions.write(
            {classroom_id: [one for one in decided if not isinstance(one, detection.Recovered)]}, now=end
        )
        ended = FrustrationEvent.objects.filter(pk=OuterRef("event")).values("ended_at")
        TeacherDashboardAlert.objects.filter(
            classroom=classroom_id, created_at=end, event__isnull=False
        ).update(created_at=F("detected_at"), closed_at=Subquery(ended))


def _rate(classroom_id: UUID, end: datetime, rng: random.Random) -> None:
    ratings = [
        SatisfactionRating(
            student_id=student_id,
            classroom_id=classroom_id,
            app_name=APP_NAME,
            session_id=f"simulated-{end:%F}",
            rating=round(rng.triangular(0.5, 5.5, 4.2)),
            created_at=end - timedelta(minutes=1),
        )
        for student_id in pupils_of(classroom_id)
        if rng.random() < RATING_SHARE
    ]
    SatisfactionRating.objects.bulk_create(ratings, ignore_conflicts=True)
