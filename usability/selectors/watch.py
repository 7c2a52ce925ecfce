"""The two short polls that all classroom WebSockets share: one for changed alerts, one for changed seats."""

import datetime as dt
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import TYPE_CHECKING

from django.db.models import Func, JSONField
from django.utils import timezone

from gaia_site.database.compiled import Parameter, compiled_once
from usability.errors import NotFound
from usability.models import Classroom, ClassroomMetricsSnapshot, TeacherDashboardAlert
from usability.selectors.activity import presence_of, present_in
from usability.selectors.live import LOOK_BACK, seats_of
from usability.selectors.signals import alerts_after_each, rosters_of, signal_of, with_people

if TYPE_CHECKING:
    import uuid
    from collections.abc import Mapping, Sequence

    from django.db.models import QuerySet

    from usability.selectors.shapes import AlertChange, Seat, Signal


# A snapshot is taken within a minute of its window, so an older one is not news. Without this bound, every
# poll would search for a long-idle class's last snapshot among all that other classes have had since.
SNAPSHOT_AGE_MAX = dt.timedelta(minutes=15)
# These keys hold most of an alert's details, and a seat shows none of them.
_BRIEF_DETAILS = Func(
    "details", template="%(expressions)s - '{findings,observations,strip}'::text[]", output_field=JSONField()
)


@dataclass(frozen=True, slots=True)
class Baseline:
    """What has already been read about a classroom.

    That is its alerts up to `cursor`, its seats by pseudonym, and the id of each app's latest snapshot.
    """

    classroom_id: uuid.UUID
    cursor: int = 0
    seats: Mapping[str, Seat] = field(default_factory=dict)
    snapshot_ids: frozenset[uuid.UUID] = frozenset()


@dataclass(frozen=True, slots=True)
class PollResult:
    """The changes that one poll found. `baseline` is the baseline for the next poll.

    `removed_ids` holds the pseudonyms of the students who are no longer in the class.
    """

    baseline: Baseline
    changes: tuple[AlertChange, ...] = ()
    seats: tuple[Seat, ...] = ()
    removed_ids: tuple[str, ...] = ()
    snapshots: tuple[ClassroomMetricsSnapshot, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether nothing has changed."""
        return not (self.changes or self.seats or self.removed_ids or self.snapshots)


def poll_alerts(classes: Sequence[Baseline]) -> list[PollResult]:
    """Return the changed alerts of each class. Raise `NotFound` if a class no longer exists.

    This takes one query for any number of classes, plus a fixed number more if any of them has changes.
    """
    keys = list({baseline.classroom_id for baseline in classes})
    # Read the sequence numbers before the rows. Once a number is visible, so are all changes below it, and
    # the cursor therefore never gets ahead of the rows.
    newest = dict(_alert_seqs(keys=keys))
    if len(newest) < len(keys):
        raise NotFound
    # If a class is listed twice, read from its lower cursor.
    by_cursor = sorted(classes, key=attrgetter("cursor"), reverse=True)
    behind = {
        baseline.classroom_id: baseline.cursor
        for baseline in by_cursor
        if baseline.cursor < newest[baseline.classroom_id]
    }
    # Do not paginate. If a page ended between an alert's first sequence number and its last, the alert would
    # never be reported as new.
    changes = alerts_after_each(behind)
    return [
        _changed_alerts(baseline, newest[baseline.classroom_id], changes.get(baseline.classroom_id, ()))
        for baseline in classes
    ]


def poll_seats(classes: Sequence[Baseline], *, now: dt.datetime | None = None) -> list[PollResult]:
    """Return the changed seats, removed students and new snapshots of each class, in four queries."""
    now = now or timezone.now()
    keys = list({baseline.classroom_id for baseline in classes})
    seats = _seats(keys, now)
    # This is not compiled once, because a join with `as_uuids` would read the recent snapshots of all classes.
    recent = ClassroomMetricsSnapshot.objects.watched().filter(
        classroom_id__in=keys, window_end__gt=now - SNAPSHOT_AGE_MAX
    )
    snapshots: dict[uuid.UUID, list[ClassroomMetricsSnapshot]] = {key: [] for key in keys}
    # Order by the window first. A generic plan for the highest id would walk through all ids when there is no
    # recent snapshot.
    newest_first = recent.order_by("classroom_id", "app_name", "-window_end", "-id")
    for row in newest_first.distinct("classroom_id", "app_name"):
        snapshots[row.classroom_id].append(row)
    return [
        _changed_seats(baseline, seats[baseline.classroom_id], snapshots[baseline.classroom_id])
        for baseline in classes
    ]


@compiled_once
def _alert_seqs(*, keys: Parameter) -> QuerySet[Classroom]:
    return Classroom.objects.filter(pk__in=keys.as_uuids()).order_by().values_list("pk", "alert_seq")


@compiled_once
def _brief_alerts(*, keys: Parameter) -> QuerySet[TeacherDashboardAlert]:
    alerts = TeacherDashboardAlert.objects.filter(classroom_id__in=keys.as_uuids(), teacher=None).open()
    return with_people(alerts).defer("details").annotate(brief=_BRIEF_DETAILS)


def _changed_alerts(baseline: Baseline, newest: int, all_changes: Sequence[AlertChange]) -> PollResult:
    if newest <= baseline.cursor:
        return PollResult(replace(baseline, cursor=newest))  # moves back if a failover lost the last changes
    changes = tuple(change for change in all_changes if change.cursor > baseline.cursor)
    last_cursor = changes[-1].cursor if changes else baseline.cursor
    return PollResult(replace(baseline, cursor=max(newest, last_cursor)), changes)


def _changed_seats(
    baseline: Baseline, seats: dict[str, Seat], snapshots: list[ClassroomMetricsSnapshot]
) -> PollResult:
    return PollResult(
        baseline=replace(baseline, seats=seats, snapshot_ids=frozenset(row.pk for row in snapshots)),
        seats=tuple(seat for key, seat in seats.items() if baseline.seats.get(key) != seat),
        removed_ids=tuple(key for key in baseline.seats if key not in seats),
        snapshots=tuple(row for row in snapshots if row.pk not in baseline.snapshot_ids),
    )


def _seats(keys: list[uuid.UUID], now: dt.datetime) -> dict[uuid.UUID, dict[str, Seat]]:
    """Return the condition of each student, seated or not, by classroom and pseudonym."""
    rosters = rosters_of(keys)
    signals: dict[uuid.UUID, list[Signal]] = {key: [] for key in keys}
    for alert in _brief_alerts(keys=keys):
        alert.details = alert.brief
        signals[alert.classroom_id].append(signal_of(alert, rosters[alert.classroom_id]))
    presence = presence_of(set().union(*rosters.values()), since=now - LOOK_BACK, until=now)
    return {
        key: seats_of(rosters[key], signals[key], present_in(key, rosters[key], presence), now)
        for key in keys
    }
