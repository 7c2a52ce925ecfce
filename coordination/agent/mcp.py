"""GAIA's tools for the Model Context Protocol (MCP), served at `/mcp` over streamable HTTP.

Each tool calls this site's HTTP API in-process with the caller's own key. Scopes, limits, validation and
errors are therefore the API's, and there is no second set of rules. The server is stateless, so any web
process can answer any request, both in the sessionless protocol revision (2026-07-28) and in those that start
with `initialize`.

A language model cannot send heartbeats, and minutes may pass between its calls. Its session therefore gets a
long lease, `LEASE_TTL_S`, which is renewed whenever it claims tasks or reports progress.

A client cancels a call either by disconnecting or by sending `notifications/cancelled`. In stateless mode the
SDK cannot match that notification to a call, so this module does: each conversation gets an id, and the
cancellation is broadcast to all web processes.

The tool functions' docstrings are sent to the model as the tool descriptions.
"""

import asyncio
import inspect
import json
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, Any, Literal
from urllib.parse import urlencode
from uuid import UUID
from weakref import WeakKeyDictionary

import anyio
import msgspec
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.server.mcpserver.utilities.func_metadata import ArgModelBase
from mcp.server.streamable_http import MCP_SESSION_ID_HEADER, REQUEST_CANCELLED
from mcp.server.streamable_http_manager import StreamableHTTPSessionManager
from mcp.server.transport_security import TransportSecuritySettings
from mcp_types import PARSE_ERROR, ToolAnnotations
from pydantic import Field

from coordination import push
from coordination.api.refusals import REPEAT_ADVICE
from gaia_site.api.bodies import LIMIT_BYTES, check_values, decode_json
from gaia_site.api.hot import HotRequest, HotResponse
from gaia_site.problems import Problem

LEASE_TTL_S = 900
PROTOCOL_HEADER_PREFIXES = ("content-", "transfer-", "accept", "mcp-")
"""Prefixes of the headers that describe the MCP request itself and are not forwarded to the API.

Idempotency-Key is forwarded, so a claim that is retried after a lost response does not take a second task.
"""

INSTRUCTIONS = """\
GAIA coordinates work among agents, with a shared task queue (add, claim and complete tasks) and locks on files.
To work on tasks, call register_session once with a unique name. Then repeat: call claim_tasks, do the task, and call complete_task (or fail_task).
During a long task, call report_progress every few minutes, and well within the task's claim_expires_in_s. Otherwise your claim expires and the task goes to another agent.
Keep the lease_token and each claim_token: later calls need them to prove that the session or task is still yours.
Before you change something that other agents may also change, such as a file, call acquire_lock. Call release_lock when you are done.
"""

PAUSED_SESSION_ADVICE = (
    "An operator has paused your session. Finish any tasks that you hold, and tell your user. Call claim_tasks again when "
    "they tell you to continue. Until then, do not register a new session, even if this one expires."
)
"""Advice for a paused session. A model learns of a resume only by claiming, and a new lease would end the pause."""

FAILED_SESSION_ADVICE = (
    "Your session gets no more tasks: too many in a row failed or timed out, or an operator stopped it. Waiting will not "
    "help. Tell your user. Only when they tell you to continue, call leave, and then register_session without a lease_token."
)
"""Advice for a failed session.

The model must ask its user before it registers again, because failing the session is what keeps a broken
agent from draining the queue.
"""
NEW_LEASE_ADVICE = (
    "Your earlier session had ended, so this is a new one, with a new lease_token. You no longer hold the tasks and "
    "locks of the earlier one. Stop working on those tasks, and call acquire_lock again for any lock that you need."
)
"""Advice for an extension that came too late. It succeeds, whereas other calls with the old token fail."""

MISSING_DATA_ADVICE = "If a task's task_data is null, the server could not read it just now. Do not start that task until get_task returns its data."

SessionName = Annotated[
    str,
    Field(
        max_length=255,
        description="The name of your session, unique among all agents, such as alice/refactoring.",
    ),
]
LeaseToken = Annotated[
    int,
    Field(
        description="The token returned by register_session. The error lease-expired means that you have lost your session and its tasks: register again."
    ),
]
TaskId = Annotated[UUID, Field(description="The id of the task.")]
ClaimToken = Annotated[
    int,
    Field(
        description="The token returned with the task by claim_tasks. The error stale-token means that the task is no longer yours: stop working on it."
    ),
]
Owner = Annotated[str, Field(description="The owner of the lock: your session_name.")]
Wait = Annotated[
    float, Field(ge=0, le=30, description="How many seconds to wait if the request cannot be met at once.")
]
Answer = dict[str, Any]

READS = ToolAnnotations(read_only_hint=True, open_world_hint=False)
WORKS = ToolAnnotations(destructive_hint=False, open_world_hint=False)
"""Hints for tools that change only the caller's own session, claims and locks.

Both hints default to true if omitted.
"""
DELEGATES = ToolAnnotations(destructive_hint=False, open_world_hint=True)
"""Hints for `add_task`. It is open-world: other agents carry out the task, with their own rights."""

TASK_FIELDS = (
    *("id", "idempotency_key", "task_type", "status", "priority", "claimed_by"),
    *("progress", "progress_note", "created_at"),
)
SESSION_FIELDS = (
    *("session_name", "provider", "status", "health_status", "capabilities"),
    *("current_task_count", "last_heartbeat"),
)
"""The fields that lists show. Task data is left out, because it could overflow a model's context."""

_caller: ContextVar[HotRequest] = ContextVar("mcp_caller")


class Params(msgspec.Struct, frozen=True, rename="camel"):
    """The parameters of `notifications/cancelled`: the id of the call to cancel."""

    request_id: int | str | None = None


class Message(msgspec.Struct):
    """The fields of a JSON-RPC message that are needed before the SDK parses it."""

    method: str = ""
    id: int | str | None = None
    params: Params = Params()


_message = msgspec.json.Decoder(Message)


async def answer(request: HotRequest) -> HotResponse:
    """Handle one MCP request. Raises the problem payload-too-large."""
    check_values(request.body)
    _caller.set(request)
    running = await _running_in_this_loop()
    message = _message_of(request.body)
    conversation = request.headers.get(MCP_SESSION_ID_HEADER) or secrets.token_urlsafe()
    if message.method == "notifications/cancelled":
        await push.publish_cancellation(_call_name(request, conversation, message.params.request_id))
    call = _call_name(request, conversation, message.id)
    with anyio.CancelScope() as scope:
        running.calls[scope] = call
        try:
            status, headers, body = await _exchange(
                running.manager.handle_request, "POST", request.path, request.headers, request.body
            )
        finally:
            del running.calls[scope]
    if scope.cancelled_caught:
        error = {"code": REQUEST_CANCELLED, "message": "The request was cancelled by the client."}
        return HotResponse(200, {"jsonrpc": "2.0", "id": message.id, "error": error})
    if status == 400 and headers.get("content-type") == "application/json":
        body = _with_parse_error_detail(body, request.body)
    response_headers = {name.title(): value for name, value in headers.items() if name != "content-length"}
    if message.method == "initialize":
        response_headers[MCP_SESSION_ID_HEADER.title()] = conversation
    return HotResponse(status, body, response_headers)


def _message_of(body: bytes) -> Message:
    """Decode `body`, or return an empty message if it is invalid, leaving the SDK to report the error."""
    try:
        return _message.decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return Message()


def _with_parse_error_detail(refusal: bytes, request_body: bytes) -> bytes:
    """Replace the SDK's bare "Parse error" in `refusal` with what is wrong with the request body `request_body`.

    Without the reason, such as a string cut in the middle of an emoji, a model would send the same text
    again.
    """
    response = json.loads(refusal)
    if response["error"]["code"] == PARSE_ERROR:
        try:
            decode_json(request_body)
        except Problem as problem:
            response["error"]["message"] = problem.detail
    return json.dumps(response).encode()


def _call_name(request: HotRequest, conversation: str, request_id: int | str | None) -> str:
    """Return a site-wide name for a call: request ids are per client, and clients may share a key."""
    return f"{request.principal.subject} {conversation} {request_id!r}"


# ---------------------------------------------------------------- tools


async def register_session(
    session_name: SessionName,
    provider: Literal["claude", "codex", "gemini", "openai", "ollama"],
    capabilities: Annotated[
        list[str],
        Field(
            description="Your capabilities, such as python. You get a task only if you have all that it requires."
        ),
    ] = [],  # noqa: B006  never changed
    lease_token: Annotated[
        int | None,
        Field(
            description="Omit this for a new session. To extend your existing session by 15 minutes, pass its token, and pass its capabilities again. If you have lost the token, register under a different name."
        ),
    ] = None,
) -> Answer:
    """Start a session, which you need in order to claim tasks, and get its lease_token.

    The session expires 15 minutes after your last call to register_session, claim_tasks or report_progress.
    Its tasks then return to the queue, or fail if they have no retries left, and its locks are released.
    """
    body = {
        "session_name": session_name,
        "provider": provider,
        "tier": "worker",
        "capabilities": capabilities,
    }
    granted = await _call("POST", "sessions", body | {"lease_ttl_s": LEASE_TTL_S, "lease_token": lease_token})
    is_too_late = lease_token not in (None, granted["lease_token"])
    return granted | ({"advice": NEW_LEASE_ADVICE} if is_too_late else {})


async def claim_tasks(
    session_name: SessionName,
    lease_token: LeaseToken,
    max: Annotated[  # noqa: A002  the API's name
        int,
        Field(
            ge=1,
            le=100,
            description="How many tasks to claim. Claim only as many as you will work on at once; a session holds at most 5. Each needs its own report_progress calls, and a claim that expires counts as a failure of your session.",
        ),
    ] = 1,
    wait_s: Wait = 0,
    task_types: Annotated[
        list[str], Field(description="Claim only tasks of these types. Empty means any type.")
    ] = [],  # noqa: B006
) -> Answer:
    """Claim the next tasks in the queue. No other agent gets a task while your claim on it lasts.

    Follow any `directives` in the result: pause (finish your tasks; claim_tasks gives you no more until you
    are resumed), drain (finish your tasks and claim no more) or cancel_task (stop working on that task).
    """
    lease = {"lease_token": lease_token}
    heartbeat = await _call("POST", f"sessions/{session_name}/heartbeat", lease, is_repeatable=True)
    body = {"session_name": session_name, "max": max, "wait_s": wait_s, "task_types": task_types}
    try:
        claimed = await _call("POST", "tasks/claim", body | lease)
    except ToolError as refusal:
        if not heartbeat["directives"]:
            raise
        # Some directives are delivered only once, and the heartbeat above has consumed them.
        raise ToolError(
            f"{refusal}\nFollow these directives: {json.dumps(heartbeat['directives'])}"
        ) from refusal
    # An expired claim puts its task at the front of the queue, so this call may have claimed it again. Drop
    # the `cancel_task` for the old claim, or the model would be told both to take the task and to drop it.
    taken = {task["id"] for task in claimed["tasks"]}
    directives = [
        directive
        for directive in heartbeat["directives"]
        if directive["kind"] != "cancel_task" or directive["task_id"] not in taken
    ]
    advice = {"paused": PAUSED_SESSION_ADVICE, "failed": FAILED_SESSION_ADVICE}.get(claimed.get("reason", ""))
    if any(task["task_data"] is None for task in claimed["tasks"]):
        advice = MISSING_DATA_ADVICE
    return claimed | {"directives": directives} | ({"advice": advice} if advice else {})


async def report_progress(
    session_name: SessionName,
    lease_token: LeaseToken,
    task_id: TaskId,
    claim_token: ClaimToken,
    percent: Annotated[float, Field(ge=0, le=100)],
    note: Annotated[str, Field(max_length=255)] = "",
) -> Answer:
    """Report progress on a task, which renews your claim and your session. Call this every few minutes.

    A claim can be shorter than that, so always call well within the task's claim_expires_in_s.

    Follow any `directives` in the result: pause (finish your tasks; claim_tasks gives you no more until you
    are resumed), drain (finish your tasks and claim no more) or cancel_task (stop working on that task).
    """
    progress = {"task_id": str(task_id), "claim_token": claim_token, "percent": percent, "note": note}
    body = {"lease_token": lease_token, "progress": [progress]}
    heartbeat = await _call("POST", f"sessions/{session_name}/heartbeat", body, is_repeatable=True)
    # If an earlier claim on this task expired while `claim_tasks` was waiting, its `cancel_task` arrives only
    # now, and would make the model drop a task that it holds.
    directives = [
        directive
        for directive in heartbeat["directives"]
        if directive.get("task_id") != str(task_id) or directive["claim_token"] >= claim_token
    ]
    return heartbeat | {"directives": directives}


async def complete_task(
    task_id: TaskId,
    claim_token: ClaimToken,
    result: Annotated[Any, Field(description="The task's result: any JSON value of at most 1 MiB.")] = None,
) -> Answer:
    """Report a task that you claimed as completed, with its result."""
    return await _call("POST", f"tasks/{task_id}/complete", {"claim_token": claim_token, "result": result})


async def fail_task(
    task_id: TaskId,
    claim_token: ClaimToken,
    error_message: str,
    retryable: Annotated[bool, Field(description="Whether another attempt could succeed.")] = True,  # noqa: FBT002
) -> Answer:
    """Report a task that you claimed as failed. It is retried if it is retryable and has retries left.

    After three failures in a row your session fails: you lose your other tasks and your locks at once.
    """
    body = {"claim_token": claim_token, "error_message": error_message, "retryable": retryable}
    return await _call("POST", f"tasks/{task_id}/fail", body)


async def leave(session_name: SessionName, lease_token: LeaseToken) -> Answer:
    """End your session. Your unfinished tasks are handed back at once, and your locks are released."""
    return await _call("DELETE", f"sessions/{session_name}", {"lease_token": lease_token})


async def add_task(
    *,
    idempotency_key: Annotated[
        str,
        Field(
            description="A unique name for the task. Repeating a key does not add a second task, so use a new key to run a failed task again."
        ),
    ],
    task_type: str,
    task_data: Annotated[
        dict[str, Any], Field(description="Everything that the agent who claims the task needs to know.")
    ],
    priority: int = 0,
    depends_on: Annotated[
        list[str],
        Field(description="The ids of tasks that must be completed before this one can be claimed."),
    ] = [],  # noqa: B006
    required_capabilities: Annotated[
        list[str],
        Field(
            description="Only an agent with all of these capabilities can claim the task. find_sessions lists each agent's capabilities."
        ),
    ] = [],  # noqa: B006
    target_session: Annotated[
        str | None, Field(description="The session_name of the only agent that may claim the task.")
    ] = None,
    lesson_id: Annotated[
        str | None,
        Field(
            description="The id of the lesson (a group of related tasks) to add the task to, such as the lesson_id of a task that you claimed."
        ),
    ] = None,
) -> Answer:
    """Add a task to the queue. Any agent may claim it, unless you require capabilities or name a session."""
    body = {"idempotency_key": idempotency_key, "task_type": task_type, "task_data": task_data}
    order = {"priority": priority, "depends_on": depends_on, "lesson_id": lesson_id}
    eligibility = {"required_capabilities": required_capabilities, "target_session": target_session}
    added = await _call("POST", "tasks", body | order | eligibility)
    return _select_fields(added, TASK_FIELDS)


async def find_tasks(
    status: Literal["pending", "assigned", "in_progress", "completed", "failed", "cancelled"] | None = None,
    task_type: str | None = None,
    claimed_by: Annotated[
        str | None,
        Field(description="List only tasks that this session_name holds now. Finished tasks never match."),
    ] = None,
    limit: Annotated[int, Field(ge=1, le=100)] = 20,
) -> Answer:
    """List tasks, newest first, without their data and results. Use get_task for those."""
    query = {"status": status, "task_type": task_type, "claimed_by": claimed_by, "limit": limit}
    return _brief_page(await _call("GET", "tasks", query=query | {"brief": "true"}), TASK_FIELDS)


async def get_task(task_id: TaskId) -> Answer:
    """Get one task with its data, its result and all of its attempts."""
    return await _call("GET", f"tasks/{task_id}")


async def find_sessions(limit: Annotated[int, Field(ge=1, le=100)] = 20) -> Answer:
    """List agents' sessions, most recently updated first, with status, health, capabilities and task count."""
    query = {"limit": limit, "ordering": "-updated_at"}
    return _brief_page(await _call("GET", "sessions", query=query), SESSION_FIELDS)


async def acquire_lock(
    lock_key: Annotated[
        str,
        Field(
            description="The name of the thing to lock, which all agents must spell the same way. For a file, use the repository's name and the path within it, such as repo/src/main.py."
        ),
    ],
    owner_id: Owner,
    ttl_s: Annotated[
        float,
        Field(
            allow_inf_nan=False,
            description="The lock expires after this many seconds, or when your session ends or fails, even if that is before expires_at. To keep it longer, call acquire_lock again before then. That does not extend your session, so also call report_progress, or register_session with your lease_token and the same capabilities as before.",
        ),
    ] = 600,
    wait_s: Wait = 0,
) -> Answer:
    """Acquire an exclusive lock and get its fencing_token. If another agent holds it, the error names the owner."""
    body = {"owner_id": owner_id, "ttl_s": ttl_s, "wait_s": wait_s}
    return await _call("POST", f"locks/{lock_key}/acquire", body, is_repeatable=True)


async def release_lock(
    lock_key: str,
    owner_id: Owner,
    fencing_token: Annotated[int, Field(description="The token returned by acquire_lock.")],
) -> Answer:
    """Release a lock that you hold, so that other agents can acquire it."""
    body = {"owner_id": owner_id, "fencing_token": fencing_token}
    return await _call("POST", f"locks/{lock_key}/release", body, is_repeatable=True)


_Tool = Callable[..., Awaitable[dict[str, Any]]]

WORKING: tuple[_Tool, ...] = (
    *(register_session, claim_tasks, report_progress, complete_task, fail_task, leave),
    *(acquire_lock, release_lock),
)
READING: tuple[_Tool, ...] = (find_tasks, get_task, find_sessions)


def _brief_page(page: Answer, fields: tuple[str, ...]) -> Answer:
    return {
        "results": [_select_fields(row, fields) for row in page["results"]],
        "has_more": page["next"] is not None,
    }


def _select_fields(row: Answer, fields: tuple[str, ...]) -> Answer:
    return {name: row[name] for name in fields}


# ---------------------------------------------------------------- the way to the API


async def _call(
    method: str,
    path: str,
    body: Mapping[str, Any] | None = None,
    *,
    query: Mapping[str, Any] | None = None,
    is_repeatable: bool = False,
) -> Answer:
    """Call the API as the current caller and return its response. Raises ToolError on an error.

    If the database is down, a repeatable call is sent again without its Idempotency-Key: keys are stored
    there, and an outage must not cost anyone a session, a claim or a lock.
    """
    request = _caller.get()
    headers = {
        name: value
        for name, value in request.headers.items()
        if not name.startswith(PROTOCOL_HEADER_PREFIXES)
    }
    data = b"" if body is None else json.dumps(body).encode()
    given = urlencode({name: value for name, value in (query or {}).items() if value is not None})

    async def send() -> tuple[int, Answer]:
        status, _, raw = await _exchange(request.site, method, f"/api/v1/{path}", headers, data, given)
        return status, json.loads(raw) if raw else {}

    status, response = await send()
    if is_repeatable and response.get("missing") == ["database"] and headers.pop("idempotency-key", None):
        status, response = await send()
    if status >= 300:
        raise ToolError(_reason(response) if response else f"HTTP {status}")
    return response


def _reason(problem: Mapping[str, Any]) -> str:
    """Summarise an API problem in one line that a model can act on."""
    field_errors = "; ".join(
        f"{'.'.join(map(str, error['loc'][1:]))}: {error['msg']}".removeprefix(": ")
        for error in problem.get("errors", ())
    )
    detail = problem["detail"].replace(REPEAT_ADVICE, "Call the tool again.")  # a model cannot set headers
    return f"{problem['type']}: {field_errors or detail}"


async def _exchange(
    application: Any, method: str, path: str, headers: Mapping[str, str], body: bytes, query: str = ""
) -> tuple[int, dict[str, str], bytes]:
    """Call an ASGI application in-process, and return the response's status, headers and body."""
    sent = {"content-type": "application/json"} | dict(headers) | {"content-length": str(len(body))}
    scope = {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": method,
        "scheme": "http",
        "path": path,
        "raw_path": path.encode(),
        "root_path": "",
        "query_string": query.encode(),
        "headers": [(name.encode("latin-1"), value.encode("latin-1")) for name, value in sent.items()],
    }
    is_body_sent = False
    status, response_headers = 500, {}
    parts: list[bytes] = []

    async def receive() -> dict[str, Any]:
        nonlocal is_body_sent
        if is_body_sent:
            await asyncio.Future()  # never disconnects; if the real client does, this call is cancelled
        is_body_sent = True
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(message: dict[str, Any]) -> None:
        nonlocal status, response_headers
        if message["type"] == "http.response.start":
            status = message["status"]
            response_headers = {
                name.decode("latin-1"): value.decode("latin-1") for name, value in message["headers"]
            }
        else:
            parts.append(message.get("body", b""))

    await application(scope, receive, send)
    return status, response_headers, b"".join(parts)


# ---------------------------------------------------------------- the SDK


Calls = dict[anyio.CancelScope, str]
"""The name of each call in progress. A retry has the same name as an attempt that may still be running."""


@dataclass(frozen=True, slots=True)
class _Running:
    """The MCP state of one event loop: the SDK's manager, its task, and the calls in progress."""

    manager: StreamableHTTPSessionManager
    is_ready: asyncio.Event
    calls: Calls
    task: asyncio.Task[None]


_running: WeakKeyDictionary[asyncio.AbstractEventLoop, _Running] = WeakKeyDictionary()


async def _running_in_this_loop() -> _Running:
    """Return the MCP state of the running event loop, starting it on first use."""
    loop = asyncio.get_running_loop()
    if loop not in _running:
        manager, is_ready, calls = _new_manager(), asyncio.Event(), Calls()
        task = loop.create_task(_run(manager, is_ready, calls))
        _running[loop] = _Running(manager, is_ready, calls, task)
    await _running[loop].is_ready.wait()
    return _running[loop]


async def _run(manager: StreamableHTTPSessionManager, is_ready: asyncio.Event, calls: Calls) -> None:
    """Run the SDK's manager for the life of the event loop, and apply clients' cancellations."""
    async with manager.run():
        is_ready.set()
        async for call in push.cancellations():
            for scope, name in calls.items():
                if name == call:
                    scope.cancel()


class _Server(MCPServer):
    """An MCP server that ignores null arguments, and the argument `wait_for_previous`.

    With strict function calling, a model must send every argument, and sends null for those that it omits.
    Gemini CLI adds `wait_for_previous` to every tool that it shows its model, acts on it itself, and still sends
    it on.
    """

    async def call_tool(self, name: str, arguments: dict[str, Any], context: Any = None) -> Any:
        ours = {
            key: value for key, value in arguments.items() if value is not None and key != "wait_for_previous"
        }
        return await super().call_tool(name, ours, context)


def _new_manager() -> StreamableHTTPSessionManager:
    # Reject unknown arguments, as the API does. The SDK would drop them without telling the model.
    ArgModelBase.model_config["extra"] = "forbid"
    server = _Server("gaia", instructions=INSTRUCTIONS, subscriptions=False)
    for tool in WORKING:
        server.add_tool(tool, description=inspect.getdoc(tool), annotations=WORKS)
    server.add_tool(add_task, description=inspect.getdoc(add_task), annotations=DELEGATES)
    for tool in READING:
        server.add_tool(tool, description=inspect.getdoc(tool), annotations=READS)
    server.streamable_http_app(
        json_response=True,
        stateless_http=True,
        max_request_body_size=LIMIT_BYTES,
        # The host, origin and key were checked before the request got here.
        transport_security=TransportSecuritySettings(enable_dns_rebinding_protection=False),
    )
    return server.session_manager
