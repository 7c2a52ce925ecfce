"""The services for locks, lessons and affinities, against a real node and database."""

import uuid
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection, transaction
from msgspec.structs import replace

from coordination import selectors, services
from coordination.access import Caller
from coordination.errors import InvalidError, NotFound, RejectedError
from coordination.log.client import node_client
from coordination.machine.codec import decode_snapshot
from coordination.machine.commands import LockWaitCancel
from coordination.machine.policy import Policy
from coordination.machine.scoring import affinity_now
from coordination.models import (
    CoordinationEvent,
    DistributedLock,
    DistributedTask,
    Lesson,
    Project,
    SessionAffinity,
)
from coordination.services import NewTask
from tests.coordination.fleet import (
    CALLER,
    claimed,
    enqueued,
    fresh,
    in_thread,
    registered,
    session_row,
    task_row,
)
from tests.locks import run_concurrently, until_waited_for
from tests.polling import eventually

pytestmark = pytest.mark.usefixtures("live_node")


@pytest.mark.operation(40)
def test_acquire_grants_a_free_lock_renews_an_own_one_and_refuses_another():
    key = fresh("lock")

    held = services.acquire_lock(key, "a", ttl_s=60, metadata={"why": "test"}, by=CALLER)
    renewed = services.acquire_lock(key, "a", ttl_s=60, by=CALLER)
    with pytest.raises(RejectedError) as refused:
        services.acquire_lock(key, "b", ttl_s=60, by=CALLER)

    selectors.wait_until_projected(renewed.revision)
    row = DistributedLock.objects.get(pk=key)
    assert (renewed.fencing_token, renewed.renewed_count) == (held.fencing_token, 1)
    assert (row.owner_id, row.fencing_token, row.renewed_count) == ("a", held.fencing_token, 1)
    assert refused.value.code == "conflict"
    assert refused.value.data["owner_id"] == "a"
    assert isinstance(refused.value.data["expires_at"], datetime)


@pytest.mark.parametrize("values", [{"ttl_s": 0}, {"ttl_s": -1}, {"owner_id": ""}, {"lock_key": ""}], ids=str)
def test_acquire_rejects_an_invalid_ttl_owner_or_key(values):
    wish = {"lock_key": fresh("lock"), "owner_id": "a", "ttl_s": 60} | values

    with pytest.raises(RejectedError) as refused:
        services.acquire_lock(wish["lock_key"], wish["owner_id"], ttl_s=wish["ttl_s"], by=CALLER)

    assert refused.value.code == "validation-error"


@pytest.mark.operation(41)
def test_only_the_holder_can_release_and_the_next_fencing_token_is_greater():
    key = fresh("lock")
    held = services.acquire_lock(key, "a", ttl_s=60, by=CALLER)

    for owner, token in [("b", held.fencing_token), ("a", held.fencing_token - 1)]:
        with pytest.raises(RejectedError) as refused:
            services.release_lock(key, owner, token, by=CALLER)
        assert refused.value.code == "stale-token"
    revision = services.release_lock(key, "a", held.fencing_token, by=CALLER)

    selectors.wait_until_projected(revision)
    assert not DistributedLock.objects.filter(pk=key).exists()
    assert services.acquire_lock(key, "b", ttl_s=60, by=CALLER).fencing_token > held.fencing_token


@pytest.mark.operation(83)
def test_renew_keeps_the_fencing_token_and_acquisition_time():
    key = fresh("lock")
    held = services.acquire_lock(key, "a", ttl_s=5, by=CALLER)
    selectors.wait_until_projected(held.revision)
    began = DistributedLock.objects.get(pk=key).acquired_at

    renewed = services.renew_lock(key, "a", held.fencing_token, ttl_s=60, by=CALLER)

    selectors.wait_until_projected(renewed.revision)
    row = DistributedLock.objects.get(pk=key)
    assert (row.acquired_at, row.fencing_token, row.renewed_count) == (began, held.fencing_token, 1)
    assert renewed.expires_at > held.expires_at
    with pytest.raises(RejectedError):
        services.renew_lock(key, "a", held.fencing_token + 1, by=CALLER)


def test_renew_without_a_ttl_reuses_the_last_ttl():
    key = fresh("lock")
    token = services.acquire_lock(key, "a", ttl_s=60, by=CALLER).fencing_token
    longer = services.renew_lock(key, "a", token, ttl_s=3_600, by=CALLER)

    assert services.renew_lock(key, "a", token, by=CALLER).expires_at >= longer.expires_at


def test_expired_lock_passes_to_the_waiter():
    key = fresh("lock")
    first = services.acquire_lock(key, "a", ttl_s=0.5, by=CALLER)

    second = services.acquire_lock(key, "b", ttl_s=60, wait_s=20, by=CALLER)

    assert second.owner_id == "b"
    assert second.fencing_token > first.fencing_token


def test_lock_waiters_are_served_in_arrival_order():
    key = fresh("lock")
    held = services.acquire_lock(key, "holder", ttl_s=60, by=CALLER)
    order: list[str] = []

    def wait_for_it(owner: str) -> None:
        got = services.acquire_lock(key, owner, ttl_s=60, wait_s=20, by=CALLER)
        order.append(owner)
        services.release_lock(key, owner, got.fencing_token, by=CALLER)

    threads = []
    for place, owner in enumerate(("first", "second", "third")):
        threads.append(in_thread(wait_for_it, owner))
        eventually(lambda place=place: waiters(key) == place + 1, what="a waiter")
    services.release_lock(key, "holder", held.fencing_token, by=CALLER)
    for thread in threads:
        thread.join(20)

    assert order == ["first", "second", "third"]


def waiters(key: str) -> int:
    """Return the length of a lock's wait queue in the state machine."""
    from coordination.log.client import node_client
    from coordination.machine.codec import decode_snapshot

    locks = decode_snapshot(node_client().state()).locks
    return sum(len(lock.waiters) for lock in locks if lock.lock_key == key)


def test_lock_wait_timeout_names_the_holder_and_leaves_the_queue():
    key = fresh("lock")
    services.acquire_lock(key, "a", ttl_s=60, by=CALLER)

    with pytest.raises(RejectedError) as refused:
        services.acquire_lock(key, "b", ttl_s=60, wait_s=0.3, by=CALLER)

    assert (refused.value.code, refused.value.data["owner_id"]) == ("conflict", "a")
    assert waiters(key) == 0


def test_lock_wait_survives_a_late_cancellation_from_a_previous_node():
    key = fresh("lock")
    held = services.acquire_lock(key, "a", ttl_s=60, by=CALLER)
    asking = run_concurrently(services.acquire_lock, key, "b", ttl_s=60, wait_s=20, by=CALLER)
    eventually(lambda: waiters(key) == 1, what="a waiter")

    node_client().submit([LockWaitCancel(lock_key=key, owner_id="b")])
    eventually(lambda: waiters(key) == 1 or asking.done(), what="a new wait")
    services.release_lock(key, "a", held.fencing_token, by=CALLER)

    assert asking.result().owner_id == "b"


def test_forced_release_requires_a_reason_and_is_audited():
    key = fresh("lock")
    services.acquire_lock(key, "a", ttl_s=60, by=CALLER)

    with pytest.raises(RejectedError):
        services.force_release_lock(key, "", by=Caller(actor="user:admin", owner=""))
    revision = services.force_release_lock(key, "owner is gone", by=Caller(actor="user:admin", owner=""))

    selectors.wait_until_projected(revision)
    event = CoordinationEvent.objects.get(subject=key, kind="lock_released")
    assert (event.actor, "owner is gone" in event.data["reason"]) == ("user:admin", True)


# Lessons


@pytest.mark.operation(16)
def test_create_lesson_creates_or_reuses_its_project():
    project = fresh("project")

    lesson = services.create_lesson("Parser", project=project, priority=2, metadata={"level": 3})
    same = services.create_lesson("Printer", project=str(lesson.project_id))

    row = Lesson.objects.by_id(lesson.pk)
    assert (row.title, row.status, row.priority, row.metadata) == ("Parser", "pending", 2, {"level": 3})
    assert same.project == Project.objects.get(name=project)
    with pytest.raises(InvalidError):
        services.create_lesson("")
    with pytest.raises(NotFound):
        services.create_lesson("x", project=uuid.uuid4())


@pytest.mark.operation(21)
def test_update_lesson_rejects_counters_status_and_id():
    lesson = services.create_lesson("Parser")

    services.update_lesson(lesson.pk, title="Lexer", priority=4)

    lesson.refresh_from_db()
    assert (lesson.title, lesson.priority) == ("Lexer", 4)
    for field in ("tasks_completed", "status", "id"):
        with pytest.raises(InvalidError):
            services.update_lesson(lesson.pk, **{field: 1})
    with pytest.raises(NotFound):
        services.update_lesson(uuid.uuid4(), title="x")


@pytest.mark.operation(22)
def test_deleting_a_lesson_keeps_its_tasks():
    lesson = services.create_lesson("Parser")
    session = registered(lesson_id=lesson.pk)
    session_row(session.session_name, session.revision)
    task = enqueued(lesson_id=lesson.pk)

    revision = services.delete_lesson(lesson.pk, by=CALLER)

    assert task_row(task.pk, revision).lesson is None
    assert session_row(session.session_name).lesson is None
    assert not Lesson.objects.filter(pk=lesson.pk).exists()
    with pytest.raises(NotFound):
        services.delete_lesson(lesson.pk, by=CALLER)


def test_deleting_lessons_does_not_deadlock_with_the_projection():
    """Both update the same task rows, in different orders."""
    lessons = [services.create_lesson("Parser") for _ in range(25)]
    revisions = []
    for lesson in lessons:
        tasks = [NewTask(idempotency_key=fresh("key"), task_type="x", lesson_id=lesson.pk) for _ in range(40)]
        services.enqueue_many(tasks, by=CALLER)

        revisions.append(services.delete_lesson(lesson.pk, by=CALLER))

    selectors.wait_until_projected(revisions[-1])
    assert not Lesson.objects.filter(pk__in=[lesson.pk for lesson in lessons]).exists()


def test_deleting_a_lesson_detaches_a_task_stored_concurrently():
    lesson = services.create_lesson("Parser")
    with transaction.atomic(), connection.cursor() as cursor:
        task = DistributedTask.objects.create(idempotency_key=fresh("key"), task_type="x", lesson=lesson)
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")  # as a commit does before its fsync
        deleting = run_concurrently(services.delete_lesson, lesson.pk, by=CALLER)
        until_waited_for()

    deleting.result()
    assert not Lesson.objects.filter(pk=lesson.pk).exists()
    assert task_row(task.pk).lesson is None


def test_updating_a_concurrently_deleted_lesson_raises_not_found():
    lesson = services.create_lesson("Parser")
    with transaction.atomic():
        Lesson.objects.filter(pk=lesson.pk).delete()
        changing = run_concurrently(services.update_lesson, lesson.pk, title="Lexer")
        until_waited_for()

    with pytest.raises(NotFound):
        changing.result()


def test_archived_lesson_stays_archived_when_its_tasks_complete():
    lesson = services.create_lesson("Parser")

    status, _ = services.archive_lesson(lesson.pk, by=CALLER)
    task = claimed(registered(), lesson_id=lesson.pk)
    done = services.complete(task.id, task.claim_token, by=CALLER)

    selectors.wait_until_projected(done.revision)
    lesson.refresh_from_db()
    assert (status, lesson.status, lesson.tasks_completed) == ("archived", "archived", 1)


@pytest.mark.parametrize("is_known", [True, False], ids=["same cluster", "cluster started empty"])
def test_reopened_lesson_is_no_longer_archived_in_its_row(is_known):
    lesson = services.create_lesson("Parser")
    if is_known:
        selectors.wait_until_projected(services.archive_lesson(lesson.pk, by=CALLER)[1])
    else:
        Lesson.objects.filter(pk=lesson.pk).update(status="archived")

    status, revision = services.archive_lesson(lesson.pk, by=CALLER, archived=False)

    selectors.wait_until_projected(revision)
    assert (status, selectors.lesson(lesson.pk).status) == ("pending", "pending")


# Affinities


@pytest.mark.operation(46)
def test_set_affinity_creates_or_replaces_and_validates_its_arguments():
    lesson, session = services.create_lesson("Parser"), registered()
    session_row(session.session_name, session.revision)

    affinity_id, first = services.set_affinity(session.session_name, lesson.pk, 0.4, by=CALLER)
    selectors.wait_until_projected(first)
    again, revision = services.set_affinity(session.session_name, lesson.pk, 0.9, by=CALLER)

    selectors.wait_until_projected(revision)
    row = SessionAffinity.objects.get(session__session_name=session.session_name)
    assert (again, row.pk, row.affinity_score) == (affinity_id, affinity_id, 0.9)
    now = datetime.now(UTC)
    for wrong in ({"affinity_score": 1.5}, {"time_window_start": now, "time_window_end": now}):
        with pytest.raises(InvalidError):
            services.set_affinity(session.session_name, lesson.pk, by=CALLER, **wrong)


def test_exceeding_the_affinity_limit_is_a_conflict():
    """`overloaded` would make clients retry forever."""
    name = registered().session_name
    lessons = [services.create_lesson("Parser").pk for _ in range(Policy().max_affinities + 1)]
    for lesson_id in lessons[1:]:
        services.set_affinity(name, lesson_id, by=CALLER)

    with pytest.raises(RejectedError) as refused:
        services.set_affinity(name, lessons[0], by=CALLER)

    assert refused.value.code == "conflict"


def test_affinity_that_is_set_displaces_one_of_those_that_claims_created():
    limit = Policy().max_affinities
    session = registered(max_concurrent_tasks=limit)
    wanted, *worked_in = [services.create_lesson("Parser").pk for _ in range(limit + 1)]
    for lesson_id in worked_in:
        claimed(session, lesson_id=lesson_id)

    _, revision = services.set_affinity(session.session_name, wanted, by=CALLER)

    selectors.wait_until_projected(revision)
    rows = SessionAffinity.objects.filter(session__session_name=session.session_name)
    assert set(rows.values_list("lesson", flat=True)) == {wanted, *worked_in[1:]}


@pytest.mark.operation(49)
def test_update_affinity_changes_the_score_and_window():
    affinity_id, _, _ = an_affinity()
    start = datetime.now(UTC).replace(microsecond=0)

    window = {"time_window_start": start, "time_window_end": start + timedelta(hours=1)}
    revision = services.update_affinity(affinity_id, {"affinity_score": 0.25} | window, by=CALLER)

    selectors.wait_until_projected(revision)
    row = selectors.affinity(affinity_id)
    assert (row.affinity_score, row.time_window_start) == (0.25, start)


def test_future_affinity_does_not_decay_or_show_as_used_before_its_window():
    affinity_id, _, _ = an_affinity()
    start = datetime.now(UTC) + timedelta(days=1)

    revision = services.update_affinity(
        affinity_id, {"affinity_score": 1.0, "time_window_start": start}, by=CALLER
    )

    state = decode_snapshot(node_client().state())
    (kept,) = [one for one in state.affinities if one.affinity_id == str(affinity_id)]
    assert affinity_now(kept, state.clock_ms + 86_400_000, Policy()) > 950
    selectors.wait_until_projected(revision)
    assert selectors.affinity(affinity_id).last_used < start - timedelta(hours=23)


@pytest.mark.operation(50)
def test_deleting_an_affinity_twice_raises_not_found():
    affinity_id, _, _ = an_affinity()

    selectors.wait_until_projected(services.delete_affinity(affinity_id, by=CALLER))

    with pytest.raises(NotFound):
        services.delete_affinity(affinity_id, by=CALLER)


@pytest.mark.operation(52)
def test_marking_or_claiming_updates_last_used_of_an_affinity():
    affinity_id, session, lesson = an_affinity()
    before = SessionAffinity.objects.get(pk=affinity_id).last_used
    revision = services.mark_affinity_used(affinity_id, by=CALLER)
    selectors.wait_until_projected(revision)
    marked = SessionAffinity.objects.get(pk=affinity_id).last_used

    claimed(session, lesson_id=lesson.pk)
    selectors.wait_until_projected(services.cluster_status().revision)

    row = SessionAffinity.objects.get(pk=affinity_id)
    assert before < marked < row.last_used
    assert row.affinity_score <= 0.5


def an_affinity():
    lesson, session = services.create_lesson("Parser"), registered()
    session_row(session.session_name, session.revision)
    affinity_id, revision = services.set_affinity(session.session_name, lesson.pk, 0.5, by=CALLER)
    selectors.wait_until_projected(revision)
    return affinity_id, session, lesson


# The cluster and its history


def test_cluster_status_reports_a_healthy_leader():
    status = services.cluster_status()

    assert (status.role, status.leader, status.healthy) == ("leader", status.node_id, True)
    assert status.applied_index <= status.commit_index
    assert status.term >= 1


def test_event_history_is_ordered_and_readable_from_a_cursor():
    before = services.cluster_status().revision
    session = registered()
    task = claimed(session)
    done = services.complete(task.id, task.claim_token, by=CALLER)
    selectors.wait_until_projected(done.revision)

    events = list(selectors.events_after(before))

    places = [(event.raft_index, event.sequence) for event in events]
    assert places == sorted(set(places))
    mine = [event.kind for event in events if event.subject in (session.session_name, str(task.id))]
    assert mine == ["session_registered", "task_enqueued", "task_claimed", "task_completed"]
    assert list(selectors.events_after(before, limit=1)) == events[:1]


def test_linearizable_read_sees_every_acknowledged_write():
    session = registered()

    revision = selectors.wait_until_projected(selectors.linearizable_revision())

    assert revision >= session.revision
    assert selectors.session(session.session_name).pk == session.id


def test_fleet_summary_counts_sessions_and_tasks():
    session = registered()
    claimed(session)
    enqueued()
    selectors.wait_until_projected(services.cluster_status().revision)

    fleet = selectors.fleet()

    assert fleet.sessions_active >= 1
    assert fleet.tasks_by_status["assigned"] >= 1
    assert fleet.tasks_by_status["pending"] >= 1
    assert fleet.oldest_pending_s >= 0


@pytest.mark.parametrize("wait_s", [0, 5])
def test_retry_is_told_the_time_that_is_left_of_its_lock(wait_s):
    """With the whole TTL again, its caller would still be working when the lock is given away."""
    key, by = fresh("lock"), replace(CALLER, request_id=uuid.uuid4().bytes)
    first = services.acquire_lock(key, "a", ttl_s=60, wait_s=wait_s, by=by)
    granted_ms = node_client().status()["clock_ms"]
    eventually(lambda: node_client().status()["clock_ms"] > granted_ms + 1500, "that time has passed")

    retried = services.acquire_lock(key, "a", ttl_s=60, wait_s=wait_s, by=by)

    assert (retried.fencing_token, retried.revision) == (first.fencing_token, first.revision)
    assert 30 < (retried.expires_at - datetime.now(UTC)).total_seconds() < 58.5
