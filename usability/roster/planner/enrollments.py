"""Which of the file's enrollments are in effect today."""

import datetime as dt
from collections.abc import Iterable

from usability.models import Student
from usability.roster.parse import Enrolled
from usability.roster.planner.draft import PUPIL_ROLES, TEACHER_ROLES, Draft, is_past

# The other roles that OneRoster 1.2 or 1.1 gives to an enrollment. An extension's begin with `ext:`.
OTHER_ROLES = frozenset({"administrator", "proctor", "guardian", "parent", "relative"})


def current_enrollments(draft: Draft) -> list[Enrolled]:
    """Return the enrollments that are in effect today in active classes, and report why others are not."""
    current, unknown = [], _unknown_users(draft)
    for row in draft.roster.enrollments.rows.values():
        if row.is_deleted:
            continue
        today = draft.today_in(row.classroom)
        if row.role not in PUPIL_ROLES | TEACHER_ROLES:
            # A role such as `Pupil` is a mistake in the export. As an orphan, the row does not end a stored place.
            is_defined = row.role in OTHER_ROLES or row.role.startswith("ext:")
            report = draft.skip if is_defined or is_past(row.end_date, today) else draft.report_orphan
            report(
                "enrollments.csv",
                row,
                f"the role {row.role} is not imported; only student, teacher and aide are",
            )
        elif is_past(row.end_date, today):
            draft.skip("enrollments.csv", row, f"ended on {row.end_date}")
        elif row.classroom in draft.live_classes:
            user = draft.roster.users.rows.get(row.user)
            if user is not None and user.is_deleted:
                draft.skip("enrollments.csv", row, f"the user {row.user} is deleted")
            elif (begin := draft.begin_of(row)) and begin > today:
                if row.user in unknown:
                    draft.report_orphan("enrollments.csv", row, f"no user has the sourcedId {row.user}")
                else:
                    draft.skip("enrollments.csv", row, f"begins on {begin}")
            else:
                current.append(row)
        elif row.classroom in draft.gone_classes:
            draft.skip("enrollments.csv", row, draft.gone_classes[row.classroom])
        elif row.classroom in draft.classes:
            draft.skip("enrollments.csv", row, "the class is archived")
        elif row.classroom in draft.roster.classes.rows:
            draft.report_orphan("enrollments.csv", row, f"the class {row.classroom} is an orphan")
        else:
            draft.report_orphan("enrollments.csv", row, f"no class has the sourcedId {row.classroom}")
    return current


def _unknown_users(draft: Draft) -> set[str]:
    """Return the enrolled sourcedIds that are neither in a bulk users.csv nor a stored student's.

    A delta proves nothing, because a user whose first class begins later is not stored.
    """
    users = draft.roster.users
    if users.mode != "bulk":
        return set()
    unlisted = {row.user for row in draft.roster.enrollments.rows.values()} - users.rows.keys()
    if not unlisted:
        return set()
    return unlisted - set(
        Student.objects.filter(sourced_id__any=unlisted).values_list("sourced_id", flat=True)
    )


def future_dates(draft: Draft) -> Iterable[dt.date]:
    """Yield the days after today on which an enrollment begins or ends, if it can be in effect at all."""
    for row in draft.roster.enrollments.rows.values():
        user, today = draft.roster.users.rows.get(row.user), draft.today_in(row.classroom)
        is_over = row.is_deleted or (user is not None and user.is_deleted) or is_past(row.end_date, today)
        if not is_over and row.role in PUPIL_ROLES | TEACHER_ROLES and row.classroom in draft.live_classes:
            yield from (day for day in (draft.begin_of(row), row.end_date) if day and day > today)
