"""Planning the students' places in classes."""

from collections.abc import Iterable
from typing import Any

from usability.models import Enrollment, Student
from usability.roster.parse import Enrolled, User
from usability.roster.plan import Ending, PlaceRow
from usability.roster.planner.draft import Draft, record_comparison


def plan_places(draft: Draft, rows: list[Enrolled], student_ids: dict[str, str]) -> None:
    """Plan the students' enrollments.

    An enrollment is matched by class and student first and by sourcedId second. An export that renumbers
    its enrollments therefore neither empties a class nor loses its seats.
    """
    stored = list(
        Enrollment.objects.select_related("classroom").filter(classroom__sourced_id__any=draft.classes)
    )
    current = {(row.classroom.sourced_id, row.student_id): row for row in stored if row.ended_on is None}
    by_id = {
        row.sourced_id: row for row in Enrollment.objects.exclude(sourced_id=None).select_related("classroom")
    }
    kept: set[Any] = set()
    wanted: set[tuple[str, str]] = set()
    for row in rows:
        if row.user not in student_ids:
            draft.report_orphan("enrollments.csv", row, f"no pupil has the sourcedId {row.user}")
            continue
        place = PlaceRow(row.sourced_id, row.classroom, student_ids[row.user])
        pair = (place.classroom, place.student_id)
        if pair in wanted:
            draft.skip("enrollments.csv", row, "another row already enrols the pupil in this class")
            continue
        wanted.add(pair)
        holder = by_id.get(row.sourced_id)
        existing = current.get(pair) or (holder if holder and _pair_of(holder) == pair else None)
        _plan_place(draft, place, existing, holder)
        if existing is not None:
            kept.add(existing.pk)
    _end_places(draft, stored, kept)


def _plan_place(
    draft: Draft, place: PlaceRow, existing: Enrollment | None, holder: Enrollment | None
) -> None:
    if holder is not None and (existing is None or holder.pk != existing.pk):
        draft.plan.freed.append(holder.pk)
    if existing is None:
        draft.plan.places.added.append(place)
        return
    differs = {
        "sourced_id": existing.sourced_id != place.sourced_id,
        "ended_on": existing.ended_on is not None,
    }
    record_comparison(draft.plan.places, existing.pk, place, differs)


def _end_places(draft: Draft, stored: list[Enrollment], kept: set[Any]) -> None:
    table = draft.roster.enrollments
    named = {row.sourced_id: row for row in table.rows.values()}
    left = _students_of(user for user in draft.roster.users.rows.values() if user.is_deleted)
    freed = set(draft.plan.freed)
    # An orphaned row is no evidence that the stored enrollment has ended.
    orphans = {orphan.sourced_id for orphan in draft.plan.orphans if orphan.file == "enrollments.csv"}
    for row in stored:
        key = row.classroom.sourced_id
        if row.ended_on is not None or row.pk in kept or row.sourced_id is None or key is None:
            continue
        listed = named.get(row.sourced_id)
        is_over = (
            listed is not None
            or row.pk in freed
            or key in draft.gone_classes
            or (row.student_id in left and not draft.is_of_other_schools_than(draft.classes[key].school))
            or draft.has_all_enrollments_of(draft.classes[key])
        )
        if is_over and row.sourced_id not in orphans:
            today = draft.today_in(key)
            on = listed.end_date if listed and listed.end_date and listed.end_date < today else today
            place = PlaceRow(row.sourced_id, key, row.student_id)
            draft.plan.places.ended.append(Ending(row.pk, place, on))


def _students_of(users: Iterable[User]) -> set[str]:
    keys = [user.sourced_id for user in users]
    return set(Student.objects.filter(sourced_id__any=keys).values_list("student_id", flat=True))


def _pair_of(row: Enrollment) -> tuple[str | None, str]:
    return row.classroom.sourced_id, row.student_id
