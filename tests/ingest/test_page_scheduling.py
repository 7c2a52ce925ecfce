"""Scheduling of batches from students' pages: which ones are delayed, and that help requests are not."""

import asyncio
import datetime as dt
from dataclasses import replace
from typing import Any

import pytest

from gaia_site.problems import Problem
from tests.ingest.senders import app_key, metric, send_batch
from usability.ingest import endpoint
from usability.ingest.endpoint import Ingest
from usability.models import UsabilityMetric

pytestmark = pytest.mark.django_db(transaction=True)

SOON_S = 20


@pytest.fixture(params=["token", "key"])
def page(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Provide the credentials of a page: its student's session token, or a write-only key."""
    if request.param == "key":
        return {"principal": app_key("maths"), "origin": "https://maths.example"}
    return {"principal": replace(app_key("maths", student_id="stu-0001"), kind="student")}


def backlog() -> list[dict[str, Any]]:
    """Return a full gaia.js batch of metrics that are a minute old."""
    return [metric(metric_type="click", timestamp=None, metadata={"age_ms": 60_000})] * 50


async def test_help_request_does_not_wait_for_the_ticker(ingest: Ingest, page: dict[str, Any]) -> None:
    await send_batch(ingest, metric(), **page)
    ingest._pupils._every_s = 3600
    routine = asyncio.create_task(send_batch(ingest, metric(), **page))

    await asyncio.wait_for(
        send_batch(ingest, metric(metric_type="help_request", metric_value=1), **page), SOON_S
    )

    assert routine.cancel(), "the routine batch should still be waiting"


async def test_backlog_queue_does_not_delay_small_batches_or_app_servers(
    ingest: Ingest, page: dict[str, Any]
) -> None:
    async with ingest._backlogs._turn:
        kept = asyncio.create_task(send_batch(ingest, backlog(), **page))
        of_now, of_a_server = (
            send_batch(ingest, [metric()] * 10, **page),
            send_batch(ingest, [metric()] * 500),
        )

        await asyncio.wait_for(asyncio.gather(of_now, of_a_server), SOON_S)

        assert not kept.done()
    assert (await kept).body["accepted"] == 50


async def test_queueing_delays_the_receipt_time_but_not_the_event_time(
    ingest: Ingest, page: dict[str, Any]
) -> None:
    """Otherwise batches with different waits would seem to overlap, and detection skips what is out of order."""
    async with ingest._backlogs._turn:
        kept = asyncio.create_task(send_batch(ingest, backlog(), **page))
        await send_batch(ingest, metric())
        waited_until = dt.datetime.now(tz=dt.UTC)
    await kept

    row = await UsabilityMetric.objects.filter(metric_type="click").afirst()
    assert row.timestamp + dt.timedelta(seconds=60) < waited_until <= row.received_at


async def test_backlog_that_waits_too_long_is_503_with_retry_after(
    ingest: Ingest, page: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "BACKLOG_WAIT_S", 0.01)

    async with ingest._backlogs._turn:
        with pytest.raises(Problem) as refused:
            await send_batch(ingest, backlog(), **page)

    assert (refused.value.status, refused.value.retry_after_s) == (503, 2)
    assert not await UsabilityMetric.objects.aexists()
