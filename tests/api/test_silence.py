"""An unresponsive PostgreSQL: a statement is awaited only while the server is still working on it."""

import errno
import select
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import psycopg
import pytest
from django import db
from psycopg.conninfo import conninfo_to_dict
from psycopg.generators import execute
from psycopg.waiting import Ready, Wait

from gaia_site.database import probe, watched
from gaia_site.database.watched import DatabaseUnresponsive, WatchedConnection
from gaia_site.embedded import processes
from gaia_site.embedded.servers import servers_in
from gaia_site.keys import revoke_key
from tests.api.live import Caller, Web, gauge
from tests.folders import server_folder
from tests.ingest.senders import metric
from tests.polling import eventually
from tests.relay import Relay

BOUND_S = 20
"""The bound promised in docs/operating.md, "PostgreSQL hangs"."""


@pytest.fixture
def relay(committed_database):
    with closing(Relay()) as relay:
        yield relay


@pytest.fixture
def connect(relay, monkeypatch):
    """Return a function that connects through the relay, with short timeouts."""
    monkeypatch.setattr(watched, "SILENT_S", 0.1)
    monkeypatch.setattr(watched, "LOST_S", 0.1)
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_S", 2)  # psycopg's minimum
    monkeypatch.setattr(WatchedConnection, "patience_s", 0.0)
    return lambda: closing(WatchedConnection.connect(autocommit=True, **conninfo_to_dict(relay.url)))


def last_result_of(relay):
    return probe.prober_of(conninfo_to_dict(relay.url)).last_result


@pytest.mark.parametrize("is_pooler", [False, True])
def test_long_running_statement_is_not_aborted(relay, connect, is_pooler):
    relay.is_pooler = is_pooler

    with connect() as connection:
        connection.execute("SELECT pg_sleep(0.8)")

    assert (last_result_of(relay).at_work is None) is is_pooler


def test_server_that_refuses_the_probes_connection_is_not_considered_down(relay):
    refused = probe.Prober(conninfo_to_dict(relay.url, dbname="there_is_none"))

    refused.start_probing()

    eventually(lambda: refused.last_result.began_s > 0)
    assert refused.last_result.away_since_s is None


def test_server_that_delays_the_probe_like_a_full_pooler_is_not_considered_down(relay, monkeypatch):
    monkeypatch.setattr(probe, "_BUSY_BACKENDS", "SELECT pg_sleep(1.5)")
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_S", 1)
    waiting = probe.Prober(conninfo_to_dict(relay.url))

    waiting.start_probing()

    eventually(lambda: waiting.last_result.began_s > 0)
    assert waiting.last_result.away_since_s is None


@pytest.mark.parametrize("refused", ["connect", "execute"])
@pytest.mark.parametrize(
    ("reply", "is_down"),
    [
        ("server login has been failing, try again later (server_login_retry)", True),
        ("server login has been failing, cached error: connect failed (server_login_retry)", True),
        ("no more connections allowed (max_client_conn)", False),
        ("query_wait_timeout", False),
    ],
)
def test_pgbouncer_is_considered_down_only_if_it_has_no_server(relay, monkeypatch, refused, reply, is_down):
    errors = {
        "connect": psycopg.OperationalError(f"connection failed: FATAL:  {reply}", pgconn=Mock()),
        "execute": psycopg.errors.ProtocolViolation(reply),
    }
    monkeypatch.setattr(probe._ProbeConnection, refused, Mock(side_effect=errors[refused]))

    result = probe.Prober(conninfo_to_dict(relay.url))._probe()

    assert (result.away_since_s is not None) is is_down


@pytest.mark.parametrize(
    ("what", "failure"),
    [
        ("socket.getaddrinfo", socket.gaierror(socket.EAI_AGAIN, "no name server")),
        ("socket.socket", OSError(errno.EMFILE, "too many open files")),
    ],
)
def test_server_is_not_considered_down_if_the_probe_fails_locally(monkeypatch, what, failure):
    unable = probe.Prober({"host": "localhost", "port": "1"})
    monkeypatch.setattr(what, Mock(side_effect=failure))

    unable.start_probing()

    eventually(lambda: unable.last_result.began_s > 0)
    assert unable.last_result.away_since_s is None


def test_dead_connection_is_abandoned_although_new_connections_work(relay, connect):
    with connect() as connection:
        relay.lose_connections()

        with pytest.raises(DatabaseUnresponsive, match="this connection to it was lost"):
            connection.execute("SELECT 1")

        assert connection.broken


def test_statement_survives_a_database_freeze_only_within_its_patience(relay, connect):
    with connect() as hasty, connect() as patient, ThreadPoolExecutor(1) as pool:
        patient.patience_s = 60.0
        relay.flowing.clear()
        waiting = pool.submit(patient.execute, "SELECT 1")

        with pytest.raises(psycopg.OperationalError), hasty.cursor().copy("COPY (SELECT 1) TO STDOUT"):
            pass
        relay.flowing.set()

        assert waiting.result(10).fetchone() == (1,)


def test_web_answers_503_in_time_while_the_database_is_frozen_and_then_recovers(site, relay, name):
    session = site.session(name("s"))
    beat = f"sessions/{session['session_name']}/heartbeat", {"lease_token": session["lease_token"]}
    _, of_app = site.disposable_key("metrics:write", app_name="fractions")
    _, not_cached = site.disposable_key("metrics:write", app_name="fractions")
    with closing(Web(site.cluster, DATABASE_URL=relay.url).start()) as web, ThreadPoolExecutor(40) as pool:
        admin, writer = Caller(web.url, site.secrets["admin"]), Caller(web.url, of_app)
        calls = [
            lambda: admin("GET", "tasks"),
            lambda: admin("POST", "lessons", {"title": name("lesson")}, key=name("key")),
            lambda: admin("POST", "tasks", {"idempotency_key": name("task"), "task_type": "any"}),
            lambda: Caller(web.url)("GET", "/", Cookie=f"sessionid={'a' * 32}"),
            lambda: admin("GET", "/readyz"),
            # Far more calls than there are threads to serve them.
            *[lambda: writer("GET", f"usability/help-requests/{session['id']}")] * 24,
        ]
        assert all(call().status < 500 for call in calls[:6])

        relay.flowing.clear()
        began_s = time.monotonic()
        answers = list(pool.map(lambda call: call(), calls))

        assert time.monotonic() - began_s < BOUND_S
        assert [answer.status for answer in answers] == [503] * len(calls)
        assert all("Retry-After" in answer.headers for answer in answers)
        assert admin("GET", "/readyz", timeout_s=4).json()["missing"] == ["database"]
        assert admin("POST", *beat).status == 200
        # GaiaIngestFails depends on this count, although these batches are refused before any commit is tried.
        for sender in (writer, Caller(web.url, not_cached)):
            assert sender("POST", "usability/metrics", [metric(app_name="fractions")]).status == 503
        assert gauge(web.url, 'gaia_ingest_failures_total{why="lookup"}') == 2
        statement = {
            "actor": {"mbox": "mailto:a@example.org"},
            "verb": {"id": "a:b"},
            "object": {"id": "a:c"},
        }
        version = {"X_Experience_API_Version": "1.0.3"}
        assert writer("POST", "/xapi/statements", statement, **version).status == 503
        assert writer("POST", "usability/xapi/statements", statement).status == 503
        assert Caller(web.url, not_cached)("POST", "usability/caliper", {}).status == 503
        assert (
            Caller(web.url, not_cached)("GET", "/xapi/statements", **version).status == 503
        )  # stores nothing
        assert gauge(web.url, 'gaia_ingest_failures_total{why="xapi_or_caliper"}') == 3

        relay.flowing.set()
        eventually(lambda: all(call().status < 500 for call in calls[:6]), what="answers again")


@pytest.fixture
def recovering_host():
    """The socket folder of a PostgreSQL that stays in recovery: a standby that takes no queries."""
    with server_folder() as folder:
        server = servers_in(folder, overrides={"hot_standby": "off", "shared_buffers": "16MB"}).postgres
        server.prepare()
        (server.data / "standby.signal").touch()
        child = processes.spawn(server.command, identity=server.account.identity, death_signal=signal.SIGQUIT)
        try:
            eventually((server.sockets / ".s.PGSQL.5432").exists)
            yield str(server.sockets)
        finally:
            child.send_signal(signal.SIGQUIT)
            child.wait(30)


def test_web_stops_waiting_for_a_database_in_recovery(site, relay, recovering_host):
    with closing(Web(site.cluster, DATABASE_URL=relay.url).start()) as web:
        admin = Caller(web.url, site.secrets["admin"])

        def is_refused_at_once():
            began_s = time.monotonic()
            return admin("GET", "tasks").status == 503 and time.monotonic() - began_s < 2

        assert admin("GET", "tasks").status == 200

        relay.fail_over(recovering_host)
        eventually(is_refused_at_once, timeout_s=BOUND_S)

        relay.fail_over(db.connection.settings_dict["HOST"], db.connection.settings_dict["PORT"])
        eventually(lambda: admin("GET", "tasks").status == 200)


def test_key_revoked_while_unused_does_not_work_again_in_an_outage(site, relay, name):
    session = site.session(name("s"))
    beat = f"sessions/{session['session_name']}/heartbeat", {"lease_token": session["lease_token"]}
    key, secret = site.disposable_key("agent")
    with closing(Web(site.cluster, DATABASE_URL=relay.url).start()) as web:
        thief, agent = Caller(web.url, secret), Caller(web.url, site.secrets["agent"])
        assert [caller("POST", *beat).status for caller in (thief, agent)] == [200, 200]
        revoke_key(key)
        eventually(lambda: "key_evicted" in web.log, "web to notice the revocation")

        relay.flowing.clear()
        statuses = [caller("POST", *beat).status for caller in (thief, agent)]
        relay.flowing.set()

    assert statuses == [503, 200]


def test_reply_that_a_stalled_event_loop_has_not_read_is_not_taken_for_a_lost_connection(
    connect, monkeypatch
):
    monkeypatch.setattr(watched, "SILENT_S", 0.0)
    with connect() as connection:
        connection.pgconn.send_query(b"SELECT pg_sleep(0.2)")
        exchange = connection.watched(execute(connection.pgconn))
        next(exchange)
        assert select.select([connection], [], [], BOUND_S)[0]
        idle = probe.ProbeResult(time.monotonic() + watched.LOST_S, at_work=frozenset())
        monkeypatch.setattr(connection._prober, "last_result", idle)

        assert exchange.send(Ready.NONE) == Wait.R
