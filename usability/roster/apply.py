"""Writes what a plan says, a set of rows at a time, all of it or nothing."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable
from typing import Any

from django.contrib.auth import get_user_model
from django.contrib.auth.hashers import make_password
from django.db import connection, transaction
from django.utils.crypto import salted_hmac

from usability.models import Classroom, ClassroomTeacher, Enrollment, School, Student
from usability.roster.parse import RosterFile
from usability.roster.plan import Change, Ending, Plan, plan_import

ROWS_A_STATEMENT = 1_000
# The advisory lock of this one duty: any number nobody else takes, here the letters "rost".
LOCK = 0x726F7374
PSEUDONYM_SALT = "usability.roster.pseudonym"
PSEUDONYM_CHARACTERS = 24  # 96 bits: no two of a million pupils share one


def pseudonym_of(sourced_id: str) -> str:
    """The stable pseudonym of a pupil whose roster has no usable one: keyed by SECRET_KEY, never the name."""
    digest = salted_hmac(PSEUDONYM_SALT, sourced_id, algorithm="sha256").hexdigest()
    return f"p-{digest[:PSEUDONYM_CHARACTERS]}"


def import_roster(roster: RosterFile, *, now: dt.datetime, is_dry_run: bool = False) -> Plan:
    """Compare and, unless it is a dry run, write in the same transaction; gives what was compared.

    Imports come one after another. Raises RosterError, and Django's IntegrityError where somebody else
    changed the roster in between; nothing is written then.
    """
    if is_dry_run:
        return plan_import(roster, now=now, pseudonym=pseudonym_of)
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_advisory_xact_lock(%s)", [LOCK])
        plan = plan_import(roster, now=now, pseudonym=pseudonym_of)
        if not plan.is_empty:
            _write(plan, now)
    return plan


def _write(plan: Plan, now: dt.datetime) -> None:
    _schools(plan, now)
    school_keys = _keys(
        School, [row.school for row in _rows(plan.classes)] + [r.school for r in _rows(plan.pupils)]
    )
    _classes(plan, school_keys, now)
    _accounts(plan)
    class_keys = _keys(
        Classroom,
        [row.classroom for row in plan.places.added] + [row.classroom for row in plan.teachers.added],
    )
    _places(plan, class_keys, now)
    _teachers(plan, class_keys, now)
    # Last, for whoever asks for help waits for the row of a pupil who is being added. That places name pupils who are not
    # there yet is judged when the transaction ends.
    _pupils(plan, school_keys, now)


def _rows(diff: Any) -> list[Any]:
    return [*diff.added, *(change.row for change in diff.changed)]


def _keys(model: Any, sourced_ids: Iterable[str]) -> dict[str, Any]:
    found = model.objects.filter(sourced_id__any=set(sourced_ids))
    return dict(found.values_list("sourced_id", "pk"))


def _schools(plan: Plan, now: dt.datetime) -> None:
    _create(School, (School(sourced_id=row.sourced_id, name=row.name) for row in plan.schools.added))
    changed = [School(pk=change.key, name=change.row.name, updated_at=now) for change in plan.schools.changed]
    _update(School, changed, ["name"])


def _classes(plan: Plan, school_keys: dict[str, Any], now: dt.datetime) -> None:
    def room(row: Any, **more: Any) -> Classroom:
        school = school_keys[row.school]
        return Classroom(
            sourced_id=row.sourced_id, name=row.name, subject=row.subject, school_id=school, **more
        )

    _create(Classroom, (room(row) for row in plan.classes.added))
    touched = [one.key for one in (*plan.classes.changed, *plan.classes.ended)]
    # In the order in which detection takes classes, or each could wait for what the other has.
    list(Classroom.objects.select_for_update(no_key=True).filter(pk__any=touched).order_by("pk"))
    changed = [room(change.row, pk=change.key, updated_at=now) for change in plan.classes.changed]
    # A new Classroom object is not archived: one that comes back is used again.
    _update(Classroom, changed, ["name", "subject", "school", "is_archived"])
    ended = [ending.key for ending in plan.classes.ended]
    Classroom.objects.filter(pk__any=ended).update(is_archived=True, updated_at=now)


def _pupils(plan: Plan, school_keys: dict[str, Any], now: dt.datetime) -> None:
    # In the order of `StudentQuerySet.ensure`: an app may be naming the same pupils, and would wait for us as we for it.
    added = sorted(plan.pupils.added, key=lambda row: row.student_id)
    pupils = [
        Student(
            student_id=row.student_id,
            sourced_id=row.sourced_id,
            display_name=row.display_name,
            school_id=school_keys.get(row.school),
        )
        for row in added
    ]
    # An app may have named a pupil since the plan was made: the row it made is taken over. All by one statement, so that
    # nobody waits while Django prepares the next ones.
    Student.objects.bulk_create(
        pupils,
        update_conflicts=True,
        unique_fields=["student_id"],
        update_fields=["sourced_id", "display_name", "school"],
    )
    placed, unplaced = [], []
    for change in plan.pupils.changed:
        pupil = Student(
            pk=change.key,
            sourced_id=change.row.sourced_id,
            display_name=change.row.display_name,
            school_id=school_keys.get(change.row.school),
            updated_at=now,
        )
        (placed if change.row.school else unplaced).append(pupil)
    _update(Student, placed, ["sourced_id", "display_name", "school"])
    _update(Student, unplaced, ["sourced_id", "display_name"])


def _accounts(plan: Plan) -> None:
    users = get_user_model()
    _create(
        users,
        (
            users(
                username=row.username,
                first_name=row.first_name,
                last_name=row.last_name,
                # None can be guessed: an admin sets one, or another sign-in does.
                password=make_password(None),
            )
            for row in plan.accounts.added
        ),
    )


def _places(plan: Plan, class_keys: dict[str, Any], now: dt.datetime) -> None:
    """Free, end, change, add: in this order no step meets a sourcedId or a place another still holds."""
    rekeyed = [change.key for change in plan.places.changed if "sourced_id" in change.fields]
    Enrollment.objects.filter(pk__any=[*plan.freed, *rekeyed]).update(sourced_id=None, updated_at=now)
    for on, endings in _by_day(plan.places.ended).items():
        Enrollment.objects.filter(pk__any=endings).update(ended_on=on, updated_at=now)
    _reopen([change.key for change in plan.places.changed if "ended_on" in change.fields], now)
    changed = [_rekeyed(change, now) for change in plan.places.changed if "sourced_id" in change.fields]
    _update(Enrollment, changed, ["sourced_id"])
    _create(
        Enrollment,
        (
            Enrollment(
                sourced_id=row.sourced_id,
                classroom_id=class_keys[row.classroom],
                student_id=row.student_id,
            )
            for row in plan.places.added
        ),
    )


def _reopen(keys: list[Any], now: dt.datetime) -> None:
    """Each with its seat, unless somebody has that now. Of several who come back to one, who left last has it."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE usability_enrollment e SET ended_on = NULL, updated_at = %s,"
            " seat = CASE WHEN back.turn = 1 AND NOT EXISTS (SELECT FROM usability_enrollment other"
            "   WHERE other.classroom_id = e.classroom_id AND other.seat = e.seat AND other.ended_on IS NULL)"
            " THEN e.seat ELSE '' END"
            " FROM (SELECT id, row_number() OVER (PARTITION BY classroom_id, seat ORDER BY ended_on DESC, id) AS turn"
            "   FROM usability_enrollment WHERE id = ANY(%s)) back WHERE e.id = back.id",
            [now, keys],
        )


def _rekeyed(change: Change, now: dt.datetime) -> Enrollment:
    return Enrollment(pk=change.key, sourced_id=change.row.sourced_id, updated_at=now)


def _by_day(endings: Iterable[Ending]) -> dict[dt.date | None, list[Any]]:
    days: dict[dt.date | None, list[Any]] = {}
    for ending in endings:
        days.setdefault(ending.on, []).append(ending.key)
    return days


def _teachers(plan: Plan, class_keys: dict[str, Any], now: dt.datetime) -> None:
    ClassroomTeacher.objects.filter(pk__any=[ending.key for ending in plan.teachers.ended]).delete()
    changed = [
        ClassroomTeacher(
            pk=change.key,
            role=change.row.role,
            sourced_id=change.row.sourced_id,
            user_sourced_id=change.row.user_sourced_id,
            updated_at=now,
        )
        for change in plan.teachers.changed
    ]
    _update(ClassroomTeacher, changed, ["role", "sourced_id", "user_sourced_id"])
    names = {row.username for row in plan.teachers.added}
    users = dict(get_user_model().objects.filter(username__any=names).values_list("username", "pk"))
    _create(
        ClassroomTeacher,
        (
            ClassroomTeacher(
                classroom_id=class_keys[row.classroom],
                user_id=users[row.username],
                role=row.role,
                sourced_id=row.sourced_id,
                user_sourced_id=row.user_sourced_id,
            )
            for row in plan.teachers.added
        ),
    )


def _create(model: Any, rows: Iterable[Any]) -> None:
    model.objects.bulk_create(list(rows), batch_size=ROWS_A_STATEMENT)


def _update(model: Any, rows: list[Any], fields: list[str]) -> None:
    """By one statement. Django's `bulk_update` takes half a minute for ten thousand rows (measured), and the alerts of
    changed classes wait until all is written.
    """
    if not rows:
        return
    columns = [model._meta.get_field(name) for name in ("id", *fields, "updated_at")]  # noqa: SLF001
    arrays = ", ".join(f"%s::{column.db_type(connection)}[]" for column in columns)
    names = ", ".join(column.column for column in columns)
    changes = ", ".join(f"{column.column} = v.{column.column}" for column in columns[1:])
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE {model._meta.db_table} AS t SET {changes}"  # noqa: S608, SLF001 - constants
            f" FROM unnest({arrays}) AS v ({names}) WHERE t.id = v.id",
            [[getattr(row, column.attname) for row in rows] for column in columns],
        )
