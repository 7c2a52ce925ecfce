#!/usr/bin/env python3
"""gaia-agent: GAIA's agent client in one file. Python 3.9 or newer on Linux or macOS, standard library only.

It claims tasks and runs a command for each, runs a command under a lock, and connects coding assistants to GAIA.
`--help` lists the commands, environment variables and exit statuses; `COMMAND --help` has the details of each.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import copy
import fcntl
import hashlib
import http.client
import io
import json
import math
import os
import random
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request
import uuid
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any
from weakref import WeakValueDictionary

VERSION = "1"

DONE, UNEXPECTED, USAGE, NOTHING, REFUSED, STALE, DENIED, UNREACHED, MISSING, INVALID = range(10)
PERMANENT_FAILURE = 100  # CMD's exit status for "do not retry this task"
TEMPORARY_FAILURE = os.EX_TEMPFAIL  # CMD's exit status for "try again later" (sysexits.h)
TERMINATED = (-signal.SIGTERM, 128 + signal.SIGTERM)  # CMD died of SIGTERM, or handled it and exited

LOCK_TTL_S = 60.0
CALL_TIMEOUT_S = 30.0
# Lower bound on a heartbeat's timeout, however short the interval: directives arrive only in the response.
HEARTBEAT_TIMEOUT_MIN_S = 1.0
# How long an idle connection may be reused: longer than the heartbeat interval, and shorter than the usual
# keep-alive timeout of servers.
CONNECTION_IDLE_MAX_S = 15.0
# Idempotent writes, which need no Idempotency-Key. A claim is one because of its `request_id`.
REPEATABLE = ("/heartbeat", "/renew", "/start", "/complete", "tasks/claim")
# Writes that are safe without an Idempotency-Key, although a retry may then get a different response.
KEY_OPTIONAL = ("/acquire", "/release")
BACKOFF_FIRST_S = 0.2
BACKOFF_MAX_S = 15.0
# A 500 may be a bug and a 403 a firewall rule, so retrying them for a whole minute is pointless.
UNEXPECTED_REPEATS_MAX = 3
# A worker bears with 500s for this long, or one bad second would stop the fleet and discard finished work.
WORKER_PATIENCE_S = 30.0
# Statuses that mean "try again later". 520-530 are Cloudflare's for an origin that it cannot reach.
RETRYABLE_STATUSES = (408, 429, 502, 503, 504, *range(520, 531))
BODY_BYTES_MAX = 5 * 2**20  # the API's limit for a request
OUTPUT_BYTES_MAX = 4 * 2**20  # kept from both the start and the end of a command's standard output
TEXT_RESULT_MAX = 64_000  # characters
ERROR_TEXT_MAX = 4_000
LONG_POLL_S = 20.0
LOCK_OVERLAP_S = 2.0  # how long before one wait for a lock ends the next one is sent
LOCK_MARGIN_S = 0.25  # time needed to notice that a lock is expiring and to kill its command
LOCK_GRANTS_MAX = 3  # how many grants may arrive already expired before `acquire` gives up
RELEASE_HURRIED_S = 5.0  # how long a release is retried after a signal, or once the lock may have expired
PROCESS_ID_MAX = 2**31 - 1  # the largest pid_t
GOODBYE_RETRY_S = 5.0  # short, because the lease expires anyway if the goodbye fails
SIGN_OFF_WAIT_S = 10.0  # ample for a keep-alive to notice that its process has exited, and to say goodbye
# How many heartbeat intervals a worker waits for its name after a lost lease. By default that is four leases, and a
# restored lease lasts for one, plus one for each election.
NAME_WAIT_INTERVALS = 12
SHARED_SIGNAL_WAIT_S = 1.0  # how long after its command the worker may get a signal that was sent to both
HOOK_TIMEOUT_S = 3.0  # short, because the assistant blocks on its hooks
REGISTRATION_REPEAT_S = 30.0  # a default lease; after that, a repeated response would hold an expired one
MCP_CALLS_MAX = 16  # concurrent calls
MCP_TIMEOUT_S = 60.0  # twice the longest `wait_s` that a tool accepts
HOOK_PAUSE_S = 60.0  # how long the tool hooks leave the server alone after a failed request
CONVERSATION_KEPT_S = 30 * 86_400.0  # as long as Claude Code keeps one by default (`cleanupPeriodDays`)
CONVERSATION_KEYS = frozenset({"hook_options", "untold"})  # either marks a state file as a conversation's
TRANSCRIPT_TAIL_BYTES = 2**20  # ample for what a transcript gains during the model's last answer
# Parts of the API's 503s that are meant for the sender of a single attempt.
NOTHING_CHANGED = "Nothing was changed"
DENIALS = (NOTHING_CHANGED, "The completion was not applied")  # the second has kept its result
REPEAT_ADVICE = " Repeat it with the same Idempotency-Key."
FAILED_SESSION_ADVICE = (
    "this session gets no more tasks: too many in a row failed or timed out, or an operator stopped it. "
    "Fix the cause, then have the session resumed, or start a new one with `goodbye` and `register`"
)
FORK_NOTICE = (
    "GAIA: this conversation is a fork, and holds no claims. "
    "Stop working on any GAIA task that was claimed before the fork, unless you claim it again."
)
SANDBOX_ADVICE = (
    "Codex's sandbox has no network: use GAIA's MCP tools instead, or ask the user to enable "
    "sandbox_workspace_write.network_access"
)


class AgentError(Exception):
    """An error that ends a command; `code` is the exit status.

    `may_be_repeat` is set on the rejection of a retry without an Idempotency-Key, if an earlier attempt may
    have taken effect.
    """

    def __init__(self, code: int, detail: str, *, slug: str = "", status: int = 0, body: Any = None) -> None:
        super().__init__(detail)
        self.code = code
        self.slug = slug
        self.status = status
        self.body = body
        self.may_be_repeat = False

    def as_json(self) -> dict[str, Any]:
        """Return the error as --json prints it."""
        error = {"type": self.slug, "status": self.status, "detail": str(self), "exit": self.code}
        return {"error": error, "problem": self.body}


# HTTP calls ----------------------------------------------------------------------------------------------


class Connections:
    """A thread-safe pool of keep-alive connections to one site, direct or through the environment's proxy.

    Connections are reused because a new one takes three round trips with TLS, and costs the server as much
    time as a heartbeat. Redirects are not followed: they would turn a write into a GET, and send the key to
    an address that the user never configured.
    """

    def __init__(self, url: str) -> None:
        self._site = urllib.parse.urlsplit(url)
        proxy = urllib.request.getproxies().get(self._site.scheme)
        self._proxy, self._proxy_login = None, ""
        if proxy and not urllib.request.proxy_bypass(self._site.netloc):
            scheme, _, rest = (proxy if "://" in proxy else f"http://{proxy}").partition("://")
            # Split off the credentials first: `urlsplit` would end the host at a / or # in the password.
            self._proxy_login, _, address = rest.rpartition("@")
            self._proxy = urllib.parse.urlsplit(f"{scheme}://{address}")
        self._idle: list[tuple[float, http.client.HTTPConnection]] = []
        self._lock = threading.Lock()

    @property
    def via_proxy(self) -> str:
        """The proxy as a phrase for error messages; empty if there is no proxy."""
        return f" through the proxy {self._proxy.netloc}" if self._proxy else ""

    def exchange(
        self, method: str, path: str, data: bytes | None, headers: dict[str, str], timeout_s: float
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Send one request and return the response and its body.

        `path` is relative to the site's URL. Raises OSError and http.client.HTTPException.
        """
        target = self._site.path + path
        if self._proxy and self._site.scheme == "http":
            target, headers = f"http://{self._site.netloc}{target}", headers | self._proxy_headers()
        connection = self._idle_connection(timeout_s) or self._new_connection(timeout_s)
        try:
            connection.request(method, target, data, headers)
            answer = connection.getresponse()
            body = answer.read()
        except BaseException:
            connection.close()
            self.close()  # whatever broke this connection probably broke the idle ones too
            raise
        if connection.sock is not None:
            with self._lock:
                # Use the wall clock, because the monotonic clock stops while a laptop sleeps.
                self._idle.append((time.time(), connection))
        return answer, body

    def close(self) -> None:
        """Close the idle connections."""
        with self._lock:
            while self._idle:
                self._idle.pop()[1].close()

    def _idle_connection(self, timeout_s: float) -> http.client.HTTPConnection | None:
        with self._lock:
            while self._idle:
                since, connection = self._idle.pop()
                poller = select.poll()  # `select` cannot handle file descriptors of 1,024 and above
                poller.register(connection.sock, select.POLLIN)
                if not poller.poll(0) and 0 <= time.time() - since < CONNECTION_IDLE_MAX_S:
                    connection.sock.settimeout(timeout_s)
                    return connection
                connection.close()
        return None

    def _new_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        first_hop = self._proxy or self._site
        is_secure = "https" in (first_hop.scheme, self._site.scheme)
        kind = http.client.HTTPSConnection if is_secure else http.client.HTTPConnection
        connection = kind(first_hop.netloc.rpartition("@")[2], timeout=timeout_s)
        if self._proxy and self._site.scheme == "https":
            connection.set_tunnel(self._site.netloc, headers=self._proxy_headers())
        return connection

    def _proxy_headers(self) -> dict[str, str]:
        if not self._proxy_login:
            return {}
        name, _, password = self._proxy_login.partition(":")
        credentials = urllib.parse.unquote_to_bytes(f"{name}:{password}")
        return {"Proxy-Authorization": f"Basic {base64.b64encode(credentials).decode()}"}


class Client:
    """A JSON client for the API that retries requests until a deadline, with idempotency keys for writes.

    Proxies come from the environment: HTTPS_PROXY, HTTP_PROXY, NO_PROXY. For `patience_s` after a request's
    first 500, further ones are retried however many there are.
    """

    def __init__(
        self,
        url: str,
        key: str,
        *,
        retry_s: float,
        log: Callable[..., None],
        timeout_s: float = CALL_TIMEOUT_S,
        patience_s: float = 0.0,
    ) -> None:
        if not _is_site(url):
            raise AgentError(USAGE, f"GAIA_URL must be http://… or https://…, not {url!r}")
        if not key.strip():
            raise AgentError(DENIED, "no API key: set GAIA_KEY, or give --key; the key needs the scope agent")
        if not re.fullmatch(r"[ -~]+", key.strip()):
            raise AgentError(DENIED, "GAIA_KEY must be a single line of printable ASCII characters")
        self.url = url.rstrip("/")
        self._connections = Connections(self.url)
        self._key = key.strip()
        self._retry_s = retry_s
        self._timeout_s = timeout_s
        self._patience_s = patience_s
        self._log = log
        self._was_reached = False

    def __call__(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        retry_s: float | None = None,
        timeout_s: float | None = None,
        stop: Callable[[], bool] = lambda: False,
        more_headers: dict[str, str] | None = None,
    ) -> dict[str, Any]:
        """Send a request, retrying if needed, and return the response's JSON object.

        `path` is relative to the API, or to the site if it starts with a slash. Raises AgentError if the
        request is rejected, or if it still fails when `retry_s` has passed or `stop()` is true.

        A write sends the same Idempotency-Key with every retry, so it takes effect once. The REPEATABLE
        requests are idempotent anyway and send none: a key costs the server two commits, and a database
        outage must not cost anyone a lease. The KEY_OPTIONAL requests drop theirs in such an outage.
        """
        headers = {
            "Accept": "application/json",
            "User-Agent": f"gaia-agent/{VERSION}",
            "Authorization": f"Bearer {self._key}",
            **(more_headers or {}),
        }
        if method != "GET" and not path.endswith(REPEATABLE):
            headers.setdefault("Idempotency-Key", _new_idempotency_key())
        data = None if body is None else json.dumps(body).encode()
        if data is not None:
            # The server hangs up on a slow upload that it has refused, which would be retried as an outage.
            if len(data) > BODY_BYTES_MAX:
                raise AgentError(INVALID, f"the request is larger than {BODY_BYTES_MAX // 2**20} MiB")
            headers["Content-Type"] = "application/json"
        backoff = Backoff(self._retry_s if retry_s is None else retry_s)
        unexpected_at: list[float] = []
        doubts: set[str] = set()
        while True:
            try:
                status, retry_after_s, answer = self._send_once(
                    method, path, data, headers, timeout_s or self._timeout_s
                )
            except (OSError, http.client.HTTPException) as error:
                if isinstance(error, PermissionError) and os.environ.get("CODEX_SANDBOX_NETWORK_DISABLED"):
                    raise AgentError(UNREACHED, SANDBOX_ADVICE) from error
                reason = f"could not reach {self.url}{self._connections.via_proxy}: {error}"
                problem, retry_after_s = AgentError(UNREACHED, reason), 0.0
            else:
                if status < 400:
                    return answer
                may_drop_key = path.endswith(KEY_OPTIONAL) and answer.get("missing") == ["database"]
                # An outage's first 503 takes longer than RELEASE_HURRIED_S, and must not leave the lock held.
                is_wanted = path.endswith("/release") or not stop()
                if may_drop_key and is_wanted and headers.pop("Idempotency-Key", None):
                    continue
                problem = _error_of(status, answer)
                if not self._is_worth_retrying(problem, unexpected_at):
                    problem.may_be_repeat = bool(doubts) and "Idempotency-Key" not in headers
                    raise problem
            if not (400 <= problem.status < 500 or str(problem).startswith(NOTHING_CHANGED)):
                doubts.add(str(problem))
            pause_s = backoff.next_pause_s(retry_after_s)
            if pause_s is not None and not stop():
                self._log("retrying", pause_s=round(pause_s, 2), reason=str(problem))
                _sleep(pause_s, stop)
            if pause_s is None or stop():
                # Whatever the last error was, another attempt might have succeeded.
                problem.code = UNREACHED
                problem.args = (_about_all_attempts(str(problem), doubts),)
                raise problem

    def _is_worth_retrying(self, problem: AgentError, unexpected_at: list[float]) -> bool:
        """Judge an error response. `unexpected_at` collects the times of the request's UNEXPECTED ones."""
        if problem.code != UNEXPECTED:
            return problem.code == UNREACHED
        unexpected_at.append(time.monotonic())
        is_brief = problem.status >= 500 and unexpected_at[-1] - unexpected_at[0] < self._patience_s
        return is_brief or len(unexpected_at) <= UNEXPECTED_REPEATS_MAX

    def _send_once(
        self, method: str, path: str, data: bytes | None, headers: dict[str, str], timeout_s: float
    ) -> tuple[int, float, dict[str, Any]]:
        path = path if path.startswith("/") else f"/api/v1/{path}"
        answer, raw = self._connections.exchange(method, path, data, headers, timeout_s)
        body, is_valid = _parse(raw)
        if answer.status == 404:
            # A 404 from something other than GAIA usually means that a gateway has no route while the server
            # is down, so it is retried. On the first registration it means a wrong URL.
            is_first_registration = path == "/api/v1/sessions" and not self._was_reached
            is_foreign = not (is_first_registration or _is_from_gaia(body))
        else:
            # `http.client` notices a cut only if it has seen the length, so the body must parse too.
            is_json = answer.headers.get_content_type().endswith("json") and is_valid
            is_foreign = answer.status < 300 and not is_json and (answer.status, path) != (202, "/mcp")
        if is_foreign or 300 <= answer.status < 400:
            location = answer.headers.get("Location")
            raise OSError(
                f"it redirects to {location}" if location else "the response is not from GAIA, or is cut off"
            )
        self._was_reached |= answer.status < 300
        return answer.status, _retry_after_s(answer.headers.get("Retry-After")), body


def _about_all_attempts(detail: str, doubts: set[str]) -> str:
    """Turn the last attempt's `detail` into the request's. Our caller cannot repeat our idempotency key.

    `doubts` has the errors of the attempts that may have changed something.
    """
    for denial in DENIALS:
        if detail.startswith(denial) and not all(doubt.startswith(denial) for doubt in doubts):
            reason = detail.removeprefix(denial)
            return f"The last attempt failed, but an earlier attempt may have taken effect{reason}"
    return detail.removesuffix(REPEAT_ADVICE)


def _is_site(url: str) -> bool:
    """Return whether `url` is an HTTP(S) URL with a usable host and port."""
    try:
        parts = urllib.parse.urlsplit(url)
        host, port = (parts.hostname or "").encode("idna"), parts.port
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and bool(host) and port != 0


def _sleep(pause_s: float, stop: Callable[[], bool]) -> None:
    until = time.monotonic() + pause_s
    while not stop() and (left_s := until - time.monotonic()) > 0:
        time.sleep(min(0.1, left_s))


class Backoff:
    """A retry schedule: exponential backoff with full jitter, up to a deadline."""

    def __init__(self, retry_s: float) -> None:
        self._until = time.monotonic() + retry_s
        self._tries = 0

    def next_pause_s(self, retry_after_s: float) -> float | None:
        """Return the pause before the next attempt, or None if it does not fit before the deadline.

        `retry_after_s`, the server's Retry-After, is a lower bound.
        """
        left_s = self._until - time.monotonic()
        if left_s < max(retry_after_s, BACKOFF_FIRST_S):
            return None
        # 2**1024 overflows a float.
        ceiling = min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2 ** min(self._tries, 20))
        self._tries += 1
        return max(retry_after_s, random.uniform(0, min(ceiling, left_s)))


def _is_from_gaia(refusal: dict[str, Any]) -> bool:
    return "type" in refusal or "jsonrpc" in refusal


def _exit_status_of(status: int, refusal: dict[str, Any]) -> int:
    """Return the exit status for an error response.

    An error page from a proxy or firewall says nothing about the key, token or result, so it counts as
    UNEXPECTED unless its status asks for a retry.
    """
    if status in RETRYABLE_STATUSES:
        return UNREACHED
    if status >= 500 or not _is_from_gaia(refusal):
        return UNEXPECTED
    if refusal.get("type") == "lease-expired":
        return STALE
    return {401: DENIED, 403: DENIED, 404: MISSING, 409: REFUSED, 412: STALE}.get(status, INVALID)


def _error_of(status: int, body: dict[str, Any]) -> AgentError:
    code, slug = _exit_status_of(status, body), str(body.get("type", ""))
    detail = str(
        body.get("detail") or body.get("title") or f"HTTP {status} without a reason; is GAIA_URL right?"
    )
    # A gateway's errors may be plain strings.
    errors = [error for error in body.get("errors") or [] if isinstance(error, dict)]
    if errors:
        detail = "; ".join(
            f"{'.'.join(str(part) for part in error.get('loc', ()))}: {error.get('msg', '')}"
            for error in errors
        )
    return AgentError(code, detail, slug=slug, status=status, body=body)


def _retry_after_s(header: str | None) -> float:
    try:
        return max(0.0, float(header or 0))
    except ValueError:  # an HTTP date; fall back on the backoff
        return 0.0


def _parse(raw: bytes) -> tuple[dict[str, Any], bool]:
    """Return `raw` as a JSON object, and whether it is valid JSON.

    Anything but an object, such as a proxy's error page, is wrapped as `{"detail": …}`.
    """
    try:
        found = json.loads(raw)
    except ValueError:
        return ({"detail": raw.decode("utf-8", "replace")[:500]} if raw else {}), False
    return (found if isinstance(found, dict) else {"detail": found}), True


def _new_idempotency_key() -> str:
    """Return a UUIDv7 (RFC 9562), which costs the server less to store than a random key.

    It is a UUIDv4 with the time and version replaced, because `uuid.uuid7` needs Python 3.14.
    """
    return str(uuid.UUID(f"{int(time.time() * 1000):012x}7{uuid.uuid4().hex[13:]}"))


def _quote_path(name: str) -> str:
    # Invalid UTF-8 is passed on for the server to reject.
    return urllib.parse.quote(name, safe="/:._-", errors="surrogateescape")


class Bridge:
    """A relay for MCP messages between standard input and output and the server's `/mcp` endpoint."""

    def __init__(self, client: Client, write: Callable[[str], None]) -> None:
        self._client, self._write = client, write
        self._version = ""
        self._conversation = uuid.uuid4().hex

    def serve(self, lines: Iterable[bytes]) -> None:
        """Relay each line, and return once all are answered.

        The server can cancel only a call that it is running. One that is waiting here, for a thread or for
        its next attempt, is cancelled here. Cancellations have their own threads, to overtake waiting calls.
        """
        unanswered: WeakValueDictionary[str, threading.Event] = WeakValueDictionary()
        with ThreadPoolExecutor(MCP_CALLS_MAX) as calls, ThreadPoolExecutor(MCP_CALLS_MAX) as cancellations:
            for message, _ in map(_parse, filter(bytes.strip, lines)):
                params, cancelled = message.get("params"), threading.Event()
                if "id" in message:
                    unanswered[repr(message["id"])] = cancelled
                if message.get("method") == "notifications/cancelled" and isinstance(params, dict):
                    if call := unanswered.get(repr(params.get("requestId"))):
                        call.set()
                    cancellations.submit(self._relay, message, cancelled.is_set)
                else:
                    calls.submit(self._relay, message, cancelled.is_set)

    def _relay(self, message: dict[str, Any], is_cancelled: Callable[[], bool]) -> None:
        """Forward one message and write the response, unless it is a notification or cancelled. Thread-safe."""
        if is_cancelled():
            return
        method = message.get("method", "")
        try:
            answer = self._client(
                "POST",
                "/mcp",
                message,
                timeout_s=MCP_TIMEOUT_S,
                stop=is_cancelled,
                more_headers=self._headers(message),
            )
        except Exception as error:  # noqa: BLE001  whatever it is: an assistant waits for the answer
            answer = getattr(error, "body", None) or {}
            if "jsonrpc" not in answer:  # an HTTP error or no response at all, rather than a JSON-RPC error
                rpc_error = {"code": -32000, "message": f"GAIA: {error}"}
                answer = {"jsonrpc": "2.0", "id": message.get("id"), "error": rpc_error}
        if method == "initialize":
            self._version = answer.get("result", {}).get("protocolVersion", "")
        if ("id" in message or not method) and not is_cancelled():
            self._write(json.dumps(answer))

    def _headers(self, message: dict[str, Any]) -> dict[str, str]:
        """Return the MCP headers: the protocol revision and, from 2026-07-28 on, the method and name."""
        headers = {
            "Accept": "application/json, text/event-stream",
            "Mcp-Session-Id": self._conversation,  # lets the server match a cancellation to its call
        }
        params = message.get("params") or {}
        own_version = (params.get("_meta") or {}).get("io.modelcontextprotocol/protocolVersion")
        if own_version:
            headers["Mcp-Method"] = message["method"]
            if "name" in params:
                headers["Mcp-Name"] = params["name"]
        if own_version or self._version:
            headers["Mcp-Protocol-Version"] = own_version or self._version
        return headers


# State kept between commands -----------------------------------------------------------------------------


class StateFile:
    """The state file of one session: its lease and claim tokens, readable only by the user."""

    def __init__(self, folder: Path, url: str, name: str) -> None:
        self.path = folder / f"{hashlib.sha256(f'{url} {name}'.encode()).hexdigest()[:24]}.json"

    def read(self) -> dict[str, Any]:
        """Return the stored state; empty if the file is missing or corrupt."""
        try:
            state = json.loads(self.path.read_text("utf-8"))
        except (OSError, ValueError):
            return {}
        return state if isinstance(state, dict) else {}

    def change(self, **values: Any) -> None:
        """Store `values`, keeping the other entries."""
        with self._writable(), self._locked():
            self._write({**self.read(), **values})

    def store_lease(self, lease_token: int, **values: Any) -> None:
        """Store a lease with `values`, and drop the claims if they were made under another."""
        with self._writable(), self._locked():
            state = self.read()
            if state.get("lease_token") != lease_token:
                if "hook_options" in state:
                    state["untold"] = [*state.get("untold", []), *state.get("claims", {})]
                state |= {"lease_token": lease_token, "claims": {}, "reports": {}}
            self._write(state | values)

    def add_claims(self, tasks: list[dict[str, Any]]) -> None:
        """Store the claim tokens of `tasks`. They need the lease, even if a conversation has given it up."""
        with self._writable(), self._locked():
            state = self.read()
            tokens = {str(task["id"]): task["claim_token"] for task in tasks}
            if "untold" in state:
                state["untold"] = [task_id for task_id in state["untold"] if task_id not in tokens]
            self._write({**state, "claims": {**state.get("claims", {}), **tokens}, "has_ended": False})

    def keep_report(self, task_id: str, verb: str, body: dict[str, Any]) -> None:
        """Store a conversation's report until its claim ends, so that the Stop hook can repeat it.

        Write errors are ignored, because the report itself may well arrive.
        """
        with contextlib.suppress(OSError), self._locked():
            state = self.read()
            if "hook_options" in state and state.get("claims", {}).get(task_id) == body["claim_token"]:
                state.setdefault("reports", {})[task_id] = [verb, body]
                self._write(state)

    def forget_claim(self, task_id: str, *, is_untold: bool = False) -> None:
        """Remove the token of a claim that has ended. With `is_untold`, store that a hook must report it.

        Write errors are ignored, because the server rejects a stale token anyway.
        """
        with contextlib.suppress(OSError), self._locked():
            state = self.read()
            if state.get("claims", {}).pop(task_id, None) is not None:
                state.get("reports", {}).pop(task_id, None)
                if is_untold:
                    state.setdefault("untold", []).append(task_id)
                self._write(state)

    def mark_told(self, task_ids: list[str]) -> None:
        """Remove these tasks from the untold ones, keeping any that another hook has added meanwhile."""
        with contextlib.suppress(OSError), self._locked():
            state = self.read()
            untold = [task_id for task_id in state.get("untold", []) if task_id not in task_ids]
            self._write(state | {"untold": untold})

    @contextlib.contextmanager
    def kept_alive(self) -> Generator[None, None, None]:
        """Hold the exclusive right, on this machine, to renew the session's lease.

        Raises AgentError if another process holds it. All sessions share one lock file, in which each locks
        the byte at an offset derived from its name.
        """
        with self._writable():
            file = self._lock_file("alive")
        with file:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(self.path.stem[:15], 16))
            except BlockingIOError:
                detail = "another process on this machine is using this session name; give each worker its own --name"
                raise AgentError(REFUSED, detail) from None
            yield

    @property
    def is_kept_alive(self) -> bool:
        """Whether another process renews the lease. Do not ask within `kept_alive`, which that would release."""
        try:
            with self.kept_alive():
                return False
        except AgentError:
            return True

    @contextlib.contextmanager
    def ending_with(self, pid: int) -> Generator[None, None, None]:
        """Record for `await_sign_off` that the session will be ended when process `pid` exits.

        This has a file of its own, because a goodbye removes the state file.
        """
        with contextlib.suppress(OSError):  # a full disk must not cost the session its lease
            self.pid_path.write_text(str(pid))
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                self.pid_path.unlink()

    def await_sign_off(self, wait_s: float) -> None:
        """Wait up to `wait_s` for the keep-alive of a process that has exited, or it would end the next lease."""
        with contextlib.suppress(OSError, ValueError):
            if not is_running(int(self.pid_path.read_text())):
                _sleep(wait_s, lambda: not self.is_kept_alive)

    @property
    def pid_path(self) -> Path:
        """The file in which `ending_with` records its process."""
        return self.path.with_suffix(".pid")

    @contextlib.contextmanager
    def _locked(self) -> Generator[None, None, None]:
        """Lock the state files against other threads and processes: a hook may run alongside a command."""
        with self._lock_file("changing") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    @contextlib.contextmanager
    def _writable(self) -> Generator[None, None, None]:
        try:
            yield
        except OSError as error:
            detail = f"cannot write in {self.path.parent}: {error.strerror}; set GAIA_STATE_DIR to a writable folder"
            raise AgentError(UNEXPECTED, detail) from error

    def _lock_file(self, name: str) -> IO[str]:
        """Open a lock file shared by all sessions. Per-session files would pile up."""
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        return (self.path.parent / name).open("a")

    def _write(self, state: dict[str, Any]) -> None:
        """Replace the file atomically with one that only its owner can read."""
        temporary = self.path.with_suffix(".new")
        with open(
            temporary, "w", encoding="utf-8", opener=lambda path, how: os.open(path, how, 0o600)
        ) as file:
            json.dump(state, file)
        temporary.replace(self.path)

    def forget(self) -> None:
        """Remove the file, or all of it but a conversation's name and the ended claims it has yet to be told of."""
        with contextlib.suppress(OSError), self._locked():
            state = self.read()
            if untold := state.get("untold"):
                with contextlib.suppress(OSError):  # on a full disk, the lease must go even so
                    self._write({"untold": untold, "session_name": state.get("session_name")})
                    return
            self.path.unlink()

    def remove_old_conversations(self) -> None:
        """Remove this folder's files of conversations that are not running, after CONVERSATION_KEPT_S unchanged.

        Do not call this within `kept_alive`: closing a file releases all of a process's `lockf` locks on it.
        """
        for path in self.path.parent.glob("[0-9a-f]" * len(self.path.stem) + ".json"):
            other = copy.copy(self)
            other.path = path
            with contextlib.suppress(AgentError, OSError), self._locked():
                is_old = time.time() - path.stat().st_mtime > CONVERSATION_KEPT_S
                if is_old and other.read().keys() & CONVERSATION_KEYS:
                    with other.kept_alive():
                        path.unlink()
                        other.pid_path.unlink()  # left behind if the keep-alive was killed


# One session ---------------------------------------------------------------------------------------------


class Session:
    """The API operations of one session, which store and supply its lease and claim tokens."""

    def __init__(self, client: Client, state_file: StateFile, name: str) -> None:
        self.client = client
        self.state_file = state_file
        self.name = name
        # The lease token granted to this process, so that a worker keeps its lease if the state file is
        # deleted.
        self._granted_token = 0

    @property
    def has_lease(self) -> bool:
        """Whether a lease token is known on this machine. The lease may have expired."""
        return self._known_token() != 0

    @property
    def lease_token(self) -> int:
        """The token of the most recent lease. Raises AgentError if there is none."""
        token = self._known_token()
        if not token:
            raise AgentError(
                USAGE, f"session {self.name} has no lease on this machine; run `gaia-agent register` first"
            )
        return token

    def _known_token(self) -> int:
        return int(self._granted_token or self.state_file.read().get("lease_token") or 0)

    def register(self, options: dict[str, Any], **kwargs: Any) -> dict[str, Any]:
        """Get a lease, or resume the one stored on this machine. A paused or failed session stays so."""
        state = self.state_file.read()
        body = {"session_name": self.name, **options}
        if state.get("lease_token"):
            body["lease_token"] = state["lease_token"]
        try:
            granted = self._register_with_lesson_if_any(state, body, **kwargs)
        except AgentError as error:
            # A conflict with `current_task_count` is about our own session's task limit, not about its name.
            if error.code == REFUSED and "current_task_count" not in error.body:
                error.args = (f"{error} If another agent is using this name, choose a different --name.",)
            raise
        self._granted_token = granted["lease_token"]
        self.state_file.store_lease(
            granted["lease_token"],
            session_name=self.name,
            lesson_id=options.get("lesson_id"),
            has_ended=False,
            heartbeat_interval_s=granted["heartbeat_interval_s"],
            quiet_until=next_renewal_at(granted["heartbeat_interval_s"]),
        )
        suspension = state.get("suspension")
        if suspension and suspension["lease_token"] != granted["lease_token"]:
            granted["status"] = suspension["status"]
            with contextlib.suppress(AgentError):  # the next heartbeat, claim or registration tries again
                self._restore_suspension(granted["lease_token"], **kwargs)
        else:
            self._store_suspension(granted["status"], granted["lease_token"])
        return granted

    def _register_with_lesson_if_any(
        self, state: dict[str, Any], body: dict[str, Any], **kwargs: Any
    ) -> dict[str, Any]:
        """Register, without the lesson if it was deleted since the last registration. The session then has none."""
        try:
            return self._send_registration(state, body, **kwargs)
        except AgentError as error:
            is_deleted = error.code == INVALID and str(error).startswith("body.lesson_id:")
            if not is_deleted or body["lesson_id"] != state.get("lesson_id"):
                raise
        rest = {name: value for name, value in body.items() if name != "lesson_id"}
        return self._send_registration(state, rest, **kwargs)

    def _send_registration(
        self, state: dict[str, Any], body: dict[str, Any], **kwargs: Any
    ) -> dict[str, Any]:
        """Send a registration. A conversation repeats an unanswered one under the same idempotency key.

        A hook gives up early. If its request succeeds after all, a new one would find the name taken.
        """
        if "hook_options" not in state:
            return self.client("POST", "sessions", body, **kwargs)
        sent = state.get("unanswered")
        if not sent or sent["body"] != body or time.time() >= sent["at"] + REGISTRATION_REPEAT_S:
            sent = {"key": _new_idempotency_key(), "body": body, "at": time.time()}
        self.state_file.change(unanswered=None)
        try:
            return self.client(
                "POST", "sessions", body, more_headers={"Idempotency-Key": sent["key"]}, **kwargs
            )
        except AgentError as error:
            if error.code == UNREACHED:
                self.state_file.change(unanswered=sent)
            raise

    def heartbeat(self, progress: list[dict[str, Any]], **kwargs: Any) -> dict[str, Any]:
        """Renew the lease and the claims in `progress`; return the session's status and directives."""
        lease_token = self.lease_token
        self._restore_suspension(lease_token, **kwargs)
        body = {"lease_token": lease_token, "progress": progress}
        answer = self.client("POST", f"sessions/{_quote_path(self.name)}/heartbeat", body, **kwargs)
        self._store_suspension(answer["status"], lease_token)
        return answer

    def _store_suspension(self, status: str, lease_token: int) -> None:
        """Record whether the session is paused or failed under the lease `lease_token`."""
        suspension = (
            {"status": status, "lease_token": lease_token} if status in ("paused", "failed") else None
        )
        if lease_token == self._known_token() and suspension != self.state_file.read().get("suspension"):
            with contextlib.suppress(AgentError):  # a full disk must not cost the session its lease
                self.state_file.change(suspension=suspension)

    def _restore_suspension(self, lease_token: int, **kwargs: Any) -> None:
        """Pause or fail the session if it was so under an earlier lease, because a new lease starts as idle."""
        suspension = self.state_file.read().get("suspension")
        if not suspension or suspension["lease_token"] == lease_token:
            return
        status = suspension["status"]
        verb = "pause" if status == "paused" else "fail"
        body = {"lease_token": lease_token, "reason": f"was {status} when its last lease ran out"}
        try:
            self.client("POST", f"sessions/{_quote_path(self.name)}/{verb}", body, **kwargs)
        except AgentError as error:
            if error.code != REFUSED:  # a conflict means that an operator has set another status since
                raise
        self._store_suspension(status, lease_token)

    def claim(self, max_tasks: int, wait_s: float, task_types: list[str], **kwargs: Any) -> dict[str, Any]:
        """Claim up to `max_tasks` tasks, waiting up to `wait_s` for the first.

        The response has `tasks`, and a `reason` if there are none.
        """
        lease_token = self.lease_token
        self._restore_suspension(lease_token, **kwargs)
        body = {"session_name": self.name, "lease_token": lease_token, "max": max_tasks, "wait_s": wait_s}
        body["request_id"] = uuid.uuid4().hex
        if task_types:
            body["task_types"] = task_types
        answer = self.client("POST", "tasks/claim", body, timeout_s=wait_s + CALL_TIMEOUT_S, **kwargs)
        if answer["tasks"]:
            self.state_file.add_claims(answer["tasks"])
        return answer

    def fetch_data(self, task: dict[str, Any], **kwargs: Any) -> None:
        """Fetch `task_data` if the claim came without it, as happens while the server's database is down."""
        if task["task_data"] is None:
            task["task_data"] = self.client("GET", f"tasks/{_quote_path(task['id'])}", **kwargs)["task_data"]

    def still_holds(self, task: dict[str, Any], age_s: float) -> bool:
        """Return whether the claim on `task`, requested `age_s` seconds ago, is still valid.

        A retried request returns the original response, however old. So if the claim or the lease has become
        due for renewal since the request, check by renewing the claim.
        """
        beat_s = self.state_file.read().get("heartbeat_interval_s", 10.0)
        if age_s < min(beat_s, task.get("claim_expires_in_s", math.inf) / 3):
            return True
        try:
            self.renew(task)
        except AgentError as error:
            if error.code not in (STALE, MISSING):
                raise
            self.state_file.forget_claim(task["id"])
            return False
        return True

    def renew(self, task: dict[str, Any], **kwargs: Any) -> None:
        """Renew the claim on `task`, and update the deadline in `task`."""
        body = {"claim_token": task["claim_token"]}
        answer = self.client("POST", f"tasks/{_quote_path(task['id'])}/renew", body, **kwargs)
        task |= {
            name: answer[name] for name in ("claim_expires_at", "claim_expires_in_s") if answer.get(name)
        }

    def is_superseded(self, directive: dict[str, Any]) -> bool:
        """Return whether `directive` is about an old claim on a task that was claimed here again."""
        token = self.state_file.read().get("claims", {}).get(directive.get("task_id"), 0)
        return bool(directive.get("claim_token", token) < token)

    def claim_token(
        self, task_id: str, given: int | None, *, advice: str = "give its claim token with --token"
    ) -> int:
        """Return `given`, or else the stored claim token for the task. The error for neither ends with `advice`."""
        token = given or self.state_file.read().get("claims", {}).get(task_id)
        if not token:
            raise AgentError(USAGE, f"this session has no saved claim on task {task_id}; {advice}")
        return int(token)

    def complete(self, task_id: str, token: int, result: Any, **kwargs: Any) -> dict[str, Any]:
        """Report a task as done."""
        body = {"claim_token": token, "result": result}
        return self._finish(task_id, "complete", body, **kwargs)

    def fail(self, task_id: str, token: int, error: str, *, retryable: bool, **kwargs: Any) -> dict[str, Any]:
        """Report a task as failed."""
        body = {"claim_token": token, "error_message": error[:ERROR_TEXT_MAX], "retryable": retryable}
        return self._finish(task_id, "fail", body, **kwargs)

    def settle(self, task_id: str, token: int, result: Any) -> None:
        """Repeat the undelivered report on a claim or, if there is none, complete the task with `result`."""
        verb, body = self.state_file.read().get("reports", {}).get(task_id, ("", {}))
        if body.get("claim_token") == token:
            self._finish(task_id, verb, body)
        else:
            self.complete(task_id, token, result)

    def _finish(self, task_id: str, verb: str, body: dict[str, Any], **kwargs: Any) -> dict[str, Any]:
        self.state_file.keep_report(task_id, verb, body)
        try:
            answer = self.client("POST", f"tasks/{_quote_path(task_id)}/{verb}", body, **kwargs)
        except AgentError as error:
            is_remembered = self.state_file.read().get("claims", {}).get(task_id) == body["claim_token"]
            # If a different token was rejected, the stored one may still be valid.
            if error.code in (STALE, MISSING) and is_remembered:
                self.state_file.forget_claim(task_id)
            raise
        self.state_file.forget_claim(task_id)
        return answer

    def goodbye(self, **kwargs: Any) -> dict[str, Any]:
        """End the session, which returns its claimed tasks to the queue."""
        body = {"lease_token": self.lease_token}
        try:
            answer = self.client("DELETE", f"sessions/{_quote_path(self.name)}", body, **kwargs)
        except AgentError as error:
            # After any other error the lease may still be valid, so keep its token.
            if error.code in (STALE, MISSING):
                self._forget()
            raise
        self._forget()
        return answer

    def _forget(self) -> None:
        self._granted_token = 0
        self.state_file.forget()


# Commands run for a task or a lock -----------------------------------------------------------------------


class Watchdog:
    """A helper process that kills the watched process groups when this process dies. Thread-safe.

    It reads from a pipe whose write end only this process holds. The kernel closes that end however we exit,
    even after `kill -9`.
    """

    _PROGRAM = """
import contextlib, os, signal, sys
groups = set()
for verb, group in map(str.split, sys.stdin):
    (groups.add if verb == "watch" else groups.discard)(int(group))
for group in groups:
    with contextlib.suppress(OSError):
        os.killpg(group, signal.SIGKILL)
"""

    def __init__(self) -> None:
        # Its own process session lets it survive a signal sent to our whole process group.
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", self._PROGRAM],
            stdin=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    def watch(self, group: int) -> None:
        """Have `group` killed when this process ends."""
        self._send(f"watch {group}\n")

    def forget(self, group: int) -> None:
        """Stop watching a group that has ended, because its id may be reused."""
        self._send(f"forget {group}\n")

    def close(self) -> None:
        """Stop the watchdog, which kills the groups that it is still watching."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()

    def _send(self, line: str) -> None:
        assert self._process.stdin is not None
        # A watchdog that was killed or closed is no reason to fail a task.
        with contextlib.suppress(OSError, ValueError):
            self._process.stdin.write(line.encode())


class Child:
    """A command running in its own process group, so that it can be stopped with its subprocesses.

    `given` is written to its standard input, and its output is captured. If `given` is None, the command
    inherits our standard streams instead.
    """

    def __init__(
        self, command: list[str], environment: dict[str, str], given: bytes | None, watchdog: Watchdog
    ) -> None:
        capture = given is not None
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if capture else None,
            stdout=subprocess.PIPE if capture else None,
            stderr=subprocess.PIPE if capture else None,
            env={**os.environ, **environment},
            start_new_session=True,
        )
        self._watchdog = watchdog
        watchdog.watch(self._process.pid)
        self._out = Tail(OUTPUT_BYTES_MAX)
        self._err = Tail(ERROR_TEXT_MAX)
        self._threads: list[threading.Thread] = []
        self._stopping = threading.RLock()
        self._is_stopped = False
        if capture:
            self._start_thread(self._write, given)
            self._start_thread(self._read, self._process.stdout, self._out, None)
            self._start_thread(self._read, self._process.stderr, self._err, sys.stderr)

    @property
    def output(self) -> bytes:
        """The end of its standard output."""
        return self._out.content

    def result(self) -> Any:
        """Return the output as a task result. Raises AgentError if it is JSON and was truncated."""
        if len(self._out.beginning) > OUTPUT_BYTES_MAX and is_truncated_json(text_of(self._out.beginning)):
            raise AgentError(INVALID, f"the output is JSON of more than {OUTPUT_BYTES_MAX // 2**20} MiB")
        return result_of(self.output)

    @property
    def error_output(self) -> str:
        """The end of its standard error, or else of its standard output, where `claude -p` reports errors."""
        return text_of(self._err.content).strip() or text_of(self.output).strip()

    def wait(self, timeout_s: float) -> int | None:
        """Return the exit status (negative for a signal), or None if still running after `timeout_s`.

        Once the command has exited, whatever remains of its process group is killed, but not before a `stop`
        in another thread has ended its grace period.
        """
        try:
            status = self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None
        with self._stopping:
            signal_groups({self._process.pid}, signal.SIGKILL)
        self._watchdog.forget(self._process.pid)
        for thread in self._threads:
            thread.join(5.0)
        return status

    def stop(self, grace_s: float, is_cut_short: Callable[[], bool] = lambda: False) -> None:
        """Stop the command and its descendants: SIGTERM, then SIGKILL after `grace_s` or `is_cut_short()`.

        Coding assistants run each tool command in its own process group, and Gemini CLI may leave those
        running when it exits. These groups get SIGTERM after the command, and have what is left of the grace
        period.

        A concurrent caller waits for the first instead of signalling again, because many programs take a
        second SIGTERM to mean "skip the cleanup".
        """
        with self._stopping:
            if not self._is_stopped:
                self._stop(grace_s, is_cut_short)
                self._is_stopped = True

    def _stop(self, grace_s: float, is_cut_short: Callable[[], bool]) -> None:
        until_s, pid = time.monotonic() + grace_s, self._process.pid
        groups = self._descendant_groups()
        signal_groups({pid}, signal.SIGTERM)
        _sleep(grace_s, lambda: self._process.poll() is not None or is_cut_short())
        if self._process.poll() is None:
            # Freeze the command, or it would start a new subprocess whenever one is stopped.
            signal_groups({pid}, signal.SIGSTOP)
        groups = signal_groups(groups | self._descendant_groups(), signal.SIGTERM)
        if self._process.returncode is not None:
            # A wrapper script dies of SIGTERM at once, while the program that it started is still cleaning up.
            groups |= signal_groups({pid}, 0)
        while groups and time.monotonic() < until_s and not is_cut_short():
            time.sleep(0.05)
            groups = signal_groups(groups, 0) - zombie_groups()
        signal_groups(groups | {pid}, signal.SIGKILL)
        self.wait(5.0)

    def _descendant_groups(self) -> set[int]:
        """Return the other process groups of the command's descendants; empty if `ps` cannot tell."""
        own_pid = self._process.pid
        rows = processes() if self._process.returncode is None else []
        if (own_pid, os.getpid(), own_pid) not in rows:  # it has exited, or `ps` sees another PID namespace
            return set()
        found: dict[int, int] = {}
        parents = {own_pid}
        while parents:
            children = {pid: group for pid, parent, group in rows if parent in parents and pid not in found}
            found |= children
            parents = set(children)
        return set(found.values()) - {own_pid}

    def _start_thread(self, work: Callable[..., None], *arguments: Any) -> None:
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _write(self, given: bytes) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(OSError), self._process.stdin as stdin:  # the command may ignore its input
            stdin.write(given)

    def _read(self, stream: Any, tail: Tail, echo: Any) -> None:
        for chunk in iter(lambda: os.read(stream.fileno(), 65_536), b""):
            tail.add(chunk)
            if echo is not None:
                # Keep reading even if the echo fails (a full disk), or the command would block on its pipe.
                with contextlib.suppress(OSError):
                    echo.write(chunk.decode("utf-8", "replace"))
                    echo.flush()
        stream.close()


def processes() -> list[tuple[int, int, int]]:
    """Return (pid, parent's pid, process group) for every process; empty if `ps` is missing or fails."""
    command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="]
    try:
        listed = subprocess.check_output(command, timeout=5.0)
        return [
            (int(pid), int(parent), int(group))
            for pid, parent, group in map(bytes.split, listed.splitlines())
        ]
    except (OSError, ValueError, subprocess.SubprocessError):
        return []


def zombie_groups() -> set[int]:
    """Return the process groups in which every process has exited, but not been reaped.

    Linux lets such a group be signalled, and the first process of a container often reaps nothing. Systems
    without `/proc` yield none.
    """
    dead: set[int] = set()
    alive: set[int] = set()
    with contextlib.suppress(OSError):
        for pid in filter(str.isdigit, (path.name for path in Path("/proc").iterdir())):
            with contextlib.suppress(OSError, ValueError):
                group, is_zombie = _process_status(int(pid))
                (dead if is_zombie else alive).add(group)
    return dead - alive


def _process_status(pid: int) -> tuple[int, bool]:
    """Return a process's group, and whether it is a zombie, from `/proc`. Raises OSError and ValueError."""
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    state, _, group, *_, threads = fields[:18]
    # The state is that of the main thread, which may end before the others.
    return int(group), state == b"Z" and int(threads) <= 1


def signal_groups(groups: set[int], number: int) -> set[int]:
    """Send signal `number` to `groups`, and return the groups that it could be sent to."""
    signalled = set()
    for group in groups:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
            signalled.add(group)
    return signalled


def record_signals(received: list[int]) -> None:
    """Install handlers that append SIGTERM, SIGINT and SIGHUP to `received`, and ignore Ctrl-Z.

    The commands run in their own process groups, so signals from the terminal reach only this process. SIGHUP
    (the terminal closed) therefore counts as a request to stop, unless `nohup` has set it to be ignored.
    Ctrl-Z would suspend only this process, leaving the commands running with nothing to renew their claims or
    lock.
    """
    # Use a no-op handler, because the commands would inherit SIG_IGN.
    signal.signal(signal.SIGTSTP, lambda *_: None)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            # Only append to a list. Setting an Event takes its lock, which the interrupted code may hold.
            signal.signal(number, lambda number, _: received.append(number))


class Tail:
    """A buffer of the last `max_bytes` bytes of a stream.

    `beginning` also keeps the first chunks, until they exceed `max_bytes` bytes.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._chunks: deque[bytes] = deque()
        self._size = 0
        self.beginning = bytearray()

    def add(self, chunk: bytes) -> None:
        """Append `chunk`, and drop the old chunks that are no longer needed."""
        if len(self.beginning) <= self._max_bytes:
            self.beginning += chunk
        self._chunks.append(chunk)
        self._size += len(chunk)
        while self._size - len(self._chunks[0]) >= self._max_bytes:
            self._size -= len(self._chunks.popleft())

    @property
    def content(self) -> bytes:
        """The last `max_bytes` bytes, or all of them if there are fewer."""
        return b"".join(self._chunks)[-self._max_bytes :]


def text_of(written: bytes | bytearray) -> str:
    """Decode a command's output, replacing invalid UTF-8 and NUL, which the server would reject."""
    return written.decode("utf-8", "replace").replace("\0", "\ufffd")


def readable_json(value: Any) -> str:
    """Return `value` as JSON for a model to read: non-ASCII stays unescaped if stdout is UTF-8."""
    return inert(json.dumps(value, ensure_ascii=getattr(sys.stdout, "encoding", "") != "utf-8"))


def inert(text: str) -> str:
    """Escape control characters as JSON does, so that another agent's text cannot forge a line or drive a terminal."""
    return re.sub(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]", lambda found: json.dumps(found[0])[1:-1], text)


def is_truncated_json(text: str) -> bool:
    """Return whether `text` is valid JSON up to its last token, which may be truncated."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return error.msg.startswith("Unterminated string") or len(text) - error.pos <= len(r"\ud83d\ude00")
    except (ValueError, RecursionError):
        return False
    return True


def result_of(output: bytes) -> Any:
    """Return a command's output as a task result: parsed if it is JSON, otherwise the end of the text."""
    text = text_of(output)
    try:
        result = json.loads(text)
        json.dumps(result, allow_nan=False)  # `loads` accepts NaN and Infinity, which are not JSON
    except (ValueError, RecursionError):
        return {"output": text[-TEXT_RESULT_MAX:]}
    return result


# The worker loop -----------------------------------------------------------------------------------------


class Work:
    """The state of one claimed task while the worker runs it."""

    def __init__(self, task: dict[str, Any], folder: Path) -> None:
        self.task = task
        self.id = str(task["id"])
        self.token = int(task["claim_token"])
        self.cancelled = threading.Event()  # the claim has ended: stop, and report nothing
        self.child: Child | None = None
        self._start_lock = threading.Lock()  # covers the gap between starting the command and setting `child`
        self.is_waiting = False  # the command exited with TEMPORARY_FAILURE and will be run again
        # Set just before the report is sent. From then on a `cancel_task` may be the effect of that report,
        # and only the report's response tells why the claim ended.
        self.is_reported = False
        # Retry this task's requests for as long as the claim lasts: hours of work may depend on them.
        self.retry_options: dict[str, Any] = {"retry_s": math.inf, "stop": self.cancelled.is_set}
        self._progress_path = folder / f"{self.id}-{self.token}.progress"

    @property
    def renewed_every_s(self) -> float:
        """How often the claim needs renewing. Older servers omit `claim_expires_in_s`."""
        return float(self.task.get("claim_expires_in_s", math.inf)) / 3

    def begin(self, command: list[str], environment: dict[str, str], watchdog: Watchdog) -> Child | None:
        """Start the command, or return None if the work is already cancelled. Raises OSError."""
        with self._start_lock:
            if self.cancelled.is_set():
                return None
            self.child = Child(command, environment, readable_json(self.task).encode(), watchdog)
            return self.child

    def stop(self, grace_s: float) -> None:
        """Stop the command after a cancellation, even if another thread is just starting it."""
        with self._start_lock:
            child = self.child
        if child is not None:
            child.stop(grace_s)

    def environment(self, session_name: str, *, is_alone: bool) -> dict[str, str]:
        """Return the environment variables for the command. `is_alone` is false if tasks run in parallel."""
        # Acquiring a lock under its holder's name succeeds, so parallel commands need distinct owner names.
        lock_owner = session_name if is_alone else f"{session_name}/{self.id}/{self.task['attempt']}"
        return {
            "GAIA_TASK_ID": self.id,
            "GAIA_TASK_TYPE": os.fsdecode(self.task["task_type"].encode()),  # UTF-8 in every locale
            "GAIA_TASK_ATTEMPT": str(self.task["attempt"]),
            "GAIA_CLAIM_TOKEN": str(self.token),
            "GAIA_LESSON_ID": str(self.task.get("lesson_id") or ""),
            **session_environment(session_name),
            "GAIA_LOCK_OWNER": lock_owner,
            "GAIA_LOCK_SESSION": session_name,
            "GAIA_PROGRESS_FILE": str(self._progress_path),
        }

    def progress(self) -> dict[str, Any]:
        """Return this task's heartbeat entry, with the last line of the progress file."""
        found = {"task_id": self.id, "claim_token": self.token}
        with contextlib.suppress(OSError):
            lines = self._progress_path.read_bytes().splitlines()
            last = next((line for line in reversed(lines) if line.strip()), b"")
            matched = re.match(r"\s*(\d{1,3})(?!\d)(?:[.,]\d+)? ?%?\s*(.*)", text_of(last))
            if matched:
                found["percent"] = min(100, int(matched.group(1)))
                found["note"] = matched.group(2).strip()[:255]
        return found

    def note(self, words: str) -> None:
        """Write `words` to the progress file, so that heartbeats report them as the task's note."""
        with contextlib.suppress(OSError):
            self._progress_path.write_text(f"0 {' '.join(words.split())}\n", encoding="utf-8")

    def forget_progress(self) -> None:
        """Remove the progress file."""
        with contextlib.suppress(OSError):
            self._progress_path.unlink()


class Worker:
    """The `run` command: claims tasks and runs a command for each until it is stopped or reaches a limit.

    There is one thread per parallel task and one for heartbeats. The main thread only supervises, because
    Python runs signal handlers in that thread alone.
    """

    def __init__(
        self, session: Session, watchdog: Watchdog, arguments: argparse.Namespace, emit: Callable[..., None]
    ) -> None:
        self._session = session
        self._watchdog = watchdog
        self._arguments = arguments
        self._emit = emit
        self._lock = threading.Lock()
        self._lease_lock = threading.Lock()
        self._running: list[Work] = []  # may hold two attempts at one task: the old and the new
        self._stop_claiming = threading.Event()
        self._stop_all = threading.Event()
        # Heartbeats continue until this is set, because a grace period may outlast the lease.
        self._has_stopped = threading.Event()
        self._suspended_status = ""  # "paused" or "failed" while the session waits to be resumed
        self._is_draining = False  # exit after the last task, unless the session is resumed first
        self._claims_left = arguments.max_tasks
        self._idle_since = time.monotonic()
        self._last_empty_claim_at = 0.0  # when a claim last came back empty
        self._signals: list[int] = []
        self._fatal: Exception | None = None
        self._interval_s = 10.0

    def run(self) -> int:
        """Work until stopped or until a limit is reached, and return the exit status."""
        record_signals(self._signals)
        self._end_previous_session()
        self._register()
        self._check_signals()
        self._idle_since = time.monotonic()
        threads = [
            threading.Thread(target=self._stop_on_error, args=(self._claim_and_work,), daemon=True)
            for _ in range(self._arguments.max_concurrent)
        ]
        beat = threading.Thread(target=self._stop_on_error, args=(self._keep_alive,), daemon=True)
        for thread in [*threads, beat]:
            thread.start()
        try:
            self._supervise(threads)
        finally:
            self._shut_down()
        if self._fatal is not None:
            raise self._fatal
        return DONE

    def _stop_on_error(self, loop: Callable[[], None]) -> None:
        """Run a thread's `loop`, and stop the worker if it raises.

        Otherwise the worker would keep running without that thread, or exit as if it had succeeded.
        """
        try:
            loop()
        except Exception as error:  # noqa: BLE001  the edge of a thread: the main one raises it
            if not self._stop_all.is_set():
                self._fatal = error
                self._stop_all.set()

    def _end_previous_session(self) -> None:
        """End the session of a killed worker, whose claims would take up slots until they expire."""
        if self._session.has_lease:
            try:
                self._session.goodbye(stop=self._needs_no_lease)
            except AgentError as error:
                # These mean that the lease and its claims are already gone.
                if error.code not in (STALE, MISSING):
                    raise

    def _register(self) -> None:
        granted = self._session.register(session_options(self._arguments), stop=self._needs_no_lease)
        self._interval_s = float(granted["heartbeat_interval_s"])
        self._emit("registered", session=granted["session_name"], lease_token=granted["lease_token"])
        self._apply_heartbeat(granted["status"], [])

    def _check_signals(self) -> None:
        if self._signals:
            self._stop_claiming.set()

    def _needs_no_lease(self) -> bool:
        """Return whether to stop asking for a lease. Without one no task runs, so one signal is enough."""
        return bool(self._signals) or self._stop_all.is_set()

    def _must_stop(self) -> bool:
        return len(self._signals) > 1 or self._stop_all.is_set()

    def _supervise(self, threads: list[threading.Thread]) -> None:
        stop_at: float | None = None
        while not self._must_stop():
            self._check_signals()
            if self._stop_claiming.is_set() or self._is_draining:
                # Wait only for running commands: not for a claim thread in its long poll, nor for a task that
                # is waiting out an outage.
                with self._lock:
                    if all(work.is_waiting for work in self._running):
                        return
                if self._signals:
                    stop_at = stop_at or time.monotonic() + self._arguments.drain_s
                    if time.monotonic() >= stop_at:
                        return
            elif not any(thread.is_alive() for thread in threads):
                return
            elif self._is_idle_for_long():
                self._emit("idle")
                self._stop_claiming.set()
            time.sleep(0.05)

    def _is_idle_for_long(self) -> bool:
        max_s = self._arguments.idle_exit
        return (
            max_s is not None and not self._running and self._last_empty_claim_at - self._idle_since >= max_s
        )

    def _shut_down(self) -> None:
        """Stop the running commands and end the session, which returns their tasks to the queue."""
        self._stop_claiming.set()
        self._stop_all.set()
        with self._lock:
            unfinished = list(self._running)
        lost = [work for work in unfinished if work.cancelled.is_set() and not work.is_reported]
        for work in unfinished:
            # Cancel all of them first, so that their threads stop them in parallel, within one grace period.
            work.cancelled.set()
        for work in unfinished:
            work.stop(self._arguments.grace_s)
            work.forget_progress()
            self._emit("stopped" if work in lost else "handed_back", task=work.id)
        self._has_stopped.set()
        try:
            self._session.goodbye(retry_s=min(GOODBYE_RETRY_S, self._arguments.retry_s))
            self._emit("goodbye", session=self._session.name)
        except AgentError as error:
            self._emit("goodbye_failed", reason=str(error))  # the lease will expire

    # Claiming and working

    def _claim_and_work(self) -> None:
        while not self._stop_claiming.is_set() and self._reserve():
            task = self._next_task()
            if task is None:
                self._release_reservation()
                continue
            self._work_on(Work(task, self._session.state_file.path.parent))

    def _reserve(self) -> bool:
        """Reserve one of the claims that --max-tasks allows; return False if none is left."""
        with self._lock:
            if self._claims_left is None:
                return True
            if self._claims_left == 0:
                return False
            self._claims_left -= 1
            return True

    def _release_reservation(self) -> None:
        with self._lock:
            if self._claims_left is not None:
                self._claims_left += 1

    def _next_task(self) -> dict[str, Any] | None:
        """Claim one task, or return None after a long poll or a pause."""
        if self._suspended_status or self._is_draining:
            self._stop_claiming.wait(0.5)
            self._last_empty_claim_at = time.monotonic()
            return None
        wait_s = LONG_POLL_S
        if self._arguments.idle_exit is not None:
            # Poll for at least a second, because this loop keeps repeating while other tasks run.
            wait_s = min(wait_s, max(1.0, self._arguments.idle_exit))
        lease_token = self._session.lease_token
        try:
            answer = self._session.claim(
                1, wait_s, self._arguments.task_type, retry_s=math.inf, stop=self._stop_claiming.is_set
            )
        except AgentError as error:
            self._handle_error(error, lease_token)
            return None
        tasks = answer["tasks"]
        if not tasks:
            self._last_empty_claim_at = time.monotonic()
        if not tasks and answer.get("reason") not in (None, "", "nothing_pending"):
            # The session is paused, full or outside its time windows. The server says so without waiting, so
            # pause to avoid a busy loop.
            self._stop_claiming.wait(1.0)
        return tasks[0] if tasks else None

    def _handle_error(self, error: AgentError, lease_token: int) -> None:
        """Handle a failed claim or heartbeat made with `lease_token`: recover if possible, otherwise stop."""
        if self._stop_all.is_set():
            return
        if error.code in (STALE, MISSING):
            self._lose_lease(error, lease_token)
        elif error.code == UNREACHED:
            self._emit("unreached", reason=str(error))
        else:
            self._fatal = error
            self._stop_claiming.set()
            # The key is no longer valid: every report would be rejected, and the tasks will go to other
            # sessions.
            if error.slug == "not-authenticated":
                self._stop_all.set()

    def _lose_lease(self, error: AgentError, lease_token: int) -> None:
        """Cancel all work under an expired lease, and register again unless the worker is stopping.

        If several threads notice the loss, the later ones find a newer token and do nothing.
        """
        with self._lease_lock:
            if self._session.lease_token != lease_token:
                return
            self._emit("lease_lost", reason=str(error))
            with self._lock:
                for work in self._running:
                    work.cancelled.set()
            if self._is_draining:
                self._stop_claiming.set()
            if self._stop_claiming.is_set():
                return
            try:
                self._register_when_free()
            except AgentError as refused:
                if refused.code != UNREACHED:
                    self._fatal = refused
                    self._stop_claiming.set()

    def _register_when_free(self) -> None:
        """Register, waiting a while if the name is taken: a restored backup may have revived an old lease on it."""
        backoff = Backoff(NAME_WAIT_INTERVALS * self._interval_s)
        while not self._needs_no_lease():
            try:
                self._register()
            except AgentError as error:
                if error.code != REFUSED or (pause_s := backoff.next_pause_s(0)) is None:
                    raise
                _sleep(pause_s, self._needs_no_lease)
            else:
                return
        self._stop_claiming.set()

    def _work_on(self, work: Work) -> None:
        """Run a claimed task, even if claiming has stopped: only the goodbye could hand it back."""
        with self._lock:
            if self._stop_all.is_set():
                return  # the goodbye is about to return it to the queue
            self._running.append(work)
        self._emit("claimed", task=work.id, type=work.task["task_type"], attempt=work.task["attempt"])
        try:
            self._run_command(work)
        except AgentError as error:
            self._emit("report_refused", task=work.id, reason=str(error))
            if error.code not in (STALE, MISSING) and not work.cancelled.is_set():
                self._give_up(work, error)
            self._session.state_file.forget_claim(work.id)
        finally:
            work.forget_progress()
            with self._lock:
                self._running.remove(work)
                self._idle_since = time.monotonic()

    def _give_up(self, work: Work, error: AgentError) -> None:
        """Fail the task with a retry, so that its claim does not take up a slot until it expires."""
        # Quote neither the error page nor the output: that text may be what a firewall is blocking.
        reason = f"the worker gave up after HTTP {error.status}"
        with contextlib.suppress(AgentError):
            answer = self._session.fail(work.id, work.token, reason, retryable=True, **work.retry_options)
            self._emit("failed", task=work.id, status=answer["status"], reason=reason)

    def _run_command(self, work: Work) -> None:
        self._session.client(
            "POST", f"tasks/{work.id}/start", {"claim_token": work.token}, **work.retry_options
        )
        if work.renewed_every_s < self._interval_s:
            # A retried claim has only part of its time left, which must not set the pace of all heartbeats.
            self._session.renew(work.task, **work.retry_options)
        self._session.fetch_data(work.task, **work.retry_options)
        status = self._run_once(work)
        outage = Backoff(self._arguments.outage_s)
        while status == TEMPORARY_FAILURE and (pause_s := outage.next_pause_s(0)) is not None:
            status = self._run_again(work, pause_s)
        if status is not None:
            self._report(work, status)

    def _run_again(self, work: Work, pause_s: float) -> int | None:
        """Pause, then run the command as `_run_once` does. Heartbeats renew the claim during the pause."""
        assert work.child is not None
        # Drop the finished child, because its process id may be reused.
        output, work.child = work.child.error_output[-230:], None
        self._emit("waits", task=work.id, seconds=round(pause_s, 1), reason=output)
        work.note(f"waits: {output}")
        work.is_waiting = True
        if work.cancelled.wait(pause_s):
            self._drop(work)
            return None
        work.is_waiting = False
        work.note(f"runs again after: {output}")  # the server keeps a note until it is replaced
        return self._run_once(work)

    def _run_once(self, work: Work) -> int | None:
        """Run the command and return its exit status, or None if there is nothing to report."""
        environment = work.environment(self._session.name, is_alone=self._arguments.max_concurrent == 1)
        try:
            child = work.begin(self._arguments.command, environment, self._watchdog)
        except OSError as error:  # not the task's fault: the goodbye returns it for another worker
            self._fatal = AgentError(USAGE, f"cannot run {self._arguments.command[0]}: {error}")
            self._stop_claiming.set()
            return None
        status = None
        while child is not None and status is None and not work.cancelled.is_set():
            status = child.wait(0.1)
        if status in TERMINATED:
            # The worker's own SIGTERM may be on its way, or waiting for the main thread to handle it.
            _sleep(SHARED_SIGNAL_WAIT_S, lambda: bool(self._signals))
        if status is None or work.cancelled.is_set():
            work.stop(self._arguments.grace_s)
            self._drop(work)
            return None
        # Systemd signals every process of a service, so this is a shutdown and not a failure of the task.
        if (status < 0 or status in TERMINATED) and self._signals:
            self._stop_claiming.set()  # or this thread could claim again before the main one has noticed
            self._emit("handed_back", task=work.id)
            return None
        return status

    def _drop(self, work: Work) -> None:
        self._session.state_file.forget_claim(work.id)
        if not self._stop_all.is_set():  # otherwise `_shut_down` reports it
            self._emit("stopped", task=work.id)

    def _report(self, work: Work, status: int) -> None:
        assert work.child is not None
        work.is_reported = True
        if status == 0:
            try:
                self._session.complete(work.id, work.token, work.child.result(), **work.retry_options)
            except AgentError as error:
                if error.code != INVALID:
                    raise
                reason = f"the result was refused: {error}"
                answer = self._session.fail(
                    work.id, work.token, reason, retryable=False, **work.retry_options
                )
                self._emit("failed", task=work.id, status=answer["status"], reason=str(error))
                return
            self._emit("completed", task=work.id)
            return
        reason = f"killed by signal {-status}" if status < 0 else f"exit status {status}"
        output = work.child.error_output[-(ERROR_TEXT_MAX - len(f"{reason}: ")) :]
        error_text = f"{reason}: {output}" if output else reason
        is_retryable = status != PERMANENT_FAILURE
        answer = self._session.fail(
            work.id, work.token, error_text, retryable=is_retryable, **work.retry_options
        )
        self._emit("failed", task=work.id, status=answer["status"], reason=reason)

    # Heartbeats

    def _heartbeat_every_s(self) -> float:
        """Return the time between heartbeats. A short claim may need one sooner than the lease does."""
        # During shutdown all work is cancelled, but its claims are ours until the goodbye.
        is_ending = self._stop_all.is_set()
        with self._lock:
            ours = [work for work in self._running if is_ending or not work.cancelled.is_set()]
        return min([self._interval_s, *(max(0.05, work.renewed_every_s) for work in ours)])

    def _sleep_until_due(self, sent_at: float) -> bool:
        """Sleep until the next heartbeat is due; return False once the worker has stopped.

        Count from when the last one was sent, or a timeout between two full pauses would use up the lease.
        """

        def is_over() -> bool:
            # Recompute on every check, because a new lease may have a different interval.
            return self._has_stopped.is_set() or time.monotonic() - sent_at > self._heartbeat_every_s()

        _sleep(self._interval_s, is_over)
        return not self._has_stopped.is_set()

    def _keep_alive(self) -> None:
        sent_at, was_answered = time.monotonic(), True
        while self._sleep_until_due(sent_at):
            sent_at, retry_s = time.monotonic(), self._heartbeat_every_s()
            with self._lock:
                progress = [work.progress() for work in self._running]
            lease_token = self._session.lease_token
            # Give up in time to save a short claim, but not twice in a row: the server may only be slow.
            timeout_s = max(retry_s if was_answered else self._interval_s, HEARTBEAT_TIMEOUT_MIN_S)
            try:
                answer = self._session.heartbeat(progress, retry_s=retry_s, timeout_s=timeout_s)
            except AgentError as error:
                was_answered = False
                self._handle_error(error, lease_token)
                if error.code in (STALE, MISSING) and self._stop_claiming.is_set():
                    return  # the lease has ended, and the worker is not taking a new one
            else:
                was_answered = True
                self._apply_heartbeat(answer["status"], answer["directives"])

    def _apply_heartbeat(self, status: str, directives: list[dict[str, Any]]) -> None:
        """Act on the status and directives in a heartbeat's response.

        Pause, drain and resume are read from `status`, which keeps reporting them for as long as they apply.
        """
        if status in ("paused", "failed") and status != self._suspended_status:
            self._suspended_status = status
            self._emit("paused", status=status, until=f"POST sessions/{self._session.name}/resume")
        # A draining session can be paused only after a resume, which may fall between two heartbeats.
        if status == "paused":
            self._is_draining = False
        if status in ("idle", "busy") and (self._suspended_status or self._is_draining):
            self._suspended_status, self._is_draining = "", False
            self._emit("resumed")
        if status == "draining" and not (self._is_draining or self._stop_claiming.is_set()):
            self._emit("draining")
            self._is_draining = True
        for directive in directives:
            if directive["kind"] == "cancel_task":
                self._cancel(directive)

    def _cancel(self, directive: dict[str, Any]) -> None:
        with self._lock:
            works = [work for work in self._running if work.id == str(directive.get("task_id"))]
        for work in works:
            # Every response repeats the directive until we stop reporting the claim, so act on it once.
            if directive.get("claim_token") in (None, work.token) and not work.cancelled.is_set():
                if not work.is_reported:
                    self._emit("cancelled", task=work.id, reason=directive.get("reason", ""))
                work.cancelled.set()


# Locks ---------------------------------------------------------------------------------------------------


class Stopwatch:
    """A timer that errs on the long side, by using both clocks.

    The monotonic clock stops while a laptop sleeps, and the wall clock may be set back.
    """

    def __init__(self) -> None:
        self._monotonic, self._wall = time.monotonic(), time.time()

    def elapsed_s(self) -> float:
        """Return the seconds since the stopwatch was created."""
        return max(time.monotonic() - self._monotonic, time.time() - self._wall)


class HeldLock:
    """A lock of one owner, renewed by a thread while a command runs."""

    def __init__(self, client: Client, key: str, owner: str, ttl_s: float) -> None:
        self._client = client
        self._path = f"locks/{_quote_path(key)}"
        self._owner = owner
        self._ttl_s = ttl_s
        self._lost_below_s = ttl_s / 6  # with less time left than this, the lock counts as lost
        self._since_request = Stopwatch()
        self._is_gone = False
        self.fencing_token = 0
        self.is_lost = threading.Event()
        self._released = threading.Event()

    def acquire(self, wait_s: float) -> dict[str, Any]:
        """Acquire the lock, queueing for up to `wait_s`.

        A grant may be old when it arrives, because a retried request returns the original response. An old
        grant is renewed. If it has expired, or has so little time left that it counts as lost, the lock is
        acquired again.
        """
        until = time.monotonic() + wait_s
        for _ in range(LOCK_GRANTS_MAX):
            held = self._queue(until)
            try:
                if self._due_in_s() <= 0:
                    held = self._renew()
            except AgentError as error:
                if error.code != STALE:
                    raise
                continue
            if self._left_s() > self._lost_below_s:
                return held
        raise AgentError(
            STALE, "the lock kept expiring before the server's response arrived; use a longer --ttl"
        )

    def _left_s(self) -> float:
        """Return a lower bound on the lock's remaining time.

        The server's TTL cannot have started before our request was first sent.
        """
        return 0.0 if self._is_gone else self._ttl_s - self._since_request.elapsed_s()

    def _due_in_s(self) -> float:
        """Return the time until the next renewal, which is due after a third of the TTL."""
        return self._left_s() - self._ttl_s * 2 / 3

    def _queue(self, until: float) -> dict[str, Any]:
        """Queue for the lock until the monotonic time `until`, and return the grant.

        One request waits at most LONG_POLL_S. The next is sent shortly before it ends, because an owner keeps
        its place in the queue only while it has a request waiting. The earlier one is then no longer retried,
        because the grant goes to the request that arrived last.
        """
        while True:
            self._since_request = Stopwatch()
            poll_s = max(0.0, min(LONG_POLL_S, until - time.monotonic()))
            answer: list[dict[str, Any] | Exception] = []
            abandoned = threading.Event()
            call = threading.Thread(target=self._request_lock, args=(poll_s, answer, abandoned), daemon=True)
            call.start()
            call.join(poll_s - LOCK_OVERLAP_S if poll_s == LONG_POLL_S else None)
            if not answer:
                abandoned.set()
                continue
            if isinstance(answer[0], dict):
                self.fencing_token = answer[0]["fencing_token"]
                return answer[0]
            is_taken = isinstance(answer[0], AgentError) and answer[0].code == REFUSED
            if not is_taken or time.monotonic() >= until:
                raise answer[0]

    def _request_lock(
        self, poll_s: float, answer: list[dict[str, Any] | Exception], abandoned: threading.Event
    ) -> None:
        body = {"owner_id": self._owner, "ttl_s": self._ttl_s, "wait_s": poll_s}
        path, timeout_s = f"{self._path}/acquire", poll_s + CALL_TIMEOUT_S
        try:
            answer.append(self._client("POST", path, body, timeout_s=timeout_s, stop=abandoned.is_set))
        except Exception as error:  # noqa: BLE001  `_queue` raises it; without an answer it would ask for ever
            answer.append(error)

    def keep(self) -> None:
        """Start renewing the lock in the background."""
        threading.Thread(target=self._renew_loop, daemon=True).start()

    def is_given_up(self) -> bool:
        """Return whether the lock counts as lost, judging by the clock even if a renewal is still hanging."""
        if self._left_s() < self._lost_below_s:
            self.is_lost.set()
        return self.is_lost.is_set()

    def is_running_out(self) -> bool:
        """Return whether the lock is about to expire, so that another owner could get it."""
        return self._left_s() < LOCK_MARGIN_S

    def release(self, is_hurried: Callable[[], bool] = lambda: False) -> AgentError | None:
        """Release the lock, or return the error that leaves it to expire. Set `is_lost` if it was already lost."""
        self._released.set()
        has_run_out = self._left_s() <= 0
        since_release = Stopwatch()

        def is_over() -> bool:
            return since_release.elapsed_s() > RELEASE_HURRIED_S and (is_hurried() or self._left_s() <= 0)

        try:
            self._client("POST", f"{self._path}/release", self._holder_fields(), stop=is_over)
        except AgentError as error:
            # A lock that expired only while the release was being retried was not lost: the command had
            # already ended. Nor was one that an earlier attempt released, whose response was lost.
            if has_run_out or (error.code == STALE and self._left_s() > 0 and not error.may_be_repeat):
                self.is_lost.set()
            if error.code != STALE:
                return error
        return None

    def _holder_fields(self) -> dict[str, Any]:
        return {"owner_id": self._owner, "fencing_token": self.fencing_token}

    def _renew(self, **kwargs: Any) -> dict[str, Any]:
        since_request = Stopwatch()
        held = self._client(
            "POST", f"{self._path}/renew", {**self._holder_fields(), "ttl_s": self._ttl_s}, **kwargs
        )
        self._since_request = since_request
        return held

    def _renew_loop(self) -> None:
        """Renew the lock when due. Retry until a sixth of the TTL is left, then count it as lost."""
        while self._sleep_until_due():
            try:
                self._renew(
                    retry_s=self._left_s() - self._lost_below_s,
                    timeout_s=self._lost_below_s,
                    stop=lambda: self._released.is_set() or self._left_s() <= 0,
                )
            except AgentError as error:
                if error.code == UNEXPECTED:
                    continue  # a 500 or a gateway's page says nothing about the lock, which is still ours
                spare_s = self._left_s() - self._lost_below_s
                if error.code == UNREACHED and spare_s > BACKOFF_FIRST_S:
                    _sleep(spare_s / 2, self._released.is_set)  # waiting for Retry-After would cost the lock
                    continue
                if not self._released.is_set():
                    self._is_gone = error.code == STALE
                    self.is_lost.set()
                return

    def _sleep_until_due(self) -> bool:
        """Sleep until a renewal is due, counting time spent suspended; return False once released."""
        _sleep(self._due_in_s(), lambda: self._released.is_set() or self._due_in_s() <= 0)
        return not self._released.is_set()


def run_locked(
    client: Client, watchdog: Watchdog, arguments: argparse.Namespace, emit: Callable[..., None]
) -> int:
    """Run a command under a lock and return its exit status. Raises AgentError if the lock was lost."""
    lock = HeldLock(client, arguments.lock_key, arguments.owner, arguments.ttl)
    lock.acquire(arguments.wait)
    lock.keep()
    emit("acquired", lock=arguments.lock_key, fencing_token=lock.fencing_token)
    environment = {"GAIA_LOCK_KEY": arguments.lock_key, "GAIA_FENCING_TOKEN": str(lock.fencing_token)}
    signals: list[int] = []
    record_signals(signals)

    def release() -> None:
        if error := lock.release(lambda: bool(signals)):
            emit("release_failed", lock=arguments.lock_key, reason=str(error))

    try:
        child = Child(arguments.command, environment, None, watchdog)
    except OSError as error:
        release()
        raise AgentError(USAGE, f"cannot run {arguments.command[0]}: {error}") from error
    status = None
    while status is None:
        status = child.wait(0.1)
        if status is None and (lock.is_given_up() or signals):
            child.stop(arguments.grace_s, lock.is_running_out)
            break
    release()
    if lock.is_lost.is_set():
        raise AgentError(STALE, f"lock {arguments.lock_key} was lost while the command ran")
    if status is None:
        return 128 + signal.SIGTERM
    return status if status >= 0 else 128 - status


# Keeping a lease for another process ---------------------------------------------------------------------


def heartbeat_while_running(session: Session, pid: int) -> None:
    """Renew the lease, but not the claims, until process `pid` exits; then end the session."""
    with session.state_file.kept_alive(), session.state_file.ending_with(pid):
        interval_s = session.state_file.read().get("heartbeat_interval_s", 10.0)
        # With the usual timeout, one heartbeat on a dead connection would outlast the lease.
        timeout_s = max(interval_s, HEARTBEAT_TIMEOUT_MIN_S)
        beat_at = time.monotonic()
        while is_running(pid) and session.has_lease:
            if time.monotonic() >= beat_at and not session.state_file.read().get("has_ended"):
                beat_at = time.monotonic() + interval_s
                try:
                    # Retry only until the next one is due, or the growing pauses would outlast the lease.
                    session.heartbeat(
                        [], retry_s=interval_s, timeout_s=timeout_s, stop=lambda: not is_running(pid)
                    )
                except AgentError as error:
                    # A 500 or a gateway's page says nothing about the lease.
                    if error.code not in (UNREACHED, UNEXPECTED) and is_running(pid):
                        raise
            time.sleep(min(1.0, interval_s))
        if session.has_lease:
            hand_back(session, retry_s=GOODBYE_RETRY_S)


def hand_back(session: Session, **kwargs: Any) -> None:
    """End the session. For a conversation, keep the ids of its tasks, so that it is told if it is resumed."""
    state = session.state_file.read()
    if "hook_options" in state and state.get("claims"):
        with contextlib.suppress(AgentError):  # a full disk must not prevent the goodbye
            session.state_file.change(untold=[*state.get("untold", []), *state["claims"]])
    if session.has_lease:
        session.goodbye(**kwargs)
    else:
        session.state_file.forget()


def is_running(pid: int) -> bool:
    """Return whether a process with this id exists. Where `/proc` tells, one that has exited unreaped does not."""
    with contextlib.suppress(OSError, ValueError):
        _, is_zombie = _process_status(pid)
        if is_zombie:
            return False
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it belongs to another user
        return True
    return True


# Hooks ---------------------------------------------------------------------------------------------------

POST_TOOL_EVENTS = ("PostToolUse", "PostToolUseFailure")
HOOK_EVENTS = ("SessionStart", *POST_TOOL_EVENTS, "Stop", "SessionEnd")


def hook_settings(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the part of an assistant's settings file that runs this program at each hook event.

    `exec` replaces the shell, so that the hook's parent is the assistant itself. `keep_alive` ties the lease
    to that parent. If this file is missing, `cat` says so and exits with 1. Python would exit with 2, which
    assistants take for an objection that the model must deal with.
    """
    # A symbolic link is not resolved, because an upgrade may point it elsewhere and delete its old target.
    path = shlex.quote(os.path.abspath(__file__))  # noqa: PTH100  Path.absolute() would keep ".."
    command = f"cat {path} >/dev/null && exec python3 {path}"
    timeouts_s, options = dict.fromkeys(HOOK_EVENTS, 10), _session_option_words(arguments)
    if arguments.provider == "codex":
        del timeouts_s["PostToolUseFailure"]  # Codex sends PostToolUse after a failed tool too
        timeouts_s["SessionEnd"] = 3  # Codex warns at every start if this is longer
    hooks = {
        event: {"type": "command", "command": f"{command} hook {event}{options}", "timeout": timeout_s}
        for event, timeout_s in timeouts_s.items()
    }
    return {"hooks": {event: [{"hooks": [hook]}] for event, hook in hooks.items()}}


def _session_option_words(arguments: argparse.Namespace) -> str:
    """Return the session options that were given explicitly, even with default values, quoted for a shell."""
    given = vars(arguments)
    names = ("provider", "tier", "lesson", "metadata", "time_windows", "max_concurrent")
    pairs = [(name.replace("_", "-"), str(given[name])) for name in names if given[name]]
    pairs += [("capability", capability) for capability in arguments.capability]
    return "".join(f" --{name} {shlex.quote(value)}" for name, value in pairs)


def on_hook(session: Session, event: str, arguments: argparse.Namespace) -> list[str]:
    """Handle a hook event, and return the ids of the tasks whose claims have ended.

    SessionStart registers, a tool use renews the lease and claims (throttled by `quiet_until`), Stop
    completes the claimed tasks, and SessionEnd ends the session.
    """
    state = session.state_file.read()
    claims = state.get("claims", {})
    if event == "SessionStart":
        _register_conversation(session, arguments)
        keep_alive(session, arguments)
        session.state_file.remove_old_conversations()
        # A resumed conversation loses its claims if its lease has expired.
        still_held = session.state_file.read().get("claims", {})
        return [task_id for task_id in claims if task_id not in still_held]
    if event == "SessionEnd":
        # If the goodbye fails or is killed, the lease and claims must expire, though the assistant may live on.
        with contextlib.suppress(AgentError):
            session.state_file.change(has_ended=True, claims={}, untold=[*state.get("untold", []), *claims])
        hand_back(session)
    elif event == "Stop":
        _settle(session, claims)
    elif event in POST_TOOL_EVENTS and time.time() >= state.get("quiet_until", 0):
        session.state_file.change(quiet_until=time.time() + HOOK_PAUSE_S)
        ended = _renew_claims(session, claims, arguments)
        keep_alive(session, arguments)
        session.state_file.change(quiet_until=next_renewal_at(state.get("heartbeat_interval_s", 10)))
        return ended
    return []


def next_renewal_at(heartbeat_interval_s: float) -> float:
    """Return when a tool hook is next due. A claim may be much shorter than the lease, hence the upper bound."""
    return time.time() + min(heartbeat_interval_s / 2, HOOK_PAUSE_S)


def _register_conversation(session: Session, arguments: argparse.Namespace) -> None:
    """Register, and store the options for a later `register` by the assistant, which lacks them."""
    options = session_options(arguments)
    session.state_file.change(hook_options=options, session_name=session.name, has_ended=False)
    session.register(options)


def will_resume(hook_input: dict[str, Any]) -> bool:
    """Return whether the assistant will resume after this Stop, for background work or a wake-up."""
    wakes_up = any(not cron.get("recurring") for cron in hook_input.get("session_crons") or ())
    transcript = Path(hook_input.get("transcript_path") or os.devnull)
    return wakes_up or bool(hook_input.get("background_tasks")) or _has_unread_notification(transcript)


def _has_unread_notification(transcript: Path) -> bool:
    """Return whether background work ended while the model wrote its last answer.

    Claude Code omits such work from `background_tasks`, and tells the model only after the Stop hook. The one
    sign of it is an entry in the transcript. Its format is not documented, so `bench.assistants` checks it.

    The entry waits in a queue, possibly behind a message that the user typed. Any input that is not from the
    front of that queue counts as emptying it, so that a lost notification cannot hold up later turns.
    """
    queue: list[str] = []
    taken: list[str] = []
    with contextlib.suppress(OSError), transcript.open("rb") as file:
        file.seek(max(0, transcript.stat().st_size - TRANSCRIPT_TAIL_BYTES))
        for entry, _ in map(_parse, file):
            operation, message = entry.get("operation"), entry.get("message")
            text = message.get("content") if isinstance(message, dict) else None
            if operation == "enqueue":
                queue.append(str(entry.get("content")))
            elif operation == "dequeue":
                taken, queue = queue[:1], queue[1:]
            elif operation == "remove" or (entry.get("type") == "user" and text not in taken):
                queue = []
    return any(content.startswith("<task-notification>") for content in queue)


def report_ended_claims(
    state_file: StateFile, ended: list[str], event: str, hook_input: dict[str, Any]
) -> None:
    """Tell the assistant of the newly `ended` claims, and of the untold ones that it has not claimed again.

    They count as told only once they are printed, because a hook can be killed at any moment. Only the caller
    of the tool sees the output, so what a subagent is told stays untold for the main assistant.
    """
    state = state_file.read()
    untold = [] if "agent_id" in hook_input else state.get("untold", [])
    lost = sorted(set(untold).difference(state.get("claims", {})).union(ended))
    notices = [f"GAIA: your claim on task {task_id} has ended. Stop working on it." for task_id in lost]
    notices += fork_notices(state, hook_input)
    # A new conversation with a fixed session name knows nothing of its predecessor's tasks.
    if notices and hook_input.get("source") not in ("startup", "clear"):
        output = output_for_model(event, notices)
        sys.stdout.write(json.dumps(output) + "\n")  # `Printer` would hide a failure
        sys.stdout.flush()
    if untold:
        state_file.mark_told(untold)


def fork_notices(state: dict[str, Any], hook_input: dict[str, Any]) -> list[str]:
    """Return the notice for a fork, which remembers the tasks of a conversation that its input does not name."""
    return [FORK_NOTICE] if hook_input.get("source") == "fork" and not state.get("claims") else []


def output_for_model(event: str, notices: list[str]) -> dict[str, Any]:
    """Return the part of a hook's output that shows `notices` to the model; empty if there are none."""
    output = {"hookEventName": event, "additionalContext": "\n".join(notices)}
    return {"hookSpecificOutput": output} if notices else {}


def conversation_of(session_id: str) -> str:
    """Return the short form of an assistant's conversation id that is used in session names."""
    return re.sub(r"[^A-Za-z0-9._-]", "", session_id)[-8:]


def conversation_name(conversation: str, given: str) -> str:
    """Return the session name for a conversation.

    That is `given`, unless it is empty or was inherited from a parent conversation that started this one.
    """
    is_inherited = os.environ.get("GAIA_CONVERSATION", conversation) != conversation
    if given and not is_inherited:
        return given
    return _earlier_name_of(conversation) or f"{default_name()}/{conversation}"


def _earlier_name_of(conversation: str) -> str:
    """Return the name under which a conversation has stored its state; empty if there is none.

    The host name may have changed since: a Mac takes it from its network, unless one was set.
    """
    for path in state_folder().glob("*.json"):
        with contextlib.suppress(OSError):
            state, _ = _parse(path.read_bytes())
            name = str(state.get("session_name"))
            if name.endswith(f"/{conversation}") and state.keys() & CONVERSATION_KEYS:
                return name
    return ""


def export_session_name(conversation: str, name: str) -> None:
    """Export the session name to Claude Code's commands, through the file it names at SessionStart."""
    variables = os.environ.get("CLAUDE_ENV_FILE")
    if variables:
        with Path(variables).open("a", encoding="utf-8") as file:
            file.write(f"export GAIA_SESSION={shlex.quote(name)} GAIA_CONVERSATION={conversation}\n")
            file.write("unset CODEX_SESSION_ID\n")  # inherited if Codex started this conversation


def keep_alive(session: Session, arguments: argparse.Namespace) -> None:
    """Start a background process that renews the lease while the assistant runs, unless there is one already.

    No hook runs while the assistant is thinking or a tool is working, and either can outlast a lease.
    """
    if session.state_file.is_kept_alive:
        return
    subprocess.Popen(
        [sys.executable, __file__, "heartbeat", "--while", str(os.getppid())],
        env={
            **os.environ,
            "GAIA_URL": arguments.url,
            "GAIA_KEY": arguments.key,
            **session_environment(session.name),
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def _renew_claims(session: Session, claims: dict[str, int], arguments: argparse.Namespace) -> list[str]:
    """Renew the lease and `claims`, and return the tasks that are no longer ours, each only once."""
    try:
        progress = [{"task_id": task_id, "claim_token": token} for task_id, token in claims.items()]
        directives = session.heartbeat(progress)["directives"]
    except AgentError as error:
        if error.code not in (STALE, MISSING, USAGE):
            raise
        try:
            _register_conversation(session, arguments)  # the lease has expired, or there never was one
        except AgentError:
            if not claims:
                raise
            # Stopping the work comes first. The next hook tries to register again.
            for task_id in claims:
                session.state_file.forget_claim(task_id, is_untold=True)
        return list(claims)
    cancelled = {
        directive["task_id"]
        for directive in directives
        if directive["kind"] == "cancel_task" and not session.is_superseded(directive)
    }
    for task_id in cancelled:
        session.state_file.forget_claim(task_id, is_untold=True)
    return [task_id for task_id in claims if task_id in cancelled]


def _settle(session: Session, claims: dict[str, int]) -> None:
    """Report on the tasks at the end of a turn. Raises AgentError with the reports that were not accepted."""
    reports, failures = session.state_file.read().get("reports", {}), []
    # Reports that have failed before go last, because the hook has time for only one that gets no answer.
    for task_id in sorted(claims, key=lambda task_id: task_id in reports):
        try:
            session.settle(task_id, claims[task_id], {"completed_by": "hook"})
        except AgentError as error:
            if error.code in (STALE, MISSING):
                failures.append(
                    f"task {task_id} was left as it is, because its claim had already ended: {error}"
                )
            else:
                failures.append(
                    f"task {task_id} may not be recorded as completed or failed, and may run again: {error}"
                )
            if error.code == UNREACHED:
                break
    if failures:
        raise AgentError(UNEXPECTED, "\n".join(failures))


# The command line ----------------------------------------------------------------------------------------


def session_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the fields of a registration request, from the session options."""
    options: dict[str, Any] = {
        "tier": arguments.tier or "worker",
        "provider": arguments.provider or "claude",
        "max_concurrent_tasks": arguments.max_concurrent or 5,
        "capabilities": arguments.capability,
    }
    if arguments.lesson:
        options["lesson_id"] = arguments.lesson
    if arguments.metadata:
        options["metadata"] = _parsed_json(arguments.metadata, "--metadata")
    if arguments.time_windows:
        options["time_windows"] = _parsed_json(arguments.time_windows, "--time-windows")
    return options


def _parsed_json(text: str, what: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise AgentError(USAGE, f"{what} must be JSON: {error}") from error


# argparse prints these texts as they stand, so they are wrapped for a terminal of 80 columns.
MAIN_ABOUT = """\
GAIA's agent client: claim and run tasks, hold locks, and connect coding
assistants. It needs Python 3.9 or newer on Linux or macOS, and no packages.
"""
MAIN_NOTES = """\
examples:
  gaia-agent run -- CMD [ARG…]        run CMD for each task
  gaia-agent lock KEY -- CMD [ARG…]   run CMD while holding the lock KEY
  gaia-agent run --help               show the options and details of `run`

environment variables:
  GAIA_URL        the site's address (or --url)
  GAIA_KEY        an API key with the scope agent (or --key)
  GAIA_SESSION    the session name (or --name); default: the host name, which
                  under Codex is followed by the conversation's id
  GAIA_STATE_DIR  where lease and claim tokens are kept between commands,
                  readable only by you; default: $XDG_STATE_HOME/gaia-agent,
                  or ~/.local/state/gaia-agent
  HTTPS_PROXY, HTTP_PROXY, NO_PROXY
                  the proxy to use, and the hosts to reach without it
  SSL_CERT_FILE   the certificate of a private certificate authority

retries:
  While the server is unreachable or asks the client to try later, a request
  is retried for up to --retry-s seconds, and takes effect at most once. After
  a 500, or a rejection by something other than GAIA (such as a firewall), it
  is retried at most three times. `run` keeps retrying a 500 for 30 seconds, or
  for --retry-s if that is less. If it still cannot register or claim, it exits.

durations:
  Durations are in seconds. All but --ttl accept `inf` for no limit.

exit status:
  0  success
  1  unexpected error
  2  incorrect usage
  3  no task to claim
  4  conflict: the session name or lock is taken, or the current state does
     not allow the operation
  5  the lease or token is no longer valid
  6  the API key is missing, is invalid or lacks the required scope
  7  the server could not be reached in time
  8  not found
  9  the server rejected the values as invalid
  `lock KEY -- CMD` exits with CMD's status, or with 5 if the lock was lost.
"""
REGISTER_ABOUT = """\
Register the session and get a lease on its name, or resume the lease that
this machine remembers. Send heartbeats to keep the lease.

In a coding assistant's conversation, `register` reuses the session options of
the hooks unless you give any.
"""
RUN_ABOUT = """\
Run a worker: register a session, claim tasks, run CMD for each one and report
the result. The worker sends heartbeats and renews its claims while CMD runs.
CMD receives the task as JSON (UTF-8) on standard input.
"""
RUN_NOTES = """\
environment variables set for CMD:
  GAIA_TASK_ID        the task's id
  GAIA_TASK_TYPE      the task's type
  GAIA_TASK_ATTEMPT   the number of this attempt
  GAIA_CLAIM_TOKEN    the claim token
  GAIA_LESSON_ID      the id of the task's lesson; empty if it has none
  GAIA_SESSION        the session name
  GAIA_LOCK_OWNER     the owner that `lock acquire` uses: the session name or,
                      with --parallel above 1, a name unique to this attempt,
                      whose locks do not end with the session
  GAIA_LOCK_SESSION   the session to which GAIA_LOCK_OWNER applies
  GAIA_PROGRESS_FILE  a file to which CMD may write its progress, as lines of
                      a percentage and a note, such as "40 tests written"

what CMD's exit status means:
  0      The task is completed. CMD's standard output is the result: as JSON
         if it parses, otherwise its last 64,000 characters as {"output": …}.
         JSON is never truncated: a result of more than 1 MiB (as compact
         JSON) fails the task without a retry.
  75     Temporary failure, such as a rate limit or an outage. The worker
         keeps the claim and runs CMD again after a pause. After --outage-s
         seconds, 75 counts as an ordinary failure.
  100    The task fails, without a retry.
  other  The task fails, and is retried if it has retries left.

signals:
  SIGTERM, SIGINT, or SIGHUP when the terminal closes (except under nohup)
      The worker stops claiming and gives running tasks --drain-s seconds to
      finish. It then stops the rest, returns them to the queue and ends the
      session. A second signal skips the wait.
  SIGKILL
      CMD's process group is killed with the worker.
  Ctrl-Z
      Ignored, because CMD would keep running while its claim expired.

With --json, `run` prints one JSON object per line, one for each event.
"""
LOCK_ABOUT = """\
Run a command under a lock, or manage a lock step by step.

  KEY -- CMD   acquire the lock, renew it while CMD runs, then release it
  acquire KEY  acquire the lock and print its fencing token
  renew KEY    extend the lock; needs --token
  release KEY  release the lock; needs --token
"""
LOCK_NOTES = """\
environment variables set for CMD:
  GAIA_LOCK_KEY       the lock's key
  GAIA_FENCING_TOKEN  the lock's fencing token

`lock KEY -- CMD` exits with CMD's status, or with 5 if the lock was lost while
CMD ran. CMD is stopped if the lock cannot be renewed.

If `lock` is killed, CMD's process group is killed with it. Ctrl-Z is ignored,
because CMD would keep running while its lock expired.
"""
HOOK_ABOUT = """\
Make each conversation of Claude Code or Codex a GAIA session.

`hook settings` prints the hook configuration, including any session options
you give. Put it into .claude/settings.json or, with --provider codex, into
.codex/hooks.json. The assistant then calls `hook EVENT` itself, with the event
as JSON on standard input.
"""
HOOK_NOTES = """\
events:
  SessionStart  register the conversation as a session
  PostToolUse, PostToolUseFailure
                renew its claims, and tell the assistant if one has ended
  Stop          complete the tasks that it still holds, unless the assistant
                has background work running or has scheduled a wake-up
  SessionEnd    end the session, and return its tasks to the queue
"""
TASK_TYPE_HELP = "claim only tasks of this type; repeatable (default: any type)"


def build_parser() -> argparse.ArgumentParser:
    """Build the argument parser, with its help texts."""
    layout = argparse.RawDescriptionHelpFormatter
    shared, profile = _shared_options(), _profile_options()
    parser = argparse.ArgumentParser(
        prog="gaia-agent", description=MAIN_ABOUT, epilog=MAIN_NOTES, formatter_class=layout
    )
    parser.add_argument("--version", action="version", version=f"gaia-agent {VERSION}")
    verbs = parser.add_subparsers(title="commands", dest="verb", required=True, metavar="COMMAND")

    def verb(
        name: str, summary: str, about: str, *parents: argparse.ArgumentParser, **more: Any
    ) -> argparse.ArgumentParser:
        return verbs.add_parser(
            name, help=summary, description=about, parents=[*parents, shared], formatter_class=layout, **more
        )

    register = verb("register", "register a session, or resume its lease", REGISTER_ABOUT, profile)
    summary = "run a worker: claim tasks and run a command for each"
    usage = "gaia-agent run [OPTION…] -- CMD [ARG…]"
    _add_run_options(verb("run", summary, RUN_ABOUT, profile, usage=usage, epilog=RUN_NOTES))
    about = (
        "Claim tasks for a registered session, and print the id, type, claim token and\n"
        "data of each. Exits with 3 if there is nothing to claim."
    )
    _add_claim_options(verb("claim", "claim tasks and print them", about))
    complete = verb("complete", "report a task as completed", "Report a claimed task as completed.")
    about = "Report a claimed task as failed. It is retried if it has retries left."
    _add_report_options(complete, verb("fail", "report a task as failed", about))
    summary = "run a command under a lock, or acquire, renew or release one"
    usage = (
        "gaia-agent lock [OPTION…] KEY -- CMD [ARG…]\n"
        "       gaia-agent lock [OPTION…] acquire|renew|release KEY"
    )
    _add_lock_options(verb("lock", summary, LOCK_ABOUT, usage=usage, epilog=LOCK_NOTES))
    about = (
        "Renew the session's lease. Prints the session's status and any directives from\n"
        "the server, such as cancel_task."
    )
    _add_heartbeat_options(verb("heartbeat", "renew the session's lease", about))
    verb("status", "show the session's status", "Show the session's status, health and number of tasks.")
    about = "End the session: give up its lease, and return its claimed tasks to the queue."
    verb("goodbye", "end the session and return its tasks to the queue", about)
    summary = "print a coding assistant's hook settings, or handle a hook event"
    hook = verb("hook", summary, HOOK_ABOUT, profile, epilog=HOOK_NOTES)
    hook.add_argument(
        "event",
        choices=["settings", *HOOK_EVENTS],
        metavar="settings|EVENT",
        help="the events are listed below",
    )
    about = (
        "Serve GAIA's tools over the Model Context Protocol (MCP) on standard input and\n"
        "output, for an assistant that starts its own MCP servers. Messages are relayed\n"
        "to the site's /mcp."
    )
    verb("mcp", "serve GAIA's MCP tools on standard input and output", about)
    for profiled in (register, hook):
        profiled.add_argument(
            "--max-concurrent",
            type=_positive,
            metavar="N",
            help="how many tasks the session may hold at once (default: 5)",
        )
    return parser


def _shared_options() -> argparse.ArgumentParser:
    shared = argparse.ArgumentParser(add_help=False)
    add = shared.add_argument_group("common options").add_argument
    add("--url", default=os.environ.get("GAIA_URL", ""), help="the site's address (default: $GAIA_URL)")
    add(
        "--key",
        default=os.environ.get("GAIA_KEY", ""),
        help="an API key with the scope agent (default: $GAIA_KEY, which is safer: options are visible in ps)",
    )
    add(
        "--name",
        default=os.environ.get("GAIA_SESSION") or None,
        help="the session name (default: $GAIA_SESSION, or else the host name)",
    )
    add("--json", action="store_true", help="print results and errors as JSON")
    add(
        "--retry-s",
        type=_duration,
        default=60.0,
        metavar="SECONDS",
        help="how long to retry a request while the server is unavailable (default: 60)",
    )
    return shared


def _profile_options() -> argparse.ArgumentParser:
    profile = argparse.ArgumentParser(add_help=False)
    add = profile.add_argument_group("session options").add_argument
    add(
        "--tier",
        choices=["high_level", "manager", "worker"],
        help="the session's tier, for tasks that require one (default: worker)",
    )
    add(
        "--provider",
        choices=["claude", "codex", "ollama", "openai", "gemini"],
        help="the agent's model provider; does not affect scheduling (default: claude)",
    )
    add(
        "--capability",
        action="append",
        default=[],
        metavar="NAME",
        help="a capability of the session, for tasks that require it; repeatable",
    )
    add("--lesson", default="", metavar="ID", help="prefer this lesson's tasks; others are still claimed")
    add("--metadata", default="", metavar="JSON", help="a JSON object to store with the session")
    add(
        "--time-windows",
        default="",
        metavar="JSON",
        help="when the session takes tasks, in UTC (default: always); for nights only:"
        ' [{"from_time": "22:00"}, {"to_time": "06:00"}]',
    )
    return profile


def _add_run_options(run: argparse.ArgumentParser) -> None:
    run.add_argument(
        "--parallel",
        type=_positive,
        default=1,
        dest="max_concurrent",
        metavar="N",
        help="how many tasks to run at once (default: 1)",
    )
    run.add_argument("--task-type", action="append", default=[], metavar="TYPE", help=TASK_TYPE_HELP)
    run.add_argument(
        "--max-tasks",
        type=_positive,
        metavar="N",
        help="exit after N claims, whatever their outcome (default: no limit)",
    )
    run.add_argument(
        "--idle-exit",
        type=_duration,
        default=None,
        metavar="SECONDS",
        help="exit after this long without a task (default: never)",
    )
    run.add_argument(
        "--grace-s",
        type=_duration,
        default=10.0,
        metavar="SECONDS",
        help="when stopping CMD, how long to wait between SIGTERM and SIGKILL (default: 10)",
    )
    run.add_argument(
        "--drain-s",
        type=_duration,
        default=30.0,
        metavar="SECONDS",
        help="how long running tasks have to finish after a signal to stop the worker (default: 30)",
    )
    run.add_argument(
        "--outage-s",
        type=_duration,
        default=3600.0,
        metavar="SECONDS",
        help="how long to keep rerunning a CMD that exits with 75 before the task fails (default: 3600)",
    )


def _add_claim_options(claim: argparse.ArgumentParser) -> None:
    claim.add_argument(
        "--max", type=_positive, default=1, metavar="N", help="claim up to N tasks (default: 1)"
    )
    claim.add_argument(
        "--wait",
        type=_duration,
        default=0.0,
        metavar="SECONDS",
        help="how long to wait for a task (default: 0)",
    )
    claim.add_argument("--task-type", action="append", default=[], metavar="TYPE", help=TASK_TYPE_HELP)


def _add_report_options(complete: argparse.ArgumentParser, fail: argparse.ArgumentParser) -> None:
    for report in (complete, fail):
        report.add_argument("task_id", metavar="TASK_ID", help="the task's id, as printed by `claim`")
        report.add_argument(
            "--token",
            type=_positive,
            default=None,
            help="the claim token (default: the one saved by `claim`)",
        )
    complete.add_argument(
        "--result",
        default="null",
        metavar="JSON",
        help="the task's result, or - to read it from standard input (default: null)",
    )
    fail.add_argument("--error", default="", metavar="MESSAGE", help="why the task failed")
    fail.add_argument("--final", action="store_true", help="fail the task without a retry")


def _add_lock_options(lock: argparse.ArgumentParser) -> None:
    lock.add_argument("words", nargs="+", metavar="[acquire|renew|release] KEY", help="KEY names the lock")
    lock.add_argument(
        "--ttl",
        type=_lifetime,
        metavar="SECONDS",
        help=f"how long the lock lasts unless it is renewed (default: {LOCK_TTL_S:g}; for `renew`, the lock's"
        " previous duration)",
    )
    lock.add_argument(
        "--wait",
        type=_duration,
        default=0.0,
        metavar="SECONDS",
        help="how long to queue for the lock if it is taken (default: 0)",
    )
    lock.add_argument(
        "--owner",
        help="the lock's owner (default: the session name, or that session's $GAIA_LOCK_OWNER; with CMD, a name"
        " unique to this invocation)",
    )
    lock.add_argument(
        "--token",
        type=_positive,
        default=0,
        help="the fencing token printed by `acquire`, for `renew` and `release`",
    )
    lock.add_argument(
        "--grace-s",
        type=_duration,
        default=10.0,
        metavar="SECONDS",
        help="when stopping CMD, how long to wait between SIGTERM and SIGKILL; cut short if the lock is about to"
        " expire (default: 10)",
    )


def _add_heartbeat_options(beat: argparse.ArgumentParser) -> None:
    either = beat.add_mutually_exclusive_group()
    either.add_argument(
        "--progress",
        action="append",
        default=[],
        metavar="TASK:PERCENT[:NOTE]",
        help="report progress on the task with the id TASK, and renew its claim; repeatable",
    )
    either.add_argument(
        "--while",
        type=_process_id,
        default=0,
        metavar="PID",
        dest="while_pid",
        help="keep renewing the lease (not the claims) until process PID exits, then end the session; in a script:"
        " heartbeat --while $$ &",
    )


def _positive(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"must be a whole number, not {text!r}") from None
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def _process_id(text: str) -> int:
    """Parse a process id. To `kill`, 0 and below mean groups, which would never seem to exit."""
    if (pid := _positive(text)) > PROCESS_ID_MAX:
        raise argparse.ArgumentTypeError(f"must be the id of a process, not {pid}")
    return pid


def _duration(text: str) -> float:
    """Parse a duration in seconds; `inf` means no limit.

    `nan`, a deadline that would never pass, is rejected because it fails every comparison.
    """
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise argparse.ArgumentTypeError(f"must be a number of seconds, 0 or more, not {text!r}")


def _lifetime(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"must be a finite number of seconds above 0, not {text!r}")


def split_command(words: list[str]) -> tuple[list[str], list[str]]:
    """Split `words` into those before and those after the first `--`."""
    if "--" not in words:
        return words, []
    at = words.index("--")
    return words[:at], words[at + 1 :]


class Printer:
    """Thread-safe output: results on standard output, as JSON or text; diagnostics on standard error."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._lock = threading.Lock()

    def answer(self, value: Any, words: str) -> None:
        """Print a command's result: `value` with --json, otherwise `words`."""
        self._write(sys.stdout, json.dumps(value) if self._as_json else words)

    def line(self, text: str) -> None:
        """Print one line of a protocol, unchanged."""
        self._write(sys.stdout, text)

    def emit(self, event: str, **fields: object) -> None:
        """Print an event of `run` or `lock`: as a JSON line with --json, otherwise as a diagnostic."""
        if self._as_json:
            self._write(sys.stdout, json.dumps({"event": event, **fields}))
        else:
            self.remark(event, **fields)

    def remark(self, event: str, **fields: object) -> None:
        """Print a diagnostic, such as a retry, on standard error."""
        details = " ".join(f"{name}={value}" for name, value in fields.items())
        self._write(sys.stderr, inert(f"gaia-agent: {event} {details}".rstrip()))

    def error(self, error: AgentError) -> None:
        """Print the error that ended a command."""
        if self._as_json:
            self._write(sys.stdout, json.dumps(error.as_json()))
        else:
            message = str(error)
            if error.slug == "lease-expired":
                message += " Its claims have ended. Run `gaia-agent register` to get a new lease."
            self._write(sys.stderr, inert(f"gaia-agent: {message}"))

    def _write(self, stream: Any, line: str) -> None:
        with self._lock, contextlib.suppress(OSError):  # a broken pipe, a full disk or a closed terminal
            stream.write(line + "\n")
            stream.flush()


def state_folder() -> Path:
    """Return the directory for the state files."""
    given = os.environ.get("GAIA_STATE_DIR")
    if given:
        return Path(given).absolute()  # a command may change its working directory
    base = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    return Path(base) / "gaia-agent"


def default_name() -> str:
    """Return a valid session name derived from the host name."""
    return re.sub(r"[^A-Za-z0-9._:/-]", "-", socket.gethostname())[:200] or "agent"


def session_environment(session_name: str) -> dict[str, str]:
    """Return the variables that make a child process use this session, even if Codex started its parent."""
    return {"GAIA_SESSION": session_name, "CODEX_SESSION_ID": ""}


def lock_owner_of(session_name: str) -> str:
    """Return GAIA_LOCK_OWNER if it was set for this session, otherwise the session name."""
    # Older versions of `run` do not set GAIA_LOCK_SESSION.
    made_for = os.environ.get("GAIA_LOCK_SESSION") or os.environ.get("GAIA_SESSION")
    inherited = os.environ.get("GAIA_LOCK_OWNER")
    return inherited if inherited and made_for == session_name else session_name


def session_name_of(given: str) -> str:
    """Return the session name for this invocation.

    Codex's hooks cannot set variables, so under Codex the name is derived from CODEX_SESSION_ID, which it
    passes to its commands.
    """
    conversation = conversation_of(os.environ.get("CODEX_SESSION_ID", ""))
    if conversation and given == os.environ.get("GAIA_SESSION", ""):
        return conversation_name(conversation, given)
    return given or default_name()


def perform(arguments: argparse.Namespace, printer: Printer) -> int:
    """Run the parsed command and return its exit status."""
    if arguments.verb == "hook":
        return perform_hook(arguments, printer)
    if not arguments.url:
        raise AgentError(USAGE, "set GAIA_URL, or give --url")
    # Checked here because argparse would exit with 2, which a hook must never do.
    for option in ("name", "owner"):
        if getattr(arguments, option, None) == "":  # usually an unset shell variable
            raise AgentError(USAGE, f"--{option} is empty: give a value, or leave the option out")
    name = session_name_of(arguments.name or "")
    patience_s = min(WORKER_PATIENCE_S, arguments.retry_s) if arguments.verb == "run" else 0.0
    client = Client(
        arguments.url, arguments.key, retry_s=arguments.retry_s, log=printer.remark, patience_s=patience_s
    )
    if arguments.verb == "mcp":
        return perform_mcp(client, printer)
    session = Session(client, StateFile(state_folder(), client.url, name), name)
    if arguments.verb in ("register", "run"):
        session.state_file.await_sign_off(SIGN_OFF_WAIT_S)
    if arguments.verb == "run":
        if not arguments.command:
            raise AgentError(USAGE, "give the command to run after --")
        with session.state_file.kept_alive(), contextlib.closing(Watchdog()) as watchdog:
            return Worker(session, watchdog, arguments, printer.emit).run()
    if arguments.verb == "lock":
        return perform_lock(client, name, arguments, printer)
    return PERFORM[arguments.verb](session, arguments, printer)


def perform_register(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `register`. Without session options, reuse those stored by the conversation's hooks."""
    hook_options = None if _session_option_words(arguments) else session.state_file.read().get("hook_options")
    granted = session.register(hook_options or session_options(arguments))
    session.state_file.change(quiet_until=0)  # the very next tool hook must start the keep-alive
    printer.answer(granted, f"{session.name}: {granted['status']}, lease until {granted['lease_expires_at']}")
    return DONE


def perform_claim(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `claim`, splitting a long wait into several long polls."""
    # Fail now if the state file is not writable, rather than after claiming a task that nobody would learn
    # about.
    session.state_file.change()
    until = time.monotonic() + arguments.wait
    while True:
        wait_s = max(0.0, min(LONG_POLL_S, until - time.monotonic()))
        since_request = Stopwatch()
        answer = session.claim(arguments.max, wait_s, arguments.task_type)
        if answer["tasks"] or time.monotonic() >= until:
            break
        if wait_s and answer.get("reason") not in (None, "", "nothing_pending"):
            time.sleep(min(1.0, wait_s))
    try:
        for task in answer["tasks"]:
            session.fetch_data(task)
        held = [task for task in answer["tasks"] if session.still_holds(task, since_request.elapsed_s())]
    except AgentError:
        for task in answer["tasks"]:  # they are never printed, so no hook may renew or complete them
            session.state_file.forget_claim(task["id"])
        raise
    if answer["tasks"] and not held:
        raise AgentError(STALE, "the claim had ended by the time the server's response arrived; claim again")
    answer["tasks"] = held
    lines = [
        f"{task['id']} {inert(task['task_type'])} token={task['claim_token']} {readable_json(task['task_data'])}"
        for task in answer["tasks"]
    ]
    printer.answer(answer, "\n".join(lines) or f"nothing: {answer.get('reason', '')}")
    if answer.get("reason") == "failed":
        printer.remark(FAILED_SESSION_ADVICE)
    return DONE if answer["tasks"] else NOTHING


def perform_complete(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `complete`."""
    text = sys.stdin.read() if arguments.result == "-" else arguments.result
    result = _parsed_json(text, "--result")
    token = session.claim_token(arguments.task_id, arguments.token)
    answer = session.complete(arguments.task_id, token, result)
    printer.answer(answer, f"{arguments.task_id}: {answer['status']}")
    return DONE


def perform_fail(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `fail`."""
    token = session.claim_token(arguments.task_id, arguments.token)
    answer = session.fail(arguments.task_id, token, arguments.error, retryable=not arguments.final)
    printer.answer(answer, f"{arguments.task_id}: {answer['status']}, retries {answer['retry_count']}")
    return DONE


def perform_heartbeat(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `heartbeat`: once, or with --while until a process exits."""
    if arguments.while_pid and session.has_lease:  # without a lease, the heartbeat below raises the error
        heartbeat_while_running(session, arguments.while_pid)
        return DONE
    progress = [_progress(session, text) for text in arguments.progress]
    answer = session.heartbeat(progress)
    answer["directives"] = [
        directive for directive in answer["directives"] if not session.is_superseded(directive)
    ]
    directive_lines = [
        " ".join([directive["kind"], str(directive.get("task_id", ""))]).strip()
        for directive in answer["directives"]
    ]
    printer.answer(answer, "\n".join([f"{session.name}: {answer['status']}", *directive_lines]))
    return DONE


def _progress(session: Session, text: str) -> dict[str, Any]:
    task_id, percent, note = ([*text.split(":", 2), "", ""])[:3]
    if not percent.isdecimal():
        raise AgentError(USAGE, f"--progress must be TASK:PERCENT[:NOTE], not {text}")
    token = session.claim_token(task_id, None, advice="--progress is for tasks that `claim` has returned")
    return {"task_id": task_id, "claim_token": token, "percent": int(percent), "note": note}


def perform_status(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `status`."""
    found = session.client("GET", f"sessions/{_quote_path(session.name)}")
    words = (
        f"{session.name}: {found['status']}, {found['health_status']}, "
        f"{found['current_task_count']} of {found['max_concurrent_tasks']} tasks"
    )
    printer.answer(found, words)
    return DONE


def perform_goodbye(session: Session, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `goodbye`. The conversation may continue, so keep its hooks' options for the next `register`."""
    hook_options = session.state_file.read().get("hook_options")
    try:
        answer = session.goodbye()
    finally:
        if hook_options:
            session.state_file.change(hook_options=hook_options, session_name=session.name)
    printer.answer(answer, f"{session.name}: offline")
    return DONE


def perform_lock(client: Client, name: str, arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `lock`: with a command, or as `acquire`, `renew` or `release`."""
    if "" in arguments.words:  # usually an unset shell variable
        raise AgentError(USAGE, "the KEY of a lock is empty")
    ttl_s = LOCK_TTL_S if arguments.ttl is None else arguments.ttl
    if arguments.command:
        if len(arguments.words) != 1:
            raise AgentError(USAGE, "give one KEY before --")
        arguments.lock_key, arguments.ttl = arguments.words[0], ttl_s
        # Use a unique owner, so that two commands of the same session exclude each other.
        arguments.owner = arguments.owner or f"{name}/{os.getpid()}-{uuid.uuid4().hex[:8]}"
        with contextlib.closing(Watchdog()) as watchdog:
            return run_locked(client, watchdog, arguments, printer.emit)
    if len(arguments.words) != 2 or arguments.words[0] not in ("acquire", "renew", "release"):
        raise AgentError(USAGE, "expected `lock acquire|renew|release KEY` or `lock KEY -- CMD`")
    action, key = arguments.words
    owner = arguments.owner or lock_owner_of(name)
    if action == "acquire":
        answer = HeldLock(client, key, owner, ttl_s).acquire(arguments.wait)
    elif not arguments.token:
        raise AgentError(USAGE, f"{action} needs --token, the fencing token printed by `lock acquire`")
    else:
        body = {"owner_id": owner, "fencing_token": arguments.token}
        if action == "renew" and arguments.ttl is not None:
            body["ttl_s"] = arguments.ttl
        answer = client("POST", f"locks/{_quote_path(key)}/{action}", body)
    state = "released" if action == "release" else "held"
    printer.answer(answer, f"{key}: {state}, token {answer.get('fencing_token', arguments.token)}")
    return DONE


def perform_mcp(client: Client, printer: Printer) -> int:
    """Run `mcp` until standard input ends."""
    bridge = Bridge(client, printer.line)
    threading.Thread(target=exit_when_stdout_closes, daemon=True).start()
    bridge.serve(sys.stdin.buffer)
    return DONE


def exit_when_stdout_closes() -> None:
    """Exit as soon as standard output has no reader, so that no task is claimed for a killed assistant."""
    output = select.poll()
    output.register(sys.stdout, 0)  # poll reports a closed pipe even with an empty event mask
    ((_, events),) = output.poll()
    if events & (select.POLLERR | select.POLLHUP):
        os._exit(DONE)


def perform_hook(arguments: argparse.Namespace, printer: Printer) -> int:
    """Run `hook`. An event exits with 0 even if it fails, so that it never blocks the assistant."""
    if arguments.event == "settings":
        session_options(arguments)  # reject bad options now, not at the start of every conversation
        plain = build_parser().parse_args(["hook", "settings"])
        for option, variable in (("url", "GAIA_URL"), ("key", "GAIA_KEY"), ("name", "GAIA_SESSION")):
            # The assistant's own commands need the value too, so it belongs in the environment.
            if getattr(arguments, option) != getattr(plain, option):
                printer.remark(
                    f"--{option} is not written into the hooks: set {variable} where the assistant is started"
                )
        sys.stdout.write(json.dumps(hook_settings(arguments), indent=2) + "\n")
        return DONE
    if os.environ.get("GAIA_TASK_ID"):
        return DONE  # `run` started this assistant, and manages its session and task
    if not arguments.url and arguments.event != "SessionStart":
        return DONE  # the missing URL was already reported at SessionStart
    despite_failure: dict[str, Any] = {}
    try:
        hook_input, _ = _parse(b"" if sys.stdin.isatty() else sys.stdin.buffer.read())
        if arguments.event == "Stop" and will_resume(hook_input):
            return DONE
        conversation = conversation_of(str(hook_input.get("session_id", ""))) or "hook"
        name = conversation_name(conversation, arguments.name or "")
        export_session_name(conversation, name)
        client = Client(
            arguments.url,
            arguments.key,
            retry_s=min(HOOK_TIMEOUT_S, arguments.retry_s),
            log=printer.remark,
            timeout_s=HOOK_TIMEOUT_S,
        )
        session = Session(client, StateFile(state_folder(), client.url, name), name)
        if arguments.event == "SessionStart":
            session.state_file.await_sign_off(HOOK_TIMEOUT_S)
            # No later hook knows that the conversation is a fork.
            notices = fork_notices(session.state_file.read(), hook_input)
            despite_failure = output_for_model(arguments.event, notices)
        ended = on_hook(session, arguments.event, arguments)
        if arguments.event in ("SessionStart", *POST_TOOL_EVENTS):
            report_ended_claims(session.state_file, ended, arguments.event, hook_input)
    except (AgentError, OSError) as error:
        printer.remark("hook_failed", hook=arguments.event, reason=str(error))
        # Tool hooks run too often to show a failure that may pass by itself.
        needs_the_user = isinstance(error, AgentError) and error.code in (DENIED, REFUSED)
        if needs_the_user or arguments.event not in POST_TOOL_EVENTS:
            printer.line(json.dumps({"systemMessage": f"GAIA: {error}", **despite_failure}))
    return DONE


PERFORM: dict[str, Callable[[Session, argparse.Namespace, Printer], int]] = {
    "register": perform_register,
    "claim": perform_claim,
    "complete": perform_complete,
    "fail": perform_fail,
    "heartbeat": perform_heartbeat,
    "status": perform_status,
    "goodbye": perform_goodbye,
}


def main(words: list[str] | None = None) -> int:
    """Run the program and return its exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        # The help has characters that a non-UTF-8 locale, such as LANG=en_US, cannot encode.
        sys.stdout.reconfigure(errors="replace")
    ours, command = split_command(sys.argv[1:] if words is None else words)
    parser = build_parser()
    arguments, unknown = parser.parse_known_args(ours)
    if unknown:
        advice = "; put the command to run after --" if arguments.verb in ("run", "lock") else ""
        parser.error(f"unrecognised arguments: {' '.join(unknown)}{advice}")
    arguments.command = command
    printer = Printer(as_json=arguments.json)
    try:
        return perform(arguments, printer)
    except AgentError as error:
        printer.error(error)
        return error.code
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    sys.exit(main())
