"""The state machine's contract: it handles any input, is deterministic, deduplicates and restores exactly."""

import pickle
import random
from functools import partial

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordination.machine import codec, commands
from coordination.machine.capture import array_header
from coordination.machine.commands import (
    COMPLETIONS_MAX,
    Batch,
    HeldTask,
    LockAcquire,
    LockRelease,
    SessionHeartbeat,
    SessionRegister,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TaskFail,
    TaskSpec,
    Tick,
)
from coordination.machine.deadlines import Deadlines, DueKind
from coordination.machine.events import Recorded
from coordination.machine.kinds import DependencyPolicy, Health, RejectionCode, SessionStatus, TaskStatus
from coordination.machine.machine import Machine
from coordination.machine.outcomes import Accepted, Directive, Outcome, Rejected
from coordination.machine.policy import Policy
from coordination.machine.rules.decision import MAX_RETRIES
from coordination.machine.rules.endings import backoff_ms
from coordination.machine.state import Final, State, has_outstanding, wall_ms
from tests.machine.driver import STAMP_MS, MachineDriver
from tests.machine.invariants import check_invariants, violated_invariants
from tests.machine.test_long_histories import Histories, _step

# Any input is handled


@given(st.binary(max_size=200))
def test_arbitrary_bytes_yield_outcomes_and_change_nothing(payload):
    machine = Machine()
    before = machine.snapshot()

    applied = machine.apply(payload)

    assert all(isinstance(outcome, Accepted | Rejected) for outcome in applied.outcomes)
    assert applied.events == []
    assert machine.snapshot() == before


@st.composite
def any_commands(draw):
    """Generate a command whose fields have the right types and arbitrary values."""
    kind = draw(st.sampled_from(list(commands.AnyCommand.__args__)))
    odd_ints = st.integers(-(2**63), 2**64 - 1) | st.integers(-2, 20)
    texts = st.sampled_from(["", "a", "b", "t1"]) | st.text(max_size=12)
    wanted = {
        bytes: st.sampled_from([b"", b"\0" * 16, b"r"]),
        str: texts,
        int: odd_ints,
        tuple[str, ...]: st.lists(texts, max_size=2).map(tuple),
        int | None: st.none() | odd_ints,
        str | None: st.none() | texts,
        TaskSpec: st.builds(
            TaskSpec,
            task_type=texts,
            priority=odd_ints,
            lesson_id=texts,
            max_retries=odd_ints,
            claim_ttl_ms=odd_ints,
            timeout_ms=odd_ints,
        ),
        Policy: st.builds(Policy, lease_ms=odd_ints, max_tasks=odd_ints, backoff_base_ms=odd_ints),
        tuple[commands.TimeWindow, ...]: st.lists(
            st.builds(commands.TimeWindow, start_ms=odd_ints, end_ms=odd_ints, days=odd_ints), max_size=1
        ).map(tuple),
        tuple[commands.TimeWindow, ...] | None: st.none(),
        tuple[str, ...] | None: st.none() | st.just(("x",)),
        tuple[commands.HeldTask, ...]: st.lists(
            st.builds(commands.HeldTask, task_id=texts, claim_token=odd_ints), max_size=2
        ).map(tuple),
        tuple[commands.TaskProgress, ...]: st.lists(
            st.builds(commands.TaskProgress, task_id=texts, claim_token=odd_ints, percent=odd_ints),
            max_size=2,
        ).map(tuple),
    }
    fields = {
        field.name: draw(wanted[field.type] if field.type in wanted else st.from_type(field.type))
        for field in msgspec.structs.fields(kind)
    }
    return kind(**fields)


@settings(max_examples=30)
@given(st.lists(any_commands(), max_size=20))
def test_commands_with_extreme_values_keep_the_invariants(generated):
    machine = Machine()
    for command in generated:
        machine.apply(codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=[command])))
    snapshot = machine.snapshot()

    machine.restore(snapshot)

    assert machine.snapshot() == snapshot
    broken = [rule for rule in violated_invariants(machine.state) if "exceed their bound" not in rule]
    assert not broken  # a new policy may set a bound below the current size


def test_undecodable_command_is_rejected_without_affecting_its_batch():
    good = LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000)
    payload = msgspec.msgpack.encode(
        [1, STAMP_MS, [[999, b"", "from a later version"], good, [50, b"", "", 7]]]
    )

    outcomes = Machine().apply(payload).outcomes

    assert [type(outcome) for outcome in outcomes] == [Rejected, Accepted, Rejected]
    assert outcomes[0].code is RejectionCode.UNDECODABLE


def test_deeply_nested_payload_is_rejected_as_undecodable():
    applied = Machine().apply(b"\x91" * 100_000)

    assert applied.outcomes[0].code is RejectionCode.UNDECODABLE


def test_batch_of_an_unknown_version_is_rejected():
    applied = Machine().apply(msgspec.msgpack.encode([3, STAMP_MS, []]))

    assert "version 1 to 2 expected, 3 found" in applied.outcomes[0].detail


# Deterministic


def test_replaying_a_log_gives_the_same_bytes():
    history = Histories()
    payloads: list[bytes] = []
    history.begin()
    real = history.machine.apply
    history.machine.apply = lambda payload: payloads.append(payload) or real(payload)  # type: ignore[method-assign]
    chance = random.Random(99)
    start = history.machine.snapshot()
    for _ in range(300):
        _step(history, chance)

    again = Machine()
    again.restore(start)
    for payload in payloads:
        again.apply(payload)

    assert again.snapshot() == history.machine.snapshot()


def test_results_derived_from_sets_have_a_deterministic_order():
    """Each process hashes strings differently, and so iterates over a set in a different order."""
    names = [f"n{number:02}" for number in range(12)]
    driver = MachineDriver()
    token = driver.register("ann", accepts_push=True, max_concurrent_tasks=len(names))
    driver.enqueue("first", required_capabilities=tuple(names))
    for name in names:
        driver.enqueue(name)
        driver.submit(commands.TaskAssign(task_id=name))
        driver.enqueue(f"after-{name}", depends_on=("first",))
        driver.submit(LockAcquire(lock_key=f"own-{name}", owner_id="ann", ttl_ms=1_000))
        driver.submit(LockAcquire(lock_key=f"wanted-{name}", owner_id="ben", ttl_ms=1_000))
        driver.submit(LockAcquire(lock_key=f"wanted-{name}", owner_id="ann", ttl_ms=1_000, wait_ms=1_000))
    beat = SessionHeartbeat(session_name="ann", lease_token=token)

    assert [directive.task_id for directive in driver.submit(beat).value.directives] == names
    refused = driver.submit(commands.TaskAssign(task_id="first", session_name="ann"))
    assert refused.detail.endswith(", ".join(names))
    applied = driver.apply(
        commands.TaskCancel(task_id="first"), commands.SessionDeregister(session_name="ann")
    )
    assert [one.event.subject for one in applied.events if one.event.subject[-3:] in names] == [
        kind + name for kind in ("after-", "", "wanted-", "own-") for name in names
    ]


def test_damaged_snapshot_is_refused_and_leaves_the_state_unchanged():
    driver = MachineDriver()
    driver.register("ann")
    before = driver.machine.snapshot()

    for damaged in (b"", before[:-1], b"\x91\x07"):
        with pytest.raises(codec.Undecodable):
            driver.machine.restore(damaged)

    assert driver.machine.snapshot() == before


def test_wall_clock_stamp_never_runs_backwards():
    driver = MachineDriver()
    driver.apply()
    driver.stamp_ms -= 5_000

    driver.register("ann")

    assert driver.machine.state.stamp_ms == STAMP_MS
    assert wall_ms(driver.machine.state, 1_000) == STAMP_MS + 1_000


def test_correcting_a_future_stamp_reopens_session_time_windows():
    driver = MachineDriver()
    token = driver.register("ann", time_windows=(commands.TimeWindow(end_ms=STAMP_MS + 60_000),))
    driver.enqueue("t")
    claim = commands.TaskClaim(session_name="ann", lease_token=token)
    driver.stamp_ms = 2 * STAMP_MS
    driver.apply()
    driver.stamp_ms = STAMP_MS
    assert driver.submit(claim).value.reason == "outside_window"

    (corrected,) = driver.apply(commands.StampCorrect(stamp_ms=STAMP_MS)).events

    assert (corrected.stamp_ms, corrected.event.ahead_ms) == (STAMP_MS, STAMP_MS)
    assert driver.submit(claim).value.grants


@pytest.mark.parametrize(("version", "kept_s"), [(1, 2 * 3_600), (2, 120)])
def test_hour_of_elections_extends_a_dead_owners_lock_by_at_most_four_leases(version, kept_s):
    """In batches of version 1, every election added one lease."""
    driver = MachineDriver(max_elapsed_ms=10_000)
    driver.version = version
    driver.submit(LockAcquire(lock_key="k", owner_id="dead", ttl_ms=5_000))
    for term in range(1, 361):
        driver.submit(Tick(elapsed_ms=10_000, term=term))
        driver.machine.restore(driver.machine.snapshot())

    state = driver.machine.state
    assert kept_s - 10 <= (state.locks["k"].expires_ms - state.clock_ms) / 1000 <= kept_s + 10


def test_new_term_extends_by_a_full_lease_again_after_a_stable_period():
    driver = MachineDriver(max_elapsed_ms=30_000)
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=5_000))
    storm = driver.apply(*(Tick(elapsed_ms=0, term=term) for term in range(1, 7)))
    driver.submit(Tick(elapsed_ms=30_000, term=6))

    later = driver.apply(Tick(elapsed_ms=0, term=7))

    assert [one.event.extended_ms // 1000 for one in storm.events + later.events] == [30] * 4 + [0, 0, 30]


def test_terms_without_any_deadline_do_not_use_up_the_extension_budget():
    driver = MachineDriver()
    driver.apply(*(Tick(elapsed_ms=0, term=term) for term in range(1, 9)))
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=5_000))

    (started,) = driver.apply(Tick(elapsed_ms=0, term=9)).events

    assert started.event.extended_ms == 30_000


def test_stale_row_cannot_enqueue_retry_or_delete_a_deleted_task():
    driver = MachineDriver()
    driver.enqueue("t")
    driver.apply(commands.TaskCancel(task_id="t"), commands.TaskDelete(task_id="t"))
    driver.machine.restore(driver.machine.snapshot())

    applied = driver.apply(
        TaskEnqueue(task_id="t", spec=TaskSpec(task_type="work"), seen_revision=1),
        commands.TaskRetry(task_id="t", spec=TaskSpec(task_type="work")),
        commands.TaskDelete(task_id="t", row_status="failed"),
    )

    assert [outcome.code for outcome in applied.outcomes] == ["conflict", "not-found", "not-found"]


def test_enqueue_from_a_row_older_than_a_forgotten_deletion_is_rejected():
    driver = MachineDriver(remembered_finals=1)
    for task_id in ("t", "u"):
        driver.enqueue(task_id)
        driver.submit(commands.TaskDelete(task_id=task_id))

    outcome = driver.submit(TaskEnqueue(task_id="t", spec=TaskSpec(task_type="work"), seen_revision=1))

    assert "read it again" in outcome.detail


@pytest.mark.parametrize(("version", "status"), [(1, "failed"), (2, "pending")])
def test_dependency_completed_in_its_row_overrides_cancelled_in_a_backup(version, status):
    driver = MachineDriver()
    driver.version = version
    driver.enqueue("a")
    driver.submit(commands.TaskCancel(task_id="a"))

    outcome = driver.submit(
        TaskEnqueue(task_id="b", spec=TaskSpec(task_type="work"), depends_on=("a",), done_depends=("a",))
    )

    assert outcome.value.status == status


@pytest.mark.parametrize(("version", "outcome"), [(1, Accepted), (2, Rejected)])
def test_retry_is_rejected_for_a_task_whose_row_is_completed(version, outcome):
    driver = MachineDriver()
    driver.version = version
    driver.enqueue("a")
    driver.submit(commands.TaskCancel(task_id="a"))

    retry = commands.TaskRetry(task_id="a", spec=TaskSpec(task_type="work"), row_status="completed")

    assert isinstance(driver.submit(retry), outcome)


@pytest.mark.parametrize(("version", "second"), [(1, Rejected), (2, Accepted)])
def test_overloaded_request_can_be_retried_with_the_same_id(version, second):
    driver = MachineDriver(max_locks=1)
    driver.version = version
    driver.submit(LockAcquire(lock_key="other", owner_id="o", ttl_ms=1_000))
    command = LockAcquire(request_id=b"r" * 16, lock_key="k", owner_id="me", ttl_ms=1_000)
    assert driver.submit(command).code is RejectionCode.OVERLOADED

    driver.wait(2_000)

    assert isinstance(driver.submit(command), second)


@pytest.mark.parametrize("stamp_ms", [0, STAMP_MS, STAMP_MS + 1])
def test_stamp_correction_to_zero_or_to_no_earlier_time_is_ignored(stamp_ms):
    driver = MachineDriver()

    assert driver.apply(commands.StampCorrect(stamp_ms=stamp_ms)).events == []
    assert driver.machine.state.stamp_ms == STAMP_MS


def test_backoff_doubles_up_to_its_ceiling_with_deterministic_jitter():
    policy = Policy(backoff_base_ms=1_000, backoff_max_ms=8_000)
    seeds = [str(number).encode() for number in range(200)]

    for retry, ceiling in [(1, 1_000), (2, 2_000), (3, 4_000), (4, 8_000), (50, 8_000)]:
        drawn = [backoff_ms(policy, retry, seed) for seed in seeds]
        assert drawn == [backoff_ms(policy, retry, seed) for seed in seeds]
        assert 0 <= min(drawn) < ceiling * 0.1
        assert ceiling * 0.9 < max(drawn) <= ceiling


# Exactly once


def test_repeated_request_returns_the_first_result_and_is_applied_once():
    driver = MachineDriver()
    driver.enqueue("t")
    token = driver.register("ann")
    claim = TaskClaim(request_id=b"c" * 16, session_name="ann", lease_token=token)

    first, second = driver.apply(claim, claim).outcomes
    revision = driver.machine.state.revision
    third = driver.submit(claim)

    assert first == second == third
    assert len(first.value.grants) == 1
    assert driver.machine.state.revision == revision


def test_request_deduplication_survives_a_snapshot_restore():
    driver, other = MachineDriver(), Machine()
    register = SessionRegister(request_id=b"r" * 16, session_id="i", session_name="ann")
    first = driver.submit(register)
    other.restore(driver.machine.snapshot())

    again = other.apply(codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=[register])))

    assert again.outcomes == [first]
    assert again.events == []


def test_oldest_remembered_outcomes_are_evicted_first():
    driver = MachineDriver(remembered_outcomes=2)
    keys = [bytes([number]) * 16 for number in range(1, 4)]
    for key in keys:
        driver.submit(LockAcquire(request_id=key, lock_key=key.hex(), owner_id="o", ttl_ms=1_000))

    assert list(driver.machine.state.remembered) == keys[1:]


def test_empty_claims_are_remembered_separately_and_evict_no_grant():
    driver = MachineDriver(remembered_outcomes=2, remembered_idle=3)
    token = driver.register("ann")
    driver.enqueue("t1")
    claims = [
        TaskClaim(request_id=bytes([n] * 16), session_name="ann", lease_token=token) for n in range(1, 8)
    ]
    granted = driver.submit(claims[0])

    empty = [driver.submit(claim) for claim in claims[1:]]
    driver.enqueue("t2")

    assert driver.submit(claims[0]) == granted
    assert driver.submit(claims[-1]) == empty[-1], "it acts no more although there is a task by now"
    assert len(driver.machine.state.remembered_idle) == 3


def test_incremental_snapshot_is_unaffected_by_concurrent_commands():
    driver = MachineDriver()
    token = driver.register("ann", max_concurrent_tasks=1_000)
    for number in range(600):
        driver.enqueue(f"t{number}")
    whole = driver.machine.snapshot()
    capture = driver.machine.capture()

    pieces = []
    for piece in capture:
        pieces.append(piece)
        driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=100))

    assert len(pieces) > 10
    assert b"".join(pieces) == whole
    assert driver.machine.snapshot() != whole
    assert not driver.machine.state.captures


def test_lock_changed_during_a_snapshot_is_captured_as_it_was():
    driver = MachineDriver()
    driver.submit(LockAcquire(lock_key="k", owner_id="me", ttl_ms=1_000))
    whole = driver.machine.snapshot()
    capture = driver.machine.capture()

    driver.submit(LockAcquire(lock_key="k", owner_id="me", ttl_ms=9_000))

    assert b"".join(capture) == whole
    assert driver.machine.snapshot() != whole


def test_closing_an_unfinished_snapshot_capture_releases_it():
    driver = MachineDriver()
    capture = driver.machine.capture()
    next(capture)

    capture.close()
    capture.close()

    assert not driver.machine.state.captures
    assert list(capture) == []


@pytest.mark.parametrize("length", [0, 1, 15, 16, 65_535, 65_536, 100_000])
def test_array_head_matches_msgpack(length):
    head = array_header(length)

    assert msgspec.msgpack.encode([None] * length) == head + b"\xc0" * length


def test_command_without_a_request_id_is_not_remembered():
    driver = MachineDriver()
    token = driver.register("ann")

    driver.submit(SessionHeartbeat(session_name="ann", lease_token=token))
    for owner_id in ("holds", "waits in vain"):
        driver.submit(LockAcquire(lock_key="k", owner_id=owner_id, ttl_ms=9_000, wait_ms=1))
    driver.wait(1)

    assert not driver.machine.state.remembered


# Revisions and events


def test_only_state_changes_advance_the_revision():
    driver = MachineDriver()
    token = driver.register("ann")
    refused = LockRelease(lock_key="k", owner_id="o", fencing_token=1)
    empty = TaskClaim(session_name="ann", lease_token=token)

    applied = driver.apply(refused, empty, LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000))

    assert (applied.first_revision, applied.last_revision) == (2, 2)
    assert [outcome.revision for outcome in applied.outcomes] == [1, 1, 2]


def test_idle_tick_advances_the_clock_but_not_the_revision():
    driver = MachineDriver()
    driver.submit(Tick(elapsed_ms=0, term=1))

    applied = driver.apply(Tick(elapsed_ms=250, term=1))

    assert applied.last_revision < applied.first_revision
    assert applied.events == []
    assert driver.machine.state.clock_ms == 250


def test_events_after_returns_later_events_or_none_once_evicted():
    driver = MachineDriver(event_ring=3)
    for number in range(6):
        driver.submit(
            LockAcquire(
                lock_key=f"k{number}",
                owner_id="o",
                ttl_ms=1_000,
            )
        )

    assert [one.revision for one in driver.machine.events_after(4)] == [5, 6]
    assert [one.revision for one in driver.machine.events_after(3)] == [4, 5, 6]
    assert driver.machine.events_after(6) == []
    assert driver.machine.events_after(2) is None


def test_events_after_result_is_unaffected_by_later_commands():
    driver = MachineDriver(event_ring=2)
    driver.enqueue("first")

    asked = driver.machine.events_after(0)
    for task_id in "abc":
        driver.enqueue(task_id)

    assert [one.event.task_id for one in asked] == ["first"]


def test_events_after_returns_none_for_a_partly_evicted_revision():
    driver = MachineDriver(event_ring=2)
    token = driver.register("ann")
    driver.enqueue("t", lesson_id="L")
    driver.submit(TaskClaim(session_name="ann", lease_token=token))  # a claim emits more than two events

    assert driver.machine.events_after(2) is None


def test_events_carry_their_kind_subject_and_actor():
    driver = MachineDriver()
    applied = driver.apply(
        SessionRegister(session_id="i", session_name="ann", actor="user:1"), Tick(elapsed_ms=0, term=3)
    )

    registered, term = applied.events
    assert (registered.event.kind, registered.event.subject, registered.actor) == (
        "session_registered",
        "ann",
        "user:1",
    )
    assert (term.event.kind, term.event.subject) == ("term_started", "cluster")
    assert driver.machine.state.term == 3


def test_outcomes_and_events_survive_encode_and_decode():
    driver = MachineDriver()
    applied = driver.apply(
        SessionRegister(session_id="i", session_name="ann"),
        LockRelease(lock_key="k", owner_id="o", fencing_token=1),
        LockAcquire(lock_key="k", owner_id="o", ttl_ms=1),
        LockAcquire(lock_key="k", owner_id="p", ttl_ms=1),
    )

    for sent, kind in ((applied.outcomes, list[Outcome]), (applied.events, list[Recorded])):
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=kind) == sent


# Time


def test_ticks_are_needed_only_while_a_deadline_is_outstanding():
    driver = MachineDriver()
    driver.enqueue("t")
    assert not has_outstanding(driver.machine.state)

    driver.register("ann")

    assert has_outstanding(driver.machine.state)
    driver.wait(31_000)
    assert not has_outstanding(driver.machine.state)


def test_released_lock_leaves_no_outstanding_deadline():
    driver = MachineDriver()
    token = driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=2_000)).value.fencing_token
    driver.submit(LockRelease(lock_key="k", owner_id="o", fencing_token=token))

    assert not has_outstanding(driver.machine.state)


def test_overdue_lease_counts_as_expired_before_a_tick_processes_it():
    driver = MachineDriver(max_expiries_per_tick=1, max_elapsed_ms=60_000)
    ann, ben = driver.register("ann"), driver.register("ben")
    driver.enqueue("t")
    driver.submit(TaskClaim(session_name="ben", lease_token=ben))
    driver.submit(LockAcquire(lock_key="k", owner_id="ben", ttl_ms=20_000))
    driver.submit(Tick(elapsed_ms=60_000, term=0))
    assert driver.machine.state.sessions["id-ben"].is_online

    refused = driver.submit(SessionHeartbeat(session_name="ben", lease_token=ben))
    taken = driver.submit(LockAcquire(lock_key="k", owner_id="ann", ttl_ms=1_000))
    again = driver.register("ben", lease_token=ben)

    assert refused.code is RejectionCode.LEASE_EXPIRED
    assert taken.value.state == "held"
    assert again > ben > ann
    assert driver.machine.state.tasks["t"].retry_count == 1
    check_invariants(driver.machine.state)


def test_overdue_claim_can_be_completed_before_a_tick_expires_it():
    """The token stays current until the task is claimed again, so the work is not lost."""
    driver = MachineDriver(max_expiries_per_tick=1, max_elapsed_ms=60_000, lease_ms=600_000)
    token = driver.register("ann")
    driver.enqueue("t", claim_ttl_ms=1_000)
    claimed = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=500))
    driver.submit(Tick(elapsed_ms=60_000, term=0))

    completed = driver.submit(TaskComplete(task_id="t", claim_token=claimed.claim_token))

    assert completed.value.status is TaskStatus.COMPLETED


def test_lock_granted_twice_in_one_tick_gets_increasing_fencing_tokens():
    driver = MachineDriver(max_elapsed_ms=60_000)
    driver.register("ann")
    driver.register("ben")
    driver.submit(LockAcquire(lock_key="k", owner_id="ann", ttl_ms=600_000))
    for waiter in ("ben", "cay"):
        driver.submit(LockAcquire(lock_key="k", owner_id=waiter, ttl_ms=600_000, wait_ms=600_000))

    applied = driver.apply(Tick(elapsed_ms=40_000, term=0))

    granted = [one.event for one in applied.events if one.event.kind == "lock_acquired"]
    assert [event.owner_id for event in granted] == ["ben", "cay"]
    assert granted[0].fencing_token < granted[1].fencing_token


# Bounds


def test_failure_cascades_down_a_long_dependency_chain_without_recursion():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t0", max_retries=0)
    for number in range(1, 3_000):
        driver.enqueue(f"t{number}", depends_on=(f"t{number - 1}",))
    claimed = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]

    driver.submit(TaskFail(task_id="t0", claim_token=claimed.claim_token))

    assert not driver.machine.state.tasks
    assert driver.machine.state.finals["t2999"].status is TaskStatus.FAILED


def test_failing_a_task_with_more_dependants_than_remembered_finals_succeeds():
    """The task is evicted from the finals by its dependants.

    Looking it up there would crash every member on each replay.
    """
    driver = MachineDriver(remembered_finals=10)
    token = driver.register("ann")
    driver.enqueue("first", max_retries=0)
    for number in range(20):
        driver.enqueue(f"t{number}", depends_on=("first",))
    claimed = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]

    answer = driver.submit(TaskFail(task_id="first", claim_token=claimed.claim_token)).value

    assert (answer.status, answer.claim_token) == (TaskStatus.FAILED, claimed.claim_token)


def test_expired_lock_changes_hands_even_after_max_locks_was_lowered():
    driver = MachineDriver(max_locks=3)
    for key in ("a", "b", "c"):
        driver.submit(LockAcquire(lock_key=key, owner_id="ann", ttl_ms=1))
    driver.submit(commands.PolicySet(policy=Policy(max_locks=1, max_expiries_per_tick=1)))
    driver.submit(Tick(elapsed_ms=2_000, term=0))

    assert driver.submit(LockAcquire(lock_key="c", owner_id="ben", ttl_ms=1)).value.owner_id == "ben"
    assert driver.submit(LockAcquire(lock_key="d", owner_id="ben", ttl_ms=1)).code is RejectionCode.OVERLOADED


def test_waiting_task_is_indexed_again_only_when_its_last_dependency_is_met(monkeypatch):
    """Each indexing visits all the dependencies that are left, and every member waits for it."""
    driver, indexed, index_task = MachineDriver(), [], State.index_task
    for task_id in "abc":
        driver.enqueue(task_id)
    driver.enqueue("last", depends_on=tuple("abc"), on_dependency_failure=DependencyPolicy.RELEASE)
    monkeypatch.setattr(
        State, "index_task", lambda state, task: (indexed.append(task.waiting_on), index_task(state, task))
    )

    for task_id in "bac":
        driver.apply(commands.TaskCancel(task_id=task_id))

    assert indexed == [()]
    assert "last" in driver.machine.state.queue


def test_enqueue_beyond_max_tasks_or_max_dependents_is_overloaded():
    driver = MachineDriver(max_tasks=2, max_dependents=1)
    driver.enqueue("a")
    driver.enqueue("b", depends_on=("a",))

    assert driver.enqueue("c").code is RejectionCode.OVERLOADED
    driver.machine.state.policy = msgspec.structs.replace(driver.machine.state.policy, max_tasks=9)
    assert driver.enqueue("c", depends_on=("a",)).code is RejectionCode.OVERLOADED


def test_retry_beyond_max_tasks_is_overloaded():
    driver = MachineDriver(max_tasks=1)
    driver.enqueue("a")

    refused = driver.submit(commands.TaskRetry(task_id="old", spec=TaskSpec(task_type="work")))

    assert refused.code is RejectionCode.OVERLOADED


def test_session_keeps_its_oldest_directives_when_over_the_limit():
    driver = MachineDriver(max_directives=2)
    token = driver.register("ann", max_concurrent_tasks=5)
    for number in range(4):
        driver.enqueue(f"t{number}")
    driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=4))
    for number in range(4):
        driver.submit(commands.TaskCancel(task_id=f"t{number}"))

    directives = driver.submit(SessionHeartbeat(session_name="ann", lease_token=token)).value.directives

    assert [directive.task_id for directive in directives] == ["t0", "t1"]


def test_progress_on_a_cancelled_claim_yields_one_cancel_directive_per_heartbeat():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t")
    grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
    driver.submit(commands.TaskCancel(task_id="t"))
    progress = (commands.TaskProgress(task_id="t", claim_token=grant.claim_token, percent=400),)
    beat = SessionHeartbeat(session_name="ann", lease_token=token, progress=progress)

    first, second = driver.apply(beat, beat).outcomes

    assert [d.kind for d in first.value.directives] == ["cancel_task"]
    assert [d.kind for d in second.value.directives] == ["cancel_task"]


def test_heartbeat_progress_renews_the_claim():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t", claim_ttl_ms=20_000)
    grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
    progress = (commands.TaskProgress(task_id="t", claim_token=grant.claim_token, percent=30, note="half"),)

    for _ in range(5):
        driver.wait(10_000)
        driver.submit(SessionHeartbeat(session_name="ann", lease_token=token, progress=progress))

    task = driver.machine.state.tasks["t"]
    assert (task.claim.token, task.claim.percent, task.claim.note) == (grant.claim_token, 30, "half")
    silent = (commands.TaskProgress(task_id="t", claim_token=grant.claim_token, percent=-1),)
    driver.submit(SessionHeartbeat(session_name="ann", lease_token=token, progress=silent))
    task = driver.machine.state.tasks["t"]
    assert (task.claim.percent, task.claim.note) == (30, "half")


def test_heartbeat_with_more_progress_entries_than_the_task_limit_is_rejected():
    driver = MachineDriver(max_concurrent_tasks=1)
    token = driver.register("ann", max_concurrent_tasks=1)
    progress = (
        commands.TaskProgress(task_id="a", claim_token=1),
        commands.TaskProgress(task_id="b", claim_token=1),
    )

    refused = driver.submit(SessionHeartbeat(session_name="ann", lease_token=token, progress=progress))

    assert refused.code is RejectionCode.VALIDATION


def test_policy_problems_names_out_of_range_values():
    assert Policy().problems() == []
    assert Policy(tick_slack_ms=0).problems() == []
    assert Policy(failure_threshold=0).problems() == ["failure_threshold must be positive, not 0"]
    assert "must be at least 0" in Policy(event_ring=-1).problems()[0]
    assert "must be at most" in Policy(lease_ms=10**15).problems()[0]


@pytest.mark.parametrize(
    "spec",
    [
        {"task_type": ""},
        {"priority": 1_001},
        {"max_retries": -1},
        {"lesson_id": "x" * 256},
        {"target_session": "x" * 256},
        {"required_capabilities": ("",)},
        {"required_capabilities": ("x",) * 101},
        {"claim_ttl_ms": -1},
        {"timeout_ms": -1},
    ],
)
def test_invalid_task_spec_is_rejected(spec):
    assert MachineDriver().enqueue("t", **spec).code is RejectionCode.VALIDATION


def test_values_exactly_at_their_limits_are_accepted():
    driver, longest, metadata = MachineDriver(), "x" * 255, "x" * 16_384
    policy = driver.machine.state.policy
    both = {"lesson_id": longest}
    token = driver.register(
        "ann", lease_ms=3_600_000, metadata=metadata, time_windows=(commands.TimeWindow(),) * 100, **both
    )
    driver.enqueue(longest, priority=-1_000, max_retries=MAX_RETRIES, **both)
    grant = claim(driver)
    progress = (commands.TaskProgress(task_id=longest, claim_token=grant.claim_token),) * 1_000

    outcomes = driver.apply(
        TaskEnqueue(
            task_id="t",
            spec=TaskSpec(task_type=longest, target_session=longest, required_capabilities=(longest,) * 100),
        ),
        commands.TaskRenew(task_id=longest, claim_token=grant.claim_token, percent=100, note=longest),
        SessionHeartbeat(session_name="ann", lease_token=token, progress=progress),
        SessionRegister(session_id="id-ann", session_name="ann", lease_token=token, max_concurrent_tasks=1),
        commands.TasksComplete(tasks=(HeldTask(task_id="t", claim_token=1),) * COMPLETIONS_MAX),
        commands.AffinitySet(affinity_id=longest, session_name="ann", score_milli=0, **both),
        LockAcquire(lock_key=longest, owner_id=longest, ttl_ms=policy.max_lock_ttl_ms, metadata=metadata),
    ).outcomes

    assert [outcome for outcome in outcomes if isinstance(outcome, Rejected)] == []


def test_enqueue_and_retry_reject_invalid_ids_delays_and_dependencies():
    driver = MachineDriver()
    spec = TaskSpec(task_type="work")

    for command in (
        TaskEnqueue(task_id="", spec=spec),
        TaskEnqueue(task_id="t", spec=spec, delay_ms=-1),
        TaskEnqueue(task_id="t", spec=spec, depends_on=("",)),
        commands.TaskRetry(task_id="t", spec=spec, attempts=-1),
        commands.TaskRetry(task_id="", spec=spec),
        commands.TaskRetry(task_id="t", spec=spec, depends_on=("",)),
    ):
        assert driver.submit(command).code is RejectionCode.VALIDATION


@pytest.mark.parametrize(
    "fields",
    [
        {"capabilities": ("",)},
        {"metadata": "x" * 16_385},
        {"lesson_id": "x" * 256},
        {"time_windows": (commands.TimeWindow(start_ms=5, end_ms=5),)},
        {"time_windows": (commands.TimeWindow(from_minute=600, to_minute=600),)},
        {"time_windows": (commands.TimeWindow(days=128),)},
        {"time_windows": (commands.TimeWindow(),) * 101},
        {"lease_ms": -1},
        {"lease_ms": 3_600_001},
    ],
)
def test_invalid_session_registration_is_rejected(fields):
    command = SessionRegister(session_id="i", session_name="ann", **fields)

    assert MachineDriver().submit(command).code is RejectionCode.VALIDATION


@pytest.mark.parametrize(
    "fields", [{"lock_key": ""}, {"metadata": "x" * 16_385}, {"wait_ms": 600_001}, {"owner_id": ""}]
)
def test_invalid_lock_request_is_rejected(fields):
    command = LockAcquire(**({"lock_key": "k", "owner_id": "o", "ttl_ms": 1} | fields))

    assert MachineDriver().submit(command).code is RejectionCode.VALIDATION


def test_claim_renew_lesson_and_other_commands_reject_invalid_values():
    driver = MachineDriver()
    token = driver.register("ann")
    held = driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000)).value.fencing_token
    driver.enqueue("t", max_retries=3)
    grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]

    for command in (
        TaskClaim(session_name="ann", lease_token=token, task_types=("",)),
        commands.TaskRenew(task_id="t", claim_token=grant.claim_token, note="x" * 256),
        commands.TasksComplete(tasks=()),
        commands.TasksComplete(tasks=(HeldTask(task_id="t", claim_token=1),) * (COMPLETIONS_MAX + 1)),
        commands.LockRenew(lock_key="k", owner_id="o", fencing_token=held, ttl_ms=-1),
        commands.LessonArchive(lesson_id=""),
        commands.LessonDelete(lesson_id=""),
        commands.AffinitySet(affinity_id="", session_name="ann", lesson_id="L" * 1_000),
        commands.RevisionRaise(revision=2**63),
    ):
        assert driver.submit(command).code is RejectionCode.VALIDATION, command


def test_max_retries_cannot_be_lowered_below_the_retries_used():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t")
    grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
    driver.submit(TaskFail(task_id="t", claim_token=grant.claim_token))

    assert driver.submit(commands.TaskUpdate(task_id="t", max_retries=0)).code is RejectionCode.VALIDATION


def test_reregistered_session_starts_idle_healthy_and_without_failures():
    driver = MachineDriver()
    driver.register("ann")
    driver.submit(commands.SessionFailure(session_name="ann", reason="test"))
    driver.submit(commands.SessionDeregister(session_name="ann"))

    driver.register("ann")

    session = driver.machine.state.sessions["id-ann"]
    assert (session.status, session.health, session.consecutive_failures) == (
        SessionStatus.IDLE,
        Health.HEALTHY,
        0,
    )


def test_invariant_checker_names_each_violation():
    driver = MachineDriver()
    token = driver.register("ann", max_concurrent_tasks=1)
    driver.enqueue("t", lesson_id="L")
    driver.submit(TaskClaim(session_name="ann", lease_token=token))
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000))
    state = driver.machine.state
    session, task, lock = state.sessions["id-ann"], state.tasks["t"], state.locks["k"]
    check_invariants(state)

    session.current_task_count = 2
    session.status = SessionStatus.IDLE
    session.lease_token = 99
    task.status = TaskStatus.COMPLETED
    task.retry_count = 9
    task.claim.token = 99
    task.claim.deadline_ms = 1
    task.waiting_on = ("t", "gone")
    lock.owner_id = ""
    lock.fencing_token = 99
    state.lessons["L"].tasks_failed = -1
    state.claims_index.clear()

    found = " ".join(violated_invariants(state))
    for words in (
        "counts 2 tasks",
        "more than its 1",
        "is idle with",
        "from the future",
        "still live",
        "retried 9 of 3",
        "before it may run",
        "outlives its attempt",
        "which are over",
        "wait for each other",
        "below nothing",
        "held by nobody",
        "claims_index is",
    ):
        assert words in found
    with pytest.raises(AssertionError, match="counts 2 tasks"):
        check_invariants(state)


def test_invariant_checker_detects_dead_holders_duplicate_owners_and_bounds():
    driver = MachineDriver()
    token = driver.register("ann", max_concurrent_tasks=2)
    driver.enqueue("t", lesson_id="L")
    driver.submit(TaskClaim(session_name="ann", lease_token=token))
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000))
    driver.submit(LockAcquire(lock_key="k", owner_id="p", ttl_ms=1_000, wait_ms=1_000))
    state = driver.machine.state
    session = state.sessions["id-ann"]
    session.status = SessionStatus.OFFLINE
    session.directives = (msgspec.msgpack.decode(b"\x91\xabcancel_task", type=Directive),)
    state.locks["k"].owner_id = "p"
    state.lessons.clear()
    state.policy = msgspec.structs.replace(state.policy, max_locks=0)
    state.queue.add("ghost", TaskSpec(task_type="work"), 0, 0)

    found = " ".join(violated_invariants(state))

    for words in (
        "with lease token",
        "offline with directives",
        "which is not live",
        "stands twice",
        "no counters",
        "1 locks exceed",
        "should hold",
    ):
        assert words in found


def test_invariant_checker_detects_status_mismatches_and_stale_deadlines():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t")
    driver.submit(TaskClaim(session_name="ann", lease_token=token))
    driver.enqueue("u")
    state = driver.machine.state
    state.tasks["u"].status = TaskStatus.ASSIGNED
    state.sessions["id-ann"].current_task_count = 0
    state.finals["t"] = msgspec.convert(["t", "failed", 0, 0, 0, "", 1], type=Final)
    state.sessions["id-ann"].lease_expires_ms = 5

    found = " ".join(violated_invariants(state))

    for words in ("busy without a task", "both live and final", "assigned with claim None", "is due next"):
        assert words in found


def test_departure_list_is_bounded_and_the_longest_offline_session_is_evicted():
    driver = MachineDriver(max_sessions=2)
    driver.register("ben")
    driver.submit(commands.SessionDeregister(session_name="ben"))
    for _ in range(200):
        driver.register("ann")
        driver.submit(commands.SessionDeregister(session_name="ann"))

    assert len(driver.machine.state.departures) < 100
    driver.register("cay")
    assert [session.session_name for session in driver.machine.state.sessions.values()] == ["ann", "cay"]


def test_failover_leaves_healthy_sessions_healthy():
    driver = MachineDriver(max_elapsed_ms=60_000)
    driver.register("ann")
    driver.submit(Tick(elapsed_ms=14_000, term=0))

    driver.submit(Tick(elapsed_ms=20_000, term=1))

    assert driver.machine.state.sessions["id-ann"].health is Health.HEALTHY


def test_custom_lease_sets_expiry_heartbeat_interval_and_health_thresholds():
    driver = MachineDriver(tick_slack_ms=0)
    command = SessionRegister(session_id="id-ann", session_name="ann", lease_ms=300_000)
    granted = driver.submit(command).value
    session = driver.machine.state.sessions["id-ann"]
    assert (granted.lease_ms, granted.heartbeat_interval_ms) == (300_000, 100_000)

    seen = []
    for wait_ms in (149_000, 1_000, 99_000, 1_000):
        driver.wait(wait_ms)
        seen.append(session.health)
    assert seen == [Health.HEALTHY, Health.DEGRADED, Health.DEGRADED, Health.UNHEALTHY]

    beat = driver.submit(SessionHeartbeat(session_name="ann", lease_token=granted.lease_token)).value
    assert (beat.lease_ms, session.health) == (300_000, Health.HEALTHY)
    driver.wait(299_000)
    assert session.is_online
    driver.wait(1_000)
    assert not session.is_online


def test_one_millisecond_lease_expires_after_the_tick_slack():
    driver = MachineDriver(tick_slack_ms=250)
    driver.register("ann", lease_ms=1)

    driver.wait(250)
    assert driver.machine.state.sessions["id-ann"].is_online

    driver.wait(1)
    assert not driver.machine.state.sessions["id-ann"].is_online


def test_resumed_session_does_not_inherit_its_custom_lease():
    driver = MachineDriver(tick_slack_ms=0)
    token = driver.register("ann", lease_ms=300_000)

    resumed = driver.submit(SessionRegister(session_id="id-ann", session_name="ann", lease_token=token)).value

    assert (resumed.how, resumed.lease_ms, resumed.heartbeat_interval_ms) == ("resumed", 30_000, 10_000)
    driver.wait(30_000)
    assert not driver.machine.state.sessions["id-ann"].is_online


def test_new_term_extends_custom_and_default_leases_equally():
    driver = MachineDriver(tick_slack_ms=0)
    driver.register("ann", lease_ms=300_000)
    driver.register("ben")

    driver.submit(Tick(elapsed_ms=0, term=1))

    leases = [session.lease_expires_ms for session in driver.machine.state.sessions.values()]
    assert leases == [300_000 + 30_000, 30_000 + 30_000]


def test_only_consecutive_task_failures_fail_a_session():
    driver = MachineDriver()
    token = driver.register("ann")
    for number, kind in enumerate([TaskFail, TaskFail, TaskComplete, TaskFail, TaskFail, TaskFail]):
        assert driver.machine.state.sessions["id-ann"].status is SessionStatus.IDLE
        driver.enqueue(f"t{number}", max_retries=0)
        grant = driver.submit(TaskClaim(session_name="ann", lease_token=token)).value.grants[0]
        driver.submit(kind(task_id=grant.task_id, claim_token=grant.claim_token))

    assert driver.machine.state.sessions["id-ann"].status is SessionStatus.FAILED


def test_deadline_moved_by_one_millisecond_is_not_due_early():
    deadlines = Deadlines()
    deadlines.locks.touch("k", 10)
    deadlines.locks.touch("k", 11)

    assert deadlines.head(lambda kind, key: 11, 10) is None
    assert deadlines.head(lambda kind, key: 11, 11) == (11, DueKind.LOCK, "k")
    deadlines.locks.touch("k", None)
    assert deadlines.head(lambda kind, key: 11, 11) is None


def test_deadlines_keep_their_order_when_stale_entries_are_purged():
    deadlines, held = Deadlines(), {"late": 900, "early": 5}
    for key, due_ms in held.items():
        deadlines.locks.touch(key, due_ms)
    for number in range(200):
        deadlines.locks.touch(f"k{number}", 1_000)
        deadlines.locks.touch(f"k{number}", None)

    assert deadlines.head(lambda kind, key: held.get(key), 5) == (5, DueKind.LOCK, "early")


def test_tick_inspects_no_deadline_that_is_not_yet_due():
    """Otherwise one tick would update the deadline of every renewed record, and the member would be silent meanwhile."""
    deadlines = Deadlines()
    for number in range(1_000):
        deadlines.locks.touch(f"k{number}", number)
    asked = []

    def renewed(kind, key):
        asked.append(key)
        return 5_000

    assert deadlines.head(renewed, 2) is None
    assert asked == ["k0", "k1", "k2"]


def test_finished_work_leaks_no_memory_and_a_held_lock_still_expires_on_time():
    driver = MachineDriver(remembered_finals=10, event_ring=10, max_sessions=10)
    driver.submit(LockAcquire(lock_key="held", owner_id="o", ttl_ms=5_000))
    driver.enqueue("never claimed", priority=1_000)
    driver.enqueue("nor this", priority=-1_000)

    def size_after(numbers):
        for name in map(str, numbers):
            lease = driver.register(name)
            driver.enqueue(name, task_type=name)
            command = TaskClaim(session_name=name, lease_token=lease, task_types=(name,))
            (grant,) = driver.submit(command).value.grants
            driver.submit(LockAcquire(lock_key=name, owner_id=name, ttl_ms=3_600_000))
            driver.submit(TaskComplete(task_id=name, claim_token=grant.claim_token))
            driver.submit(commands.SessionDeregister(session_name=name, lease_token=lease))
        return len(pickle.dumps(driver.machine.state))

    early, late = size_after(range(100)), size_after(range(100, 1_000))

    assert late < 2 * early
    driver.wait(5_000)
    assert list(driver.machine.state.locks) == ["held"]
    driver.wait(1_000)
    assert not driver.machine.state.locks


# Interactions between the rules for claims, sessions and locks


def claim(driver, name="ann"):
    token = driver.machine.state.session_named(name).lease_token
    return driver.submit(TaskClaim(session_name=name, lease_token=token)).value.grants[0]


def queue_for_lock(driver, owner_id, wait_ms):
    """Wait for lock k as `owner_id`, and return the result. Calling it again shows how the wait ended."""
    request_id = owner_id.encode().ljust(16)
    command = LockAcquire(
        request_id=request_id, lock_key="k", owner_id=owner_id, ttl_ms=9_000, wait_ms=wait_ms
    )
    return driver.submit(command).value


def test_progress_with_a_stale_token_does_not_renew_a_later_claim():
    driver = MachineDriver()
    token, _ = driver.register("ann"), driver.register("ben")
    driver.enqueue("t", claim_ttl_ms=1_000)
    progress = (commands.TaskProgress(task_id="t", claim_token=claim(driver).claim_token, percent=50),)
    driver.wait(2_000)
    granted = claim(driver, "ben")
    driver.wait(500)

    driver.submit(SessionHeartbeat(session_name="ann", lease_token=token, progress=progress))

    assert driver.machine.state.tasks["t"].claim.expires_ms == granted.expires_ms


@pytest.mark.parametrize(("ttl_ms", "timeout_ms"), [(5_000, 60_000), (60_000, 5_000)])
def test_claim_ttl_is_the_shorter_of_claim_ttl_and_attempt_timeout(ttl_ms, timeout_ms):
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("t", claim_ttl_ms=ttl_ms, timeout_ms=timeout_ms)

    granted = claim(driver)
    renewed = driver.submit(commands.TaskRenew(task_id="t", claim_token=granted.claim_token)).value

    assert granted.ttl_ms == renewed.ttl_ms == 5_000


@pytest.mark.parametrize(
    ("ttl_ms", "timeout_ms", "names_timeouts", "error"),
    [
        (60_000, 1_500, True, "timed out: the attempt reached its timeout_s of 1.5"),
        (1_500, 60_000, True, "claim expired"),
        (1_500, 0, True, "claim expired"),
        (60_000, 1_500, False, "claim expired"),  # as older log entries are replayed
    ],
)
def test_error_tells_a_timeout_from_a_claim_that_was_not_renewed(ttl_ms, timeout_ms, names_timeouts, error):
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("t", claim_ttl_ms=ttl_ms, timeout_ms=timeout_ms)
    claim(driver)

    applied = driver.apply(commands.Tick(elapsed_ms=2_000, term=0, names_timeouts=names_timeouts))

    (directive,) = driver.machine.state.session_named("ann").directives
    assert applied.events[0].event.error == directive.reason == error


@pytest.mark.parametrize("limit", ["claim_ttl_ms", "timeout_ms"])
@pytest.mark.parametrize(("allows_for_delivery", "told"), [(True, "assigned"), (False, "cancel_task")])
def test_pushed_task_has_its_whole_time_left_at_the_next_heartbeat(limit, allows_for_delivery, told):
    """Older log entries made no allowance, so a short task could use up its retries before anybody heard of it."""
    driver = MachineDriver()
    lease_token = driver.register("ann", accepts_push=True, lease_ms=90_000)
    driver.enqueue("t", **{limit: 5_000})
    driver.submit(commands.TaskAssign(task_id="t", allows_for_delivery=allows_for_delivery))

    driver.wait(30_000)
    beat = driver.submit(commands.SessionHeartbeat(session_name="ann", lease_token=lease_token))

    (directive,) = beat.value.directives
    assert directive.kind == told
    assert not allows_for_delivery or directive.grant.ttl_ms == 5_000


def busy_cluster():
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("t", lesson_id="L")
    claim(driver)
    driver.submit(LockAcquire(lock_key="k", owner_id="ann", ttl_ms=60_000))
    queue_for_lock(driver, "ben", 1_000)
    return driver


def test_new_term_extends_lock_waits_and_claims_and_renewal_keeps_the_extension():
    driver = busy_cluster()

    driver.submit(Tick(elapsed_ms=2_000, term=1))

    check_invariants(driver.machine.state)
    assert queue_for_lock(driver, "ben", 1_000).state == "queued"
    token = driver.machine.state.tasks["t"].claim.token
    assert driver.submit(commands.TaskRenew(task_id="t", claim_token=token)).value.ttl_ms == 628_000


@pytest.mark.parametrize("command", [Tick(elapsed_ms=0, term=1), commands.LessonDelete(lesson_id="L")])
def test_bulk_change_does_not_leak_into_a_snapshot_begun_before_it(command):
    driver = busy_cluster()
    whole, capture = driver.machine.snapshot(), driver.machine.capture()

    driver.submit(command)

    assert b"".join(capture) == whole != driver.machine.snapshot()


@pytest.mark.parametrize(
    "command",
    [
        commands.PolicySet(policy=Policy(heartbeat_interval_ms=1_000)),
        LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000),
        commands.SessionUpdate(session_name="ben", health=Health.HEALTHY),
    ],
)
def test_shortened_deadline_is_indexed_as_on_a_restored_member(command):
    driver = MachineDriver()
    driver.register("ben")
    driver.submit(commands.SessionUpdate(session_name="ben", health=Health.UNHEALTHY))
    driver.machine.restore(driver.machine.snapshot())
    driver.wait(1_000)
    driver.register("ann")
    driver.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=60_000))

    driver.submit(command)

    check_invariants(driver.machine.state)


def test_overdue_lock_goes_to_the_first_live_waiter_before_a_tick_expires_it():
    driver = MachineDriver(max_expiries_per_tick=1)
    driver.submit(LockAcquire(lock_key="before", owner_id="o", ttl_ms=1))
    driver.submit(LockAcquire(lock_key="k", owner_id="ann", ttl_ms=500))
    queue_for_lock(driver, "ben", 1_000)
    queue_for_lock(driver, "cay", 60_000)
    driver.submit(Tick(elapsed_ms=2_000, term=0))

    assert queue_for_lock(driver, "dan", 60_000).state == "queued"
    driver.submit(Tick(elapsed_ms=0, term=0))

    assert [queue_for_lock(driver, name, 1).state for name in ("ben", "cay", "dan")] == [
        "expired",
        "held",
        "queued",
    ]


def test_deregistering_ends_only_that_sessions_lock_wait():
    driver = busy_cluster()
    driver.register("cay")
    queue_for_lock(driver, "cay", 1_000)

    driver.submit(commands.SessionDeregister(session_name="cay"))

    assert [queue_for_lock(driver, name, 1).state for name in ("ben", "cay")] == ["queued", "expired"]


def test_failed_session_recovers_only_by_explicit_transition_to_idle():
    driver = MachineDriver(failure_threshold=1)
    token = driver.register("ann")
    driver.enqueue("t")
    driver.submit(TaskFail(task_id="t", claim_token=claim(driver).claim_token))
    session = driver.machine.state.sessions["id-ann"]

    driver.register("ann", lease_token=token)
    driver.submit(SessionHeartbeat(session_name="ann", lease_token=token, status=SessionStatus.PAUSED))
    assert (session.status, session.consecutive_failures) == (SessionStatus.FAILED, 1)

    driver.submit(commands.SessionTransition(session_name="ann", to=SessionStatus.IDLE))
    assert (session.status, session.consecutive_failures) == (SessionStatus.IDLE, 0)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (commands.SessionUpdate, {"max_concurrent_tasks": 9}),
        (commands.SessionTransition, {"to": SessionStatus.PAUSED}),
        (commands.SessionFailure, {}),
    ],
)
def test_session_command_with_a_superseded_lease_token_is_rejected(kind, fields):
    driver = MachineDriver()
    superseded = driver.register("ann")
    driver.submit(commands.SessionDeregister(session_name="ann"))
    current = driver.register("ann")

    refused = driver.submit(kind(session_name="ann", lease_token=superseded, **fields))
    accepted = driver.submit(kind(session_name="ann", lease_token=current, **fields))

    assert refused.code is RejectionCode.LEASE_EXPIRED
    assert (refused.revision, accepted.revision) == (current, current + 1)


def test_session_takes_the_attributes_of_its_latest_registration_and_update():
    driver = MachineDriver()
    driver.register("ann", user="first")
    driver.submit(commands.SessionDeregister(session_name="ann"))

    driver.register("ann", user="second", tier="manager")
    driver.submit(commands.SessionUpdate(session_name="ann", capabilities=("gpu",), accepts_push=True))

    ann = driver.machine.state.sessions["id-ann"]
    assert (ann.user, ann.tier, ann.capabilities, ann.accepts_push) == ("second", "manager", ("gpu",), True)


def test_deleting_a_lesson_or_task_leaves_other_lessons_intact():
    driver = MachineDriver()
    driver.register("ann", lesson_id="M")
    for task_id in ("L1", "M1", "M2", "M3"):
        driver.enqueue(task_id, lesson_id=task_id[0])
        driver.submit(TaskComplete(task_id=task_id, claim_token=claim(driver).claim_token))
    driver.enqueue("M4", lesson_id="M")
    state = driver.machine.state

    driver.apply(commands.LessonDelete(lesson_id="L"), *[commands.TaskDelete(task_id="M1")] * 2)

    assert [final.lesson_id for final in state.finals.values()] == ["", "M", "M"]
    assert (state.lessons["M"].tasks_total, state.lessons["M"].tasks_completed) == (3, 2)
    assert state.sessions["id-ann"].lesson_id == state.tasks["M4"].spec.lesson_id == "M"
    assert list(state.affinities["id-ann"]) == ["M"]


def test_pushed_tasks_count_towards_a_claims_max_tasks():
    driver = MachineDriver()
    token = driver.register("ann", accepts_push=True)
    driver.enqueue("pushed")
    driver.submit(commands.TaskAssign(task_id="pushed"))
    driver.enqueue("queued")

    answer = driver.submit(TaskClaim(session_name="ann", lease_token=token, max_tasks=1)).value

    assert [grant.task_id for grant in answer.grants] == ["pushed"]


def test_dependency_events_carry_the_number_of_remaining_dependencies():
    """A node wakes the waiting claims when that number reaches zero."""
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("a")
    driver.enqueue("b")
    driver.enqueue("both", depends_on=("a", "b"))

    waiting = []
    for grant in (claim(driver), claim(driver)):
        applied = driver.apply(TaskComplete(task_id=grant.task_id, claim_token=grant.claim_token))
        waiting += [one.event.waiting for one in applied.events if one.event.subject == "both"]

    assert waiting == [1, 0]


def test_busy_time_counts_from_the_claim_for_single_and_batch_completion():
    driver = MachineDriver()
    driver.register("ann")
    driver.enqueue("a")
    driver.enqueue("b")
    driver.wait(5_000)
    a, b = claim(driver), claim(driver)
    driver.wait(2_000)

    driver.submit(TaskComplete(task_id="a", claim_token=a.claim_token))
    driver.wait(1_000)
    driver.submit(commands.TasksComplete(tasks=(HeldTask(task_id="b", claim_token=b.claim_token),)))

    assert driver.machine.state.sessions["id-ann"].busy_ms == 2_000 + 3_000


def test_name_and_lock_conflicts_report_the_remaining_time():
    driver = MachineDriver(tick_slack_ms=0)
    driver.register("ann", lease_ms=9_000)
    driver.submit(LockAcquire(lock_key="k", owner_id="ann", ttl_ms=7_000))
    driver.wait(2_000)

    name = driver.submit(SessionRegister(session_id="other", session_name="ann"))
    lock = driver.submit(LockAcquire(lock_key="k", owner_id="ben", ttl_ms=1))

    assert (name.data["lease_expires_in_ms"], lock.data["expires_in_ms"]) == (7_000, 5_000)


def test_lock_keeps_the_metadata_last_given_by_its_holder():
    driver = MachineDriver(max_waiters_per_lock=1)

    def after(owner_id, metadata):
        command = LockAcquire(lock_key="k", owner_id=owner_id, ttl_ms=1_000, wait_ms=1_000, metadata=metadata)
        assert isinstance(driver.submit(command), Accepted)
        return driver.machine.state.locks["k"].metadata

    assert [after("ann", metadata) for metadata in ("[1]", "", "[2]")] == ["[1]", "[1]", "[2]"]
    assert [after("ben", metadata) for metadata in ("[3]", "[4]")] == ["[2]", "[2]"]
    driver.submit(LockRelease(lock_key="k", owner_id="", fencing_token=0, force=True, reason="test"))
    assert driver.machine.state.locks["k"].metadata == "[4]"


def test_consecutive_failures_are_reset_only_by_setting_health_to_healthy():
    driver = MachineDriver()
    token = driver.register("ann")
    driver.enqueue("t")
    driver.submit(TaskFail(task_id="t", claim_token=claim(driver).claim_token))
    session = driver.machine.state.sessions["id-ann"]

    driver.submit(commands.SessionUpdate(session_name="ann", health=Health.DEGRADED))
    driver.submit(SessionHeartbeat(session_name="ann", lease_token=token))
    driver.submit(commands.SessionTransition(session_name="ann", to=SessionStatus.PAUSED))
    driver.submit(commands.SessionUpdate(session_name="ann", health=Health.UNHEALTHY))
    assert session.consecutive_failures == 1

    driver.submit(commands.SessionUpdate(session_name="ann", health=Health.HEALTHY))
    assert session.consecutive_failures == 0


@pytest.mark.parametrize(
    "command_for", [commands.TaskDelete, partial(commands.TaskRetry, spec=TaskSpec(task_type="work"))]
)
def test_delete_and_retry_adjust_the_counters_of_the_lesson_in_the_machine(command_for):
    """The task's row may be out of date and name another lesson."""
    driver = MachineDriver()
    driver.register("ann")
    for task_id in ("failed", "other"):
        driver.enqueue(task_id, lesson_id="L")
        driver.submit(TaskFail(task_id=task_id, claim_token=claim(driver).claim_token, retryable=False))
    driver.enqueue("cancelled", lesson_id="L")
    driver.submit(commands.TaskCancel(task_id="cancelled"))

    driver.apply(command_for(task_id="failed"), command_for(task_id="cancelled"))

    lesson = driver.machine.state.lessons["L"]
    assert (lesson.tasks_total, lesson.tasks_failed) == (1, 1)


def test_deleting_a_lesson_without_tasks_clears_it_from_sessions_and_affinities():
    driver = MachineDriver()
    driver.register("ann", lesson_id="L")
    driver.submit(commands.AffinitySet(affinity_id="a", session_name="ann", lesson_id="M"))

    driver.apply(commands.LessonDelete(lesson_id="L"), commands.LessonDelete(lesson_id="M"))

    state = driver.machine.state
    assert (state.sessions["id-ann"].lesson_id, state.affinities) == ("", {})


def test_tasks_with_equal_specs_share_one_copy_also_after_a_restore():
    driver, restored = MachineDriver(), Machine()
    for task_id, priority in (("a", 1), ("b", 2), ("c", 1)):
        driver.enqueue(task_id, priority=priority, lesson_id="lesson", required_capabilities=("gpu",))

    restored.restore(driver.machine.snapshot())

    for tasks in (driver.machine.state.tasks, restored.state.tasks):
        assert tasks["a"].spec is tasks["c"].spec
        assert [task.spec.priority for task in tasks.values()] == [1, 2, 1]
