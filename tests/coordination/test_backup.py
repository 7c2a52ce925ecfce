"""Backups, and the tokens and clock of a restored cluster."""

import dataclasses
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command

from coordination.errors import NotAvailable
from coordination.log.contract import MemberSettings
from coordination.log.raft import Member
from coordination.machine import codec
from coordination.machine.commands import (
    LockAcquire,
    LockRelease,
    LockRenew,
    SessionRegister,
    TaskEnqueue,
    TaskSpec,
    Tick,
)
from coordination.machine.outcomes import Accepted
from coordination.machine.policy import Policy
from coordination.models import ClaudeSession, DistributedLock, ProjectionState
from coordination.node.archive import packed, restore, unpacked
from coordination.node.backlog import Backlog
from coordination.node.duties.begin import BeginDuty
from coordination.node.duties.project import ProjectDuty
from coordination.node.duties.schedule import ScheduleDuty
from coordination.node.http import Gate
from coordination.node.replica import Replica
from coordination.projection import REVISION_MARGIN
from tests.coordination.duties import Log, begun, register, rows_of_another, status


def back_up(settings, file: Path, *urls: str) -> None:
    settings.GAIA = dataclasses.replace(settings.GAIA, cluster_node_urls=urls)
    call_command("cluster", "backup", str(file))


def test_backup_comes_from_the_most_up_to_date_node(live_node, scripted, settings, tmp_path):
    """The first node in the list may have been removed or cut off long ago."""
    removed = scripted(
        (
            200,
            live_node.client().status()
            | {"node_id": "removed", "revision": 1, "stale": "no leader is known"},
        )
    )
    (last,) = live_node.client().submit([register("backed-up")])

    back_up(settings, tmp_path / "backup", removed.url, *live_node.urls)

    assert codec.decode_snapshot(unpacked((tmp_path / "backup").read_bytes())).revision >= last.revision


def test_backup_fails_if_a_node_of_another_cluster_responds(live_node, scripted, settings, tmp_path):
    """Its revision may be the highest, and the file would then hold the wrong cluster."""
    live_node.client().submit([register("backed-up")])
    stranger = scripted((200, live_node.client().status() | {"cluster_id": "theirs", "revision": 2**62}))

    with pytest.raises(CommandError, match=r"do not all belong to one cluster.*theirs"):
        back_up(settings, tmp_path / "backup", *live_node.urls, stranger.url)

    assert not (tmp_path / "backup").exists()


def test_backup_fails_if_only_an_empty_node_responds(scripted, settings, tmp_path):
    wiped = scripted((200, {"node_id": "wiped", "revision": 0, "stale": "no leader is known"}))

    with pytest.raises(CommandError, match="no node that holds any state responded"):
        back_up(settings, tmp_path / "backup", wiped.url)

    assert not (tmp_path / "backup").exists()


def restored(folder: Path, old: Log) -> Replica:
    """Restore a backup of `old` into `folder`, and return the replica that a member loads from it."""
    restore(packed(old.replica.encoded()), folder, "n0")
    replica = Replica(Policy())
    member = Member(MemberSettings("n0", folder), replica)
    member.start()
    member.stop()
    return replica


@pytest.mark.django_db
@pytest.mark.parametrize(
    "projected", [5_000, 3, 0], ids=["newer than the backup", "older than the backup", "lost as well"]
)
def test_restored_cluster_grants_nothing_until_it_is_above_every_old_token(tmp_path, projected):
    old, new = Log(), Log()
    begun(old, term=40)
    old.submit([SessionRegister(session_id="i", session_name="s", accepts_push=True)])
    old.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])
    known = max(projected, old.replica.read(lambda state: state.revision))
    new.replica = restored(tmp_path / "data", old)
    gate = Gate(new.replica)
    with pytest.raises(NotAvailable, match="being started"):
        gate.check()
    assert not ScheduleDuty(new.replica, status, new.submit).step()

    ProjectionState.objects.all().delete()
    if projected:
        rows_of_another(revision=projected, age_s=60)
    BeginDuty(new.replica, status, new.submit, lambda: None, Policy(), has_database=True).step()

    gate.check()
    assert ScheduleDuty(new.replica, status, new.submit).step()
    heartbeats_a_week = Policy().max_sessions * 7 * 86_400 // 10
    assert new.replica.read(lambda state: state.tasks["t"].claim.token) > known + heartbeats_a_week


@pytest.mark.django_db
def test_backup_restored_on_an_empty_database_gets_rows_for_its_sessions_and_locks(tmp_path):
    old, new, backlog = Log(), Log(), Backlog()
    begun(old)
    old.submit([register("restored"), LockAcquire(lock_key="restored", owner_id="o", ttl_ms=60_000)])
    new.replica = restored(tmp_path / "data", old)
    new.replica.listen(backlog)
    ProjectionState.objects.all().delete()
    begun(new)

    ProjectDuty(new.replica, status, backlog, lambda term: None).step()

    assert ClaudeSession.objects.filter(session_name="restored").exists()
    assert DistributedLock.objects.filter(lock_key="restored").exists()


ACQUIRE = LockAcquire(lock_key="k", owner_id="o", ttl_ms=60_000, metadata="")


def test_owner_who_acquires_a_restored_lock_gets_a_token_above_those_since_the_backup(tmp_path):
    """Or it would renew for ever a lock whose token the protected resource rejects."""
    old, new = Log(), Log()
    begun(old)
    old.submit([ACQUIRE])
    new.replica = restored(tmp_path / "data", old)
    _, since_backup = old.submit([LockRelease(lock_key="k", force=True, reason="moved"), ACQUIRE])
    begun(new)
    new.replica.restore(new.replica.encoded())

    first, again = new.submit([ACQUIRE, ACQUIRE])

    assert again.value.fencing_token == first.value.fencing_token > since_backup.value.fencing_token


def test_restored_lock_stays_with_its_holder_and_keeps_its_queue_and_metadata(tmp_path):
    old, new = Log(), Log()
    begun(old)
    (held,) = old.submit([LockAcquire(lock_key="k", owner_id="o", ttl_ms=60_000, metadata='{"a":1}')])
    new.replica = restored(tmp_path / "data", old)
    begun(new)

    renewed, other, acquired = new.submit(
        [
            LockRenew(lock_key="k", owner_id="o", fencing_token=held.value.fencing_token),
            LockAcquire(lock_key="k", owner_id="p", ttl_ms=60_000, wait_ms=1_000),
            ACQUIRE,
        ]
    )

    lock = new.replica.read(lambda state: state.locks["k"])
    assert [one.value.state for one in (renewed, other, acquired)] == ["held", "queued", "held"]
    assert (lock.metadata, [waiter.owner_id for waiter in lock.waiters]) == ('{"a":1}', ["p"])


def test_restored_lock_does_not_pass_to_a_request_that_waited_at_the_time_of_the_backup(tmp_path):
    """Nobody would release it, so the others would wait for its whole TTL."""
    old, new = Log(), Log()
    begun(old)
    held, _ = old.submit([ACQUIRE, LockAcquire(lock_key="k", owner_id="gone", ttl_ms=60_000, wait_ms=60_000)])
    new.replica = restored(tmp_path / "data", old)
    begun(new)
    new.submit([LockAcquire(lock_key="k", owner_id="here", ttl_ms=60_000, wait_ms=60_000)])
    begun(new, term=2)

    new.submit([LockRelease(lock_key="k", owner_id="o", fencing_token=held.value.fencing_token)])

    assert new.replica.read(lambda state: state.locks["k"].owner_id) == "here"


def first_revision(monkeypatch, new: Log, *, dumped_revision: int, unix_s: float) -> int:
    """Begin the cluster `new` at the time `unix_s`, on a dump of another cluster, and return its revision."""
    rows_of_another(revision=dumped_revision, age_s=60)
    monkeypatch.setattr("coordination.node.duties.begin.time", SimpleNamespace(time=lambda: unix_s))
    BeginDuty(new.replica, status, new.submit, lambda: None, Policy(), has_database=True).step()
    return new.replica.read(lambda state: state.revision)


@pytest.mark.django_db
@pytest.mark.parametrize("has_backup", [True, False], ids=["backup and dump", "dump alone"])
@pytest.mark.parametrize("second_dump", [5_000, 3], ids=["same dump", "older dump"])
def test_second_restore_starts_above_every_token_of_the_first(tmp_path, monkeypatch, has_backup, second_dump):
    old, first, second = Log(), Log(), Log()
    begun(old)
    if has_backup:
        first.replica, second.replica = restored(tmp_path / "first", old), restored(tmp_path / "second", old)
    now_s, busiest_minute = time.time(), 60 * 500_000

    earlier = first_revision(monkeypatch, first, dumped_revision=5_000, unix_s=now_s)
    later = first_revision(monkeypatch, second, dumped_revision=second_dump, unix_s=now_s + 60)

    assert later > earlier + busiest_minute


@pytest.mark.django_db
def test_older_dump_starts_above_every_token_of_several_restores_in_quick_succession(monkeypatch):
    now_s, revision, busiest_minute = time.time(), 5_000, 60 * 500_000
    for minute in range(3):
        began_at = first_revision(monkeypatch, Log(), dumped_revision=revision, unix_s=now_s + 60 * minute)
        assert began_at > revision + busiest_minute
        revision = began_at

    last = first_revision(monkeypatch, Log(), dumped_revision=5_000, unix_s=now_s + 180)

    assert last > revision + busiest_minute


@pytest.mark.django_db
def test_clock_that_restarted_in_1970_does_not_replace_the_margin(monkeypatch):
    assert first_revision(monkeypatch, Log(), dumped_revision=5_000, unix_s=60) >= 5_000 + REVISION_MARGIN


@pytest.mark.django_db
@pytest.mark.parametrize("unix_s", [0.0, 1e11], ids=["1970", "5138"])
def test_restore_under_a_wrong_clock_starts_above_the_dump_and_within_the_integers_of_json(
    monkeypatch, unix_s
):
    revision = first_revision(monkeypatch, Log(), dumped_revision=10**15, unix_s=unix_s)

    assert 10**15 + REVISION_MARGIN <= revision < 2**53 - 10**15


@pytest.mark.django_db
def test_delay_in_a_backup_shrinks_by_its_age_and_not_by_the_clock_of_an_unrelated_cluster(tmp_path):
    old, new, hour_ms = Log(), Log(), 3_600_000
    begun(old)
    delayed = TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"), delay_ms=73 * hour_ms)
    backed_up_ms = int(time.time() * 1000) - 3 * hour_ms
    old.replica.apply(codec.encode_batch(codec.Batch(stamp_ms=backed_up_ms, commands=[delayed])))
    new.replica = restored(tmp_path / "data", old)
    rows_of_another(revision=1_000, age_s=60)
    ProjectionState.objects.update(clock_ms=50 * hour_ms)

    BeginDuty(new.replica, status, new.submit, lambda: None, Policy(), has_database=True).step()

    wait_ms = new.replica.read(lambda state: state.tasks["t"].run_after_ms - state.clock_ms)
    assert round(wait_ms / hour_ms) == 70


def test_ticks_advance_the_clock_after_restoring_a_backup_of_a_high_term(tmp_path):
    old, new = Log(), Log()
    begun(old, term=40)
    old.submit([register("s")])
    new.replica = restored(tmp_path / "data", old)
    begun(new, term=2)

    (outcome,) = new.submit([Tick(elapsed_ms=250, term=2)])

    assert isinstance(outcome, Accepted)
    assert new.clock_ms == old.clock_ms + 250
