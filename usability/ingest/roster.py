"""Bulk lookup and caching of the classroom that a student's metrics belong to.

A student id that is on no roster gets a `Student` row without a classroom, so that an admin can see it.
"""

import json
import uuid
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache

from django.db import connection
from django.utils import timezone

from gaia_site.database.plans import without_prepared_statements
from usability.models import App, Student
from usability.querysets import OLDEST_THAT_COUNTS

CACHE_LIMIT = 200_000
# The conditions are those of `Enrollment.objects.current()` and `.lessons()`. Every help request waits for this
# query, and building it with the ORM would take longer than running it. A student's latest running lesson ranks
# first. Without a lesson, all the student's classes tie for the first rank.
_PLACES = """
SELECT student_id, classroom_id::text, app_names::text FROM (
  SELECT e.id, e.created_at, e.student_id, e.classroom_id, c.app_names, rank() OVER (
    PARTITION BY e.student_id ORDER BY lesson.lesson_begun_at DESC NULLS LAST, lesson.id DESC
  )
  FROM usability_enrollment e JOIN usability_classroom c ON c.id = e.classroom_id
  LEFT JOIN LATERAL (
    SELECT c.id, c.lesson_begun_at WHERE c.lesson_begun_at <= %(lesson_at)s AND c.lesson_ends_at > %(lesson_at)s
  ) AS lesson ON true
  WHERE e.student_id = ANY(%(students)s) AND e.ended_on IS NULL AND NOT c.is_archived
) AS ranked WHERE rank = 1 ORDER BY created_at DESC, id DESC
"""
_APPS_OF = """
SELECT student, app_name FROM unnest(%s::text[]) AS student, LATERAL (
  SELECT app_name FROM usability_metrics WHERE student_id = student AND "timestamp" >= %s LIMIT 1
) AS recent
"""


@dataclass(frozen=True, slots=True)
class Place:
    """One of a student's classes, with the apps that the class lists."""

    classroom_id: uuid.UUID
    app_names: frozenset[str]


class Roster:
    """A cache of students' classes. It belongs to one event loop, whereas `look_up` runs in a thread."""

    def __init__(self, places: dict[str, tuple[Place, ...]] | None = None) -> None:
        self._places = places or {}

    def unknown(self, apps: Mapping[str, str]) -> dict[str, str]:
        """Return the entries of `apps` (student id to app name) whose student is not cached."""
        return {
            student_id: app_name for student_id, app_name in apps.items() if student_id not in self._places
        }

    def learn(self, places: dict[str, tuple[Place, ...]]) -> None:
        """Cache the result of `look_up`."""
        if len(self._places) > CACHE_LIMIT:
            self._places = {}
        self._places.update(places)

    def classroom_of(self, student_id: str, app_name: str) -> uuid.UUID | None:
        """Return the student's latest class that lists the app, or else the student's latest class."""
        places = self._places.get(student_id, ())
        for place in places:
            if app_name in place.app_names:
                return place.classroom_id
        return places[0].classroom_id if places else None


def places_of(
    student_ids: Collection[str], *, use_current_lesson: bool = True
) -> dict[str, tuple[Place, ...]]:
    """Return the classes of each student who has a `Student` row, latest enrollment first.

    A student who is in a lesson right now gets only that lesson's class. Pass `use_current_lesson=False`
    for historical metrics, to which the current lesson is irrelevant.
    """
    if not student_ids:
        return {}
    found: dict[str, tuple[Place, ...]] = {}
    lesson_at = timezone.now() if use_current_lesson else None
    # No single plan suits both one student and a whole school.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(_PLACES, {"students": list(student_ids), "lesson_at": lesson_at})
        rows = cursor.fetchall()
    place_of = cache(_place_of)  # decode each class once, and share it between its students
    for student_id, classroom_id, app_names in rows:
        found[student_id] = (*found.get(student_id, ()), place_of(classroom_id, app_names))
    if classless := [student_id for student_id in student_ids if student_id not in found]:
        known = Student.objects.filter(student_id__in=classless).values_list("student_id", flat=True)
        found |= dict.fromkeys(known, ())
    return found


def _place_of(classroom_id: str, app_names: str) -> Place:
    return Place(uuid.UUID(classroom_id), frozenset(json.loads(app_names)))


def look_up(
    apps: Mapping[str, str],
    *,
    use_current_lesson: bool = True,
    make_rows: Callable[[Mapping[str, str]], object] = Student.objects.ensure,
) -> dict[str, tuple[Place, ...]]:
    """Return `places_of` the students in `apps` (student id to app name), creating missing `Student` rows."""
    found = places_of(apps.keys(), use_current_lesson=use_current_lesson)
    missing = {student_id: app_name for student_id, app_name in apps.items() if student_id not in found}
    if missing:
        make_rows(missing)
    return found | dict.fromkeys(missing, ())


def renew(
    student_ids: Collection[str], *, make_rows: Callable[[Mapping[str, str]], object]
) -> dict[str, tuple[Place, ...]]:
    """Return `places_of` students who were cached, and create the rows of those who have only recent metrics.

    Erasure deletes the metrics before the row. So these were stored afterwards, while the student was still cached,
    and without a row no admin could find them.
    """
    found = places_of(student_ids)
    if missing := [student_id for student_id in student_ids if student_id not in found]:
        with connection.cursor() as cursor:
            cursor.execute(_APPS_OF, [missing, timezone.now() - OLDEST_THAT_COUNTS])
            apps = dict(cursor.fetchall())
        if apps:
            make_rows(apps)
    return found


def types_by_app() -> dict[str, frozenset[str]]:
    """Return the custom metric types that each app has registered."""
    rows = App.objects.exclude(metric_types=[]).values_list("name", "metric_types")
    return {name: frozenset(types) for name, types in rows}
