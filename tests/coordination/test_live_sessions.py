"""The services for sessions, against a real node and database."""

import secrets
import uuid

import pytest
from django.contrib.auth import get_user_model

from coordination import selectors, services
from coordination.access import Caller
from coordination.errors import InvalidError, NotFound, RejectedError
from coordination.machine.commands import TimeWindow
from coordination.models import ClaudeSession, CoordinationEvent, DistributedLock, TaskAttempt
from coordination.services import Heartbeat, NewSession, Progress
from gaia_site.database.background import in_database
from tests.coordination.fleet import (
    CALLER,
    await_tick,
    claim_expiry_ms,
    claimed,
    fresh,
    registered,
    session_row,
    task_row,
)

pytestmark = pytest.mark.usefixtures("live_node")


@pytest.mark.operation(1)
def test_registering_grants_a_lease_and_projects_the_session():
    window = TimeWindow(days=127, from_minute=0, to_minute=1440)

    grant = registered(
        tier="manager",
        provider="codex",
        max_concurrent_tasks=2,
        capabilities=("python", "sql"),
        time_windows=(window,),
        metadata={"host": "a"},
    )

    row = session_row(grant.session_name, grant.revision)
    assert (row.pk, row.tier, row.provider, row.status) == (grant.id, "manager", "codex", "idle")
    assert (row.capabilities, row.metadata, row.max_concurrent_tasks) == (["python", "sql"], {"host": "a"}, 2)
    assert row.lease_token == grant.lease_token
    assert abs((row.lease_expires_at - grant.lease_expires_at).total_seconds()) < 2
    assert row.can_take_task()
    assert (grant.how, grant.heartbeat_interval_s) == ("new", 10.0)


def test_live_session_name_is_refused_without_its_token_and_resumed_with_it():
    grant = registered()

    with pytest.raises(RejectedError) as refused:
        registered(session_name=grant.session_name)
    resumed = registered(session_name=grant.session_name, lease_token=grant.lease_token)

    assert refused.value.code == "conflict"
    assert (resumed.how, resumed.lease_token, resumed.id) == ("resumed", grant.lease_token, grant.id)


def test_deregistered_name_can_be_taken_over_and_keeps_its_id():
    grant = registered()
    services.deregister_session(grant.session_name, by=CALLER)

    again = registered(session_name=grant.session_name)

    assert (again.how, again.id) == ("takeover", grant.id)
    assert again.lease_token > grant.lease_token


def test_repeated_registration_replays_the_first_outcome():
    by = Caller(actor="key:test", owner="", request_id=secrets.token_bytes(16))
    wish = NewSession(session_name=fresh("session"))

    first = services.register_session(wish, by=by)
    second = services.register_session(wish, by=by)

    assert (second.lease_token, second.revision, second.how) == (first.lease_token, first.revision, "new")


def test_batch_registration_returns_a_result_per_session():
    taken = registered()
    wishes = [NewSession(session_name=fresh("session")), NewSession(session_name=taken.session_name)]

    good, bad = services.register_sessions(wishes, by=CALLER)

    assert good.how == "new"
    assert isinstance(bad, RejectedError)


def test_registered_session_belongs_to_its_user():
    user = get_user_model().objects.create_user(fresh("user"))
    try:
        grant = registered(user_id=user.pk)

        assert session_row(grant.session_name, grant.revision).user == user
    finally:
        ClaudeSession.objects.filter(user=user).update(user=None)
        user.delete()


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"tier": "boss"}, "tier"),
        ({"provider": "abacus"}, "provider"),
        ({"metadata": {"a": "\0"}}, "metadata"),
    ],
)
def test_invalid_registration_names_the_field(values, field):
    with pytest.raises(InvalidError) as wrong:
        registered(**values)

    assert wrong.value.field == field


@pytest.mark.operation(7)
def test_update_session_changes_only_the_given_fields():
    grant = registered(capabilities=("python",), metadata={"a": 1})

    changed = services.update_session(grant.session_name, by=CALLER, max_concurrent_tasks=7)

    row = session_row(grant.session_name, changed.revision)
    assert (row.max_concurrent_tasks, row.capabilities, row.metadata) == (7, ["python"], {"a": 1})
    with pytest.raises(RejectedError) as unknown:
        services.update_session("nobody-at-all", by=CALLER, max_concurrent_tasks=7)
    assert unknown.value.code == "not-found"


@pytest.mark.operation(8)
def test_deregistering_requeues_tasks_and_releases_locks():
    grant = registered()
    task = claimed(grant)
    services.acquire_lock(key := fresh("lock"), grant.session_name, ttl_s=60, by=CALLER)

    left = services.deregister_session(grant.session_name, by=CALLER, lease_token=grant.lease_token)

    row = session_row(grant.session_name, left.revision)
    assert (left.requeued, row.status, row.current_task_count) == (1, "offline", 0)
    assert task_row(task.id).status == "pending"
    assert not DistributedLock.objects.is_locked(key)


@pytest.mark.operation(9)
def test_session_status_allows_only_valid_transitions():
    grant = registered()

    paused = services.set_session_status(grant.session_name, "paused", by=CALLER)
    assert session_row(grant.session_name, paused.revision).status == "paused"
    resumed = services.set_session_status(grant.session_name, "idle", by=CALLER)
    assert session_row(grant.session_name, resumed.revision).status == "idle"
    drained = services.set_session_status(grant.session_name, "draining", by=CALLER)
    assert session_row(grant.session_name, drained.revision).status == "draining"

    with pytest.raises(RejectedError):
        services.set_session_status(grant.session_name, "busy", by=CALLER)
    with pytest.raises(InvalidError):
        services.set_session_status(grant.session_name, "asleep", by=CALLER)


@pytest.mark.operation(10)
def test_setting_health_to_healthy_resets_consecutive_failures():
    grant = registered()
    task = claimed(grant)
    failed = services.fail(task.id, task.claim_token, "no", by=CALLER)
    assert session_row(grant.session_name, failed.revision).consecutive_failures == 1
    services.set_session_health(grant.session_name, "degraded", by=CALLER)

    healed = services.set_session_health(grant.session_name, "healthy", by=CALLER)

    row = session_row(grant.session_name, healed.revision)
    assert (row.health_status, row.consecutive_failures) == ("healthy", 0)


@pytest.mark.operation(11)
def test_heartbeat_renews_the_lease_and_keeps_a_paused_status():
    grant = registered()
    services.set_session_status(grant.session_name, "paused", by=CALLER)

    beat = services.record_heartbeat(Heartbeat(grant.session_name, grant.lease_token, load=0.5), by=CALLER)

    row = session_row(grant.session_name, beat.revision)
    assert (row.status, row.load, row.health_status) == ("paused", 0.5, "healthy")
    assert row.lease_expires_at >= grant.lease_expires_at
    assert [directive["kind"] for directive in beat.directives] == ["pause"]
    with pytest.raises(RejectedError) as foreign:
        services.record_heartbeat(Heartbeat(grant.session_name, grant.lease_token + 1), by=CALLER)
    assert foreign.value.code == "lease-expired"


def test_heartbeat_progress_is_stored_and_renews_the_claim():
    grant = registered()
    task = claimed(grant)
    before_ms = claim_expiry_ms(task.id)
    await_tick()

    beat = services.record_heartbeat(
        Heartbeat(
            grant.session_name, grant.lease_token, progress=(Progress(task.id, task.claim_token, 40, "half"),)
        ),
        by=CALLER,
    )

    row = task_row(task.id, beat.revision)
    assert (row.progress, row.progress_note) == (40.0, "half")
    assert claim_expiry_ms(task.id) > before_ms


async def test_heartbeat_batch_returns_a_result_per_session(async_client):
    grants = [await in_database(registered) for _ in range(3)]
    beats = [Heartbeat(grant.session_name, grant.lease_token) for grant in grants]
    beats.append(Heartbeat("nobody-at-all", 1))

    *good, unknown = await services.record_heartbeats_async(beats, by=CALLER)

    assert [beat.session_id for beat in good] == [grant.id for grant in grants]
    assert isinstance(unknown, RejectedError)


@pytest.mark.operation(78)
def test_failing_a_session_requeues_its_tasks_as_retries_and_frees_its_locks():
    grant = registered()
    task = claimed(grant)
    services.acquire_lock(key := fresh("lock"), grant.session_name, ttl_s=60, by=CALLER)

    released = services.fail_session(grant.session_name, "stuck", by=CALLER)

    row = task_row(task.id, released.revision)
    assert (released.requeued, row.status, row.retry_count) == (1, "pending", 1)
    assert session_row(grant.session_name).status == "failed"
    assert not DistributedLock.objects.is_locked(key)
    attempt = TaskAttempt.objects.get(task_id=task.id)
    assert (attempt.outcome, attempt.session_id) == ("session_lost", grant.id)
    events = CoordinationEvent.objects.filter(subject=grant.session_name, kind="session_failed")
    assert events.count() == 1
    assert events.get().actor == CALLER.actor


@pytest.mark.parametrize(
    "change",
    [
        lambda grant, by: services.set_session_status(grant.session_name, "paused", by=by),
        lambda grant, by: services.set_session_status(grant.session_name, "idle", by=by),
        lambda grant, by: services.set_session_status(grant.session_name, "draining", by=by),
        lambda grant, by: services.set_session_health(grant.session_name, "degraded", by=by),
        lambda grant, by: services.requeue_session_tasks(grant.id, by=by),
    ],
    ids=["pause", "resume", "drain", "health", "requeue"],
)
def test_session_management_is_refused_to_another_user(change, request):
    user = get_user_model().objects.create_user(fresh("user"))
    request.addfinalizer(user.delete)
    grant = registered(user_id=user.pk)
    session_row(grant.session_name, grant.revision)

    with pytest.raises(RejectedError) as refused:
        change(grant, Caller(actor="key:stranger", owner=str(user.pk + 1)))

    assert refused.value.code == "lease-expired"
    assert change(grant, Caller(actor="key:own", owner=str(user.pk))) is not None


@pytest.mark.operation(39)
def test_requeueing_a_sessions_tasks_invalidates_their_claim_tokens():
    grant = registered()
    task = claimed(grant)
    session_row(grant.session_name, grant.revision)

    assert services.requeue_session_tasks(grant.id, by=CALLER) == 1

    with pytest.raises(RejectedError) as stale:
        services.complete(task.id, task.claim_token, by=CALLER)
    assert stale.value.code == "stale-token"
    with pytest.raises(NotFound):
        services.requeue_session_tasks(uuid.uuid4(), by=CALLER)


def test_three_consecutive_failures_stop_a_session_until_it_is_resumed():
    grant = registered()
    for _ in range(3):
        task = claimed(grant)
        change = services.fail(task.id, task.claim_token, "no", by=CALLER)

    assert session_row(grant.session_name, change.revision).status == "failed"
    found = services.claim(grant.session_name, grant.lease_token, by=CALLER)
    assert (found.tasks, found.reason) == ((), "failed")
    resumed = services.set_session_status(grant.session_name, "idle", by=CALLER)
    assert session_row(grant.session_name, resumed.revision).can_take_task()


def test_unknown_session_raises_not_found():
    with pytest.raises(NotFound):
        selectors.session("nobody-at-all")
