"""Routine work gives way to urgent work, for a bounded time and within one event loop."""

import asyncio
import time
import uuid

import pytest

from tests.polling import until
from usability import priority, watching
from usability.ingest.turns import Ticker
from usability.selectors.watch import Baseline, PollResult

SOON_S = 10


@pytest.fixture
def unbounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(priority, "GIVE_WAY_S", 3600)


async def stay_urgent() -> None:
    with priority.urgent():
        await asyncio.Event().wait()


async def test_routine_work_waits_until_the_last_urgent_work_has_ended(unbounded: None) -> None:
    both = [asyncio.create_task(stay_urgent()) for _ in range(2)]
    routine = asyncio.create_task(priority.give_way(time.monotonic()))

    for urgent in both:
        await asyncio.wait([routine], timeout=0.05)
        assert not routine.done()
        urgent.cancel()

    async with asyncio.timeout(SOON_S):
        await routine
        await priority.give_way(time.monotonic())


async def test_urgent_work_that_is_stuck_delays_a_ticker_for_a_bounded_time() -> None:
    with priority.urgent():
        await asyncio.wait_for(Ticker(0.01).next(), SOON_S)


async def test_urgent_work_does_not_delay_another_event_loop(unbounded: None) -> None:
    with priority.urgent():
        await asyncio.to_thread(asyncio.run, asyncio.wait_for(priority.give_way(time.monotonic()), SOON_S))


@pytest.mark.parametrize(("is_urgent", "wanted"), [(True, 3), (False, 1)])
async def test_only_a_routine_poll_rests_after_a_slow_read(
    monkeypatch: pytest.MonkeyPatch, is_urgent: bool, wanted: int
) -> None:
    monkeypatch.setattr(watching, "POLL_EVERY_S", 3600)
    monkeypatch.setattr(watching, "REST_FACTOR", 100_000)
    reads = []

    async def read(baseline: Baseline) -> PollResult:
        reads.append(baseline)
        if len(reads) < 3:
            poll.nudged.set()
        await asyncio.sleep(0.01)
        return PollResult(baseline)

    poll = watching._Poll(read, Baseline(uuid.UUID(int=0)), set(), is_urgent=is_urgent)
    poll.nudged.set()
    running = asyncio.create_task(poll.run_forever())
    await asyncio.wait([running], timeout=3 * watching.COALESCE_S)

    await until(lambda: len(reads) == wanted)
    running.cancel()
