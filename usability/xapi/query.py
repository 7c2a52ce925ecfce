"""Reading from the store: single statements, filtered pages, attachments and activity definitions.

A statement is voided if another statement voids it and it is not a voiding statement itself (xAPI 1.0.3, part
three, section 2.1.3, and part two, section 2.3.2). This is evaluated on read, so the two may arrive in either
order without an update. Only when the voiding statement is deleted is its target flagged, with
`stays_voided`.
"""

import datetime as dt
import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
from django.db import connection

from gaia_site.database.plans import without_prepared_statements
from usability.xapi.references import Role, key

PAGE_MAX = 500
PAGE_BYTES = 8 * 1024 * 1024
"""The size limit for a page's statements and attachments. A single statement may exceed it."""

encode = msgspec.json.Encoder().encode

# A scalar subquery does one index lookup. With EXISTS, PostgreSQL would hash all voiding statements.
_VOIDED = (
    "(s.stays_voided OR NOT s.is_voiding AND (SELECT true FROM xapi_statement v WHERE v.app_name = s.app_name"
    " AND v.target_id = s.statement_id AND v.is_voiding LIMIT 1) IS NOT NULL)"
)


@dataclass(frozen=True, slots=True)
class StoredStatement:
    """A stored statement: its position `(stored, id)`, its JSON body and its attachments' digests."""

    id: int
    stored: dt.datetime
    body: bytes
    attachments: tuple[str, ...]

    def decoded(self) -> dict[str, Any]:
        """Decode the statement's body."""
        return msgspec.json.decode(self.body)


@dataclass(frozen=True, slots=True)
class Filter:
    """The filters for a page. `after` is the `(stored, id)` of the previous page's last statement."""

    keys: tuple[uuid.UUID, ...] = ()
    since: dt.datetime | None = None
    until: dt.datetime | None = None
    limit: int = PAGE_MAX
    is_ascending: bool = False
    after: tuple[dt.datetime, int] | None = None


@dataclass(frozen=True, slots=True)
class Page:
    """A page of statements in order, and whether more follow."""

    statements: list[StoredStatement] = field(default_factory=list)
    has_more: bool = False


def find_statement(app_name: str, statement_id: uuid.UUID, *, is_voided: bool) -> StoredStatement | None:
    """Return the statement with this id if its voided status equals `is_voided`, else None."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT s.id, s.stored, s.body::text, s.attachments FROM xapi_statement s"  # noqa: S608 - constants
            # Hide the app from the planner, or it would scan all statements of one that is newer than its statistics.
            f" WHERE s.app_name = (SELECT %s) AND s.statement_id = %s AND {_VOIDED} = %s",
            [app_name, statement_id, is_voided],
        )
        row = cursor.fetchone()
    return None if row is None else _statement_from_row(row)


def page(app_name: str, filters: Filter) -> Page:
    """Return the statements that match all filters, up to `filters.limit` and `PAGE_BYTES`."""
    order, beyond = ("", ">") if filters.is_ascending else (" DESC", "<")
    conditions = ["s.app_name = %s", f"NOT {_VOIDED}"]
    values: list[object] = [app_name]
    for condition, value in (
        ("s.keys @> %s::uuid[]", list(filters.keys) or None),
        ("s.stored > %s", filters.since),
        ("s.stored <= %s", filters.until),
    ):
        if value is not None:
            conditions.append(condition)
            values.append(value)
    if filters.after is not None:
        # With a row comparison on (stored, id), every page would scan the index from `since` or `until`.
        conditions.append(f"s.stored {beyond}= %s AND (s.stored {beyond} %s OR s.id {beyond} %s)")
        values += [filters.after[0], *filters.after]
    # A cached generic plan assumes that every key is rare, and would sort all statements that have it.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(
            "SELECT id, stored, CASE WHEN is_within THEN body::text END, attachments, is_within FROM ("  # noqa: S608 - constants
            " SELECT p.id, p.stored, p.body, p.attachments, p.place,"
            " p.place <= %s AND (p.place = 1 OR sum(p.size_bytes) OVER (ORDER BY p.place) <= %s) AS is_within FROM ("
            " SELECT s.id, s.stored, s.body, s.attachments, s.size_bytes,"
            f" row_number() OVER (ORDER BY s.stored{order}, s.id{order}) AS place FROM ("
            f" SELECT * FROM xapi_statement s WHERE {' AND '.join(conditions)}"
            f" ORDER BY s.stored{order}, s.id{order} LIMIT %s) s) p) q ORDER BY place",
            [filters.limit, PAGE_BYTES, *values, filters.limit + 1],
        )
        rows = cursor.fetchall()
    within = [_statement_from_row(row[:4]) for row in rows if row[4]]
    return Page(within, len(within) < len(rows))


def _statement_from_row(row: Sequence[Any]) -> StoredStatement:
    identity, stored, body, attachments = row
    return StoredStatement(identity, stored, body.encode(), tuple(attachments))


def contents(app_name: str, digests: Collection[str]) -> dict[str, bytes]:
    """Return the content of each stored attachment among `digests`, by digest."""
    if not digests:
        return {}
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sha2, content FROM xapi_attachment WHERE app_name = %s AND sha2 = ANY(%s)",
            [app_name, list(digests)],
        )
        return {sha2: bytes(content) for sha2, content in cursor.fetchall()}


def definitions(app_name: str, iris: Collection[str]) -> dict[str, dict[str, Any]]:
    """Return the stored definitions of these activities by IRI, up to `PAGE_BYTES` in total."""
    if not iris:
        return {}
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT iri, definition FROM ("
            " SELECT iri, definition::text, sum(octet_length(definition::text)) OVER (ORDER BY key) AS total_bytes"
            " FROM xapi_activity WHERE app_name = %s AND key = ANY(%s)) a WHERE total_bytes <= %s",
            [app_name, [key(Role.ACTIVITY, iri) for iri in iris], PAGE_BYTES],
        )
        return {iri: msgspec.json.decode(definition) for iri, definition in cursor.fetchall()}
