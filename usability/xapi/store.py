"""Writing and deleting statements. A batch is stored atomically, in a constant number of queries.

Every writer holds its app's advisory lock, normally in shared mode. A writer whose batch references another
statement holds it exclusively, so that a reference and its target see each other even if they arrive at the
same time.

`stored` is read from the database clock while the lock is held. Every statement stored before the oldest
current writer began is therefore visible, and that time is `consistent_through`.

Lookups by statement id give the app as `(SELECT %s)`, which hides it from the planner. For an app that is newer
than the statistics, it would expect no rows, and scan all of the app's statements in `statement_by_time`.
"""

import datetime as dt
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import msgspec
from django.db import connection, transaction

from gaia_site.api.bodies import LIMIT_BYTES, stored_bytes, too_large
from gaia_site.database.retention import delete_oldest
from usability.ingest.adapters.ids import erasure_id_of
from usability.xapi import fingerprint, values
from usability.xapi.activities import merge_definition
from usability.xapi.actors import pseudonym_of
from usability.xapi.models import XapiStatement
from usability.xapi.query import PAGE_BYTES
from usability.xapi.references import Role, activities_in, key, keys_of
from usability.xapi.shapes import normalise
from usability.xapi.statement import VOIDED, attachments_of
from usability.xapi.versions import Version

BATCH_LIMIT = 500
"""The maximum number of statements in one request."""

# The first key of the advisory locks: "xapi" in ASCII. The second key is a hash of the app's name.
LOCK = 0x78617069
CHAIN_LIMIT = 20
KEYS_LIMIT = 50_000
"""The maximum number of search keys (agents, activities, verbs) per request. Each is an index entry."""
PROPAGATED_KEYS_LIMIT = 100
"""A statement with more search keys than this does not pass them on to statements that reference it.

Otherwise a small request could have thousands of keys copied to each of its 500 references.
"""
ERASED_AT_ONCE = 500
"""The most statements that an erasure deletes per transaction, while the app's writers may be waiting."""
NEIGHBOURS = 50
"""How many statements after the deleted ones are checked for an activity before the index is used."""
NEIGHBOUR_KEYS = 30
"""How many keys of each such statement are checked, since a statement can have thousands."""

# A JSON path to every id in a statement's body, which includes the ids of all its activities.
_IDS = 'strict $.**.id ? (@.type() == "string")'

_encode = msgspec.json.Encoder().encode
# The version given to a statement that has none: the first release of the request's major version.
_DEFAULT_VERSION = {Version.V1: "1.0.0", Version.V2: "2.0.0"}


class Conflict(Exception):
    """The id of the statement at `index` already belongs to a different statement."""

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


@dataclass(slots=True)
class Arrival:
    """A validated statement that is ready to be stored. `given` is the client's timestamp, if any."""

    statement: dict[str, Any]
    id: uuid.UUID
    digest: bytes
    given: dt.datetime | None
    attachments: list[str] = field(default_factory=list)

    @property
    def target(self) -> uuid.UUID | None:
        """The id of the statement that this one references, or None."""
        found = self.statement["object"]
        return uuid.UUID(found["id"]) if found.get("objectType") == "StatementRef" else None

    @property
    def is_voiding(self) -> bool:
        """Whether this statement voids its target."""
        return self.statement["verb"]["id"] == VOIDED


def make_arrival(statement: dict[str, Any], new_id: uuid.UUID) -> Arrival:
    """Wrap a validated statement as an `Arrival`, using `new_id` if it has no id."""
    given = statement.get("timestamp")
    return Arrival(
        statement=statement,
        id=uuid.UUID(statement["id"]) if "id" in statement else new_id,
        digest=fingerprint.digest(statement),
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
    """Store the statements that are new, and return them in their original order.

    `contents` holds the attachments by digest. If `is_defining`, the statements' activity definitions are
    merged into the stored ones. A statement that is already stored is skipped, or raises `Conflict` if it
    differs. Must be called in a transaction, which that exception rolls back.
    """
    assert connection.in_atomic_block
    begin = _lock_app(app_name, is_exclusive=any(arrival.target for arrival in arrivals))
    # Check for conflicts before writing: keys stay in the GIN index for good, even if the insert is rolled
    # back.
    known = _check_stored_ids(
        arrivals, {arrival.id for arrival in arrivals if "id" in arrival.statement}, app_name
    )
    unknown = [arrival for arrival in arrivals if arrival.id not in known]
    for place, arrival in enumerate(unknown):
        _add_store_properties(arrival, begin + dt.timedelta(microseconds=place), authority, version)
    new_ids = _insert(unknown, contents, app_name, begin)
    # Also check the ids that a concurrent writer inserted first.
    _check_stored_ids(arrivals, {arrival.id for arrival in unknown} - new_ids, app_name)
    new = [arrival for arrival in unknown if arrival.id in new_ids]
    if new:
        _propagate_keys(new, app_name)
        _store_attachments(new, contents, app_name)
        if is_defining:
            _store_definitions(new, app_name)
    return new


def _lock_app(app_name: str, *, is_exclusive: bool) -> dt.datetime:
    """Take the app's lock, exclusively if `is_exclusive`, and return the database time after acquiring it.

    That time is the `stored` of the batch's first statement.
    """
    lock = "pg_advisory_xact_lock" if is_exclusive else "pg_advisory_xact_lock_shared"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT clock_timestamp() FROM {lock}(%s, %s)", [LOCK, _lock_of(app_name)])  # noqa: S608 - constants
        return cursor.fetchone()[0]


def _lock_of(app_name: str) -> int:
    return crc32(app_name.encode()) - 2**31


def consistent_through(app_name: str) -> dt.datetime:
    """Return the time before which all of the app's stored statements are visible.

    This is when the oldest write in progress began, or now if there is none.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            # Use the start of this query as "now", because it may miss a writer that begins while it runs.
            "SELECT least(statement_timestamp(), min(a.xact_start)) FROM pg_locks l JOIN pg_stat_activity a USING (pid)"
            " WHERE l.locktype = 'advisory' AND l.classid = %s AND l.objid = %s AND l.objsubid = 2"
            " AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            [LOCK, _lock_of(app_name) % 2**32],
        )
        return cursor.fetchone()[0]


def _add_store_properties(
    arrival: Arrival, stored: dt.datetime, authority: dict[str, Any], version: Version
) -> None:
    """Add the properties that the store sets: id, stored, timestamp, authority and version."""
    whole = normalise(arrival.statement)
    whole["id"] = str(arrival.id)
    whole["stored"] = values.moment_text(stored)
    whole["timestamp"] = values.moment_text(arrival.given or stored)
    whole["authority"] = authority
    whole.setdefault("version", _DEFAULT_VERSION[version])
    arrival.statement = whole


def _insert(
    arrivals: Sequence[Arrival], contents: Mapping[str, bytes], app_name: str, begin: dt.datetime
) -> set[uuid.UUID]:
    """Insert the statements and return the ids that were new. Inserting in id order avoids deadlocks."""
    ordered = sorted(enumerate(arrivals), key=lambda pair: pair[1].id)
    rows = [_row(one, begin + dt.timedelta(microseconds=place), contents) for place, one in ordered]
    if sum(len(row.keys) for row in rows) > KEYS_LIMIT:
        raise too_large("The number of agents, activities and verbs in these statements", f"{KEYS_LIMIT:,}")
    # Send one JSON document instead of an array per column, since psycopg quotes each array element in
    # Python.
    document = _encode(rows)
    if stored_bytes(document) - len(document) > LIMIT_BYTES:
        raise too_large("The extra space needed to write out the statements' numbers in full")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_statement (app_name, statement_id, stored, student_id, verb, body, digest,"
            " timestamp_given, keys, target_id, is_voiding, attachments, size_bytes)"
            " SELECT %s, u.statement_id, u.stored, u.student_id, u.verb, u.body, decode(u.digest, 'hex'),"
            " u.timestamp_given, u.keys, u.target_id, u.is_voiding, u.attachments,"
            # Measure the body as it will be returned: 1e308 comes back with all its digits.
            " octet_length(u.body::text) + u.attached_bytes"
            " FROM json_to_recordset(%s::json) AS u (statement_id uuid, stored timestamptz, student_id text, verb text,"
            " body jsonb, digest text, timestamp_given timestamptz, keys uuid[], target_id uuid, is_voiding boolean,"
            " attachments varchar[], attached_bytes bigint)"
            " ON CONFLICT (app_name, statement_id) DO NOTHING RETURNING statement_id",
            [app_name, document.decode()],
        )
        return {row[0] for row in cursor.fetchall()}


class _Row(msgspec.Struct):
    """A statement's row, as the INSERT reads it from JSON."""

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


def _row(arrival: Arrival, stored: dt.datetime, contents: Mapping[str, bytes]) -> _Row:
    pseudonym = pseudonym_of(arrival.statement["actor"])
    # Only attachments sent with the statement are returned with it. Content that others uploaded under the
    # digest of a `fileUrl` attachment would not be counted in its size.
    digests_sent = [sha2 for sha2 in arrival.attachments if sha2 in contents]
    return _Row(
        statement_id=arrival.id,
        stored=stored,
        student_id=erasure_id_of(pseudonym),
        verb=arrival.statement["verb"]["id"],
        body=msgspec.Raw(_encode(arrival.statement)),
        digest=arrival.digest.hex(),
        timestamp_given=arrival.given,
        keys=keys_of(arrival.statement),
        target_id=arrival.target,
        is_voiding=arrival.is_voiding,
        attachments=digests_sent,
        attached_bytes=sum(len(contents[sha2]) for sha2 in digests_sent),
    )


def _check_stored_ids(arrivals: Sequence[Arrival], ids: set[uuid.UUID], app_name: str) -> set[uuid.UUID]:
    """Return those of `ids` that are already stored. Raises `Conflict` if one differs from its arrival."""
    if not ids:
        return set()
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT statement_id, digest, timestamp_given FROM xapi_statement"
            " WHERE app_name = (SELECT %s) AND statement_id = ANY(%s)",
            [app_name, list(ids)],
        )
        rows = cursor.fetchall()
    arrived = {arrival.id: (place, arrival) for place, arrival in enumerate(arrivals)}
    for statement_id, digest, given in rows:
        place, arrival = arrived[statement_id]
        is_other_time = arrival.given is not None and given is not None and arrival.given != given
        if is_other_time or (bytes(digest) != arrival.digest and not _matches_stored_body(arrival, app_name)):
            raise Conflict(place)
    return {row[0] for row in rows}


def _matches_stored_body(arrival: Arrival, app_name: str) -> bool:
    """Compare `arrival` with the body stored under its id, whose digest may be of an older canonical form."""
    stored = XapiStatement.objects.filter(app_name=app_name, statement_id=arrival.id)
    return any(fingerprint.digest(body) == arrival.digest for body in stored.values_list("body", flat=True))


def _propagate_keys(new: Sequence[Arrival], app_name: str) -> None:
    """Copy search keys from referenced statements to those that reference them, along chains of references.

    This lets filters match a statement through its target. It covers both new references and stored
    references whose target has only now arrived.
    """
    ids = [one.id for one in new]
    with connection.cursor() as cursor:
        if not any(one.target for one in new):
            cursor.execute(
                "SELECT EXISTS (SELECT FROM xapi_statement WHERE app_name = (SELECT %s) AND target_id = ANY(%s))",
                [app_name, ids],
            )
            if not cursor.fetchone()[0]:
                return
        cursor.execute(
            "WITH RECURSIVE pointing AS ("
            " SELECT s.id, s.statement_id, t.keys, 1 AS depth FROM xapi_statement s JOIN xapi_statement t"
            " ON t.app_name = s.app_name AND t.statement_id = s.target_id"
            " WHERE s.app_name = (SELECT %s) AND (s.statement_id = ANY(%s) OR s.target_id = ANY(%s))"
            " AND cardinality(t.keys) <= %s"
            " UNION SELECT s.id, s.statement_id, p.keys, p.depth + 1 FROM pointing p JOIN xapi_statement s"
            " ON s.app_name = (SELECT %s) AND s.target_id = p.statement_id WHERE p.depth < %s),"
            " gathered AS (SELECT p.id, array_agg(k) AS keys FROM pointing p, unnest(p.keys) k GROUP BY p.id)"
            " UPDATE xapi_statement s SET keys = ARRAY(SELECT DISTINCT unnest(s.keys || g.keys))"
            " FROM gathered g WHERE s.id = g.id",
            [app_name, ids, ids, PROPAGATED_KEYS_LIMIT, app_name, CHAIN_LIMIT],
        )


def _store_attachments(new: Sequence[Arrival], contents: Mapping[str, bytes], app_name: str) -> None:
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


def _store_definitions(new: Sequence[Arrival], app_name: str) -> None:
    """Merge the statements' activity definitions into the stored ones. Later statements take precedence."""
    definitions: dict[str, dict[str, Any]] = {}
    for arrival in new:
        for activity in activities_in(arrival.statement):
            if activity.get("definition"):
                merge_definition(definitions.setdefault(activity["id"], {}), activity["definition"])
    if not definitions:
        return
    ordered = sorted(
        (key(Role.ACTIVITY, iri), iri, _encode(definitions[iri]).decode()) for iri in definitions
    )
    joined = _merge_definition_sql("a.definition", "excluded.definition")
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO xapi_activity AS a (app_name, key, iri, definition, updated_at)"  # noqa: S608 - constants
            " SELECT %s, u.key, u.iri, u.definition, now()"
            " FROM unnest(%s::uuid[], %s::text[], %s::text[]::jsonb[]) AS u (key, iri, definition)"
            # Skip unchanged definitions. ON CONFLICT locks the row even if it changes nothing, which would
            # serialise all students working on one item.
            f" WHERE (SELECT k.definition = {_merge_definition_sql('k.definition', 'u.definition')} FROM xapi_activity k"
            " WHERE k.app_name = %s AND k.key = u.key) IS NOT TRUE"
            " ON CONFLICT (app_name, key) DO UPDATE"
            f" SET definition = {joined}, updated_at = now() WHERE a.definition <> {joined}"
            # Cap the size, or a definition that keeps being extended would outgrow any response.
            " AND octet_length(a.definition::text) + octet_length(excluded.definition::text) <= %s",
            [app_name, *(list(column) for column in zip(*ordered, strict=True)), app_name, PAGE_BYTES],
        )


def _merge_definition_sql(known: str, newer: str) -> str:
    """Return the SQL equivalent of `activities.merge_definition` for two jsonb columns."""
    deeper = " || ".join(
        f"CASE WHEN {known} ? '{name}' AND {newer} ? '{name}' THEN jsonb_build_object('{name}',"
        f" ({known} -> '{name}') || ({newer} -> '{name}')) ELSE '{{}}' END"
        for name in ("name", "description", "extensions")
    )
    return f"({known} || {newer} || {deeper})"


# ---------------------------------------------------------------- retention and erasure


def delete_older_than(moment: dt.datetime, *, most: int = 10_000) -> int:
    """Delete up to `most` each of the statements, attachments and documents last touched before `moment`.

    Return the number deleted. An activity or attachment is also deleted along with the last statement that
    uses it, and is not counted then.
    """
    return (
        _delete_statements("stored < %s", moment, most)
        # Attachments normally go with their last statement. This catches any that were left behind.
        + delete_oldest("xapi_attachment", by="used_at", before=moment, limit=most)
        + delete_oldest("xapi_document", by="updated_at", before=moment, limit=most)
    )


def delete_student(student_id: str) -> int:
    """Delete all of a student's statements and documents, and return how many there were.

    Activities and attachments that no other statement uses are deleted with them.
    """
    deleted = 0
    while count := _delete_statements("student_id = %s AND student_id <> ''", student_id, ERASED_AT_ONCE):
        deleted += count
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM xapi_document WHERE student_id = %s", [student_id])
        return deleted + cursor.rowcount


def attachments_of_student(student_id: str) -> list[int]:
    """Return the row ids of the attachments sent with a student's statements, oldest first."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT id FROM xapi_attachment WHERE (app_name, sha2) IN ("
            " SELECT app_name, unnest(attachments) FROM xapi_statement WHERE student_id = %s AND student_id <> '')"
            " ORDER BY id",
            [student_id],
        )
        return [row_id for (row_id,) in cursor.fetchall()]


def _delete_statements(condition: str, value: object, most: int) -> int:
    """Delete up to `most` of the oldest statements that meet `condition`, and return how many.

    Activities and attachments that only these statements use are deleted with them. Each transaction handles
    one app and about `PAGE_BYTES` of statements, because a single body can contain thousands of ids.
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
            # Run one deletion at a time. If two deleted an activity's last statements concurrently, each
            # would still see the other's and keep the activity.
            cursor.execute("SELECT pg_advisory_xact_lock(%s)", [LOCK])
            cursor.execute(
                "SELECT DISTINCT jsonb_path_query(body, %s::jsonpath) #>> '{}' FROM xapi_statement WHERE id = ANY(%s)",
                [_IDS, ids],
            )
            # Find the candidates before blocking writers, because widely used activities are slow to look up.
            # They are checked again below.
            iris = _named_only_by(ids, [iri for (iri,) in cursor.fetchall()], app_name)
            # Block the app's writers. A writer relies on a definition that it has found, while its own
            # statement is invisible until it commits. It also updates referencing statements in a different
            # order than this deletes them, which could deadlock.
            _lock_app(app_name, is_exclusive=True)
            if iris:
                cursor.execute(
                    "DELETE FROM xapi_activity WHERE app_name = %s AND key = ANY(%s)",
                    [app_name, [key(Role.ACTIVITY, iri) for iri in _named_only_by(ids, iris, app_name)]],
                )
            _keep_voided(ids, app_name)
            cursor.execute("DELETE FROM xapi_statement WHERE id = ANY(%s) RETURNING attachments", [ids])
            if digests := {sha2 for (digests_sent,) in cursor.fetchall() for sha2 in digests_sent}:
                _delete_attachments(digests, app_name)
    return sum(len(ids) for _, ids in parts)


def _keep_voided(ids: Sequence[int], app_name: str) -> None:
    """Flag the targets of the voiding statements among `ids`, so that they stay voided after the deletion.

    The caller must hold the app's lock exclusively.
    """
    with connection.cursor() as cursor:
        cursor.execute("SELECT target_id FROM xapi_statement WHERE id = ANY(%s) AND is_voiding", [ids])
        if targets := [target for (target,) in cursor.fetchall()]:
            cursor.execute(
                "UPDATE xapi_statement SET stays_voided = true"
                " WHERE app_name = (SELECT %s) AND statement_id = ANY(%s) AND NOT is_voiding",
                [app_name, targets],
            )


def _delete_attachments(digests: set[str], app_name: str) -> None:
    """Delete the attachments among `digests` that no statement of the app uses any more.

    The caller must hold the app's lock exclusively.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "DELETE FROM xapi_attachment a WHERE app_name = %s AND sha2 = ANY(%s) AND NOT EXISTS ("
            # Without MATERIALIZED, PostgreSQL would expect an early match and scan the table.
            " WITH found AS MATERIALIZED (SELECT app_name FROM xapi_statement"
            " WHERE attachments <> '{}' AND attachments @> ARRAY[a.sha2])"
            " SELECT FROM found WHERE found.app_name = a.app_name)",
            [app_name, list(digests)],
        )


def _named_only_by(ids: Sequence[int], iris: Sequence[str], app_name: str) -> list[str]:
    """Return the activities among `iris` that no statement of the app names, apart from those in `ids`."""
    own_keys, naming_keys = ([key(role, iri) for iri in iris] for role in (Role.ACTIVITY, Role.ANY_ACTIVITY))
    with connection.cursor() as cursor:
        cursor.execute(
            # Try the next few statements first. The GIN index collects all matches before it returns one, and
            # for a course that is most of the store.
            "WITH near AS MATERIALIZED (SELECT id, app_name, body, keys[:%s] FROM xapi_statement"
            " WHERE id > %s ORDER BY id LIMIT %s)"
            " SELECT a.iri FROM xapi_activity a, unnest(%s::uuid[], %s::uuid[]) AS u (key, naming_key)"
            " WHERE a.app_name = %s AND a.key = u.key AND NOT EXISTS ("
            # Without MATERIALIZED, PostgreSQL would expect an early match and scan the whole table for an
            # unused activity.
            " WITH found AS MATERIALIZED (SELECT id, app_name, body FROM near WHERE keys @> ARRAY[u.naming_key]"
            " UNION ALL SELECT id, app_name, body FROM xapi_statement WHERE keys @> ARRAY[u.naming_key])"
            " SELECT FROM found WHERE found.app_name = a.app_name AND found.id <> ALL(%s)"
            # Check the body too, because a statement also carries the keys of its target.
            " AND jsonb_path_query_array(body, %s::jsonpath) ? a.iri)",
            [NEIGHBOUR_KEYS, max(ids), NEIGHBOURS, own_keys, naming_keys, app_name, ids, _IDS],
        )
        return [iri for (iri,) in cursor.fetchall()]
