"""Stored answers for the portal tests, without a trip through ingest."""

import datetime as dt
import uuid
from collections.abc import Sequence

from usability.ingest.copy import ids_from
from usability.models import Classroom, UsabilityMetric
from usability.storage.partitions import ensure_partitions


def store_answers(classroom: Classroom, times: Sequence[dt.datetime], **fields: object) -> None:
    """Store an answer by s-0 at each of `times`, in order. Without `fields`, they are wrong ones in fractions-lab."""
    ensure_partitions(times[0].date())
    UsabilityMetric.objects.bulk_create(
        UsabilityMetric(
            id=uuid.UUID(int=ids_from(int(at.timestamp() * 1_000_000), 1)[0]),
            timestamp=at,
            received_at=at,
            classroom=classroom,
            student_id="s-0",
            metric_type="answer",
            **{"app_name": "fractions-lab", "metric_value": 0.0, **fields},
        )
        for at in times
    )
