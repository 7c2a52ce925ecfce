"""Builders of principals, metrics and requests for the ingest tests, and a reader of the stored rows."""

import datetime as dt
import json
from collections.abc import Collection
from typing import Any

from uuid_utils.compat import uuid7

from gaia_site.api.hot import HotRequest, HotResponse
from gaia_site.keys import Principal
from usability.ingest import endpoint
from usability.ingest.rows import rows_with_ids
from usability.ingest.stream import StreamRow
from usability.models import UsabilityMetric


def app_key(app_name: str = "", **more: Any) -> Principal:
    """Return the principal of a new metrics:write key. Each has its own namespace of batch ids."""
    key_id = str(uuid7())
    return Principal(
        kind="key",
        subject=f"key:{key_id}",
        name="a key",
        scopes=frozenset({"metrics:write"}),
        user=None,
        key_id=key_id,
        app_name=app_name,
        **more,
    )


def metric(**fields: Any) -> dict[str, Any]:
    """Return a valid metric with `fields` overridden. A field set to None is left out."""
    whole = {
        "student_id": "stu-0001",
        "app_name": "maths",
        "metric_type": "keypress",
        "metric_value": 3,
        "timestamp": dt.datetime.now(tz=dt.UTC).isoformat(),
        "session_id": "sitting-1",
    } | fields
    return {name: value for name, value in whole.items() if value is not None}


def request(
    body: Any,
    *,
    principal: Principal | None = None,
    content_type: str = "application/json",
    query: dict[str, str] | None = None,
    **headers: str,
) -> HotRequest:
    """Return a request as the hot route passes it to ingest: authenticated and decompressed."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return HotRequest(
        method="POST",
        path="/api/v1/usability/metrics",
        query=query or {},
        headers={"content-type": content_type, **named},
        body=body if isinstance(body, bytes) else json.dumps(body).encode(),
        principal=principal or app_key(),
        site=_no_site,
    )


async def _no_site(*_: Any) -> None:
    raise AssertionError("ingest asks nothing of the rest of the site")


async def send_batch(ingest: endpoint.Ingest, body: Any, **more: Any) -> HotResponse:
    return await ingest.take(request(body, **more))


def stored_rows_of(student_ids: Collection[str]) -> list[StreamRow]:
    """Return these students' rows as detection reads them, ordered by event time."""
    ids = UsabilityMetric.objects.filter(student_id__in=student_ids).values_list("id", flat=True)
    rows = rows_with_ids(ids, at_oldest=dt.datetime.fromtimestamp(0, dt.UTC))
    return sorted(rows, key=lambda row: (row.at_us, row.id))
