"""Raised hands: the help requests that have no card yet. Their classrooms are served first."""

import datetime as dt
import uuid

from django.db import connection

from gaia_site.database.plans import prefer_index_scans
from usability.ingest.rows import least_id
from usability.models import HELP_RUNS_OUT
from usability.policies import to_ms
from usability.querysets import moment_of
from usability.worker.ownership import CLOCK_AHEAD

# Comparing rows, and not testing the classroom for equality, leaves `help_request_without_card` as the only index
# in this order. PostgreSQL might otherwise walk the primary key through all that an app in a loop has sent.
_LATEST = """
SELECT room, latest.id FROM unnest(%(rooms)s::uuid[]) AS room, LATERAL (
    SELECT id FROM usability_helprequest
    WHERE (classroom_id, id) >= (room, %(first)s) AND (classroom_id, id) < (room, %(last)s)
        AND alert_id IS NULL AND done_at IS NULL
    ORDER BY classroom_id DESC, id DESC LIMIT 1
) AS latest
"""


def raised_hands(classroom_ids: list[uuid.UUID], now: dt.datetime) -> dict[uuid.UUID, int]:
    """Return the receipt time in Unix ms of the latest such request, for each of these classrooms that has one.

    Reads at most one row per classroom. Raises django.db.Error.
    """
    period = {"first": least_id(now - HELP_RUNS_OUT), "last": least_id(now + CLOCK_AHEAD)}
    with prefer_index_scans(), connection.cursor() as cursor:
        cursor.execute(_LATEST, {"rooms": classroom_ids, **period})
        return {classroom_id: to_ms(moment_of(request_id)) for classroom_id, request_id in cursor}
