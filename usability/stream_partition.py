"""The mapping of metrics to stream partitions. Pure.

The number of partitions is a property of the data, not of the number of workers, and can only be changed
while the stream is empty. All students of a classroom share a partition, because class-wide signals and the
alert budget need one worker to see them all. A student without a classroom is partitioned by student id.
"""

import uuid
from functools import cache
from zlib import crc32

PARTITIONS = 16


def partition_of(*, classroom_id: str, student_id: str) -> int:
    """Return a metric's partition, 0 to 15.

    `classroom_id` is the UUID as text, or "" for an unassigned student.
    """
    return crc32((classroom_id or student_id).encode()) % PARTITIONS


@cache  # a worker asks in every transaction for each classroom that is not loaded yet
def partition_of_classroom(classroom_id: uuid.UUID) -> int:
    """Return the partition that a classroom's metrics are in."""
    return partition_of(classroom_id=str(classroom_id), student_id="")
