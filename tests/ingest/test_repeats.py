"""A repeated batch gets its first answer, even if the rules would now judge it differently."""

import datetime as dt
import math
from typing import Any

import pytest

from tests.ingest.senders import app_key, metric, send_batch
from usability.ingest.decode import validation
from usability.ingest.endpoint import Ingest
from usability.models import App, IngestBatch, UsabilityMetric

pytestmark = pytest.mark.django_db(transaction=True)

each_way_to_name_a_batch = pytest.mark.parametrize(
    ("batch_id", "key"), [("b-1", None), (None, "k-1"), ("b-1", "k-1")]
)


async def register(ingest: Ingest, *types: str) -> None:
    await App.objects.aupdate_or_create(name="maths", defaults={"metric_types": list(types)})
    ingest._own_types_read_s = -math.inf


def sender(key: str | None) -> dict[str, Any]:
    return {"principal": app_key("maths")} | ({"idempotency_key": key} if key else {})


def from_now(**delta: float) -> str:
    return (dt.datetime.now(tz=dt.UTC) + dt.timedelta(**delta)).isoformat()


@pytest.mark.parametrize("shape", ["single", "list", "envelope"])
async def test_replay_does_not_report_a_metric_as_accepted_that_was_never_stored(
    ingest: Ingest, shape: str
) -> None:
    one = metric(metric_type="drag")
    body = {"single": one, "list": [one], "envelope": {"batch_id": "b-1", "metrics": [one]}}[shape]
    first = await send_batch(ingest, body, **sender("k-1"))
    await register(ingest, "drag")

    again = await send_batch(ingest, body, **sender("k-1"))

    assert first.body["accepted"] == 0
    assert again.body == first.body
    assert await UsabilityMetric.objects.acount() == 0


@each_way_to_name_a_batch
async def test_replay_of_a_mixed_batch_keeps_its_first_rejections_after_rules_change(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch, batch_id: str | None, key: str | None
) -> None:
    await send_batch(ingest, metric(metric_type="help_request", metric_value=1))
    await register(ingest, "drop")
    metrics = [
        metric(),
        metric(metric_type="drag"),
        metric(metric_type="drop"),
        metric(metric_type="drag", metadata={"item": "not an id"}),
        metric(metric_type="help_request", metric_value=1, timestamp=from_now(minutes=10)),
        metric(timestamp=from_now(days=-8)),
        metric(timestamp=None, metadata={"age_ms": 1.8e12}),
        metric(metric_type="rating"),
        metric(secret="x"),
    ]
    body = {"batch_id": batch_id, "metrics": metrics}
    first = await send_batch(ingest, body, **sender(key))
    await register(ingest, "drag")
    monkeypatch.setattr(validation, "TIMESTAMP_AFTER_RECEIPT", dt.timedelta(minutes=15))

    again = await send_batch(ingest, body, **sender(key))

    assert first.body["accepted"] == 2
    assert again.body == first.body | {"duplicate": key is None}
    async for noted in IngestBatch.objects.all():
        assert len(noted.rejections) == len(metrics)


@each_way_to_name_a_batch
async def test_replay_of_a_stored_batch_is_still_accepted_once_it_is_too_old(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch, batch_id: str | None, key: str | None
) -> None:
    asking = metric(metric_type="help_request", metric_value=1, timestamp=from_now(minutes=-2))
    body = {"batch_id": batch_id, "metrics": [asking]}
    first = await send_batch(ingest, body, **sender(key))
    monkeypatch.setattr(validation, "TIMESTAMP_BEFORE_RECEIPT", dt.timedelta(minutes=1))

    again = await send_batch(ingest, body, **sender(key))

    assert (first.body["accepted"], len(first.body["help_requests"])) == (1, 1)
    assert again.body == first.body | {"duplicate": key is None}
    assert not await IngestBatch.objects.filter(rejections__isnull=False).aexists()
