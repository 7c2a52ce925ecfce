"""Health and readiness probes, Prometheus metrics and the logging of failures."""

import dataclasses
import json
import logging
import logging.config
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from channels_redis import pubsub
from django.db import OperationalError, connection
from django.test import Client
from psycopg_pool import PoolTimeout

from gaia_site import health, telemetry
from gaia_site.database.watched import DatabaseUnresponsive
from gaia_site.env import LogFormat

NOBODY_LISTENS = "http://127.0.0.1:9"


class ReadyNode(BaseHTTPRequestHandler):
    """A stub node whose `/readyz` returns 200, as when it knows a leader."""

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/readyz" else 404)
        self.end_headers()

    def log_message(self, *args: Any) -> None:
        pass


@pytest.fixture
def node_url() -> Iterator[str]:
    server = HTTPServer(("127.0.0.1", 0), ReadyNode)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


def with_settings(settings: Any, **changes: Any) -> None:
    settings.GAIA = dataclasses.replace(settings.GAIA, **changes)


@pytest.mark.parametrize("path", ["/healthz", "/healthz/"])
def test_healthz_returns_200(client: Client, path: str) -> None:
    answer = client.get(path)

    assert (answer.status_code, answer.json()) == (200, {"status": "ok"})


@pytest.mark.django_db
def test_readyz_is_200_with_database_broker_and_leader(client: Client, settings: Any, node_url: str) -> None:
    with_settings(settings, cluster_node_urls=(NOBODY_LISTENS, node_url))

    answer = client.get("/readyz")

    assert (answer.status_code, answer.json()) == (200, {"status": "ready", "missing": []})


@pytest.mark.django_db
def test_readyz_is_503_without_a_leader(client: Client, settings: Any) -> None:
    with_settings(settings, cluster_node_urls=(NOBODY_LISTENS,))

    answer = client.get("/readyz")

    assert (answer.status_code, answer.json()["missing"]) == (503, ["leader"])
    assert answer["Retry-After"] == "1"


@pytest.mark.django_db
def test_readyz_is_503_without_redis(client: Client, settings: Any, node_url: str) -> None:
    with_settings(settings, cluster_node_urls=(node_url,), redis_url="unix:///nowhere/redis.sock?db=0")

    answer = client.get("/readyz")

    assert (answer.status_code, answer.json()["missing"]) == (503, ["broker"])


@pytest.mark.django_db
def test_readyz_ignores_redis_if_none_is_configured(client: Client, settings: Any, node_url: str) -> None:
    with_settings(settings, cluster_node_urls=(node_url,), redis_url=None)

    assert client.get("/readyz").status_code == 200


@pytest.mark.django_db
def test_readyz_is_503_without_the_database(
    client: Client, settings: Any, node_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_settings(settings, cluster_node_urls=(node_url,))

    def refused() -> None:
        raise OperationalError("connection refused")

    monkeypatch.setattr(connection, "cursor", refused)

    answer = client.get("/readyz")

    assert (answer.status_code, answer.json()["missing"]) == (503, ["database"])


@pytest.mark.django_db(transaction=True)
def test_readyz_releases_its_database_connection_before_asking_the_nodes(
    client: Client, monkeypatch: Any
) -> None:
    held = []
    monkeypatch.setattr(health, "_leader_is_known", lambda: held.append(connection.connection) is None)

    client.get("/readyz")

    assert held == [None]


def test_metrics_use_the_prometheus_text_format(client: Client) -> None:
    answer = client.get("/metrics")

    assert answer["Content-Type"].startswith("text/plain")
    assert b"# TYPE gaia_http_requests_total counter" in answer.content


@pytest.mark.parametrize(("private", "status"), [(None, 200), ("127.0.0.1:7610", 404)])
def test_metrics_are_hidden_from_the_proxy_if_metrics_addr_is_set(
    client: Client, settings: Any, private: str | None, status: int
) -> None:
    with_settings(settings, metrics_addr=private)

    assert client.get("/metrics", headers={"X-Forwarded-Proto": "https"}).status_code == status
    assert client.get("/metrics").status_code == 200


def test_timed_block_is_recorded_in_its_histogram() -> None:
    from prometheus_client import CollectorRegistry, Histogram

    registry = CollectorRegistry()
    histogram = Histogram("block_seconds", "A block", registry=registry)

    with telemetry.timed(histogram):
        pass

    assert registry.get_sample_value("block_seconds_count") == 1


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    made = logging.getLogger("gaia.test.health")
    made.propagate = False
    yield made
    for handler in list(made.handlers):
        made.removeHandler(handler)


def formatter_of(log_format: LogFormat) -> logging.Formatter:
    described = telemetry.logging_config(level="INFO", log_format=log_format)["formatters"]["structured"]
    return described.pop("()")(**described)


@pytest.mark.parametrize("log_format", list(LogFormat))
def test_logged_traceback_shows_no_local_variables(
    logger: logging.Logger, capsys: pytest.CaptureFixture[str], log_format: LogFormat
) -> None:
    """Locals hold keys and request bodies, and rendering them can block a web process for seconds."""
    handler = logging.StreamHandler()
    handler.setFormatter(formatter_of(log_format))
    logger.addHandler(handler)
    held = "a-secret-of-somebody"

    try:
        raise LookupError(len(held))
    except LookupError:
        logger.exception("request_failed")

    written = capsys.readouterr().err
    assert "LookupError: 20" in written
    assert "a-secret-of-somebody" not in written


@pytest.mark.parametrize(("level", "has_traceback"), [(logging.WARNING, False), (logging.ERROR, True)])
def test_request_warning_has_no_traceback_and_request_error_has_one(level: int, has_traceback: bool) -> None:
    error = PermissionError("not yours")
    found = (type(error), error, None)
    record = logging.LogRecord("django.request", level, __file__, 1, "%s", ("Forbidden",), found)

    assert telemetry.RedactRequestFilter().filter(record)

    assert (record.exc_info is not None) == has_traceback


@pytest.mark.parametrize(
    ("cause", "reason"), [(DatabaseUnresponsive(), None), (PoolTimeout("none after 5 s"), "none after 5 s")]
)
def test_request_error_in_a_database_outage_has_no_traceback(cause: Exception, reason: str | None) -> None:
    error = OperationalError()
    error.__cause__ = cause
    found = (type(error), error, None)
    record = logging.LogRecord("django.request", logging.ERROR, __file__, 1, "%s", ("Unavailable",), found)

    assert telemetry.RedactRequestFilter().filter(record)

    assert (record.exc_info, getattr(record, "reason", None)) == (None, reason)


@pytest.mark.parametrize(
    ("headers", "logged"),
    [({"Origin": "https://secret.example"}, "csrf: Origin checking failed"), ({}, "csrf: CSRF cookie")],
)
def test_csrf_failure_is_logged_with_its_reason_but_no_client_data(
    headers: dict[str, str], logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    Client(enforce_csrf_checks=True).post("/sign-in/", headers=headers)

    assert caplog.messages == [logged]


def test_retrying_loop_logs_a_reason_once_a_minute_and_a_new_one_at_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    retries = telemetry.RetryLog(logging.getLogger("gaia.test"), "duty_waits")
    now_s = 0
    monkeypatch.setattr(telemetry, "time", SimpleNamespace(monotonic=lambda: now_s))

    for now_s in range(130):
        retries.warn(reason="no database" if now_s < 125 or now_s % 2 else "no leader")

    assert [record.reason for record in caplog.records] == 3 * ["no database"] + ["no leader"]


def test_forbidden_page_is_logged_by_route_without_the_student_id(
    client: Client, django_user_model: Any, caplog: pytest.LogCaptureFixture
) -> None:
    client.force_login(django_user_model.objects.create_user("clerk", is_staff=True))

    assert client.get("/admin/usability/student/ada-lovelace/change/").status_code == 403

    assert caplog.messages == ["Forbidden: admin/usability/student/<path:object_id>/change/"]


def test_redis_outage_logs_one_warning_and_other_errors_keep_their_traceback(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pubsub.logger.filters[0], "_quiet_until_s", float("-inf"))

    for error in (redis.ConnectionError(), redis.ConnectionError(), TimeoutError(), KeyError()):
        pubsub.logger.error("Unexpected exception in receive task", exc_info=error)

    assert [(one.levelname, bool(one.exc_info)) for one in caplog.records] == [
        ("WARNING", False),
        ("ERROR", True),
    ]


def test_json_log_line_has_the_event_and_its_fields(
    logger: logging.Logger, capsys: pytest.CaptureFixture[str]
) -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(formatter_of(LogFormat.JSON))
    logger.addHandler(handler)

    logger.info("task_assigned", extra={"task": "t1"})

    line = json.loads(capsys.readouterr().err)
    assert (line["event"], line["task"], line["level"], line["logger"]) == (
        "task_assigned",
        "t1",
        "info",
        "gaia.test.health",
    )
    assert line["timestamp"].endswith("Z")


def test_console_log_line_is_one_line_of_text(
    logger: logging.Logger, capsys: pytest.CaptureFixture[str]
) -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(formatter_of(LogFormat.CONSOLE))
    logger.addHandler(handler)

    logger.info("task_assigned", extra={"task": "t1"})

    (line,) = capsys.readouterr().err.splitlines()
    assert "task_assigned" in line
    assert "task=t1" in line
