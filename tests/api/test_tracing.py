"""The traces that a real web process exports to a collector: their spans, and what they must not contain."""

import json
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from tests.api.live import Caller, Web
from tests.running import ROOT, inherited

PRIVATE = "private-7f3a"
"""A marker that is put into every part of a request that a caller controls."""
TRACE_ID, PARENT_ID = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
HEADERS = {
    "User-Agent": PRIVATE,
    "tracestate": f"a={PRIVATE}",
    "baggage": f"a={PRIVATE}",
    "Cookie": f"a={PRIVATE}",
}


class Collector(BaseHTTPRequestHandler):
    """An OTLP/HTTP collector that appends each request body to its server's `bodies`."""

    def do_POST(self):
        assert self.path == "/v1/traces"
        self.server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *args):
        pass


def make_calls(url, secrets):
    admin, app = Caller(url, secrets["admin"]), Caller(url)
    session = {"session_name": PRIVATE, "tier": "worker", "provider": "claude"}
    metric = {
        "student_id": PRIVATE,
        "app_name": PRIVATE,
        "session_id": PRIVATE,
        "metric_type": "error",
        "metric_value": 1,
    }
    tool = {
        "jsonrpc": "2.0",
        "id": PRIVATE,
        "method": "tools/call",
        "params": {"name": PRIVATE, "arguments": {}},
    }
    return {
        "hot": admin("POST", "sessions", session, traceparent=f"00-{TRACE_ID}-{PARENT_ID}-01", **HEADERS),
        "view": admin("POST", f"sessions/{PRIVATE}/pause", {}, key=PRIVATE, traceparent=PRIVATE, **HEADERS),
        "ingest": app("POST", f"usability/metrics?key={secrets['writer']}", metric, **HEADERS),
        "tool": admin("POST", "/mcp", tool, Accept="application/json, text/event-stream"),
        "missing": app("GET", f"/{PRIVATE}?{PRIVATE}=%ff"),
        "unsampled": admin("GET", "tasks", traceparent=f"00-{TRACE_ID}-{PARENT_ID}-00"),
        "failed": admin("GET", f"sessions/{PRIVATE}?min_index={2**60}"),
    }


@pytest.fixture(scope="module")
def told(node_process, secrets, django_db_blocker):
    """Make calls to a traced web process, stop it, and return the responses, exported spans and log."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as collector, django_db_blocker.unblock():
        collector.bodies = []
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        endpoint = f"http://127.0.0.1:{collector.server_port}"
        with closing(Web(node_process, OTEL_EXPORTER_OTLP_ENDPOINT=endpoint).start()) as web:
            answers = make_calls(web.url, secrets)
            web.end()
            log = [json.loads(line) for line in web.log_path.read_text().splitlines() if line.startswith("{")]
        collector.shutdown()
    exported = b"".join(collector.bodies)  # concatenated protobuf messages parse as one
    batches = ExportTraceServiceRequest.FromString(exported).resource_spans
    spans = [span for batch in batches for scope in batch.scope_spans for span in scope.spans]
    return SimpleNamespace(answers=answers, log=log, exported=exported, batches=batches, spans=spans)


def said(holder):
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in holder.attributes}


def spans_of(told, call):
    request_id = told.answers[call].headers["X-Request-Id"]
    return [span for span in told.spans if said(span).get("gaia.request_id") == request_id]


def children_of(told, call):
    (parent,) = spans_of(told, call)
    return {span.name: said(span) for span in told.spans if span.parent_span_id == parent.span_id}


@pytest.mark.parametrize(
    ("call", "name", "status"),
    [
        ("hot", "POST /api/v1/sessions", 201),
        ("view", "POST /api/v1/sessions/{name}/pause", 200),
        ("ingest", "POST /api/v1/usability/metrics", 202),
        ("tool", "POST /mcp", 200),
        ("missing", "GET", 404),
    ],
)
def test_request_is_one_server_span_named_after_its_route(told, call, name, status):
    (span,) = spans_of(told, call)

    assert (span.name, span.kind, said(span)["http.response.status_code"]) == (
        name,
        Span.SPAN_KIND_SERVER,
        status,
    )
    assert said(told.batches[0].resource)["service.name"] == "gaia-web"


def test_incoming_traceparent_is_continued_only_if_sampled(told):
    (span,) = spans_of(told, "hot")

    assert (span.trace_id.hex(), span.parent_span_id.hex()) == (TRACE_ID, PARENT_ID)
    assert spans_of(told, "unsampled") == []


@pytest.mark.parametrize(
    ("call", "statement", "command"),
    [
        ("hot", "database known_ids_of_many", "node SessionRegister"),
        ("view", "WITH gaia_site_idempotencyrecord", "node SessionTransition"),
    ],
)
def test_database_and_node_waits_are_child_spans_of_the_request(told, call, statement, command):
    children = children_of(told, call)

    assert {statement, command} <= children.keys()
    assert children[command]["gaia.raft_index"] == told.answers[call].index


def test_log_lines_of_a_request_carry_its_trace_id(told):
    (span,) = spans_of(told, "failed")

    lines = [line for line in told.log if line.get("request_id") == said(span)["gaia.request_id"]]

    assert {line["trace_id"] for line in lines} == {span.trace_id.hex()}
    assert span.status.code == Status.STATUS_CODE_ERROR


def test_spans_contain_no_caller_input_secrets_or_addresses(told, secrets):
    for private in (PRIVATE, "127.0.0.1", "min_index", *secrets.values()):
        assert private.encode() not in told.exported
    assert not any(span.events or span.status.message for span in told.spans)
    assert {name for span in told.spans for name in said(span)} <= {
        *("http.request.method", "http.route", "http.response.status_code", "error.type"),
        *("db.system.name", "gaia.request_id", "gaia.commands", "gaia.raft_index"),
    }


def test_unresponsive_collector_delays_neither_requests_nor_shutdown(site):
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        settings = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{deaf.getsockname()[1]}",
            "OTEL_EXPORTER_OTLP_TIMEOUT": "60",
            "OTEL_BSP_MAX_QUEUE_SIZE": "4",
            "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "1",
        }
        deaf.settimeout(30)
        with closing(Web(site.cluster, **settings).start()) as web, deaf.accept()[0]:
            agent = Caller(web.url, site.secrets["agent"])
            statuses = {agent("GET", "tasks", timeout_s=10).status for _ in range(10)}
            began_s = time.monotonic()
            web.end()

            assert (statuses, web.process.returncode) == ({200}, 0)
            assert time.monotonic() - began_s < 8


@pytest.mark.parametrize(("endpoint", "starts"), [("", True), ("http://127.0.0.1:9", False)])
def test_opentelemetry_is_required_only_if_an_endpoint_is_set(endpoint, starts):
    without_them = "import sys; sys.modules['opentelemetry'] = None; import gaia_site.asgi"
    environment = inherited(("COVERAGE_PROCESS_CONFIG",)) | {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint}

    done = subprocess.run(
        [sys.executable, "-c", without_them],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode == 0) is starts
    assert ("Install requirements-tracing.txt" in done.stderr) is not starts
