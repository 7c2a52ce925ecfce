"""The list of classrooms, which a worker reads every second to find out which rooms to load and which to drop.

The list covers a whole city and hardly ever changes. It is therefore read as one byte string, and only
interpreted if that differs from the previous one.
"""

import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from django.db import connection

from usability.ingest.rows import ids_in
from usability.stream_partition import partition_of_classroom

_IDS = """
SELECT coalesce(string_agg(uuid_send(id), '' ORDER BY id) FILTER (WHERE NOT is_archived), ''),
  coalesce(string_agg(uuid_send(id), '' ORDER BY id) FILTER (WHERE is_archived), '')
FROM usability_classroom
"""


@dataclass(frozen=True, slots=True)
class Classrooms:
    """The ids of the classrooms of some partitions."""

    current: frozenset[uuid.UUID]
    archived: frozenset[uuid.UUID]


def classrooms_in(partitions: Iterable[int]) -> Classrooms:
    """Return the classrooms that these partitions have now. Raises django.db.Error."""
    with connection.cursor() as cursor:
        cursor.execute(_IDS)
        current, archived = cursor.fetchone()
    return _interpret(current, archived, frozenset(partitions))


@lru_cache(maxsize=1)
def _interpret(current: bytes, archived: bytes, partitions: frozenset[int]) -> Classrooms:
    def in_partitions(joined: bytes) -> frozenset[uuid.UUID]:
        ids = (uuid.UUID(bytes=key) for key in ids_in(joined))
        return frozenset(one for one in ids if partition_of_classroom(one) in partitions)

    return Classrooms(in_partitions(current), in_partitions(archived))
