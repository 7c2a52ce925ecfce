"""The `Plan` of a roster import: the rows to add, change and end, and those that were ignored."""

import datetime as dt
from dataclasses import dataclass, field
from typing import Any, Literal

# What a skipped row asks the admin to look at, most urgent first. A routine row, such as an enrollment that has
# ended, asks for nothing.
Concern = Literal["name", "access", "account", "pseudonym", "identifier", "class", "routine"]


@dataclass(frozen=True, slots=True)
class SchoolRow:
    """The desired state of a school."""

    sourced_id: str
    name: str


@dataclass(frozen=True, slots=True)
class ClassRow:
    """The desired state of a class. `school` is a sourcedId."""

    sourced_id: str
    school: str
    name: str
    subject: str
    term_ids: str
    starts_on: dt.date | None


@dataclass(frozen=True, slots=True)
class PupilRow:
    """The desired state of a student. `school` is a sourcedId, or empty if the roster gives none."""

    sourced_id: str
    student_id: str
    display_name: str
    school: str


@dataclass(frozen=True, slots=True)
class AccountRow:
    """A user account to create for a teacher who has none."""

    username: str
    first_name: str
    last_name: str


@dataclass(frozen=True, slots=True)
class PlaceRow:
    """A student's enrollment in a class. `classroom` is a sourcedId and `student_id` the pseudonym."""

    sourced_id: str
    classroom: str
    student_id: str


@dataclass(frozen=True, slots=True)
class TeacherRow:
    """A teacher's assignment to a class. `classroom` is a sourcedId."""

    sourced_id: str
    classroom: str
    username: str
    role: str
    user_sourced_id: str


@dataclass(frozen=True, slots=True)
class Change[T]:
    """An update of the existing row with primary key `key` to `row`. `fields` names what differs."""

    key: Any
    row: T
    fields: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Ending[T]:
    """The end of the existing row with primary key `key`. `on` is the end date, if the table has one."""

    key: Any
    row: T
    on: dt.date | None = None


@dataclass(slots=True)
class Diff[T]:
    """The planned changes to one table."""

    added: list[T] = field(default_factory=list)
    changed: list[Change[T]] = field(default_factory=list)
    ended: list[Ending[T]] = field(default_factory=list)
    unchanged: int = 0

    @property
    def is_empty(self) -> bool:
        """Whether nothing would be written."""
        return not (self.added or self.changed or self.ended)


@dataclass(frozen=True, slots=True)
class IgnoredRow:
    """A row of the roster that has no effect, with the reason. `sourced_id` is empty for a header."""

    file: str
    line: int
    sourced_id: str
    reason: str
    concern: Concern = "routine"

    def __str__(self) -> str:
        sourced_id = f", {self.sourced_id}" if self.sourced_id else ""
        return f"{self.file}, line {self.line}{sourced_id}: {self.reason}"


@dataclass(slots=True)
class Plan:
    """Everything that importing a roster would do.

    `freed` holds the primary keys of enrollments whose sourcedId must be cleared because another enrollment
    takes it. `bulk_needed_on` is the next day on which an enrollment or class in a delta begins or ends. Later deltas
    will not repeat that row, so a bulk import is needed on that day.
    """

    schools: Diff[SchoolRow] = field(default_factory=Diff)
    classes: Diff[ClassRow] = field(default_factory=Diff)
    pupils: Diff[PupilRow] = field(default_factory=Diff)
    accounts: Diff[AccountRow] = field(default_factory=Diff)
    places: Diff[PlaceRow] = field(default_factory=Diff)
    teachers: Diff[TeacherRow] = field(default_factory=Diff)
    freed: list[Any] = field(default_factory=list)
    orphans: list[IgnoredRow] = field(default_factory=list)
    skipped: list[IgnoredRow] = field(default_factory=list)
    bulk_needed_on: dt.date | None = None

    def tables(self) -> dict[str, Diff[Any]]:
        """Return the diffs, keyed by the table names that the command prints."""
        return {
            "schools": self.schools,
            "classes": self.classes,
            "pupils": self.pupils,
            "places": self.places,
            "accounts": self.accounts,
            "teachers": self.teachers,
        }

    @property
    def is_empty(self) -> bool:
        """Whether nothing would be written."""
        return not self.freed and all(diff.is_empty for diff in self.tables().values())
