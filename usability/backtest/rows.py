"""Streaming of a classroom's metrics out of PostgreSQL as observations, in order of receipt.

COPY delivers rows as they are found, without buffering the result in this process. Its text format can be
parsed with a plain split, because every string in a metric is an id without whitespace.
"""

import datetime as dt
import uuid
from collections.abc import Generator

import msgspec
from django.db import connection

from usability.detection.observations import Observation, from_metric
from usability.models import Enrollment

CHUNK = 20_000

# The condition on students lets the query use the primary key. It lists everybody who was ever enrolled in
# the classroom.
_WHERE = (
    ' FROM usability_metrics WHERE student_id = ANY(%s) AND "timestamp" >= %s AND "timestamp" < %s'
    " AND classroom_id = %s"
)
# A double holds microseconds since 1970 exactly, so the integer division rounds down just as the worker does.
_SELECT = (
    "COPY (SELECT id, student_id, app_name, metric_type, metric_value,"
    " (date_part('epoch', \"timestamp\") * 1000000)::bigint / 1000, coalesce(session_id, ''), metadata"
    f"{_WHERE} ORDER BY id) TO STDOUT"
)
_decode_json = msgspec.json.Decoder(dict).decode


def _parameters(
    classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> tuple[list[str], dt.datetime, dt.datetime, uuid.UUID]:
    ever_enrolled = Enrollment.objects.filter(classroom=classroom_id).values_list("student_id", flat=True)
    return sorted(set(ever_enrolled)), since, until, classroom_id


def count_of(classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime) -> int:
    """Return the number of the classroom's metrics in the period."""
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT count(*){_WHERE}", _parameters(classroom_id, since, until))
        return cursor.fetchone()[0]


def active_besides(
    roster: frozenset[str], classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> set[str]:
    """Return the students who are not on `roster` but have metrics in the classroom in the period."""
    ever_enrolled, *others = _parameters(classroom_id, since, until)
    not_listed = [one for one in ever_enrolled if one not in roster]
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT DISTINCT student_id{_WHERE}", [not_listed, *others])
        return {student_id for (student_id,) in cursor.fetchall()}


def observations(
    classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> Generator[list[Observation]]:
    """Yield the metrics with timestamps in [`since`, `until`), in chunks of about `CHUNK`.

    A chunk never splits rows with the same receipt time, so chunking does not affect detection. The thread's
    database connection cannot be used for anything else until the generator is exhausted or closed.
    """
    parameters = _parameters(classroom_id, since, until)
    chunk: list[Observation] = []
    # One transaction keeps a pooler from running the COPY on a different connection than the SETs. It is
    # psycopg's rather than Django's, because the generator may be abandoned at any `yield`.
    with connection.cursor() as cursor, connection.connection.transaction():
        # Nothing is read from the socket while a chunk is processed at low priority, and the server would
        # take that for a dead client.
        cursor.execute("SET LOCAL tcp_user_timeout = 0")
        cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        # The COPY lasts as long as the replay, however quickly the server finds the rows.
        cursor.execute("SET LOCAL statement_timeout = 0")
        # Use psycopg's own cursor, because under DEBUG Django's wrapper accepts no parameters for COPY.
        with cursor.cursor.copy(_SELECT, parameters) as copy:
            for block in copy:
                observation = _observation(bytes(block))
                if len(chunk) >= CHUNK and observation.received_ms != chunk[-1].received_ms:
                    yield chunk
                    chunk = []
                chunk.append(observation)
    if chunk:
        yield chunk


def _observation(line: bytes) -> Observation:
    key, student_id, app_name, metric_type, value, at_ms, session_id, metadata = (
        line.decode().rstrip("\n").split("\t")
    )
    return from_metric(
        id=key,
        student_id=student_id,
        app_name=app_name,
        metric_type=metric_type,
        metric_value=float(value),
        at_ms=int(at_ms),
        received_ms=int(key[:8] + key[9:13], 16),  # a UUIDv7 starts with the receipt time
        session_id=session_id,
        metadata=None if metadata == "\\N" else _decode_json(metadata),
    )
