"""A model-based test of roster imports against a simulated school information system.

The model changes and exports at random, and the database is compared with it after each import. The database
never contains more than the model, and less only through a `Limit` that docs/rosters.md documents. To search
further, raise `max_examples` and drop `derandomize`.
"""

import datetime as dt
import enum
import random
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from django.contrib.auth import get_user_model
from django.db import transaction
from hypothesis import note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from tests.usability.test_roster import NOW, zipped
from usability import access
from usability.models import Classroom, ClassroomTeacher, Enrollment, Student
from usability.roster.apply import import_roster
from usability.roster.parse import read_roster

if TYPE_CHECKING:
    from pathlib import Path

SCHOOLS = ("o1", "o2")
CLASSES = {"c1": "o1", "c2": "o1", "c3": "o2", "c4": "o2"}
TEACHERS = {"t1": "o1", "t2": "o1", "t3": "o2"}
PUPILS = {"u1": "o1", "u2": "o1", "u3": "o2", "u4": "o2"}
# The `role` and `primary` cells that give a teacher each role, highest first.
ROLES = {"lead": "teacher,true", "co_teacher": "teacher,false", "assistant": "aide,false"}
CELLS = ROLES | {"pupil": "student,", "proctor": "proctor,"}
DAYS = {"holds": ",", "over": ",2020-07-01", "to come": "2099-09-01,"}
COLUMNS = {
    "orgs": "name,type",
    "classes": "title,schoolSourcedId",
    "users": "enabledUser,username,givenName,familyName,primaryOrgSourcedId",
    "roles": "userSourcedId,role,orgSourcedId",
    "enrollments": "classSourcedId,userSourcedId,role,primary,beginDate,endDate",
}

type Pair = tuple[str, str]  # a class and a user


class Limit(enum.Enum):
    """A documented reason why a user may lack a class until a bulk file or the enrollment is imported again."""

    NO_USER = "a delta that gives a teacher a class has to have that user"
    COMES_BACK = "a class or user that comes back has the enrollments that come again"
    TWO_ENROLLMENTS = "of two enrollments in one class, one is kept"


@dataclass(frozen=True)
class Thing:
    """A class or a user."""

    school: str
    is_deleted: bool = False
    is_enabled: bool = True


@dataclass(frozen=True)
class Enrolled:
    room: str
    user: str
    role: str
    days: str = "holds"
    is_deleted: bool = False


@dataclass(frozen=True)
class Export:
    """How an export is written. With `is_bare`, a deleted row has only its sourcedId."""

    mode: str
    has_unchanged_users: bool = False
    is_bare: bool = False
    is_twice: bool = False
    is_by_school: bool = False


class InformationSystem(RuleBasedStateMachine):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self.things = {key: Thing(school) for key, school in (CLASSES | TEACHERS | PUPILS).items()}
        self.enrollments: dict[str, Enrolled] = {}
        self.changed: set[str] = set()
        self.dice, self.days = random.Random(), 0
        # The expected state as of the last export.
        self.held: dict[Pair, set[str]] = {}
        self.archives: set[Pair] = set()
        self.limits: dict[Pair, Limit] = {}
        self.assistants: set[Pair] = set()
        self.sent: set[str] = set()
        self.classes_told: set[str] = set()
        self.savepoint = transaction.savepoint_create()

    def teardown(self) -> None:
        transaction.savepoint_rollback(self.savepoint)

    # ------------------------------------------------------------ what happens at school

    @initialize()
    def first_day(self) -> None:
        for key in ("c4", "u4"):  # These are created later.
            self.alter(key, is_deleted=True)
        for room, teacher, pupil in zip(CLASSES, TEACHERS, PUPILS, strict=False):
            self.add(Enrolled(room, teacher, "lead"))
            self.add(Enrolled(room, pupil, "pupil"))
            self.add(Enrolled(room, "t1" if teacher == "t2" else "t2", "co_teacher"))
        self.export(Export("bulk"))

    @rule(seed=st.integers(0, 2**32))
    def a_day_passes(self, seed: int) -> None:
        """Make a few random changes, then export.

        This is a single rule with its own random generator. Given many rules, Hypothesis disables most of
        them in each run, and a short search covers too little.
        """
        self.days += 1
        self.dice.seed(f"{seed} {self.days}")
        changes = [self.enrol, self.enrol_again, self.change_school, self.disable_or_enable]
        changes += [self.delete_or_restore, self.set_days, self.move_to_user] * 2
        changes += [self.delete_enrollment, self.move_to_class, self.change_role]
        for change in self.dice.choices(changes, k=self.dice.randint(1, 4)):
            change()
        if self.is_by_chance(0.15):
            self.export(Export("bulk", is_by_school=self.is_by_chance(0.4)))
        else:
            self.export(Export("delta", *map(self.is_by_chance, (0.4, 0.5, 0.2))))

    def enrol(self) -> None:
        user = self.any_user()
        self.add(Enrolled(self.dice.choice(list(CLASSES)), user, self.any_role(user)))

    def enrol_again(self) -> None:
        """Add a second enrollment for the same class and user, which may replace the first."""
        key, row = self.any_enrollment()
        self.add(Enrolled(row.room, row.user, self.any_role(row.user)))
        if self.is_by_chance(0.5):
            self.edit(key, is_deleted=True)

    def set_days(self) -> None:
        key, row = self.any_enrollment()
        self.edit(key, days=self.dice.choice(["over", "over", "to come"]) if row.days == "holds" else "holds")

    def delete_enrollment(self) -> None:
        self.edit(self.any_enrollment()[0], is_deleted=True)

    def move_to_class(self) -> None:
        room = self.dice.choice(list(CLASSES))
        if self.is_there(room):
            self.edit(self.any_enrollment()[0], room=room)

    def move_to_user(self) -> None:
        key, row = self.any_enrollment()
        peers = TEACHERS if row.user in TEACHERS else PUPILS
        self.edit(key, user=self.dice.choice([user for user in peers if user != row.user]))

    def change_role(self) -> None:
        key, row = self.any_enrollment()
        self.edit(key, role=self.any_role(row.user))

    def disable_or_enable(self) -> None:
        disabled = [key for key, thing in self.things.items() if not thing.is_enabled]
        user = self.dice.choice([*disabled, self.any_user()])
        self.alter(user, is_enabled=user in disabled)

    def delete_or_restore(self) -> None:
        """Delete or restore a class or user. Systems differ in what they do with its enrollments."""
        deleted = [key for key, thing in self.things.items() if thing.is_deleted]
        key = self.dice.choice([*deleted, self.dice.choice(list(self.things))])
        fates: list[dict[str, Any]] = [{}, {"is_deleted": True}, {"days": "over"}]
        if key not in deleted and (fate := self.dice.choice(fates)):
            for one in self.enrollments_of(key):
                self.edit(one, **fate)
        self.alter(key, is_deleted=key not in deleted)

    def change_school(self) -> None:
        user = self.any_user()
        old = self.things[user].school
        for key in self.enrollments_of(user):
            if CLASSES[self.enrollments[key].room] == old:
                self.edit(key, days="over")
        self.alter(user, school=SCHOOLS[SCHOOLS.index(old) - 1])

    def is_by_chance(self, chance: float) -> bool:
        return self.dice.random() < chance

    def any_user(self) -> str:
        return self.dice.choice([*TEACHERS, *TEACHERS, *PUPILS])

    def any_role(self, user: str) -> str:
        return self.dice.choice([*ROLES, *ROLES, "proctor"]) if user in TEACHERS else "pupil"

    def any_enrollment(self) -> tuple[str, Enrolled]:
        rows = list(self.enrollments.items())
        return self.dice.choice([one for one in rows if not one[1].is_deleted] or rows)

    def enrollments_of(self, thing: str) -> list[str]:
        return [key for key, row in self.enrollments.items() if thing in (row.room, row.user)]

    def add(self, row: Enrolled) -> None:
        if not self.things[row.room].is_deleted and not self.things[row.user].is_deleted:
            key = f"e{len(self.enrollments) + 1}"
            self.enrollments[key] = row
            self.changed.add(key)

    def edit(self, key: str, **fields: Any) -> None:
        """Change an enrollment, unless it is deleted or would stay active for a deleted user."""
        row = replace(self.enrollments[key], **fields)
        if not self.enrollments[key].is_deleted and (row.is_deleted or not self.things[row.user].is_deleted):
            self.enrollments[key] = row
            self.changed.add(key)

    def alter(self, key: str, **fields: Any) -> None:
        self.things[key] = replace(self.things[key], **fields)
        self.changed.add(key)

    # ------------------------------------------------------------ the export

    def export(self, how: Export) -> None:
        sent = self.all_rows() if how.mode == "bulk" else set(self.changed)
        if how.has_unchanged_users:
            sent |= {row.user for key, row in self.enrollments.items() if key in sent}
        parts = [self.of_school(school, sent) for school in SCHOOLS] if how.is_by_school else [sent]
        if how.mode == "bulk" and any(part.isdisjoint(self.enrollments) for part in parts):
            return  # The import would refuse this as a failed export.
        for part in parts:
            files = self.files(part, how)
            note("".join(files.values()))
            self.path.write_bytes(zipped(files, how.mode))
            roster, now = read_roster(self.path), dt.datetime.fromisoformat(NOW)
            import_roster(roster, now=now)
            if how.is_twice:
                assert import_roster(roster, now=now).is_empty
        self.expect(sent, is_bulk=how.mode == "bulk")
        self.changed.clear()
        self.check()

    def all_rows(self) -> set[str]:
        """Return the ids in a bulk export, which keeps ended enrollments even of users that it has dropped."""
        things = {key for key, thing in self.things.items() if not thing.is_deleted}
        return {*SCHOOLS, *things} | {
            key
            for key, row in self.enrollments.items()
            if not row.is_deleted and row.room in things and (row.user in things or row.days == "over")
        }

    def of_school(self, school: str, sent: set[str]) -> set[str]:
        rows = {
            key: row for key, row in self.enrollments.items() if key in sent and CLASSES[row.room] == school
        }
        things = {key for key, thing in self.things.items() if thing.school == school}
        return sent & {school, *things, *rows, *(row.user for row in rows.values())}

    def files(self, sent: set[str], how: Export) -> dict[str, Any]:
        files: dict[str, str] = {}

        def write(name: str, key: str, cells: str, *, is_deleted: bool = False) -> None:
            status = "," if how.mode == "bulk" else f"{'tobedeleted' if is_deleted else 'active'},{NOW}"
            files.setdefault(name, f"sourcedId,status,dateLastModified,{COLUMNS[name]}\n")
            files[name] += (
                f"{key},{status},{',' * cells.count(',') if is_deleted and how.is_bare else cells}\n"
            )

        for key in sorted(sent):
            if row := self.enrollments.get(key):
                cells = f"{row.room},{row.user},{CELLS[row.role]},{DAYS[row.days]}"
                write("enrollments", key, cells, is_deleted=row.is_deleted)
            elif (thing := self.things.get(key)) is None:
                write("orgs", key, "School,school")
            elif key in CLASSES:
                write("classes", key, f"Class,{thing.school}", is_deleted=thing.is_deleted)
            else:
                cells = f"{thing.is_enabled},{key}.name,Ann,Other,{thing.school}"
                write("users", key, cells, is_deleted=thing.is_deleted)
                if how.mode == "bulk" or key in self.changed:
                    cells = f"{key},{'teacher' if key in TEACHERS else 'student'},{thing.school}"
                    write("roles", f"r{key}", cells, is_deleted=thing.is_deleted)
        return files

    # ------------------------------------------------------------ the oracle, which never reads the database

    def is_there(self, key: str) -> bool:
        """Return whether a class or user counts. A student whose sign-in is disabled still attends class."""
        thing = self.things[key]
        return not thing.is_deleted and (thing.is_enabled or key in PUPILS)

    def rows_in_force(self, *days: str) -> dict[Pair, set[str]]:
        pairs: dict[Pair, set[str]] = {}
        for key, row in self.enrollments.items():
            is_valid = not row.is_deleted and row.days in days and row.role != "proctor"
            if is_valid and self.is_there(row.room) and self.is_there(row.user):
                pairs.setdefault((row.room, row.user), set()).add(key)
        return pairs

    def expect(self, sent: set[str], *, is_bulk: bool) -> None:
        held = self.rows_in_force("holds")
        # A teacher keeps a class that they taught until it was archived, unless they are disabled or deleted,
        # or a bulk file moves them to another school.
        at_school = {(CLASSES[room], user) for room, user in self.rows_in_force("holds", "to come")}
        at_school |= {(self.things[user].school, user) for user in TEACHERS}
        archives = {
            (room, user)
            for room, user in self.archives | self.held.keys()
            if user in TEACHERS and self.is_there(user) and not self.is_there(room)
            if not is_bulk or (CLASSES[room], user) in at_school
        }
        limits = {pair: self.limit(pair, keys, sent) for pair, keys in held.items()}
        limits |= {pair: self.limits.get(pair) for pair in archives}
        self.limits = {pair: limit for pair, limit in limits.items() if limit}
        self.assistants = {
            pair
            for pair, keys in held.items()
            if any(self.enrollments[key].role == "assistant" for key in keys)
            or (pair in self.assistants and not (keys & sent and pair[1] in sent))
        }
        self.classes_told |= set(filter(self.is_there, CLASSES))
        self.held, self.archives, self.sent = held, archives, sent

    def limit(self, pair: Pair, keys: set[str], sent: set[str]) -> Limit | None:
        if keys & sent:
            had_it = pair in self.held and pair not in self.limits
            return None if pair[1] in PUPILS or pair[1] in sent or had_it else Limit.NO_USER
        if pair not in self.held:
            return Limit.COMES_BACK
        return self.limits.get(pair) if keys == self.held[pair] else Limit.TWO_ENROLLMENTS

    def check(self) -> None:
        most = self.held.keys() | self.archives
        seats = set(Enrollment.objects.current().values_list("classroom__sourced_id", "student__sourced_id"))
        seen = {
            (room, user.username.removesuffix(".name"))
            for user in get_user_model().objects.all()
            for room in access.visible_classrooms(user).values_list("sourced_id", flat=True)
        }
        assert not seen - most, "sees a class that the truth does not give"
        assert not seats - most, "sits in a class that the truth does not give"
        assert not most - self.limits.keys() - seen - seats, "lacks a class, and by no limit"

        rows = ClassroomTeacher.objects.filter(classroom__is_archived=False)
        for room, username, role in rows.values_list("classroom__sourced_id", "user__username", "role"):
            user = username.removesuffix(".name")
            keys = self.held[room, user]
            roles = [one for one in ROLES if any(self.enrollments[key].role == one for key in keys)]
            if keys | {user} <= self.sent:
                assert role == roles[0]
            else:  # See Limit.TWO_ENROLLMENTS. Under Limit.NO_USER, an assistant stays an assistant.
                assert role in roles or (role == "assistant" and (room, user) in self.assistants)

        assert dict(Classroom.objects.values_list("sourced_id", "is_archived")) == {
            room: self.things[room].is_deleted for room in self.classes_told
        }
        schools = dict(Student.objects.values_list("sourced_id", "school__sourced_id"))
        assert all(schools[user] == self.things[user].school for user in PUPILS if self.is_there(user))


def test_random_imports_match_the_model_except_for_documented_limits(db: None, tmp_path: Path) -> None:
    run_state_machine_as_test(
        lambda: InformationSystem(tmp_path / "roster.zip"),
        settings=settings(max_examples=25, stateful_step_count=12, derandomize=True),
    )
