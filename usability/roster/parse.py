"""Parsing a OneRoster 1.2 or 1.1 CSV zip into typed rows, or into a list of errors with their locations.

This module does not use the database. The format is 1EdTech's "OneRoster 1.2 CSV Binding": `manifest.csv`
declares each file as complete (`bulk`), changes only (`delta`) or `absent`. Columns may be in any order.
Columns and files that GAIA does not need are ignored; in particular `userProfiles`, passwords, telephone
numbers, demographics and results are never read.

Version 1.1 has no `roles.csv`. Instead, `users.csv` gives each user one role and their orgs.
"""

import csv
import datetime as dt
import io
import re
import unicodedata
import zipfile
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Literal

MIB = 1024 * 1024
ZIP_LIMIT_BYTES = 64 * MIB
ENTRIES_LIMIT = 100
FILE_LIMIT_BYTES = 64 * MIB
TOTAL_LIMIT_BYTES = 256 * MIB
ROWS_LIMIT = 1_000_000
ISSUES_LIMIT = 20

VERSIONS = ("1.2", "1.1")
MANIFEST = "manifest"
# No name contains control characters, and the database would reject NUL.
CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
WRONG_BOMS = {b"\xff\xfe": "UTF-16", b"\xfe\xff": "UTF-16"}
# Separators that spreadsheets export instead of the comma.
WRONG_SEPARATORS = {";": "semicolons", "\t": "tabs"}
# What each of these would do as a bulk file without rows. The CSV binding forbids empty files anyway.
NEVER_EMPTY = {
    "classes": "empty every class",
    "enrollments": "empty every class",
    "users": "take teachers off their archived classes",
}

# The columns that OneRoster 1.2 or 1.1 defines, whether GAIA reads them or not. An extension's begin with EXTENSION.
COMMON_COLUMNS = "sourcedId status dateLastModified"
STANDARD_COLUMNS = {
    "orgs": "name type identifier parentSourcedId",
    "academicSessions": "title type startDate endDate parentSourcedId schoolYear",
    "courses": "schoolYearSourcedId title courseCode grades orgSourcedId subjects subjectCodes",
    "classes": (
        "title grades courseSourcedId classCode classType location schoolSourcedId termSourcedIds subjects"
        " subjectCodes periods"
    ),
    "users": (
        "enabledUser orgSourcedIds role username userIds givenName familyName middleName identifier email sms phone"
        " agentSourcedIds grades password userMasterIdentifier resourceSourcedIds preferredGivenName"
        " preferredMiddleName preferredFamilyName primaryOrgSourcedId pronouns"
    ),
    "roles": "userSourcedId roleType role beginDate endDate orgSourcedId userProfileSourcedId",
    "enrollments": "classSourcedId schoolSourcedId userSourcedId role primary beginDate endDate",
}
EXTENSION = "metadata."
# The other files that OneRoster 1.2 or 1.1 defines.
UNUSED_FILES = (
    "categories classResources courseResources demographics lineItemLearningObjectiveIds lineItems"
    " lineItemScoreScales resources resultLearningObjectiveIds results resultScoreScales scoreScales userProfiles"
    " userResources"
)

Mode = Literal["bulk", "delta", "absent"]


@dataclass(frozen=True, slots=True)
class Issue:
    """An error and its location. `line` is 0 for the whole file, and `column` is empty for a whole line."""

    file: str
    line: int
    column: str
    msg: str

    def __str__(self) -> str:
        line = f", line {self.line}" if self.line else ""
        column = f", column {self.column}" if self.column else ""
        return f"{self.file}{line}{column}: {self.msg}"


class RosterError(Exception):
    """The roster is invalid. `issues` holds the first `ISSUES_LIMIT` errors and `found` is the total."""

    def __init__(self, issues: list[Issue], found: int | None = None) -> None:
        self.issues = issues[:ISSUES_LIMIT]
        self.found = len(issues) if found is None else found
        super().__init__("; ".join(map(str, self.issues)))


@dataclass(frozen=True, slots=True)
class Org:
    """A school, or an organisation that schools belong to, such as a district."""

    sourced_id: str
    line: int
    is_deleted: bool
    name: str
    kind: str


@dataclass(frozen=True, slots=True)
class Session:
    """A term or school year. As everywhere in OneRoster, `end_date` is exclusive."""

    sourced_id: str
    line: int
    is_deleted: bool
    start_date: dt.date | None
    end_date: dt.date | None


@dataclass(frozen=True, slots=True)
class Course:
    """A course, which several classes may teach."""

    sourced_id: str
    line: int
    is_deleted: bool
    subject: str


@dataclass(frozen=True, slots=True)
class Class:
    """A class of a school."""

    sourced_id: str
    line: int
    is_deleted: bool
    title: str
    subject: str
    school: str
    course: str
    terms: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class User:
    """A student, a teacher or any other person. `role` is empty if roles come from `roles.csv`."""

    sourced_id: str
    line: int
    is_deleted: bool
    is_enabled: bool
    username: str
    identifier: str
    given_name: str
    family_name: str
    official_name: str  # the two names above are the preferred ones, if the file has those
    orgs: tuple[str, ...]
    role: str

    @property
    def school(self) -> str:
        """The sourcedId of the user's first org, or empty if the file names none."""
        return next(iter(self.orgs), "")


@dataclass(frozen=True, slots=True)
class Role:
    """A user's role at an org."""

    sourced_id: str
    line: int
    is_deleted: bool
    user: str
    role: str
    org: str
    begin_date: dt.date | None
    end_date: dt.date | None


@dataclass(frozen=True, slots=True)
class Enrolled:
    """A student's or teacher's enrollment in a class, from `begin_date` to `end_date` (exclusive)."""

    sourced_id: str
    line: int
    is_deleted: bool
    classroom: str
    user: str
    role: str
    is_primary: bool
    begin_date: dt.date | None
    end_date: dt.date | None


@dataclass(frozen=True, slots=True)
class Table[R]:
    """One CSV file: its mode from the manifest, and its rows by sourcedId in file order."""

    mode: Mode = "absent"
    rows: Mapping[str, R] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RosterFile:
    """The files of a roster zip that the import uses, and the files and columns that may be misnamed."""

    orgs: Table[Org]
    sessions: Table[Session]
    courses: Table[Course]
    classes: Table[Class]
    users: Table[User]
    roles: Table[Role]
    enrollments: Table[Enrolled]
    unknown_names: tuple[Issue, ...]


class _Issues:
    """A collector of errors, so that they are reported together and can be fixed in one go.

    It also collects unknown files and columns, which are not errors.
    """

    def __init__(self) -> None:
        self.found = 0
        self.first: list[Issue] = []
        self.unknown_names: list[Issue] = []

    def add(self, file: str, line: int, column: str, msg: str) -> None:
        self.found += 1
        if len(self.first) < ISSUES_LIMIT:
            self.first.append(Issue(file, line, column, msg))

    def stop_if_any(self) -> None:
        if self.found:
            raise RosterError(self.first, self.found)


@lru_cache(maxsize=1024)
def _normalise_column(column: str) -> str:
    """Normalise a column name, ignoring case, spaces, underscores and hyphens.

    A variant spelling must not be skipped as an unknown column: ignoring `enableduser` would let a disabled
    teacher keep their classes.
    """
    return re.sub(r"[ _-]", "", column).casefold()


def _by_key(cells: dict[str, str]) -> dict[str, str]:
    return {_normalise_column(column): value for column, value in cells.items()}


class _Cells:
    """Typed access to the cells of one row. An invalid cell is recorded as an issue and read as empty."""

    def __init__(self, file: str, line: int, mode: Mode, cells: dict[str, str], issues: _Issues) -> None:
        self._file, self.line, self._cells, self._issues = file, line, _by_key(cells), issues
        for column, value in cells.items():
            if CONTROL.search(value):
                self._add_issue(column, "has a control character")
        self.is_deleted = self._status(mode)
        self.sourced_id = self.text("sourcedId", limit=255, is_needed=True)

    def _cell(self, column: str) -> str:
        return self._cells.get(_normalise_column(column), "")

    def _add_issue(self, column: str, msg: str) -> None:
        self._issues.add(self._file, self.line, column, msg)

    def _status(self, mode: Mode) -> bool:
        status = self._cell("status").casefold()
        if mode == "delta":
            if not self.moment("dateLastModified"):
                self._add_issue("dateLastModified", "a delta file needs the date and time of the change here")
            if not status:
                self._add_issue("status", "is empty, but a delta file needs active or tobedeleted")
        if status not in {"", "active", "tobedeleted"}:
            self._add_issue("status", f"must be active or tobedeleted, not {_quote_value(status)}")
        return status == "tobedeleted"

    def text(self, column: str, *, limit: int = 255, is_needed: bool = False) -> str:
        value = self._cell(column)
        if is_needed and not value and (column == "sourcedId" or not self.is_deleted):
            self._add_issue(column, "is empty")
        if len(value) > limit:
            self._add_issue(column, f"must have at most {limit} characters, not {len(value)}")
            return ""
        return value

    def names(self, column: str) -> tuple[str, ...]:
        return tuple(name for part in self._cell(column).split(",") if (name := part.strip()))

    def boolean(self, column: str, *, default: bool) -> bool:
        value = self._cell(column).casefold()
        if value not in {"", "true", "false"}:
            self._add_issue(column, f"must be true or false, not {_quote_value(value)}")
        return value == "true" if value else default

    def date(self, column: str) -> dt.date | None:
        value = self._cell(column)
        try:
            return dt.date.fromisoformat(value) if value else None
        except ValueError:
            self._add_issue(column, f"must be a date such as 2026-09-01, not {_quote_value(value)}")
            return None

    def moment(self, column: str) -> dt.datetime | None:
        value = self._cell(column)
        try:
            return dt.datetime.fromisoformat(value) if value else None
        except ValueError:
            self._add_issue(
                column, f"must be a date and time such as 2026-09-01T08:00:00Z, not {_quote_value(value)}"
            )
            return None


def _org(row: _Cells) -> Org:
    name = row.text("name", limit=200, is_needed=True)
    return Org(row.sourced_id, row.line, row.is_deleted, name, row.text("type", is_needed=True).casefold())


def _session(row: _Cells) -> Session:
    return Session(row.sourced_id, row.line, row.is_deleted, row.date("startDate"), row.date("endDate"))


def _course(row: _Cells) -> Course:
    return Course(row.sourced_id, row.line, row.is_deleted, _subject(row))


def _class(row: _Cells) -> Class:
    return Class(
        row.sourced_id,
        row.line,
        row.is_deleted,
        title=row.text("title", limit=200, is_needed=True),
        subject=_subject(row),
        school=row.text("schoolSourcedId", is_needed=True),
        course=row.text("courseSourcedId"),
        terms=row.names("termSourcedIds"),
    )


def _subject(row: _Cells) -> str:
    return next(iter(row.names("subjects")), "")[:100]


def _user(row: _Cells) -> User:
    return User(
        row.sourced_id,
        row.line,
        row.is_deleted,
        is_enabled=row.boolean("enabledUser", default=True),
        username=unicodedata.normalize("NFKC", row.text("username")),  # as the sign-in form does
        identifier=row.text("identifier"),
        given_name=row.text("preferredGivenName", limit=100) or row.text("givenName", limit=100),
        family_name=row.text("preferredFamilyName", limit=99) or row.text("familyName", limit=99),
        official_name=f"{row.text('givenName')} {row.text('familyName')}",
        orgs=(*filter(None, [row.text("primaryOrgSourcedId")]), *row.names("orgSourcedIds")),
        role=row.text("role").casefold(),
    )


def _role(row: _Cells) -> Role:
    return Role(
        row.sourced_id,
        row.line,
        row.is_deleted,
        user=row.text("userSourcedId", is_needed=True),
        role=row.text("role", is_needed=True).casefold(),
        org=row.text("orgSourcedId"),
        begin_date=row.date("beginDate"),
        end_date=row.date("endDate"),
    )


def _enrolled(row: _Cells) -> Enrolled:
    return Enrolled(
        row.sourced_id,
        row.line,
        row.is_deleted,
        classroom=row.text("classSourcedId", is_needed=True),
        user=row.text("userSourcedId", is_needed=True),
        role=row.text("role", is_needed=True).casefold(),
        is_primary=row.boolean("primary", default=False),
        begin_date=row.date("beginDate"),
        end_date=row.date("endDate"),
    )


# The files that are imported, each with its row parser and its required columns.
READ: dict[str, tuple[Callable[[_Cells], object], tuple[str, ...]]] = {
    "orgs": (_org, ("name", "type")),
    "academicSessions": (_session, ("endDate",)),
    "courses": (_course, ()),
    "classes": (_class, ("title", "schoolSourcedId")),
    "users": (_user, ("username", "givenName", "familyName")),
    "roles": (_role, ("userSourcedId", "role")),
    "enrollments": (_enrolled, ("classSourcedId", "userSourcedId", "role")),
}


def read_roster(path: Path) -> RosterFile:
    """Parse a roster zip. Raises `RosterError` if it is invalid, and `OSError` if it cannot be read."""
    issues = _Issues()
    texts = _read_zip(path, issues)
    modes = _parse_manifest(texts, issues)
    issues.stop_if_any()
    tables = {name: _parse_table(name, modes[name], texts, issues) for name in READ}
    issues.stop_if_any()
    tables["sessions"] = tables.pop("academicSessions")
    return RosterFile(**tables, unknown_names=tuple(issues.unknown_names))


# ---------------------------------------------------------------- the zip


def _read_zip(path: Path, issues: _Issues) -> dict[str, str]:
    """Return the text of each needed file in the zip, keyed by its name without `.csv`."""
    size = path.stat().st_size
    if size > ZIP_LIMIT_BYTES:
        raise RosterError(
            [Issue(path.name, 0, "", f"must be at most {ZIP_LIMIT_BYTES // MIB} MiB, not {size} bytes")]
        )
    try:
        with zipfile.ZipFile(path) as archive:
            return _read_members(path.name, archive, issues)
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, UnicodeDecodeError) as error:
        raise RosterError([Issue(path.name, 0, "", f"is not a readable zip file ({error})")]) from error


def _read_members(zip_name: str, archive: zipfile.ZipFile, issues: _Issues) -> dict[str, str]:
    entries = archive.infolist()
    if len(entries) > ENTRIES_LIMIT:
        raise RosterError(
            [Issue(zip_name, 0, "", f"must contain at most {ENTRIES_LIMIT} files, not {len(entries)}")]
        )
    wanted = {f"{name}.csv".casefold(): name for name in (MANIFEST, *READ)}
    texts: dict[str, str] = {}
    remaining_bytes = TOTAL_LIMIT_BYTES
    for entry in entries:
        name = wanted.get(entry.filename.casefold())
        if name is None:
            if entry.filename.endswith(f"/{MANIFEST}.csv") and not entry.filename.startswith("__MACOSX/"):
                issues.add(entry.filename, 0, "", "is in a folder; put all files at the top level of the zip")
            continue
        if name in texts:
            issues.add(entry.filename, 0, "", "is in the zip twice")
        elif entry.flag_bits & 1:
            issues.add(entry.filename, 0, "", "is encrypted")
        elif entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            # Python decompresses other methods without a size limit, however few bytes are requested.
            issues.add(entry.filename, 0, "", "is not compressed with deflate, which OneRoster requires")
        else:
            raw = _read_entry(archive, entry, min(FILE_LIMIT_BYTES, remaining_bytes))
            remaining_bytes -= len(raw)
            texts[name] = _decode_text(entry.filename, raw, issues)
    return texts


def _read_entry(archive: zipfile.ZipFile, entry: zipfile.ZipInfo, limit: int) -> bytes:
    # The entry's declared size cannot be trusted, so limit the read itself.
    with archive.open(entry) as stream:
        raw = stream.read(limit + 1)
    if len(raw) > limit:
        raise RosterError([Issue(entry.filename, 0, "", f"unpacks to more than {limit} bytes")])
    return raw


def _decode_text(file: str, raw: bytes, issues: _Issues) -> str:
    if encoding := WRONG_BOMS.get(raw[:2]):
        issues.add(file, 1, "", f"is {encoding}; save it as UTF-8")
        return ""
    try:
        return raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        # `error.start` is an offset into the bytes after the byte order mark.
        before = raw.removeprefix(b"\xef\xbb\xbf")[: error.start]
        place = len(before) - (before.rfind(b"\n") + 1) + 1
        msg = f"byte {place} of the line is not UTF-8; save the file as UTF-8"
        issues.add(file, before.count(b"\n") + 1, "", msg)
        return ""


# ---------------------------------------------------------------- the files


def _parse_manifest(texts: dict[str, str], issues: _Issues) -> dict[str, Mode]:
    file = f"{MANIFEST}.csv"
    if MANIFEST not in texts:
        issues.add(file, 0, "", "is missing; it must be at the top level of the zip")
        issues.stop_if_any()
    issues.stop_if_any()
    rows = _parse_csv(file, texts[MANIFEST], ("propertyName", "value"), issues)
    keyed = ((line, _by_key(cells)) for line, cells in rows)
    properties = {cells["propertyname"].casefold(): (line, cells["value"]) for line, cells in keyed}
    issues.stop_if_any()
    line, version = properties.get("oneroster.version", (0, ""))
    if version not in VERSIONS:
        msg = f"oneroster.version must be {' or '.join(VERSIONS)}, not {_quote_value(version)}"
        issues.add(file, line, "value", msg)
    issues.unknown_names += _unknown_files(file, properties)
    return {name: _parse_mode(name, properties, texts, issues) for name in READ}


def _unknown_files(file: str, properties: dict[str, tuple[int, str]]) -> list[Issue]:
    """Return the manifest's files that OneRoster does not define, such as `enrolments`."""
    known = {f"file.{name}".casefold() for name in (*READ, *UNUSED_FILES.split())}
    why = "is ignored, because OneRoster has no such file; check its name"
    return [
        Issue(file, line, "", f"{_quote_value(key)} {why}")
        for key, (line, mode) in properties.items()
        if key.startswith("file.") and key not in known and mode.casefold() != "absent"
    ]


def _parse_mode(
    name: str, properties: dict[str, tuple[int, str]], texts: Collection[str], issues: _Issues
) -> Mode:
    line, value = properties.get(f"file.{name}".casefold(), (0, "absent"))
    is_there = name in texts
    match value.casefold():
        case "bulk" | "delta" as mode:
            if not is_there:
                issues.add(f"{name}.csv", 0, "", f"is missing, but the manifest lists it as {mode}")
            return mode
        case "absent":
            if is_there:
                issues.add(
                    f"{name}.csv", 0, "", "is in the zip, but the manifest does not list it as bulk or delta"
                )
        case _:
            msg = f"file.{name} must be bulk, delta or absent, not {_quote_value(value)}"
            issues.add(f"{MANIFEST}.csv", line, "value", msg)
    return "absent"


def _parse_table(name: str, mode: Mode, texts: dict[str, str], issues: _Issues) -> Table:
    if mode == "absent":
        return Table()
    read, columns = READ[name]
    file = f"{name}.csv"
    needed = ("sourcedId", *columns, *(("status", "dateLastModified") if mode == "delta" else ()))
    rows: dict[str, object] = {}
    seen: dict[str, int] = {}
    found_before = issues.found
    for line, cells in _parse_csv(file, texts[name], needed, issues):
        row = _Cells(file, line, mode, cells, issues)
        if row.sourced_id in seen:
            msg = f"{_quote_value(row.sourced_id)} is already used on line {seen[row.sourced_id]}"
            issues.add(file, line, "sourcedId", msg)
        seen.setdefault(row.sourced_id, line)
        rows[row.sourced_id] = read(row)
    if mode == "bulk" and name in NEVER_EMPTY and not rows and issues.found == found_before:
        issues.add(
            file,
            0,
            "",
            f"has a header but no rows, so it would {NEVER_EMPTY[name]}; check whether the export failed",
        )
    return Table(mode, rows)


def _parse_csv(
    file: str, text: str, needed: tuple[str, ...], issues: _Issues
) -> list[tuple[int, dict[str, str]]]:
    """Return each data row as the number of its first line and its cells by column name."""
    rows: list[tuple[int, dict[str, str]]] = []
    reader = csv.reader(io.StringIO(text, newline=""), strict=True)
    header: list[str] | None = None
    line = 1
    try:
        for cells in reader:
            begun, line = line, reader.line_num + 1
            if not "".join(cells).strip():
                continue
            if header is None:
                header = [cell.strip() for cell in cells]
                if not _check_header(file, begun, header, needed, issues):
                    return []
                issues.unknown_names += _unknown_columns(file, begun, header)
            elif len(cells) != len(header):
                issues.add(file, begun, "", f"has {len(cells)} columns, but the header has {len(header)}")
            elif len(rows) >= ROWS_LIMIT:
                issues.add(file, begun, "", f"the file must have at most {ROWS_LIMIT} rows")
                return rows
            else:
                rows.append((begun, dict(zip(header, map(str.strip, cells), strict=True))))
    except csv.Error as error:
        # A header whose cells are quoted, as PowerShell writes it, fails here if it has another separator.
        first_line = text.lstrip().partition("\n")[0]
        if header is not None or _check_separator(file, line, first_line, issues):
            issues.add(file, line, "", f"is not valid CSV ({error})")
        return rows
    if header is None:
        issues.add(file, 1, "", "has no header")
    return rows


def _check_separator(file: str, line: int, header: str, issues: _Issues) -> bool:
    for separator, called in WRONG_SEPARATORS.items():
        if separator in header:
            issues.add(file, line, "", f"has {called} between its cells; save it with commas")
            return False
    return True


def _check_header(file: str, line: int, header: list[str], needed: tuple[str, ...], issues: _Issues) -> bool:
    before = issues.found
    if len(header) == 1 and not _check_separator(file, line, header[0], issues):
        return False
    counts = Counter(map(_normalise_column, header))
    missing = [column for column in needed if _normalise_column(column) not in counts]
    if len(missing) == len(needed):
        issues.add(
            file, line, "", f"is not a header; the first line must name the columns {', '.join(needed)}"
        )
        return False
    for key, column in {_normalise_column(column): column for column in header}.items():
        if key and counts[key] > 1:  # spreadsheets add unnamed columns, which may repeat
            issues.add(file, line, column, "appears more than once in the header")
    for column in missing:
        issues.add(file, line, column, "is missing")
    return issues.found == before


def _unknown_columns(file: str, line: int, header: list[str]) -> list[Issue]:
    """Return the columns that OneRoster does not define. Each may be an optional column under a wrong name."""
    standard = STANDARD_COLUMNS.get(file.removesuffix(".csv"))
    if standard is None:  # the manifest has no optional columns
        return []
    known = set(map(_normalise_column, f"{COMMON_COLUMNS} {standard}".split()))
    why = "is ignored, because OneRoster has no such column in this file; check its name"
    return [
        Issue(file, line, "", f"the column {_quote_value(column)} {why}")
        for column in header
        if (key := _normalise_column(column)) and key not in known and not key.startswith(EXTENSION)
    ]


def _quote_value(value: str) -> str:
    """Format a value for an error message: quoted, on one line, and truncated."""
    return repr(value if len(value) <= 40 else f"{value[:39]}…")
