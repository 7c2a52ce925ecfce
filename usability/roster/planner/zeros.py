"""A safeguard against files in which a spreadsheet has turned a sourcedId such as `00701` into the number 701."""

from collections.abc import Iterable, Iterator

from usability.models import Student
from usability.roster.parse import Issue, RosterError
from usability.roster.planner.draft import Draft

# A sourcedId, and what else must be equal for two rows to be about the same school, class or student.
type Named = tuple[str, object]


def check_leading_zeros(draft: Draft) -> None:
    """Raise `RosterError` if the plan adds a copy of a stored row whose sourcedId has lost its leading zeros.

    The copy of a class would have no seats, apps or settings, and that of a student an id that no app sends.
    """
    roster, plan = draft.roster, draft.plan
    pupils = Student.objects.filter(sourced_id__startswith="0").exclude(display_name="")
    tables = (
        (
            "orgs.csv",
            "school",
            roster.orgs.rows,
            [(row.sourced_id, row.name) for row in plan.schools.added],
            [(key, row.name) for key, row in draft.schools.items()],
        ),
        (
            "classes.csv",
            "class",
            roster.classes.rows,
            [(row.sourced_id, (row.school, row.name)) for row in plan.classes.added],
            [(key, (row.school.sourced_id, row.name)) for key, row in draft.classes.items()],
        ),
        (
            "users.csv",
            "pupil",
            roster.users.rows,
            [(row.sourced_id, row.display_name) for row in plan.pupils.added],
            pupils.values_list("sourced_id", "display_name"),
        ),
    )
    issues = [
        Issue(
            file,
            rows[key].line,
            "sourcedId",
            f"is {key}, but the {kind} of this name is stored as {padded}. A spreadsheet drops leading zeros: "
            "export the file again or, if the id has really changed, correct it in the admin",
        )
        for file, kind, rows, added, stored in tables
        for key, padded in _without_zeros(added, stored)
        if padded not in rows
    ]
    if issues:
        raise RosterError(issues)


def _without_zeros(added: Iterable[Named], stored: Iterable[Named]) -> Iterator[tuple[str, str]]:
    """Yield each added sourcedId that is a stored namesake's without its leading zeros, and the stored one."""
    if numbers := [row for row in added if row[0].isdecimal()]:
        padded = {(key.lstrip("0"), name): key for key, name in stored}
        yield from ((row[0], padded[row]) for row in numbers if row in padded)
