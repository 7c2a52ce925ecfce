"""The check of each API guarantee, with one history that satisfies it and others that violate it."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordination.verify.promises.record import FINDINGS_MAX
from coordination.verify.promises.registers import check_registers
from tests.verify.histories import Script, seen


def good() -> Script:
    """Return a valid history: a lock changes hands, a session is taken over, a task expires once and completes."""
    script = Script()
    script.write(0, 1, 1)
    script.read(2, 3, 1)
    script.acquire(0, 0.1, "a", 10)
    script.renew(1, 1.1, "a", 10)
    script.release(2, 2.1, "a", 10)
    script.acquire(2.2, 2.3, "b", 20)
    script.acquire(5.6, 5.7, "a", 30)
    script.release(5.8, 5.9, "b", 20, status=412)
    script.register(0, 0.1, 11)
    script.beat(2, 2.1, 11)
    script.register(9, 9.1, 40)
    script.beat(9.2, 9.3, 11, status=409)
    script.worker()
    script.enqueue(0, 0.1, "T", "t")
    script.claim(1, 1.1, "t", 15, 1)
    script.claim_nothing(2, 2.1, 16)
    script.claim(5, 5.1, "t", 25, 2)
    script.complete(5.2, 5.3, "t", 15, status=412)
    script.complete(5.4, 5.5, "t", 25)
    for index, kind, subject in [
        (10, "lock_acquired", "l"),
        (11, "session_registered", "s"),
        (12, "task_enqueued", "t"),
        (13, "session_updated", "r"),
        (15, "task_claimed", "t"),
        (16, "lock_released", "l"),
        (20, "lock_acquired", "l"),
        (22, "task_requeued", "t"),
        (25, "task_claimed", "t"),
        (26, "task_completed", "t"),
        (28, "lock_expired", "l"),
        (30, "lock_acquired", "l"),
        (40, "session_registered", "s"),
    ]:
        script.event(index, kind, subject)
    return script


FINAL = {"t": {"status": "completed", "idempotency_key": "T"}}


def test_valid_history_passes_every_check() -> None:
    script = good()
    watched = [seen("w1", one.index, one.kind, one.subject) for one in script.events]

    results = script.results(final=FINAL, is_drained=True, events=script.events, watched=watched)

    assert {name for name, result in results.items() if not result.held} == set()
    assert all(result.looked_at for result in results.values())


# --- by hand, one defect each --------------------------------------------------------------------

type Defect = Callable[[Script], None]
DEFECTS: list[tuple[str, Defect]] = []


def breaks(check: str) -> Callable[[Defect], Defect]:
    def note(defect: Defect) -> Defect:
        DEFECTS.append((check, defect))
        return defect

    return note


def as_one_process(script: Script) -> None:
    """Attribute the last operation to the process that made the one before it."""
    script.operations[-1] = replace(script.operations[-1], process=script.operations[-2].process)


@breaks("registers")
def stale_read(script: Script) -> None:
    script.write(4, 5, 2)
    script.read(6, 7, 1)


@breaks("registers")
def lost_register(script: Script) -> None:
    script.call((4, 5), "register.read", "r", {}, {"status": 404})


@breaks("registers")
def lost_write(script: Script) -> None:
    script.write(4, 5, 2)
    script.read(6, 7, None)


@breaks("registers")
def read_of_a_refused_write(script: Script) -> None:
    script.write(4, 5, 2, status=409)
    script.read(6, 7, 2)


@breaks("fresh reads")
def read_of_the_right_value_from_before_an_acknowledged_claim(script: Script) -> None:
    script.read(2.2, 3, 1, revision=15)


@breaks("lock tokens")
def one_token_two_owners(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.acquire(25, 25.1, "d", 50)


@breaks("lock tokens")
def lock_token_goes_back(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.acquire(25, 25.1, "d", 49)


@breaks("lock tokens")
def renewed_with_an_overtaken_token(script: Script) -> None:
    script.renew(6, 6.1, "b", 20)


@breaks("lock tokens")
def released_with_an_overtaken_token(script: Script) -> None:
    script.release(6, 6.1, "b", 20)


@breaks("lock tokens")
def renewed_after_its_release(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.release(20.2, 20.3, "c", 50)
    script.renew(20.4, 20.5, "c", 50)


@breaks("lock tokens")
def lock_survives_its_release_and_is_released_again(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.release(20.2, 20.3, "c", 50)
    script.acquire(20.4, 20.5, "c", 50)
    script.release(20.6, 20.7, "c", 50)


@breaks("lock tokens")
def overtaken_although_a_slow_answer_with_the_old_token_came_later(script: Script) -> None:
    script.acquire(20, 25, "c", 50)
    script.acquire(24, 24.1, "d", 60)
    script.renew(26, 26.1, "c", 50)


@breaks("lock tokens")
def overtaken_while_earlier_calls_are_still_under_way(script: Script) -> None:
    for _ in range(3):
        script.acquire(19, 40, "b", 45)
    script.acquire(24, 24.1, "d", 60)
    script.acquire(30, 30.1, "c", 50)


@breaks("lock holds")
def two_holders_at_once(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.acquire(21, 21.1, "d", 60)


@breaks("lock holds")
def granted_to_one_who_waited_from_before_the_hold(script: Script) -> None:
    script.acquire(19, 21, "d", 60)
    script.acquire(20, 20.1, "c", 50)


@breaks("lock holds")
def taken_although_its_release_was_not_done(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.release(20.5, 20.6, "c", 50, status=503)
    script.acquire(21, 21.1, "d", 60)


@breaks("lock holds")
def taken_although_renewed(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.renew(22.5, 22.6, "c", 50)
    script.acquire(24, 24.1, "d", 60)


@breaks("lock holds")
def live_hold_refused(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.renew(21, 21.1, "c", 50, status=412)


@breaks("lock holds")
def live_hold_not_found(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.release(21, 21.1, "c", 50, status=404)


@breaks("lock holds")
def holder_refused_when_it_acquires_again(script: Script) -> None:
    script.acquire(20, 20.1, "c", 50)
    script.acquire(21, 21.1, "c", 0, status=409)


@breaks("lease tokens")
def lease_token_goes_back(script: Script) -> None:
    script.register(20, 20.1, 39)


@breaks("lease tokens")
def taken_over_with_the_same_lease_token(script: Script) -> None:
    script.register(20, 20.1, 40)


@breaks("lease tokens")
def heartbeat_with_an_overtaken_lease(script: Script) -> None:
    script.beat(9.5, 9.6, 11)


@breaks("lease tokens")
def heartbeat_with_a_lease_nobody_was_granted(script: Script) -> None:
    script.beat(9.5, 9.6, 41)


@breaks("leases last")
def live_session_taken_over(script: Script) -> None:
    script.beat(14, 14.1, 40)
    script.register(16, 16.1, 50)


@breaks("leases last")
def live_session_told_it_expired(script: Script) -> None:
    script.beat(14, 14.1, 40)
    script.beat(16, 16.1, 40, status=409)


@breaks("leases last")
def live_session_not_found(script: Script) -> None:
    script.beat(14, 14.1, 40)
    script.beat(16, 16.1, 40, status=404)


@breaks("leases last")
def live_session_cannot_be_resumed(script: Script) -> None:
    script.beat(14, 14.1, 40)
    script.register(16, 16.1, 40, resume=40, status=409)


@breaks("leases last")
def live_session_not_found_when_it_claims(script: Script) -> None:
    script.beat(14, 14.1, 40)
    script.call((16, 16.1), "task.claim", None, {"session_name": "s", "lease_token": 40}, {"status": 404})


@pytest.mark.parametrize(
    ("holder", "begin", "broken"),
    [
        pytest.param("a", 2.05, set(), id="being released"),
        pytest.param("a", 2.15, {"lock holds"}, id="released"),
        pytest.param("b", 2.15, {"lock holds"}, id="not yet requested"),
        pytest.param("b", 5.65, set(), id="perhaps not yet expired"),
        pytest.param("b", 5.75, {"lock holds"}, id="superseded"),
        pytest.param("unanswered", 30, set(), id="perhaps granted"),
        pytest.param(None, 2.15, set(), id="free after a wait"),
    ],
)
def test_conflict_must_name_a_possible_holder(holder: str | None, begin: float, broken: set[str]) -> None:
    script = good()
    script.acquire(0, 0, "unanswered", None)
    conflict = {"status": 409, "owner_id": holder}
    script.call((begin, begin + 0.01), "lock.acquire", "l", {"owner_id": "c"}, conflict)

    assert script.broken() == broken


def test_rivals_may_be_refused_and_holders_may_be_asked_to_retry() -> None:
    script = good()
    script.register(10, 10.1, 0, status=409)
    script.beat(11, 11.1, 40, status=429)
    script.acquire(20, 20.1, "c", 50)
    script.acquire(21, 21.1, "d", 0, status=409)
    script.renew(21, 21.1, "c", 50, status=503)

    assert script.broken() == set()


def claim_as_expired(script: Script, begin: float, end: float, lease: int) -> None:
    body = {"session_name": "s", "lease_token": lease, "max": 1, "wait_s": 1.0}
    script.call((begin, end), "task.claim", None, body, {"status": 409, "type": "lease-expired"})


@breaks("leases last")
def live_session_told_it_expired_when_it_claims(script: Script) -> None:
    script.beat(14, 14.1, 40)
    claim_as_expired(script, 16, 16.1, 40)


@pytest.mark.parametrize(("end", "lease"), [(20.1, 40), (16.1, 11)])
def test_claim_may_be_refused_once_its_lease_is_over_or_superseded(end: float, lease: int) -> None:
    script = good()
    script.beat(14, 14.1, 40)
    claim_as_expired(script, 16, end, lease)

    assert script.broken() == set()


@breaks("enqueued once")
def one_key_two_tasks(script: Script) -> None:
    script.enqueue(6, 6.1, "T", "t2")


@breaks("enqueued once")
def claimed_under_another_id(script: Script) -> None:
    script.claim(20, 20.1, "x", 60, 1, name="T")


@breaks("enqueued once")
def task_from_nowhere(script: Script) -> None:
    script.claim(20, 20.1, "x", 60, 1)


@breaks("claims")
def claim_with_two_winners(script: Script) -> None:
    script.claim(5, 5.1, "t", 25, 2, lease=2)


@breaks("claims")
def claim_token_goes_back(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.claim(30, 30.1, "u", 59, 2)


@breaks("claims")
def claim_token_and_attempt_go_back_together(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 2)
    script.claim(30, 30.1, "u", 59, 1)


@breaks("claims")
def attempt_counted_twice(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.claim(30, 30.1, "u", 70, 1)


@breaks("completions")
def completed_twice(script: Script) -> None:
    script.complete(6, 6.1, "t", 15)


@breaks("completions")
def completed_with_a_stale_token(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.claim(26, 26.1, "u", 70, 2)
    script.complete(27, 27.1, "u", 60)


@breaks("completions")
def claimed_after_its_completion(script: Script) -> None:
    script.claim(20, 20.1, "t", 60, 3)


@breaks("completions")
def completed_with_a_token_nobody_was_granted(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.complete(22, 22.1, "u", 61)


@breaks("claims last")
def live_claim_refused(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.complete(22, 22.1, "u", 60, status=412)


@breaks("claims last")
def live_claim_not_found(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.complete(22, 22.1, "u", 60, status=404)


@breaks("claims last")
def live_claim_given_away(script: Script) -> None:
    script.enqueue(20, 20.1, "U", "u")
    script.claim(21, 21.1, "u", 60, 1)
    script.claim(22, 22.1, "u", 70, 2)


@breaks("claims last")
def claim_given_away_within_the_lease_of_the_last_heartbeat(script: Script) -> None:
    script.enqueue(38, 38.1, "U", "u", ttl_s=30.0)
    script.claim(39, 39.1, "u", 60, 1)
    script.claim(43, 43.1, "u", 70, 2, lease=2)


@breaks("record")
def a_process_that_goes_on_after_an_unknown_outcome(script: Script) -> None:
    script.write(20, 21, 2, status=None)
    script.read(22, 23, 2)
    as_one_process(script)


@breaks("record")
def a_process_of_two_minds(script: Script) -> None:
    first = script.operations[0]
    script.operations.append(
        type(first)(
            process=first.process,
            op="register.read",
            key="other",
            input={},
            output={"status": 200, "value": None},
            invoke_ns=first.invoke_ns + 1,
            return_ns=first.invoke_ns + 2,
        )
    )


@pytest.mark.parametrize(("check", "defect"), DEFECTS, ids=lambda one: getattr(one, "__name__", one))
def test_defect_is_detected_by_its_check(check: str, defect: Defect) -> None:
    script = good()
    defect(script)

    assert check in script.broken()


def test_at_least_25_defects_are_registered() -> None:
    assert len(DEFECTS) >= 25


def test_undecided_register_search_is_a_finding() -> None:
    (finding,) = check_registers(good().record(), steps_max=1).findings

    assert finding.detail.startswith("not decided")


def test_findings_beyond_the_limit_are_summarised_as_a_count() -> None:
    script = good()
    for number in range(FINDINGS_MAX + 2):
        script.enqueue(20, 20.1, "T", f"twin-{number}")

    findings = script.results()["enqueued once"].findings

    assert [one.detail for one in findings[FINDINGS_MAX:]] == ["and 2 more"]


# --- the end of a run ----------------------------------------------------------------------------


def test_lost_task_is_detected() -> None:
    assert "nothing lost" in good().broken(final={}, is_drained=True)


def test_lost_task_that_was_never_claimed_is_detected() -> None:
    script = good()
    script.enqueue(20, 20.1, "U", "u")

    assert script.broken(final=FINAL) == {"nothing lost"}


def test_lost_completion_is_detected() -> None:
    final = {"t": {"status": "pending", "idempotency_key": "T"}}

    assert "nothing lost" in good().broken(final=final)


def test_task_not_completed_after_the_drain_is_detected() -> None:
    script = good()
    script.enqueue(20, 20.1, "U", "u")
    final = FINAL | {"u": {"status": "failed", "idempotency_key": "U"}}

    assert "nothing lost" in script.broken(final=final, is_drained=True)


def test_duplicated_task_is_detected() -> None:
    final = FINAL | {"t2": {"status": "completed", "idempotency_key": "T"}}

    assert "nothing lost" in good().broken(final=final)


def test_enqueue_with_unknown_outcome_may_be_present_or_missing_at_the_end() -> None:
    script = good()
    script.enqueue(20, 20.1, "U", None)

    assert script.broken(final=FINAL, is_drained=True) == set()
    present = FINAL | {"u": {"status": "completed", "idempotency_key": "U"}}
    assert script.broken(final=present, is_drained=True) == set()


# --- events --------------------------------------------------------------------------------------


def watched_by(script: Script, *places: int) -> set[str]:
    told = [
        seen("w1", script.events[n].index, script.events[n].kind, script.events[n].subject) for n in places
    ]
    return script.broken(events=script.events, watched=told)


def test_watcher_that_missed_an_event_is_detected() -> None:
    assert "watchers" in watched_by(good(), 0, 1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12)


def test_watcher_that_got_events_out_of_order_is_detected() -> None:
    assert "watchers" in watched_by(good(), 0, 1, 3, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12)


def test_watcher_that_got_an_event_twice_is_detected() -> None:
    assert "watchers" in watched_by(good(), 0, 1, 2, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)


def test_watcher_that_got_different_event_content_is_detected() -> None:
    script = good()
    told = [seen("w1", one.index, one.kind, one.subject, digest="other") for one in script.events]

    assert "watchers" in script.broken(events=script.events, watched=told)


def test_watcher_that_got_an_extra_event_is_detected() -> None:
    script = good()
    told = [seen("w1", one.index, one.kind, one.subject) for one in script.events]
    told.insert(1, seen("w1", 10, "lock_acquired", "l", sequence=9))

    assert "watchers" in script.broken(events=script.events, watched=told)


@pytest.mark.parametrize("index", [40, 39], ids=["twice", "out of order"])
def test_duplicate_or_unordered_event_in_the_history_is_detected(index: int) -> None:
    script = good()
    script.event(index, "session_updated", "s")

    assert script.broken(events=script.events) == {"watchers"}


@pytest.mark.parametrize("place", range(13))
def test_acknowledged_change_missing_from_the_event_history_is_detected(place: int) -> None:
    script = good()
    del script.events[place]

    assert "facts" in script.broken(events=script.events)


@pytest.mark.parametrize(("expiry", "is_held"), [(5, True), (10, True), (15, False), (25, True)])
def test_claim_is_not_granted_after_its_lease_expired(expiry: int, *, is_held: bool) -> None:
    script = Script()
    script.claim(1, 2, "t", 20, 1, lease=10)
    script.event(expiry, "session_expired", "w")

    assert script.results(events=script.events)["lease tokens"].held is is_held


@pytest.mark.parametrize(("begin", "status", "is_held"), [(1.5, 200, True), (3, 200, False), (3, 409, True)])
def test_heartbeat_is_not_accepted_once_the_log_is_known_to_be_past_its_expiry(
    begin, status, is_held
) -> None:
    script = Script()
    script.event(15, "session_expired", "s")
    script.claim(1, 2, "t", 20, 1)
    script.beat(begin, 4, 10, status=status)

    assert script.results(events=script.events)["lease tokens"].held is is_held


@pytest.mark.parametrize("count", [0, 1, 2])
@pytest.mark.parametrize(("status", "allowed"), [(200, {1}), (503, {0}), (None, {0, 1})])
@pytest.mark.parametrize(
    ("op", "kind", "body"),
    [
        ("register.write", "session_updated", {"value": 1}),
        ("lock.release", "lock_released", {"fencing_token": 1}),
        ("task.complete", "task_completed", {"claim_token": 1}),
    ],
)
def test_call_has_as_many_events_as_its_outcome_allows(op, kind, body, status, allowed, count) -> None:
    script = Script()
    script.call((0, 1), op, "k", body, None if status is None else {"status": status})
    for index in range(count):
        script.event(index, kind, "k")

    assert script.results(events=script.events)["facts"].held is (count in allowed)


@pytest.mark.parametrize(
    ("story", "broken"),
    [
        ("enqueued claimed requeued claimed started completed", set()),
        ("enqueued claimed failed retried claimed completed", set()),
        ("enqueued claimed requeued completed", {"facts"}),
        ("enqueued claimed claimed completed", {"facts"}),
        ("enqueued claimed enqueued claimed completed", {"facts"}),
    ],
)
def test_task_is_enqueued_once_and_completed_under_its_only_claim(story: str, broken: set[str]) -> None:
    script = Script()
    script.enqueue(0, 1, "T", "t")
    for index, step in enumerate(story.split()):
        script.event(index, f"task_{step}", "t")

    assert script.broken(events=script.events) == broken


def test_task_event_after_the_tasks_completion_is_detected() -> None:
    script = good()
    script.event(50, "task_completed", "t")

    assert "facts" in script.broken(events=script.events)


@pytest.mark.parametrize(
    ("story", "broken"),
    [
        ("a:retried b:retried a:claimed a:completed b:claimed b:completed", set()),
        ("b:enqueued a:retried b:retried a:claimed a:completed b:claimed b:completed", set()),
        ("a:retried b:retried a:claimed b:claimed a:completed b:completed", {"dependencies"}),
        ("a:retried b:retried a:claimed a:completed", {"dependencies"}),
        ("a:claimed a:completed b:claimed b:completed", {"dependencies"}),
    ],
)
def test_retried_dependency_chain_must_run_in_order_and_to_its_end(story: str, broken: set[str]) -> None:
    script = Script()
    for index, step in enumerate(story.split()):
        task, what = step.split(":")
        script.event(index, f"task_{what}", task)

    assert script.broken(events=script.events, chains=[["a", "b"]]) == broken


def test_empty_dependency_chain_is_a_finding() -> None:
    assert Script().broken(events=[], chains=[[]]) == {"dependencies"}


# --- valid histories, without findings -----------------------------------------------------------


@pytest.mark.parametrize("status", [409, 503, None], ids=["refused", "not done", "unknown"])
def test_unacknowledged_operations_cause_no_finding(status: int | None) -> None:
    script = good()
    answer = None if status is None else {"status": status}
    for op, key, body in [
        ("lock.acquire", "l", {"owner_id": "c", "ttl_s": 3.0}),
        ("session.register", "s", {}),
        ("session.heartbeat", "s", {"lease_token": 40}),
        ("task.enqueue", "U", {"idempotency_key": "U", "claim_ttl_s": 3.0}),
        ("task.claim", None, {"lease_token": 1}),
        ("task.complete", "u", {"claim_token": 45}),
        ("register.read", "r", {}),
    ]:
        script.call((20, 20.1), op, key, body, answer)
    script.acquire(21, 21.1, "d", 60)
    script.register(21, 21.1, 70)
    script.event(50, "lock_expired", "l")
    script.event(60, "lock_acquired", "l")
    script.event(70, "session_registered", "s")

    assert script.broken(final=FINAL, is_drained=True, events=script.events) == set()


def test_process_may_invoke_again_as_soon_as_its_call_returns() -> None:
    script = good()
    script.write(20, 21, 2)
    script.read(21, 22, 2)
    as_one_process(script)

    assert script.broken() == set()


def test_claim_without_task_data_is_no_finding() -> None:
    """Claims come without task data while PostgreSQL is down."""
    script = good()
    script.enqueue(20, 20.1, "U", "u")
    granted = {"id": "u", "claim_token": 60, "attempt": 1, "task_data": None}
    script.call((21, 21.1), "task.claim", "u", {"lease_token": 1}, {"status": 200, "tasks": [granted]})

    assert script.broken() == set()


def test_slow_registration_may_take_over_a_lease_that_expires_meanwhile() -> None:
    script = good()
    script.beat(14, 14.1, 40)
    script.register(19.5, 20.5, 50)

    assert script.broken() == set()


def test_slow_acquire_may_return_a_token_superseded_meanwhile() -> None:
    script = good()
    script.acquire(20, 25, "c", 50)
    script.acquire(24, 24.1, "d", 60)

    assert script.broken() == set()


def test_waiting_claim_may_be_granted_after_a_claim_invoked_later() -> None:
    script = good()
    script.enqueue(20, 20.1, "U", "u")
    script.claim(20.5, 25, "u", 70, 2)
    script.claim(21, 21.1, "u", 60, 1)

    assert script.broken() == set()


def test_release_with_unknown_outcome_may_have_freed_the_lock() -> None:
    script = good()
    script.acquire(20, 20.1, "c", 50)
    script.release(20.5, 21, "c", 50, status=None)
    script.acquire(21, 21.1, "d", 60)

    assert script.broken() == set()


@pytest.mark.parametrize(("begin", "revision"), [(2.05, 15), (2.2, 16)])
def test_read_need_only_reflect_the_calls_that_had_returned(begin: float, revision: int) -> None:
    script = good()
    script.read(begin, 3, 1, revision=revision)

    assert script.broken() == set()


def test_resumed_session_may_keep_its_lease_token() -> None:
    script = good()
    script.register(10, 10.1, 40, resume=40)

    assert script.broken() == set()


def test_acquire_with_unknown_outcome_may_have_advanced_the_token() -> None:
    script = good()
    script.acquire(20, 20.1, "c", None)
    script.acquire(24, 24.1, "d", 60)

    assert script.broken() == set()


def test_overlapping_acquires_may_take_effect_in_either_order() -> None:
    script = good()
    script.acquire(20, 21, "c", 60)
    script.acquire(20.5, 20.6, "d", 50, ttl_s=0.1)

    assert script.broken() == set()


def test_claim_of_a_session_without_heartbeats_may_end_early() -> None:
    script = good()
    script.enqueue(38, 38.1, "U", "u", ttl_s=30.0)
    script.claim(39, 39.1, "u", 60, 1)
    script.claim(50, 50.1, "u", 70, 2, lease=2)

    assert script.broken() == set()


def test_slack_tolerates_a_slightly_early_lock_takeover() -> None:
    script = good()
    script.acquire(20, 20.1, "c", 50)
    script.acquire(22.9, 22.95, "d", 60)

    assert script.broken() == {"lock holds"}
    assert script.broken(slack_s=0.5) == set()
