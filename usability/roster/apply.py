"""Writing an import plan to the database, with bulk statements in a single transaction."""

import datetime as dt
from collections.abc import Iterable
from typing import Any

from django.contrib.auth import get_user_model
from django.contrib.auth.hashers import make_password
from django.db import connection, transaction
from django.utils.crypto import salted_hmac

from usability.models import Classroom, ClassroomTeacher, Enrollment, School, Student
from usability.roster.parse import RosterFile
from usability.roster.plan import Change, Ending, Plan
from usability.roster.planner import plan_import

ROWS_A_STATEMENT = 1_000
# The advisory lock that serialises imports. Any unused number would do; this is "rost" in ASCII.
LOCK = 0x726F7374
PSEUDONYM_SALT = "usability.roster.pseudonym"
PSEUDONYM_CHARACTERS = 24  # 96 bits, so a collision among a million students is negligible


def pseudonym_of(sourced_id: str) -> str:
    """Return a stable pseudonym for a student without a usable id: an HMAC keyed with SECRET_KEY."""
    digest = salted_hmac(PSEUDONYM_SALT, sourced_id, algorithm="sha256").hexdigest()
    return f"p-{digest[:PSEUDONYM_CHARACTERS]}"


def import_roster(roster: RosterFile, *, now: dt.datetime, is_dry_run: bool = False) -> Plan:
    """Plan the import and, unless it is a dry run, apply it in the same transaction. Return the plan.

    Imports run one at a time. Raises `RosterError`, or Django's `IntegrityError` if somebody else changed the
    roster concurrently. Nothing is written in either case.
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
    _write_schools(plan, now)
    school_keys = _primary_keys(
        School,
        [row.school for row in _added_and_changed(plan.classes)]
        + [r.school for r in _added_and_changed(plan.pupils)],
    )
    _write_classes(plan, school_keys, now)
    _write_accounts(plan)
    class_keys = _primary_keys(
        Classroom,
        [row.classroom for row in plan.places.added] + [row.classroom for row in plan.teachers.added],
    )
    _write_enrollments(plan, class_keys, now)
    _write_teachers(plan, class_keys, now)
    # Write students last, because a help request blocks on the row of a student who is being inserted. The
    # enrollments above may refer to them already, since foreign keys are checked at the commit.
    _write_pupils(plan, school_keys, now)


def _added_and_changed(diff: Any) -> list[Any]:
    return [*diff.added, *(change.row for change in diff.changed)]


def _primary_keys(model: Any, sourced_ids: Iterable[str]) -> dict[str, Any]:
    found = model.objects.filter(sourced_id__any=set(sourced_ids))
    return dict(found.values_list("sourced_id", "pk"))


def _write_schools(plan: Plan, now: dt.datetime) -> None:
    _create(School, (School(sourced_id=row.sourced_id, name=row.name) for row in plan.schools.added))
    changed = [School(pk=change.key, name=change.row.name, updated_at=now) for change in plan.schools.changed]
    _update(School, changed, ["name"])


def _write_classes(plan: Plan, school_keys: dict[str, Any], now: dt.datetime) -> None:
    def room(row: Any, **more: Any) -> Classroom:
        school = school_keys[row.school]
        return Classroom(
            sourced_id=row.sourced_id,
            name=row.name,
            subject=row.subject,
            term_ids=row.term_ids,
            starts_on=row.starts_on,
            school_id=school,
            **more,
        )

    _create(Classroom, (room(row) for row in plan.classes.added))
    ended = [ending.key for ending in plan.classes.ended]
    # A returning student takes back a free seat, which no teacher may give away in the meantime.
    rejoined = [change.row.classroom for change in plan.places.changed if "ended_on" in change.fields]
    touched = [change.key for change in plan.classes.changed] + ended
    touched += _primary_keys(Classroom, rejoined).values()
    # Lock the classrooms in the same order as detection does, to avoid a deadlock.
    list(Classroom.objects.select_for_update(no_key=True).filter(pk__any=touched).order_by("pk"))
    changed = [room(change.row, pk=change.key, updated_at=now) for change in plan.classes.changed]
    # `is_archived` is False on these new instances, so a class that returns to the roster is unarchived.
    _update(Classroom, changed, ["name", "subject", "term_ids", "starts_on", "school", "is_archived"])
    Classroom.objects.filter(pk__any=ended).update(is_archived=True, updated_at=now)


def _write_pupils(plan: Plan, school_keys: dict[str, Any], now: dt.datetime) -> None:
    # Insert in the same order as `StudentQuerySet.ensure`, to avoid a deadlock with an app that is reporting
    # the same students.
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
    # Upsert, because an app may have created a student since the plan was made. Use a single statement, so
    # that nobody waits on our locks while Django prepares the next batch.
    Student.objects.bulk_create(
        pupils,
        update_conflicts=True,
        unique_fields=["student_id"],
        update_fields=["sourced_id", "display_name", "school"],
    )
    placed: list[Student] = []
    unplaced: list[Student] = []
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


def _write_accounts(plan: Plan) -> None:
    users = get_user_model()
    _create(
        users,
        (
            users(
                username=row.username,
                first_name=row.first_name,
                last_name=row.last_name,
                # The account has no usable password until one is set, for example through an invitation.
                password=make_password(None),
            )
            for row in plan.accounts.added
        ),
    )


def _write_enrollments(plan: Plan, class_keys: dict[str, Any], now: dt.datetime) -> None:
    """Write the enrollments: free sourcedIds, then end, change and add rows.

    In this order, no step needs a sourcedId or a place in a class that another row still holds.
    """
    touched = [ending.key for ending in plan.places.ended] + plan.freed
    touched += [change.key for change in plan.places.changed]
    Enrollment.objects.filter(pk__any=touched).lock()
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
    """Reopen ended enrollments, each with its old seat unless that is taken now.

    If several returning students had the same seat, the one who left last gets it.
    """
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


def _write_teachers(plan: Plan, class_keys: dict[str, Any], now: dt.datetime) -> None:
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
    """Update `fields` of `rows` in a single statement.

    Django's `bulk_update` was measured at half a minute for ten thousand rows, and alerts in the changed
    classes are blocked until the import commits.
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
