"""The statements of one group commit: batch ids, metrics, help requests and health counts.

Batch ids are inserted in the same transaction as their rows, so a batch with an id is stored exactly once.
"""

from collections import Counter

import msgspec
import psycopg
from psycopg.pq import TransactionStatus

from gaia_site.database.watched import AsyncWatchedConnection
from usability.ingest import exchange
from usability.ingest.batch import Batch, BatchKey, Mismatch
from usability.ingest.copy import COPY_STATEMENT, copy_data
from usability.ingest.health import ADD_COUNTS, CountKey, columns_of


async def write_group(
    connection: AsyncWatchedConnection, group: list[Batch], counts: Counter[CountKey], timeout_s: float
) -> list[Batch]:
    """Store `group` and `counts`, and return the batches that were not duplicates.

    The server aborts an explicit transaction in which a statement, or the pause after one, exceeds `timeout_s`.
    """
    if counts or any(batch.batch_key or batch.encoded.help_calls for batch in group):
        return await _transact(connection, group, counts, timeout_s)
    # A single COPY is atomic without an explicit transaction.
    await _copy(connection, group, COPY_STATEMENT)
    return group


async def _transact(
    connection: AsyncWatchedConnection, group: list[Batch], counts: Counter[CountKey], timeout_s: float
) -> list[Batch]:
    """Store `group` and `counts` in one transaction, and return the batches that were not duplicates."""
    has_more = bool(counts) or any(batch.encoded.help_calls for batch in group)
    try:
        stored = await _begin(connection, group, timeout_s)
        await _copy(connection, stored, COPY_STATEMENT if has_more else f"{COPY_STATEMENT}; COMMIT")
        if connection.info.transaction_status != TransactionStatus.IDLE:
            # Use one round trip: each costs an iteration of the event loop and delays any help request.
            async with connection.pipeline():
                await _insert_help_calls(connection, stored)
                await _add_counts(connection, counts)
                await connection.execute("COMMIT")
    except psycopg.Error, UnicodeError:
        await connection.rollback()
        raise
    return stored


async def _begin(connection: AsyncWatchedConnection, group: list[Batch], timeout_s: float) -> list[Batch]:
    """Begin a transaction, insert the batch ids and return the batches that are not duplicates.

    A batch whose id was used before with a different body fails with `Mismatch`.
    """
    named = {batch.batch_key: batch for batch in group if batch.batch_key}
    # Every writer inserts in sorted order, or two of them could deadlock.
    keys = sorted(named)
    # One JSON parameter, with bytes in Base64, costs the event loop far less than psycopg's arrays.
    rows = [(*key, named[key].fingerprint, named[key].first_help_id, named[key].rejections) for key in keys]
    async with connection.pipeline():
        await connection.execute("BEGIN")
        # Our own timeout cannot recall a COMMIT that is held up in the network. If that took effect after
        # detection had stopped looking for its rows, the client's retry would count as a duplicate, and a
        # help request would reach nobody. Local settings also hold behind a pooler.
        await connection.execute(
            "SELECT set_config('statement_timeout', %(limit)s, true),"
            " set_config('idle_in_transaction_session_timeout', %(limit)s, true)",
            {"limit": f"{timeout_s}s"},
        )
        inserted = await connection.execute(
            "INSERT INTO usability_ingestbatch (scope, batch_id, fingerprint, first_help_id, rejections)"
            " SELECT one->>0, one->>1, decode(one->>2, 'base64'), (one->>3)::uuid, decode(one->>4, 'base64')"
            " FROM jsonb_array_elements(%s::jsonb) AS one"
            " ON CONFLICT (scope, batch_id) DO NOTHING RETURNING scope, batch_id",
            [msgspec.json.encode(rows).decode()],
        )
    new = set(await inserted.fetchall())
    if len(new) < len(keys):
        await _check_fingerprints(connection, {key: named[key] for key in keys if key not in new})
    return [batch for batch in group if batch.batch_key is None or batch.batch_key in new]


async def _check_fingerprints(connection: AsyncWatchedConnection, known: dict[BatchKey, Batch]) -> None:
    rows = await connection.execute(
        "SELECT scope, batch_id, fingerprint FROM usability_ingestbatch"
        " JOIN unnest(%s::text[], %s::text[]) AS wanted (s, b) ON scope = s AND batch_id = b",
        [[scope for scope, _ in known], [key for _, key in known]],
    )
    first = {(scope, key): bytes(fingerprint) for scope, key, fingerprint in await rows.fetchall()}
    for batch_key, batch in known.items():
        batch.stored_fingerprint = first.get(batch_key)
        if batch.stored_fingerprint not in (None, batch.fingerprint):
            batch.fail(Mismatch("the batch id was used with another body"))


async def _copy(connection: AsyncWatchedConnection, group: list[Batch], statements: str) -> None:
    if any(batch.rows for batch in group):
        await exchange.copy(connection, statements, copy_data([batch.encoded for batch in group]))


async def _insert_help_calls(connection: AsyncWatchedConnection, group: list[Batch]) -> None:
    calls = [call for batch in group for call in batch.encoded.help_calls]
    if not calls:
        return
    # The roster is cached, so a student's row may have been deleted since the lookup. Existing rows are
    # filtered out before the insert: ON CONFLICT would wait for an import that is updating the row, and
    # block the whole group. The lock is that of `Student.objects.hold`.
    await connection.execute(
        "INSERT INTO usability_student (id, student_id, display_name, first_seen_app, updated_at)"
        " SELECT c.id, c.student, '', c.app, now() FROM unnest(%s::uuid[], %s::text[], %s::text[])"
        "   AS c (id, student, app)"
        " WHERE NOT EXISTS (SELECT FROM usability_student s WHERE s.student_id = c.student FOR KEY SHARE)"
        " ORDER BY c.student ON CONFLICT (student_id) DO NOTHING",
        [
            [call.id.hex() for call in calls],
            [call.student_id for call in calls],
            [call.app_name for call in calls],
        ],
    )
    # The class may have been deleted too. The lock is that of `Classroom.objects.hold`.
    await connection.execute(
        "INSERT INTO usability_helprequest (id, student_id, app_name, classroom_id, requested_at, done_at)"
        " SELECT c.id, c.student, c.app, r.id, to_timestamp(c.at_us / 1e6), CASE WHEN c.is_back THEN now() END"
        " FROM unnest(%s::uuid[], %s::text[], %s::text[], %s::uuid[], %s::bigint[], %s::bool[])"
        "   AS c (id, student, app, classroom, at_us, is_back)"
        " LEFT JOIN LATERAL (SELECT id FROM usability_classroom WHERE id = c.classroom FOR KEY SHARE) r ON true",
        [
            [call.id.hex() for call in calls],
            [call.student_id for call in calls],
            [call.app_name for call in calls],
            [call.classroom.hex() if call.classroom else None for call in calls],
            [call.at_us for call in calls],
            [call.is_taking_back for call in calls],
        ],
    )


async def _add_counts(connection: AsyncWatchedConnection, counts: Counter[CountKey]) -> None:
    if counts:
        await connection.execute(ADD_COUNTS, columns_of(counts))
