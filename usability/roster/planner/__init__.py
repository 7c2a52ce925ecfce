"""Comparing a roster with the database to produce a `Plan` of changes. This package never writes.

A "place" is a student's enrollment in a class. The rules are:

- A stored row without a sourcedId was created by hand. The import never ends such a class or place, but it adopts a
  student or a place that the roster also lists.
- A bulk file is authoritative for the schools it names. Classes that it omits are archived, places that it
  omits end, and each class it lists is taught only by the teachers it lists. A delta changes only what it
  names.
- Classes are archived and places end, but neither is deleted. Only a teacher's access to a class is deleted.
- A row that refers to something in neither the file nor the database is an orphan. It is reported and
  skipped.
- A teacher keeps access to an archived class until the roster shows that they have left the school.
- A pseudonym never changes, whatever identifier or username a later file has. If a student's sourcedId
  changes, they are recognised by pseudonym and name together.
- A sourcedId means the same student or class in every school's file. A file that would both rename one and take it
  from a school that the file does not name is refused, because two schools' exports may use the same ids.
"""

import datetime as dt

from usability.roster.parse import RosterFile
from usability.roster.plan import IgnoredRow, Plan
from usability.roster.planner.classes import future_class_ends, plan_classes, plan_schools
from usability.roster.planner.draft import PUPIL_ROLES, TEACHER_ROLES, Draft, Pseudonym
from usability.roster.planner.enrollments import current_enrollments, future_dates
from usability.roster.planner.places import plan_places
from usability.roster.planner.pupils import plan_pupils
from usability.roster.planner.teachers import plan_teachers
from usability.roster.planner.zeros import check_leading_zeros


def plan_import(roster: RosterFile, *, now: dt.datetime, pseudonym: Pseudonym) -> Plan:
    """Compare a roster with the database and return the changes.

    Raises `RosterError` if a teacher's username is unusable, if a student or class has another's sourcedId,
    or if a spreadsheet has damaged a sourcedId or a name.
    """
    draft = Draft(roster, now, pseudonym)
    draft.plan.skipped += [
        IgnoredRow(issue.file, issue.line, "", issue.msg, "name") for issue in roster.unknown_names
    ]
    plan_schools(draft)
    plan_classes(draft)
    enrolled = current_enrollments(draft)
    pupils = [row for row in enrolled if row.role in PUPIL_ROLES]
    student_ids = plan_pupils(draft, {row.user for row in pupils})
    check_leading_zeros(draft)
    plan_places(draft, pupils, student_ids)
    plan_teachers(draft, [row for row in enrolled if row.role in TEACHER_ROLES])
    days = list(future_dates(draft)) if roster.enrollments.mode == "delta" else []
    days += future_class_ends(draft) if roster.classes.mode == "delta" else []
    draft.plan.bulk_needed_on = min(days, default=None)
    return draft.plan
