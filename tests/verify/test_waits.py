"""The checks on long polls: the order of lock waiters, and lost wake-ups."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from coordination.verify import waits
from coordination.verify.history import NS_PER_S
from coordination.verify.promises.record import Result
from coordination.verify.verdict import Verdict, as_json, as_text
from tests.verify.histories import Script, seen


def with_clock() -> Script:
    """Return a history with a prompt write every 0.1 s. The revision is 100 times the time in seconds."""
    script = Script()
    for tenth in range(1, 60):
        at = (tenth / 10, tenth / 10 + 0.01)
        script.call(at, "register.write", "r", {"value": tenth}, {"status": 200}, revision=10 * tenth)
    return script


def wait(script: Script, owner: str, begin: float, end: float, *, token: int = 0) -> None:
    output = {"status": 200, "fencing_token": token, "renewed_count": 0} if token else {"status": 409}
    body = {"owner_id": owner, "ttl_s": 3.0, "wait_s": 3.0}
    script.call((begin, end), "lock.acquire", "l", body, output, revision=token or round(100 * end))


def overtaken(later_begins: float = 2.0, *, token: int = 0) -> Script:
    script = with_clock()
    wait(script, "bob", later_begins, 3.0, token=300)
    wait(script, "ann", 1.0, 4.0, token=token)
    return script


def slept_on_lock(kind: str = "lock_acquired", owner: str = "ann", returns: float = 4.0) -> Script:
    script = with_clock()
    script.events.append(replace(seen("history", 200, kind, "l"), owner=owner))
    wait(script, "ann", 1.0, returns, token=200 if returns < 4.0 else 0)
    return script


def slept_on_task(reason: str = "nothing_pending", taken_at: int = 500) -> Script:
    script = with_clock()
    script.enqueue(1.99, 2.0, "T", "t")
    script.event(200, "task_enqueued", "t")
    script.event(taken_at, "task_claimed", "t")
    body = {"session_name": "w", "lease_token": 1, "wait_s": 3.0}
    script.call((1.0, 4.0), "task.claim", None, body, {"status": 200, "tasks": [], "reason": reason}, 100)
    return script


def results(script: Script, faults_ns: Any = ()) -> dict[str, Result]:
    record = script.record(events=sorted(script.events, key=lambda one: one.index), faults_ns=faults_ns)
    return {result.check: result for result in waits.check(record)}


def broken(script: Script, faults_ns: Any = ()) -> set[str]:
    return {name for name, result in results(script, faults_ns).items() if not result.held}


each_anomaly = pytest.mark.parametrize(
    ("anomaly", "check"),
    [
        (overtaken, "lock order"),
        (lambda: overtaken(token=400), "lock order"),
        (slept_on_lock, "lock wake-ups"),
        (lambda: slept_on_lock("lock_released", "bob"), "lock wake-ups"),
        (slept_on_task, "claim wake-ups"),
    ],
)


@each_anomaly
def test_anomaly_is_found_only_without_a_fault(anomaly: Callable[[], Script], check: str) -> None:
    assert broken(anomaly()) == {check}
    assert not broken(anomaly(), [(0, NS_PER_S // 2)])
    assert not results(anomaly(), None)


@each_anomaly
@pytest.mark.parametrize(("end", "status"), [(1.65, 200), (1.2, 503), (1.2, None)])
def test_slow_or_failed_call_excuses_a_waiter(
    anomaly: Callable[[], Script], check: str, end: float, status: int | None
) -> None:
    script = anomaly()
    script.beat(1.1, end, 1, status=status)

    assert not results(script)[check].looked_at


@each_anomaly
def test_retried_wait_is_not_judged(anomaly: Callable[[], Script], check: str) -> None:
    script = anomaly()
    script.operations[-1] = replace(script.operations[-1], attempts=2)

    assert not results(script)[check].looked_at


def test_waiters_that_began_close_together_may_be_served_in_either_order() -> None:
    assert not broken(overtaken(later_begins=1.2))


def test_waiters_served_in_order_are_judged_and_hold() -> None:
    script = with_clock()
    wait(script, "ann", 1.0, 3.0, token=300)
    wait(script, "bob", 2.0, 4.0, token=400)

    assert results(script)["lock order"].looked_at == 1
    assert not broken(script)


def test_waiter_whose_wait_ended_with_the_grant_was_not_passed_over() -> None:
    script = overtaken()
    script.operations[-1] = replace(script.operations[-1], revision=300)

    assert not broken(script)


def test_waiter_that_wakes_promptly_is_judged_and_holds() -> None:
    result = results(slept_on_lock(returns=2.2))["lock wake-ups"]

    assert (result.held, result.looked_at) == (True, 1)


def test_waiter_may_sleep_while_there_is_nothing_for_it() -> None:
    assert not broken(slept_on_lock(owner="bob"))
    assert not broken(slept_on_task(taken_at=220))
    assert not broken(slept_on_task(reason="unhealthy"))


@pytest.mark.parametrize(("granted_at", "is_held"), [(150, True), (390, False)])
def test_claim_is_not_asleep_once_it_was_granted_a_task(granted_at: int, is_held: bool) -> None:
    script = slept_on_task(reason="")
    script.operations[-1] = replace(script.operations[-1], key="other", revision=granted_at)

    assert results(script)["claim wake-ups"].held is is_held


@pytest.mark.parametrize("kind", ["session_health_changed", "projection_reconciled"])
def test_claim_may_sleep_after_its_session_changed_or_events_went_missing(kind: str) -> None:
    script = slept_on_task()
    script.event(210, kind, "w")

    assert not broken(script)


def test_check_that_judged_nothing_says_so() -> None:
    checks = [Result("empty claims", "", 0), Result("claims", "", 1)]
    verdict = Verdict("run", 1, "throw-away", 3, "proxies", 1.0, "", {}, (), checks)

    assert "EMPTY  empty claims" in as_text(verdict)
    assert "nothing to judge in this run: empty claims\n" in as_text(verdict)
    assert json.loads(as_json(verdict))["unjudged"] == ["empty claims"]
