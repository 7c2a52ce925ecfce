"""Concurrent writers and readers of the xAPI store."""

import datetime as dt
import threading
import uuid
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
from django.db import connection, connections, transaction

from gaia_site.api import throttling
from gaia_site.keys import issue_session_token, principal_of
from tests.locks import overtaken, run_concurrently, until_waited_for
from tests.polling import eventually
from tests.xapi.conftest import VERB, Store, statement
from tests.xapi.test_attachments import bring
from usability.xapi import pupils, values
from usability.xapi import store as records
from usability.xapi.models import XapiAttachment
from usability.xapi.statement import statement as judged
from usability.xapi.versions import Version

pytestmark = pytest.mark.django_db(transaction=True)

WAIT_S = 20
AUTHORITY = {"objectType": "Agent", "account": {"homePage": "https://x.example", "name": "key:x"}}


@contextmanager
def unfinished(sent: dict[str, Any], app_name: str = "maths") -> Generator[threading.Event]:
    """Store `sent` in another thread's transaction, which commits when the yielded event is set."""
    is_stored, may_end = threading.Event(), threading.Event()

    def write() -> None:
        with transaction.atomic():
            one = records.make_arrival(judged(sent, (), Version.V1), uuid.uuid4())
            records.store([one], {}, app_name=app_name, authority=AUTHORITY, version=Version.V1)
            is_stored.set()
            may_end.wait(WAIT_S)
        connections.close_all()

    thread = threading.Thread(target=write)
    thread.start()
    assert is_stored.wait(WAIT_S)
    yield may_end
    may_end.set()
    thread.join(WAIT_S)


def through(store: Store) -> dt.datetime:
    answer = store("GET", "statements", limit="1")
    return values.moment(answer.headers["X-Experience-API-Consistent-Through"], ())


def test_consistent_through_stays_before_an_uncommitted_write(store: Store) -> None:
    sent = statement() | {"id": str(uuid.uuid4())}
    with unfinished(sent) as may_end:
        store.put(statement("ben"))
        promised = through(store)
        assert sent["id"] not in store.ids()
        may_end.set()

    stored = store("GET", "statements", statementId=sent["id"]).json()["stored"]
    assert promised < values.moment(stored, ())
    assert through(store) > values.moment(stored, ())


def test_consistent_through_stays_before_a_write_that_begins_during_its_query() -> None:
    """Otherwise a client that passes this time as `since` would miss the statement for good."""

    def slowly(execute: Any, sql: str, *rest: Any) -> Any:
        locks = "(SELECT * FROM pg_locks WHERE pg_sleep(0 * pid + 0.1) IS NOT NULL OFFSET 0)"
        return execute(sql.replace("pg_locks", locks), *rest)

    def promised() -> dt.datetime:
        with connection.execute_wrapper(slowly):
            return records.consistent_through("maths")

    def told(question: str) -> Any:
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT {question}")
            return cursor.fetchone()[0]

    looking = run_concurrently(promised)
    looks = "datname = current_database() AND wait_event = 'PgSleep'"
    eventually(lambda: told(f"EXISTS (SELECT FROM pg_stat_activity WHERE {looks})"), what="the look")
    stored = told("clock_timestamp()")

    assert looking.result() <= stored


@pytest.mark.parametrize("ascending", ["true", "false"])
def test_client_that_resumes_from_the_last_pages_consistent_through_misses_nothing(
    store: Store, ascending: str
) -> None:
    with unfinished(statement()):
        store.put([statement("ben") for _ in range(3)])
        pages = [store("GET", "statements", limit="1", ascending=ascending)]
    store.put(statement("cy"))

    while more := pages[-1].json()["more"]:
        pages.append(store("GET", more))
    resumed = store.ids(since=pages[-1].headers["X-Experience-API-Consistent-Through"])

    paged = [one["id"] for page in pages for one in page.json()["statements"]]
    assert {*paged, *resumed} == set(store.ids())


def test_write_in_another_app_does_not_hold_back_consistent_through(store: Store) -> None:
    before = dt.datetime.now(tz=dt.UTC)
    with unfinished(statement(), app_name="piano"):
        assert through(store) > before


def test_statement_ref_stored_concurrently_with_its_target_matches_its_filters(store: Store) -> None:
    target = statement(did="scored") | {"id": str(uuid.uuid4())}
    pointer = statement("x", "liked", object={"objectType": "StatementRef", "id": target["id"]}, result=None)

    with transaction.atomic():
        store.put(target)
        pointing = run_concurrently(store.put, pointer)
        until_waited_for()

    (pointer_id,) = pointing.result()
    assert set(store.ids(verb=VERB + "scored")) == {target["id"], pointer_id}


def test_concurrent_identical_batches_are_stored_once(store: Store) -> None:
    from usability.models import UsabilityMetric

    batch = [statement() | {"id": str(uuid.uuid4())} for _ in range(30)]
    statuses: list[int] = []

    def send(is_backwards: bool) -> None:
        sent = batch[::-1] if is_backwards else batch
        statuses.append(store("POST", "statements", sent).status_code)
        connections.close_all()

    threads = [threading.Thread(target=send, args=(number % 2 == 0,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)

    assert statuses == [200] * 6
    assert len(store.ids()) == 30
    assert UsabilityMetric.objects.count() == 30


def test_retention_keeps_an_old_document_that_is_updated_concurrently(store: Store) -> None:
    from usability.xapi.models import XapiDocument

    profile = {"agent": statement()["actor"], "profileId": "p"}
    store("POST", "agents/profile", {"n": 1}, **profile)
    now = dt.datetime.now(tz=dt.UTC)
    XapiDocument.objects.update(updated_at=now - dt.timedelta(days=400))
    with transaction.atomic():
        store("POST", "agents/profile", {"n": 2}, **profile)
        deleting = run_concurrently(records.delete_older_than, now - dt.timedelta(days=365))
        until_waited_for()

    assert deleting.result() == 0
    assert store("GET", "agents/profile", **profile).json() == {"n": 2}


@pytest.mark.parametrize("is_erasure", [True, False])
def test_merge_does_not_bring_back_a_state_that_is_deleted_concurrently(
    store: Store, *, is_erasure: bool
) -> None:
    state = partial(store, resource="activities/state", activityId="a:b", agent=statement()["actor"])
    state("POST", body={"essay": "old"}, stateId="s")

    with transaction.atomic():
        if is_erasure:
            records.delete_student("ada")
        else:
            state("DELETE")
        merging = run_concurrently(state, "POST", body={"page": 1}, stateId="s")
        until_waited_for()

    assert merging.result().status_code == 204
    assert state("GET", stateId="s").json() == {"page": 1}


def test_erasure_keeps_an_activity_that_a_concurrent_statement_names(store: Store) -> None:
    item = {"id": "a:item", "definition": {"name": {"en": "Halves"}}}
    store.put(statement("ada", object=item))
    with transaction.atomic():
        store.put(statement("ben", object=item))
        erasing = run_concurrently(records.delete_student, "ada")
        until_waited_for()

    assert erasing.result() == 1
    assert store("GET", "activities", activityId="a:item").json()["definition"] == item["definition"]


def test_erasure_keeps_an_attachment_that_another_student_sends_concurrently(store: Store) -> None:
    bring(store, "ada", b"worksheet")
    with transaction.atomic():
        bring(store, "ben", b"worksheet")
        erasing = run_concurrently(records.delete_student, "ada")
        until_waited_for()

    assert erasing.result() == 1
    assert b"worksheet" in store("GET", "statements", attachments="true").content


def test_concurrent_erasures_delete_an_attachment_both_students_shared(store: Store) -> None:
    bring(store, "ada", b"our essay")
    bring(store, "ben", b"our essay")

    with overtaken(lambda: records.delete_student("ben"), after="array_agg(id)"):
        records.delete_student("ada")

    assert not XapiAttachment.objects.exists()


def test_attachment_sent_during_its_students_erasure_is_deleted_too(store: Store) -> None:
    bring(store, "ada", b"essay")

    with overtaken(lambda: bring(store, "ada", b"recording"), after="array_agg(id)"):
        records.delete_student("ada")

    assert not XapiAttachment.objects.exists()


def test_erasure_does_not_deadlock_with_a_writer_updating_the_same_statements(store: Store) -> None:
    first, second = (str(uuid.uuid4()) for _ in range(2))
    for target in (first, second):
        store.put(statement("ada", "liked", object={"objectType": "StatementRef", "id": target}))

    with transaction.atomic():
        store.put(statement("ben", id=second))
        erasing = run_concurrently(records.delete_student, "ada")
        until_waited_for()
        store.put(statement("ben", id=first))

    assert erasing.result() == 2
    assert set(store.ids()) == {first, second}


def test_concurrent_requests_cannot_exceed_a_students_document_limit(
    key: Callable[..., str], store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pupils, "DOCUMENTS_LIMIT", 1)
    token, _ = issue_session_token(principal_of(key()), student_id="ada", app_name="maths", ttl_s=60)
    place = {"activityId": "a:b", "agent": statement()["actor"]}

    with transaction.atomic():
        first = Store(token)("PUT", "activities/state", {}, stateId="a", **place)
        second = run_concurrently(Store(token), "PUT", "activities/state", {}, stateId="b", **place)
        until_waited_for()

    assert (first.status_code, second.result().status_code) == (204, 403)


def test_concurrent_requests_cannot_exceed_a_students_daily_statement_limit(
    key: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pupils, "DAY_LIMIT", 1)
    token, _ = issue_session_token(principal_of(key()), student_id="ada", app_name="maths", ttl_s=60)

    with transaction.atomic():
        first = Store(token)("POST", "statements", statement())
        second = run_concurrently(Store(token), "POST", "statements", statement())
        until_waited_for()

    assert (first.status_code, second.result().status_code) == (200, 429)


@pytest.mark.parametrize(
    ("resource", "body", "status"),
    [
        ("statements", statement(), 200),
        (
            "/api/v1/usability/ratings",
            {"student_id": "ada", "app_name": "maths", "session_id": "s", "rating": 3},
            201,
        ),
    ],
)
def test_students_request_waits_only_for_their_own_earlier_request(
    key: Callable[..., str], monkeypatch: pytest.MonkeyPatch, resource: str, body: Any, status: int
) -> None:
    monkeypatch.setattr(throttling, "TURN_WAIT_S", 0)
    ada, ben = (
        issue_session_token(principal_of(key()), student_id=name, app_name="maths", ttl_s=60)[0]
        for name in ("ada", "ben")
    )
    asked = partial(Store(ada), "POST", resource, body, headers={"Authorization": f"Bearer {ada}"})

    with transaction.atomic():
        pupils.check_daily_limit(app_name="maths", student_ids=["ada"])
        first = run_concurrently(Store(ada), "POST", "statements", statement())
        until_waited_for()
        second = asked()
        of_ben = Store(ben)("POST", "statements", statement("ben", "liked"))

    assert (second.status_code, of_ben.status_code, first.result().status_code) == (503, 200, 200)
    assert asked().status_code == status


def test_request_releases_its_database_connection_while_waiting_for_its_turn() -> None:
    wrappers = []

    def ask() -> None:
        connection.ensure_connection()
        wrappers.append(connections["default"])
        with throttling.turn_of("ada"):
            pass

    with throttling.turn_of("ada"):
        second = run_concurrently(ask)
        eventually(lambda: wrappers and wrappers[0].connection is None, what="a connection handed back")
        assert not second.done()

    second.result(WAIT_S)


def test_statement_id_taken_by_a_concurrent_writer_is_a_conflict(store: Store) -> None:
    taken = str(uuid.uuid4())

    with transaction.atomic():
        store.put(statement("ben", "liked", id=taken))
        second = run_concurrently(store, "POST", "statements", [statement(), statement(id=taken)])
        until_waited_for()

    assert second.result().json()["errors"][0]["loc"] == ["body", 1, "id"]
    assert store.ids() == [taken]
