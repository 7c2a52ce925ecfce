"""The services for tasks, against a real node and database."""

import dataclasses
import time
import uuid
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import OperationalError, transaction
from django.utils import timezone

from coordination import selectors, services
from coordination.access import Caller
from coordination.api.refusals import problem_of
from coordination.errors import InvalidError, NotAvailable, NotFound, OutcomeUnknown, RejectedError, Stored
from coordination.log.client import NodeClient, node_client
from coordination.log.contract import LEADER
from coordination.machine import commands
from coordination.machine.policy import Policy
from coordination.models import DistributedTask, Lesson, TaskAttempt, TaskResult
from coordination.node.duties.feed import FeedDuty
from coordination.node.replica import Replica
from coordination.projection import delete_old_tasks
from coordination.services import Completion, NewTask
from gaia_site.database.background import in_database
from tests.coordination.fleet import (
    CALLER,
    await_tick,
    claim,
    claim_expiry_ms,
    claimed,
    enqueued,
    fresh,
    in_thread,
    registered,
    session_row,
    task_row,
)
from tests.locks import overtaken, run_concurrently, until_waited_for
from tests.log.net import free_ports
from tests.losing import lost_at
from tests.polling import eventually

pytestmark = pytest.mark.usefixtures("live_node")


@pytest.mark.operation(24)
def test_reused_idempotency_key_returns_the_task_or_conflicts_on_another_body():
    key = fresh("key")
    wish = NewTask(key, "review", {"file": "a.py"}, priority=2)

    first = services.enqueue(wish, by=CALLER)
    again = services.enqueue(wish, by=CALLER)
    with pytest.raises(RejectedError) as other:
        services.enqueue(NewTask(key, "review", {"file": "b.py"}, priority=2), by=CALLER)

    assert (first.is_new, again.is_new) == (True, False)
    assert again.task.pk == first.task.pk
    assert other.value.code == "conflict"
    assert DistributedTask.objects.filter(idempotency_key=key).count() == 1


def test_batch_enqueue_returns_a_result_per_task():
    key = fresh("key")
    wishes = [
        NewTask(key, "review"),
        NewTask(key, "review"),
        NewTask(key, "other"),
        NewTask(fresh("key"), "review", lesson_id=uuid.uuid4()),
        NewTask(fresh("key"), "review"),
    ]

    one, same, conflict, unknown, last = services.enqueue_many(wishes, by=CALLER)

    assert (one.is_new, same.is_new, same.task.pk) == (True, False, one.task.pk)
    assert isinstance(conflict, RejectedError)
    assert isinstance(unknown, NotFound)
    assert last.is_new
    assert task_row(last.task.pk, last.revision).enqueued_revision is not None


def test_max_retries_defaults_to_the_site_setting(settings):
    key = fresh("key")
    first = enqueued(idempotency_key=key)
    settings.GAIA = dataclasses.replace(settings.GAIA, task_max_retries=7)

    assert (first.max_retries, enqueued().max_retries, enqueued(max_retries=1).max_retries) == (3, 7, 1)
    assert enqueued(idempotency_key=key) == first


def test_batches_with_the_same_keys_in_opposite_order_do_not_deadlock():
    low, high = sorted((fresh("key"), fresh("key")))
    with transaction.atomic():
        DistributedTask.objects.create(idempotency_key=low, task_type="review")
        other = run_concurrently(
            services.enqueue_many, [NewTask(high, "review"), NewTask(low, "review")], by=CALLER
        )
        until_waited_for()

        DistributedTask.objects.create(idempotency_key=high, task_type="review")

    assert [answer.code for answer in other.result()] == ["conflict", "conflict"]


def test_lesson_deleted_during_a_batch_enqueue_fails_only_its_own_tasks():
    lesson, key = services.create_lesson("Parser"), fresh("key")
    with transaction.atomic():
        DistributedTask.objects.create(idempotency_key=key, task_type="review")
        wishes = [
            NewTask(key, "x"),
            NewTask(fresh("key"), "x", lesson_id=lesson.pk),
            NewTask(fresh("key"), "x"),
        ]
        answers = run_concurrently(services.enqueue_many, wishes, by=CALLER)
        until_waited_for()

        Lesson.objects.filter(pk=lesson.pk).delete()

    _, of_the_lesson, last = answers.result()
    assert isinstance(of_the_lesson, NotFound)
    assert last.is_new


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"idempotency_key": ""}, "idempotency_key"),
        ({"task_type": ""}, "task_type"),
        ({"task_data": {"a": "x" * 300_000}}, "task_data"),
        ({"task_data": {"a": "\0"}}, "task_data"),
        ({"task_data": {"a": float("nan")}}, "task_data"),
        ({"required_tier": "boss"}, "required_tier"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_task_names_the_field(values, field):
    with pytest.raises(InvalidError) as wrong:
        enqueued(**values)

    assert wrong.value.field == field


def test_task_rejected_by_the_state_machine_leaves_no_row():
    key = fresh("key")

    with pytest.raises(RejectedError):
        services.enqueue(NewTask(key, "review", max_retries=10_000), by=CALLER)

    assert not DistributedTask.objects.filter(idempotency_key=key).exists()


@pytest.mark.operation(33)
def test_exactly_one_of_several_concurrent_claims_wins_the_task():
    task_type = fresh("type")
    task = enqueued(task_type=task_type, task_data={"file": "a.py"})
    sessions = [registered() for _ in range(6)]
    found = []

    def take(session):
        found.append(
            services.claim(session.session_name, session.lease_token, by=CALLER, task_types=(task_type,))
        )

    for thread in [in_thread(take, session) for session in sessions]:
        thread.join(20)

    won = [result for result in found if result.tasks]
    assert (len(found), len(won)) == (6, 1)
    grant = won[0].tasks[0]
    assert (grant.id, grant.task_data, grant.attempt) == (task.pk, {"file": "a.py"}, 1)
    row = task_row(task.pk, won[0].revision)
    assert (row.status, row.claim_token) == ("assigned", grant.claim_token)
    attempt = TaskAttempt.objects.get(task=task)
    assert (attempt.outcome, attempt.session_id, attempt.claim_token) == (
        "running",
        row.claimed_by_id,
        grant.claim_token,
    )


def test_claim_needs_spare_capacity_and_a_valid_lease():
    full = registered(max_concurrent_tasks=1)
    claimed(full)
    enqueued(task_type=(task_type := fresh("type")))

    found = services.claim(full.session_name, full.lease_token, by=CALLER, task_types=(task_type,))
    assert (found.tasks, found.reason) == ((), "no_room")
    with pytest.raises(RejectedError) as foreign:
        services.claim(full.session_name, full.lease_token + 1, by=CALLER)
    assert foreign.value.code == "lease-expired"


def test_target_session_and_capabilities_are_hard_filters():
    wanted = registered(capabilities=("gpu",))
    other = registered()
    session_row(other.session_name, other.revision)
    task_type = fresh("type")
    enqueued(task_type=task_type, target_session=wanted.session_name)
    enqueued(task_type=task_type, required_capabilities=("gpu",))

    assert not services.claim(other.session_name, other.lease_token, by=CALLER, task_types=(task_type,)).tasks
    assert (
        len(
            services.claim(
                wanted.session_name, wanted.lease_token, by=CALLER, max_tasks=5, task_types=(task_type,)
            ).tasks
        )
        == 2
    )


def test_task_whose_row_was_lost_is_cancelled_instead_of_granted():
    """After a restore of PostgreSQL, an agent would otherwise work on the task without its payload."""
    session, task_type = registered(), fresh("type")
    lost = enqueued(task_type=task_type)
    DistributedTask.objects.filter(pk=lost.pk).delete()

    found = services.claim(
        session.session_name, session.lease_token, by=CALLER, task_types=(task_type,), max_tasks=2
    )

    assert found.tasks == ()
    assert services.explain_task(lost.pk) is None, "the machine has let it go"


@pytest.mark.parametrize(
    "said", [{"projected_revision": 2**62}, {"cluster_id": "other"}], ids=["a copy", "another cluster's"]
)
def test_web_process_on_a_different_database_cancels_no_task(monkeypatch, said):
    """With a dump of production and production's nodes, it would cancel every task enqueued since the dump."""
    session, task_type = registered(), fresh("type")
    task = enqueued(task_type=task_type)
    DistributedTask.objects.filter(pk=task.pk).delete()
    seen = node_client().status() | {"projected_revision": 1} | said
    monkeypatch.setattr(node_client(), "status", lambda: seen)
    monkeypatch.setattr(node_client(), "statuses", lambda: {"n0": seen})

    with pytest.raises(OutcomeUnknown, match="not the one that these nodes write to"):
        services.claim(session.session_name, session.lease_token, by=CALLER, task_types=(task_type,))

    assert services.explain_task(task.pk) is not None
    assert "not the one that these nodes write to" in services.cluster_status().trouble


def test_long_poll_is_granted_a_task_enqueued_while_it_waits():
    session = registered()
    task_type = fresh("type")
    found = []
    waiting = in_thread(
        lambda: found.append(
            services.claim(
                session.session_name, session.lease_token, by=CALLER, wait_s=15, task_types=(task_type,)
            )
        )
    )
    eventually(claims_waiting, what="a waiting claim")
    began_s = time.monotonic()

    task = enqueued(task_type=task_type)
    waiting.join(20)

    assert [grant.id for grant in found[0].tasks] == [task.pk]
    assert time.monotonic() - began_s < 5


def test_long_poll_returns_no_tasks_on_timeout():
    session = registered()

    found = services.claim(
        session.session_name, session.lease_token, by=CALLER, wait_s=0.2, task_types=(fresh("type"),)
    )

    assert (found.tasks, found.reason) == ((), "nothing_pending")


def test_long_polls_are_served_in_arrival_order():
    task_type = fresh("type")
    sessions = [registered() for _ in range(3)]
    found: dict[int, list[uuid.UUID]] = {}
    threads = []

    def wait_for_one(place, session):
        result = services.claim(
            session.session_name, session.lease_token, by=CALLER, wait_s=10, task_types=(task_type,)
        )
        found[place] = [grant.id for grant in result.tasks]

    for place, session in enumerate(sessions):
        threads.append(in_thread(wait_for_one, place, session))
        eventually(lambda place=place: claims_waiting() >= place + 1, what="a waiting claim")
    tasks = []
    for place in range(3):
        tasks.append(enqueued(task_type=task_type))
        eventually(lambda place=place: place in found, what=f"claim {place}")
    for thread in threads:
        thread.join(20)

    assert found == {place: [task.pk] for place, task in enumerate(tasks)}


def claims_waiting() -> int:
    """Return the number of waiting claims from the node's metrics."""
    import urllib.request

    from django.conf import settings

    with urllib.request.urlopen(f"{settings.GAIA.cluster_node_urls[0]}/metrics", timeout=5) as answer:
        lines = answer.read().decode().splitlines()
    return int(float(next(line for line in lines if line.startswith("gaia_node_claims_waiting ")).split()[1]))


@pytest.mark.operation(80)
def test_start_moves_a_claimed_task_to_in_progress():
    task = claimed(registered())

    started = services.start(task.id, task.claim_token, by=CALLER)

    assert started.status == "in_progress"
    assert task_row(task.id, started.revision).status == "in_progress"
    with pytest.raises(RejectedError) as stale:
        services.start(task.id, task.claim_token - 1, by=CALLER)
    assert stale.value.code == "stale-token"


def test_attempt_that_reaches_its_timeout_says_so():
    task = claimed(registered(), timeout_s=0.2, max_retries=0)

    row = eventually(DistributedTask.objects.filter(pk=task.id, status="failed").first, what="the task's end")

    assert row.error_message == "timed out: the attempt reached its timeout_s of 0.2"


@pytest.mark.operation(81)
def test_renew_extends_a_claim_and_rejects_a_wrong_token():
    task = claimed(registered(), claim_ttl_s=30.0)
    before_ms = claim_expiry_ms(task.id)
    await_tick()

    renewed = services.renew(task.id, task.claim_token, percent=50, note="half", by=CALLER)

    row = task_row(task.id, renewed.revision)
    assert renewed.claim_expires_at >= task.claim_expires_at
    assert claim_expiry_ms(task.id) > before_ms
    assert (row.progress, row.progress_note) == (50.0, "half")
    with pytest.raises(RejectedError):
        services.renew(task.id, task.claim_token + 1, by=CALLER)


@pytest.mark.operation(34)
def test_complete_requires_the_current_token_and_is_idempotent():
    lesson = services.create_lesson("Parser")
    session = registered()
    task = claimed(session, lesson_id=lesson.pk)

    done = services.complete(task.id, task.claim_token, {"lines": 3}, by=CALLER)
    again = services.complete(task.id, task.claim_token, {"lines": 3}, by=CALLER)
    with pytest.raises(RejectedError) as stale:
        services.complete(task.id, task.claim_token - 1, {"lines": 99}, by=CALLER)

    row = task_row(task.id, done.revision)
    assert (row.status, row.result, row.claimed_by_id, row.claim_expires_at) == (
        "completed",
        {"lines": 3},
        None,
        None,
    )
    assert (again.status, again.known, stale.value.code) == ("completed", True, "stale-token")
    lesson.refresh_from_db()
    assert (lesson.tasks_total, lesson.tasks_completed, lesson.status) == (1, 1, "completed")
    assert TaskAttempt.objects.get(task_id=task.id).outcome == "completed"
    assert session_row(session.session_name).tasks_completed == 1


def test_result_sent_with_a_stale_token_is_discarded():
    session = registered()
    late = claimed(session)
    services.fail_session(session.session_name, "gone", by=CALLER)
    row = task_row(late.id)
    other = registered()
    token = claim(other, task_types=(row.task_type,), wait_s=20).claim_token

    with pytest.raises(RejectedError):
        services.complete(late.id, late.claim_token, "late", by=CALLER)
    done = services.complete(late.id, token, "right", by=CALLER)

    assert task_row(late.id, done.revision).result == "right"
    assert not TaskResult.objects.filter(task_id=late.id).exists()


@pytest.mark.parametrize("first", ["draft", None])
@pytest.mark.parametrize("service", ["complete", "complete_many", "complete_async", "complete_many_async"])
def test_completion_without_a_leader_says_whether_its_result_was_kept(monkeypatch, service, first):
    task = claimed(registered())
    one = (task.id, task.claim_token, first)
    arguments = ([Completion(*one)],) if "many" in service else one
    complete = getattr(services, service)

    with monkeypatch.context() as patch:
        for name in ("submit", "submit_async"):
            patch.setattr(
                f"coordination.services.results.{name}", Mock(side_effect=NotAvailable("no leader"))
            )
        with pytest.raises(NotAvailable) as refused:
            (async_to_sync(complete) if "async" in service else complete)(*arguments, by=CALLER)
    done = services.complete(task.id, task.claim_token, "final", by=CALLER)

    problem = problem_of(refused.value)
    assert task_row(task.id, done.revision).result == (first or "final")
    assert (problem.slug, "Nothing was changed" in problem.detail) == ("no-leader", first is None)


def test_repeated_completion_leaves_no_orphaned_result_row():
    task = claimed(registered())
    done = services.complete(task.id, task.claim_token, "done", by=CALLER)
    task_row(task.id, done.revision)

    again = services.complete(task.id, task.claim_token, "done", by=CALLER)

    assert task_row(task.id, again.revision).result == "done"
    assert not TaskResult.objects.filter(task_id=task.id).exists()


def test_batch_completion_returns_a_result_per_task():
    session = registered()
    tasks = [claimed(session) for _ in range(2)]

    one, stale, two = services.complete_many(
        [
            Completion(tasks[0].id, tasks[0].claim_token, 1),
            Completion(tasks[1].id, tasks[1].claim_token - 1, 2),
            Completion(tasks[1].id, tasks[1].claim_token, 3),
        ],
        by=CALLER,
    )

    assert isinstance(stale, RejectedError)
    assert task_row(tasks[0].id, two.revision).result == 1
    assert (one.status, task_row(tasks[1].id).result) == ("completed", 3)


def test_completions_split_over_several_commands_keep_their_order(monkeypatch):
    monkeypatch.setattr(commands, "COMPLETIONS_MAX", 2)
    session = registered()
    tasks = [claimed(session) for _ in range(5)]

    answers = services.complete_many(
        [Completion(task.id, task.claim_token - (task is tasks[3])) for task in tasks], by=CALLER
    )

    assert isinstance(answers.pop(3), RejectedError)
    assert [answer.task_id for answer in answers] == [tasks[n].id for n in (0, 1, 2, 4)]


def test_batch_completion_is_idempotent_without_a_request_id(monkeypatch):
    session = registered()
    tasks = [claimed(session) for _ in range(2)]
    submit, sent = services.results.submit, []

    def submit_twice(asked, by):
        sent.extend(asked)
        first, again = submit(asked, by), submit(asked, by)
        assert [outcome.value for outcome in first] == [outcome.value for outcome in again]
        return again

    monkeypatch.setattr(services.results, "submit", submit_twice)
    answers = services.complete_many([Completion(task.id, task.claim_token) for task in tasks], by=CALLER)

    assert [answer.status for answer in answers] == ["completed", "completed"]
    assert [command.request_id for command in sent] == [b""]


async def test_async_claim_and_complete_carry_the_payload_and_result(async_client):
    session = await in_database(registered)
    task_type = fresh("type")
    task = await in_database(enqueued, task_type=task_type, task_data={"n": 1})

    found = await services.claim_async(
        session.session_name, session.lease_token, by=CALLER, task_types=(task_type,)
    )
    done = await services.complete_async(task.pk, found.tasks[0].claim_token, [1, 2], by=CALLER)

    row = await in_database(task_row, task.pk, done.revision)
    assert (found.tasks[0].task_data, row.result) == ({"n": 1}, [1, 2])


def test_claim_reads_its_payload_again_after_a_lost_database_connection():
    session, task_type = registered(), fresh("type")
    enqueued(task_type=task_type, task_data={"n": 1})

    with lost_at("WITH given"):
        held = claim(session, task_types=(task_type,))

    assert held.task_data == {"n": 1}


@pytest.mark.parametrize(
    ("cause", "data"), [(None, {"n": 1}), (TimeoutError(), None)], ids=["lost", "waited for in vain"]
)
async def test_payload_read_is_retried_unless_the_database_timed_out(async_client, monkeypatch, cause, data):
    session, task_type = await in_database(registered), fresh("type")
    task = await in_database(enqueued, task_type=task_type)
    error = OperationalError()
    error.__cause__ = cause
    read = AsyncMock(side_effect=[error, [(str(task.pk), '{"n": 1}')]])
    monkeypatch.setattr("coordination.services.claims._READ_PAYLOADS.run_async", read)

    found = await services.claim_async(
        session.session_name, session.lease_token, by=CALLER, task_types=(task_type,)
    )

    assert found.tasks[0].task_data == data


@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "event loop"])
async def test_long_poll_continues_past_lost_tasks_and_its_retry_gets_the_same_grant(async_client, is_async):
    session, task_type = await in_database(registered), fresh("type")
    for _ in range(2):
        lost = await in_database(enqueued, task_type=task_type, priority=1)
        await in_database(DistributedTask.objects.filter(pk=lost.pk).delete)
    intact = await in_database(enqueued, task_type=task_type)
    by = Caller(actor="key:test", owner="", request_id=uuid.uuid4().bytes)
    poll = services.claim_async if is_async else partial(in_database, services.claim)

    first, retried = [
        await poll(session.session_name, session.lease_token, by=by, task_types=(task_type,), wait_s=10)
        for _ in range(2)
    ]

    assert [task.id for task in first.tasks] == [intact.pk]
    assert [task.claim_token for task in retried.tasks] == [first.tasks[0].claim_token]


@pytest.mark.parametrize("max_tasks", [1, 2])
@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "event loop"])
async def test_claim_retried_without_the_database_still_leaves_out_a_lost_task(
    async_client, monkeypatch, is_async, max_tasks
):
    session, task_type = await in_database(registered), fresh("type")
    lost = await in_database(enqueued, task_type=task_type, priority=1)
    await in_database(DistributedTask.objects.filter(pk=lost.pk).delete)
    intact = await in_database(enqueued, task_type=task_type)
    poll = partial(
        services.claim_async if is_async else partial(in_database, services.claim),
        session.session_name,
        session.lease_token,
        by=Caller(actor="key:test", owner="", request_id=uuid.uuid4().bytes),
        task_types=(task_type,),
        max_tasks=max_tasks,
        wait_s=10,
    )
    (first,) = (await poll()).tasks
    down = Mock(side_effect=OperationalError)
    for reader in ("claims._READ_PAYLOADS.run", "claims._READ_PAYLOADS.run_async", "cluster.read_watermark"):
        monkeypatch.setattr(f"coordination.services.{reader}", down)

    (retried,) = (await poll()).tasks

    assert (retried.id, retried.claim_token, retried.task_data) == (intact.pk, first.claim_token, None)
    revision = await in_database(selectors.latest_revision)
    assert (await in_database(task_row, intact.pk, revision)).status == "assigned"


async def test_async_claim_cancels_a_task_whose_row_was_lost(async_client):
    session, task_type = await in_database(registered), fresh("type")
    lost = await in_database(enqueued, task_type=task_type)
    await in_database(DistributedTask.objects.filter(pk=lost.pk).delete)

    found = await services.claim_async(
        session.session_name, session.lease_token, by=CALLER, task_types=(task_type,)
    )

    assert found.tasks == ()
    assert await in_database(services.explain_task, lost.pk) is None


def test_claim_is_unknown_if_its_lost_task_cannot_be_cancelled(monkeypatch):
    session, task_type = registered(), fresh("type")
    DistributedTask.objects.filter(pk=enqueued(task_type=task_type).pk).delete()
    monkeypatch.setattr(node_client(), "status", Mock(side_effect=NotAvailable("no node answers")))

    with pytest.raises(OutcomeUnknown):
        claim(session, task_types=(task_type,))


@pytest.mark.operation(35)
def test_failed_task_is_retried_until_max_retries_and_then_fails():
    session = registered()
    task = claimed(session, max_retries=1)

    again = services.fail(task.id, task.claim_token, "first", by=CALLER)
    assert (again.status, again.retry_count) == ("pending", 1)
    assert again.run_after is not None
    row = task_row(task.id, again.revision)
    assert (row.status, row.claimed_by_id, row.claim_expires_at) == ("pending", None, None)
    services.update_task(task.id, run_after=datetime.now(UTC), by=CALLER)
    second = claim(session, task_types=(row.task_type,))
    ended = services.fail(second.id, second.claim_token, "second", by=CALLER)

    row = task_row(task.id, ended.revision)
    assert (ended.status, row.status, row.error_message) == ("failed", "failed", "second")
    assert [attempt.error for attempt in selectors.task(task.id).attempts.all()] == ["first", "second"]


def test_retention_does_not_delete_an_old_task_that_is_being_retried(monkeypatch):
    """The task would run again without its payload."""
    task = claimed(registered())
    ended = services.fail(task.id, task.claim_token, "broken", retryable=False, by=CALLER)
    task_row(task.id, ended.revision)
    now = timezone.now()
    # Old enough for the deletion below, but not for the running node's own retention.
    long_ago = now - timedelta(days=10)
    DistributedTask.objects.filter(pk=task.id).update(completed_at=long_ago, updated_at=long_ago)
    submit = services.tasks.submit

    def submit_after_the_deletion(commands, by):
        delete_old_tasks(now - timedelta(days=9), 100)
        return submit(commands, by)

    monkeypatch.setattr(services.tasks, "submit", submit_after_the_deletion)
    retried = services.retry(task.id, by=CALLER)

    assert task_row(task.id, retried.revision).status == "pending"


def test_enqueue_creates_a_new_task_if_its_duplicate_is_deleted_concurrently():
    wish = NewTask(idempotency_key=fresh("key"), task_type=fresh("type"))
    old = services.enqueue(wish, by=CALLER)
    task_row(old.task.pk, old.revision)

    def delete():
        selectors.wait_until_projected(services.delete_task(old.task.pk, by=CALLER))

    with overtaken(delete, after="ON CONFLICT (idempotency_key)"):
        new = services.enqueue(wish, by=CALLER)

    assert new.is_new


def test_non_retryable_failure_fails_the_task_at_once():
    task = claimed(registered())

    ended = services.fail(task.id, task.claim_token, "broken", retryable=False, by=CALLER)

    assert ended.status == "failed"
    with pytest.raises(RejectedError):
        services.fail(task.id, task.claim_token - 1, "again", by=CALLER)


@pytest.mark.operation(36)
def test_retry_resets_the_count_and_keeps_the_error_on_the_attempt():
    task = claimed(registered())
    ended = services.fail(task.id, task.claim_token, "broken", retryable=False, by=CALLER)
    task_row(task.id, ended.revision)

    retried = services.retry(task.id, by=CALLER)

    row = task_row(task.id, retried.revision)
    assert (row.status, row.retry_count, row.error_message, row.completed_at) == ("pending", 0, "", None)
    assert [attempt.error for attempt in selectors.task(task.id).attempts.all()] == ["broken"]
    with pytest.raises(RejectedError):
        services.retry(task.id, by=CALLER)
    with pytest.raises(NotFound):
        services.retry(uuid.uuid4(), by=CALLER)


def test_a_retry_numbers_its_attempt_after_the_highest_one_recorded():
    """A gap in the projection loses attempts, so there can be fewer rows than the highest number."""
    session = registered()
    task = claimed(session)
    ended = services.fail(task.id, task.claim_token, "broken", retryable=False, by=CALLER)
    task_row(task.id, ended.revision)
    TaskAttempt.objects.filter(task_id=task.id).update(attempt_number=2)

    services.retry(task.id, by=CALLER)

    assert claim(session, task_types=(task.task_type,)).attempt == 3


@pytest.mark.operation(82)
def test_cancel_invalidates_the_token_and_notifies_the_session():
    session = registered()
    task = claimed(session)

    cancelled = services.cancel(task.id, reason="not needed", by=CALLER)

    assert task_row(task.id, cancelled.revision).status == "cancelled"
    beat = services.record_heartbeat(services.Heartbeat(session.session_name, session.lease_token), by=CALLER)
    assert [(told["kind"], told["task_id"]) for told in beat.directives] == [("cancel_task", str(task.id))]
    with pytest.raises(RejectedError):
        services.complete(task.id, task.claim_token, by=CALLER)


@pytest.mark.operation(31)
def test_update_changes_a_pending_task_and_rejects_a_claimed_one():
    session = registered()
    task = enqueued(task_type=(task_type := fresh("type")))
    later = datetime.now(UTC) + timedelta(hours=1)

    changed = services.update_task(task.pk, priority=9, max_retries=5, run_after=later, by=CALLER)

    row = task_row(task.pk, changed.revision)
    assert (row.priority, row.max_retries) == (9, 5)
    assert abs((row.run_after - later).total_seconds()) < 2
    services.update_task(task.pk, run_after=datetime.now(UTC), by=CALLER)
    claim(session, task_types=(task_type,))
    with pytest.raises(RejectedError):
        services.update_task(task.pk, priority=1, by=CALLER)


@pytest.mark.operation(32)
def test_delete_accepts_pending_and_finished_tasks_but_not_claimed_ones():
    session = registered()
    pending = enqueued()
    held = claimed(session)

    gone = services.delete_task(pending.pk, by=CALLER)

    selectors.wait_until_projected(gone)
    assert not DistributedTask.objects.filter(pk=pending.pk).exists()
    with pytest.raises(RejectedError):
        services.delete_task(held.id, by=CALLER)
    done = services.complete(held.id, held.claim_token, by=CALLER)
    task_row(held.id, done.revision)
    selectors.wait_until_projected(services.delete_task(held.id, by=CALLER))
    assert not TaskAttempt.objects.filter(task_id=held.id).exists()
    with pytest.raises(NotFound):
        services.delete_task(uuid.uuid4(), by=CALLER)


def test_idempotency_key_of_a_deleted_task_is_reusable_at_once():
    """If the old row were still there, the new task would be deduplicated against it and deleted with it."""
    for _ in range(20):
        wish = NewTask(fresh("key"), "review")
        services.delete_task(services.enqueue(wish, by=CALLER).task.pk, by=CALLER)

        again = services.enqueue(wish, by=CALLER)

        assert again.is_new
        assert task_row(again.task.pk, again.revision).status == "pending"


def test_claimed_task_is_not_deleted_while_its_row_still_looks_unqueued():
    """The row of a task that was just claimed can look as if the task had never been queued."""
    held = claimed(registered())
    row = task_row(held.id, services.cluster_status().revision)
    DistributedTask.objects.filter(pk=row.pk).update(
        status="pending", enqueued_revision=None, claim_expires_at=None
    )

    with pytest.raises(RejectedError):
        services.delete_task(held.id, by=CALLER)

    assert DistributedTask.objects.filter(pk=held.id).exists()


def test_task_that_was_never_queued_can_be_deleted():
    waiting = DistributedTask.objects.create(
        idempotency_key=fresh("key"), task_type="review", max_retries=10_000
    )

    services.delete_task(waiting.pk, by=CALLER)

    assert not DistributedTask.objects.filter(pk=waiting.pk).exists()


def test_delete_is_refused_while_a_dependant_is_not_queued_yet():
    """The dependant would lose its dependency and run.

    Here the state machine rejects the dependant, as it also does while its queue is full.
    """
    first = enqueued()
    waiting = DistributedTask.objects.create(idempotency_key=fresh("key"), task_type="x", max_retries=10_000)
    waiting.depends_on.add(first.pk)

    with pytest.raises(RejectedError, match="not queued yet"):
        services.delete_task(first.pk, by=CALLER)

    services.delete_task(waiting.pk, by=CALLER)
    queued = enqueued(depends_on=(first.pk,))
    assert task_row(queued.pk, services.delete_task(first.pk, by=CALLER)).status == "failed"


def test_task_is_not_claimable_until_its_dependencies_complete():
    session = registered()
    task_type = fresh("type")
    first = enqueued(task_type=task_type)
    second = enqueued(task_type=task_type, depends_on=(first.pk,))

    one = claim(session, task_types=(task_type,), max_tasks=5)
    assert one.id == first.pk
    services.complete(one.id, one.claim_token, by=CALLER)
    assert claim(session, task_types=(task_type,)).id == second.pk
    with pytest.raises(NotFound):
        enqueued(depends_on=(uuid.uuid4(),))


def test_feeder_queues_a_stored_task_that_was_never_submitted():
    """A crash between storing the row and submitting its command must not lose the task."""
    session = registered()
    task_type = fresh("type")
    row = DistributedTask.objects.create(idempotency_key=fresh("key"), task_type=task_type)

    found = services.claim(
        session.session_name, session.lease_token, by=CALLER, wait_s=20, task_types=(task_type,)
    )

    assert [grant.id for grant in found.tasks] == [row.pk]


def test_feeder_cancels_a_task_that_was_deleted_while_it_was_being_queued():
    """Otherwise the state machine would keep it forever, and an agent would get it without its payload."""

    def submit(commands):
        if DistributedTask.objects.filter(pk=row.pk).exists():
            services.delete_task(row.pk, by=CALLER)
        return node_client().submit(commands)

    duty = FeedDuty(Replica(Policy()), lambda: SimpleNamespace(role=LEADER), submit)
    with transaction.atomic():  # hide the row from the node's own feeder, which could queue it first
        row = DistributedTask.objects.create(idempotency_key=fresh("key"), task_type=fresh("type"))
        duty.step()
    assert services.explain_task(row.pk) is not None
    selectors.wait_until_projected(services.cluster_status().revision)

    duty.step()

    assert services.explain_task(row.pk) is None


@pytest.mark.parametrize("invalid", [(), (NewTask("", "x"),)], ids=["alone", "beside a bad one"])
def test_enqueue_during_an_outage_reports_stored_and_is_queued_later(monkeypatch, invalid):
    """The 503 must not say that nothing was changed."""
    session, key, task_type = registered(), fresh("key"), fresh("type")
    wish = NewTask(key, task_type)
    nobody = dataclasses.replace(settings.GAIA, cluster_node_urls=(f"http://127.0.0.1:{free_ports(1)[0]}",))
    with monkeypatch.context() as patch:
        patch.setitem(NodeClient.submit.__kwdefaults__, "deadline_s", 0.3)
        patch.setattr(settings, "GAIA", nobody)
        with pytest.raises(Stored) as refused:
            services.enqueue_many([wish, *invalid], by=CALLER)

    (task_id,) = refused.value.task_ids
    said = problem_of(refused.value).as_json()
    assert (said["status"], said["outcome"], said["task_ids"]) == (503, "stored", [str(task_id)])
    assert "is stored" in said["detail"]
    assert task_row(task_id).status == "pending"  # as GET shows it
    again = services.enqueue(wish, by=CALLER)
    assert (again.is_new, again.task.pk) == (False, task_id)
    found = services.claim(
        session.session_name, session.lease_token, by=CALLER, wait_s=20, task_types=(task_type,)
    )
    assert [grant.id for grant in found.tasks] == [task_id]


def test_task_is_pushed_to_a_session_that_accepts_push():
    session = registered(accepts_push=True, capabilities=(special := fresh("capability"),))
    task = enqueued(required_capabilities=(special,), task_data={"n": 1})

    def told():
        beat = services.record_heartbeat(
            services.Heartbeat(session.session_name, session.lease_token), by=CALLER
        )
        return [directive for directive in beat.directives if directive["kind"] == "assigned"]

    (assigned,) = eventually(told, what="an assignment")
    assert assigned["task_id"] == str(task.pk)
    assert claim(session).id == task.pk


def test_explain_says_why_a_session_cannot_take_a_task():
    session = registered()
    task = enqueued(required_capabilities=(fresh("nobody-has"),))

    explained = services.explain_task(task.pk)

    assert explained["status"] == "pending"
    reasons = {seen["session_name"]: seen["reasons"] for seen in explained["candidates"]}
    assert any("lacks" in reason for reason in reasons[session.session_name])
    assert services.explain_task(uuid.uuid4()) is None


def test_repeated_batch_enqueue_keeps_each_outcome_with_its_task():
    """The repetition submits only the tasks that are still pending."""
    cancelled, unknown = (
        enqueued(),
        DistributedTask.objects.create(
            idempotency_key=fresh("key"), task_type="review", body_digest=b"", enqueued_revision=1
        ),
    )
    services.cancel(cancelled.pk, by=CALLER)
    batch = [NewTask(fresh("key"), "review", depends_on=(one.pk,)) for one in (cancelled, unknown)]
    by = Caller(actor="key:test", owner="", request_id=uuid.uuid4().bytes)
    first = services.enqueue_many(batch, by=by)
    selectors.wait_until_projected(first[0].revision)

    again = services.enqueue_many(batch, by=by)

    assert [one.task.status for one in (*first, *again)] == ["failed", "pending"] * 2
