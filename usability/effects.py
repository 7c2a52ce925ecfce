"""Measurement of what changed after a teacher's help, with confidence intervals, compared with no help.

An improvement does not prove that the help worked: teachers help when things are at their worst, and the
worst mostly improves by itself (regression to the mean). A verdict is therefore only given if the difference
is statistically significant, and each effect is compared with *unhelped moments*. These controls have the
same family of signal and a similar severity, and their episode had lasted as long. Nothing here is aggregated
by teacher.
"""

import datetime as dt
import uuid
from collections.abc import Sequence
from math import sqrt
from operator import attrgetter
from statistics import fmean
from typing import Any, NamedTuple

from django.db.models import Case, Exists, OuterRef, Q, Subquery, When
from django.db.models.lookups import IsNull

from gaia_site.database.plans import without_prepared_statements
from usability.effect_measures import (
    RIGHT_ANSWERS,
    WINDOW,
    WORKING,
    BeforeAfter,
    Stretch,
    measure_of,
    measured,
)
from usability.kinds import RETRACTED, AlertState, AlertVerb
from usability.models import FrustrationEvent, Intervention, TeacherDashboardAlert, UnhelpedMoment
from usability.proportions import Gap, Share, averaged, gap, gap_of_gaps, mean_gap
from usability.querysets import EVENT_SEVERITY_RANK

# How long after the end of a window to wait for rows that are still in flight.
GRACE = dt.timedelta(seconds=30)
COUNTED_MIN = 5
EPISODES_MIN = 5
# The ages of an episode at which it is measured (landmark analysis: Anderson, Cain and Gelber 1983). Help is
# compared with the episodes that lasted until the nearest landmark, measured at that landmark. Landmarks are
# closely spaced because a later one has more of a struggle before it and less after it, which would look like
# an effect (see `python -m bench.placebo`).
LANDMARKS_S = (0, 30, 60, 90, 120, 150, 180, 240, 300, 420, 600)
# An episode ends at its last signal, but its card stays visible a little longer.
STILL_SHOWN = dt.timedelta(seconds=30)
COMPARED_BACK = dt.timedelta(days=90)
COMPARED_MAX = 500
# How far back episodes are measured, since their metrics must still exist. Any that a longer outage missed
# are skipped.
MEASURED_BACK = dt.timedelta(days=3)

BETTER, WORSE, UNCLEAR, INSUFFICIENT = "better", "worse", "unclear", "insufficient_data"
MORE, LIKE, LESS = "more_than_without_help", "like_without_help", "less_than_without_help"
NOTE = (
    "A change is not proof that the help caused it: teachers help when things are at their worst, and things "
    "often improve anyway. Compare it with similar episodes in which nobody helped."
)


class MatchCriteria(NamedTuple):
    """The criteria by which an unhelped moment is comparable to an intervention."""

    family: str
    after_s: int
    severities: tuple[str, ...]

    def moments(self) -> Q:
        """Return the filter that selects the matching `UnhelpedMoment` rows that have data on both sides."""
        alike = Q(family=self.family, after_s=self.after_s, severity__in=self.severities)
        return alike & Q(before_n__gt=0, after_n__gt=0)


def began_at(intervention: Intervention) -> dt.datetime:
    """Return when the help began: at a recent *On my way* if there was one, or else when the help was recorded.

    Teachers record help when it is over. The alert's steps are used because reopening an alert clears the
    fields about its first visit.
    """
    noted = began = intervention.at
    for step in sorted(intervention.alert.steps.all(), key=attrgetter("at")):
        if step.undone_at is None and noted - WINDOW <= step.at <= noted:
            if step.verb == AlertVerb.ON_MY_WAY:
                began = step.at
            elif step.before["state"] == AlertState.NEW:
                began = noted
    return began


def match_criteria_of(intervention: Intervention) -> MatchCriteria | None:
    """Return the criteria for an intervention's controls, or None if it has no episode or that had already ended.

    Ongoing episodes are not a valid comparison for one that was over.
    """
    alert, event, began = intervention.alert, intervention.alert.event, began_at(intervention)
    if event is None or (event.ended_at is not None and began > event.ended_at + STILL_SHOWN):
        return None
    landmark = landmark_of((began - event.detected_at).total_seconds())
    return MatchCriteria(alert.alert_type, landmark, similar_severities(event.severity))


def verdict_of(before: Share, after: Share) -> str:
    """Return the verdict on a change: better, worse, unclear or insufficient_data.

    It is better or worse only if the 95 % interval of the difference excludes zero. A visit's intervals are not
    widened for autocorrelation, which would take the struggle itself for noise. `comparison_of_visit` tells
    whether a run would have ended anyway.
    """
    return _verdict(_change_of_visit(before, after))


def verdict_of_visits(visits: Sequence[BeforeAfter]) -> str:
    """Return the verdict on the mean change over several visits.

    Each visit is compared with itself, so differences between pupils do not hide a change that they share.
    """
    return _verdict(_mean_change(visits))


def comparison_of_visit(own: BeforeAfter, others: Sequence[BeforeAfter], measure: str = RIGHT_ANSWERS) -> str:
    """Return whether the change with help was more than, like or less than without, or else insufficient_data.

    Episodes differ by more than sampling error, so to be more or less, it must also lie outside the controls'
    95 % prediction interval (Hahn and Meeker 1991). For `WORKING`, see `_worked_again`.
    """
    change, usual = _change_of_visit(own.before, own.after), _mean_change(others)
    if change is None or usual is None:
        return INSUFFICIENT
    # A prediction interval from n values is sqrt(n + 1) times as wide as the interval of their mean.
    reach = (usual.high - usual.value) * sqrt(len(others) + 1)
    found = _comparison(change, usual) if abs(change.value - usual.value) > reach else LIKE
    if found == MORE and measure == WORKING and comparison_of_visit(own, _worked_again(others)) != MORE:
        return LIKE
    return found


def comparison_of_visits(
    visits: Sequence[BeforeAfter], others: Sequence[BeforeAfter], measure: str = RIGHT_ANSWERS
) -> str:
    """Return the comparison with no help for the mean change over several visits."""
    change, usual = _mean_change(visits), _mean_change(others)
    found = INSUFFICIENT if change is None or usual is None else _comparison(change, usual)
    if found == MORE and measure == WORKING:
        return MORE if comparison_of_visits(_worked_again(visits), _worked_again(others)) == MORE else LIKE
    return found


def _worked_again(moments: Sequence[BeforeAfter]) -> list[BeforeAfter]:
    """Return the moments after which the student did any work. Help is "more" only if it is so among these too.

    A student who has left the room cannot be visited, and so makes no help look worse than it is.
    """
    return [one for one in moments if one.after.right]


def _change_of_visit(before: Share, after: Share) -> Gap | None:
    return gap(before, after) if min(before.n, after.n) >= COUNTED_MIN else None


def _mean_change(moments: Sequence[BeforeAfter]) -> Gap | None:
    if len(moments) < EPISODES_MIN:
        return None
    # Changes over a few answers can be equal by chance. They are taken to vary by at least one answer.
    one_answer = fmean(min(one.before.n, one.after.n) ** -2 for one in moments)
    return mean_gap([one.change for one in moments], variance_min=one_answer)


def _verdict(change: Gap | None) -> str:
    if change is None:
        return INSUFFICIENT
    return BETTER if change.low > 0 else WORSE if change.high < 0 else UNCLEAR


def _comparison(change: Gap, usual: Gap) -> str:
    between = gap_of_gaps(change, usual)
    return MORE if between.low > 0 else LESS if between.high < 0 else LIKE


def measure_due(*, now: dt.datetime, limit: int = 100, among: Sequence[uuid.UUID] | None = None) -> int:
    """Measure what is due and return the number of rows written. Controls go first, as effects depend on them."""
    return measure_unhelped(now=now, limit=limit, among=among) + measure_helped(now=now, limit=limit)


# ---------------------------------------------------------------- interventions


def measure_helped(*, now: dt.datetime, limit: int = 100) -> int:
    """Store the effect of up to `limit` interventions whose follow-up window has passed, and return their number."""
    due = list(
        Intervention.objects.filter(effect__isnull=True, at__lte=now - WINDOW - GRACE)
        .select_related("alert__event", "alert__classroom")
        .prefetch_related("alert__steps")
        .order_by("at", "id")[:limit]
    )
    found = measured([_stretch_of(one) for one in due])
    count = 0
    for intervention, series in zip(due, found, strict=True):
        effect = _effect_json(intervention, series.around())
        count += Intervention.objects.filter(pk=intervention.pk, effect__isnull=True).update(effect=effect)
    return count


def _stretch_of(intervention: Intervention) -> Stretch:
    alert, began = intervention.alert, began_at(intervention)
    pupils = (alert.student_id,) if alert.student_id else _on_card_since(alert, began)
    return Stretch(pupils, alert.app_name, began, measure_of(alert.alert_type), alert.classroom_id)


def _on_card_since(card: TeacherDashboardAlert, began: dt.datetime) -> tuple[str, ...]:
    """Return the students who are on a class-wide card or have left it since `began`.

    Counting only those who remain would measure just the students whom the help did not reach.
    """
    former = card.details.get("former_students", {})
    left_since = (one for one, at in former.items() if dt.datetime.fromisoformat(at) >= began)
    return *card.details.get("students", ()), *left_since


def _effect_json(intervention: Intervention, own: BeforeAfter) -> dict[str, Any]:
    change = gap(own.before, own.after)
    unhelped, compared = _compare_with_controls(intervention, own)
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


def _compare_with_controls(intervention: Intervention, own: BeforeAfter) -> tuple[dict[str, Any] | None, str]:
    alert, criteria = intervention.alert, match_criteria_of(intervention)
    if criteria is None:
        return None, INSUFFICIENT
    moments = UnhelpedMoment.objects.filter(criteria.moments(), at__gte=intervention.at - COMPARED_BACK)
    # Use the classroom's own controls if it has enough, or else the school's. Either way they are pooled, so
    # no student can be identified.
    for among, where in (
        ("class", Q(classroom=alert.classroom)),
        ("school", Q(classroom__school=alert.classroom.school_id)),
    ):
        found = list(moments.filter(where).exclude(event=alert.event).order_by("-at", "id")[:COMPARED_MAX])
        others = [counts_of(one) for one in found]
        if change := _mean_change(others):
            both = average_of(others)
            return {
                "before": both.before.as_json(),
                "after": both.after.as_json(),
                "change": change.as_json(),
                "episodes": len(found),
                "lasted_s": criteria.after_s,
                "among": among,
            }, comparison_of_visit(own, others, measure_of(alert.alert_type))
    return None, INSUFFICIENT


def landmark_of(lasted_s: float) -> int:
    """Return the landmark nearest to `lasted_s`."""
    return min(LANDMARKS_S, key=lambda one: abs(one - lasted_s))


def similar_severities(severity: str) -> tuple[str, ...]:
    """Return `severity` and the severities one rank above and below it."""
    rank = EVENT_SEVERITY_RANK.get(severity, 0)
    return tuple(name for name, other in EVENT_SEVERITY_RANK.items() if abs(other - rank) <= 1)


def counts_of(moment: UnhelpedMoment) -> BeforeAfter:
    """Return the counts before and after an unhelped moment."""
    return BeforeAfter(Share(moment.before_good, moment.before_n), Share(moment.after_good, moment.after_n))


def average_of(moments: Sequence[BeforeAfter]) -> BeforeAfter:
    """Return the mean of moments that have data on both sides. Each counts once, however many answers it has."""
    return BeforeAfter(averaged([one.before for one in moments]), averaged([one.after for one in moments]))


def match_controls(
    helped: Sequence[Intervention], moments: Sequence[UnhelpedMoment]
) -> list[tuple[Intervention, UnhelpedMoment]]:
    """Pair each intervention with the comparable unhelped moment nearest in time, if there is one.

    No episode is used twice. Both sides thus have the same mix of signals (matching without replacement:
    Stuart 2010, section 3.1).
    """
    by_landmark: dict[tuple[str, int], list[UnhelpedMoment]] = {}
    for moment in moments:
        by_landmark.setdefault((moment.family, moment.after_s), []).append(moment)
    pairs, taken = [], set()
    for intervention in helped:
        if (criteria := match_criteria_of(intervention)) is None:
            continue
        free = [
            (abs(moment.at - intervention.at), moment.pk, moment)
            for moment in by_landmark.get((criteria.family, criteria.after_s), ())
            if moment.severity in criteria.severities and moment.event_id not in taken
        ]
        if free:
            *_, nearest = min(free)
            taken.add(nearest.event_id)
            pairs.append((intervention, nearest))
    return pairs


# ---------------------------------------------------------------- unhelped moments


def unhelped_due(*, now: dt.datetime, limit: int) -> list[uuid.UUID]:
    """Return the ids of unhelped episodes still to be measured, oldest first.

    This is slow, because it scans past every episode already measured within `MEASURED_BACK`.
    """
    return list(_unhelped_events(now).order_by("resolved_at", "id").values_list("pk", flat=True)[:limit])


def measure_unhelped(*, now: dt.datetime, limit: int = 100, among: Sequence[uuid.UUID] | None = None) -> int:
    """Measure episodes that ended without help, and return the number of moments written.

    Pass some of the ids from `unhelped_due` as `among` to avoid repeating that search.
    """
    due = unhelped_due(now=now, limit=limit) if among is None else among
    with without_prepared_statements():  # a cached plan would still run the full search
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
        _unhelped_moment(event, landmark, series.around(landmark))
        for event, series in zip(events, measured(stretches), strict=True)
        for landmark in _landmarks_reached(event)
    ]
    return len(UnhelpedMoment.objects.bulk_create(rows, ignore_conflicts=True))


def _landmarks_reached(event: Any) -> list[int]:
    lasted_s = max(0.0, (event.ended_at - event.detected_at).total_seconds())
    return [one for one in LANDMARKS_S if one <= lasted_s]


def _unhelped_moment(event: Any, after_s: int, counted: BeforeAfter) -> UnhelpedMoment:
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
    """Return the ended, unmeasured episodes around which neither the student nor the class was helped."""
    around = {"at__gte": OuterRef("detected_at") - WINDOW, "at__lte": OuterRef("ended_at") + WINDOW}
    of_pupil = Intervention.objects.filter(alert__student=OuterRef("student_id"), **around)
    of_class = Intervention.objects.filter(
        alert__classroom=OuterRef("classroom_id"), alert__student__isnull=True, **around
    )
    # A shortcut for most of `of_pupil`. A helped episode is never measured, so every search meets it again.
    in_class = Intervention.objects.filter(
        classroom_id=OuterRef("classroom_id"), student_id=OuterRef("student_id"), **around
    )
    # For a reopened alert, only its steps record the first visit.
    stepped = Q(steps__verb__in=(AlertVerb.ON_MY_WAY, AlertVerb.RESOLVE), steps__undone_at=None)
    visited = TeacherDashboardAlert.objects.filter(
        Q(helping_at__isnull=False) | stepped, event=OuterRef("pk")
    )
    # A scalar subquery does one index lookup. With EXISTS, PostgreSQL may hash a year of moments instead.
    measured_before = UnhelpedMoment.objects.filter(event=OuterRef("pk")).values("event")[:1]
    # CASE fixes the order, cheapest first. The last two read a year of alerts, and with statistics that predate
    # these episodes PostgreSQL would run them even for those that are already measured.
    reasons = (
        IsNull(Subquery(measured_before), rhs=False),
        *map(Exists, (visited, in_class, of_pupil, of_class)),
    )
    ruled_out = (When(reason, then=False) for reason in reasons)
    return FrustrationEvent.objects.filter(
        Case(*ruled_out, default=True),
        ~Q(details__contains={"closed_by": RETRACTED}),  # the student was working
        resolved_at__gte=now - MEASURED_BACK,
        resolved_at__lte=now - WINDOW - GRACE,
        ended_at__isnull=False,
        ended_at__lte=now - WINDOW - GRACE,
        resolved_by__isnull=True,
        classroom__isnull=False,
    )
