"""The hot routes, which bypass Django: they must give the same guarantees as ordinary views."""

import asyncio
import gc
import io
import json
import select
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor, as_completed, wait
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock
from urllib.parse import quote, urlencode

import pytest
import urllib3
import websockets.sync.client
from asgiref.testing import ApplicationCommunicator
from axes.models import AccessAttempt
from django.core.handlers.asgi import ASGIRequest
from django.db import connection, transaction
from urllib3.exceptions import ReadTimeoutError
from websockets.exceptions import ConnectionClosedError

from coordination.log.client import node_client
from coordination.machine.codec import decode_snapshot
from coordination.machine.commands import TaskClaim, TaskEnqueue, TaskSpec
from coordination.projection.watermark import lock_watermark
from gaia_site.api import cors, hot, throttling
from gaia_site.api.bodies import LIMIT_BYTES
from gaia_site.keys import revoke_key
from gaia_site.problems import Problem
from tests.api.live import MANAGE_WEB, Caller, Web, gauge, waiting
from tests.ingest.senders import app_key
from tests.polling import eventually
from tests.running import status_of

CLAIM = {"session_name": "nobody", "lease_token": 1}


def test_hot_route_accepts_a_trailing_slash(site):
    assert (
        site.agent("POST", "tasks/claim/", CLAIM).status
        == site.agent("POST", "tasks/claim", CLAIM).status
        == 404
    )


def test_hot_route_sends_rate_limit_headers(site):
    answer = site.agent("POST", "tasks/claim", CLAIM)

    assert answer.headers["RateLimit-Policy"].startswith('"hot";q=')
    assert answer.headers["RateLimit"].startswith('"hot";r=')


def test_wrong_method_on_a_hot_route_is_405(site):
    answer = site.agent("GET", "tasks/claim")

    assert answer.status == 405
    assert answer.json()["type"] == "method-not-allowed"


def test_heartbeat_route_accepts_a_session_name_with_slashes(site, name):
    session = site.session(name("team/a"))

    answer = site.agent(
        "POST", f"sessions/{session['session_name']}/heartbeat", {"lease_token": session["lease_token"]}
    )
    encoded = site.agent(
        "POST",
        f"sessions/{session['session_name'].replace('/', '%2F')}/heartbeat/",
        {"lease_token": session["lease_token"]},
    )

    assert (answer.status, encoded.status) == (200, 200)


def hang_up(site, path, body, *, key=None):
    """Start a long poll, and disconnect while it waits at the node."""
    what = path.split("/")[0].replace("tasks", "claims")
    eventually(lambda: waiting(site, what) == 0, what=f"no other {what}")
    content = json.dumps(body).encode()
    head = (
        f"POST /api/v1/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {site.secrets['agent']}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n"
        + (f"Idempotency-Key: {key}\r\n" if key else "")
        + "\r\n"
    ).encode()
    with socket.create_connection(("127.0.0.1", site.web.port), 5) as gone:
        gone.sendall(head + content)
        eventually(lambda: waiting(site, what) == 1, what=f"a wait for {what}")
    # The wait must end well before its own timeout.
    eventually(lambda: waiting(site, what) == 0, what=f"an end of the wait for {what}")


@pytest.mark.parametrize("has_key", [False, True])
def test_disconnected_long_poll_claim_takes_no_task(site, name, has_key):
    session, kind = site.session(name("s")), name("t")
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [kind],
        "wait_s": 20,
    }
    key = name("key") if has_key else None
    hang_up(site, "tasks/claim", body, key=key)

    made = site.task(kind)

    seen = site.agent("GET", f"tasks/{made['id']}?consistency=linearizable").json()
    assert seen["status"] == "pending"
    (again,) = site.agent("POST", "tasks/claim", body, key=key).json()["tasks"]
    assert again["id"] == made["id"]


@pytest.mark.parametrize("way", ["plain", "with a key", "mcp"])
def test_claim_that_disconnects_while_throttled_by_projection_lag_takes_no_task(site, name, way):
    kind, bulk = name("t"), name("bulk")
    gone, *busy = (
        {"session_name": one["session_name"], "lease_token": one["lease_token"]}
        for one in (site.session(name("s"), max_concurrent_tasks=1000) for _ in range(5))
    )
    made, wish = site.task(kind), gone | {"task_types": [kind], "max": 100}
    path, body = "tasks/claim", wish
    if way == "mcp":
        call = {"name": "claim_tasks", "arguments": wish}
        path, body = "/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call}
        site.agent("POST", path, {})  # warm up, as the first MCP call is slow
    key, accepts = name("key") if way == "with a key" else None, "application/json, text/event-stream"

    with transaction.atomic(), connection.cursor() as cursor, ThreadPoolExecutor(4) as pool:
        lock_watermark(cursor)
        node = site.cluster.client()
        node.submit([TaskEnqueue(task_id=f"{bulk}{n}", spec=TaskSpec(task_type=bulk)) for n in range(4000)])
        # Two of these pass at once, then one per second, so the claim under test is queued rather than
        # refused by the throttle.
        ahead = [
            pool.submit(node.submit, [TaskClaim(**one, max_tasks=100, task_types=(bulk,))] * 10)
            for one in busy
        ]
        next(as_completed(ahead))
        with pytest.raises(ReadTimeoutError):
            site.agent("POST", path, body, key=key, timeout_s=0.5, Accept=accepts)
        wait(ahead)

        (again,) = site.agent("POST", "tasks/claim", wish).json()["tasks"]

    assert (again["id"], again["attempt"]) == (made["id"], 1)


@pytest.mark.parametrize("has_key", [False, True])
def test_lock_is_not_granted_to_a_disconnected_waiter(site, name, has_key):
    path = f"locks/{name('lock')}"
    held = site.agent("POST", f"{path}/acquire", {"owner_id": "first", "ttl_s": 60}).json()
    body = {"owner_id": "gone", "ttl_s": 60, "wait_s": 20}
    hang_up(site, f"{path}/acquire", body, key=name("key") if has_key else None)

    proof = {"owner_id": "first", "fencing_token": held["fencing_token"]}
    assert site.agent("POST", f"{path}/release", proof).status == 200

    assert site.agent("GET", f"{path}?consistency=linearizable").status == 404
    assert site.agent("POST", f"{path}/acquire", {"owner_id": "third", "ttl_s": 1}).status == 200


def test_disconnected_lock_waiter_can_wait_again_with_the_same_idempotency_key(site, name):
    path, key = f"locks/{name('lock')}", name("key")
    held = site.agent("POST", f"{path}/acquire", {"owner_id": "first", "ttl_s": 60}).json()
    body = {"owner_id": "second", "ttl_s": 60, "wait_s": 20}
    for _ in range(2):
        hang_up(site, f"{path}/acquire", body, key=key)

    with ThreadPoolExecutor(1) as pool:
        asking = pool.submit(site.agent, "POST", f"{path}/acquire", body, key=key)
        eventually(lambda: waiting(site, "locks") == 1, what="a wait")
        site.agent("POST", f"{path}/release", {"owner_id": "first", "fencing_token": held["fencing_token"]})

    assert (asking.result().status, asking.result().json()["owner_id"]) == (200, "second")


def test_ending_an_earlier_lock_wait_keeps_the_owners_place_in_the_queue(site, name):
    """`gaia_agent.py lock --wait` relies on this: it sends each call before the previous one ends."""
    path, (key, secret) = f"locks/{name('lock')}", site.disposable_key("agent")
    held = site.agent("POST", f"{path}/acquire", {"owner_id": "first", "ttl_s": 60}).json()
    eventually(lambda: waiting(site, "locks") == 0, what="no other waits")

    def queued():
        locks = decode_snapshot(node_client().state()).locks
        (lock,) = (one for one in locks if one.lock_key == held["lock_key"])
        return [(waiter.owner_id, waiter.ttl_ms // 1000) for waiter in lock.waiters]

    def ask(caller, owner_id, ttl_s):
        body = {"owner_id": owner_id, "ttl_s": ttl_s, "wait_s": 20}
        asking = pool.submit(caller, "POST", f"{path}/acquire", body)
        eventually(lambda: (owner_id, ttl_s) in queued(), what="a wait")
        return asking

    def release(lock):
        site.agent("POST", f"{path}/release", {field: lock[field] for field in ("owner_id", "fencing_token")})

    with ThreadPoolExecutor(3) as pool:
        ask(Caller(site.url, secret), "second", 60)
        ask(site.agent, "third", 60)
        later = ask(site.agent, "second", 61)
        revoke_key(key)
        eventually(lambda: waiting(site, "locks") <= 2, what="the end of the earlier wait")

        assert queued() == [("second", 61), ("third", 60)]
        release(held)
        release(later.result().json())


def test_revoking_a_key_ends_its_long_polls_but_not_those_of_other_keys(site, name):
    key, secret = site.disposable_key("agent")
    passing, session, kind = Caller(site.url, secret), site.session(name("s")), name("t")
    claim = {field: session[field] for field in ("session_name", "lease_token")}
    claim |= {"task_types": [kind], "wait_s": 30}
    lock = f"locks/{name('lock')}"
    held = site.agent("POST", f"{lock}/acquire", {"owner_id": "first", "ttl_s": 600}).json()
    acquire = {"owner_id": "revoked", "ttl_s": 600, "wait_s": 30}
    eventually(lambda: waiting(site, "claims") + waiting(site, "locks") == 0, what="no other waits")

    with ThreadPoolExecutor(3) as pool:
        ending = [
            pool.submit(passing, "POST", "tasks/claim", claim, key=name("key")),
            pool.submit(passing, "POST", f"{lock}/acquire", acquire),
        ]
        other = pool.submit(site.agent, "POST", "tasks/claim", claim)
        eventually(lambda: waiting(site, "claims") + waiting(site, "locks") == 3, what="the waits")
        revoke_key(key)
        assert [one.result().status for one in ending] == [401, 401]
        eventually(lambda: waiting(site, "claims") + waiting(site, "locks") == 1, what="one wait")
        made = site.task(kind)

    assert [task["id"] for task in other.result().json()["tasks"]] == [made["id"]]
    site.agent("POST", f"{lock}/release", {"owner_id": "first", "fencing_token": held["fencing_token"]})
    assert site.agent("GET", f"{lock}?consistency=linearizable").status == 404


def test_shutdown_ends_long_polls_with_503_and_a_retry_elsewhere_succeeds(site, name):
    eventually(lambda: waiting(site, "claims") == 0, what="no other claims")
    ending = Web(site.cluster).start()
    caller = Caller(ending.url, site.secrets["agent"])
    try:
        # Register only now: the session sends no heartbeats, and a process can be slow to start.
        session, kind, key = site.session(name("s")), name("t"), name("key")
        body = {
            "session_name": session["session_name"],
            "lease_token": session["lease_token"],
            "task_types": [kind],
            "wait_s": 30,
        }
        with ThreadPoolExecutor(1) as pool:
            poll = pool.submit(caller, "POST", "tasks/claim", body, key=key)
            eventually(lambda: waiting(site, "claims") == 1, what="a wait")
            began_s = time.monotonic()
            ending.end()
            took_s = time.monotonic() - began_s
            told = poll.result()
    finally:
        ending.close()

    assert (told.status, told.headers["Retry-After"]) == (503, "1")
    assert took_s < 5
    made = site.task(kind)
    retried = site.agent("POST", "tasks/claim", body, key=key)
    assert retried.status == 200, retried.json()
    (task,) = retried.json()["tasks"]
    assert task["id"] == made["id"]


def test_draining_process_refuses_long_polls_but_serves_quick_calls(site, name):
    session = site.session(name("s"))
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [name("t")],
    }
    ending = Web(site.cluster).start()
    # A draining process accepts no new connections, and answers one more request on each open one.
    callers = [Caller(ending.url, site.secrets["agent"]) for _ in range(6)]
    unfinished = socket.create_connection(("127.0.0.1", ending.port))
    try:
        for caller in callers:
            call_tool(caller, "find_tasks", {})  # the first call loads the SDK, which may outlast the drain
        unfinished.sendall(b"POST /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 1\r\n\r\n")
        eventually(lambda: gauge(ending.url, "gaia_http_requests_open") == 2, what="a request that keeps it")
        ending.process.terminate()
        eventually(lambda: status_of(f"{ending.url}/healthz") == 0, what="it to drain")

        ready = callers.pop()("GET", "/readyz")
        refused = callers.pop()("POST", "tasks/claim", body | {"session_name": "nobody", "wait_s": 20})
        served = callers.pop()("POST", "tasks/claim", body)
        lock = {"lock_key": name("l"), "owner_id": name("o"), "wait_s": 0}
        tools = [
            call_tool(callers.pop(), "claim_tasks", body | {"wait_s": 20}),
            call_tool(callers.pop(), "claim_tasks", body),
            call_tool(callers.pop(), "acquire_lock", lock),
        ]
    finally:
        unfinished.close()
        ending.close()

    assert b"draining" in ready.body
    assert (refused.status, served.status) == (503, 200)
    assert [answer.status for answer in tools] == [503, 200, 200]
    assert not any(answer.json()["result"]["isError"] for answer in tools[1:])


def call_tool(caller, tool, arguments):
    call = {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "tools/call",
        "params": {"name": tool, "arguments": arguments},
    }
    return caller("POST", "/mcp", call, Accept="application/json, text/event-stream")


def wait_for_open(site, count):
    """Wait until the web process has `count` open requests, not counting the scrape."""
    eventually(
        lambda: gauge(site.url, "gaia_http_requests_open") > count,
        timeout_s=4,
        what=f"{count} open requests",
    )


def beside_waiting(site, call, wait_until_they_wait, end_the_wait=lambda: None):
    """Make a request while 24 `call`s wait. Return its status and duration, and the statuses of the calls."""
    with ThreadPoolExecutor(24) as pool:
        calls = [pool.submit(call) for _ in range(24)]
        wait_until_they_wait()
        began_s = time.monotonic()
        answer = site.admin("GET", "sessions?limit=1")
        took_s = time.monotonic() - began_s
        end_the_wait()
        return answer.status, took_s, {one.result().status for one in calls}


def test_burst_of_django_requests_uses_a_bounded_number_of_threads(site):
    threads = Path(f"/proc/{site.web.process.pid}/task")
    before = len(list(threads.iterdir()))

    def ask(_):
        return site.agent("GET", "sessions?limit=1").status, len(list(threads.iterdir()))

    with ThreadPoolExecutor(100) as pool:
        statuses, counts = zip(*pool.map(ask, range(150)), strict=True)

    assert set(statuses) == {200}
    assert max(counts) - before < 50


def test_long_polls_with_idempotency_keys_hold_no_database_connection(site, name):
    """If each held a connection while waiting, a dozen would block the whole API."""
    session, kind = site.session(name("s"), max_concurrent_tasks=24), name("t")
    body = {
        "session_name": session["session_name"],
        "lease_token": session["lease_token"],
        "task_types": [kind],
        "wait_s": 20,
    }
    one_each = [{"idempotency_key": name("task"), "task_type": kind} for _ in range(24)]

    status, took_s, statuses = beside_waiting(
        site,
        lambda: site.agent("POST", "tasks/claim", body, key=name("key")),
        lambda: eventually(lambda: waiting(site, "claims") == 24, what="24 waiting claims"),
        lambda: site.agent("POST", "tasks", one_each),
    )

    assert (status, statuses) == (200, {200})
    assert took_s < 2


def test_reads_waiting_for_min_index_hold_no_database_connection(site):
    status, took_s, statuses = beside_waiting(
        site,
        lambda: site.agent("GET", f"tasks?min_index={10**12}"),
        lambda: wait_for_open(site, 24),
    )

    assert (status, statuses) == (200, {503})
    assert took_s < 2


def test_clients_that_do_not_read_their_response_hold_no_database_connection(site):
    agent = quote(json.dumps({"account": {"homePage": "https://school.example", "name": "ada"}}))
    document = f"/xapi/activities/state?activityId=a:b&stateId=s&agent={agent}"
    spoken = {"X-Experience-API-Version": "1.0.3", "Content-Type": "text/plain"}
    assert site.metrics("PUT", document, b"x" * LIMIT_BYTES, **spoken).status == 204
    asked = {"Host": "127.0.0.1", "Authorization": f"Bearer {site.secrets['metrics']}"} | spoken
    head = "".join(f"{name}: {value}\r\n" for name, value in asked.items())
    with ExitStack() as unread:
        for _ in range(12):
            client = unread.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2_048)
            client.connect(("127.0.0.1", site.web.port))
            client.sendall(f"GET {document} HTTP/1.1\r\n{head}\r\n".encode())
        wait_for_open(site, 12)

        assert site.teacher("GET", "usability/classrooms").status == 200  # 503 if they held the pool


def test_failed_request_is_logged_without_the_name_in_its_path(site):
    assert site.agent("GET", f"sessions/ada-lovelace?min_index={10**12}").status == 503

    eventually(lambda: '"path": "/api/v1/sessions"' in site.web.log, "the line of the log", 5)
    assert "lovelace" not in site.web.log


def test_request_is_logged_once_under_the_server_generated_request_id(site):
    failed = site.agent("GET", f"tasks?min_index={10**12}", X_Request_Id="mine")
    other = site.nobody("GET", "tasks")

    def loggers(answer):
        lines = [line for line in site.web.log.splitlines() if answer.headers["X-Request-Id"] in line]
        return [json.loads(line)["logger"] for line in lines]

    eventually(lambda: "gaia.web" in loggers(failed), "its last line of the log", 5)
    assert (loggers(failed), loggers(other)) == (["gaia.web"], ["django.request"])
    assert failed.headers["X-Request-Id"] not in ("mine", other.headers["X-Request-Id"])


BOTH_FAMILIES = pytest.param(
    "::ffff:127.0.0.1",  # dual-stack like `::`, but loopback only
    marks=pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="no IPv6 here"),
)


@pytest.mark.parametrize("host", ["127.0.0.1", BOTH_FAMILIES])
@pytest.mark.parametrize(
    ("trusted", "address"), [("127.0.0.0/8", "203.0.113.9"), ("10.0.0.0/8", "127.0.0.1")]
)
def test_failed_login_is_attributed_to_the_forwarded_address_only_via_a_trusted_proxy(
    site, name, host, trusted, address
):
    web = Web(site.cluster, command=(*MANAGE_WEB, "--host", host), TRUSTED_PROXIES=trusted).start()
    username, token = name("ada"), "t" * 32
    try:
        Caller(web.url)(
            "POST",
            "/admin/login/",
            urlencode({"username": username, "password": "wrong", "csrfmiddlewaretoken": token}).encode(),
            Content_Type="application/x-www-form-urlencoded",
            Cookie=f"csrftoken={token}",
            X_Forwarded_For="198.51.100.1, 203.0.113.9",
        )
    finally:
        web.close()

    assert AccessAttempt.objects.get(username=username).ip_address == address


def test_https_only_redirects_plain_http_on_hot_and_django_routes(site):
    web = Web(site.cluster, HTTPS_ONLY="true").start()
    agent = Caller(web.url, site.secrets["agent"])
    try:
        for said, statuses in [
            ({}, (301, 301)),
            ({"X_Forwarded_Proto": "http"}, (301, 301)),
            ({"X_Forwarded_Proto": "http, https"}, (301, 301)),
            ({"X_Forwarded_Proto": "https"}, (404, 200)),
            ({"X_Forwarded_Proto": "https, http"}, (404, 200)),
        ]:
            answers = agent("POST", "tasks/claim", CLAIM, **said), agent("GET", "tasks", **said)
            assert tuple(answer.status for answer in answers) == statuses, said
    finally:
        web.close()


def test_https_only_sends_one_hsts_header_on_secure_responses(site):
    def told(web, method, path, proto="https"):
        headers = {"Authorization": f"Bearer {site.secrets['agent']}", "X-Forwarded-Proto": proto}
        answer = urllib3.request(method, f"{web.url}/api/v1/{path}", headers=headers, redirect=False)
        return answer.headers.getlist("Strict-Transport-Security")

    web = Web(site.cluster, HTTPS_ONLY="true").start()
    try:
        assert told(web, "POST", "tasks/claim") == told(web, "GET", "tasks") == ["max-age=31536000"]
        assert told(web, "POST", "tasks/claim", "http") == told(site.web, "POST", "tasks/claim") == []
    finally:
        web.close()


def test_https_only_refuses_unencrypted_websockets(site):
    def status(proto):
        address = f"ws{web.url.removeprefix('http')}/ws/coordination/?key={site.secrets['agent']}"
        headers = {"X-Forwarded-Proto": proto} if proto else {}
        try:
            with websockets.sync.client.connect(
                address, additional_headers=headers, proxy=None, open_timeout=60, max_queue=None
            ):
                return 101
        except websockets.InvalidStatus as refused:
            return refused.response.status_code

    wanted = {"": 403, "http": 403, "ws": 403, "http, https": 403, "https": 101, "wss": 101}
    web = Web(site.cluster, HTTPS_ONLY="true").start()
    try:
        assert {proto: status(proto) for proto in wanted} == wanted
    finally:
        web.close()


@pytest.mark.parametrize(("name", "status"), [("Host", 400), ("Authorization", 401)])
@pytest.mark.parametrize(("method", "path"), [("POST", "tasks/claim"), ("GET", "tasks")])
def test_repeated_host_or_authorization_header_is_refused(site, method, path, name, status):
    lines = [(name, "other"), ("Host", "127.0.0.1"), ("Authorization", f"Bearer {site.secrets['agent']}")]
    address, body = f"{site.web.url}/api/v1/{path}", json.dumps(CLAIM)

    assert urllib3.request(method, address, body=body, headers=urllib3.HTTPHeaderDict(lines)).status == status


@pytest.mark.django_db(transaction=True)
def test_getting_the_node_client_releases_the_database_connection():
    connection.ensure_connection()

    node_client()

    assert connection.connection is None


@pytest.fixture
def page_key(site):
    """Provide a write key that is allowed for pages of https://app.example."""
    key, secret = site.disposable_key("metrics:write", allowed_origins=["https://app.example"])
    eventually(
        lambda: preflight(site, "https://app.example").headers.get("Access-Control-Allow-Origin"),
        "origin",
        5,
    )
    yield secret
    key.delete()


def preflight(site, origin):
    return site.nobody("OPTIONS", "usability/metrics", Origin=origin, Access_Control_Request_Method="POST")


def test_preflight_allows_only_origins_that_a_key_lists(site, page_key):
    allowed = preflight(site, "https://app.example")
    other = preflight(site, "https://evil.example")

    assert allowed.status == 204
    assert "Authorization" in allowed.headers["Access-Control-Allow-Headers"]
    assert "Access-Control-Allow-Origin" not in other.headers


def test_key_used_from_an_unlisted_origin_is_403(site, page_key):
    answer = Caller(site.url, page_key)("POST", "usability/metrics", [], Origin="https://evil.example")

    assert answer.status == 403
    assert "Access-Control-Allow-Origin" not in answer.headers


def test_mcp_call_from_an_unlisted_origin_is_403(site):
    assert site.agent("POST", "/mcp", {}, Origin="https://evil.example").status == 403


def test_error_response_has_cors_headers_for_a_listed_origin(site, page_key):
    answer = Caller(site.url, page_key)("POST", "usability/metrics", b"{", Origin="https://app.example")

    assert answer.status == 400
    assert answer.headers["Access-Control-Allow-Origin"] == "https://app.example"


def test_beacon_may_pass_its_key_in_the_query_string(site, page_key):
    refused = site.nobody("POST", "usability/metrics?key=nonsense", b"[]", Content_Type="text/plain")
    answer = site.nobody(
        "POST", f"usability/metrics?key={page_key}&validate_only=1", b"[]", Content_Type="text/plain"
    )

    assert refused.status == 401
    assert answer.status == 200, answer.body


def test_agent_key_cannot_write_metrics(site):
    assert site.agent("POST", "usability/metrics", []).status == 403


def test_websocket_message_over_4_kib_closes_the_socket(site):
    url = f"ws://127.0.0.1:{site.web.port}/ws/coordination/"
    headers = {"Authorization": f"Bearer {site.secrets['agent']}"}
    with websockets.sync.client.connect(url, additional_headers=headers) as link:
        link.send("x" * 4097)
        with pytest.raises(ConnectionClosedError) as closed:
            list(link)

    assert closed.value.rcvd.code == 1009


def test_anonymous_uploads_that_never_end_are_bounded(site):
    head = f"POST /sign-in/ HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {LIMIT_BYTES}\r\n\r\n".encode()
    with ExitStack() as stack:
        uploads = [
            stack.enter_context(socket.create_connection(("127.0.0.1", site.web.port), 10)) for _ in range(6)
        ]
        for upload in uploads:
            upload.sendall(head + bytes(LIMIT_BYTES - 1))

        refused, _, _ = select.select(uploads, [], [], 10)

        assert refused[0].recv(12) == b"HTTP/1.1 503"


@pytest.mark.usefixtures("one_a_window")
async def test_body_of_a_get_is_not_read():
    handler, receive = AsyncMock(return_value=hot.HotResponse(204)), AsyncMock()
    site = hot.Hot(AsyncMock(), (hot.Route("GET", "/fast", handler, ("metrics:write",)),), asyncio.Event())
    headers = [(b"host", b"localhost"), (b"authorization", b"Bearer secret"), (b"content-length", b"5000")]

    await site(
        {"method": "GET", "path": "/fast", "query_string": b"", "headers": headers}, receive, AsyncMock()
    )

    assert (handler.await_count, receive.await_count) == (1, 0)


async def all_of(receive):
    """Read a body to its end."""
    while (message := await receive())["more_body"]:
        assert message["body"]


async def test_body_that_trickles_in_too_slowly_is_408(monkeypatch):
    monkeypatch.setattr(hot, "BODY_TIMEOUT_S", 0.2)

    async def drop():
        await asyncio.sleep(0.02)
        return {"type": "http.request", "body": b"x", "more_body": True}

    with pytest.raises(Problem, match="longer than") as refused:
        await asyncio.wait_for(all_of(hot._bounded(drop)), 5)

    assert refused.value.status == 408


@pytest.mark.parametrize("path", ["/fast", "/django"])
@pytest.mark.usefixtures("one_a_window")
async def test_request_is_dated_before_its_body_arrives(path):
    moments = {}

    async def receive():
        moments["body"] = time.time()
        await asyncio.sleep(0.01)
        return {"type": "http.request", "body": b"{}"}

    async def handler(request):
        moments["began"] = request.began_s
        return hot.HotResponse(204)

    async def django(scope, receive, send):
        await receive()
        moments["began"] = hot.began_at(ASGIRequest(scope, io.BytesIO())).timestamp()

    site = hot.Hot(django, (hot.Route("POST", "/fast", handler, ("metrics:write",)),), asyncio.Event())
    headers = [(b"host", b"localhost"), (b"authorization", b"Bearer secret")]
    await site(
        {"method": "POST", "path": path, "query_string": b"", "headers": headers}, receive, AsyncMock()
    )

    assert moments["began"] < moments["body"] + 0.005


async def test_oversized_body_is_refused_before_it_has_fully_arrived():
    taken = 0

    async def flood():
        nonlocal taken
        taken += 1_000_000
        return {"type": "http.request", "body": b"x" * 1_000_000, "more_body": True}

    with pytest.raises(Problem) as refused:
        await all_of(hot._bounded(flood))

    assert refused.value.status == 413
    assert taken <= LIMIT_BYTES + 1_000_000


async def test_body_that_is_announced_as_oversized_is_refused_unread():
    receive = AsyncMock(return_value={"type": "http.request", "body": b"[]"})

    with pytest.raises(Problem) as refused:
        await hot.read_body({}, receive, {"content-length": str(LIMIT_BYTES + 1)})

    assert refused.value.status == 413
    receive.assert_not_called()


async def test_body_that_is_cut_off_by_a_disconnect_is_discarded():
    """The first lines of NDJSON are a valid batch, and the client's retry would store them again."""
    first_line = {"type": "http.request", "body": b"{}\n", "more_body": True}

    with pytest.raises(hot.ClientGone):
        await hot.read_body({}, AsyncMock(side_effect=[first_line, {"type": "http.disconnect"}]), {})


async def statuses(path, *bodies, query=b"", headers=(), client="192.0.2.1", **how):
    """Post each body and return the statuses. `/hot` is a hot route, and other paths go to a stub for Django."""

    async def django(_scope, receive, send):
        await all_of(receive)
        await send({"type": "http.response.start", "status": 200})

    async def handler(_request):
        return hot.HotResponse(200)

    route = hot.Route("POST", "/hot", handler, ("metrics:write",), yields_to_django=False, **how)
    scope = {"method": "POST", "path": path, "query_string": query, "client": (client, 1)}
    scope["headers"] = [(b"host", b"localhost"), *headers]
    found = []
    for body in bodies:
        call = ApplicationCommunicator(hot.Hot(django, (route,), asyncio.Event()), scope)
        await call.send_input({"type": "http.request", "body": body, "more_body": False})
        found.append((await call.receive_output(10))["status"])
        await call.wait(10)
    return found


@pytest.fixture
def one_a_window(settings, monkeypatch, frozen_rate_window):
    """Allow one request per window, counted locally, and accept any secret as the same key."""
    principal = app_key()
    monkeypatch.setattr(hot, "principal_of_async", AsyncMock(return_value=principal))
    monkeypatch.setattr(throttling, "_has_redis", lambda: False)
    settings.RATE_LIMITS = {"hot": (1, 60), "anonymous": (1, 60)}


async def test_oversized_body_without_content_length_does_not_reach_django():
    assert await statuses("/cold", b"x" * LIMIT_BYTES, b"x" * (LIMIT_BYTES + 1)) == [200, 413]


@pytest.mark.parametrize(
    ("path", "accept", "is_page"),
    [
        ("/classes/", b"text/html,*/*", True),
        ("/classes/", b"*/*", False),
        ("/api/v1/tasks", b"text/html", False),
    ],
)
async def test_overload_is_an_html_page_for_browsers_and_a_cors_readable_problem_otherwise(
    path, accept, is_page
):
    busy = AsyncMock(side_effect=Problem("overloaded", retry_after_s=10))
    scope = {"method": "GET", "path": path, "headers": [(b"accept", accept)]}
    call = ApplicationCommunicator(hot.Hot(busy, (), asyncio.Event()), scope)

    head, rest = await call.receive_output(10), await call.receive_output(10)

    headers = dict(head["headers"])
    assert (head["status"], headers[b"retry-after"]) == (503, b"10")
    assert int(headers[b"content-length"]) == len(rest["body"])
    assert (
        (b"<h1>The server is busy" in rest["body"])
        is headers[b"content-type"].startswith(b"text/html")
        is is_page
    )
    assert is_page or headers[b"access-control-allow-origin"] == b"*"


@pytest.mark.parametrize(("path", "is_cleared"), [("/sign-in/", True), ("/sign-out/", False)])
async def test_overload_page_clears_only_a_password_form_from_the_history(path, is_cleared):
    busy = AsyncMock(side_effect=Problem("overloaded"))
    scope = {"method": "POST", "path": path, "headers": [(b"accept", b"text/html")]}
    call = ApplicationCommunicator(hot.Hot(busy, (), asyncio.Event()), scope)

    await call.receive_output(10)

    assert (b"password_sent.js" in (await call.receive_output(10))["body"]) is is_cleared


@pytest.mark.parametrize("slug", ["overloaded", "payload-too-large"])
@pytest.mark.parametrize(
    ("path", "requested", "version"),
    [
        ("/xapi/statements", b"1.0.1", b"1.0.3"),
        ("/xapi/statements", b"2.0", b"2.0.0"),
        ("/xapi/about", b"", b"1.0.3"),
        ("/api/v1/tasks", b"2.0.0", None),
    ],
)
async def test_early_refusal_names_the_xapi_version_at_the_record_store(slug, path, requested, version):
    scope = {"method": "POST", "path": path, "headers": [(b"x-experience-api-version", requested)]}
    call = ApplicationCommunicator(hot.Hot(AsyncMock(side_effect=Problem(slug)), (), asyncio.Event()), scope)

    head = await call.receive_output(10)

    assert dict(head["headers"]).get(b"x-experience-api-version") == version


async def test_hot_route_is_429_over_the_rate_limit(one_a_window):
    assert await statuses("/hot", b"", b"", headers=[(b"authorization", b"Bearer k")]) == [200, 429]


async def test_query_key_on_a_non_cors_route_is_401_and_rate_limited_as_anonymous(one_a_window, name):
    assert await statuses("/hot", b"", b"", query=b"key=k", client=name("address")) == [401, 429]


@pytest.mark.parametrize(
    ("origin", "is_listed"), [(b"https://app.example", True), (b"https://evil.example", False)]
)
async def test_429_for_wrong_keys_has_cors_headers_only_for_a_listed_origin(
    one_a_window, settings, monkeypatch, origin, is_listed
):
    settings.RATE_LIMITS = {"anonymous": (0, 60)}
    monkeypatch.setattr(cors, "_origins_async", AsyncMock(return_value=frozenset({"https://app.example"})))
    route = hot.Route("POST", "/hot", AsyncMock(), ("metrics:write",), is_open_to_pages=True)
    scope = {"method": "POST", "path": "/hot", "query_string": b""}
    scope["headers"] = [(b"host", b"localhost"), (b"authorization", b"wrong"), (b"origin", origin)]
    call = ApplicationCommunicator(hot.Hot(AsyncMock(), (route,), asyncio.Event()), scope)

    head = await call.receive_output(10)

    assert head["status"] == 429
    assert dict(head["headers"]).get(b"access-control-allow-origin") == (origin if is_listed else None)


async def test_refused_body_is_freed_without_the_garbage_collector(one_a_window, monkeypatch):
    """The collector runs rarely, so a hundred gzipped bodies of 5 KB could keep 500 MB alive."""
    monkeypatch.setattr(hot, "principal_of_async", AsyncMock(return_value=replace(app_key(), kind="student")))
    body = b" " * LIMIT_BYTES
    holders = sys.getrefcount(body)
    gc.disable()
    try:
        assert await statuses(
            "/hot", body, headers=[(b"authorization", b"Bearer k")], is_open_to_pages=True
        ) == [413]
        assert sys.getrefcount(body) == holders
    finally:
        gc.enable()


def test_only_a_write_only_key_is_accepted_in_the_query_string(site):
    for key in ("metrics", "reader", "agent", "admin"):
        answer = site.nobody(
            "POST", f"usability/metrics?key={site.secrets[key]}", b"[]", Content_Type="text/plain"
        )
        assert answer.status == 403, (key, answer.body)

    assert site.metrics("POST", "usability/metrics?validate_only=1", []).status == 200


@pytest.mark.parametrize("path", ["tasks/claim", "usability/metrics", "sessions", "lessons"])
def test_unknown_host_header_is_400_on_hot_and_django_routes(site, path):
    # With a bad key, a request that passes the host check is 401 and cannot be a 400 for its body.
    caller = Caller(site.url, "nonsense")

    assert caller("POST", path, {}, Host="evil.example").status == 400
    assert caller("POST", path, {}, Host="localhost:1").status == 401
