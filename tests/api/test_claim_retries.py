"""A claim's `request_id`: a retry gets the same tasks from the replicated log, with nothing stored in PostgreSQL."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from django.db import OperationalError, connection, transaction
from urllib3.exceptions import HTTPError

from coordination.services.writable import require_writable
from gaia_site.database.watched import disk_was_full
from gaia_site.models import IdempotencyRecord
from tests.api.live import Caller, Web, waiting
from tests.cluster import test_database_url
from tests.folders import server_folder
from tests.log.small_disk import small_disk
from tests.polling import eventually


@pytest.fixture
def kind(name):
    return name("kind")


@pytest.fixture
def claim(site, name, kind):
    """The body of a claim by a new session, for tasks of the type `kind`."""
    session = site.session(name("s"), lease_ttl_s=600)
    lease = {field: session[field] for field in ("session_name", "lease_token")}
    return lease | {"task_types": [kind], "request_id": "first"}


def enqueue_two(site, kind):
    for number in range(2):
        site.task(f"{kind}-{number}", task_type=kind, task_data={"number": number})


def grants(answer):
    assert answer.status == 200, answer.body
    return [(task["claim_token"], task["task_data"]) for task in answer.json()["tasks"]]


@pytest.mark.parametrize("wait_s", [0, 5])
def test_retry_gets_the_same_task_and_stores_no_response(site, claim, kind, wait_s):
    enqueue_two(site, kind)
    stored = IdempotencyRecord.objects.count()

    first, retry = (site.agent("POST", "tasks/claim", claim | {"wait_s": wait_s}) for _ in range(2))

    assert grants(first) == grants(retry)
    assert [data for _, data in grants(retry)] == [{"number": 0}]
    assert IdempotencyRecord.objects.count() == stored


def test_late_retry_is_told_that_its_claim_has_no_time_left(site, claim, kind):
    made = site.task(kind, claim_ttl_s=1, max_retries=0)
    (first,) = site.agent("POST", "tasks/claim", claim).json()["tasks"]
    eventually(lambda: site.agent("GET", f"tasks/{made['id']}").json()["status"] == "failed")

    (late,) = site.agent("POST", "tasks/claim", claim).json()["tasks"]

    assert (late["claim_token"], late["claim_expires_in_s"]) == (first["claim_token"], 0)


def test_renewal_tells_the_claims_full_length(site, claim, kind):
    site.task(kind, claim_ttl_s=90)
    (task,) = site.agent("POST", "tasks/claim", claim).json()["tasks"]

    renewed, done = (
        site.agent("POST", f"tasks/{task['id']}/{verb}", {"claim_token": task["claim_token"]}).json()
        for verb in ("renew", "complete")
    )

    assert (renewed["claim_expires_in_s"], done["claim_expires_in_s"]) == (90, None)


def test_session_that_registered_again_does_not_get_the_grant_of_its_old_lease(site, claim, kind):
    site.task(kind)
    ((old_token, _),) = grants(site.agent("POST", "tasks/claim", claim))
    site.agent("DELETE", f"sessions/{claim['session_name']}", {"lease_token": claim["lease_token"]})
    lease_token = site.session(claim["session_name"])["lease_token"]

    ((token, _),) = grants(site.agent("POST", "tasks/claim", claim | {"lease_token": lease_token}))

    assert token > old_token


def test_no_task_is_granted_while_its_result_could_not_be_stored(site, claim, kind):
    made = site.task(kind)
    read_only = f"{test_database_url()}?options=-c%20default_transaction_read_only%3Don"

    with closing(Web(site.cluster, DATABASE_URL=read_only).start()) as web:
        refused = Caller(web.url, site.secrets["agent"])("POST", "tasks/claim", claim)

    assert (refused.status, refused.json()["missing"]) == (503, ["database"])
    (task,) = site.agent("POST", "tasks/claim", claim | {"request_id": "second"}).json()["tasks"]
    assert (task["id"], task["attempt"]) == (made["id"], 1)


@pytest.fixture
def results_disk(site):
    """A small disk that holds the submitted results, as the tablespace `small`."""
    with server_folder() as folder, small_disk(folder / "disk") as disk, connection.cursor() as cursor:
        found = cursor.execute("SELECT setting FROM pg_settings WHERE name = 'data_directory'").fetchone()
        if not found or not Path(found[0]).is_dir():
            pytest.skip("needs a superuser of a PostgreSQL on this machine")
        os.chown(disk.path, Path(found[0]).stat().st_uid, -1)
        cursor.execute(f"CREATE TABLESPACE small LOCATION '{disk.path}'")
        cursor.execute("ALTER TABLE coordination_taskresult SET TABLESPACE small")
        yield disk
        cursor.execute("ALTER TABLE coordination_taskresult SET TABLESPACE pg_default")
        cursor.execute("DROP TABLESPACE small")


def test_no_task_is_granted_after_a_result_found_the_disk_full_until_there_is_room(
    site, claim, kind, results_disk
):
    site.task(kind)
    on_that_disk = f"{test_database_url()}?options=-c%20temp_tablespaces%3Dsmall"
    with closing(Web(site.cluster, DATABASE_URL=on_that_disk).start()) as web:
        agent = Caller(web.url, site.secrets["agent"])
        (held,) = site.agent("POST", "tasks/claim", claim).json()["tasks"]
        waiting_task = site.task(kind, idempotency_key=f"{kind}-waiting")
        completion = {"claim_token": held["claim_token"], "result": {"text": os.urandom(20_000).hex()}}
        results_disk.fill()
        assert agent("POST", f"tasks/{held['id']}/complete", completion).status == 503

        refused = [agent("POST", "tasks/claim", claim | {"request_id": one}).status for one in "ab"]
        results_disk.free()
        granted = agent("POST", "tasks/claim", claim | {"request_id": "c"}).json()["tasks"]

    assert refused == [503, 503]
    assert [(task["id"], task["attempt"]) for task in granted] == [(waiting_task["id"], 1)]


def check_with(setting: str) -> None:
    """Run the check before a claim under this PostgreSQL setting."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"SET LOCAL {setting}")
        require_writable()


def test_disk_counts_as_full_until_a_check_has_found_room(results_disk):
    results_disk.fill()
    disk_was_full.set()
    with pytest.raises(OperationalError, match="statement timeout"):
        check_with("statement_timeout = 1")

    with pytest.raises(OperationalError, match="No space"):
        check_with("temp_tablespaces = small")
    results_disk.free()
    check_with("temp_tablespaces = small")

    assert not disk_was_full.is_set()


def test_limit_on_temporary_files_does_not_stop_claims_for_good(site):
    disk_was_full.set()

    check_with("temp_file_limit = 0")

    assert not disk_was_full.is_set()


def test_django_view_recognises_a_retry_too(site, claim, kind):
    enqueue_two(site, kind)
    browser = site.signed_in()

    first, retry, new = (
        browser.post("/api/v1/tasks/claim", claim | {"request_id": one}, content_type="application/json")
        for one in "aab"
    )

    tokens = [answer.json()["tasks"][0]["claim_token"] for answer in (first, retry, new)]
    assert tokens[0] == tokens[1] < tokens[2]


@pytest.mark.parametrize("differs_in", ["request_id", "max", "task_types", "session"])
def test_different_claim_is_not_taken_for_a_retry(site, name, claim, kind, differs_in):
    enqueue_two(site, kind)
    other = site.session(name("other"))
    change = {
        "request_id": {"request_id": "second"},
        "max": {"max": 2},
        "task_types": {"task_types": [kind, name("more")]},
        "session": {field: other[field] for field in ("session_name", "lease_token")},
    }[differs_in]
    site.agent("POST", "tasks/claim", claim)

    second = site.agent("POST", "tasks/claim", claim | change)

    assert [data for _, data in grants(second)] == [{"number": 1}]


@pytest.mark.parametrize("wait_s", [0, 5])
def test_another_user_cannot_read_a_grant_by_repeating_its_claim(site, claim, kind, wait_s):
    enqueue_two(site, kind)
    body = claim | {"wait_s": wait_s}
    assert grants(site.agent("POST", "tasks/claim", body))

    answer = Caller(site.web.url, site.key_of_another("agent"))("POST", "tasks/claim", body)

    assert (answer.status, answer.json()["type"]) == (409, "lease-expired")


def test_long_poll_of_a_killed_web_process_goes_on_in_another(site, claim, kind):
    body = claim | {"wait_s": 30}
    eventually(lambda: waiting(site, "claims") == 0, what="no other claims")
    with closing(Web(site.cluster).start()) as doomed, ThreadPoolExecutor(2) as pool:
        lost = pool.submit(Caller(doomed.url, site.secrets["agent"]), "POST", "tasks/claim", body)
        eventually(lambda: waiting(site, "claims") == 1, what="a wait")
        doomed.end(signal.SIGKILL)
        assert isinstance(lost.exception(), HTTPError)

        retry = pool.submit(site.agent, "POST", "tasks/claim", body)
        enqueue_two(site, kind)

        assert [data for _, data in grants(retry.result())] == [{"number": 0}]


@pytest.mark.parametrize("request_id", ["", "x" * 256, 7])
def test_invalid_request_id_is_named_on_both_routes(site, request_id):
    body = {"session_name": "nobody", "lease_token": 1, "request_id": request_id}

    hot = site.agent("POST", "tasks/claim", body)
    cold = site.signed_in().post("/api/v1/tasks/claim", body, content_type="application/json")

    assert [answer.json()["errors"][0]["loc"] for answer in (hot, cold)] == [["body", "request_id"]] * 2
