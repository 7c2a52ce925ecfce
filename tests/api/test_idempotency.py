"""`Idempotency-Key`: a repeated request gets the first response, even concurrently or after a restart."""

import asyncio
import hashlib
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
import urllib3
from django.db import OperationalError, connection, transaction
from django.http import HttpResponse
from django.utils import timezone
from rest_framework.response import Response
from uuid_utils import uuid7

from coordination.models import Lesson
from gaia_site.api import idempotency
from gaia_site.api.endpoint import Endpoint
from gaia_site.api.idempotency import Attempt, Started, answer_with_rows, begin, finish
from gaia_site.database.background import in_database
from gaia_site.keys import issue_key
from gaia_site.models import IdempotencyRecord
from gaia_site.problems import Problem, Rendered, response
from tests.locks import run_concurrently, until_waited_for
from tests.plans import execute, most_read, use_scratch_table
from tests.polling import eventually


@pytest.fixture(autouse=True)
def _no_pulse_afterwards():
    """Stop the pulses that a test leaves running, which would otherwise outlive the test database."""
    yield
    for started in list(idempotency._running._since_s):
        idempotency._running.forget(started)


def register(name):
    return {"session_name": name, "tier": "worker", "provider": "claude"}


def replayed(answer):
    return answer.headers.get("Idempotent-Replayed") == "true"


def test_same_key_and_body_replays_the_first_response(site, name):
    body, key = register(name("s")), name("key")

    first = site.agent("POST", "sessions", body, key=key)
    second = site.agent("POST", "sessions", body, key=key)

    assert (first.status, second.status) == (201, 201)
    assert second.body == first.body
    assert second.index == first.index
    assert not replayed(first)
    assert replayed(second)


def test_same_key_with_a_different_body_is_422(site, name):
    key = name("key")
    site.agent("POST", "sessions", register(name("s")), key=key)

    answer = site.agent("POST", "sessions", register(name("s")), key=key)

    assert answer.status == 422
    assert answer.json()["type"] == "idempotency-mismatch"


def test_patch_and_delete_are_replayed_too(site, name):
    address = f"lessons/{site.agent('POST', 'lessons', {'title': name('l')}).json()['id']}"
    changing, deleting = name("key"), name("key")

    changed = [site.agent("PATCH", address, {"priority": priority}, key=changing) for priority in (1, 1, 2)]
    deleted = [site.agent("DELETE", address, key=deleting) for _ in "ab"]

    assert [answer.status for answer in changed] == [200, 200, 422]
    assert changed[0].body == changed[1].body
    assert [(answer.status, replayed(answer)) for answer in deleted] == [(204, False), (204, True)]


def test_idempotency_key_is_scoped_to_caller_and_path(site, name):
    key, session_name = name("key"), name("s")
    site.agent("POST", "sessions", register(session_name), key=key)

    other_caller = site.admin("POST", "sessions", register(name("s")), key=key)
    other_address = site.agent("POST", "lessons", {"title": "A"}, key=key)

    assert (other_caller.status, other_address.status) == (201, 201)


def test_django_view_does_not_replay_one_callers_response_to_another(site, name):
    key = name("key")

    ours, theirs = (call("POST", "lessons", {"title": "A"}, key=key) for call in (site.agent, site.admin))

    assert ours.json()["id"] != theirs.json()["id"]


def test_409_response_is_stored_and_replayed(site, name):
    session = site.session(name("s"))
    key = name("key")
    body = register(session["session_name"])

    first = site.agent("POST", "sessions", body, key=key)
    site.agent("DELETE", f"sessions/{session['session_name']}")
    second = site.agent("POST", "sessions", body, key=key)

    assert (first.status, second.status) == (409, 409)
    assert replayed(second)


def test_quoted_idempotency_key_equals_the_bare_key(site, name):
    key, body = name("key"), {"title": "A"}

    first = site.agent("POST", "lessons", body, key=key)
    second = site.agent("POST", "lessons", body, key=f'"{key}"')

    assert second.json()["id"] == first.json()["id"]


@pytest.mark.parametrize("key", ["", "two words", "x" * 256, '""'])
@pytest.mark.parametrize(
    ("path", "body"),
    [("lessons", {"title": "A"}), ("heartbeats", {"heartbeats": []}), ("usability/metrics", [])],
)
def test_malformed_idempotency_key_is_400(site, path, body, key):
    caller = site.metrics if path.startswith("usability") else site.agent

    answer = caller("POST", path, body, Idempotency_Key=key)

    assert answer.status == 400
    assert answer.json()["errors"][0]["loc"] == ["header", "idempotency-key"]


def test_retried_claim_returns_the_same_task(site, name):
    session, kind = site.session(name("s")), name("t")
    site.task(kind)
    site.agent("POST", "tasks", {"idempotency_key": name("t"), "task_type": kind})
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [kind],
    }

    first = site.agent("POST", "tasks/claim", body, key="claim-1")
    second = site.agent("POST", "tasks/claim", body, key="claim-1")

    assert first.json() == second.json()
    assert len(first.json()["tasks"]) == 1


def test_concurrent_requests_with_one_key_take_effect_once(site, name):
    key, body = name("key"), {"title": name("lesson")}
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda _: site.agent("POST", "lessons", body, key=key), range(4)))

    assert {answer.status for answer in answers} == {201}
    assert len({answer.json()["id"] for answer in answers}) == 1
    assert sum(not replayed(answer) for answer in answers) == 1


def test_stored_response_survives_a_web_process_restart(site, name):
    body, key = register(name("s")), name("key")
    first = site.agent("POST", "sessions", body, key=key)

    site.web.end(signal.SIGKILL)
    site.web.start()
    second = site.agent("POST", "sessions", body, key=key)

    assert second.body == first.body
    assert replayed(second)


def test_retry_takes_over_the_key_of_a_process_killed_mid_request(site, name):
    """The node is frozen and cannot answer. Whether or not it applies the command, the retry yields one session."""
    body, key = register(name("s")), name("key")
    (node,) = site.cluster.nodes
    with ThreadPoolExecutor(1) as pool:
        node.signal(signal.SIGSTOP)
        try:
            unheard = pool.submit(site.agent, "POST", "sessions", body, key=key)
            eventually(lambda: is_running(key), what="a request at work")
            site.web.end(signal.SIGKILL)
        finally:
            node.signal(signal.SIGCONT)
        with pytest.raises(urllib3.exceptions.HTTPError):
            unheard.result()
    site.web.start()

    began_s = time.monotonic()
    answer = site.agent("POST", "sessions", body, key=key)

    assert answer.status == 201, answer.body
    assert time.monotonic() - began_s < idempotency.WAIT_S
    assert site.agent("POST", "sessions", body, key=key).body == answer.body


def test_crash_before_storing_the_response_does_not_duplicate_a_lesson(site, name):
    body, key = {"title": name("lesson")}, name("key")
    other = connection.copy()
    with other.cursor() as cursor, ThreadPoolExecutor(1) as pool:
        cursor.execute("BEGIN")
        cursor.execute("LOCK TABLE coordination_lesson IN SHARE MODE")
        unheard = pool.submit(site.agent, "POST", "lessons", body, key=key)
        record = eventually(lambda: is_running(key), what="a request at work")
        with transaction.atomic():
            IdempotencyRecord.objects.select_for_update().get(pk=record.pk)
            cursor.execute("ROLLBACK")
            (keeping,) = eventually(lambda: keeping_an_answer(cursor), what="a lesson without its answer")
            site.web.end(signal.SIGKILL)
            cursor.execute("SELECT pg_terminate_backend(%s, 10000)", [keeping])
        with pytest.raises(urllib3.exceptions.HTTPError):
            unheard.result()
    other.close()
    site.web.start()

    answer = site.agent("POST", "lessons", body, key=key)

    assert answer.status == 201, answer.body
    assert [str(lesson.pk) for lesson in Lesson.objects.filter(**body)] == [answer.json()["id"]]


def keeping_an_answer(cursor):
    """Return the pid of the backend that is blocked storing a response. Killing its client would not stop it."""
    cursor.execute(
        "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        " AND query LIKE '%UPDATE gaia_site_idempotencyrecord SET answered_at%'"
    )
    return cursor.fetchone()


def test_slow_request_is_not_taken_over_by_its_retry(site, name):
    """Its pulse continues, so the retry waits for the response instead of repeating the work."""
    body, key = register(name("s")), name("key")
    (node,) = site.cluster.nodes
    with ThreadPoolExecutor(2) as pool:
        node.signal(signal.SIGSTOP)
        try:
            first = pool.submit(site.agent, "POST", "sessions", body, key=key)
            record = eventually(lambda: is_running(key), what="a request at work")
            second = pool.submit(site.agent, "POST", "sessions", body, key=key)
            eventually(lambda: IdempotencyRecord.objects.get(pk=record.pk).pulse >= 2, what="a pulse")
        finally:
            node.signal(signal.SIGCONT)
        answers = [first.result(), second.result()]

    assert {answer.status for answer in answers} == {201}
    assert [replayed(answer) for answer in answers] == [False, True]
    assert IdempotencyRecord.objects.get(pk=record.pk).started_at == record.started_at


def is_running(key):
    return IdempotencyRecord.objects.filter(key=attempt(key=key).stored_key, answered_at=None).first()


# The idempotency record, without HTTP


def attempt(**more):
    return Attempt(
        **({"caller": "key:1", "method": "POST", "path": "/x", "key": "k", "body_digest": b"a" * 32} | more)
    )


@pytest.mark.django_db
def test_request_id_depends_on_key_caller_and_path_but_not_on_the_body():
    ids = {
        attempt().request_id,
        attempt(body_digest=b"b" * 32).request_id,
        attempt(key="other").request_id,
        attempt(caller="key:2").request_id,
        attempt(path="/y").request_id,
    }

    assert len(ids) == 4
    assert {len(one) for one in ids} == {16}


@pytest.mark.django_db
def test_request_that_was_taken_over_rolls_back_its_rows(silence):
    """The first request stalled until it was presumed dead, so only its successor's work may be committed."""
    started = begin(attempt())
    idempotency._running.forget(started)
    successor = begin(attempt())

    with pytest.raises(Problem):
        answer_with_rows(started, lambda: Lesson.objects.create(title="twice") and HttpResponse(status=201))
    answer_with_rows(successor, lambda: Lesson.objects.create(title="once") and HttpResponse(status=201))

    assert [lesson.title for lesson in Lesson.objects.all()] == ["once"]
    assert begin(attempt()).status_code == 201


@pytest.mark.django_db
def test_response_is_stored_even_if_the_client_has_disconnected(rf, admin_user):
    """After a disconnect, Django lets the view finish but does not render its response."""

    class Work(Endpoint):
        scopes = {"POST": ("agent",)}

        def post(self, request):
            return Response({"done": True}, status=201)

    _, secret = issue_key(name="k", owner=admin_user, scopes=["agent"])
    headers = {"Authorization": f"Bearer {secret}", "Idempotency-Key": "k"}

    Work.as_view()(rf.post("/work", {}, content_type="application/json", headers=headers))

    record = IdempotencyRecord.objects.get(path="/work")
    assert (record.status, bytes(record.body)) == (201, b'{"done":true}')


@pytest.mark.django_db
def test_5xx_response_is_not_replayed():
    started = begin(attempt())

    finish(started, response(Problem("no-leader")))

    assert isinstance(begin(attempt()), Started)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "starts", [begin, lambda one: asyncio.run(idempotency.begin_async(one))], ids=["view", "hot"]
)
def test_retry_of_a_failed_request_must_have_the_same_body(name, starts, monkeypatch):
    """The first request may have taken effect, and the log would answer a different body with its outcome."""
    monkeypatch.setattr(idempotency, "WAIT_S", 0.0)  # do not wait for a running request
    asked = attempt(key=name("key"))
    idempotency.abandon(begin(asked))

    with pytest.raises(Problem) as other_body:
        starts(replace(asked, body_digest=b"b" * 32))
    assert isinstance(starts(asked), Started)
    with pytest.raises(Problem) as meanwhile:
        starts(asked)

    assert (other_body.value.slug, meanwhile.value.slug) == ("idempotency-mismatch", "overloaded")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "starts", [begin, lambda one: asyncio.run(idempotency.begin_async(one))], ids=["view", "hot"]
)
def test_failed_key_stays_bound_to_its_body_after_a_refused_retry(name, starts):
    asked = attempt(key=name("key"))
    idempotency.abandon(begin(asked))

    finish(starts(asked), response(Problem("permission-denied")))

    with pytest.raises(Problem, match="idempotency-mismatch"):
        starts(replace(asked, body_digest=b"b" * 32))
    assert isinstance(starts(asked), Started)


@pytest.mark.django_db
def test_key_of_a_request_refused_with_413_is_free_for_any_body():
    finish(begin(attempt()), response(Problem("payload-too-large")))

    assert isinstance(begin(attempt(body_digest=b"b" * 32)), Started)


@pytest.mark.django_db
def test_stored_failure_replays_as_a_retryable_503_for_older_versions():
    idempotency.abandon(begin(attempt()))

    answer = idempotency._replay(IdempotencyRecord.objects.get(key=attempt().stored_key))

    assert (answer.status_code, answer["Content-Type"]) == (503, "application/problem+json")
    assert answer["Retry-After"] == "1"
    assert json.loads(answer.content)["type"] == "overloaded"


@pytest.mark.django_db
def test_key_of_a_dead_process_is_taken_over(silence):
    leave_unanswered(attempt())

    assert isinstance(begin(attempt()), Started)
    assert IdempotencyRecord.objects.count() == 1


@pytest.mark.django_db
def test_takeover_from_a_dead_process_requires_the_same_body(silence):
    leave_unanswered(attempt())

    with pytest.raises(Problem) as caught:
        begin(attempt(body_digest=b"b" * 32))

    assert caught.value.slug == "idempotency-mismatch"


@pytest.mark.django_db
def test_key_is_not_taken_over_while_its_pulse_continues(silence):
    started = begin(attempt())
    watching = idempotency._WaitState()
    ends_s = time.monotonic() + 3 * idempotency.SILENT_S
    while time.monotonic() < ends_s:
        idempotency._PULSE.run([started])
        assert idempotency._poll(attempt(), watching) is None


@pytest.mark.django_db
def test_pulse_starts_only_when_a_retry_waits():
    awaited, alone = begin(attempt(key="awaited")), begin(attempt(key="alone"))

    for _ in range(2):
        assert idempotency._poll(attempt(key="awaited"), idempotency._WaitState()) is None
    idempotency._running.tick(time.monotonic() + idempotency.PULSE_EVERY_S)

    pulses = dict(IdempotencyRecord.objects.values_list("pk", "pulse"))
    assert pulses == {awaited.record_id: 2, alone.record_id: 0}


def test_stalled_waiter_restarts_its_silence_timer(monkeypatch):
    """Whatever stalled the waiter, such as PostgreSQL, may have stalled the pulse too, so it proves no death."""
    clock = SimpleNamespace(now_s=100.0, sleep=time.sleep)
    clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr(idempotency, "time", clock)
    monkeypatch.setattr(idempotency, "SILENT_S", 4.0)
    record, watching = IdempotencyRecord(started_at=timezone.now()), idempotency._WaitState()
    found = []
    for gap_s in (0.0, 0.5, 0.5, idempotency.SILENT_S, *[0.5] * 8):
        clock.now_s += gap_s
        found.append(watching.finds_silent(record))

    assert found == [False] * 11 + [True]


def test_pulse_thread_survives_an_exception(monkeypatch):
    running, shown = idempotency._Running(), threading.Event()

    def tick(now_s):
        if running.failed:
            shown.set()
        running.failed = True
        raise ValueError

    monkeypatch.setattr(idempotency, "PULSE_EVERY_S", 0.01)
    running.failed, running.tick = False, tick
    running.start_pulse(Started(1, timezone.now()))

    assert shown.wait(10)
    running._since_s.clear()


@pytest.fixture
def silence(monkeypatch):
    """Shorten the time after which a request without a pulse is presumed dead."""
    monkeypatch.setattr(idempotency, "SILENT_S", 0.1)


def leave_unanswered(attempt):
    """Insert the attempt's record as a killed process would leave it: unanswered and without a pulse."""
    assert idempotency._start(attempt)


@pytest.mark.django_db
def test_expired_key_is_reusable_and_its_record_is_deleted():
    started = begin(attempt())
    finish(started, response(Problem("conflict")))
    IdempotencyRecord.objects.update(started_at=timezone.now() - idempotency.KEPT - timedelta(seconds=1))

    assert isinstance(begin(attempt(body_digest=b"b" * 32)), Started)
    IdempotencyRecord.objects.update(started_at=timezone.now() - idempotency.KEPT - timedelta(seconds=1))
    assert idempotency.delete_old(timezone.now()) == 1


@pytest.mark.django_db
def test_waiting_too_long_for_the_first_request_is_a_retryable_503(monkeypatch):
    begin(attempt())
    monkeypatch.setattr(idempotency, "WAIT_S", 0.1)

    with pytest.raises(Problem) as caught:
        begin(attempt())

    assert caught.value.slug == "overloaded"
    assert caught.value.retry_after_s


@pytest.mark.django_db(transaction=True)
def test_cleanup_spares_an_expired_record_that_is_taken_over_concurrently():
    begin(attempt())
    now = timezone.now()
    IdempotencyRecord.objects.update(started_at=now - idempotency.KEPT - timedelta(seconds=1))
    with transaction.atomic():
        IdempotencyRecord.objects.update(started_at=now)
        deleting = run_concurrently(idempotency.delete_old, now)
        until_waited_for()

    assert deleting.result() == 0
    assert IdempotencyRecord.objects.exists()


@pytest.mark.django_db
def test_uuid7_keys_are_stored_in_order_of_time_and_stay_distinct_within_a_millisecond():
    minutes = [minute for minute in range(0, 40, 2) for _ in range(2)]
    keys = [str(uuid7(nanoseconds=(1_800_000_000 + 60 * minute) * 10**9)) for minute in minutes]

    minute_of = {begin(attempt(key=key)).record_id: minute for key, minute in zip(keys, minutes, strict=True)}

    assert [minute_of[record.pk] for record in IdempotencyRecord.objects.order_by("key")] == minutes


@pytest.mark.parametrize(
    "key",
    [
        "01a2d3c4-5e6f-4a8b-9c0d-1e2f3a4b5c6d",
        "01a2d3c45e6f7a8b9c0d1e2f3a4b5c6d",
        "01a2d3c4-5e6f-7a8b-9c0d-1e2f3a4b5c6d-retry",
    ],
)
def test_key_that_only_resembles_a_uuid7_is_hashed_completely(key):
    assert attempt(key=key).stored_key == hashlib.sha256(key.encode()).hexdigest()


@pytest.mark.django_db
def test_cleanup_does_not_scan_records_when_the_statistics_know_only_deleted_ones():
    table, start = IdempotencyRecord._meta.db_table, timezone.now()
    insert = (
        f"INSERT INTO {table} (started_at) SELECT %s + n * interval '1 s' FROM generate_series(1, 5000) n"
    )
    use_scratch_table(table)
    execute(insert, start - idempotency.KEPT)
    execute(f"ANALYZE {table}")
    execute(f"DELETE FROM {table}")
    execute(insert, start)
    now = start + idempotency.KEPT + timedelta(seconds=11)

    assert most_read(table, lambda: idempotency.delete_old(now)) < 100
    assert IdempotencyRecord.objects.count() == 4_990


@pytest.mark.django_db
def test_new_request_triggers_the_cleanup_of_expired_records(monkeypatch):
    begin(attempt(key="old"))
    IdempotencyRecord.objects.update(started_at=timezone.now() - idempotency.KEPT - timedelta(seconds=1))
    monkeypatch.setattr(idempotency, "_purge_at_s", float("-inf"))

    begin(attempt(key="new"))

    assert set(IdempotencyRecord.objects.values_list("key", flat=True)) == {attempt(key="new").stored_key}


@pytest.mark.django_db
def test_cleanup_repeats_at_once_while_it_deletes_full_batches(monkeypatch):
    monkeypatch.setattr(idempotency, "PURGE_MAX", 1)
    monkeypatch.setattr(idempotency, "_purge_at_s", float("inf"))
    for number in range(3):
        begin(attempt(key=f"old-{number}"))
    IdempotencyRecord.objects.update(started_at=timezone.now() - idempotency.KEPT - timedelta(seconds=1))
    monkeypatch.setattr(idempotency, "_purge_at_s", float("-inf"))

    for number in range(3):
        begin(attempt(key=f"new-{number}"))

    assert IdempotencyRecord.objects.count() == 3


@pytest.mark.django_db
def test_response_is_stored_after_a_database_outage_ends(monkeypatch):
    """The work is done, so the client must get its response and the key must not look as if it were running."""
    started = begin(attempt())
    write = idempotency._write

    def away(outcome):
        raise OperationalError("the connection is closed")

    monkeypatch.setattr(idempotency, "_write", away)
    finish(started, HttpResponse(b"done", status=201))
    monkeypatch.setattr(idempotency, "_write", write)

    idempotency._running.tick(time.monotonic())

    answer = begin(attempt())

    assert (answer.status_code, answer.content) == (201, b"done")


@pytest.mark.django_db
def test_failure_during_a_database_outage_frees_the_key_afterwards(monkeypatch):
    started = begin(attempt())
    write = idempotency._write

    def away(outcome):
        raise OperationalError("the connection is closed")

    monkeypatch.setattr(idempotency, "_write", away)
    finish(started, response(Problem("overloaded")))
    monkeypatch.setattr(idempotency, "_write", write)
    idempotency._running.tick(time.monotonic())

    assert isinstance(begin(attempt()), Started)


@pytest.mark.django_db(transaction=True)
async def test_concurrent_keys_share_a_commit_and_each_replays_its_own_response(name):
    attempts = [Attempt("key:1", "POST", '/a "b" \\ é', name("key"), bytes([n])) for n in range(20)]

    async def answered(one: Attempt) -> tuple[bytes, bool]:
        begun = await idempotency.begin_async(one)
        if isinstance(begun, HttpResponse):
            return begun.content, replayed(begun)
        await idempotency.finish_async(begun, Rendered(200, {}, one.body_digest))
        return one.body_digest, False

    other_body = replace(attempts[0], body_digest=b"other")
    *told, refused = await asyncio.gather(
        *map(answered, [*attempts, *attempts, other_body]), return_exceptions=True
    )

    assert told == [(one.body_digest, again) for again in (False, True) for one in attempts]
    assert refused.slug == "idempotency-mismatch"
    records = IdempotencyRecord.objects.filter(path=attempts[0].path)
    assert await in_database(records.values("started_at", "answered_at").distinct().count) == 1


@pytest.mark.django_db(transaction=True)
def test_record_being_written_does_not_block_other_keys_in_a_batch(name):
    first, other = attempt(key=name("key")), attempt(key=name("key"))
    started = begin(first)

    with transaction.atomic():
        finish(started, HttpResponse())
        begun = run_concurrently(asyncio.run, idempotency._start_all([first, other])).result(10)

    assert [bool(one) for one in begun] == [False, True]


@pytest.mark.django_db(transaction=True)
async def test_cancellation_while_inserting_the_record_frees_the_key(name):
    asked = attempt(key=name("key"))
    beginning = asyncio.create_task(idempotency.begin_async(asked))
    for _ in range(3):  # enough for the statement to be sent
        await asyncio.sleep(0)

    beginning.cancel()
    await asyncio.wait([beginning])

    assert beginning.cancelled()
    assert isinstance(await idempotency._poll_async(asked, idempotency._WaitState()), Started)


@pytest.mark.django_db(transaction=True)
async def test_keys_of_a_dead_process_are_taken_over_in_batches_and_once_each(name, monkeypatch):
    """A thousand separate takeovers would keep the web process so busy that heartbeats came too late."""
    attempts = [attempt(key=name("key")) for _ in range(200)]
    dead = await idempotency._start_all(attempts)
    # Do not detect death by time: with a short SILENT_S, a slow commit would look like a second death.
    monkeypatch.setattr(
        idempotency._WaitState,
        "finds_silent",
        lambda _, record: Started(record.pk, record.started_at) in dead,
    )

    async def worked(one: Attempt) -> Started | None:
        begun = await idempotency.begin_async(one)
        if isinstance(begun, HttpResponse):
            return None
        await idempotency.finish_async(begun, Rendered(200, {}, b""))
        return begun

    starts = [begun for begun in await asyncio.gather(*map(worked, attempts * 2)) if begun]

    assert len({begun.record_id for begun in starts}) == len(starts) == len(attempts)
    assert len({begun.started_at for begun in starts}) < 20
