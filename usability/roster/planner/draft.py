"""A plan in the making, with the facts about the roster and the database that all its parts need."""

import datetime as dt
from collections.abc import Callable
from typing import Any

from usability.models import Classroom, School
from usability.policies import zone_of
from usability.roster.parse import Enrolled, Role, RosterFile
from usability.roster.plan import Change, Concern, Diff, IgnoredRow, Plan

TAKEN = (
    "belongs to a {0} of another school with a different name; "
    "use another sourcedId or, if it is the same {0}, correct the name in the admin"
)

PUPIL_ROLES = frozenset({"student"})
TEACHER_ROLES = frozenset({"teacher", "aide"})

# Maps a sourcedId to a stable pseudonym. It is keyed, so it cannot be traced back without the key.
type Pseudonym = Callable[[str], str]


class Draft:
    """The `plan` so far. `plan_schools` and `plan_classes` also keep its sets of schools and classes up to date.

    Schools and classes are named by their sourcedIds. `gone_classes` has the reason why each is archived.
    """

    def __init__(self, roster: RosterFile, now: dt.datetime, pseudonym: Pseudonym) -> None:
        self.roster, self.now, self.pseudonym = roster, now, pseudonym
        self.plan = Plan()
        self.schools = {row.sourced_id: row for row in School.objects.exclude(sourced_id=None)}
        self.classes = {
            row.sourced_id: row for row in Classroom.objects.exclude(sourced_id=None).select_related("school")
        }
        self.school_ids = set(self.schools)
        self.gone_schools: set[str] = set()
        # The classes that will be active. This starts from the database.
        self.live_classes = {key for key, row in self.classes.items() if not row.is_archived}
        self.gone_classes: dict[str, str] = {}
        self.named_schools = {org.sourced_id for org in roster.orgs.rows.values() if org.kind == "school"}
        self.named_schools |= {row.school for row in roster.classes.rows.values()}
        self.scope = self._scope()

    def today(self, school: str | None) -> dt.date:
        """Return today's date in the school's time zone, or in UTC if the school is not stored yet."""
        stored = self.schools.get(school or "")
        return self.now.astimezone(zone_of(stored.time_zone if stored else "UTC")).date()

    def today_in(self, classroom: str) -> dt.date:
        """Return today's date at the class's school."""
        return self.today(self.school_of(classroom))

    def school_of(self, classroom: str) -> str | None:
        """Return the class's school, as the file or else the database has it. Return None for an unknown class."""
        listed, stored = self.roster.classes.rows.get(classroom), self.classes.get(classroom)
        return listed.school if listed else stored.school.sourced_id if stored else None

    def report_orphan(self, file: str, row: Any, reason: str) -> None:
        """Report a row that refers to something unknown."""
        self.plan.orphans.append(IgnoredRow(file, row.line, row.sourced_id, reason))

    def skip(self, file: str, row: Any, reason: str, concern: Concern = "routine") -> None:
        """Report a row that is not imported as it stands."""
        self.plan.skipped.append(IgnoredRow(file, row.line, row.sourced_id, reason, concern))

    def begin_of(self, row: Enrolled) -> dt.date | None:
        """Return the enrollment's first day, or None if that is unknown.

        A student's defaults to the start of the class's first term. Next term's class would otherwise be
        the student's newest, and get this term's alerts. Its teacher may have it early.
        """
        if row.begin_date or row.role not in PUPIL_ROLES:
            return row.begin_date
        return self.start_of(row.classroom)

    def start_of(self, classroom: str) -> dt.date | None:
        """Return the first day of the class's first term, or None if that is unknown.

        A delta need not repeat a class or its terms. The stored day stands in for the omitted terms that the class
        already had: none of them starts earlier.
        """
        listed, stored = self.roster.classes.rows.get(classroom), self.classes.get(classroom)
        stored_ids = set(stored.term_ids.split(",")) if stored else set()
        term_ids, terms = set(listed.terms) if listed else stored_ids, self.roster.sessions.rows
        starts = [terms[key].start_date for key in term_ids if key in terms]
        if omitted := {key for key in term_ids if key not in terms}:
            is_complete = listed and "bulk" in (self.roster.classes.mode, self.roster.sessions.mode)
            if is_complete or stored is None or not omitted <= stored_ids:
                return None
            starts.append(stored.starts_on)
        return min(filter(None, starts), default=None) if all(starts) else None

    def roles(self) -> dict[tuple[str, str], str]:
        """Return the org of each (user, role) that is in effect today: a school, if it has one."""
        of_users = {
            (key, user.role): user.school for key, user in self.roster.users.rows.items() if user.role
        }
        return of_users | {
            (row.user, row.role): row.org
            for row in sorted(self.roles_not_over(), key=lambda row: row.org in self.school_ids)
            if not (row.begin_date and row.begin_date > self.today(row.org))
        }

    def roles_not_over(self) -> list[Role]:
        """Return the roles that are in effect today or will be later."""
        rows = self.roster.roles.rows.values()
        return [row for row in rows if not row.is_deleted and not is_past(row.end_date, self.today(row.org))]

    def has_all_enrollments_of(self, classroom: Classroom) -> bool:
        """Return whether the file lists everybody in the stored class, which it may be moving to another school."""
        return self.roster.enrollments.mode == "bulk" and (
            classroom.sourced_id in self.roster.classes.rows or classroom.school.sourced_id in self.scope
        )

    def has_all_users_of(self, school: str | None) -> bool:
        """Return whether the file lists every user of the school."""
        return self.roster.users.mode == "bulk" and school in self.scope

    def is_of_other_schools_than(self, school: School) -> bool:
        """Return whether the file is a complete list of users, but of other schools only."""
        return self.roster.users.mode == "bulk" and bool(self.scope) and school.sourced_id not in self.scope

    def _scope(self) -> set[str]:
        """Return the sourcedIds of the schools that the roster covers, for which a bulk file is authoritative.

        Enrollments show the schools only if the file has no complete list of classes. Otherwise one student who
        takes a course at another school would make the file archive all the classes there.
        """
        if self.roster.classes.mode == "bulk":
            return self.named_schools
        enrolled_in = {row.classroom for row in self.roster.enrollments.rows.values()} & self.classes.keys()
        return self.named_schools | {self.school_of(key) or "" for key in enrolled_in}


def record_comparison[T](diff: Diff[T], key: Any, row: T, differs: dict[str, bool]) -> None:
    """Record an existing row in `diff` as changed or unchanged."""
    fields = tuple(name for name, is_other in differs.items() if is_other)
    if fields:
        diff.changed.append(Change(key, row, fields))
    else:
        diff.unchanged += 1


def is_past(end: dt.date | None, today: dt.date) -> bool:
    """Return whether the end date has been reached. OneRoster end dates are exclusive."""
    return end is not None and end <= today
