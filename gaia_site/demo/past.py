"""Simulated lessons from the weeks before the demo, to fill the trend, effect and student history pages.

The API rejects metrics this old, so they are imported directly and run through the production detectors. The
simulated students ignore their teacher's interventions, so the comparison with no help should find no effect.
"""

import calendar
import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, time, timedelta
from itertools import pairwise
from uuid import UUID

from django.contrib.auth.models import User
from django.db import transaction

from usability import effects, services, snapshots
from usability.detection import classroom as detection
from usability.detection.kinds import AlertSeverity
from usability.detection.observations import from_metric
from usability.models import (
    Classroom,
    Intervention,
    SatisfactionRating,
    TeacherDashboardAlert,
)
from usability.policies import from_ms, to_ms
from usability.recordings.importing import import_metrics
from usability.recordings.replay import rfc3339
from usability.selectors.classrooms import pupils_of
from usability.simulator import LESSON_S, ClassSimulator
from usability.worker import decisions

APP_NAME = "simulated-fractions"
"""The app of the past lessons, which must differ from the live lesson's.

A student has one open episode per kind and app, so an old episode would end today's.
"""
STRUGGLES = (18, 17, 15, 12, 9, 8, 7)
"""The number of struggles in each weekly lesson, oldest first."""
LESSON = timedelta(seconds=LESSON_S)
SETTLING_TIME = timedelta(minutes=30)
HELPED_SHARE = 0.4
RATING_SHARE = 0.5
ARRIVES_AFTER_S = (15, 180)
HELP = ("explained", "hinted")

type Shown = dict[UUID, tuple[datetime, datetime]]
"""For each alert id, when it rose above the severity "info", and when it or the lesson ended."""


def fill_in(classroom_id: UUID, teacher: User, *, now: datetime) -> None:
    """Simulate the missing lessons, at a few seconds each, and finish any that was interrupted.

    Raises django.db.Error.
    """
    classroom = Classroom.objects.get(pk=classroom_id)
    made = datetime.combine(classroom.created_at.astimezone(UTC), time(9), UTC)
    if now - made > timedelta(weeks=1):
        return  # after a week, missing data may have been deleted for its age
    first = made - timedelta(weeks=len(STRUGGLES), days=made.weekday() - calendar.THURSDAY)
    classroom.enrollments.filter(created_at__gt=first).update(created_at=first)
    for week, struggles in enumerate(STRUGGLES):
        begin = first + timedelta(weeks=week)
        windows = [begin + place * snapshots.WINDOW for place in range(LESSON // snapshots.WINDOW)]
        if classroom.snapshots.filter(app_name=APP_NAME, window_start=windows[-1]).exists():
            continue
        rng = random.Random(week)
        for alert_id, arrives_at, kind in visits(
            play(classroom_id, begin, seed=week, struggles=struggles), rng
        ):
            if not Intervention.objects.filter(alert=alert_id).exists():
                services.record_intervention(alert_id, who=teacher, kind=kind, now=arrives_at)
        _rate(classroom_id, begin + LESSON, rng)
        measure(begin)
        for start in windows:
            snapshots.take_snapshot(classroom, APP_NAME, start, start + snapshots.WINDOW)


def play(classroom_id: UUID, begin: datetime, *, seed: int, struggles: int) -> Shown:
    """Store one past lesson's metrics and detection results, and return its alerts. Idempotent."""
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
    _, decided = detection.rebuild(str(classroom_id), observations, now_ms=to_ms(end + SETTLING_TIME))
    _write(classroom_id, decided, begin)
    shown: Shown = {}
    for one in decided:
        if isinstance(one, decisions.EpisodeDecision) and one.alert != AlertSeverity.INFO:
            shown.setdefault(decisions.alert_id_of(one.episode.id), (from_ms(one.episode.changed_ms), end))
        elif (
            isinstance(one, detection.EpisodeClosed)
            and (key := decisions.alert_id_of(one.episode.id)) in shown
        ):
            shown[key] = shown[key][0], min(end, from_ms(one.episode.changed_ms))
    return shown


def visits(shown: Shown, rng: random.Random) -> Iterator[tuple[UUID, datetime, str]]:
    """Yield the simulated teacher's interventions as (alert id, time, kind)."""
    for alert_id, (since, until) in shown.items():
        arrives_at = since + timedelta(seconds=rng.uniform(*ARRIVES_AFTER_S))
        if rng.random() < HELPED_SHARE and arrives_at < until:
            yield alert_id, arrives_at, rng.choice(HELP)


def measure(begin: datetime) -> None:
    """Measure the effects of the interventions in the lesson that started at `begin`."""
    while effects.measure_due(now=begin + LESSON + SETTLING_TIME):
        pass


def _write(classroom_id: UUID, decided: Sequence[detection.Decision], begin: datetime) -> None:
    """Store the decisions in one transaction, so that no live page shows a past alert as open.

    `Recovered` decisions are left out, because nothing would close their alerts. `LeftOut` has no row.
    """
    end = begin + LESSON
    with transaction.atomic():
        # Lock the classroom first: `decisions.write` would skip it if someone else held the lock.
        Classroom.objects.select_for_update(no_key=True).get(pk=classroom_id)
        kept = [
            decision
            for decision in decided
            if not isinstance(decision, detection.Recovered | detection.LeftOut)
        ]
        decisions.write({classroom_id: kept}, now=end)
        _backdate(kept)


def _backdate(decided: Sequence[decisions.WritableDecision]) -> None:
    """Give each episode's alert the times at which a worker would have written its changes."""
    changes: dict[UUID, list[decisions.EpisodeDecision]] = defaultdict(list)
    closed_ms = {}
    for one in decided:
        if isinstance(one, decisions.EpisodeDecision):
            changes[decisions.alert_id_of(one.episode.id)].append(one)
        elif isinstance(one, detection.EpisodeClosed):
            closed_ms[decisions.alert_id_of(one.episode.id)] = one.episode.changed_ms
    alerts = list(TeacherDashboardAlert.objects.filter(pk__in=closed_ms))
    for alert in alerts:
        own = changes[alert.pk]
        alert.created_at, alert.closed_at = from_ms(own[0].episode.opened_ms), from_ms(closed_ms[alert.pk])
        turns = [after for before, after in pairwise(own) if before.held_back != after.held_back]
        for earlier, turn in zip(alert.details.get("held_back_before", ()), turns, strict=False):
            earlier["until"] = rfc3339(turn.episode.changed_ms)
            if turn.interrupts:
                alert.details["interrupted_at"] = earlier["until"]
    TeacherDashboardAlert.objects.bulk_update(alerts, ["created_at", "closed_at", "details"])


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
