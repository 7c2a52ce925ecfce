"""What is new in classrooms since their cursors: the two short reads that all their sockets share."""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import TYPE_CHECKING

from django.utils import timezone

from usability.errors import NotFound
from usability.models import Classroom, ClassroomMetricsSnapshot, TeacherDashboardAlert
from usability.selectors.activity import presence_of, present_in
from usability.selectors.live import LOOK_BACK, seats_of
from usability.selectors.signals import alerts_after_each, rosters_of, signal_of, with_people

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Mapping, Sequence

    from usability.selectors.shapes import AlertChange, Seat, Signal


# One is taken within a minute of its window. Without a bound the last one of a class that has rested for long is looked
# for among all that other classes had since, at every poll.
SNAPSHOT_IS_NEWS = dt.timedelta(minutes=15)


@dataclass(frozen=True, slots=True)
class Known:
    """What has been read of a classroom: its alerts up to `cursor`, its seats by pseudonym, each app's last snapshot."""

    classroom_id: uuid.UUID
    cursor: int = 0
    seats: Mapping[str, Seat] = field(default_factory=dict)
    snapshot_ids: frozenset[uuid.UUID] = frozenset()


@dataclass(frozen=True, slots=True)
class News:
    """What has changed; `known` is what the next reading is compared with."""

    known: Known
    changes: tuple[AlertChange, ...] = ()
    seats: tuple[Seat, ...] = ()
    snapshots: tuple[ClassroomMetricsSnapshot, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to tell."""
        return not (self.changes or self.seats or self.snapshots)


def news_of_alerts(classes: Sequence[Known]) -> list[News]:
    """The alerts that have changed in each.

    One query however many classes there are, and a few more, for all together, where any has some. Raises `NotFound` where one is gone.
    """
    keys = {known.classroom_id for known in classes}
    # Read before the rows: a number that is visible has all below it visible, so the cursor never runs ahead.
    newest = dict(Classroom.objects.filter(pk__in=keys).order_by().values_list("pk", "alert_seq"))
    if len(newest) < len(keys):
        raise NotFound
    # A class that is asked for twice is read from its lower cursor.
    by_cursor = sorted(classes, key=attrgetter("cursor"), reverse=True)
    behind = {one.classroom_id: one.cursor for one in by_cursor if one.cursor < newest[one.classroom_id]}
    # All at once: a page could end between an alert's first number and its last, and it would never be told as new.
    changes = alerts_after_each(behind)
    return [
        _changed_alerts(one, newest[one.classroom_id], changes.get(one.classroom_id, ())) for one in classes
    ]


def news_of_seats(classes: Sequence[Known], *, now: dt.datetime | None = None) -> list[News]:
    """The seats that have changed in each, and its new snapshots, by four queries. A first reading reports none."""
    now = now or timezone.now()
    keys = {known.classroom_id for known in classes}
    seats = _seats(keys, now)
    recent = ClassroomMetricsSnapshot.objects.watched().filter(
        classroom_id__in=keys, window_end__gt=now - SNAPSHOT_IS_NEWS
    )
    snapshots: dict[uuid.UUID, list[ClassroomMetricsSnapshot]] = {key: [] for key in keys}
    # By the window first: a kept plan for the highest id goes down all ids where there is no recent one.
    newest_first = recent.order_by("classroom_id", "app_name", "-window_end", "-id")
    for row in newest_first.distinct("classroom_id", "app_name"):
        snapshots[row.classroom_id].append(row)
    return [_changed_seats(one, seats[one.classroom_id], snapshots[one.classroom_id]) for one in classes]


def _changed_alerts(known: Known, newest: int, found: Sequence[AlertChange]) -> News:
    if newest <= known.cursor:
        return News(replace(known, cursor=newest))  # a lower one where a failover has lost the last changes
    changes = tuple(one for one in found if one.cursor > known.cursor)
    told = changes[-1].cursor if changes else known.cursor
    return News(replace(known, cursor=max(newest, told)), changes)


def _changed_seats(known: Known, seats: dict[str, Seat], snapshots: list[ClassroomMetricsSnapshot]) -> News:
    return News(
        known=replace(known, seats=seats, snapshot_ids=frozenset(row.pk for row in snapshots)),
        seats=tuple(seat for key, seat in seats.items() if known.seats and known.seats.get(key) != seat),
        snapshots=tuple(row for row in snapshots if known.seats and row.pk not in known.snapshot_ids),
    )


def _seats(keys: Collection[uuid.UUID], now: dt.datetime) -> dict[uuid.UUID, dict[str, Seat]]:
    """The condition of each pupil, seated or not, by classroom and pseudonym."""
    rosters = rosters_of(keys)
    signals: dict[uuid.UUID, list[Signal]] = {key: [] for key in keys}
    for alert in with_people(
        TeacherDashboardAlert.objects.filter(classroom_id__in=keys, teacher=None).open()
    ):
        signals[alert.classroom_id].append(signal_of(alert, rosters[alert.classroom_id]))
    presence = presence_of(set().union(*rosters.values()), since=now - LOOK_BACK, until=now)
    return {
        key: seats_of(rosters[key], signals[key], present_in(key, rosters[key], presence), now)
        for key in keys
    }
