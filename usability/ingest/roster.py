"""Bulk lookup and caching of the classroom that a student's metrics belong to.

A student id that is on no roster gets a `Student` row without a classroom, so that an admin can see it.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache

from django.db.models import TextField
from django.db.models.functions import Cast
from django.utils import timezone

from usability.models import App, Enrollment, Student

CACHE_LIMIT = 200_000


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
    found: dict[str, tuple[Place, ...]] = {}
    rows = (
        Enrollment.objects.current()
        .filter(student_id__in=student_ids)
        .order_by("-created_at", "-id")
        .values_list(
            "student_id", Cast("classroom_id", TextField()), Cast("classroom__app_names", TextField())
        )
    )
    place_of = cache(_place_of)  # decode each class once, and share it between its students
    for student_id, classroom_id, app_names in rows:
        found[student_id] = (*found.get(student_id, ()), place_of(classroom_id, app_names))
    if classless := [student_id for student_id in student_ids if student_id not in found]:
        known = Student.objects.filter(student_id__in=classless).values_list("student_id", flat=True)
        found |= dict.fromkeys(known, ())
    if use_current_lesson and (
        in_several := [student_id for student_id, places in found.items() if len(places) > 1]
    ):
        now = timezone.now()
        for classroom_id, _, _, learners in Enrollment.objects.filter(student_id__in=in_several).lessons(
            now, now
        ):
            found |= dict.fromkeys(learners, (Place(classroom_id, frozenset()),))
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


def types_by_app() -> dict[str, frozenset[str]]:
    """Return the custom metric types that each app has registered."""
    rows = App.objects.exclude(metric_types=[]).values_list("name", "metric_types")
    return {name: frozenset(types) for name, types in rows}
