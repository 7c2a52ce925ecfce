"""Planning the teachers' accounts, and which classes each of them has."""

from collections.abc import Collection

from django.contrib.auth import get_user_model

from usability.kinds import TeacherRole
from usability.models import ClassroomTeacher, Student
from usability.roster.identities import is_other_name, username_error
from usability.roster.parse import Enrolled, Issue, RosterError, User
from usability.roster.plan import AccountRow, Ending, TeacherRow
from usability.roster.planner.draft import TEACHER_ROLES, Draft, is_past, record_comparison

_RANK: dict[str, int] = {TeacherRole.LEAD: 0, TeacherRole.CO_TEACHER: 1, TeacherRole.ASSISTANT: 2}
# The existing teacher assignments of imported classes, by (class sourcedId, username).
type Taught = dict[tuple[str, str], ClassroomTeacher]


def plan_teachers(draft: Draft, rows: list[Enrolled]) -> None:
    """Plan the accounts and assignments for the teachers' current enrollments, `rows`, and end the others."""
    taught = ClassroomTeacher.objects.exclude(classroom__sourced_id=None)
    stored = {
        (str(assignment.classroom.sourced_id), assignment.user.get_username()): assignment
        for assignment in taught.select_related("classroom__school", "user")
    }
    namesakes = _namesakes(draft, stored)
    wanted = _wanted_teachers(draft, rows, stored, namesakes)
    for pair, row in wanted.items():
        if assignment := stored.get(pair):
            fields = ("sourced_id", "user_sourced_id", "role")
            differs = {name: getattr(assignment, name) != getattr(row, name) for name in fields}
            record_comparison(draft.plan.teachers, assignment.pk, row, differs)
        else:
            draft.plan.teachers.added.append(row)
    _end_teachers(draft, stored, wanted.keys(), namesakes)


def _wanted_teachers(
    draft: Draft, rows: list[Enrolled], stored: Taught, namesakes: set[str]
) -> dict[tuple[str, str], TeacherRow]:
    roles = draft.roles()
    aides = {user for user, role in roles if role == "aide" and (user, "teacher") not in roles}
    known = {(key, assignment.user_sourced_id): assignment for (key, _), assignment in stored.items()}
    wanted: dict[tuple[str, str], TeacherRow] = {}
    issues: list[Issue] = []
    accounts: dict[str, User] = {}
    for row in rows:
        user = draft.roster.users.rows.get(row.user)
        if user is None:
            # A delta lists only the users who changed. A teacher who already has the class is found
            # through that assignment.
            assignment = known.get((row.classroom, row.user))
            if assignment is None or draft.roster.users.mode == "bulk":
                _report_missing_teacher(draft, row)
            if assignment is None:
                continue
            username, is_aide = assignment.user.get_username(), assignment.role == TeacherRole.ASSISTANT
        elif not user.is_enabled:
            draft.skip("enrollments.csv", row, f"the user {row.user} is not enabled")
            continue
        elif msg := username_error(user, accounts):
            issues.append(Issue("users.csv", user.line, "username", msg))
            continue
        elif row.user in namesakes:
            why = (
                f"the account {user.username} has a different person's name; "
                "correct the name in the admin, or use another username"
            )
            draft.skip("enrollments.csv", row, why, "account")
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
    _plan_accounts(draft, accounts)
    return wanted


def _role_of(row: Enrolled, *, is_aide: bool) -> TeacherRole:
    if row.role == "aide" or is_aide:
        return TeacherRole.ASSISTANT
    return TeacherRole.LEAD if row.is_primary else TeacherRole.CO_TEACHER


def _namesakes(draft: Draft, stored: Taught) -> set[str]:
    """Return the sourcedIds of the users whose username belongs to a different person's account.

    That person may have left, or may teach at another school.
    """
    users = draft.roster.users.rows.values()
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


def _plan_accounts(draft: Draft, accounts: dict[str, User]) -> None:
    known = set(get_user_model().objects.filter(username__any=accounts).values_list("username", flat=True))
    draft.plan.accounts.unchanged = len(known)
    for username, user in accounts.items():
        if username not in known:
            row = AccountRow(username, user.given_name, user.family_name)
            draft.plan.accounts.added.append(row)


def _end_teachers(
    draft: Draft, stored: Taught, wanted: Collection[tuple[str, str]], namesakes: set[str]
) -> None:
    leaving = _assignments_of_leavers(draft, stored, namesakes)
    newcomers = _newcomers(draft, stored, namesakes)
    staying = _school_memberships(draft, newcomers)
    ended = _ended_by_name(draft, {assignment.sourced_id for assignment in stored.values()})
    # Handle active classes first: a teacher who keeps one has not left the school.
    for (key, username), assignment in sorted(
        stored.items(), key=lambda one: one[0][0] not in draft.live_classes
    ):
        school = assignment.classroom.school
        if key in draft.live_classes:
            is_over = _must_be_listed(draft, assignment) or (
                not assignment.user_sourced_id and (key, username) in ended
            )
        else:
            stays = (school.sourced_id, username) in staying or (None, username) in staying
            is_over = not stays and draft.has_all_users_of(school.sourced_id)
        has_left = (key, username) in leaving and not draft.is_of_other_schools_than(school)
        if (key, username) not in wanted and (is_over or has_left):
            row = TeacherRow(
                assignment.sourced_id or "",
                key,
                username,
                assignment.role,
                assignment.user_sourced_id or "",
            )
            draft.plan.teachers.ended.append(Ending(assignment.pk, row))
        elif key in draft.live_classes and school.sourced_id in draft.scope:
            staying.add((school.sourced_id, username))
    _report_archived_classes_lost_to(draft, newcomers)


def _must_be_listed(draft: Draft, assignment: ClassroomTeacher) -> bool:
    """Return whether the teacher keeps this active class only if the file lists the assignment."""
    # This class is being restored. While archived, it kept its teachers even if their enrollments ended.
    if assignment.classroom.is_archived:
        return True
    table = draft.roster.enrollments
    if table.mode == "bulk":  # a bulk file may renumber all enrollments
        listed = table.rows.get(assignment.sourced_id or "")
        is_named = listed is not None and listed.classroom == assignment.classroom.sourced_id
        return is_named or draft.has_all_enrollments_of(assignment.classroom)
    return assignment.sourced_id in table.rows


def _ended_by_name(draft: Draft, kept: set[str | None]) -> set[tuple[str, str]]:
    """Return (class, username) for each teacher enrollment that the file deletes or ends.

    This matches assignments that store no user sourcedId, such as those added by hand. `kept` holds the
    stored enrollment sourcedIds; a deleted row that matches none of them and has no user is reported as
    an orphan.
    """
    ended = set()
    for row in draft.roster.enrollments.rows.values():
        if row.role not in TEACHER_ROLES:
            continue
        if user := draft.roster.users.rows.get(row.user):
            if row.is_deleted or is_past(row.end_date, draft.today_in(row.classroom)):
                ended.add((row.classroom, user.username))
        elif row.is_deleted and row.sourced_id not in kept:
            _report_missing_teacher(draft, row)
    return ended


def _report_missing_teacher(draft: Draft, row: Enrolled) -> None:
    draft.report_orphan("enrollments.csv", row, f"users.csv has no teacher with the sourcedId {row.user}")


def _newcomers(draft: Draft, stored: Taught, namesakes: set[str]) -> set[str]:
    """Return those of `namesakes` who seem to have been given an imported teacher's username."""
    imported = {username for (_, username), assignment in stored.items() if assignment.user_sourced_id}
    return {key for key in namesakes if draft.roster.users.rows[key].username in imported}


def _report_archived_classes_lost_to(draft: Draft, newcomers: set[str]) -> None:
    """Say why, because a newcomer may be the same teacher after all, and no later import undoes the loss."""
    ended = (ending.row for ending in draft.plan.teachers.ended)
    usernames = {row.username for row in ended if row.classroom not in draft.live_classes}
    for user in draft.roster.users.rows.values():
        if user.sourced_id in newcomers and user.username in usernames:
            why = (
                f"the account {user.username} has a different person's name, and loses its archived classes; "
                "if it is the same person, correct the name in the admin and add any lost class there"
            )
            draft.skip("users.csv", user, why, "access")


def _school_memberships(draft: Draft, newcomers: set[str]) -> set[tuple[str | None, str]]:
    """Return (school, username) for each school that a user still belongs to, except for `newcomers`.

    A school of None means any school: the file gives the user a district, or no org at all.
    """
    users = {key: user for key, user in draft.roster.users.rows.items() if key not in newcomers}
    orgs = {key: set(user.orgs) for key, user in users.items()}
    for role in draft.roles_not_over():
        orgs.get(role.user, set()).add(role.org)
    teaching = {
        (school, users[row.user].username)
        for row in draft.roster.enrollments.rows.values()
        if row.user in users and _is_teaching(draft, row) and (school := draft.school_of(row.classroom))
    }
    return teaching | {
        (org if org in draft.school_ids else None, users[key].username)
        for key, user_orgs in orgs.items()
        for org in user_orgs or {""}
    }


def _is_teaching(draft: Draft, row: Enrolled) -> bool:
    """Return whether the enrollment shows that its user teaches at the class's school.

    Past and future terms count too, because many files list only one org per user. An enrollment that has
    ended in a class that is still active does not count.
    """
    if row.role not in TEACHER_ROLES or row.is_deleted:
        return False
    is_over = is_past(row.end_date, draft.today_in(row.classroom))
    return not (is_over and row.classroom in draft.live_classes)


def _assignments_of_leavers(draft: Draft, stored: Taught, namesakes: set[str]) -> set[tuple[str, str]]:
    """Return (class, username) for each assignment of a teacher who is disabled or deleted."""
    # Ignore students: one may have the same username as a staff account that was created by hand.
    roles = draft.roles()
    pupils = set(
        Student.objects.filter(sourced_id__any=draft.roster.users.rows).values_list("sourced_id", flat=True)
    )
    staff = [
        user
        for user in draft.roster.users.rows.values()
        if user.username and (user.sourced_id, "student") not in roles and user.sourced_id not in pupils
    ]
    staff = [user for user in staff if user.sourced_id not in namesakes]
    # One person may have two user records, of which the old one is disabled.
    active = {user.username for user in staff if user.is_enabled and not user.is_deleted}
    usernames = {user.username for user in staff}
    # Match by sourcedId too, because a deleted row may have no username or a changed one.
    gone = {key for key, user in draft.roster.users.rows.items() if user.is_deleted or not user.is_enabled}
    staying = _under_other_records(draft, stored, gone) if draft.roster.users.mode == "delta" else set()
    return {
        (key, username)
        for (key, username), assignment in stored.items()
        if username not in active
        and (username in usernames or assignment.user_sourced_id in gone)
        and (assignment.classroom.school.sourced_id, username) not in staying
    }


def _under_other_records(draft: Draft, stored: Taught, gone: set[str]) -> set[tuple[str, str]]:
    """Return (school, username) where a teacher still teaches under a user record that is not `gone`.

    A teacher of two schools may have a user record at each, and a delta lists only the one that changed. That
    record must name its schools: its assignments cannot show them when the same file is imported again.
    """
    users = draft.roster.users.rows
    orgs = {key: set(users[key].orgs) for key in gone}
    for role in draft.roster.roles.rows.values():
        orgs.get(role.user, set()).add(role.org)
    left = {(school, users[key].username) for key in gone for school in orgs[key]}
    everywhere = {users[key].username for key in gone if orgs[key].isdisjoint(draft.school_ids)}
    teaching = set()
    for (key, username), assignment in stored.items():
        pair = (assignment.classroom.school.sourced_id or "", username)
        if assignment.user_sourced_id in gone:
            left.add(pair)
        elif assignment.user_sourced_id and key in draft.live_classes and username not in everywhere:
            teaching.add(pair)
    return teaching - left
