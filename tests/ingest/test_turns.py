"""`TurnQueue`, which lets the event loop run other work between the pieces of a long job."""

import asyncio
import itertools

from usability.ingest.turns import TurnQueue


async def test_other_tasks_run_between_two_turns() -> None:
    turns, seen = TurnQueue(), []

    async def work(name: str) -> None:
        await turns.next()
        seen.append(name)

    async def everybody_else() -> None:
        while len(seen) < 20:
            seen.append("else")
            await asyncio.sleep(0)

    await asyncio.gather(*map(work, "abc"), everybody_else())

    worked = [place for place, what in enumerate(seen) if what != "else"]
    assert [seen[place] for place in worked] == ["a", "b", "c"]
    assert all(after - before > 1 for before, after in itertools.pairwise(worked))


async def test_cancelled_waiter_does_not_block_the_turn_queue() -> None:
    turns = TurnQueue()
    await turns.next()
    gone, next_one = asyncio.create_task(turns.next()), asyncio.create_task(turns.next())
    gone.cancel()

    await asyncio.wait_for(next_one, timeout=5)

    assert gone.cancelled()
