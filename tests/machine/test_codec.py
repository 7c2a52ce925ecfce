"""Stability of the encoding: old logs replay, and fields or commands from later versions do no harm."""

import json
from pathlib import Path

import msgspec
import pytest

from coordination.machine import codec, commands, events
from coordination.machine.commands import AnyCommand, Batch, TaskSpec, Tick
from coordination.machine.machine import Machine
from coordination.machine.policy import Policy
from tests.machine.driver import STAMP_MS

FOLDER = Path(__file__).parent

FIRST: list[AnyCommand] = [
    Tick(elapsed_ms=0, term=1),
    commands.SessionRegister(
        request_id=bytes(16),
        actor="user:1",
        session_id="s-1",
        session_name="ann",
        capabilities=("gpu",),
        time_windows=(commands.TimeWindow(days=127),),
        accepts_push=True,
    ),
    commands.SessionHeartbeat(
        session_name="ann", lease_token=2, progress=(commands.TaskProgress(task_id="t-9", claim_token=1),)
    ),
    commands.SessionUpdate(session_name="ann", max_concurrent_tasks=9),
    commands.SessionTransition(session_name="ann", to="paused", reason="lunch"),
    commands.SessionTransition(session_name="ann", to="idle"),
    commands.TaskEnqueue(task_id="t-1", spec=TaskSpec(task_type="review", lesson_id="L", priority=3)),
    commands.TaskEnqueue(task_id="t-2", spec=TaskSpec(task_type="review"), depends_on=("t-1",), delay_ms=5),
    commands.TaskAssign(task_id="t-1", session_name="ann"),
    commands.TaskClaim(session_name="ann", lease_token=2, max_tasks=2, task_types=("review",)),
    commands.TaskStart(task_id="t-1", claim_token=8),
    commands.TaskRenew(task_id="t-1", claim_token=8, percent=50, note="half"),
    commands.TaskFail(request_id=b"f" * 16, task_id="t-1", claim_token=8, error="boom"),
    commands.TaskUpdate(task_id="t-2", priority=5),
    commands.TaskCancel(task_id="t-2", reason="enough"),
    commands.TaskRetry(task_id="t-2", spec=TaskSpec(task_type="review")),
    commands.TaskComplete(task_id="t-2", claim_token=8),
    commands.TaskDelete(task_id="t-2"),
    commands.LessonArchive(lesson_id="L"),
    commands.AffinitySet(affinity_id="a-1", session_name="ann", lesson_id="L", score_milli=700),
    commands.AffinityDelete(session_name="ann", lesson_id="L"),
    commands.LessonDelete(lesson_id="L"),
    commands.LockAcquire(request_id=b"l" * 16, lock_key="k", owner_id="o", ttl_ms=1_000),
    commands.LockAcquire(request_id=b"m" * 16, lock_key="k", owner_id="p", ttl_ms=1_000, wait_ms=9_000),
    commands.LockRenew(lock_key="k", owner_id="o", fencing_token=18),
    commands.LockWaitCancel(lock_key="k", owner_id="p"),
    commands.LockRelease(lock_key="k", force=True, reason="stuck"),
    commands.SessionFailure(session_name="ann", reason="test"),
    commands.SessionDeregister(session_name="ann"),
    commands.PolicySet(policy=Policy(failure_threshold=4)),
    commands.RevisionRaise(revision=1_000),
]
MANY_AT_ONCE: list[AnyCommand] = [
    Tick(elapsed_ms=0, term=1),
    commands.SessionRegister(session_id="s-1", session_name="ann"),
    *(
        commands.TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="review", lesson_id="L"))
        for task_id in ("t-1", "t-2")
    ),
    commands.TaskClaim(session_name="ann", lease_token=2, max_tasks=2),
    commands.TasksComplete(
        request_id=b"m" * 16,
        tasks=(
            commands.HeldTask(task_id="t-1", claim_token=5),
            commands.HeldTask(task_id="t-2", claim_token=4),
            commands.HeldTask(task_id="t-2", claim_token=5),
        ),
    ),
]
CHOSEN_LEASE: list[AnyCommand] = [
    Tick(elapsed_ms=0, term=1),
    commands.SessionRegister(session_id="s-1", session_name="ann", lease_ms=300_000),
    commands.SessionHeartbeat(session_name="ann", lease_token=2),
]
CHANGED_AFFINITY: list[AnyCommand] = [
    commands.SessionRegister(session_id="s-1", session_name="ann"),
    commands.AffinitySet(affinity_id="a-1", session_name="ann", lesson_id="L", score_milli=700),
    commands.AffinityUpdate(session_name="ann", lesson_id="L", window_end_ms=9),
]
CORRECTED_STAMP: list[AnyCommand] = [
    Tick(elapsed_ms=0, term=1),
    commands.LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000),
    commands.StampCorrect(stamp_ms=STAMP_MS - 3_600_000),
    commands.LockRenew(lock_key="k", owner_id="o", fencing_token=2),
]
# The golden logs contain every command, which pins each wire format. Give a new command a log of its own. Only an
# appended field may change the stored bytes, and the old bytes must still decode to the same values.
GOLDEN = {
    "golden.json": FIRST,
    "golden_many_at_once.json": MANY_AT_ONCE,
    "golden_chosen_lease.json": CHOSEN_LEASE,
    "golden_changed_affinity.json": CHANGED_AFFINITY,
    "golden_corrected_stamp.json": CORRECTED_STAMP,
}
APPENDED = {Tick: [False], commands.TaskAssign: [False]}
"""The defaults of the fields that commands have gained since the golden logs were written."""


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_log_replays_to_the_golden_bytes(name):
    """If this fails, the logs and snapshots of running clusters have changed their meaning."""
    fixed = json.loads((FOLDER / name).read_text())
    machine = Machine()

    applied = machine.apply(bytes.fromhex(fixed["batch"]))

    assert msgspec.msgpack.encode(applied.outcomes).hex() == fixed["outcomes"]
    assert msgspec.msgpack.encode(applied.events).hex() == fixed["events"]
    assert machine.snapshot().hex() == fixed["snapshot"]


def test_batch_of_an_earlier_version_replays_to_the_same_bytes():
    """In that version, sessions could not choose their lease and retries named no dependencies."""
    machine, fixed = Machine(), json.loads((FOLDER / "golden.json").read_text())

    applied = machine.apply(bytes.fromhex(fixed["earlier_batch"]))

    assert msgspec.msgpack.encode(applied.outcomes).hex() == fixed["outcomes"]
    assert machine.snapshot().hex() == fixed["snapshot"]


def test_raised_revision_of_an_earlier_version_leaves_a_lock_its_token():
    acquire = commands.LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000)
    earlier_raise = msgspec.msgpack.decode(msgspec.msgpack.encode(commands.RevisionRaise(revision=1_000)))[:4]

    first, _, again = (
        Machine().apply(msgspec.msgpack.encode([2, STAMP_MS, [acquire, earlier_raise, acquire]])).outcomes
    )

    assert (again.revision, again.value.fencing_token) == (1_001, first.value.fencing_token)


def test_snapshot_of_an_earlier_version_is_restored():
    """That version did not remember requests that changed nothing, and had no custom leases."""
    machine, fixed = Machine(), json.loads((FOLDER / "golden.json").read_text())

    machine.restore(bytes.fromhex(fixed["earlier_snapshot"]))

    today = codec.decode_snapshot(bytes.fromhex(fixed["snapshot"]))
    assert (machine.state.revision, machine.state.clock_ms) == (today.revision, today.clock_ms)
    assert list(machine.state.sessions.values()) == today.sessions
    assert list(machine.state.tasks.values()) == today.tasks
    assert list(machine.state.ring) == today.ring
    assert machine.state.remembered_idle == {}


@pytest.mark.parametrize("name", GOLDEN)
def test_commands_encode_to_the_golden_bytes_and_the_fields_appended_since(name):
    fixed = bytes.fromhex(json.loads((FOLDER / name).read_text())["batch"])
    version, stamp_ms, written = msgspec.msgpack.decode(fixed)
    assert msgspec.msgpack.encode([version, stamp_ms, written]) == fixed
    extended = [
        fields + APPENDED.get(type(command), [])
        for command, fields in zip(GOLDEN[name], written, strict=True)
    ]

    today = codec.encode_batch(Batch(version=version, stamp_ms=STAMP_MS, commands=GOLDEN[name]))

    assert today == msgspec.msgpack.encode([version, stamp_ms, extended])


def test_golden_logs_cover_every_command_type():
    assert {type(command) for log in GOLDEN.values() for command in log} == set(AnyCommand.__args__)


def test_batch_survives_encode_and_decode():
    batch = Batch(stamp_ms=STAMP_MS, commands=[*FIRST, *MANY_AT_ONCE])

    assert codec.decode_batch(codec.encode_batch(batch)) == batch


def test_extra_fields_from_a_later_version_are_ignored():
    wire = msgspec.msgpack.decode(
        codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=[Tick(elapsed_ms=5, term=1)]))
    )
    wire[2][0] += ["a field of a later version", 7]

    batch = codec.decode_batch(msgspec.msgpack.encode([*wire, "another"]))

    assert batch.commands == [Tick(elapsed_ms=5, term=1)]


def test_fields_missing_in_an_earlier_version_get_their_defaults():
    early = msgspec.msgpack.encode([1, STAMP_MS, [[50, b"", "", "k", "o", 1_000]]])

    batch = codec.decode_batch(early)

    assert batch.commands == [commands.LockAcquire(lock_key="k", owner_id="o", ttl_ms=1_000)]


@pytest.mark.parametrize("union", [commands.AnyCommand, events.AnyEvent])
def test_command_and_event_tags_are_unique(union):
    tags = [kind.__struct_config__.tag for kind in union.__args__]

    assert len(tags) == len(set(tags))


def test_every_events_subject_field_is_one_of_its_fields():
    for kind in events.AnyEvent.__args__:
        assert kind.subject_field in ("", *kind.__struct_fields__)


@pytest.mark.parametrize("damaged", [b"", b"\xc1", b"\x93\x01\x02", b"\x91\xa1\xff"])
def test_damaged_batch_or_snapshot_raises_undecodable(damaged):
    for decode in (codec.decode_batch, codec.decode_snapshot):
        with pytest.raises(codec.Undecodable):
            decode(damaged)
