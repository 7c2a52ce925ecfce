"""Planning the students and their pseudonyms."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from usability.models import Enrollment, Student
from usability.roster.identities import (
    all_ids_of,
    check_sourced_ids,
    is_named,
    matches_name,
    name_of,
    usable_ids_of,
)
from usability.roster.parse import Issue, RosterError, User
from usability.roster.plan import PupilRow
from usability.roster.planner.draft import TAKEN, Draft, record_comparison


def plan_pupils(draft: Draft, enrolled: set[str]) -> dict[str, str]:
    """Plan the students, and return their pseudonyms by sourcedId."""
    users = draft.roster.users.rows
    at_school = draft.roles()
    known = {
        row.sourced_id: row
        for row in Student.objects.filter(
            sourced_id__any=enrolled | {user.sourced_id for user in users.values()}
        ).select_related("school")
    }
    # A delta that renames a student repeats neither their role nor their enrollments, so include known
    # students.
    named = enrolled | known.keys() if draft.roster.users.mode == "delta" else enrolled
    pupils = [
        user
        for user in users.values()
        if not user.is_deleted and (user.sourced_id in named or (user.sourced_id, "student") in at_school)
    ]
    leavers = _leavers(draft, enrolled)
    listed, pupils = pupils, [user for user in pupils if user.sourced_id not in leavers]

    def schools_of(user: User) -> set[str]:
        return {*user.orgs, at_school.get((user.sourced_id, "student"), "")} & draft.school_ids

    _check_lost_letters(pupils, known)
    _check_newcomers(draft, pupils, known, schools_of)
    # A delta does not prove that a disabled student has left, but it may be about just that.
    check_sourced_ids(listed, known, leavers | _disabled_without_class(draft, enrolled), schools_of)
    student_ids = {key: row.student_id for key, row in known.items()}
    student_ids |= _choose_pseudonyms(draft, pupils, known, leavers)
    by_pseudonym = {
        row.student_id: row
        for row in Student.objects.filter(student_id__any=student_ids.values()).select_related("school")
    }
    for user in pupils:
        orgs = (*user.orgs, at_school.get((user.sourced_id, "student"), ""))
        school = next((org for org in orgs if org in draft.school_ids), "")
        row = PupilRow(user.sourced_id, student_ids[user.sourced_id], name_of(user), school)
        _plan_pupil(draft, row, by_pseudonym.get(row.student_id))
        _report_unused_id(draft, user, row.student_id, is_new=row.student_id not in by_pseudonym)
    return student_ids


def _check_lost_letters(pupils: list[User], known: dict[str, Student]) -> None:
    """Raise `RosterError` if a name that is stored with letters beyond ASCII now has question marks.

    A spreadsheet writes one for each letter that its code page lacks, and what is left can be valid UTF-8.
    """
    msg = "has ? in a name that is stored with letters; export the file again, and save it as UTF-8"
    issues = [
        Issue("users.csv", user.line, "givenName" if "?" in user.given_name else "familyName", msg)
        for user in pupils
        if "?" in name_of(user)
        and (stored := known.get(user.sourced_id))
        and not (stored.display_name.isascii() or "?" in stored.display_name)
    ]
    if issues:
        raise RosterError(issues)


def _report_unused_id(draft: Draft, user: User, student_id: str, *, is_new: bool) -> None:
    """Report a pseudonym that is not among the file's ids, or for a new student not the first of them."""
    ids = usable_ids_of(user)
    if ids and student_id not in (ids[:1] if is_new else ids):
        why = (
            f"the pupil {'gets' if is_new else 'keeps'} the pseudonym {student_id}; "
            f"what an app sends as {ids[0]} will not count for this pupil"
        )
        draft.skip("users.csv", user, why, "pseudonym")
    elif is_new and user.identifier and user.identifier not in ids:
        why = (  # without the identifier, which may contain the name
            f"the pupil gets the pseudonym {student_id}, "
            "because the identifier is not a valid student_id or contains part of the name"
        )
        draft.skip("users.csv", user, why, "identifier")


def _leavers(draft: Draft, enrolled: set[str]) -> set[str]:
    """Return the sourcedIds of the users who are deleted, or disabled and known to have no class, now or later.

    School systems keep a leaver's disabled record for years. Importing it would bring back the name that
    retention has deleted.
    """
    users, enrollments = draft.roster.users, draft.roster.enrollments
    deleted = {key for key, user in users.rows.items() if user.is_deleted}
    if not users.mode == enrollments.mode == "bulk":
        return deleted
    return deleted | _disabled_without_class(draft, enrolled)


def _disabled_without_class(draft: Draft, enrolled: set[str]) -> set[str]:
    """Return the sourcedIds of the disabled users to whom the file gives no class, now or later."""
    users, enrollments = draft.roster.users, draft.roster.enrollments
    disabled = {key for key, user in users.rows.items() if not user.is_enabled} - enrolled
    rows = (row for row in enrollments.rows.values() if row.user in disabled and not row.is_deleted)
    starting_later = {
        row.user for row in rows if (begin := draft.begin_of(row)) and begin > draft.today_in(row.classroom)
    }
    return disabled - starting_later


def _check_newcomers(
    draft: Draft, pupils: list[User], known: dict[str, Student], schools_of: Callable[[User], set[str]]
) -> None:
    """Raise `RosterError` if the file would rename a student who is known only at schools it does not cover."""
    renamed = [
        (user, stored)
        for user in pupils
        if (stored := known.get(user.sourced_id)) and not matches_name(user, stored.display_name)
    ]
    attended = _schools_attended_by(stored.student_id for _, stored in renamed)
    enrollments = draft.roster.enrollments.rows.values()
    covered = draft.named_schools | {draft.school_of(row.classroom) or "" for row in enrollments}
    enrolled = {row.user for row in enrollments}
    issues = []
    for user, stored in renamed:
        before = {stored.school.sourced_id if stored.school else None, *attended[stored.student_id]} - {None}
        own = schools_of(user)
        if draft.roster.users.mode == "delta" and not own and user.sourced_id not in enrolled:
            continue  # a plain rename: the delta's other rows say nothing about this student's school
        now = (covered & draft.school_ids) | own
        if before and now and before.isdisjoint(now):
            issues.append(Issue("users.csv", user.line, "sourcedId", TAKEN.format("pupil")))
    if issues:
        raise RosterError(issues)


def _plan_pupil(draft: Draft, row: PupilRow, stored: Student | None) -> None:
    if stored is None:
        draft.plan.pupils.added.append(row)
        return
    school = stored.school.sourced_id if stored.school else None
    differs = {
        "sourced_id": stored.sourced_id != row.sourced_id,
        "display_name": stored.display_name != row.display_name,
        "school": bool(row.school) and school != row.school,
    }
    record_comparison(draft.plan.pupils, stored.pk, row, differs)


def _choose_pseudonyms(
    draft: Draft, pupils: list[User], known: dict[str, Student], leavers: set[str]
) -> dict[str, str]:
    """Choose pseudonyms for new sourcedIds: the identifier, else the username, else the keyed hash.

    A renumbered student keeps the stored pseudonym, even one that would no longer be chosen.
    """
    users = [user for user in pupils if user.sourced_id not in known]
    of_known = {value for user in pupils if user.sourced_id in known for value in all_ids_of(user)}
    holders = Counter(value for user in users for value in all_ids_of(user))
    hashes = {user.sourced_id: draft.pseudonym(user.sourced_id) for user in users}
    rostered = Student.objects.filter(student_id__any=[*holders, *hashes.values()]).exclude(sourced_id=None)
    taken = {row.student_id: row for row in rostered.select_related("school")}
    vacated = _vacated(draft, taken, leavers)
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
                value = draft.pseudonym(value)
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


def _vacated(draft: Draft, students: dict[str, Student], leavers: set[str]) -> set[str]:
    """Return the pseudonyms of those `students` whose stored sourcedId is no longer in use.

    A delta does not repeat that a student has left, so it goes by their having no class. The schools that a
    student attended stand in for their own, if the roster gave none.
    """
    users = draft.roster.users
    attended = _schools_attended_by(students)
    places = Enrollment.objects.current().filter(student__student_id__any=students).exclude(sourced_id=None)
    placed = set(places.values_list("student_id", flat=True)) if users.mode == "delta" else set()
    named = draft.scope | {org for user in users.rows.values() for org in user.orgs}

    def is_vacated(stored: Student) -> bool:
        if stored.sourced_id in users.rows:
            return stored.sourced_id in leavers
        schools = {stored.school.sourced_id} if stored.school else attended[stored.student_id]
        if users.mode == "delta":
            return stored.student_id not in placed and not schools.isdisjoint(named)
        return any(map(draft.has_all_users_of, schools))

    return {key for key, stored in students.items() if is_vacated(stored)}


def _schools_attended_by(student_ids: Iterable[str]) -> defaultdict[str, set[str | None]]:
    """Return, by pseudonym, the sourcedIds of the schools at which each student has or had a place."""
    attended: defaultdict[str, set[str | None]] = defaultdict(set)
    places = Enrollment.objects.filter(student__student_id__any=student_ids)
    for student_id, school in places.values_list("student_id", "classroom__school__sourced_id"):
        attended[student_id].add(school)
    return attended
