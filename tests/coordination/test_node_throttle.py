"""Backpressure: new work is throttled when the projection lags, while other commands are not delayed."""

import asyncio
import time
import uuid

import pytest
from django.db import connection, transaction

from coordination.errors import NotAvailable
from coordination.log.client import ATTEMPT_TIMEOUT_S, AsyncNodeClient
from coordination.log.protocol import HELD_BACK
from coordination.machine import commands as c
from coordination.machine.outcomes import Accepted, ClaimAnswer, Grant
from coordination.node import throttle
from coordination.node.throttle import BEHIND_EVENTS, TRICKLE_RATE, Throttle
from coordination.projection.watermark import lock_watermark

GRANT = Grant(task_id="t", task_type="work", attempt=1, claim_token=1, expires_ms=1, ttl_ms=1)


def claim(name: str = "ann", max_tasks: int = 100) -> c.TaskClaim:
    return c.TaskClaim(request_id=name.encode(), session_name=name, lease_token=1, max_tasks=max_tasks)


class Log:
    """A fake log that grants `grants` tasks to each submission, and responds only while `answers` is set."""

    def __init__(self) -> None:
        self.unwritten, self.grants, self.proposed = BEHIND_EVENTS, 100, []
        self.failure = None
        self.answers = asyncio.Event()
        self.answers.set()
        self.throttle = Throttle(self.submit, lambda: self.unwritten)

    async def submit(self, commands):
        self.proposed += commands
        await self.answers.wait()
        if self.failure:
            raise self.failure
        return [Accepted(revision=1, value=ClaimAnswer(session_id="s", grants=(GRANT,) * self.grants))]

    async def asked(self, *commands) -> list[asyncio.Task]:
        """Submit each command from its own task, and run those tasks until they finish or block."""
        callers = [asyncio.create_task(self.throttle.submit([command])) for command in commands]
        await asyncio.sleep(0)
        return callers


@pytest.fixture
def log(monkeypatch) -> Log:
    """A log whose projection lags. One claim may trickle through, and the next only after a day."""
    monkeypatch.setattr(throttle, "TRICKLE_RATE", 0.001)
    return Log()


async def test_throttled_claims_are_proposed_in_arrival_order(log):
    callers = await log.asked(claim("a"), claim("b"), claim("c"))
    assert log.proposed == [claim("a")]

    log.unwritten -= 1
    await asyncio.gather(*callers, *await log.asked(claim("d")))

    assert log.proposed == [*map(claim, "abcd")]


@pytest.mark.parametrize(
    ("command", "waits"),
    [
        (claim(max_tasks=1), True),
        (c.TaskAssign(task_id="t"), True),
        (c.TasksComplete(tasks=(c.HeldTask(task_id="t", claim_token=1),)), False),
        (c.TaskComplete(task_id="t", claim_token=1), False),
        (c.TaskRenew(task_id="t", claim_token=1), False),
        (c.SessionHeartbeat(session_name="ann", lease_token=1), False),
        (c.LockRenew(lock_key="k", owner_id="ann", fencing_token=1), False),
        (c.Tick(elapsed_ms=1, term=1), False),
    ],
)
async def test_throttle_delays_only_claims_and_assignments(log, command, waits):
    callers = await log.asked(claim(), claim(), claim("first of the few", 1), command)

    assert (command not in log.proposed) is waits
    log.unwritten = 0
    await asyncio.gather(*callers)


async def test_claim_cancelled_at_the_throttle_is_never_proposed(log):
    _, left, last = await log.asked(claim("a"), claim("b"), claim("c"))

    left.cancel()
    log.unwritten = 0
    await last

    assert log.proposed == [claim("a"), claim("c")]


@pytest.mark.parametrize("command", [claim(max_tasks=1), c.TaskAssign(task_id="t")])
async def test_small_claim_or_push_does_not_queue_behind_large_claims(log, command):
    callers = await log.asked(claim("a"), claim("b"), command)

    assert log.proposed == [claim("a"), command]
    log.unwritten = 0
    await asyncio.gather(*callers)


@pytest.mark.parametrize(("leaving", "staying"), [("bc", ""), ("b", "c"), ("c", "b")])
async def test_withdrawn_claims_are_dropped_from_a_throttled_batch(log, leaving, staying):
    await log.asked(claim("a"))
    post = asyncio.create_task(log.throttle.submit([claim("b"), claim("c")]))
    await asyncio.sleep(0)

    assert not log.throttle.withdraw(b"a")
    assert all(log.throttle.withdraw(name.encode()) for name in leaving)
    log.unwritten = 0

    assert [outcome is HELD_BACK for outcome in await post] == [name in leaving for name in "bc"]
    assert log.proposed == [*map(claim, "a" + staying)]


async def test_throttle_refuses_a_claim_before_the_client_times_out(log, monkeypatch):
    assert throttle.WAIT_MAX_S < ATTEMPT_TIMEOUT_S
    monkeypatch.setattr(throttle, "WAIT_MAX_S", 0.01)

    _, *late = await asyncio.gather(*await log.asked(*map(claim, "abc")))

    assert late == [[HELD_BACK]] * 2
    assert log.proposed == [claim("a")]


async def test_throttle_counts_in_flight_claims_as_granted(log):
    log.unwritten = 0
    log.answers.clear()

    callers = await log.asked(*[claim()] * 100)

    assert len(log.proposed) == BEHIND_EVENTS // 100 + 1
    log.answers.set()
    await asyncio.gather(*callers)


@pytest.mark.parametrize("failure", [None, NotAvailable("nobody leads")])
async def test_empty_or_failed_claims_do_not_use_up_the_trickle_rate(log, failure):
    log.grants, log.failure = 0, failure

    callers = await log.asked(*[claim()] * 100)

    assert len(log.proposed) == 100
    await asyncio.gather(*callers, return_exceptions=True)


async def test_huge_claim_delays_the_next_one_for_a_bounded_time():
    log = Log()
    log.grants = 100 * TRICKLE_RATE

    async with asyncio.timeout(30):
        for _ in range(3):
            await log.throttle.submit([claim(max_tasks=log.grants)])


async def test_claim_that_outwaits_its_deadline_in_the_client_is_refused_unsent():
    client = AsyncNodeClient(["http://127.0.0.1:1"], "a secret")

    assert await client.submit([claim()], deadline_s=0) == [HELD_BACK]


@pytest.mark.parametrize("turns", [1, 3], ids=["not yet sent", "sent to a node that is down"])
async def test_cancelled_claim_is_not_retried_on_another_node(live_node, settings, turns):
    kind = uuid.uuid4().hex
    session, _ = live_node.client().submit(
        [
            c.SessionRegister(session_id=kind, session_name=kind),
            c.TaskEnqueue(task_id=kind, spec=c.TaskSpec(task_type=kind)),
        ]
    )
    wish = c.TaskClaim(session_name=kind, lease_token=session.value.lease_token, task_types=(kind,))
    web = AsyncNodeClient(["http://127.0.0.1:1", *live_node.urls], settings.GAIA.cluster_secret)
    leaving, staying = (asyncio.create_task(web.submit([wish])) for _ in range(2))
    for _ in range(turns):
        await asyncio.sleep(0)

    leaving.cancel()
    (outcome,) = await staying
    await web.close()

    assert [grant.task_id for grant in outcome.value.grants] == [kind]


def test_stalled_projection_throttles_claims_but_not_lock_requests(live_node, settings):
    tasks, kind = BEHIND_EVENTS + 2 * TRICKLE_RATE, uuid.uuid4().hex
    client = live_node.client()
    sessions = client.submit(
        [
            c.SessionRegister(session_id=f"{kind}{n}", session_name=f"{kind}{n}", max_concurrent_tasks=100)
            for n in range(tasks // 100)
        ]
    )
    claims = [
        c.TaskClaim(session_name=one.value.session_name, lease_token=one.value.lease_token, max_tasks=100)
        for one in sessions
    ]

    async def as_web_does() -> tuple[int, list]:
        web = AsyncNodeClient(live_node.urls, settings.GAIA.cluster_secret)
        claiming = [asyncio.create_task(web.submit([one])) for one in claims]
        await asyncio.sleep(0)
        await web.submit([c.LockAcquire(lock_key=kind, owner_id="ann", ttl_ms=1_000)])
        overtaken = sum(not one.done() for one in claiming)
        answers = await asyncio.gather(*claiming)
        await web.close()
        return overtaken, answers

    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        client.submit(
            [c.TaskEnqueue(task_id=f"{kind}{n}", spec=c.TaskSpec(task_type=kind)) for n in range(tasks)]
        )
        began_s = time.monotonic()
        overtaken, answers = asyncio.run(as_web_does())
        took_s = time.monotonic() - began_s

    assert sum(len(outcome.value.grants) for (outcome,) in answers) == tasks
    assert took_s >= 2  # the bucket starts full, and the last POST overdraws it
    assert overtaken
