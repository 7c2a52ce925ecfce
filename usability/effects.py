"""What came after a teacher's help, with honest intervals, beside what came after where nobody helped.

What came after is not proof of what helped: teachers help when things are worst, and the worst mostly gets
better by itself (regression to the mean). So a verdict speaks only where the difference is beyond chance, and
each effect is held against moments of the same kind in which nobody came: the same family of signal, a similar
severity, an episode that had lasted as long. Nothing here is summed up by teacher.
"""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Sequence
from operator import attrgetter
from statistics import fmean, stdev
from typing import Any, NamedTuple

from django.db.models import Exists, OuterRef, Q

from gaia_site.database.plans import planned_anew
from usability.effect_measures import WINDOW, BeforeAfter, Stretch, measure_of, measured
from usability.kinds import AlertState, AlertVerb
from usability.models import FrustrationEvent, Intervention, TeacherDashboardAlert, UnhelpedMoment
from usability.proportions import Share, gap, gap_of_gaps, pooled
from usability.querysets import EVENT_SEVERITY_RANK

# Rows that were on their way at the end of the window have come by then.
GRACE = dt.timedelta(seconds=30)
COUNTED_AT_LEAST = 5
EPISODES_AT_LEAST = 5
# How long an episode had lasted when it is looked at (landmark analysis: Anderson, Cain and Gelber 1983): help is
# compared with episodes that went on until the nearest, from that moment on. They lie close together: the later one looks,
# the more of a struggle lies before and the less after, which would pass for an effect (`python -m bench.placebo`).
LANDMARKS_S = (0, 30, 60, 90, 120, 150, 180, 240, 300, 420, 600)
# An episode ends where its last signal did, and its card stands a moment longer.
STILL_SHOWN = dt.timedelta(seconds=30)
# One moment is unlike the others only so many of their standard deviations from their mean.
UNUSUAL = 2
COMPARED_BACK = dt.timedelta(days=90)
COMPARED_MOST = 500
# Metrics must still be there to measure; what a stopped system has missed for longer is left out.
MEASURED_BACK = dt.timedelta(days=3)

BETTER, WORSE, UNCLEAR, INSUFFICIENT = "better", "worse", "unclear", "insufficient_data"
MORE, LIKE, LESS = "more_than_without_help", "like_without_help", "less_than_without_help"
NOTE = (
    "What came after is not proof of what helped: help comes when things are worst, and the worst mostly gets "
    "better by itself. Compare with what came after where nobody helped."
)


class Likeness(NamedTuple):
    """What makes a moment without help like one with it."""

    family: str
    after_s: int
    severities: tuple[str, ...]

    def moments(self) -> Q:
        """Those of `UnhelpedMoment`."""
        return Q(family=self.family, after_s=self.after_s, severity__in=self.severities)


def began_at(intervention: Intervention) -> dt.datetime:
    """Help is noted when it is over: it began with *On my way*, where that was said shortly before.

    By the steps, for an alert that has come back has forgotten its first visit.
    """
    noted = began = intervention.at
    for step in sorted(intervention.alert.steps.all(), key=attrgetter("at")):
        if step.undone_at is None and noted - WINDOW <= step.at <= noted:
            if step.verb == AlertVerb.ON_MY_WAY:
                began = step.at
            elif step.before["state"] == AlertState.NEW:
                began = noted
    return began


def likeness_of(intervention: Intervention) -> Likeness | None:
    """None where there was no episode, or it was over by then: those that go on are no measure for that."""
    alert, event, began = intervention.alert, intervention.alert.event, began_at(intervention)
    if event is None or (event.ended_at is not None and began > event.ended_at + STILL_SHOWN):
        return None
    landmark = landmark_of((began - event.detected_at).total_seconds())
    return Likeness(alert.alert_type, landmark, similar_severities(event.severity))


def verdict_of(before: Share, after: Share) -> str:
    """better, worse, unclear or insufficient_data.

    Better or worse only where the 95 % interval of the difference leaves zero out.
    """
    change = gap(before, after)
    if change is None or min(before.n, after.n) < COUNTED_AT_LEAST:
        return INSUFFICIENT
    return BETTER if change.low > 0 else WORSE if change.high < 0 else UNCLEAR


def comparison_of(own: BeforeAfter, unhelped: BeforeAfter, episodes: int) -> str:
    """Whether the change with help was more than, like or less than without; or insufficient_data."""
    change, other = gap(own.before, own.after), gap(unhelped.before, unhelped.after)
    counted = min(own.before.n, own.after.n, unhelped.before.n, unhelped.after.n)
    if change is None or other is None or counted < COUNTED_AT_LEAST or episodes < EPISODES_AT_LEAST:
        return INSUFFICIENT
    between = gap_of_gaps(change, other)
    return MORE if between.low > 0 else LESS if between.high < 0 else LIKE


def measure_due(*, now: dt.datetime, limit: int = 100, among: Sequence[uuid.UUID] | None = None) -> int:
    """Measure what is due: moments without help first, for effects are held against them. How many of both."""
    return measure_unhelped(now=now, limit=limit, among=among) + measure_helped(now=now, limit=limit)


# ---------------------------------------------------------------- where somebody helped


def measure_helped(*, now: dt.datetime, limit: int = 100) -> int:
    """Fill in the effect of interventions whose time after has passed; how many. At most `limit` a call."""
    due = list(
        Intervention.objects.filter(effect__isnull=True, at__lte=now - WINDOW - GRACE)
        .select_related("alert__event", "alert__classroom")
        .prefetch_related("alert__steps")
        .order_by("at", "id")[:limit]
    )
    found = measured([_stretch_of(one) for one in due])
    count = 0
    for intervention, course in zip(due, found, strict=True):
        effect = _effect(intervention, course.around())
        count += Intervention.objects.filter(pk=intervention.pk, effect__isnull=True).update(effect=effect)
    return count


def _stretch_of(intervention: Intervention) -> Stretch:
    alert, began = intervention.alert, began_at(intervention)
    pupils = (alert.student_id,) if alert.student_id else _on_card_since(alert, began)
    return Stretch(pupils, alert.app_name, began, measure_of(alert.alert_type), alert.classroom_id)


def _on_card_since(card: TeacherDashboardAlert, began: dt.datetime) -> tuple[str, ...]:
    """Those who are still on a card about the class are the ones whom the help did not reach: the others count too."""
    former = card.details.get("former_students", {})
    left_since = (one for one, at in former.items() if dt.datetime.fromisoformat(at) >= began)
    return *card.details.get("students", ()), *left_since


def _effect(intervention: Intervention, own: BeforeAfter) -> dict[str, Any]:
    change = gap(own.before, own.after)
    unhelped, compared = _compared(intervention, own)
    return {
        "before": own.before.as_json(),
        "after": own.after.as_json(),
        "change": change.as_json() if change else None,
        "verdict": verdict_of(own.before, own.after),
        "measure": measure_of(intervention.alert.alert_type),
        "window_s": int(WINDOW.total_seconds()),
        "unhelped": unhelped,
        "compared": compared,
        "note": NOTE,
    }


def _compared(intervention: Intervention, own: BeforeAfter) -> tuple[dict[str, Any] | None, str]:
    alert, likeness = intervention.alert, likeness_of(intervention)
    if likeness is None:
        return None, INSUFFICIENT
    moments = UnhelpedMoment.objects.filter(likeness.moments(), at__gte=intervention.at - COMPARED_BACK)
    # The class itself if it has enough, else its school: pooled either way, so nobody can be told from it.
    for among, where in (
        ("class", Q(classroom=alert.classroom)),
        ("school", Q(classroom__school=alert.classroom.school_id)),
    ):
        found = list(moments.filter(where).exclude(event=alert.event).order_by("-at", "id")[:COMPARED_MOST])
        if len(found) >= EPISODES_AT_LEAST:
            others = [counts_of(one) for one in found]
            both = together(others)
            change, compared = gap(both.before, both.after), comparison_of(own, both, len(found))
            return {
                "before": both.before.as_json(),
                "after": both.after.as_json(),
                "change": change.as_json() if change else None,
                "episodes": len(found),
                "lasted_s": likeness.after_s,
                "among": among,
            }, LIKE if compared in (MORE, LESS) and not _is_unusual(own, others) else compared
    return None, INSUFFICIENT


def _is_unusual(own: BeforeAfter, others: Sequence[BeforeAfter]) -> bool:
    """Moments differ from one another by more than their counts do by chance: whether this one stands out even so."""
    mine, *theirs = (change.value for one in (own, *others) if (change := gap(one.before, one.after)))
    return len(theirs) >= EPISODES_AT_LEAST and abs(mine - fmean(theirs)) > UNUSUAL * stdev(theirs)


def landmark_of(lasted_s: float) -> int:
    """The nearest landmark."""
    return min(LANDMARKS_S, key=lambda one: abs(one - lasted_s))


def similar_severities(severity: str) -> tuple[str, ...]:
    """The severity and its neighbours."""
    rank = EVENT_SEVERITY_RANK.get(severity, 0)
    return tuple(name for name, other in EVENT_SEVERITY_RANK.items() if abs(other - rank) <= 1)


def counts_of(moment: UnhelpedMoment) -> BeforeAfter:
    """What was counted around a moment without help."""
    return BeforeAfter(Share(moment.before_good, moment.before_n), Share(moment.after_good, moment.after_n))


def together(moments: Sequence[BeforeAfter]) -> BeforeAfter:
    """Many moments as one."""
    return BeforeAfter(pooled([one.before for one in moments]), pooled([one.after for one in moments]))


def matched(
    helped: Sequence[Intervention], moments: Sequence[UnhelpedMoment]
) -> list[tuple[Intervention, UnhelpedMoment]]:
    """Each help with the moment like it that is nearest in time, where there is one; no episode serves twice.

    So both sides have the same mixture of signals (matching without replacement: Stuart 2010, section 3.1).
    """
    by_landmark: dict[tuple[str, int], list[UnhelpedMoment]] = {}
    for moment in moments:
        by_landmark.setdefault((moment.family, moment.after_s), []).append(moment)
    pairs, taken = [], set()
    for one in helped:
        if (likeness := likeness_of(one)) is None:
            continue
        free = [
            (abs(moment.at - one.at), moment.pk, moment)
            for moment in by_landmark.get((likeness.family, likeness.after_s), ())
            if moment.severity in likeness.severities and moment.event_id not in taken
        ]
        if free:
            *_, nearest = min(free)
            taken.add(nearest.event_id)
            pairs.append((one, nearest))
    return pairs


# ---------------------------------------------------------------- where nobody did


def unhelped_due(*, now: dt.datetime, limit: int) -> list[uuid.UUID]:
    """The episodes to measure, oldest first. The search passes all that were measured within `MEASURED_BACK`."""
    return list(_unhelped_events(now).order_by("resolved_at", "id").values_list("pk", flat=True)[:limit])


def measure_unhelped(*, now: dt.datetime, limit: int = 100, among: Sequence[uuid.UUID] | None = None) -> int:
    """Measure episodes that are over and that nobody came to; how many moments were written.

    `among`: some of `unhelped_due`, which spares the search.
    """
    due = unhelped_due(now=now, limit=limit) if among is None else among
    with planned_anew():  # a kept plan makes the search all the same
        events = list(_unhelped_events(now).filter(pk__in=due))
    stretches = [
        Stretch(
            (event.student_id,),
            event.app_name,
            event.detected_at,
            measure_of(event.event_type),
            event.classroom_id,
            _landmarks_reached(event)[-1],
        )
        for event in events
    ]
    rows = [
        _moment(event, landmark, course.around(landmark))
        for event, course in zip(events, measured(stretches), strict=True)
        for landmark in _landmarks_reached(event)
    ]
    return len(UnhelpedMoment.objects.bulk_create(rows, ignore_conflicts=True))


def _landmarks_reached(event: Any) -> list[int]:
    lasted_s = max(0.0, (event.ended_at - event.detected_at).total_seconds())
    return [one for one in LANDMARKS_S if one <= lasted_s]


def _moment(event: Any, after_s: int, counted: BeforeAfter) -> UnhelpedMoment:
    return UnhelpedMoment(
        event=event,
        classroom_id=event.classroom_id,
        family=event.event_type,
        severity=event.severity,
        after_s=after_s,
        at=event.detected_at + dt.timedelta(seconds=after_s),
        measure=measure_of(event.event_type),
        before_good=counted.before.right,
        before_n=counted.before.n,
        after_good=counted.after.right,
        after_n=counted.after.n,
    )


def _unhelped_events(now: dt.datetime) -> Any:
    """Ended episodes not measured yet, where neither the pupil nor the class was helped around them."""
    around = {"at__gte": OuterRef("detected_at") - WINDOW, "at__lte": OuterRef("ended_at") + WINDOW}
    of_pupil = Intervention.objects.filter(alert__student=OuterRef("student_id"), **around)
    of_class = Intervention.objects.filter(
        alert__classroom=OuterRef("classroom_id"), alert__student__isnull=True, **around
    )
    # An alert that has come back knows of its first visit by its steps alone.
    stepped = Q(steps__verb__in=(AlertVerb.ON_MY_WAY, AlertVerb.RESOLVE), steps__undone_at=None)
    visited = TeacherDashboardAlert.objects.filter(
        Q(helping_at__isnull=False) | stepped, event=OuterRef("pk")
    )
    measured_before = UnhelpedMoment.objects.filter(event=OuterRef("pk"))
    return FrustrationEvent.objects.filter(
        ~Exists(measured_before),
        ~Exists(of_pupil),
        ~Exists(of_class),
        ~Exists(visited),
        ~Q(details__contains={"closed_by": "late"}),  # taken back: the pupil was at work
        resolved_at__gte=now - MEASURED_BACK,
        resolved_at__lte=now - WINDOW - GRACE,
        ended_at__isnull=False,
        ended_at__lte=now - WINDOW - GRACE,
        resolved_by__isnull=True,
        classroom__isnull=False,
    )
