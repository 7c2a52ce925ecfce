"""Comparing a roster with the database to produce a `Plan` of changes. This module never writes.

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

from __future__ import annotations

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Any

from django.contrib.auth import get_user_model

from usability.kinds import TeacherRole
from usability.models import Classroom, ClassroomTeacher, Enrollment, School, Student
from usability.policies import zone_of
from usability.roster.identities import (
    all_ids_of,
    check_sourced_ids,
    is_named,
    is_other_name,
    matches_name,
    name_of,
    usable_ids_of,
    username_error,
)
from usability.roster.parse import Class, Enrolled, Issue, Role, RosterError, RosterFile, User
from usability.roster.plan import (
    AccountRow,
    Change,
    ClassRow,
    Concern,
    Diff,
    Ending,
    IgnoredRow,
    PlaceRow,
    Plan,
    PupilRow,
    SchoolRow,
    T,
    TeacherRow,
)

_TAKEN = (
    "belongs to a {0} of another school with a different name; "
    "use another sourcedId or, if it is the same {0}, correct the name in the admin"
)

PUPIL_ROLES = frozenset({"student"})
TEACHER_ROLES = frozenset({"teacher", "aide"})

# Maps a sourcedId to a stable pseudonym. It is keyed, so it cannot be traced back without the key.
Pseudonym = Callable[[str], str]
# The existing teacher assignments of imported classes, by (class sourcedId, username).
Taught = dict[tuple[str, str], ClassroomTeacher]


def plan_import(roster: RosterFile, *, now: dt.datetime, pseudonym: Pseudonym) -> Plan:
    """Compare a roster with the database and return the changes.

    Raises `RosterError` if a teacher's username is unusable, or if a student or class has another's sourcedId.
    """
    return _Planner(roster, now, pseudonym).build()


class _Planner:
    def __init__(self, roster: RosterFile, now: dt.datetime, pseudonym: Pseudonym) -> None:
        self.roster, self.now, self.pseudonym = roster, now, pseudonym
        self.plan = Plan()
        self.schools = {row.sourced_id: row for row in School.objects.exclude(sourced_id=None)}
        self.classes = {
            row.sourced_id: row for row in Classroom.objects.exclude(sourced_id=None).select_related("school")
        }
        self.school_ids = set(self.schools)
        self.gone_schools: set[str] = set()
        # The classes that will be active. This starts from the database, and `_plan_classes` applies the file to
        # it.
        self.live_classes = {key for key, row in self.classes.items() if not row.is_archived}
        self.gone_classes: dict[str, str] = {}
        self.named_schools = {org.sourced_id for org in roster.orgs.rows.values() if org.kind == "school"}
        self.named_schools |= {row.school for row in roster.classes.rows.values()}
        self.scope = self._scope()

    def build(self) -> Plan:
        self._plan_schools()
        self._plan_classes()
        enrolled = self._current_enrollments()
        pupils = [row for row in enrolled if row.role in PUPIL_ROLES]
        student_ids = self._plan_pupils({row.user for row in pupils})
        self._plan_places(pupils, student_ids)
        self._plan_teachers([row for row in enrolled if row.role in TEACHER_ROLES])
        if self.roster.enrollments.mode == "delta":
            self.plan.bulk_needed_on = min(self._future_dates(), default=None)
        return self.plan

    def _future_dates(self) -> Iterable[dt.date]:
        for row in self.roster.enrollments.rows.values():
            if not row.is_deleted and row.role in PUPIL_ROLES | TEACHER_ROLES:
                today = self._today_in(row.classroom)
                yield from (day for day in (self._begin_of(row), row.end_date) if day and day > today)

    def _today(self, school: str | None) -> dt.date:
        """Return today's date in the school's time zone, or in UTC if the school is not stored yet."""
        stored = self.schools.get(school or "")
        return self.now.astimezone(zone_of(stored.time_zone if stored else "UTC")).date()

    def _today_in(self, classroom: str) -> dt.date:
        return self._today(self._school_of(classroom))

    def _school_of(self, classroom: str) -> str | None:
        listed, stored = self.roster.classes.rows.get(classroom), self.classes.get(classroom)
        return listed.school if listed else stored.school.sourced_id if stored else None

    def _report_orphan(self, file: str, row: Any, reason: str) -> None:
        self.plan.orphans.append(IgnoredRow(file, row.line, row.sourced_id, reason))

    def _skip(self, file: str, row: Any, reason: str, concern: Concern = "routine") -> None:
        self.plan.skipped.append(IgnoredRow(file, row.line, row.sourced_id, reason, concern))

    # ------------------------------------------------------------ schools and classes

    def _plan_schools(self) -> None:
        for org in self.roster.orgs.rows.values():
            # A deleted row may omit its type.
            if org.kind != "school" and not (org.is_deleted and org.sourced_id in self.schools):
                continue
            if org.is_deleted:
                self.gone_schools.add(org.sourced_id)
                self._skip("orgs.csv", org, "an import never deletes a school; its classes are archived")
                continue
            self.school_ids.add(org.sourced_id)
            row, stored = SchoolRow(org.sourced_id, org.name), self.schools.get(org.sourced_id)
            if stored is None:
                self.plan.schools.added.append(row)
            else:
                _record_comparison(self.plan.schools, stored.pk, row, {"name": stored.name != row.name})

    def _plan_classes(self) -> None:
        """Plan the classes in the file, and archive those that have dropped out of the roster."""
        table = self.roster.classes
        staying_archived = self._staying_archived() if table.mode == "delta" else set()
        for row in table.rows.values():
            if row.is_deleted:
                self._end_class(row.sourced_id, "the class is deleted")
            elif row.school in self.gone_schools:
                self._end_class(row.sourced_id, "the school is deleted")
            elif self._is_over(row):
                self._end_class(row.sourced_id, "all terms of the class are over")
            elif row.school not in self.school_ids:
                self._report_orphan("classes.csv", row, f"no school has the sourcedId {row.school}")
                # The class's school is unknown, so any stored class is left unchanged.
            elif row.sourced_id in staying_archived:
                why = "stays archived: the delta lacks its terms and enrols nobody in it"
                self._skip("classes.csv", row, why, "class")
            else:
                self._plan_class(row)
        fully_listed = self.gone_schools | (self.scope if table.mode == "bulk" else set())
        for key, stored in self.classes.items():
            if key not in table.rows and stored.school.sourced_id in fully_listed:
                self._end_class(key, "the class is not in the roster any more")

    def _staying_archived(self) -> set[str]:
        """Return the archived classes that a delta lists but must not restore.

        The delta does not include all their terms, which may therefore be over, and it enrolls nobody in
        them.
        """
        attended = {
            row.classroom
            for row in self.roster.enrollments.rows.values()
            if not row.is_deleted and not _is_past(row.end_date, self._today_in(row.classroom))
        }
        archived = {key for key, stored in self.classes.items() if stored.is_archived}
        terms = self.roster.sessions.rows.keys()
        lacking_terms = {key for key, row in self.roster.classes.rows.items() if not terms >= set(row.terms)}
        return (archived & lacking_terms) - attended

    def _plan_class(self, row: Class) -> None:
        stored = self.classes.get(row.sourced_id)
        course = self.roster.courses.rows.get(row.course)
        subject = row.subject or (course.subject if course else "") or (stored.subject if stored else "")
        wanted = ClassRow(row.sourced_id, row.school, row.title, subject)
        self.live_classes.add(row.sourced_id)
        if stored is None:
            self.plan.classes.added.append(wanted)
            return
        school = stored.school.sourced_id
        if school and school not in self.named_schools | self.gone_schools and stored.name != row.title:
            raise RosterError([Issue("classes.csv", row.line, "sourcedId", _TAKEN.format("class"))])
        differs = {
            "school": stored.school.sourced_id != row.school,
            "name": stored.name != row.title,
            "subject": stored.subject != subject,
            "is_archived": stored.is_archived,
        }
        _record_comparison(self.plan.classes, stored.pk, wanted, differs)

    def _end_class(self, sourced_id: str, reason: str) -> None:
        self.gone_classes[sourced_id] = reason
        self.live_classes.discard(sourced_id)
        stored = self.classes.get(sourced_id)
        if stored is not None and not stored.is_archived:
            row = ClassRow(sourced_id, stored.school.sourced_id or "", stored.name, stored.subject)
            self.plan.classes.ended.append(Ending(stored.pk, row))

    def _is_over(self, row: Class) -> bool:
        terms = [self.roster.sessions.rows.get(term) for term in row.terms]
        today = self._today(row.school)
        return bool(terms) and all(
            term is not None and (term.is_deleted or _is_past(term.end_date, today)) for term in terms
        )

    def _scope(self) -> set[str]:
        """Return the sourcedIds of the schools that the roster covers, for which a bulk file is authoritative.

        Enrollments show the schools only if the file has no complete list of classes. Otherwise one student who
        takes a course at another school would make the file archive all the classes there.
        """
        if self.roster.classes.mode == "bulk":
            return self.named_schools
        enrolled_in = {row.classroom for row in self.roster.enrollments.rows.values()} & self.classes.keys()
        return self.named_schools | {self._school_of(key) or "" for key in enrolled_in}

    def _has_all_enrollments_of(self, classroom: Classroom) -> bool:
        """Return whether the file lists everybody in the stored class, which it may be moving to another school."""
        return self.roster.enrollments.mode == "bulk" and (
            classroom.sourced_id in self.roster.classes.rows or classroom.school.sourced_id in self.scope
        )

    # ------------------------------------------------------------ who is in which class

    def _current_enrollments(self) -> list[Enrolled]:
        """Return the enrollments that are in effect today in active classes, and report why others are not."""
        current = []
        for row in self.roster.enrollments.rows.values():
            if row.is_deleted:
                continue
            today = self._today_in(row.classroom)
            if row.role not in PUPIL_ROLES | TEACHER_ROLES:
                self._skip(
                    "enrollments.csv",
                    row,
                    f"the role {row.role} is not imported; only student, teacher and aide are",
                )
            elif _is_past(row.end_date, today):
                self._skip("enrollments.csv", row, f"ended on {row.end_date}")
            elif (begin := self._begin_of(row)) and begin > today:
                self._skip("enrollments.csv", row, f"begins on {begin}")
            elif row.classroom in self.live_classes:
                user = self.roster.users.rows.get(row.user)
                if user is not None and user.is_deleted:
                    self._skip("enrollments.csv", row, f"the user {row.user} is deleted")
                else:
                    current.append(row)
            elif row.classroom in self.gone_classes:
                self._skip("enrollments.csv", row, self.gone_classes[row.classroom])
            elif row.classroom in self.classes:
                self._skip("enrollments.csv", row, "the class is archived")
            else:
                self._report_orphan("enrollments.csv", row, f"no class has the sourcedId {row.classroom}")
        return current

    def _begin_of(self, row: Enrolled) -> dt.date | None:
        """Return the enrollment's first day, or None if the file does not say.

        A student's defaults to the start of the class's first term. Next term's class would otherwise be
        the student's newest, and get this term's alerts. Its teacher may have it early.
        """
        listed = self.roster.classes.rows.get(row.classroom)
        if row.begin_date or row.role not in PUPIL_ROLES or listed is None:
            return row.begin_date
        terms = map(self.roster.sessions.rows.get, listed.terms)
        starts = [term.start_date for term in terms if term and term.start_date]
        return min(starts, default=None) if len(starts) == len(listed.terms) else None

    # ------------------------------------------------------------ students

    def _plan_pupils(self, enrolled: set[str]) -> dict[str, str]:
        """Plan the students, and return their pseudonyms by sourcedId."""
        users = self.roster.users.rows
        at_school = self._roles()
        known = {
            row.sourced_id: row
            for row in Student.objects.filter(
                sourced_id__any=enrolled | {user.sourced_id for user in users.values()}
            ).select_related("school")
        }
        # A delta that renames a student repeats neither their role nor their enrollments, so include known
        # students.
        named = enrolled | known.keys() if self.roster.users.mode == "delta" else enrolled
        pupils = [
            user
            for user in users.values()
            if not user.is_deleted and (user.sourced_id in named or (user.sourced_id, "student") in at_school)
        ]
        leavers = self._leavers(enrolled)
        listed, pupils = pupils, [user for user in pupils if user.sourced_id not in leavers]

        def schools_of(user: User) -> set[str]:
            return {*user.orgs, at_school.get((user.sourced_id, "student"), "")} & self.school_ids

        self._check_newcomers(pupils, known, schools_of)
        # A delta does not prove that a disabled student has left, but it may be about just that.
        check_sourced_ids(listed, known, leavers | self._disabled_without_class(enrolled), schools_of)
        student_ids = {key: row.student_id for key, row in known.items()}
        student_ids |= self._choose_pseudonyms(pupils, known, leavers)
        by_pseudonym = {
            row.student_id: row
            for row in Student.objects.filter(student_id__any=student_ids.values()).select_related("school")
        }
        for user in pupils:
            orgs = (*user.orgs, at_school.get((user.sourced_id, "student"), ""))
            school = next((org for org in orgs if org in self.school_ids), "")
            row = PupilRow(user.sourced_id, student_ids[user.sourced_id], name_of(user), school)
            self._plan_pupil(row, by_pseudonym.get(row.student_id))
            self._report_unused_id(user, row.student_id, is_new=row.student_id not in by_pseudonym)
        return student_ids

    def _report_unused_id(self, user: User, student_id: str, *, is_new: bool) -> None:
        """Report a pseudonym that is not among the file's ids, or for a new student not the first of them."""
        ids = usable_ids_of(user)
        if ids and student_id not in (ids[:1] if is_new else ids):
            why = (
                f"the pupil {'gets' if is_new else 'keeps'} the pseudonym {student_id}; "
                f"what an app sends as {ids[0]} will not count for this pupil"
            )
            self._skip("users.csv", user, why, "pseudonym")

    def _leavers(self, enrolled: set[str]) -> set[str]:
        """Return the sourcedIds of the users who are deleted, or disabled and known to have no class, now or later.

        School systems keep a leaver's disabled record for years. Importing it would bring back the name that
        retention has deleted.
        """
        users, enrollments = self.roster.users, self.roster.enrollments
        deleted = {key for key, user in users.rows.items() if user.is_deleted}
        if not users.mode == enrollments.mode == "bulk":
            return deleted
        return deleted | self._disabled_without_class(enrolled)

    def _disabled_without_class(self, enrolled: set[str]) -> set[str]:
        """Return the sourcedIds of the disabled users to whom the file gives no class, now or later."""
        users, enrollments = self.roster.users, self.roster.enrollments
        disabled = {key for key, user in users.rows.items() if not user.is_enabled} - enrolled
        rows = (row for row in enrollments.rows.values() if row.user in disabled and not row.is_deleted)
        starting_later = {
            row.user
            for row in rows
            if (begin := self._begin_of(row)) and begin > self._today_in(row.classroom)
        }
        return disabled - starting_later

    def _check_newcomers(
        self, pupils: list[User], known: dict[str, Student], schools_of: Callable[[User], set[str]]
    ) -> None:
        """Raise `RosterError` if the file would rename a student who is known only at schools it does not cover."""
        renamed = [
            (user, stored)
            for user in pupils
            if (stored := known.get(user.sourced_id)) and not matches_name(user, stored.display_name)
        ]
        attended = _schools_attended_by(stored.student_id for _, stored in renamed)
        enrollments = self.roster.enrollments.rows.values()
        covered = self.named_schools | {self._school_of(row.classroom) or "" for row in enrollments}
        enrolled = {row.user for row in enrollments}
        issues = []
        for user, stored in renamed:
            before = {stored.school.sourced_id if stored.school else None, *attended[stored.student_id]} - {
                None
            }
            own = schools_of(user)
            if self.roster.users.mode == "delta" and not own and user.sourced_id not in enrolled:
                continue  # a plain rename: the delta's other rows say nothing about this student's school
            now = (covered & self.school_ids) | own
            if before and now and before.isdisjoint(now):
                issues.append(Issue("users.csv", user.line, "sourcedId", _TAKEN.format("pupil")))
        if issues:
            raise RosterError(issues)

    def _plan_pupil(self, row: PupilRow, stored: Student | None) -> None:
        if stored is None:
            self.plan.pupils.added.append(row)
            return
        school = stored.school.sourced_id if stored.school else None
        differs = {
            "sourced_id": stored.sourced_id != row.sourced_id,
            "display_name": stored.display_name != row.display_name,
            "school": bool(row.school) and school != row.school,
        }
        _record_comparison(self.plan.pupils, stored.pk, row, differs)

    def _roles(self) -> dict[tuple[str, str], str]:
        """Return the org of each (user, role) that is in effect today: a school, if it has one."""
        of_users = {
            (key, user.role): user.school for key, user in self.roster.users.rows.items() if user.role
        }
        return of_users | {
            (row.user, row.role): row.org
            for row in sorted(self._roles_not_over(), key=lambda row: row.org in self.school_ids)
            if not (row.begin_date and row.begin_date > self._today(row.org))
        }

    def _roles_not_over(self) -> list[Role]:
        rows = self.roster.roles.rows.values()
        return [
            row for row in rows if not row.is_deleted and not _is_past(row.end_date, self._today(row.org))
        ]

    def _choose_pseudonyms(
        self, pupils: list[User], known: dict[str, Student], leavers: set[str]
    ) -> dict[str, str]:
        """Choose pseudonyms for new sourcedIds: the identifier, else the username, else the keyed hash.

        A renumbered student keeps the stored pseudonym, even one that would no longer be chosen.
        """
        users = [user for user in pupils if user.sourced_id not in known]
        of_known = {value for user in pupils if user.sourced_id in known for value in all_ids_of(user)}
        holders = Counter(value for user in users for value in all_ids_of(user))
        hashes = {user.sourced_id: self.pseudonym(user.sourced_id) for user in users}
        rostered = Student.objects.filter(student_id__any=[*holders, *hashes.values()]).exclude(
            sourced_id=None
        )
        taken = {row.student_id: row for row in rostered.select_related("school")}
        vacated = self._vacated(taken, leavers)
        unmatched_names = {
            name_of(user)
            for user in users
            if not any(one in taken and is_named(user, taken[one].display_name) for one in all_ids_of(user))
        }

        def is_own(value: str, user: User) -> bool:
            # The id alone is not enough, because that of a student who has left may be reissued. Nor is a close
            # name, which may be a twin's, if the file has the exact one under another id.
            name = taken[value].display_name if value in vacated else ""
            return is_named(user, name) and (name == name_of(user) or name not in unmatched_names)

        def hashed(user: User) -> str:
            value = hashes[user.sourced_id]
            if value in taken and not is_own(value, user):  # its holder once had this sourcedId
                while Student.objects.filter(student_id=value).exclude(sourced_id=None).exists():
                    value = self.pseudonym(value)
            return value

        def choose(user: User) -> str:
            unique = [value for value in all_ids_of(user) if holders[value] == 1]
            kept = [value for value in unique if is_own(value, user)]
            free = [
                value
                for value in usable_ids_of(user)
                if value in unique and value not in taken and value not in of_known
            ]
            return (kept or free or [hashed(user)])[0]

        return {user.sourced_id: choose(user) for user in users}

    def _vacated(self, students: dict[str, Student], leavers: set[str]) -> set[str]:
        """Return the pseudonyms of those `students` whose stored sourcedId is no longer in use.

        A delta does not repeat that a student has left, so it goes by their having no class. The schools that a
        student attended stand in for their own, if the roster gave none.
        """
        users = self.roster.users
        attended = _schools_attended_by(students)
        places = (
            Enrollment.objects.current().filter(student__student_id__any=students).exclude(sourced_id=None)
        )
        placed = set(places.values_list("student_id", flat=True)) if users.mode == "delta" else set()
        named = self.scope | {org for user in users.rows.values() for org in user.orgs}

        def is_vacated(stored: Student) -> bool:
            if stored.sourced_id in users.rows:
                return stored.sourced_id in leavers
            schools = {stored.school.sourced_id} if stored.school else attended[stored.student_id]
            if users.mode == "delta":
                return stored.student_id not in placed and not schools.isdisjoint(named)
            return any(map(self._has_all_users_of, schools))

        return {key for key, stored in students.items() if is_vacated(stored)}

    def _has_all_users_of(self, school: str | None) -> bool:
        return self.roster.users.mode == "bulk" and school in self.scope

    # ------------------------------------------------------------ places

    def _plan_places(self, rows: list[Enrolled], student_ids: dict[str, str]) -> None:
        """Plan the students' enrollments.

        An enrollment is matched by class and student first and by sourcedId second. An export that renumbers
        its enrollments therefore neither empties a class nor loses its seats.
        """
        stored = list(
            Enrollment.objects.select_related("classroom").filter(classroom__sourced_id__any=self.classes)
        )
        current = {(row.classroom.sourced_id, row.student_id): row for row in stored if row.ended_on is None}
        by_id = {
            row.sourced_id: row
            for row in Enrollment.objects.exclude(sourced_id=None).select_related("classroom")
        }
        kept: set[Any] = set()
        wanted: set[tuple[str, str]] = set()
        for row in rows:
            if row.user not in student_ids:
                self._report_orphan("enrollments.csv", row, f"no pupil has the sourcedId {row.user}")
                continue
            place = PlaceRow(row.sourced_id, row.classroom, student_ids[row.user])
            pair = (place.classroom, place.student_id)
            if pair in wanted:
                self._skip("enrollments.csv", row, "another row already enrols the pupil in this class")
                continue
            wanted.add(pair)
            holder = by_id.get(row.sourced_id)
            existing = current.get(pair) or (holder if holder and _pair_of(holder) == pair else None)
            self._plan_place(place, existing, holder)
            if existing is not None:
                kept.add(existing.pk)
        self._end_places(stored, kept)

    def _plan_place(self, place: PlaceRow, existing: Enrollment | None, holder: Enrollment | None) -> None:
        if holder is not None and (existing is None or holder.pk != existing.pk):
            self.plan.freed.append(holder.pk)
        if existing is None:
            self.plan.places.added.append(place)
            return
        differs = {
            "sourced_id": existing.sourced_id != place.sourced_id,
            "ended_on": existing.ended_on is not None,
        }
        _record_comparison(self.plan.places, existing.pk, place, differs)

    def _end_places(self, stored: list[Enrollment], kept: set[Any]) -> None:
        table = self.roster.enrollments
        named = {row.sourced_id: row for row in table.rows.values()}
        left = self._students_of(user for user in self.roster.users.rows.values() if user.is_deleted)
        freed = set(self.plan.freed)
        # An orphaned row is no evidence that the stored enrollment has ended.
        orphans = {orphan.sourced_id for orphan in self.plan.orphans if orphan.file == "enrollments.csv"}
        for row in stored:
            key = row.classroom.sourced_id
            if row.ended_on is not None or row.pk in kept or row.sourced_id is None or key is None:
                continue
            listed = named.get(row.sourced_id)
            is_over = (
                listed is not None
                or row.pk in freed
                or key in self.gone_classes
                or (row.student_id in left and not self._is_of_other_schools_than(self.classes[key].school))
                or self._has_all_enrollments_of(self.classes[key])
            )
            if is_over and row.sourced_id not in orphans:
                today = self._today_in(key)
                on = listed.end_date if listed and listed.end_date and listed.end_date < today else today
                place = PlaceRow(row.sourced_id, key, row.student_id)
                self.plan.places.ended.append(Ending(row.pk, place, on))

    def _students_of(self, users: Iterable[User]) -> set[str]:
        keys = [user.sourced_id for user in users]
        return set(Student.objects.filter(sourced_id__any=keys).values_list("student_id", flat=True))

    # ------------------------------------------------------------ teachers

    def _plan_teachers(self, rows: list[Enrolled]) -> None:
        taught = ClassroomTeacher.objects.exclude(classroom__sourced_id=None)
        stored = {
            (str(assignment.classroom.sourced_id), assignment.user.get_username()): assignment
            for assignment in taught.select_related("classroom__school", "user")
        }
        namesakes = self._namesakes(stored)
        wanted = self._wanted_teachers(rows, stored, namesakes)
        for pair, row in wanted.items():
            if assignment := stored.get(pair):
                fields = ("sourced_id", "user_sourced_id", "role")
                differs = {name: getattr(assignment, name) != getattr(row, name) for name in fields}
                _record_comparison(self.plan.teachers, assignment.pk, row, differs)
            else:
                self.plan.teachers.added.append(row)
        self._end_teachers(stored, wanted.keys(), namesakes)

    def _wanted_teachers(
        self, rows: list[Enrolled], stored: Taught, namesakes: set[str]
    ) -> dict[tuple[str, str], TeacherRow]:
        roles = self._roles()
        aides = {user for user, role in roles if role == "aide" and (user, "teacher") not in roles}
        known = {(key, assignment.user_sourced_id): assignment for (key, _), assignment in stored.items()}
        wanted: dict[tuple[str, str], TeacherRow] = {}
        issues: list[Issue] = []
        accounts: dict[str, User] = {}
        for row in rows:
            user = self.roster.users.rows.get(row.user)
            if user is None:
                # A delta lists only the users who changed. A teacher who already has the class is found
                # through that assignment.
                assignment = known.get((row.classroom, row.user))
                if assignment is None or self.roster.users.mode == "bulk":
                    self._report_missing_teacher(row)
                if assignment is None:
                    continue
                username, is_aide = assignment.user.get_username(), assignment.role == TeacherRole.ASSISTANT
            elif not user.is_enabled:
                self._skip("enrollments.csv", row, f"the user {row.user} is not enabled")
                continue
            elif msg := username_error(user, accounts):
                issues.append(Issue("users.csv", user.line, "username", msg))
                continue
            elif row.user in namesakes:
                why = (
                    f"the account {user.username} has a different person's name; "
                    "correct the name in the admin, or use another username"
                )
                self._skip("enrollments.csv", row, why, "account")
                continue
            else:
                username, is_aide = user.username, row.user in aides
                accounts[username] = user
            role = _role_of(row, is_aide=is_aide)
            pair = (row.classroom, username)
            # If a teacher has several rows for one class, the highest role wins.
            if pair not in wanted or _RANK[role] < _RANK[wanted[pair].role]:
                wanted[pair] = TeacherRow(row.sourced_id, row.classroom, username, role, row.user)
        if issues:
            raise RosterError(list(dict.fromkeys(issues)))
        self._plan_accounts(accounts)
        return wanted

    def _namesakes(self, stored: Taught) -> set[str]:
        """Return the sourcedIds of the users whose username belongs to a different person's account.

        That person may have left, or may teach at another school.
        """
        users = self.roster.users.rows.values()
        accounts = get_user_model().objects.filter(username__any={user.username for user in users})
        names = {
            username: name for username, *name in accounts.values_list("username", "first_name", "last_name")
        }
        # A different name is only a name change if the account already has an imported class under this
        # user's sourcedId, or one for which no user sourcedId is stored.
        imported = {
            (username, assignment.user_sourced_id)
            for (_, username), assignment in stored.items()
            if assignment.sourced_id
        }
        return {
            user.sourced_id
            for user in users
            if user.username in names
            and imported.isdisjoint({(user.username, user.sourced_id), (user.username, None)})
            and is_other_name(user, names[user.username])
        }

    def _plan_accounts(self, accounts: dict[str, User]) -> None:
        known = set(
            get_user_model().objects.filter(username__any=accounts).values_list("username", flat=True)
        )
        self.plan.accounts.unchanged = len(known)
        for username, user in accounts.items():
            if username not in known:
                row = AccountRow(username, user.given_name, user.family_name)
                self.plan.accounts.added.append(row)

    def _end_teachers(self, stored: Taught, wanted: Collection[tuple[str, str]], namesakes: set[str]) -> None:
        leaving = self._assignments_of_leavers(stored, namesakes)
        newcomers = self._newcomers(stored, namesakes)
        staying = self._school_memberships(newcomers)
        ended = self._ended_by_name({assignment.sourced_id for assignment in stored.values()})
        # Handle active classes first: a teacher who keeps one has not left the school.
        for (key, username), assignment in sorted(
            stored.items(), key=lambda one: one[0][0] not in self.live_classes
        ):
            school = assignment.classroom.school
            if key in self.live_classes:
                is_over = self._must_be_listed(assignment) or (
                    not assignment.user_sourced_id and (key, username) in ended
                )
            else:
                stays = (school.sourced_id, username) in staying or (None, username) in staying
                is_over = not stays and self._has_all_users_of(school.sourced_id)
            has_left = (key, username) in leaving and not self._is_of_other_schools_than(school)
            if (key, username) not in wanted and (is_over or has_left):
                row = TeacherRow(
                    assignment.sourced_id or "",
                    key,
                    username,
                    assignment.role,
                    assignment.user_sourced_id or "",
                )
                self.plan.teachers.ended.append(Ending(assignment.pk, row))
            elif key in self.live_classes and school.sourced_id in self.scope:
                staying.add((school.sourced_id, username))
        self._report_archived_classes_lost_to(newcomers)

    def _must_be_listed(self, assignment: ClassroomTeacher) -> bool:
        """Return whether the teacher keeps this active class only if the file lists the assignment."""
        # This class is being restored. While archived, it kept its teachers even if their enrollments ended.
        if assignment.classroom.is_archived:
            return True
        table = self.roster.enrollments
        if table.mode == "bulk":  # a bulk file may renumber all enrollments
            listed = table.rows.get(assignment.sourced_id or "")
            is_named = listed is not None and listed.classroom == assignment.classroom.sourced_id
            return is_named or self._has_all_enrollments_of(assignment.classroom)
        return assignment.sourced_id in table.rows

    def _ended_by_name(self, kept: set[str | None]) -> set[tuple[str, str]]:
        """Return (class, username) for each teacher enrollment that the file deletes or ends.

        This matches assignments that store no user sourcedId, such as those added by hand. `kept` holds the
        stored enrollment sourcedIds; a deleted row that matches none of them and has no user is reported as
        an orphan.
        """
        ended = set()
        for row in self.roster.enrollments.rows.values():
            if row.role not in TEACHER_ROLES:
                continue
            if user := self.roster.users.rows.get(row.user):
                if row.is_deleted or _is_past(row.end_date, self._today_in(row.classroom)):
                    ended.add((row.classroom, user.username))
            elif row.is_deleted and row.sourced_id not in kept:
                self._report_missing_teacher(row)
        return ended

    def _report_missing_teacher(self, row: Enrolled) -> None:
        self._report_orphan("enrollments.csv", row, f"users.csv has no teacher with the sourcedId {row.user}")

    def _newcomers(self, stored: Taught, namesakes: set[str]) -> set[str]:
        """Return those of `namesakes` who seem to have been given an imported teacher's username."""
        imported = {username for (_, username), assignment in stored.items() if assignment.user_sourced_id}
        return {key for key in namesakes if self.roster.users.rows[key].username in imported}

    def _report_archived_classes_lost_to(self, newcomers: set[str]) -> None:
        """Say why, because a newcomer may be the same teacher after all, and no later import undoes the loss."""
        ended = (ending.row for ending in self.plan.teachers.ended)
        usernames = {row.username for row in ended if row.classroom not in self.live_classes}
        for user in self.roster.users.rows.values():
            if user.sourced_id in newcomers and user.username in usernames:
                why = (
                    f"the account {user.username} has a different person's name, and loses its archived classes; "
                    "if it is the same person, correct the name in the admin and add any lost class there"
                )
                self._skip("users.csv", user, why, "access")

    def _school_memberships(self, newcomers: set[str]) -> set[tuple[str | None, str]]:
        """Return (school, username) for each school that a user still belongs to, except for `newcomers`.

        A school of None means any school: the file gives the user a district, or no org at all.
        """
        users = {key: user for key, user in self.roster.users.rows.items() if key not in newcomers}
        orgs = {key: set(user.orgs) for key, user in users.items()}
        for role in self._roles_not_over():
            orgs.get(role.user, set()).add(role.org)
        teaching = {
            (school, users[row.user].username)
            for row in self.roster.enrollments.rows.values()
            if row.user in users and self._is_teaching(row) and (school := self._school_of(row.classroom))
        }
        return teaching | {
            (org if org in self.school_ids else None, users[key].username)
            for key, user_orgs in orgs.items()
            for org in user_orgs or {""}
        }

    def _is_teaching(self, row: Enrolled) -> bool:
        """Return whether the enrollment shows that its user teaches at the class's school.

        Past and future terms count too, because many files list only one org per user. An enrollment that has
        ended in a class that is still active does not count.
        """
        if row.role not in TEACHER_ROLES or row.is_deleted:
            return False
        is_over = _is_past(row.end_date, self._today_in(row.classroom))
        return not (is_over and row.classroom in self.live_classes)

    def _is_of_other_schools_than(self, school: School) -> bool:
        return self.roster.users.mode == "bulk" and bool(self.scope) and school.sourced_id not in self.scope

    def _assignments_of_leavers(self, stored: Taught, namesakes: set[str]) -> set[tuple[str, str]]:
        """Return (class, username) for each assignment of a teacher who is disabled or deleted."""
        # Ignore students: one may have the same username as a staff account that was created by hand.
        roles = self._roles()
        pupils = set(
            Student.objects.filter(sourced_id__any=self.roster.users.rows).values_list(
                "sourced_id", flat=True
            )
        )
        staff = [
            user
            for user in self.roster.users.rows.values()
            if user.username and (user.sourced_id, "student") not in roles and user.sourced_id not in pupils
        ]
        staff = [user for user in staff if user.sourced_id not in namesakes]
        # One person may have two user records, of which the old one is disabled.
        active = {user.username for user in staff if user.is_enabled and not user.is_deleted}
        usernames = {user.username for user in staff}
        # Match by sourcedId too, because a deleted row may have no username or a changed one.
        gone = {key for key, user in self.roster.users.rows.items() if user.is_deleted or not user.is_enabled}
        staying = self._under_other_records(stored, gone) if self.roster.users.mode == "delta" else set()
        return {
            (key, username)
            for (key, username), assignment in stored.items()
            if username not in active
            and (username in usernames or assignment.user_sourced_id in gone)
            and (assignment.classroom.school.sourced_id, username) not in staying
        }

    def _under_other_records(self, stored: Taught, gone: set[str]) -> set[tuple[str, str]]:
        """Return (school, username) where a teacher still teaches under a user record that is not `gone`.

        A teacher of two schools may have a user record at each, and a delta lists only the one that changed. That
        record must name its schools: its assignments cannot show them when the same file is imported again.
        """
        users = self.roster.users.rows
        orgs = {key: set(users[key].orgs) for key in gone}
        for role in self.roster.roles.rows.values():
            orgs.get(role.user, set()).add(role.org)
        left = {(school, users[key].username) for key in gone for school in orgs[key]}
        everywhere = {users[key].username for key in gone if orgs[key].isdisjoint(self.school_ids)}
        teaching = set()
        for (key, username), assignment in stored.items():
            pair = (assignment.classroom.school.sourced_id or "", username)
            if assignment.user_sourced_id in gone:
                left.add(pair)
            elif assignment.user_sourced_id and key in self.live_classes and username not in everywhere:
                teaching.add(pair)
        return teaching - left


_RANK: dict[str, int] = {TeacherRole.LEAD: 0, TeacherRole.CO_TEACHER: 1, TeacherRole.ASSISTANT: 2}


def _schools_attended_by(student_ids: Iterable[str]) -> defaultdict[str, set[str | None]]:
    """Return, by pseudonym, the sourcedIds of the schools at which each student has or had a place."""
    attended: defaultdict[str, set[str | None]] = defaultdict(set)
    places = Enrollment.objects.filter(student__student_id__any=student_ids)
    for student_id, school in places.values_list("student_id", "classroom__school__sourced_id"):
        attended[student_id].add(school)
    return attended


def _role_of(row: Enrolled, *, is_aide: bool) -> TeacherRole:
    if row.role == "aide" or is_aide:
        return TeacherRole.ASSISTANT
    return TeacherRole.LEAD if row.is_primary else TeacherRole.CO_TEACHER


def _record_comparison(diff: Diff[T], key: Any, row: T, differs: dict[str, bool]) -> None:
    """Record an existing row in `diff` as changed or unchanged."""
    fields = tuple(name for name, is_other in differs.items() if is_other)
    if fields:
        diff.changed.append(Change(key, row, fields))
    else:
        diff.unchanged += 1


def _is_past(end: dt.date | None, today: dt.date) -> bool:
    """Return whether the end date has been reached. OneRoster end dates are exclusive."""
    return end is not None and end <= today


def _pair_of(row: Enrollment) -> tuple[str | None, str]:
    return row.classroom.sourced_id, row.student_id
