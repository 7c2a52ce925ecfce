"""Roster import from OneRoster 1.2 CSV: parsing, error reports, and what an import may and may not change."""

import datetime as dt
import io
import json
import re
import time
import zipfile
from typing import TYPE_CHECKING, Any

import pytest
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.locks import run_concurrently, until_waited_for
from tests.losing import lost_at
from usability import services
from usability.models import Classroom, ClassroomTeacher, Enrollment, School, Student
from usability.roster import parse
from usability.roster.apply import import_roster, pseudonym_of
from usability.services.numbering import take_seq
from usability.services.pupil_data import erase_gone
from usability.services.routing import classroom_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

FILES = ("orgs", "academicSessions", "courses", "classes", "users", "roles", "enrollments")

BULK = {
    "orgs": "sourcedId,status,dateLastModified,name,type\no1,,,Oak Road School,school\nd1,,,The District,district\n",
    "classes": (
        "sourcedId,status,dateLastModified,title,schoolSourcedId,termSourcedIds,subjects,courseSourcedId\n"
        'c1,,,7B Maths,o1,,"Maths,Logic",\nc2,,,8C Science,o1,,Science,\n'
    ),
    "users": (
        "sourcedId,status,dateLastModified,enabledUser,username,givenName,familyName,identifier,primaryOrgSourcedId\n"
        "u1,,,true,x11,Amara,Obi,S-001,o1\n"
        "u2,,,true,x12,Bartek,Wolski,,o1\n"
        "u3,,,true,chiyo@school.example,Chiyo,Sato,not an id,o1\n"
        "t1,,,true,ms.novak,Nina,Novak,,o1\n"
        "t2,,,true,mr.aide,Adam,Ide,,o1\n"
    ),
    "roles": (
        "sourcedId,status,dateLastModified,userSourcedId,roleType,role,orgSourcedId\n"
        "r1,,,u1,primary,student,o1\nr2,,,u2,primary,student,o1\nr3,,,u3,primary,student,o1\n"
        "r4,,,t1,primary,teacher,o1\nr5,,,t2,primary,aide,o1\n"
    ),
    "enrollments": (
        "sourcedId,status,dateLastModified,classSourcedId,schoolSourcedId,userSourcedId,role,primary,beginDate,endDate\n"
        "e1,,,c1,o1,u1,student,,,\ne2,,,c1,o1,u2,student,,,\ne3,,,c2,o1,u3,student,,,\n"
        "e4,,,c1,o1,t1,teacher,true,,\ne5,,,c1,o1,t2,teacher,,,\n"
    ),
}
DELTA_ENROLLMENTS = "sourcedId,status,dateLastModified,classSourcedId,userSourcedId,role\n"
NOW = "2026-09-01T08:00:00Z"


def manifest(modes: dict[str, str], version: str = "1.2") -> str:
    lines = ["propertyName,value", "manifest.version,1.0", f"oneroster.version,{version}"]
    return "\n".join([*lines, *(f"file.{name},{modes.get(name, 'absent')}" for name in FILES)])


def zipped(files: dict[str, str | bytes], mode: str = "bulk", **more: str | bytes) -> bytes:
    """Return a zip of these files. Unless they include a manifest, add one that lists them as `mode`."""
    out = io.BytesIO()
    files = {"manifest": manifest(dict.fromkeys(files, mode)), **files, **more}
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in files.items():
            archive.writestr(name if "." in name else f"{name}.csv", text)
    return out.getvalue()


@pytest.fixture
def written(tmp_path: Path) -> Callable[[bytes], Path]:
    def write(raw: bytes) -> Path:
        path = tmp_path / "roster.zip"
        path.write_bytes(raw)
        return path

    return write


@pytest.fixture
def run(db: None, written: Callable[[bytes], Path]) -> Callable[..., dict[str, Any]]:
    """Return a function that imports a zip and returns the parsed output of `--json`."""

    def go(raw: bytes, *flags: str) -> dict[str, Any]:
        out = io.StringIO()
        call_command("import_roster", str(written(raw)), "--json", *flags, stdout=out)
        return json.loads(out.getvalue())

    return go


def everything() -> dict[str, Any]:
    """Return all rows that an import may touch, with every column."""
    models = (School, Classroom, Student, Enrollment, ClassroomTeacher, get_user_model())
    return {model.__name__: list(model.objects.order_by("pk").values()) for model in models}


def places() -> set[tuple[str, str]]:
    return set(Enrollment.objects.current().values_list("classroom__sourced_id", "student_id"))


def teachers() -> set[tuple[str, str, str]]:
    return set(ClassroomTeacher.objects.values_list("classroom__sourced_id", "user__username", "role"))


def writes_nothing(told: dict[str, Any]) -> bool:
    tables = ("schools", "classes", "pupils", "places", "accounts", "teachers")
    return not any(told[name][verb] for name in tables for verb in ("added", "changed", "ended"))


def without(name: str, *sourced_ids: str) -> dict[str, str]:
    lines = BULK[name].splitlines(keepends=True)
    return BULK | {name: "".join(line for line in lines if line.split(",")[0] not in sourced_ids)}


def edited(name: str, old: str, new: str) -> dict[str, str]:
    assert old in BULK[name]
    return BULK | {name: BULK[name].replace(old, new)}


@pytest.mark.parametrize("is_in_file", [True, False])
def test_erased_student_can_be_reimported_under_the_apps_id(
    run: Any, admin_user: Any, *, is_in_file: bool
) -> None:
    """These are the two ways to adopt an app's id in docs/rosters.md."""
    run(zipped(BULK))
    Student.objects.ensure({"app-77": "maths"})

    list(services.erase_pupil("S-001", who=admin_user))
    if not is_in_file:
        Student.objects.filter(student_id="app-77").update(sourced_id="u1")
    run(zipped(edited("users", "S-001", "app-77") if is_in_file else BULK))

    assert ("c1", "app-77") in places()
    assert Student.objects.get(display_name="Amara Obi").student_id == "app-77"


def test_sql_parameter_count_does_not_grow_with_the_roster(run: Any) -> None:
    """PostgreSQL allows 65,535, which 33,000 new students or the end of a year for 11,000 would exceed."""
    counts = []

    def counting(execute: Any, sql: str, parameters: Any, *more: Any) -> Any:
        counts.append(len(parameters or ()))
        return execute(sql, parameters, *more)

    def roster(year: str, *, key: str = "e", name: str = "Obi") -> bytes:
        lines = {
            "classes": "{year}{n},,,{name},o1,,,\n",
            "users": "u{n},,,true,x{n},Amara,{name},S-{n},o1\nt{n},,,true,t{n},Nina,Novak,,o1\n",
            "enrollments": "{key}{n},,,{year}{n},o1,u{n},student,,,\nt{n},,,{year}{n},o1,t{n},teacher,,,\n",
        }
        files: dict[str, str | bytes] = {"orgs": BULK["orgs"]}
        for file, line in lines.items():
            rows = (line.format(n=n, year=year, key=key, name=name) for n in range(40))
            files[file] = BULK[file].splitlines(keepends=True)[0] + "".join(rows)
        return zipped(files)

    with connection.execute_wrapper(counting):
        assert len(run(roster("a"))["pupils"]["added"]) == 40
        assert len(run(roster("a", key="f", name="Sato"))["places"]["changed"]) == 40
        assert len(run(roster("b", key="f", name="Sato"))["places"]["ended"]) == 40

    assert max(counts) < 40


# ---------------------------------------------------------------- concurrency


@pytest.mark.django_db(transaction=True)
def test_import_does_not_deadlock_with_an_app_creating_the_same_students(run: Any) -> None:
    with transaction.atomic():
        Student.objects.ensure({"x12": "maths"})
        # This file lists x99 before x12.
        importing = run_concurrently(run, zipped(edited("users", "S-001", "x99")))
        until_waited_for()

        Student.objects.ensure({"x99": "maths"})

    assert importing.result()["applied"]
    assert set(Student.objects.filter(first_seen_app="maths").values_list("sourced_id", flat=True)) == {
        "u1",
        "u2",
    }


@pytest.mark.django_db(transaction=True)
def test_import_busy_with_teachers_does_not_block_an_app_creating_a_student(run: Any) -> None:
    """Otherwise help requests wait for seconds, until every class of a large roster has its teachers."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE usability_classroomteacher IN SHARE MODE")
        importing = run_concurrently(run, zipped(BULK))
        until_waited_for()

        cursor.execute("SET LOCAL lock_timeout = '1s'")
        Student.objects.ensure({"x12": "maths"})

    assert importing.result()["applied"]
    assert Student.objects.get(student_id="x12").sourced_id == "u2"


@pytest.mark.django_db(transaction=True)
def test_import_locks_classes_in_the_same_order_as_detection(run: Any) -> None:
    """Any other order can deadlock."""
    run(zipped(BULK))
    first, second = Classroom.objects.order_by("pk")
    Classroom.objects.filter(pk=first.pk).update(alert_seq=5)
    with connection.cursor() as cursor:
        # The planner now uses no index, and a scan finds the updated first class last.
        cursor.execute("ANALYZE usability_classroom")
    renamed = BULK["classes"].replace("7B", "8B").replace("8C", "9C")
    with transaction.atomic():
        take_seq(first.pk)
        importing = run_concurrently(run, zipped(BULK | {"classes": renamed}))
        until_waited_for()

        take_seq(second.pk)

    assert importing.result()["applied"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("writer", ["import", "teacher"])
def test_import_and_teacher_lock_enrollments_in_the_same_order(run: Any, operator: Any, writer: str) -> None:
    run(zipped(BULK))
    room = Classroom.objects.get(sourced_id="c1")
    first, second = (Enrollment.objects.filter(pk=row.pk) for row in room.enrollments.order_by("pk"))
    first.update(seat="C3")
    with connection.cursor() as cursor:
        # The planner now uses no index, and a scan finds the updated first enrollment last.
        cursor.execute("ANALYZE usability_enrollment")

    with transaction.atomic():
        first.select_for_update().get()
        if writer == "import":
            writing = run_concurrently(run, zipped(without("enrollments", "e1", "e2")))
        else:
            writing = run_concurrently(
                services.set_seats, room.pk, who=operator, seats={"S-001": "A1", "x12": "A2"}
            )
        until_waited_for()

        second.select_for_update(nowait=True).get()

    assert writing.result(20)


@pytest.mark.django_db(transaction=True)
def test_returning_student_loses_the_seat_that_a_teacher_gives_away_during_the_import(
    run: Any, operator: Any
) -> None:
    run(zipped(BULK))
    room = Classroom.objects.get(sourced_id="c1")
    services.set_seats(room.pk, who=operator, seats={"S-001": "A1"})
    run(zipped(without("enrollments", "e1")))

    with transaction.atomic():
        services.set_seats(room.pk, who=operator, seats={"x12": "A1"})
        importing = run_concurrently(run, zipped(BULK))
        until_waited_for()

    assert importing.result()["applied"]
    assert dict(room.enrollments.current().values_list("student_id", "seat")) == {"S-001": "", "x12": "A1"}


# ---------------------------------------------------------------- a first import


def test_bulk_import_creates_schools_classes_students_and_teachers(run: Any) -> None:
    told = run(zipped(BULK))

    assert told["applied"]
    assert [school.name for school in School.objects.all()] == ["Oak Road School"]
    assert list(Classroom.objects.values_list("name", "subject")) == [
        ("7B Maths", "Maths"),
        ("8C Science", "Science"),
    ]
    assert {("c1", "S-001"), ("c1", "x12")} < places()
    assert teachers() == {("c1", "ms.novak", "lead"), ("c1", "mr.aide", "assistant")}


def test_new_teacher_account_has_no_usable_password_and_no_staff_rights(
    run: Any, django_user_model: Any
) -> None:
    run(zipped(BULK))

    account = django_user_model.objects.get(username="ms.novak")
    assert not account.has_usable_password()
    assert (account.first_name, account.last_name) == ("Nina", "Novak")
    assert not account.is_staff
    assert not account.is_superuser


def test_teacher_whose_username_has_a_compatibility_character_can_sign_in(run: Any, client: Any) -> None:
    """The sign-in form converts what is typed to NFKC."""
    files = edited("users", "ms.novak", "mª.novak")
    run(zipped(files))
    teacher = get_user_model().objects.get(last_name="Novak")
    teacher.set_password("a-long-password-1")
    teacher.save()

    answer = client.post("/sign-in/", {"username": "mª.novak", "password": "a-long-password-1"})

    assert answer.status_code == 302
    assert writes_nothing(run(zipped(files)))


def test_existing_teacher_account_is_left_unchanged(run: Any, django_user_model: Any) -> None:
    django_user_model.objects.create_user("ms.novak", first_name="Mine", password="a-password-of-hers")

    run(zipped(BULK))

    account = django_user_model.objects.get(username="ms.novak")
    assert account.first_name == "Mine"
    assert account.has_usable_password()


@pytest.mark.parametrize(("first", "last"), [("Nora", "Novak"), ("Nina", "Novakova")])
def test_former_teachers_account_gets_no_class_of_a_new_teacher_with_its_username(
    run: Any, first: str, last: str
) -> None:
    run(zipped(BULK))
    anew = {name: text.replace("t1,", "t9,") for name, text in BULK.items()}
    anew["users"] = anew["users"].replace("Nina,Novak", f"{first},{last}")

    told = run(zipped(anew))
    had = teachers()
    get_user_model().objects.filter(username="ms.novak").update(username="ms.novak.left")
    run(zipped(anew))

    assert had == {("c1", "mr.aide", "assistant")}
    assert "the account ms.novak has a different person's name" in str(told["skipped"])
    assert ClassroomTeacher.objects.get(role="lead").user.get_full_name() == f"{first} {last}"


@pytest.mark.parametrize(
    ("sourced_id", "name"), [("t1", "Nina,Horvat"), ("t9", "NINA MARIA,Novák-Horvat"), ("t9", ",")]
)
def test_teacher_is_matched_by_sourced_id_or_by_name(run: Any, sourced_id: str, name: str) -> None:
    run(zipped(BULK))
    anew = {file: text.replace("t1,", f"{sourced_id},") for file, text in BULK.items()}

    run(zipped(anew | {"users": anew["users"].replace("Nina,Novak", name)}))

    assert ("c1", "ms.novak", "lead") in teachers()


def test_manually_assigned_class_does_not_match_an_account_to_a_new_teacher(
    run: Any, django_user_model: Any
) -> None:
    run(zipped(without("users", "t1")))
    substitute = django_user_model.objects.create_user("ms.novak", first_name="Nora", last_name="Novak")
    ClassroomTeacher.objects.create(classroom=Classroom.objects.get(sourced_id="c2"), user=substitute)

    run(zipped(BULK))

    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize(
    ("rows", "stays"),
    [
        ("t1,tobedeleted,{now},,,,\nt9,active,{now},true,ms.novak,Nora,Novak\n", False),
        ("t9,active,{now},false,ms.novak,Nora,Novak\n", True),
    ],
    ids=["she leaves and the other comes", "the other leaves"],
)
def test_delta_does_not_confuse_two_teachers_who_share_a_username(
    run: Any, rows: str, *, stays: bool
) -> None:
    run(zipped(BULK))
    columns = "sourcedId,status,dateLastModified,enabledUser,username,givenName,familyName"

    run(zipped({"users": f"{columns}\n{rows.format(now=NOW)}"}, "delta"))

    assert (("c1", "ms.novak", "lead") in teachers()) == stays


def test_teacher_with_a_dot_as_family_name_is_still_matched_by_name(run: Any) -> None:
    files = edited("users", "Nina,Novak", "Nina,.")
    run(zipped(files))

    run(zipped({name: text.replace("t1,", "t9,") for name, text in files.items()}))

    assert ("c1", "ms.novak", "lead") in teachers()


def test_students_name_is_stored_only_as_the_display_name_and_never_printed(run: Any) -> None:
    told = run(zipped(BULK))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Obi"
    names = ("amara", "obi", "bartek", "wolski", "chiyo", "sato")
    rows = everything()
    kept = [{k: v for k, v in row.items() if k != "display_name"} for row in rows["Student"]]
    stored = str([kept, rows["Enrollment"], told]).casefold()
    assert not [name for name in names if name in stored]


def test_student_without_a_usable_id_gets_a_stable_keyed_pseudonym(run: Any, settings: Any) -> None:
    run(zipped(BULK))

    given_id = Student.objects.get(sourced_id="u3").student_id
    assert given_id == pseudonym_of("u3")
    settings.SECRET_KEY = "another-key-of-at-least-thirty-two-characters"
    assert pseudonym_of("u3") != given_id
    assert writes_nothing(run(zipped(BULK)))


def test_id_containing_the_students_name_is_not_used_as_pseudonym(run: Any) -> None:
    run(zipped(edited("users", "x12,Bartek", "b.wolski,Bartek")))

    assert Student.objects.get(sourced_id="u2").student_id.startswith("p-")


@pytest.mark.parametrize(
    "user",
    [
        "jose.garcia,José,García",
        "garcia7,Jose\u0301,Garci\u0301a",
        "j.mueller,Jörg,Müller",
        "j.muller,Jörg,Müller",
        "soren.k,Søren,Kjær",
        "michal7,Michał,Wójcik",
        "a.yilmaz,Ayşe,Y\u0131lmaz",
    ],
)
def test_id_spelling_the_name_without_accents_is_not_used_as_pseudonym(run: Any, user: str) -> None:
    run(zipped(edited("users", "x12,Bartek,Wolski", user)))

    assert Student.objects.get(sourced_id="u2").student_id == pseudonym_of("u2")


@pytest.mark.parametrize("user", ["bo.li,Bo,Li", "libo7,Bo,Li", "Wu_Yu,Yu,Wu"])
def test_id_spelling_a_full_name_of_two_letter_parts_is_not_used_as_pseudonym(run: Any, user: str) -> None:
    run(zipped(edited("users", "x12,Bartek,Wolski", user)))

    assert Student.objects.get(sourced_id="u2").student_id == pseudonym_of("u2")


def test_id_containing_one_two_letter_name_part_is_still_used_as_pseudonym(run: Any) -> None:
    run(zipped(edited("users", "x12,Bartek,Wolski", "lisbon-12,Bo,Li")))

    assert Student.objects.get(sourced_id="u2").student_id == "lisbon-12"


@pytest.mark.parametrize("username", ["robert7", "smith7", "bob7", "jones7"])
def test_id_containing_the_official_or_preferred_name_is_not_used_as_pseudonym(
    run: Any, username: str
) -> None:
    columns = "sourcedId,username,givenName,familyName,preferredGivenName,preferredFamilyName"

    run(zipped(BULK | {"users": f"{columns}\nu2,{username},Robert,Smith,Bob,Jones\n"}))

    pupil = Student.objects.get()
    assert (pupil.student_id, pupil.display_name) == (pseudonym_of("u2"), "Bob Jones")


@pytest.mark.parametrize("identifier", [".", "..", "7b/../x12"])
def test_id_with_dot_path_segments_is_not_used_as_pseudonym(run: Any, identifier: str) -> None:
    run(zipped(edited("users", "S-001", identifier)))

    assert Student.objects.get(sourced_id="u1").student_id == "x11"


def test_id_shared_by_two_students_is_not_used_as_pseudonym(run: Any) -> None:
    run(zipped(edited("users", "Wolski,,", "Wolski,S-001,")))

    assert {row.sourced_id: row.student_id for row in Student.objects.all()}.items() >= {
        ("u1", "x11"),
        ("u2", "x12"),
    }


def test_id_shared_with_a_stored_student_is_not_used_as_pseudonym(run: Any) -> None:
    files = edited("users", "Wolski,,", "Wolski,S-001,")
    run(zipped(files))
    files["users"] += "u4,,,true,x14,Dara,Quist,S-001,o1\n"
    files["enrollments"] += "e6,,,c2,o1,u4,student,,,\n"

    run(zipped(files))

    assert Student.objects.get(sourced_id="u4").student_id == "x14"


def test_import_adopts_a_student_that_an_app_created_earlier(run: Any) -> None:
    Student.objects.ensure({"S-001": "fractions-lab"})

    told = run(zipped(BULK))

    assert [row["student_id"] for row in told["pupils"]["changed"]] == ["S-001"]
    pupil = Student.objects.get(student_id="S-001")
    assert (pupil.sourced_id, pupil.display_name, pupil.first_seen_app) == (
        "u1",
        "Amara Obi",
        "fractions-lab",
    )


def test_a_pseudonym_stays_when_the_identifier_changes(run: Any) -> None:
    run(zipped(BULK))

    run(zipped(edited("users", "S-001", "S-999")))

    assert Student.objects.get(sourced_id="u1").student_id == "S-001"


def test_identifier_that_differs_from_the_pseudonym_is_reported(run: Any) -> None:
    assert [row["sourced_id"] for row in run(zipped(BULK))["skipped"]] == ["u3"]  # "not an id"

    told = run(zipped(edited("users", "S-001", "S-999")))

    assert [(row["sourced_id"], row["reason"]) for row in told["skipped"]] == [
        (
            "u1",
            "the pupil keeps the pseudonym S-001; what an app sends as S-999 will not count for this pupil",
        )
    ]


def renumbered(name: str = "Amara,Obi") -> dict[str, str]:
    """Return the roster with a new sourcedId for the student S-001."""
    return {file: text.replace("u1,", "u7,").replace("Amara,Obi", name) for file, text in BULK.items()}


@pytest.mark.parametrize("name", ["Amara,Obi", "AMARA,OBI", "Amara Ada,Obí"])
def test_student_with_a_new_sourced_id_is_matched_by_identifier_and_name(run: Any, name: str) -> None:
    run(zipped(BULK))
    before = places()

    run(zipped(renumbered(name)))

    assert Student.objects.get(sourced_id="u7").student_id == "S-001"
    assert places() == before


@pytest.mark.parametrize("identifier", ["", "S-002"])
def test_student_whose_pseudonym_spells_the_name_is_matched_under_a_new_sourced_id(
    run: Any, identifier: str
) -> None:
    """Earlier versions accepted such pseudonyms."""
    run(zipped(without("users", "u2")))
    Student.objects.create(student_id="bo.li", sourced_id="u2")
    files = edited("users", "x12,Bartek,Wolski,", f"bo.li,Bo,Li,{identifier}")
    run(zipped(files))
    before = places()

    run(zipped({name: text.replace("u2,", "u8,") for name, text in files.items()}))

    assert Student.objects.get(sourced_id="u8").student_id == "bo.li"
    assert places() == before


def test_file_that_reassigns_the_sourced_id_of_a_student_whose_pseudonym_spells_the_name_is_refused(
    run: Any,
) -> None:
    Student.objects.create(student_id="bo.li", sourced_id="u1", display_name="Bo Li")

    with pytest.raises(CommandError, match="previously belonged to the pupil on line 3"):
        run(zipped(edited("users", "x12,Bartek,Wolski", "bo.li,Bo,Li")))


@pytest.mark.parametrize("org", ["", "d1"], ids=["no org", "the district"])
def test_student_without_a_school_is_matched_under_a_new_sourced_id(run: Any, org: str) -> None:
    """The minimal roster in docs/rosters.md gives its pupil no school."""

    def without_school(files: dict[str, str]) -> bytes:
        kept = {name: text for name, text in files.items() if name != "roles"}
        return zipped(kept | {"users": files["users"].replace("S-001,o1", f"S-001,{org}")})

    run(without_school(BULK))
    before = places()

    run(without_school(renumbered()))

    assert Student.objects.get(sourced_id="u7").student_id == "S-001"
    assert places() == before


def test_new_student_with_a_renumbered_students_old_sourced_id_gets_another_pseudonym(run: Any) -> None:
    run(zipped(BULK))
    Student.objects.filter(sourced_id="u3").update(sourced_id="u9")  # as an admin can
    files = edited("users", "chiyo@school.example,Chiyo,Sato", "zara@school.example,Zara,Quist")

    run(zipped(files))

    assert Student.objects.get(student_id=pseudonym_of("u3")).display_name == "Chiyo Sato"
    assert ("c2", Student.objects.get(display_name="Zara Quist").student_id) in places()
    assert writes_nothing(run(zipped(files)))


def with_disabled_record(files: dict[str, str]) -> dict[str, str]:
    """Add the record that a school system keeps of u1 after she has left."""
    return files | {
        "users": files["users"] + "u1,,,false,x11,Amara,Obi,S-001,o1\n",
        "roles": files["roles"] + "r9,,,u1,primary,student,o1\n",
        "enrollments": files["enrollments"] + "e9,,,c2,o1,u1,student,,,2020-01-01\n",
    }


def test_leaver_whom_retention_deleted_is_not_created_again_from_a_disabled_record(run: Any) -> None:
    run(zipped(BULK))
    files = with_disabled_record(
        without("users", "u1") | {"enrollments": without("enrollments", "e1")["enrollments"]}
    )
    run(zipped(files))
    assert erase_gone(since=timezone.now() + dt.timedelta(days=1)) == 1

    assert writes_nothing(run(zipped(files)))


def test_disabled_student_who_is_enrolled_is_imported(run: Any) -> None:
    """Schools disable the users of pupils who have no login."""
    run(zipped(edited("users", "u1,,,true", "u1,,,false")))

    assert ("c1", "S-001") in places()


def test_disabled_student_whose_enrollment_has_not_begun_is_known_to_a_later_delta(run: Any) -> None:
    future = edited("enrollments", "u1,student,,,", "u1,student,,2999-01-01,")["enrollments"]
    run(zipped(edited("users", "u1,,,true", "u1,,,false") | {"enrollments": future}))

    run(zipped({"enrollments": f"{DELTA_ENROLLMENTS}e1,active,{NOW},c1,u1,student\n"}, "delta"))

    assert ("c1", "S-001") in places()


@pytest.mark.parametrize("is_stored", [True, False])
def test_returning_student_gets_the_identifier_that_her_disabled_record_has_too(
    run: Any, *, is_stored: bool
) -> None:
    if is_stored:
        run(zipped(BULK))
    files = with_disabled_record(renumbered())

    run(zipped(files))

    assert list(Student.objects.filter(display_name="Amara Obi").values_list("sourced_id", "student_id")) == [
        ("u7", "S-001")
    ]
    assert ("c1", "S-001") in places()
    assert writes_nothing(run(zipped(files)))


def test_returned_student_can_be_renamed_although_her_disabled_record_keeps_the_old_name(run: Any) -> None:
    run(zipped(with_disabled_record(renumbered())))

    run(zipped(with_disabled_record(renumbered("Amara,Okafor"))))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Okafor"


def test_file_that_reassigns_a_sourced_id_is_refused_although_its_owner_has_left(run: Any) -> None:
    run(zipped(BULK))
    files = without("users", "u1") | {"enrollments": without("enrollments", "e1")["enrollments"]}
    files = {file: text.replace("u1,", "u7,") for file, text in with_disabled_record(files).items()}

    with pytest.raises(CommandError, match="previously belonged to the pupil"):
        run(zipped({file: text.replace("u2,", "u1,") for file, text in files.items()}))


@pytest.mark.parametrize(
    ("has_left", "school", "is_recognised"), [(True, "o1", True), (False, "o1", False), (True, "o2", False)]
)
def test_delta_recognises_a_student_who_returns_to_her_school_under_a_new_sourced_id(
    run: Any, school: str, *, has_left: bool, is_recognised: bool
) -> None:
    run(zipped(BULK | {"orgs": BULK["orgs"] + "o2,,,Hill School,school\n"}))
    header = BULK["users"].splitlines(keepends=True)[0]
    if has_left:
        run(zipped({"users": f"{header}u1,tobedeleted,{NOW},,,,,,\n"}, "delta"))

    run(
        zipped(
            {
                "users": f"{header}u7,active,{NOW},true,x11,Amara,Obi,S-001,{school}\n",
                "classes": f"sourcedId,status,dateLastModified,title,schoolSourcedId\nk1,active,{NOW},9A,{school}\n",
                "enrollments": f"{DELTA_ENROLLMENTS}e9,active,{NOW},k1,u7,student\n",
            },
            "delta",
        )
    )

    assert (("k1", "S-001") in places()) == is_recognised


@pytest.mark.parametrize(
    "name",
    ["Zara,Quist", "Zara,Obi", ",Obi", ",", "Zara Amara,Obi", "Amara,Obi Quist", "Obi,Amara", "Obi,Obi"],
)
def test_new_student_with_a_leavers_identifier_inherits_nothing(run: Any, name: str) -> None:
    run(zipped(BULK))

    run(zipped(renumbered(name)))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Obi"
    assert ("c1", "S-001") not in places()


def twins(*records: str) -> dict[str, str]:
    """Return a roster with two pupils, given as `sourcedId,givenName,familyName,identifier`."""
    rows = "".join(f"e{n},active,,c1,{record.split(',')[0]},student\n" for n, record in enumerate(records))
    return {
        "orgs": BULK["orgs"],
        "classes": BULK["classes"],
        "users": "\n".join(
            [
                "sourcedId,givenName,familyName,identifier,enabledUser,username",
                *(f"{one},true," for one in records),
            ]
        ),
        "enrollments": DELTA_ENROLLMENTS + rows,
    }


def test_renumbered_student_does_not_inherit_from_a_twin_whose_identifier_he_gets(run: Any) -> None:
    run(zipped(twins("u1,Muhammad,Khan,S-1", "u2,Muhammad Ali,Khan,S-2")))

    run(zipped(twins("u7,Muhammad,Khan,S-0", "u8,Muhammad Ali,Khan,S-1")))

    assert Student.objects.get(student_id="S-1").display_name == "Muhammad Khan"


def test_renumbered_namesakes_are_recognised_although_only_one_gains_a_middle_name(run: Any) -> None:
    run(zipped(twins("u1,Muhammad,Khan,S-1", "u2,Muhammad,Khan,S-2")))

    run(zipped(twins("u7,Muhammad,Khan,S-1", "u8,Muhammad Ali,Khan,S-2")))

    assert set(Student.objects.values_list("sourced_id", "student_id")) == {("u7", "S-1"), ("u8", "S-2")}


@pytest.mark.parametrize("name", ["MUHAMMAD,KHAN", "KHAN,MUHAMMAD"])
def test_file_that_gives_a_students_sourced_id_to_his_twin_is_refused(run: Any, name: str) -> None:
    run(zipped(twins("u1,Muhammad,Khan,S-1", "u2,Muhammad Ali,Khan,S-2")))

    with pytest.raises(CommandError, match="previously belonged to the pupil on line 2"):
        run(zipped(twins(f"u7,{name},S-1", "u1,MUHAMMAD ALI,KHAN,S-2")))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["u1,Amara,Obi,S-1"], ["u1,Zara,Quist,S-2"]),
        (["u1,Amara,Obi,", "u2,Zara,Quist,"], ["u1,Zara,Quist,"]),
        (["u1,Amara,Obi,S-1", "u2,Zara,Obi,S-2"], ["u1,Zara,Obi,S-2"]),
        (["u1,Muhammad,Khan,S-1", "u2,Muhammad Ali,Khan,S-2"], ["u1,Muhammad Ali,Khan,S-2"]),
    ],
    ids=["to a newcomer", "among students without ids", "to a sister", "to a twin"],
)
def test_file_that_reassigns_a_sourced_id_is_refused_although_no_line_has_its_owners_pseudonym(
    run: Any, before: list[str], after: list[str]
) -> None:
    run(zipped(twins(*before)))

    with pytest.raises(CommandError, match=r"line 2.*previously belonged to a pupil with another name"):
        run(zipped(twins(*after)))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["u1,Amara,Obi,", "u2,Zara,Quist,"], ["u1,Zara,Quist,", "u2,Amara,Obi,"]),
        (["u1,Amara,Obi,", "u2,Zara,Obi,"], ["u1,Zara,Obi,", "u2,Amara,Obi,"]),
        (["u1,Amara,Obi,"], ["u1,Zara,Obi,", "u2,Amara,Obi,"]),
        (["u1,Amara,Obi,S-1"], ["u1,Amara,Quist,S-2", "u2,Amara,Obi,S-3"]),
        (["u1,Amara,Obi,u1", "u2,Zara,Quist,u2"], ["u1,Zara,Quist,u1", "u2,Amara,Obi,u2"]),
    ],
    ids=[
        "students without ids",
        "sisters without ids",
        "a new sister",
        "a new identifier too",
        "the sourcedId as identifier",
    ],
)
def test_file_that_moves_a_students_name_to_another_sourced_id_is_refused(
    run: Any, before: list[str], after: list[str]
) -> None:
    run(zipped(twins(*before)))

    with pytest.raises(CommandError, match=r"line 2.*previously belonged to the pupil on line 3"):
        run(zipped(twins(*after)))


def test_file_that_swaps_the_sourced_ids_of_a_student_and_her_sister_who_has_left_is_refused(
    run: Any,
) -> None:
    run(zipped(twins("u1,Amara,Obi,", "u2,Zara,Obi,")))
    files = twins("u1,Zara,Obi,")
    files["users"] = files["users"].replace("username", "username,role") + ",\nu2,Amara,Obi,,false,,student"

    with pytest.raises(CommandError, match=r"line 2.*previously belonged to the pupil on line 3"):
        run(zipped(files))


def test_anonymous_record_may_get_its_name_back_while_another_is_made_anonymous(run: Any) -> None:
    run(zipped(edited("users", "Amara,Obi", "Former,Pupil")))
    users = BULK["users"].replace("true,x12,Bartek,Wolski", "false,,Former,Pupil")

    run(zipped(without("enrollments", "e2") | {"users": users}))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Obi"


def test_student_may_be_renamed_although_a_namesake_keeps_the_name(run: Any) -> None:
    run(zipped(twins("u1,Amara,Obi,", "u2,Amara,Obi,")))

    told = run(zipped(twins("u1,Amara,Quist,", "u2,Amara,Obi,")))

    assert len(told["pupils"]["changed"]) == 1


@pytest.mark.parametrize(
    ("own", "other"), [("o1", "o2"), ("", ""), ("d1", "d1")], ids=["schools", "no orgs", "the district"]
)
def test_student_may_be_renamed_although_a_namesake_joins_another_school(
    run: Any, own: str, other: str
) -> None:
    run(zipped(BULK))
    users = BULK["users"].replace("Amara,Obi,S-001,o1", f"Amara,Quist,S-001,{own}")
    files = {
        "orgs": BULK["orgs"] + "o2,,,Hill School,school\n",
        "users": users + f"u7,,,true,x17,Amara,Obi,S-007,{other}\n",
        "roles": BULK["roles"] + "r7,,,u7,primary,student,o2\n",
    }

    run(zipped(BULK | files))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Quist"


@pytest.mark.parametrize("org", ["", "d1"])
def test_file_that_moves_a_students_name_within_the_school_is_refused_whatever_the_primary_org(
    run: Any, org: str
) -> None:
    run(zipped(BULK))
    files = {
        "users": BULK["users"].replace("Amara,Obi", "Zara,Obi") + f"u7,,,true,x17,Amara,Obi,S-007,{org}\n",
        "roles": BULK["roles"] + "r7,,,u7,primary,student,o1\n",
    }

    with pytest.raises(CommandError, match=r"line 2.*previously belonged to the pupil on line 7"):
        run(zipped(BULK | files))


def test_namesake_of_a_leaver_whose_record_is_anonymous_may_join(run: Any) -> None:
    run(zipped(BULK))
    users = BULK["users"].replace("true,x11,Amara,Obi,S-001", "false,,Former,Pupil,")
    files = {
        "users": users + "u7,,,true,x17,Amara,Obi,S-007,o1\n",
        "enrollments": BULK["enrollments"].replace("u1,", "u7,"),
    }

    run(zipped(BULK | files))

    assert ("c1", "S-007") in places()


@pytest.mark.parametrize("record", ["u1,Zara,Quist,S-1", "u1,Amara,Quist,S-2", "u1,Zara,Obi,", "u1,,,"])
def test_student_who_keeps_the_pseudonym_or_part_of_the_name_is_renamed(run: Any, record: str) -> None:
    run(zipped(twins("u1,Amara,Obi,S-1")))

    told = run(zipped(twins(record)))

    assert (len(told["pupils"]["changed"]), places()) == (1, {("c1", "S-1")})


def test_leavers_disabled_record_may_be_made_anonymous(run: Any) -> None:
    run(zipped(BULK))
    files = without("enrollments", "e1") | {
        "users": BULK["users"].replace("true,x11,Amara,Obi,S-001", "false,,Former,Pupil,")
    }

    run(zipped(files))

    assert ("c1", "S-001") not in places()


def test_delta_may_make_a_leavers_disabled_record_anonymous(run: Any) -> None:
    run(zipped(BULK))
    files = {
        "users": BULK["users"].splitlines()[0] + f"\nu1,active,{NOW},false,,Former,Pupil,,o1\n",
        "enrollments": DELTA_ENROLLMENTS + f"e1,tobedeleted,{NOW},c1,u1,student\n",
    }

    run(zipped(files, "delta"))

    assert ("c1", "S-001") not in places()


def test_name_that_an_export_had_turned_into_question_marks_is_corrected(run: Any) -> None:
    run(zipped(twins("u1,??,?,")))

    run(zipped(twins("u1,小明,王,")))

    assert Student.objects.get().display_name == "小明 王"


def test_student_with_a_record_at_each_of_two_schools_may_gain_a_middle_name(run: Any) -> None:
    run(zipped(twins("u1,Amara,Obi,S-1")))
    run(zipped(twins("u1,Amara,Obi,S-1", "u2,Amara,Obi,S-1")))

    told = run(zipped(twins("u1,Amara Ngozi,Obi,S-1", "u2,Amara Ngozi,Obi,S-1")))

    assert len(told["pupils"]["changed"]) == 2


def test_all_names_may_change_after_a_file_without_names(run: Any) -> None:
    run(zipped(twins("u1,小明,王,")))
    respelt = zipped(twins("u1,Xiaoming,Wang,"))
    with pytest.raises(CommandError, match="previously belonged"):
        run(respelt)

    run(zipped(twins("u1,,,")))
    run(respelt)

    assert Student.objects.get().display_name == "Xiaoming Wang"


@pytest.mark.parametrize("correction", [{"display_name": "Amara Okafor"}, {"sourced_id": "u1"}], ids=str)
def test_refused_sourced_id_is_accepted_after_either_correction_that_the_message_names(
    run: Any, correction: dict[str, str]
) -> None:
    """The file does not say whether u7 has changed both name and ids, or was given to somebody else."""
    run(zipped(with_disabled_record(renumbered())))
    files = renumbered("Amara,Okafor")
    files = with_disabled_record(
        files | {"users": files["users"].replace("x11", "x21").replace("S-001", "S-021")}
    )
    with pytest.raises(CommandError, match=r"name of S-001 in the admin.*Sourced id of S-001"):
        run(zipped(files))

    Student.objects.filter(student_id="S-001").update(**correction)
    run(zipped(files))

    expected = "S-001" if "display_name" in correction else "S-021"
    assert Student.objects.get(sourced_id="u7").student_id == expected


def test_new_student_whose_identifier_is_taken_is_reported_although_the_username_serves(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped(renumbered("Zara,Quist")))

    assert [(row["sourced_id"], row["reason"]) for row in told["skipped"]] == [
        ("u7", "the pupil gets the pseudonym x11; what an app sends as S-001 will not count for this pupil")
    ]


@pytest.mark.parametrize("identifier", ["1.23457E+11", "S 001", "amara-1"])
def test_new_student_with_an_unsuitable_identifier_is_reported_once(run: Any, identifier: str) -> None:
    roster = zipped(edited("users", "S-001", identifier))

    first, second = run(roster), run(roster)

    (reason,) = [row["reason"] for row in first["skipped"] if row["sourced_id"] == "u1"]
    assert f"{Student.objects.get(sourced_id='u1').student_id}, because the identifier" in reason
    assert identifier not in reason
    assert "u1" not in [row["sourced_id"] for row in second["skipped"]]


def test_many_unsuitable_identifiers_do_not_hide_one_that_is_taken(db: None, written: Any) -> None:
    identifiers = [*(f"{number}@school.example" for number in range(25)), "S-002", "S-002"]
    users = "".join(f"v{n},,,true,y{n},Zoe,Young,{one},o1\n" for n, one in enumerate(identifiers))
    enrolled = "".join(f"f{n},,,c1,o1,v{n},student,,,\n" for n in range(len(identifiers)))
    roster = BULK | {"users": BULK["users"] + users, "enrollments": BULK["enrollments"] + enrolled}
    out = io.StringIO()

    call_command("import_roster", str(written(zipped(roster))), "--dry-run", stdout=out)

    assert "what an app sends as S-002 will not count" in out.getvalue()


def test_students_without_names_are_not_matched_by_identifier_alone(run: Any) -> None:
    run(zipped(edited("users", "Amara,Obi", ",")))

    run(zipped(renumbered(",")))

    assert Student.objects.get(student_id="S-001").sourced_id == "u1"


@pytest.mark.parametrize("name", ["Amara,Obi", "AMARA,OBI"])
def test_file_that_reassigns_a_students_sourced_id_is_refused(run: Any, name: str) -> None:
    run(zipped(BULK))
    before = everything()
    shifted = {file: text.replace("u2,", "u1,") for file, text in renumbered(name).items()}

    with pytest.raises(CommandError, match=r"line 3.*previously belonged to the pupil on line 2"):
        run(zipped(shifted))

    assert everything() == before


def test_same_name_and_identifier_at_another_school_is_a_different_student(run: Any) -> None:
    run(zipped(BULK))

    elsewhere = {file: text.replace("o1", "o2").replace("c1", "k1") for file, text in renumbered().items()}

    run(zipped({file: text.replace("c2", "k2") for file, text in elsewhere.items()}))

    assert Student.objects.get(student_id="S-001").sourced_id == "u1"


def of_another_school(name: str = "Amara,Obi", classes: str = "k") -> dict[str, str]:
    """Return the export of a second school, whose only student has the sourcedId u1."""
    return {
        "orgs": "sourcedId,name,type\no2,Hill School,school\n",
        "classes": f"sourcedId,title,schoolSourcedId\n{classes}1,9A History,o2\n",
        "users": f"sourcedId,enabledUser,username,givenName,familyName\nu1,true,y1,{name}\n",
        "enrollments": f"sourcedId,classSourcedId,userSourcedId,role\nf1,{classes}1,u1,student\n",
    }


@pytest.mark.parametrize("has_school", [True, False])
@pytest.mark.parametrize("name", ["Zara,Quist", "Amara,Quist"])
def test_other_schools_file_with_a_students_sourced_id_and_another_name_is_refused(
    run: Any, name: str, *, has_school: bool
) -> None:
    run(zipped(BULK))
    if not has_school:
        Student.objects.update(school=None)
    before = everything()

    with pytest.raises(CommandError, match=r"users.csv, line 2.*pupil of another school"):
        run(zipped(of_another_school(name)))

    assert everything() == before


def test_other_schools_student_is_refused_even_if_the_class_has_the_same_id_and_title(run: Any) -> None:
    run(zipped(BULK))
    files = of_another_school("Zara,Quist", classes="c")

    with pytest.raises(CommandError, match="pupil of another school"):
        run(zipped(files | {"classes": files["classes"].replace("9A History", "7B Maths")}))


def test_other_schools_file_with_a_stored_class_id_and_another_title_is_refused(run: Any) -> None:
    run(zipped(BULK))

    with pytest.raises(CommandError, match=r"classes.csv, line 2.*class of another school"):
        run(zipped(of_another_school(classes="c")))


@pytest.mark.parametrize("name", ["Amara,Obi", "Amara Ada,OBI"])
def test_student_who_moves_to_another_school_under_the_same_name_is_recognised(run: Any, name: str) -> None:
    run(zipped(BULK))

    run(zipped(of_another_school(name)))

    assert ("k1", "S-001") in places()


@pytest.mark.parametrize("roles", ["", f"r1,active,{NOW},u1,primary,student,o1\n"])
def test_districts_delta_may_rename_a_student_and_change_another_schools_class(run: Any, roles: str) -> None:
    run(zipped(BULK))
    run(zipped({name: text.replace("u1", "v1") for name, text in of_another_school("Zara,Quist").items()}))
    files = {
        "users": f"sourcedId,status,dateLastModified,username,givenName,familyName\nu1,active,{NOW},x11,Amara,Eze\n",
        "roles": BULK["roles"].splitlines(keepends=True)[0] + roles,
        "enrollments": f"{DELTA_ENROLLMENTS}f1,tobedeleted,{NOW},k1,v1,student\n",
    }

    run(zipped(files, "delta"))

    assert Student.objects.get(student_id="S-001").display_name == "Amara Eze"


def test_bulk_file_with_an_enrollment_in_another_schools_class_leaves_that_school_alone(run: Any) -> None:
    run(zipped(BULK))
    had, taught = places(), teachers()
    files = {name: text.replace("u1", "v1") for name, text in of_another_school("Zara,Quist").items()}

    run(zipped(files | {"enrollments": files["enrollments"] + "f2,c2,v1,student\n"}))

    assert places() == had | {("k1", "y1"), ("c2", "y1")}
    assert teachers() == taught


@pytest.mark.parametrize(
    ("user", "enrollment"),
    [(",false", ","), ("tobedeleted,", ","), (",", "tobedeleted,"), (",", ",2020-01-01")],
)
def test_bulk_file_ends_the_teaching_that_it_lists_in_another_schools_class(
    run: Any, user: str, enrollment: str
) -> None:
    def hill(user: str, enrollment: str) -> bytes:
        users = f"sourcedId,username,givenName,familyName,status,enabledUser\nt9,guest,Gil,Est,{user}\n"
        rows = f"sourcedId,classSourcedId,userSourcedId,role,status,endDate\nf9,c1,t9,teacher,{enrollment}\n"
        return zipped(of_another_school() | {"users": users, "enrollments": rows})

    run(zipped(BULK))
    taught = teachers()
    run(hill(",", ","))
    assert teachers() == taught | {("c1", "guest", "co_teacher")}

    run(hill(user, enrollment))

    assert teachers() == taught


def test_bulk_file_that_takes_over_a_class_leaves_the_rest_of_its_old_school_alone(run: Any) -> None:
    run(zipped(BULK | {"enrollments": BULK["enrollments"] + "e6,,,c2,o1,t1,teacher,true,,\n"}))
    files = of_another_school(classes="c")

    run(zipped(files | {"classes": files["classes"].replace("9A History", "7B Maths")}))

    assert places() == {("c1", "S-001"), ("c2", pseudonym_of("u3"))}
    assert teachers() == {("c2", "ms.novak", "lead")}


def test_bulk_file_that_deletes_a_student_leaves_their_place_at_another_school(run: Any) -> None:
    run(zipped(BULK))
    run(zipped(of_another_school()))

    run(zipped(edited("users", "u1,,,", f"u1,tobedeleted,{NOW},")))

    assert {room for room, student_id in places() if student_id == "S-001"} == {"k1"}


def test_file_that_names_both_schools_may_move_and_rename_a_student_at_once(run: Any) -> None:
    run(zipped(BULK))
    files = of_another_school("Amara,Quist")

    run(zipped(files | {"orgs": files["orgs"] + "o1,Oak Road School,school\n"}))

    assert places() == {("k1", "S-001")}


# ---------------------------------------------------------------- repeated imports and dry runs


def test_importing_the_same_file_twice_changes_nothing(run: Any) -> None:
    run(zipped(BULK))
    before = everything()

    told = run(zipped(BULK))

    assert writes_nothing(told)
    assert not told["applied"]
    assert everything() == before


def test_dry_run_reports_the_changes_and_writes_nothing(run: Any) -> None:
    before = everything()

    told = run(zipped(BULK), "--dry-run")

    assert len(told["pupils"]["added"]) == 3
    assert not told["applied"]
    assert everything() == before


def test_dry_run_reports_the_same_changes_as_the_real_import(run: Any) -> None:
    run(zipped(BULK))
    later = zipped(without("enrollments", "e2", "e5"))

    dry, real = run(later, "--dry-run"), run(later)

    told = ("schools", "classes", "pupils", "places", "accounts", "teachers", "orphans", "skipped")
    assert {name: dry[name] for name in told} == {name: real[name] for name in told}


def named(row: tuple[str, ...]) -> tuple[str, ...]:
    """Give an orphan row its own sourcedId, since an orphan leaves a stored enrollment with that id in place."""
    key, room, user, role, end = row
    return (f"x{key}" if room == "c9" or user == "u9" else key, room, user, role, end)


@settings(
    max_examples=25,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    rosters=st.lists(
        st.lists(
            st.tuples(
                st.sampled_from(["e1", "e2", "e3", "e4"]),
                st.sampled_from(["c1", "c2", "c9"]),
                st.sampled_from(["u1", "u2", "u3", "t1", "u9"]),
                st.sampled_from(["student", "teacher", "proctor"]),
                st.sampled_from(["", "2020-01-01", "2999-01-01"]),
            ),
            unique_by=lambda row: row[0],
            min_size=1,
            max_size=4,
        ),
        min_size=1,
        max_size=3,
    )
)
def test_last_of_any_bulk_imports_determines_enrollments_and_is_idempotent(
    run: Any, rosters: list[list[tuple[str, ...]]]
) -> None:
    header = "sourcedId,classSourcedId,userSourcedId,role,endDate\n"
    for rows in rosters:
        raw = zipped(BULK | {"enrollments": header + "".join(",".join(named(row)) + "\n" for row in rows)})
        run(raw)
    before = everything()

    assert writes_nothing(run(raw))

    assert everything() == before

    pupils = dict(Student.objects.values_list("sourced_id", "student_id"))
    assert places() == {
        (room, pupils[user])
        for _, room, user, role, end in rosters[-1]
        if role == "student" and room != "c9" and user != "u9" and end != "2020-01-01"
    }


# ---------------------------------------------------------------- what ends and what does not


def test_enrollment_omitted_from_a_bulk_file_is_ended_but_not_deleted(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped(without("enrollments", "e2")))

    assert [row["student_id"] for row in told["places"]["ended"]] == ["x12"]
    assert Enrollment.objects.get(sourced_id="e2").ended_on is not None
    assert Student.objects.filter(student_id="x12").exists()


def test_returning_student_loses_a_seat_that_another_student_has_taken(run: Any) -> None:
    run(zipped(BULK))
    Enrollment.objects.filter(sourced_id="e2").update(seat="A1")
    run(zipped(without("enrollments", "e2")))
    Enrollment.objects.filter(sourced_id="e1").update(seat="A1")

    run(zipped(BULK))

    back = Enrollment.objects.get(sourced_id="e2")
    assert (back.ended_on, back.seat) == (None, "")


def test_student_omitted_by_a_truncated_file_gets_the_seat_back(run: Any) -> None:
    run(zipped(BULK))
    Enrollment.objects.filter(sourced_id="e2").update(seat="A1")
    run(zipped(without("enrollments", "e2")))

    run(zipped(BULK))

    assert Enrollment.objects.current().get(sourced_id="e2").seat == "A1"


def test_of_two_students_returning_to_one_seat_the_last_to_leave_gets_it(run: Any) -> None:
    run(zipped(BULK))
    for sourced_id, day in (("e1", 1), ("e2", 2)):
        Enrollment.objects.filter(sourced_id=sourced_id).update(seat="A1", ended_on=dt.date(2020, 1, day))

    run(zipped(BULK))

    seats = dict(Enrollment.objects.current().values_list("sourced_id", "seat"))
    assert (seats["e1"], seats["e2"]) == ("", "A1")


def test_renumbered_enrollment_keeps_its_seat(run: Any) -> None:
    run(zipped(BULK))
    Enrollment.objects.filter(sourced_id="e1").update(seat="A1")

    run(zipped(edited("enrollments", "\ne1,", "\nnew1,")))

    assert Enrollment.objects.current().get(student_id="S-001").seat == "A1"
    assert Enrollment.objects.current().get(student_id="S-001").sourced_id == "new1"


def test_enrollments_can_swap_their_sourced_ids(run: Any) -> None:
    run(zipped(BULK))
    before = places()
    text = BULK["enrollments"].replace("\ne1,", "\ntmp,").replace("\ne2,", "\ne1,").replace("\ntmp,", "\ne2,")

    run(zipped(BULK | {"enrollments": text}))

    assert places() == before


def test_teacher_omitted_from_a_bulk_file_loses_the_class(run: Any) -> None:
    run(zipped(BULK))

    run(zipped(without("enrollments", "e4")))

    assert teachers() == {("c1", "mr.aide", "assistant")}


def test_class_omitted_from_a_bulk_file_is_archived_and_restored_when_it_returns(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped(without("classes", "c2")))

    assert Classroom.objects.get(sourced_id="c2").is_archived
    assert "c2" not in {room for room, _ in places()}
    assert [row["reason"] for row in told["skipped"]] == ["the class is not in the roster any more"]
    run(zipped(BULK))
    assert not Classroom.objects.get(sourced_id="c2").is_archived
    assert "c2" in {room for room, _ in places()}


def test_class_restored_by_a_delta_omits_a_teacher_whose_enrollment_was_deleted(run: Any) -> None:
    run(zipped(BULK))
    classes = f"sourcedId,status,dateLastModified,title,schoolSourcedId\nc1,{{}},{NOW},7B Maths,o1\n"
    gone = f"{DELTA_ENROLLMENTS}e4,tobedeleted,{NOW},c1,t1,teacher\n"
    run(zipped({"classes": classes.format("tobedeleted"), "enrollments": gone}, "delta"))

    again = f"{DELTA_ENROLLMENTS}e5,active,{NOW},c1,t2,teacher\n"
    run(zipped({"classes": classes.format("active"), "enrollments": again}, "delta"))

    assert teachers() == {("c1", "mr.aide", "assistant")}


def test_bulk_import_keeps_manual_enrollments_and_other_schools(run: Any, other_room: Any, room: Any) -> None:
    run(zipped(BULK))
    by_hand = Student.objects.get(student_id="p0")
    place = Enrollment.objects.create(student=by_hand, classroom=Classroom.objects.get(sourced_id="c1"))
    other = {
        name: text.replace("o1", "o2").replace("c1", "k1").replace("c2", "k2") for name, text in BULK.items()
    }
    other["enrollments"] = BULK["enrollments"].splitlines()[0] + "\nf1,,,k1,o2,t1,teacher,,,\n"

    run(zipped(other))
    run(zipped(without("enrollments", "e2")))

    place.refresh_from_db()
    assert place.ended_on is None
    assert room.enrollments.current().count() == 6
    assert other_room.enrollments.current().count() == 1
    assert ("c1", "S-001") in places()


def test_delta_changes_only_the_enrollments_it_lists(run: Any) -> None:
    run(zipped(BULK))
    text = DELTA_ENROLLMENTS + f"e2,tobedeleted,{NOW},c1,u2,student\ne9,active,{NOW},c2,u1,student\n"

    run(zipped({"enrollments": text}, "delta"))

    assert places() == {("c1", "S-001"), ("c2", "S-001"), ("c2", pseudonym_of("u3"))}
    assert len(teachers()) == 2


def test_delta_with_only_users_renames_a_student_and_adds_nobody(run: Any) -> None:
    run(zipped(BULK))
    columns = "sourcedId,status,dateLastModified,username,givenName,familyName,identifier"
    rows = f"u1,active,{NOW},x11,Amara,Eze,S-001\np1,active,{NOW},y7,Grace,Eze,\n"

    told = run(zipped({"users": f"{columns}\n{rows}"}, "delta"))

    pupil = Student.objects.get(student_id="S-001")
    assert (pupil.display_name, pupil.school.sourced_id) == ("Amara Eze", "o1")
    assert told["pupils"]["added"] == []


@pytest.mark.parametrize("name_and_type", ["Oak Road School,school", ","])
def test_delta_deleting_a_school_archives_the_classes_that_do_not_move(run: Any, name_and_type: str) -> None:
    run(zipped(BULK))
    orgs = f"o1,tobedeleted,{NOW},{name_and_type}\no2,active,{NOW},Elm Road School,school\n"
    files = {
        "orgs": f"sourcedId,status,dateLastModified,name,type\n{orgs}",
        "classes": f"sourcedId,status,dateLastModified,title,schoolSourcedId\nc2,active,{NOW},8C Science,o2\n",
    }

    told = run(zipped(files, "delta"))

    assert "its classes are archived" in told["skipped"][0]["reason"]
    assert dict(Classroom.objects.values_list("sourced_id", "is_archived")) == {"c1": True, "c2": False}
    assert places() == {("c2", pseudonym_of("u3"))}


def test_delta_with_the_user_row_ends_a_teachers_enrollment(run: Any) -> None:
    run(zipped(BULK))
    users = "sourcedId,status,dateLastModified,username,givenName,familyName\n"
    users += f"t1,active,{NOW},ms.novak,Nina,Novak\n"

    run(
        zipped(
            {"users": users, "enrollments": f"{DELTA_ENROLLMENTS}e4,tobedeleted,{NOW},c1,t1,teacher\n"},
            "delta",
        )
    )

    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize("was_kept", [True, False], ids=["kept", "from_before_it_was_kept"])
@pytest.mark.parametrize(
    ("user", "classroom", "username"),
    [("t3", "c1", "mr.new"), ("t1", "c1", "ms.married"), ("t1", "c2", "ms.novak")],
    ids=["another_teacher", "another_username", "another_class"],
)
def test_delta_reassigning_an_enrollment_removes_the_previous_teacher(
    run: Any, user: str, classroom: str, username: str, *, was_kept: bool
) -> None:
    run(zipped(BULK))
    if not was_kept:
        ClassroomTeacher.objects.update(sourced_id=None)
        run(zipped(BULK))
    users = f"sourcedId,status,dateLastModified,username,givenName,familyName\n{user},active,{NOW},{username},A,B\n"
    enrollments = f"{DELTA_ENROLLMENTS}e4,active,{NOW},{classroom},{user},teacher\n"
    delta = zipped({"users": users, "enrollments": enrollments}, "delta")

    run(delta)

    assert teachers() == {(classroom, username, "co_teacher"), ("c1", "mr.aide", "assistant")}
    assert writes_nothing(run(delta))


DATED_ENROLLMENTS = DELTA_ENROLLMENTS.replace("\n", ",beginDate,endDate\n")


@pytest.mark.parametrize(
    "row",
    [
        f"tobedeleted,{NOW},c1,t1,teacher,,",
        f"active,{NOW},c1,t1,teacher,,2020-01-01",
        f"active,{NOW},c1,t1,proctor,,",
        f"active,{NOW},c1,t3,teacher,,",
    ],
    ids=["deleted", "over", "another_role", "given_to_one_who_is_disabled"],
)
def test_delta_without_the_user_row_ends_a_teachers_enrollment(run: Any, row: str) -> None:
    run(zipped(BULK))
    users = "sourcedId,status,dateLastModified,enabledUser,username,givenName,familyName\n"
    users += f"t3,active,{NOW},false,mr.new,A,B\n"
    delta = zipped({"users": users, "enrollments": f"{DATED_ENROLLMENTS}e4,{row}\n"}, "delta")

    told = run(delta)

    assert teachers() == {("c1", "mr.aide", "assistant")}
    assert told["orphans"] == []
    assert writes_nothing(run(delta))


@pytest.mark.parametrize(
    "rows",
    [
        f"e4,active,{NOW},c1,t1,teacher\n",
        f"e4,tobedeleted,{NOW},c1,t1,teacher\ne7,active,{NOW},c1,t1,teacher\n",
    ],
    ids=["told_again", "numbered_anew"],
)
def test_delta_without_the_user_row_keeps_a_teacher_until_the_enrollment_ends(run: Any, rows: str) -> None:
    run(zipped(BULK))

    told = run(zipped({"enrollments": DELTA_ENROLLMENTS + rows}, "delta"))

    assert len(teachers()) == 2
    assert told["orphans"] == []
    last = rows.splitlines()[-1].replace("active", "tobedeleted")
    run(zipped({"enrollments": DELTA_ENROLLMENTS + last}, "delta"))
    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize(
    "rows",
    [
        f"e4,active,{NOW},c1,t3,teacher\n",
        f"e4,tobedeleted,{NOW},c1,t1,teacher\ne7,active,{NOW},c1,t3,teacher\n",
    ],
    ids=["given_away", "replaced"],
)
def test_enrollment_reassigned_to_an_unknown_user_still_removes_the_teacher(run: Any, rows: str) -> None:
    run(zipped(BULK))

    told = run(zipped({"enrollments": DELTA_ENROLLMENTS + rows}, "delta"))

    assert teachers() == {("c1", "mr.aide", "assistant")}
    assert len(told["orphans"]) == 1


def test_aide_stays_an_assistant_when_a_delta_lacks_the_user_row(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped({"enrollments": f"{DELTA_ENROLLMENTS}e5,active,{NOW},c1,t2,teacher\n"}, "delta"))

    assert writes_nothing(told)


def test_bulk_file_lacking_a_teachers_user_reports_an_orphan_and_removes_others(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped(without("users", "t1") | {"enrollments": without("enrollments", "e5")["enrollments"]}))

    assert teachers() == {("c1", "ms.novak", "lead")}
    assert [row["sourced_id"] for row in told["orphans"]] == ["e4"]


def test_teacher_deleted_by_a_row_without_a_username_loses_all_classes(run: Any) -> None:
    run(zipped(BULK))
    users = "sourcedId,status,dateLastModified,username,givenName,familyName\n"

    run(zipped({"users": f"{users}t1,tobedeleted,{NOW},,,\n"}, "delta"))

    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize("was_kept", [True, False], ids=["kept", "from_before_it_was_kept"])
def test_ending_another_enrollment_removes_a_teacher_only_if_none_was_recorded(
    run: Any, *, was_kept: bool
) -> None:
    run(zipped(BULK))
    if not was_kept:
        ClassroomTeacher.objects.update(sourced_id=None, user_sourced_id=None)
    users = f"sourcedId,status,dateLastModified,username,givenName,familyName\nt1,active,{NOW},ms.novak,A,B\n"
    enrollments = f"{DELTA_ENROLLMENTS}e0,tobedeleted,{NOW},c1,t1,teacher\n"

    run(zipped({"users": users, "enrollments": enrollments}, "delta"))

    assert (("c1", "ms.novak", "lead") in teachers()) is was_kept


def test_ended_enrollment_of_a_dropped_user_does_not_keep_any_teacher(run: Any) -> None:
    """Exports keep the year's enrollments but drop the users who have left."""
    run(zipped(BULK))
    ended = without("enrollments", "e5")["enrollments"].replace("teacher,true,,", "teacher,true,,2020-01-01")

    run(zipped(without("users", "t1") | {"enrollments": ended}))

    assert teachers() == set()


def test_delta_deleting_a_student_ends_all_their_enrollments(run: Any) -> None:
    run(zipped(BULK))
    users = "sourcedId,status,dateLastModified,username,givenName,familyName\n"

    run(zipped({"users": f"{users}u1,tobedeleted,{NOW},,,\n"}, "delta"))

    assert "S-001" not in {student_id for _, student_id in places()}


def test_deleting_a_student_does_not_affect_a_teacher_with_the_same_username(run: Any) -> None:
    run(zipped(edited("users", "x11", "ms.novak")))
    users = "sourcedId,status,dateLastModified,username,givenName,familyName\n"

    run(zipped({"users": f"{users}u1,tobedeleted,{NOW},ms.novak,,\n"}, "delta"))

    assert ("c1", "ms.novak", "lead") in teachers()


@pytest.mark.parametrize("state", [f"tobedeleted,{NOW},true", f"active,{NOW},false"])
def test_delta_ending_one_schools_record_of_a_teacher_keeps_the_classes_of_her_other_record(
    run: Any, state: str
) -> None:
    run(zipped(BULK))
    files = of_another_school()
    files["users"] += "hill-t1,true,ms.novak,Nina,Novak\n"
    files["enrollments"] += "f2,k1,hill-t1,teacher\n"
    run(zipped(files))
    header = BULK["users"].splitlines(keepends=True)[0]

    delta = zipped({"users": f"{header}t1,{state},ms.novak,Nina,Novak,,o1\n"}, "delta")

    run(delta)

    assert teachers() == {("c1", "mr.aide", "assistant"), ("k1", "ms.novak", "co_teacher")}
    assert writes_nothing(run(delta))


@pytest.mark.parametrize("org", ["", "d1"])
def test_delta_ending_a_teachers_record_of_no_school_ends_her_classes_everywhere(run: Any, org: str) -> None:
    run(zipped(BULK))
    files = of_another_school()
    files["users"] += "hill-t1,true,ms.novak,Nina,Novak\n"
    files["enrollments"] += "f2,k1,hill-t1,teacher\n"
    run(zipped(files))
    header = BULK["users"].splitlines(keepends=True)[0]

    run(zipped({"users": f"{header}t1,active,{NOW},false,ms.novak,Nina,Novak,,{org}\n"}, "delta"))

    assert teachers() == {("c1", "mr.aide", "assistant")}


def test_disabled_teacher_loses_all_classes(run: Any) -> None:
    run(zipped(BULK))

    run(zipped(edited("users", "true,ms.novak", "false,ms.novak")))

    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize(
    "users",
    [edited("users", "true,ms.novak", "false,ms.novak")["users"], without("users", "t1")["users"]],
    ids=["disabled", "not in the file"],
)
@pytest.mark.parametrize("is_archived_before", [False, True])
def test_teacher_who_left_the_school_loses_archived_classes(
    run: Any, users: str, *, is_archived_before: bool
) -> None:
    run(zipped(BULK))
    next_year = without("classes", "c1") | {
        "enrollments": without("enrollments", "e1", "e2", "e4", "e5")["enrollments"]
    }
    if is_archived_before:
        run(zipped(next_year))

    run(zipped(next_year | {"users": users}))

    assert teachers() == {("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize(
    "later",
    [
        {"users": without("users", "t1")["users"], "orgs": BULK["orgs"]},
        {"users": BULK["users"] + "t0,,,false,ms.novak,Nina,Novak,,o1\n", "orgs": BULK["orgs"]},
        {
            "users": edited("users", "true,ms.novak", "false,ms.novak")["users"].replace("o1", "o2"),
            "orgs": BULK["orgs"].replace("o1", "o2"),
        },
    ],
    ids=["she still teaches there", "a second record of hers is disabled", "she has left another school"],
)
def test_teacher_who_is_still_at_the_school_keeps_archived_classes(run: Any, later: dict[str, str]) -> None:
    """No later file would restore the access."""
    run(zipped(BULK))
    run(zipped(without("classes", "c1") | {"enrollments": BULK["enrollments"].replace("c1", "c2")}))

    run(zipped(later))

    assert ("c1", "ms.novak", "lead") in teachers()


@pytest.mark.parametrize(
    ("user", "is_manual", "stays"),
    [
        pytest.param("t9,,,true,ms.novak,Nora,Novak", False, False, id="somebody else"),
        pytest.param("t9,,,true,ms.novak,Nina,Novak", False, True, id="renumbered"),
        pytest.param("t1,,,true,ms.novak,Nina,Horvat", False, True, id="renamed"),
        pytest.param("t1,,,true,ms.novak,Nina,Horvat", True, True, id="renamed, and added in the admin"),
    ],
)
def test_listed_username_keeps_archived_classes_only_for_the_same_teacher(
    run: Any, user: str, *, is_manual: bool, stays: bool
) -> None:
    run(zipped(BULK))
    if is_manual:
        ClassroomTeacher.objects.update(sourced_id=None, user_sourced_id=None)
    next_year = edited("users", "t1,,,true,ms.novak,Nina,Novak", user) | {
        "classes": without("classes", "c1")["classes"],
        "enrollments": without("enrollments", "e1", "e2", "e4", "e5")["enrollments"],
    }

    report = run(zipped(next_year))

    assert (("c1", "ms.novak", "lead") in teachers()) == stays
    assert any("loses its archived classes" in row["reason"] for row in report["skipped"]) != stays


def moved_in_the_district() -> dict[str, str]:
    """Return next year's roster: c1 is over, and its teacher has moved to the district's second school."""
    return {
        "orgs": BULK["orgs"] + "o2,,,Elm Lane School,school\n",
        "classes": without("classes", "c1")["classes"],
        "users": BULK["users"].replace("Novak,,o1", "Novak,,o2"),
        "roles": BULK["roles"].replace("teacher,o1", "teacher,o2"),
        "enrollments": without("enrollments", "e1", "e2", "e4", "e5")["enrollments"],
    }


def test_teacher_who_moves_within_the_district_loses_archived_classes(run: Any) -> None:
    run(zipped(BULK))
    later = moved_in_the_district()
    later["classes"] += "k1,,,9A Maths,o2,,,\n"
    later["enrollments"] += "e9,,,k1,o2,t1,teacher,true,,\n"

    run(zipped(later))

    assert teachers() == {("k1", "ms.novak", "lead"), ("c1", "mr.aide", "assistant")}


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("roles", "r5,", "r9,,,t1,secondary,teacher,o1\nr5,"),
        ("roles", "teacher,o2", "teacher,d1"),
        ("enrollments", "e3,", "e9,,,c2,o1,t1,teacher,true,,\ne3,"),
        ("users", "Novak,,o2", 'Novak,,"o2,o1"'),
    ],
    ids=["a second role", "the whole district", "a new class", "a second org"],
)
def test_a_teacher_of_two_schools_keeps_the_archived_classes_of_both(
    run: Any, file: str, old: str, new: str
) -> None:
    run(zipped(BULK))
    later = moved_in_the_district()
    later["users"] = later["users"].replace("primaryOrgSourcedId", "orgSourcedIds")

    run(zipped(later | {file: later[file].replace(old, new)}))

    assert ("c1", "ms.novak", "lead") in teachers()


@pytest.mark.parametrize(
    ("enrollment", "stays"),
    [
        ("e4,,,c1,o1,t1,teacher,true,,2020-07-01", True),
        ("e9,,,c2,o1,t1,teacher,true,2099-09-01,", True),
        ("e9,,,c2,o1,t1,teacher,true,,2020-07-01", False),
    ],
    ids=["her class, whose term is over", "a class of the next term", "a class that goes on without her"],
)
def test_past_or_future_class_keeps_a_teachers_archived_classes_at_a_second_school(
    run: Any, enrollment: str, stays: bool
) -> None:
    """Many systems export only one org per user, so only enrollments show the second school."""
    run(zipped(BULK))
    later = moved_in_the_district()
    later["academicSessions"] = "sourcedId,status,dateLastModified,endDate\ny1,,,2020-07-01\n"
    later["classes"] += "c1,,,7B Maths,o1,y1,,\n"
    later["enrollments"] += f"{enrollment}\n"

    run(zipped(later))

    assert Classroom.objects.get(sourced_id="c1").is_archived
    assert (("c1", "ms.novak", "lead") in teachers()) is stays


def test_bulk_enrollments_without_a_users_file_remove_nobody(run: Any) -> None:
    run(zipped(BULK))

    run(zipped({"enrollments": BULK["enrollments"]}))

    assert len(teachers()) == 2
    assert len(places()) == 3


def test_orphans_are_reported_with_their_line_and_the_rest_is_imported(run: Any) -> None:
    more = "o1x,,,c9,o1,u1,student,,,\no2x,,,c1,o1,u9,student,,,\no3x,,,c1,o1,t9,teacher,,,\n"

    told = run(zipped(BULK | {"enrollments": BULK["enrollments"] + more}))

    assert {(row["sourced_id"], row["line"]) for row in told["orphans"]} == {
        ("o1x", 7),
        ("o2x", 8),
        ("o3x", 9),
    }
    assert len(places()) == 3


@pytest.mark.parametrize("begin", ["", "2099-09-01"])
@pytest.mark.parametrize(
    ("classroom", "user", "kind", "reason"),
    [
        ("c9", "u1", "orphans", "no class has the sourcedId c9"),
        ("c3", "u1", "orphans", "the class c3 is an orphan"),
        ("c4", "u1", "skipped", "the class is deleted"),
        ("c1", "u4", "skipped", "the user u4 is deleted"),
    ],
)
def test_enrollment_that_cannot_begin_is_reported_with_the_true_reason(
    run: Any, classroom: str, user: str, kind: str, reason: str, begin: str
) -> None:
    more = {
        "classes": f"c3,,,9A Art,o9,,,\nc4,tobedeleted,{NOW},9B Art,o1,,,\n",
        "users": f"u4,tobedeleted,{NOW},true,x14,Dana,Roth,,o1\n",
        "enrollments": f"e9,,,{classroom},o1,{user},student,,{begin},\n",
    }

    told = run(zipped(BULK | {name: BULK[name] + rows for name, rows in more.items()}))

    assert [row["reason"] for row in told[kind] if row["sourced_id"] == "e9"] == [reason]


@pytest.mark.parametrize(("role", "is_orphan"), [("Pupil", True), ("proctor", False), ("ext:auditor", False)])
def test_role_that_oneroster_does_not_define_ends_no_place(run: Any, role: str, is_orphan: bool) -> None:
    run(zipped(BULK))

    told = run(zipped(BULK | {"enrollments": BULK["enrollments"].replace(",student,", f",{role},")}))

    assert (len(told["orphans"]), len(told["places"]["ended"])) == ((3, 0) if is_orphan else (0, 3))


def test_past_end_date_ends_a_place_whatever_the_role(run: Any) -> None:
    run(zipped(BULK))
    text = BULK["enrollments"].replace("u1,student,,,", "u1,withdrawn,,,2020-01-01")

    told = run(zipped(BULK | {"enrollments": text}))

    assert (told["orphans"], len(told["places"]["ended"])) == ([], 1)


def test_teacher_whose_role_oneroster_does_not_define_loses_the_class(run: Any) -> None:
    run(zipped(BULK))

    run(zipped(BULK | {"enrollments": BULK["enrollments"].replace("t2,teacher", "t2,former")}))

    assert teachers() == {("c1", "ms.novak", "lead")}


def test_enrollment_begin_date_is_inclusive_and_end_date_exclusive(written: Any, db: None) -> None:
    text = BULK["enrollments"].replace("u1,student,,,", "u1,student,,2026-09-01,2027-07-01")
    roster = parse.read_roster(written(zipped(BULK | {"enrollments": text})))
    seen = {}
    for day in ("2026-08-31", "2026-09-01", "2027-06-30", "2027-07-01"):
        import_roster(roster, now=dt.datetime.fromisoformat(f"{day}T08:00Z"))
        seen[day] = ("c1", "S-001") in places()

    assert list(seen.values()) == [False, True, True, False]


def test_delta_with_future_dates_reports_when_a_bulk_import_is_needed(run: Any, written: Any) -> None:
    rows = (
        "sourcedId,status,dateLastModified,classSourcedId,userSourcedId,role,beginDate,endDate\n"
        f"e4,active,{NOW},c1,t1,teacher,2020-01-01,2099-02-01\n"
        f"e8,active,{NOW},c2,u1,student,2099-03-01,\n"
        f"e2,tobedeleted,{NOW},c1,u2,student,,2099-01-01\n"
    )
    delta, out = zipped({"enrollments": rows}, "delta"), io.StringIO()

    assert (
        run(zipped(edited("enrollments", "u1,student,,,", "u1,student,,,2099-01-01")))["bulk_needed_on"]
        is None
    )
    assert run(delta)["bulk_needed_on"] == "2099-02-01"
    call_command("import_roster", str(written(delta)), stdout=out)
    assert "ends on 2099-02-01. Import a bulk file on that day" in out.getvalue()


@pytest.mark.parametrize(
    "row",
    ["nowhere,u1,student,2099-01-01,", "c2,u2,student,2099-01-01,", "c2,u1,student,2099-01-01,2020-01-01"],
    ids=["unknown class", "deleted user", "over"],
)
def test_enrollment_that_cannot_begin_does_not_hide_the_day_for_a_bulk_import(run: Any, row: str) -> None:
    run(zipped(BULK))
    delta = {
        "users": BULK["users"].partition("\n")[0] + f"\nu2,tobedeleted,{NOW},true,x12,Bartek,Wolski,,o1\n",
        "enrollments": "sourcedId,status,dateLastModified,classSourcedId,userSourcedId,role,beginDate,endDate\n"
        f"e8,active,{NOW},{row}\ne9,active,{NOW},c1,u3,student,2099-03-01,\n",
    }

    assert run(zipped(delta, "delta"))["bulk_needed_on"] == "2099-03-01"


@pytest.mark.parametrize("role", ["student", "teacher"])
def test_future_enrollment_of_a_user_that_a_bulk_file_lacks_is_an_orphan(run: Any, role: str) -> None:
    told = run(
        zipped(BULK | {"enrollments": BULK["enrollments"] + f"e6,,,c1,o1,nobody,{role},,2099-01-01,\n"})
    )

    assert [row["sourced_id"] for row in told["orphans"]] == ["e6"]
    assert "e6" not in [row["sourced_id"] for row in told["skipped"]]


def test_enrollment_begins_on_its_date_in_the_schools_time_zone(run: Any, written: Any) -> None:
    run(zipped(edited("enrollments", "e1,,,c1,o1,u1,student,,,\n", "")))
    School.objects.update(time_zone="Pacific/Auckland")
    text = BULK["enrollments"].replace("u1,student,,,", "u1,student,,2027-02-01,")
    roster = parse.read_roster(written(zipped(BULK | {"enrollments": text})))

    import_roster(roster, now=dt.datetime(2027, 1, 31, 10, 0, tzinfo=dt.UTC))
    evening_before = places()
    # 04:00 on 1 February in Auckland.
    import_roster(roster, now=dt.datetime(2027, 1, 31, 15, 0, tzinfo=dt.UTC))

    assert ("c1", "S-001") not in evening_before
    assert ("c1", "S-001") in places()


def with_next_years_class(terms: str = "y2", begin_date: str = "") -> dict[str, str]:
    """Return BULK with a class c3, whose term y2 starts in 2099, for the student u1 and the teacher t1."""
    return BULK | {
        "academicSessions": "sourcedId,startDate,endDate\ny1,2020-09-01,2099-07-01\ny2,2099-09-01,2100-07-01\n",
        "classes": BULK["classes"] + f'c3,,,8B Maths,o1,"{terms}",,\n',
        "enrollments": BULK["enrollments"]
        + f"e6,,,c3,o1,u1,student,,{begin_date},\ne7,,,c3,o1,t1,teacher,true,,\n",
    }


def test_student_without_a_begin_date_joins_a_class_when_its_term_starts(run: Any, written: Any) -> None:
    """Next year's class would be the student's newest, and so get this year's alerts."""
    run(zipped(BULK))

    told = run(zipped(with_next_years_class()))

    assert classroom_of("S-001").sourced_id == "c1"
    assert [(row["sourced_id"], row["reason"]) for row in told["skipped"]] == [("e6", "begins on 2099-09-01")]
    assert ("c3", "ms.novak", "lead") in teachers()

    roster = parse.read_roster(written(zipped(with_next_years_class())))
    import_roster(roster, now=dt.datetime(2099, 9, 1, tzinfo=dt.UTC))

    assert ("c3", "S-001") in places()


@pytest.mark.parametrize(("terms", "begin_date"), [("y2,y1", ""), ("y2,unknown", ""), ("y2", "2020-09-01")])
def test_future_term_does_not_delay_an_enrollment_that_may_have_begun(
    run: Any, terms: str, begin_date: str
) -> None:
    run(zipped(with_next_years_class(terms, begin_date)))

    assert ("c3", "S-001") in places()


DELTA_TERMS = "sourcedId,status,dateLastModified,startDate,endDate\n"
DELTA_CLASSES_WITH_TERMS = "sourcedId,status,dateLastModified,title,schoolSourcedId,termSourcedIds\n"


def test_delta_with_a_future_term_reports_when_a_bulk_import_is_needed(run: Any) -> None:
    run(zipped(BULK))
    delta = {
        "academicSessions": f"{DELTA_TERMS}y2,active,{NOW},2099-09-01,2100-07-01\n",
        "classes": f"{DELTA_CLASSES_WITH_TERMS}c3,active,{NOW},8B Maths,o1,y2\n",
        "enrollments": f"{DELTA_ENROLLMENTS}e6,active,{NOW},c3,u1,student\n",
    }

    assert run(zipped(delta, "delta"))["bulk_needed_on"] == "2099-09-01"


@pytest.mark.parametrize("lists_class", [False, True])
def test_later_delta_does_not_place_a_pupil_in_next_years_class_yet(run: Any, *, lists_class: bool) -> None:
    run(zipped(with_next_years_class()))
    delta = {"enrollments": f"{DELTA_ENROLLMENTS}e7,active,{NOW},c3,u2,student\n"}
    if lists_class:
        delta["classes"] = f"{DELTA_CLASSES_WITH_TERMS}c3,active,{NOW},8B Algebra,o1,y2\n"

    assert run(zipped(delta, "delta"))["bulk_needed_on"] == "2099-09-01"
    assert ("c3", "x12") not in places()


@pytest.mark.parametrize(("terms", "listed_term"), [("y1", ""), ("y0,y2", "y0"), ("y2", "y2")])
def test_stored_start_of_a_class_gives_way_to_earlier_terms(run: Any, terms: str, listed_term: str) -> None:
    run(zipped(with_next_years_class()))
    delta = {
        "classes": f'{DELTA_CLASSES_WITH_TERMS}c3,active,{NOW},8B Maths,o1,"{terms}"\n',
        "enrollments": f"{DELTA_ENROLLMENTS}e8,active,{NOW},c3,u2,student\n",
    }
    if listed_term:
        delta["academicSessions"] = f"{DELTA_TERMS}{listed_term},active,{NOW},2020-09-01,2100-07-01\n"

    run(zipped(delta, "delta"))

    assert ("c3", "x12") in places()


@pytest.mark.parametrize("mode", ["bulk", "delta"])
def test_new_start_of_a_term_applies_to_a_class_that_the_file_does_not_list(run: Any, mode: str) -> None:
    run(zipped(with_next_years_class()))
    status = f"active,{NOW}" if mode == "delta" else ","
    terms = zipped({"academicSessions": f"{DELTA_TERMS}y2,{status},2020-09-01,2100-07-01\n"}, mode)

    assert [row["sourced_id"] for row in run(terms)["classes"]["changed"]] == ["c3"]
    assert writes_nothing(run(terms))
    run(zipped({"enrollments": f"{DELTA_ENROLLMENTS}e8,active,{NOW},c3,u2,student\n"}, "delta"))
    assert ("c3", "x12") in places()


@pytest.mark.parametrize(("mode", "is_placed"), [("delta", False), ("bulk", True)])
def test_class_that_gains_a_later_term_keeps_its_start_unless_its_first_term_is_gone(
    run: Any, mode: str, *, is_placed: bool
) -> None:
    run(zipped(with_next_years_class()))
    status = f"active,{NOW}" if mode == "delta" else ","
    files = {
        "academicSessions": f"{DELTA_TERMS}y3,{status},2100-09-01,2101-07-01\n",
        "classes": f'{DELTA_CLASSES_WITH_TERMS}c3,active,{NOW},8B Maths,o1,"y2,y3"\n',
        "enrollments": f"{DELTA_ENROLLMENTS}e8,active,{NOW},c3,u2,student\n",
    }

    run(zipped(files, manifest=manifest(dict.fromkeys(files, "delta") | {"academicSessions": mode})))

    assert (("c3", "x12") in places()) == is_placed


def test_bulk_file_without_terms_forgets_the_start_of_a_class(run: Any) -> None:
    files = with_next_years_class()
    run(zipped(files))

    run(zipped({name: text for name, text in files.items() if name != "academicSessions"}))

    assert ("c3", "S-001") in places()


def test_delta_can_bring_the_start_of_a_class_forward(run: Any) -> None:
    run(zipped(with_next_years_class()))
    delta = {
        "academicSessions": f"{DELTA_TERMS}y2,active,{NOW},2020-09-01,2100-07-01\n",
        "classes": f"{DELTA_CLASSES_WITH_TERMS}c3,active,{NOW},8B Maths,o1,y2\n",
    }

    assert run(zipped(delta, "delta"))["bulk_needed_on"] == "2100-07-01"
    run(zipped({"enrollments": f"{DELTA_ENROLLMENTS}e7,active,{NOW},c3,u2,student\n"}, "delta"))

    assert ("c3", "x12") in places()


def test_delta_reports_a_term_that_it_cannot_apply(run: Any) -> None:
    run(zipped(BULK))

    told = run(zipped({"academicSessions": f"{DELTA_TERMS}y1,active,{NOW},2020-09-01,2021-07-01\n"}, "delta"))

    (row,) = told["skipped"]
    assert (row["sourced_id"], "import a bulk file" in row["reason"]) == ("y1", True)


def test_class_with_a_term_that_a_bulk_file_lacks_is_imported_and_reported(run: Any) -> None:
    told = run(zipped(with_next_years_class("y2,y3")))

    (row,) = (row for row in told["skipped"] if row["file"] == "classes.csv")
    assert row["sourced_id"] == "c3"
    assert "no term has the sourcedId y3," in row["reason"]
    assert ("c3", "S-001") in places()


@pytest.mark.parametrize("mode", ["absent", "delta"])
def test_unknown_term_is_not_reported_unless_the_file_lists_all_terms(run: Any, mode: str) -> None:
    files = edited("classes", "8C Science,o1,,", "8C Science,o1,y1,")
    if mode == "delta":
        files["academicSessions"] = "sourcedId,status,dateLastModified,endDate\n"
    modes = dict.fromkeys(BULK, "bulk") | {"academicSessions": mode}

    told = run(zipped(files, manifest=manifest(modes)))

    assert [row for row in told["skipped"] if row["file"] == "classes.csv"] == []


def test_class_whose_terms_are_over_is_not_created(run: Any) -> None:
    files = edited("classes", "8C Science,o1,,", "8C Science,o1,y1,")
    files["academicSessions"] = "sourcedId,title,endDate\ny1,Last year,2020-07-01\n"

    run(zipped(files))

    assert not Classroom.objects.filter(sourced_id="c2").exists()


@pytest.mark.parametrize(
    ("more", "is_back"),
    [
        ({}, False),
        ({"enrollments": f"{DELTA_ENROLLMENTS}e1,tobedeleted,{NOW},c1,u1,student\n"}, False),
        ({"enrollments": f"{DELTA_ENROLLMENTS}e4,active,{NOW},c1,t1,teacher\n"}, True),
        (
            {"academicSessions": f"sourcedId,status,dateLastModified,endDate\ny1,active,{NOW},2999-07-01\n"},
            True,
        ),
    ],
    ids=["alone", "with somebody who leaves", "with somebody who comes", "with a term that goes on"],
)
def test_delta_restores_an_archived_class_only_with_a_current_term_or_enrollment(
    run: Any, more: dict[str, str], *, is_back: bool
) -> None:
    """A class restored without enrollments would have no teachers, and they would lose it for good."""
    run(zipped(BULK))
    over = {"academicSessions": "sourcedId,title,endDate\ny1,Last year,2020-07-01\n"}
    run(zipped(edited("classes", "7B Maths,o1,,", "7B Maths,o1,y1,") | over))
    columns = "sourcedId,status,dateLastModified,title,schoolSourcedId,termSourcedIds"

    told = run(zipped({"classes": f"{columns}\nc1,active,{NOW},7B Maths,o1,y1\n", **more}, "delta"))

    assert Classroom.objects.get(sourced_id="c1").is_archived != is_back
    assert is_back or (len(teachers()), told["skipped"][0]["sourced_id"]) == (2, "c1")


def with_id(old: str, new: str) -> dict[str, str]:
    """Return `BULK` with `new` as the sourcedId `old` in all files, and as the first pupil's identifier."""
    return {name: re.sub(rf"\b({old}|S-001)\b", new, text) for name, text in BULK.items()}


@pytest.mark.parametrize(("key", "file"), [("o1", "orgs"), ("c1", "classes"), ("u1", "users")])
def test_sourced_id_that_lost_its_leading_zeros_is_refused(run: Any, key: str, file: str) -> None:
    run(zipped(with_id(key, "00701")))
    before = everything()

    with pytest.raises(
        CommandError, match=f"{file}.csv, line 2, column sourcedId: is 701, .* stored as 00701"
    ):
        run(zipped(with_id(key, "701")))

    assert everything() == before


def test_sourced_id_without_leading_zeros_may_belong_to_a_class_of_another_name(run: Any) -> None:
    run(zipped(with_id("c1", "00701")))
    files = with_id("c1", "701")

    told = run(zipped(files | {"classes": files["classes"].replace("7B Maths", "9A Art")}))

    assert [row["sourced_id"] for row in told["classes"]["added"]] == ["701"]


def test_pupil_who_is_recognised_by_student_id_may_lose_leading_zeros(run: Any) -> None:
    run(zipped({name: text.replace("u1", "00701") for name, text in BULK.items()}))

    run(zipped({name: text.replace("u1", "701") for name, text in BULK.items()}))

    assert Student.objects.get(student_id="S-001").sourced_id == "701"


# ---------------------------------------------------------------- parsing


def test_import_accepts_any_column_order_a_bom_and_unknown_columns_and_files(run: Any) -> None:
    files = dict(BULK)
    files["orgs"] = b"\xef\xbb\xbf" + b"extra,type,name,sourcedId\r\n,school,Oak Road School,o1\r\n"
    more = {"lineItems": "anything", "__MACOSX/manifest": b"\x00"}

    told = run(zipped(files, manifest=manifest(dict.fromkeys(files, "bulk")), **more))

    assert [row["name"] for row in told["schools"]["added"]] == ["Oak Road School"]


@pytest.mark.parametrize("spelt", [str.lower, str.upper, lambda name: re.sub("([A-Z])", r"_\1", name)])
def test_column_names_match_regardless_of_case_and_underscores(
    written: Any, spelt: Callable[[str], str]
) -> None:
    """Ignoring `enableduser` would keep a disabled teacher, and ignoring `end_date` a student who has left."""
    files = BULK | {
        "users": BULK["users"].replace("true,ms.novak", "false,ms.novak"),
        "enrollments": BULK["enrollments"].replace("u1,student,,,", "u1,student,,,2026-09-01"),
        "manifest": manifest(dict.fromkeys(BULK, "bulk")),
    }
    parts = {name: text.partition("\n") for name, text in files.items()}
    otherwise = {name: f"{spelt(header)}\n{rows}" for name, (header, _, rows) in parts.items()}

    assert parse.read_roster(written(zipped(otherwise))) == parse.read_roster(written(zipped(files)))


@pytest.mark.parametrize("spelt", [str.lower, str.upper])
def test_file_names_match_regardless_of_case(written: Any, spelt: Callable[[str], str]) -> None:
    """Ignoring `academicsessions.csv` would put students into next term's classes at once."""
    files = BULK | {"academicSessions": "sourcedId,startDate,endDate\ny1,2026-09-01,2027-07-20\n"}
    otherwise = {spelt(name): text for name, text in files.items()}
    otherwise["manifest"] = spelt(manifest(dict.fromkeys(files, "bulk")))

    assert parse.read_roster(written(zipped(otherwise))) == parse.read_roster(written(zipped(files)))


@pytest.mark.parametrize(
    ("file", "column", "written_as"),
    [("users", "enabledUser", "enabled"), ("enrollments", "beginDate", "startDate")],
)
def test_column_that_oneroster_does_not_define_is_reported(
    run: Any, written: Any, file: str, column: str, written_as: str
) -> None:
    raw, out = zipped(edited(file, column, written_as)), io.StringIO()

    told = run(raw)
    call_command("import_roster", str(written(raw)), stdout=out)

    assert told["applied"]
    assert [row["file"] for row in told["skipped"] if row["line"] == 1] == [f"{file}.csv"]
    assert f"skipped {file}.csv, line 1: the column '{written_as}' is ignored" in out.getvalue()


@pytest.mark.parametrize("column", ["email", "Middle_Name", "metadata.house", ""])
def test_unused_standard_or_extension_column_is_not_reported(run: Any, column: str) -> None:
    users = BULK["users"].replace("\n", ",\n").replace(",\n", f",{column}\n", 1)

    told = run(zipped(BULK | {"users": users}))

    assert [row for row in told["skipped"] if row["line"] == 1] == []


def test_listed_file_that_oneroster_does_not_define_is_reported(run: Any) -> None:
    files = {name: text for name, text in BULK.items() if name != "enrollments"}
    listed = manifest(dict.fromkeys(BULK, "bulk")).replace("enrollments", "enrolments")
    listed += "\nfile.lineItems,bulk\nfile.houses,absent\nsource.systemName,Any"

    told = run(zipped(files, manifest=listed, enrolments=BULK["enrollments"]))

    (row,) = (row for row in told["skipped"] if row["file"] == "manifest.csv")
    assert row["line"] == 10
    assert row["reason"].startswith("'file.enrolments' is ignored")


@pytest.mark.parametrize(
    ("name", "column"), [("芳,王", "givenName"), ("Van,Nguyễn", "familyName"), ("Оля,Шевченко", "givenName")]
)
def test_name_saved_with_question_marks_does_not_replace_the_stored_one(
    run: Any, name: str, column: str
) -> None:
    whole = edited("users", "Amara,Obi", name)
    damaged = zipped(whole | {"users": whole["users"].encode("cp1252", "replace")})
    run(damaged)
    assert run(zipped(whole))["applied"]
    before = everything()

    with pytest.raises(CommandError, match=rf"users.csv, line 2, column {column}: has \? in a name"):
        run(damaged)

    assert everything() == before
    assert Student.objects.get(student_id="S-001").display_name == name.replace(",", " ")


def test_trailing_empty_columns_are_ignored(written: Any) -> None:
    wider = BULK | {"users": BULK["users"].replace("\n", ",,,\n")}

    assert parse.read_roster(written(zipped(wider))) == parse.read_roster(written(zipped(BULK)))


def test_oneroster_1_1_takes_roles_and_schools_from_the_users_file(run: Any) -> None:
    users = (
        "sourcedId,enabledUser,orgSourcedIds,role,username,givenName,familyName,identifier\n"
        'u1,true,"o1,d1",student,x11,Amara,Obi,S-001\n'
        "u2,true,o1,student,x12,Bartek,Wolski,\n"
        "u3,true,o1,student,chiyo@school.example,Chiyo,Sato,not an id\n"
        "t1,true,o1,teacher,ms.novak,Nina,Novak,\n"
        "t2,true,o1,aide,mr.aide,Adam,Ide,\n"
        "  \n"
        "u4,true,o1,student,x14,Dara,Quinn,\n"
        "p1,true,o1,parent,x15,Edda,Quinn,\n"
    )
    files = {name: text for name, text in BULK.items() if name != "roles"} | {"users": users}
    run(zipped(BULK))
    before = places(), teachers()

    run(zipped(files, manifest=manifest(dict.fromkeys(files, "bulk"), "1.1")))

    assert (places(), teachers()) == before
    assert Student.objects.filter(school__sourced_id="o1").count() == Student.objects.count() == 4
    assert Student.objects.get(sourced_id="u4").display_name == "Dara Quinn"


@pytest.mark.parametrize(
    ("orgs", "roles"), [('"d1,o1"', ""), ("", "r1,,,u1,primary,student,o1\nr2,,,u1,primary,student,d1\n")]
)
def test_student_who_also_belongs_to_the_district_gets_the_school(run: Any, orgs: str, roles: str) -> None:
    users = BULK["users"].replace("primaryOrgSourcedId", "orgSourcedIds").replace("S-001,o1", f"S-001,{orgs}")

    run(zipped(BULK | {"users": users, "roles": BULK["roles"].splitlines(keepends=True)[0] + roles}))

    assert Student.objects.get(student_id="S-001").school == School.objects.get(sourced_id="o1")


def test_import_works_without_the_optional_roles_file(run: Any) -> None:
    files = {name: text for name, text in BULK.items() if name != "roles"}

    run(zipped(files))

    assert len(places()) == 3
    assert teachers() == {("c1", "ms.novak", "lead"), ("c1", "mr.aide", "co_teacher")}


MODES = dict.fromkeys(BULK, "bulk")
REFUSED = {
    "a date": (
        edited("enrollments", "e1,,,c1,o1,u1,student,,,", "e1,,,c1,o1,u1,student,,,soon"),
        "enrollments.csv, line 2, column endDate: must be a date such as 2026-09-01, not 'soon'",
    ),
    "a missing column": (edited("orgs", ",type", ",sort"), "orgs.csv, line 1, column type: is missing"),
    "a column twice": (
        edited("orgs", ",type", ",name"),
        "orgs.csv, line 1, column name: appears more than once",
    ),
    "too few cells": (
        edited("orgs", "o1,,,Oak Road School,school", "o1,school"),
        "orgs.csv, line 2: has 2 columns, but the header has 5",
    ),
    "an empty sourcedId": (edited("orgs", "o1,,", ",,"), "orgs.csv, line 2, column sourcedId: is empty"),
    "a sourcedId twice": (
        edited("users", "u2,", "u1,"),
        "users.csv, line 3, column sourcedId: 'u1' is already used on line 2",
    ),
    "a quote left open": (edited("orgs", "Oak Road", '"Oak Road'), "orgs.csv, line 2: is not valid CSV"),
    "an unknown status": (
        edited("orgs", "o1,,", "o1,gone,"),
        "orgs.csv, line 2, column status: must be active or tobedeleted, not 'gone'",
    ),
    "a control character": (
        edited("orgs", "Oak", "O\x00k"),
        "orgs.csv, line 2, column name: has a control character",
    ),
    "a title too long": (
        edited("classes", "7B Maths", "7" * 201),
        "classes.csv, line 2, column title: must have at most 200 characters, not 201",
    ),
    "latin-1": (
        BULK | {"orgs": BULK["orgs"].replace("Oak", "Caf\xe9").encode("latin-1")},
        "orgs.csv, line 2: byte 9 of the line is not UTF-8",
    ),
    "UTF-16": (
        BULK | {"orgs": BULK["orgs"].encode("utf-16")},
        "orgs.csv, line 1: is UTF-16; save it as UTF-8",
    ),
    "an empty file": (BULK | {"orgs": ""}, "orgs.csv, line 1: has no header"),
    "an export that failed": (
        BULK | {"enrollments": BULK["enrollments"].splitlines()[0]},
        "enrollments.csv: has a header but no rows",
    ),
    "a users export that failed": (
        BULK | {"users": BULK["users"].splitlines()[0]},
        "users.csv: has a header but no rows",
    ),
    "semicolons": (
        BULK | {"orgs": BULK["orgs"].replace(",", ";")},
        "orgs.csv, line 1: has semicolons between its cells",
    ),
    "semicolons between quoted cells": (
        BULK | {"orgs": '"sourcedId";"name";"type"\r\n"o1";"Oak Road School";"school"\r\n'},
        "orgs.csv, line 1: has semicolons between its cells",
    ),
    "a title above the header": (
        BULK | {"orgs": "Our schools,,,,\n" + BULK["orgs"]},
        "orgs.csv, line 1: is not a header; the first line must name the columns sourcedId, name, type",
    ),
    "no manifest": (BULK | {"manifest.txt": "", "manifest": None}, "manifest.csv: is missing"),
    "another version": (
        BULK | {"manifest": manifest(MODES, "1.0")},
        "manifest.csv, line 3, column value: oneroster.version must be 1.2 or 1.1, not '1.0'",
    ),
    "a file that is not there": (
        BULK | {"manifest": manifest(MODES | {"courses": "bulk"})},
        "courses.csv: is missing, but the manifest lists it as bulk",
    ),
    "a file that should not be there": (
        BULK | {"manifest": manifest(MODES | {"roles": "absent"})},
        "roles.csv: is in the zip, but the manifest does not list it as bulk or delta",
    ),
    "an unknown mode": (
        BULK | {"manifest": manifest(MODES | {"roles": "some"})},
        "column value: file.roles must be bulk, delta or absent, not 'some'",
    ),
    "a delta without its columns": (
        BULK | {"manifest": manifest(MODES | {"roles": "delta"})},
        "roles.csv, line 2, column status: is empty, but a delta file needs active",
    ),
    "a folder": (
        {"school/manifest.csv": manifest(MODES), "manifest": None},
        "school/manifest.csv: is in a folder",
    ),
    "two teachers of one username": (
        BULK | {"users": BULK["users"].replace("mr.aide", "ms.novak")},
        "users.csv, line 6, column username: is already used on line 5",
    ),
    "a teacher without a username": (
        BULK | {"users": BULK["users"].replace("mr.aide", "")},
        "users.csv, line 6, column username: is empty",
    ),
}


@pytest.mark.parametrize(("dates", "column"), [("1/9/2026,", "startDate"), (",1/7/2027", "endDate")])
def test_malformed_date_of_a_term_is_refused(run: Any, dates: str, column: str) -> None:
    with pytest.raises(CommandError, match=f"academicSessions.csv, line 2, column {column}: must be a date"):
        run(zipped(BULK | {"academicSessions": f"sourcedId,startDate,endDate\ny1,{dates}\n"}))


@pytest.mark.parametrize("name", REFUSED)
def test_invalid_roster_reports_file_line_and_column_and_writes_nothing(run: Any, name: str) -> None:
    files, sentence = REFUSED[name]
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for file, text in {"manifest": manifest(MODES), **files}.items():
            if text is not None:
                archive.writestr(file if "." in file else f"{file}.csv", text)
    before = everything()

    with pytest.raises(CommandError) as refused:
        run(out.getvalue())

    assert sentence in str(refused.value)
    assert "Nothing was changed." in str(refused.value)
    assert everything() == before


def test_import_lists_the_first_20_errors_and_counts_the_rest(run: Any) -> None:
    rows = "".join(f"x{n},,,c1,o1,u1,student,perhaps,,\n" for n in range(50))

    with pytest.raises(CommandError) as refused:
        run(zipped(BULK | {"enrollments": BULK["enrollments"] + rows}))

    assert str(refused.value).count("true or false") == 20
    assert "and 30 more" in str(refused.value)


def test_error_line_numbers_count_line_breaks_inside_quoted_cells(run: Any) -> None:
    text = BULK["orgs"].replace("Oak Road School", '"Oak\nRoad"') + "x,odd,,Name,school\n"

    with pytest.raises(CommandError, match=r"orgs.csv, line 5, column status"):
        run(zipped(BULK | {"orgs": text}))


def test_file_that_unpacks_beyond_the_size_limit_is_refused(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parse, "FILE_LIMIT_BYTES", 100_000)

    with pytest.raises(CommandError, match=r"users.csv: unpacks to more than 100000 bytes"):
        run(zipped(BULK | {"users": BULK["users"] + "0" * 5_000_000}))


def test_zip_that_unpacks_beyond_the_total_size_limit_is_refused(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parse, "TOTAL_LIMIT_BYTES", 500)

    with pytest.raises(CommandError, match=r"unpacks to more than"):
        run(zipped(BULK))


@pytest.mark.parametrize("raw", [b"", b"sourcedId,name", b"PK\x03\x04 and no more"])
def test_file_that_is_not_a_zip_is_refused_with_a_clear_error(run: Any, raw: bytes) -> None:
    with pytest.raises(CommandError, match="is not a readable zip file"):
        run(raw)


def test_corrupt_zip_is_refused_with_a_clear_error(run: Any) -> None:
    raw = bytearray(zipped(BULK))
    at = raw.index(b"orgs.csv") + 20
    raw[at : at + 8] = bytes(byte ^ 0xFF for byte in raw[at : at + 8])

    with pytest.raises(CommandError, match="is not a readable zip file"):
        run(bytes(raw))


def test_zip_with_invalid_utf_8_file_names_is_refused_with_a_clear_error(run: Any) -> None:
    raw = zipped(BULK | {"\xe9.txt": ""}).replace(b"\xc3\xa9.txt", b"\xff\xff.txt")

    with pytest.raises(CommandError, match="is not a readable zip file"):
        run(raw)


@pytest.mark.parametrize("method", [zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA])
def test_bzip2_and_lzma_zips_are_refused(run: Any, method: int) -> None:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", method) as archive:
        archive.writestr("manifest.csv", manifest({}))

    with pytest.raises(CommandError, match="is not compressed with deflate"):
        run(out.getvalue())


def test_header_with_30000_columns_is_parsed_in_linear_time(written: Any) -> None:
    header = "sourcedId,name,type," + ",".join(f"c{number}" for number in range(30_000))
    path = written(zipped({"orgs": header}))
    begun_s = time.process_time()

    parse.read_roster(path)

    assert time.process_time() - begun_s < 2  # Quadratic parsing takes 15 s.


def test_missing_roster_file_is_reported(db: None, tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="cannot be read"):
        call_command("import_roster", str(tmp_path / "none.zip"))


def test_import_that_loses_the_database_gives_a_clear_error(transactional_db: None, run: Any) -> None:
    before = everything()

    with lost_at("INSERT", after=1), pytest.raises(CommandError, match="the database is not available"):
        run(zipped(BULK))

    assert everything() == before


def test_text_output_lists_the_changes_next_steps_and_outcome(db: None, written: Any) -> None:
    path = str(written(zipped(BULK)))
    out = io.StringIO()

    call_command("import_roster", path, "--dry-run", stdout=out)
    call_command("import_roster", path, stdout=out)
    call_command("import_roster", path, stdout=out)

    assert "  + pupils: u1 S-001" in out.getvalue()
    new_school = "A roster names no time zone: new schools have UTC until it is set in the admin."
    new_accounts = "New accounts have no password: select them under Users in the admin, and Invite."
    assert [line for line in out.getvalue().splitlines() if line.endswith(".")] == [
        new_school,
        new_accounts,
        "Dry run: nothing was written.",
        new_school,
        new_accounts,
        "Applied.",
        "Nothing to change.",
    ]


def test_text_output_escapes_a_name_that_would_forge_or_hide_a_line(db: None, written: Any) -> None:
    orgs = BULK["orgs"].replace("Oak Road School", '"Elm\nNothing to change.\x9b8m"')
    out = io.StringIO()

    call_command("import_roster", str(written(zipped(BULK | {"orgs": orgs}))), "--dry-run", stdout=out)

    assert r"Elm\nNothing to change.\x9b8m" in out.getvalue()


def test_text_output_shows_each_kind_of_warning_however_many_other_rows_are_skipped(
    run: Any, written: Any
) -> None:
    def roster(prefix: str) -> dict[str, str]:
        users = "".join(f"v{n},,,true,,Ann,Other,{prefix}-{n},o1\n" for n in range(21))
        rows = "".join(
            f"f{n},,,c1,o1,v{n},student,,,\ng{n},,,c2,o1,v{n},student,,,2020-01-01\n" for n in range(21)
        )
        return BULK | {"users": BULK["users"] + users, "enrollments": BULK["enrollments"] + rows}

    get_user_model().objects.create(username="ms.novak", first_name="Olga", last_name="Novak")
    run(zipped(roster("A")))
    out = io.StringIO()

    call_command("import_roster", str(written(zipped(roster("B")))), stdout=out)

    assert out.getvalue().count("the account ms.novak has a different person's name") == 1
    assert out.getvalue().count("the pupil keeps the pseudonym") == 20
    assert out.getvalue().count("ended on 2020-01-01") == 20


def test_import_of_500_students_takes_a_bounded_number_of_queries(
    db: None, written: Any, django_assert_max_num_queries: Any
) -> None:
    pupils = range(500)
    users = BULK["users"] + "".join(f"v{n},,,true,w{n},Ann,Other,,o1\n" for n in pupils)
    rows = BULK["enrollments"] + "".join(f"f{n},,,c1,o1,v{n},student,,,\n" for n in pupils)
    path = str(written(zipped(BULK | {"users": users, "enrollments": rows})))

    with django_assert_max_num_queries(60):
        call_command("import_roster", path, stdout=io.StringIO())

    assert len(places()) == 503


def test_import_updates_all_changed_students_in_one_statement(run: Any) -> None:
    """Otherwise ten thousand take half a minute, during which a renamed class gets no alerts."""
    pupils = "".join(f"v{n},,,true,w{n},Ann,Other,,o1\n" for n in range(1_001))
    places = "".join(f"f{n},,,c1,o1,v{n},student,,,\n" for n in range(1_001))
    roster = BULK | {"users": BULK["users"] + pupils, "enrollments": BULK["enrollments"] + places}
    run(zipped(roster))

    with CaptureQueriesContext(connection) as asked:
        told = run(zipped(roster | {"users": roster["users"].replace("Ann", "Anna")}))

    assert len(told["pupils"]["changed"]) == 1_001
    assert sum("UPDATE usability_student" in one["sql"].replace('"', "") for one in asked) == 1
