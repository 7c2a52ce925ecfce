"""Recording metrics from Python code, with the same validation as ingest but without its buffer."""

from collections.abc import Mapping, Sequence
from typing import Any

from django.utils import timezone

from usability.ingest import direct
from usability.ingest.decode import Rules, validate_values
from usability.ingest.direct import Recorded
from usability.models import App


def record_metrics(metrics: Sequence[Mapping[str, Any]]) -> Recorded:
    """Store metrics, given as mappings with the API's fields. Invalid ones are skipped and reported.

    They are durable once the surrounding transaction has committed.
    """
    now = timezone.now()
    decoded = validate_values(list(metrics), received_at=now, rules=Rules(own_types=own_types))
    direct.store(decoded, received_at=now)
    return Recorded(len(decoded.metrics), decoded.rejected)


def own_types(app_name: str) -> list[str]:
    """Return the metric types that the app has registered in addition to the built-in ones."""
    found = App.objects.filter(name=app_name).values_list("metric_types", flat=True).first()
    return found or []
