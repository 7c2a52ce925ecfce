"""Statements into the store: all of a request or none, in a handful of statements of SQL whatever their number.

A writer holds its app's advisory lock, shared with other writers; who points to another statement holds it alone, so
that pointer and target, arriving at once, see each other. `stored` is read from the database's clock under the lock.
So whatever is stored before the oldest writer's beginning is visible: that moment is `consistent_through`.
"""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import msgspec
from django.db import connection, transaction

from gaia_site.bodies import LIMIT_BYTES, stored_bytes, too_large
from usability.ingest.adapters.ids import kept_under
from usability.xapi import sameness, values
from usability.xapi.activities import join
from usability.xapi.actors import pseudonym_of
from usability.xapi.query import PAGE_BYTES
from usability.xapi.references import Role, activities_in, key, keys_of
from usability.xapi.shapes import arranged
from usability.xapi.statement import VOIDED, attachments_of
from usability.xapi.versions import Version

BATCH_LIMIT = 500
"""Most statements of one request."""

# The first half of the advisory locks' name ("xapi"); the second is the app.
LOCK = 0x78617069
CHAIN_LIMIT = 20
NAMES_LIMIT = 50_000
"""Most agents, activities and verbs that the statements of one request name together; each is an entry of an index."""
PASSED_ON_LIMIT = 100
"""What names more is not found by these through the statements that point to it: 500 of those are some hundred bytes."""
ERASED_AT_ONCE = 500
"""Most statements that one transaction of an erasure deletes; their app's writers may wait for it."""
NEIGHBOURS = 50
"""Among so many statements after the deleted ones an activity is looked for first."""
NEIGHBOUR_KEYS = 30
"""And among so many keys of each: one may have thousands."""

# Every id in a statement's body. Those of its activities are among them, wherever they stand.
_IDS = 'strict $.**.id ? (@.type() == "string")'

_encode = msgspec.json.Encoder().encode
# A statement without a version was told in the first of its generation.
_VERSION_UNSAID = {Version.V1: "1.0.0", Version.V2: "2.0.0"}


class Conflict(Exception):
    """Another statement has this id."""

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


@dataclass(slots=True)
class Arrival:
    """A statement that obeys the rules and is to be stored."""

    statement: dict[str, Any]
    id: uuid.UUID
    digest: bytes
    given: dt.datetime | None
    attachments: list[str] = field(default_factory=list)

    @property
    def target(self) -> uuid.UUID | None:
        """The statement it points to."""
        found = self.statement["object"]
        return uuid.UUID(found["id"]) if found.get("objectType") == "StatementRef" else None

    @property
    def is_voiding(self) -> bool:
        """Whether it takes its target back."""
        return self.statement["verb"]["id"] == VOIDED


def arrival(statement: dict[str, Any], new_id: uuid.UUID) -> Arrival:
    """A statement that was found right, with `new_id` where it has none."""
    given = statement.get("timestamp")
    return Arrival(
        statement=statement,
        id=uuid.UUID(statement["id"]) if "id" in statement else new_id,
        digest=sameness.digest(statement),
        given=values.moment(given, ()) if given is not None else None,
        attachments=[one["sha2"].lower() for one in attachments_of(statement)],
    )


def store(
    arrivals: Sequence[Arrival],
    contents: Mapping[str, bytes],
    *,
    app_name: str,
    authority: dict[str, Any],
    version: Version,
    is_defining: bool = True,
) -> list[Arrival]:
    """Store what is new, each with its attachments' `contents` by digest; which are new, in their order.

    A statement that is there already and the same is passed over. Raises Conflict where it is another. Runs inside
    the caller's transaction, which is rolled back with it. `is_defining`: their definitions become the activities'.
    """
    assert connection.in_atomic_block
    begin = _begin(app_name, is_alone=any(one.target for one in arrivals))
    # Before anything is written: names that are rolled back stay in their index for ever.
    known = _known(arrivals, {one.id for one in arrivals if "id" in one.statement}, app_name)
    unknown = [one for one in arrivals if one.id not in known]
    for place, one in enumerate(unknown):
        _complete(one, begin + dt.timedelta(microseconds=place), authority, version)
    new_ids = _insert(unknown, contents, app_name, begin)
    _known(arrivals, {one.id for one in unknown} - new_ids, app_name)  # another writer was quicker
    new = [one for one in unknown if one.id in new_ids]
    if new:
        _pass_on_keys(new, app_name)
        _keep_attachments(new, contents, app_name)
        if is_defining:
            _keep_definitions(new, app_name)
    return new


def _begin(app_name: str, *, is_alone: bool) -> dt.datetime:
    """Take the lock; the moment after that, which is when this request's first statement is stored."""
    lock = "pg_advisory_xact_lock" if is_alone else "pg_advisory_xact_lock_shared"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT clock_timestamp() FROM {lock}(%s, %s)", [LOCK, _lock_of(app_name)])  # noqa: S608 - constants
        return cursor.fetchone()[0]


def _lock_of(app_name: str) -> int:
    return crc32(app_name.encode()) - 2**31


def consistent_through(app_name: str) -> dt.datetime:
    """All statements stored before this moment can be read: the beginning of the oldest writer, now where none is."""
    with connection.cursor() as cursor:
        cursor.execute(
            # Now is when we began to look: a writer may come while we do, and not be seen.
            "SELECT least(statement_timestamp(), min(a.xact_start)) FROM pg_locks l JOIN pg_stat_activity a USING (pid)"
            " WHERE l.locktype = 'advisory' AND l.classid = %s AND l.objid = %s AND l.objsubid = 2"
            " AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            [LOCK, _lock_of(app_name) % 2**32],
        )
        return cursor.fetchone()[0]


def _complete(one: Arrival, stored: dt.datetime, authority: dict[str, Any], version: Version) -> None:
    """What the store adds to a statement."""
    whole = arranged(one.statement)
    whole["id"] = str(one.id)
    whole["stored"] = values.moment_text(stored)
    whole["timestamp"] = values.moment_text(one.given or stored)
    whole["authority"] = authority
    whole.setdefault("version", _VERSION_UNSAID[version])
    one.statement = whole


def _insert(
    arrivals: Sequence[Arrival], contents: Mapping[str, bytes], app_name: str, begin: dt.datetime
) -> set[uuid.UUID]:
    """The ids that were not there. In the order of ids, so that two requests never wait for each other."""
    ordered = sorted(enumerate(arrivals), key=lambda pair: pair[1].id)
    rows = [_row(one, begin + dt.timedelta(microseconds=place), contents) for place, one in ordered]
    if sum(len(row.keys) for row in rows) > NAMES_LIMIT:
        raise too_large("What the statements name together", f"{NAMES_LIMIT:,} agents, activities and verbs")
    # One document rather than an array a column: psycopg quotes every element of an array in Python.
    document = _encode(rows)
    if stored_bytes(document) - len(document) > LIMIT_BYTES:
        raise too_large("What the statements' numbers take when they are written out")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_statement (app_name, statement_id, stored, student_id, verb, body, digest,"
            " timestamp_given, keys, target_id, is_voiding, attachments, size_bytes)"
            " SELECT %s, u.statement_id, u.stored, u.student_id, u.verb, u.body, decode(u.digest, 'hex'),"
            " u.timestamp_given, u.keys, u.target_id, u.is_voiding, u.attachments,"
            # As it will be answered: 1e308 comes back with all its digits.
            " octet_length(u.body::text) + u.attached_bytes"
            " FROM json_to_recordset(%s::json) AS u (statement_id uuid, stored timestamptz, student_id text, verb text,"
            " body jsonb, digest text, timestamp_given timestamptz, keys uuid[], target_id uuid, is_voiding boolean,"
            " attachments varchar[], attached_bytes bigint)"
            " ON CONFLICT (app_name, statement_id) DO NOTHING RETURNING statement_id",
            [app_name, document.decode()],
        )
        return {row[0] for row in cursor.fetchall()}


class _Row(msgspec.Struct):
    """A statement's row, as the insert reads it."""

    statement_id: uuid.UUID
    stored: dt.datetime
    student_id: str
    verb: str
    body: msgspec.Raw
    digest: str
    timestamp_given: dt.datetime | None
    keys: set[uuid.UUID]
    target_id: uuid.UUID | None
    is_voiding: bool
    attachments: list[str]
    attached_bytes: int


def _row(one: Arrival, stored: dt.datetime, contents: Mapping[str, bytes]) -> _Row:
    pseudonym = pseudonym_of(one.statement["actor"])
    # Only these are answered with it: what others have brought under the digest of a fileUrl is not in its size.
    brought = [sha2 for sha2 in one.attachments if sha2 in contents]
    return _Row(
        statement_id=one.id,
        stored=stored,
        student_id=kept_under(pseudonym),
        verb=one.statement["verb"]["id"],
        body=msgspec.Raw(_encode(one.statement)),
        digest=one.digest.hex(),
        timestamp_given=one.given,
        keys=keys_of(one.statement),
        target_id=one.target,
        is_voiding=one.is_voiding,
        attachments=brought,
        attached_bytes=sum(len(contents[sha2]) for sha2 in brought),
    )


def _known(arrivals: Sequence[Arrival], ids: set[uuid.UUID], app_name: str) -> set[uuid.UUID]:
    """Which of these ids are stored. Raises Conflict where one says something else than what arrived with it."""
    if not ids:
        return set()
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT statement_id, digest, timestamp_given FROM xapi_statement"
            " WHERE app_name = %s AND statement_id = ANY(%s)",
            [app_name, list(ids)],
        )
        rows = cursor.fetchall()
    arrived = {one.id: (place, one) for place, one in enumerate(arrivals)}
    for statement_id, digest, given in rows:
        place, one = arrived[statement_id]
        is_other_time = one.given is not None and given is not None and one.given != given
        if bytes(digest) != one.digest or is_other_time:
            raise Conflict(place)
    return {row[0] for row in rows}


def _pass_on_keys(new: Sequence[Arrival], app_name: str) -> None:
    """A statement that points to another is found by what that one is found by, along chains of pointers.

    For those that arrived and point, and for those that have long pointed to what arrived now.
    """
    ids = [one.id for one in new]
    with connection.cursor() as cursor:
        if not any(one.target for one in new):
            cursor.execute(
                "SELECT EXISTS (SELECT FROM xapi_statement WHERE app_name = %s AND target_id = ANY(%s))",
                [app_name, ids],
            )
            if not cursor.fetchone()[0]:
                return
        cursor.execute(
            "WITH RECURSIVE pointing AS ("
            " SELECT s.id, s.statement_id, t.keys, 1 AS depth FROM xapi_statement s JOIN xapi_statement t"
            " ON t.app_name = s.app_name AND t.statement_id = s.target_id"
            " WHERE s.app_name = %s AND (s.statement_id = ANY(%s) OR s.target_id = ANY(%s))"
            " AND cardinality(t.keys) <= %s"
            " UNION SELECT s.id, s.statement_id, p.keys, p.depth + 1 FROM pointing p JOIN xapi_statement s"
            " ON s.app_name = %s AND s.target_id = p.statement_id WHERE p.depth < %s),"
            " gathered AS (SELECT p.id, array_agg(k) AS keys FROM pointing p, unnest(p.keys) k GROUP BY p.id)"
            " UPDATE xapi_statement s SET keys = ARRAY(SELECT DISTINCT unnest(s.keys || g.keys))"
            " FROM gathered g WHERE s.id = g.id",
            [app_name, ids, ids, PASSED_ON_LIMIT, app_name, CHAIN_LIMIT],
        )


def _keep_attachments(new: Sequence[Arrival], contents: Mapping[str, bytes], app_name: str) -> None:
    used = sorted({sha2 for one in new for sha2 in one.attachments if sha2 in contents})
    if not used:
        return
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_attachment (app_name, sha2, content, used_at)"
            " SELECT %s, u.sha2, u.content, now() FROM unnest(%s::text[], %s::bytea[]) AS u (sha2, content)"
            " ON CONFLICT (app_name, sha2) DO UPDATE SET used_at = now()",
            [app_name, used, [contents[sha2] for sha2 in used]],
        )


def _keep_definitions(new: Sequence[Arrival], app_name: str) -> None:
    """What the statements say about activities; of one activity's definitions the last of the batch counts."""
    told: dict[str, dict[str, Any]] = {}
    for one in new:
        for activity in activities_in(one.statement):
            if activity.get("definition"):
                join(told.setdefault(activity["id"], {}), activity["definition"])
    if not told:
        return
    ordered = sorted((key(Role.ACTIVITY, iri), iri, _encode(told[iri]).decode()) for iri in told)
    joined = _joined("a.definition", "excluded.definition")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_activity AS a (app_name, key, iri, definition, updated_at)"  # noqa: S608 - constants
            " SELECT %s, u.key, u.iri, u.definition, now()"
            " FROM unnest(%s::uuid[], %s::text[], %s::text[]::jsonb[]) AS u (key, iri, definition)"
            # A conflict locks the row, changed or not: a class at one item would write one after the other.
            f" WHERE (SELECT k.definition = {_joined('k.definition', 'u.definition')} FROM xapi_activity k"
            " WHERE k.app_name = %s AND k.key = u.key) IS NOT TRUE"
            " ON CONFLICT (app_name, key) DO UPDATE"
            f" SET definition = {joined}, updated_at = now() WHERE a.definition <> {joined}"
            # One that was told something new again and again would end larger than any answer.
            " AND octet_length(a.definition::text) + octet_length(excluded.definition::text) <= %s",
            [app_name, *(list(column) for column in zip(*ordered, strict=True)), app_name, PAGE_BYTES],
        )


def _joined(known: str, newer: str) -> str:
    """`activities.join` in SQL, of two columns."""
    deeper = " || ".join(
        f"CASE WHEN {known} ? '{name}' AND {newer} ? '{name}' THEN jsonb_build_object('{name}',"
        f" ({known} -> '{name}') || ({newer} -> '{name}')) ELSE '{{}}' END"
        for name in ("name", "description", "extensions")
    )
    return f"({known} || {newer} || {deeper})"


# ---------------------------------------------------------------- what is kept no longer


def delete_older_than(moment: dt.datetime, *, most: int = 10_000) -> int:
    """Take out statements, attachments and documents that were last touched before `moment`; how many.

    At most so many of each. An activity goes with the last statement that names it, an attachment with the last that
    brought it; these are not counted.
    """
    return (
        _delete_statements("stored < %s", moment, most)
        + _delete_old("xapi_attachment", "used_at", moment, most)  # what erasures of earlier versions left
        + _delete_old("xapi_document", "updated_at", moment, most)
    )


def _delete_old(table: str, column: str, moment: dt.datetime, most: int) -> int:
    with connection.cursor() as cursor:
        cursor.execute(
            f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE {column} < %s"  # noqa: S608 - constants
            # Asked again of the row itself: one that was being written is waited for, and is not old any more.
            f" ORDER BY {column} LIMIT %s) AND {column} < %s",
            [moment, most, moment],
        )
        return cursor.rowcount


def delete_student(student_id: str) -> int:
    """Take out every statement and document of a learner, by the pseudonym; how many.

    Activities that nobody else has named go with them, and attachments that nobody else has brought.
    """
    deleted = 0
    while some := _delete_statements("student_id = %s AND student_id <> ''", student_id, ERASED_AT_ONCE):
        deleted += some
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM xapi_document WHERE student_id = %s", [student_id])
        return deleted + cursor.rowcount


def attachments_of_student(student_id: str) -> list[int]:
    """The rows of those that a learner's statements have brought, oldest first."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT id FROM xapi_attachment WHERE (app_name, sha2) IN ("
            " SELECT app_name, unnest(attachments) FROM xapi_statement WHERE student_id = %s AND student_id <> '')"
            " ORDER BY id",
            [student_id],
        )
        return [row_id for (row_id,) in cursor.fetchall()]


def _delete_statements(condition: str, value: object, most: int) -> int:
    """The oldest that meet the condition, with the activities that they alone name and the attachments they alone brought; how many.

    A transaction has those of one app, and about a page's bytes of them: a body may hold thousands of ids.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT app_name, array_agg(id) FROM ("  # noqa: S608 - constants
            " SELECT app_name, id, div(sum(size_bytes) OVER (PARTITION BY app_name ORDER BY id), %s) AS part FROM ("
            f" SELECT app_name, id, size_bytes FROM xapi_statement WHERE {condition} ORDER BY stored LIMIT %s"
            ") oldest) parted GROUP BY app_name, part",
            [PAGE_BYTES, value, most],
        )
        parts = cursor.fetchall()
    for app_name, ids in parts:
        with transaction.atomic(), connection.cursor() as cursor:
            # One at a time: of two that take an activity's last statements, each would still see the other's.
            cursor.execute("SELECT pg_advisory_xact_lock(%s)", [LOCK])
            cursor.execute(
                "SELECT DISTINCT jsonb_path_query(body, %s::jsonpath) #>> '{}' FROM xapi_statement WHERE id = ANY(%s)",
                [_IDS, ids],
            )
            # Asked twice, since what many statements name takes long to look up, and writers need not wait for that.
            iris = _named_only_by(ids, [iri for (iri,) in cursor.fetchall()], app_name)
            # A writer relies on a definition that it finds, and its statement is unseen until it commits.
            # It also changes the statements that point to its own, in another order than they are deleted.
            _begin(app_name, is_alone=True)
            if iris:
                cursor.execute(
                    "DELETE FROM xapi_activity WHERE app_name = %s AND key = ANY(%s)",
                    [app_name, [key(Role.ACTIVITY, iri) for iri in _named_only_by(ids, iris, app_name)]],
                )
            _keep_voided(ids, app_name)
            cursor.execute("DELETE FROM xapi_statement WHERE id = ANY(%s) RETURNING attachments", [ids])
            if digests := {sha2 for (brought,) in cursor.fetchall() for sha2 in brought}:
                _delete_attachments(digests, app_name)
    return sum(len(ids) for _, ids in parts)


def _keep_voided(ids: Sequence[int], app_name: str) -> None:
    """What these statements void stays so without them. The caller holds the app's lock alone."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT target_id FROM xapi_statement WHERE id = ANY(%s) AND is_voiding", [ids])
        if targets := [target for (target,) in cursor.fetchall()]:
            cursor.execute(
                "UPDATE xapi_statement SET stays_voided = true"
                " WHERE app_name = %s AND statement_id = ANY(%s) AND NOT is_voiding",
                [app_name, targets],
            )


def _delete_attachments(digests: set[str], app_name: str) -> None:
    """Those of them that no statement of the app has brought. The caller holds the app's lock alone."""
    with connection.cursor() as cursor:
        cursor.execute(
            "DELETE FROM xapi_attachment a WHERE app_name = %s AND sha2 = ANY(%s) AND NOT EXISTS ("
            # Materialized, or PostgreSQL would count on an early find and read the table.
            " WITH found AS MATERIALIZED (SELECT app_name FROM xapi_statement"
            " WHERE attachments <> '{}' AND attachments @> ARRAY[a.sha2])"
            " SELECT FROM found WHERE found.app_name = a.app_name)",
            [app_name, list(digests)],
        )


def _named_only_by(ids: Sequence[int], iris: Sequence[str], app_name: str) -> list[str]:
    """Of these activities, those that no statement of the app names but the given ones."""
    own_keys, naming_keys = ([key(role, iri) for iri in iris] for role in (Role.ACTIVITY, Role.ANY_ACTIVITY))
    with connection.cursor() as cursor:
        cursor.execute(
            # The index gathers all that have a key before it gives one: for a course, most of the store.
            "WITH near AS MATERIALIZED (SELECT id, app_name, body, keys[:%s] FROM xapi_statement"
            " WHERE id > %s ORDER BY id LIMIT %s)"
            " SELECT a.iri FROM xapi_activity a, unnest(%s::uuid[], %s::uuid[]) AS u (key, naming_key)"
            " WHERE a.app_name = %s AND a.key = u.key AND NOT EXISTS ("
            # Materialized, or PostgreSQL would count on an early find and read the table for one that nobody names.
            " WITH found AS MATERIALIZED (SELECT id, app_name, body FROM near WHERE keys @> ARRAY[u.naming_key]"
            " UNION ALL SELECT id, app_name, body FROM xapi_statement WHERE keys @> ARRAY[u.naming_key])"
            " SELECT FROM found WHERE found.app_name = a.app_name AND found.id <> ALL(%s)"
            # The key alone does not tell: a statement has those of its target as well.
            " AND jsonb_path_query_array(body, %s::jsonpath) ? a.iri)",
            [NEIGHBOUR_KEYS, max(ids), NEIGHBOURS, own_keys, naming_keys, app_name, ids, _IDS],
        )
        return [iri for (iri,) in cursor.fetchall()]
