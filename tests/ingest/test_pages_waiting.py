"""Scheduling of batches from students' pages: which ones are delayed, and that help requests are not."""

from __future__ import annotations

import asyncio
import datetime as dt
from dataclasses import replace
from typing import Any

import pytest

from gaia_site.problems import Problem
from tests.ingest.senders import app_key, metric, sent
from usability.ingest import endpoint
from usability.ingest.endpoint import Ingest
from usability.models import UsabilityMetric

pytestmark = pytest.mark.django_db(transaction=True)

SOON_S = 20


@pytest.fixture(params=["token", "key"])
def page(request: pytest.FixtureRequest) -> dict[str, Any]:
    """How a page sends: with its pupil's session token, or with a key that may only write."""
    if request.param == "key":
        return {"principal": app_key("maths"), "origin": "https://maths.example"}
    return {"principal": replace(app_key("maths", student_id="stu-0001"), kind="student")}


def backlog() -> list[dict[str, Any]]:
    """A full batch of gaia.js."""
    return [metric(metric_type="click", timestamp=None, metadata={"age_ms": 60_000})] * 50


async def test_a_request_for_help_waits_for_no_beat(ingest: Ingest, page: dict[str, Any]) -> None:
    await sent(ingest, metric(), **page)
    ingest._pupils._every_s = 3600
    routine = asyncio.create_task(sent(ingest, metric(), **page))

    await asyncio.wait_for(sent(ingest, metric(metric_type="help_request", metric_value=1), **page), SOON_S)

    assert routine.cancel(), "it still waits"


async def test_only_backlogs_wait_for_backlogs(ingest: Ingest, page: dict[str, Any]) -> None:
    async with ingest._backlogs._turn:
        kept = asyncio.create_task(sent(ingest, backlog(), **page))
        of_now, of_a_server = sent(ingest, [metric()] * 10, **page), sent(ingest, [metric()] * 500)

        await asyncio.wait_for(asyncio.gather(of_now, of_a_server), SOON_S)

        assert not kept.done()
    assert (await kept).body["accepted"] == 50


async def test_waiting_makes_the_receipt_later_and_not_what_happened(
    ingest: Ingest, page: dict[str, Any]
) -> None:
    """Else batches that waited for different times would seem to overlap, and detection passes over what is overtaken."""
    async with ingest._backlogs._turn:
        kept = asyncio.create_task(sent(ingest, backlog(), **page))
        await sent(ingest, metric())
        waited_until = dt.datetime.now(tz=dt.UTC)
    await kept

    row = await UsabilityMetric.objects.filter(metric_type="click").afirst()
    assert row.timestamp + dt.timedelta(seconds=60) < waited_until <= row.received_at


async def test_a_backlog_whose_turn_does_not_come_is_to_be_sent_again(
    ingest: Ingest, page: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "BACKLOG_WAIT_S", 0.01)

    async with ingest._backlogs._turn:
        with pytest.raises(Problem) as refused:
            await sent(ingest, backlog(), **page)

    assert (refused.value.status, refused.value.retry_after_s) == (503, 2)
    assert not await UsabilityMetric.objects.aexists()
