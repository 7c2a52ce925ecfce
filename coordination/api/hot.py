"""The fast path for the requests that agents send most often.

These async handlers run in front of Django. They accept the same bodies and return the same responses as the
views at the same URLs, but concurrent calls are batched into few requests to the node.

Bodies that can be large are decoded directly into msgspec structs. The others are validated by the view's own
serializer, and are passed on to the view if they turn out to be large. Every optional field of a struct also takes
null, which means the same as omitting it.
"""

import asyncio
import functools
import importlib
from collections.abc import Callable
from typing import Annotated, Any
from uuid import UUID

import msgspec
from msgspec import Meta, Struct

from coordination import access, selectors, services
from coordination.api import claims, heartbeats, locks, sessions, tasks
from coordination.api.endpoint import AGENTS
from coordination.api.fields import is_too_long
from coordination.api.refusals import INDEX_HEADER, item, problem_of
from coordination.errors import CoordinationError, NotFound
from coordination.machine.kinds import SessionStatus
from coordination.services.results import RESULT_BYTES_MAX
from gaia_site.api import cors
from gaia_site.api.bodies import any_json, check_batch, decoder_of
from gaia_site.api.endpoint import shared_serializer
from gaia_site.api.hot import Handler, HotRequest, HotResponse, Route
from gaia_site.api.typed import decode
from gaia_site.database.background import in_database
from gaia_site.problems import FieldError, Problem, invalid, validation

Name = Annotated[str, Meta(min_length=1, max_length=255, pattern=r"\A[A-Za-z0-9._:/-]+\Z")]
TaskType = Annotated[str, Meta(min_length=1, max_length=100)]
Token = Annotated[int, Meta(ge=1, le=2**63 - 1)]
Status = Annotated[str, Meta(pattern=rf"\A(?:{'|'.join(SessionStatus)})\Z")]


class Claim(Struct, forbid_unknown_fields=True):
    """The body of a claim request."""

    session_name: Name
    lease_token: Token
    max: Annotated[int, Meta(ge=1, le=100)] | None = None
    wait_s: Annotated[float, Meta(ge=0, le=30)] | None = None
    task_types: Annotated[list[TaskType], Meta(max_length=100)] | None = None
    request_id: Annotated[str, Meta(min_length=1, max_length=claims.REQUEST_ID_MAX)] | None = None


class Complete(Struct, forbid_unknown_fields=True):
    """The body of a completion: the claim token and the result."""

    claim_token: Token
    result: Any = None


class Completion(Struct, forbid_unknown_fields=True):
    """One completion in a batch."""

    id: UUID
    claim_token: Token
    result: Any = None


class Completions(Struct, forbid_unknown_fields=True):
    """A batch of completions, left undecoded so that each is validated separately."""

    completions: list[msgspec.Raw]


class Progress(Struct, forbid_unknown_fields=True):
    """Progress of one claimed task."""

    task_id: UUID
    claim_token: Token
    percent: Annotated[float, Meta(ge=0, le=100)] | None = None
    note: Annotated[str, Meta(max_length=255)] | None = None


class Heartbeat(Struct, forbid_unknown_fields=True):
    """The body of a heartbeat."""

    lease_token: Token
    load: Annotated[float, Meta(ge=0, le=1000)] | None = None
    status: Status | None = None
    progress: Annotated[list[Progress], Meta(max_length=1000)] | None = None


class NamedHeartbeat(Heartbeat, forbid_unknown_fields=True, kw_only=True):
    """One heartbeat in a batch."""

    session_name: Name


class Heartbeats(Struct, forbid_unknown_fields=True):
    """A batch of heartbeats, left undecoded so that each is validated separately."""

    heartbeats: list[msgspec.Raw]


class Acquire(Struct, forbid_unknown_fields=True):
    """The body of a request for a lock."""

    owner_id: Annotated[str, Meta(min_length=1, max_length=255)]
    ttl_s: Annotated[float, Meta(ge=0.001, le=locks.TTL_MAX_S)]
    wait_s: Annotated[float, Meta(ge=0, le=locks.WAIT_MAX_S)] | None = None
    metadata: dict[str, Any] | None = None


class _WaitField(Struct):
    wait_s: Annotated[float, Meta(ge=0, le=max(claims.CLAIM_WAIT_MAX_S, locks.WAIT_MAX_S))] = 0.0


class _ToolArguments(Struct):
    wait_s: Any = 0  # the MCP SDK also accepts "5" for 5


class _ToolCall(Struct):
    name: str
    arguments: _ToolArguments


class _Exchange(Struct):
    params: _ToolCall


_exchange = decoder_of(_Exchange)
_wait_field = decoder_of(_WaitField)
_acquire = decoder_of(Acquire)
_claim = decoder_of(Claim)
_complete = decoder_of(Complete)
_completion = decoder_of(Completion)
_completions = decoder_of(Completions)
_heartbeat = decoder_of(Heartbeat)
_named_heartbeat = decoder_of(NamedHeartbeat)
_heartbeats = decoder_of(Heartbeats)


def _translate_errors(handler: Handler) -> Handler:
    """Wrap `handler` to reject query parameters and convert coordination errors to problems."""

    @functools.wraps(handler)
    async def translated(request: HotRequest) -> HotResponse:
        request.only()
        try:
            return await handler(request)
        except CoordinationError as error:
            raise problem_of(error) from error

    return translated


async def _answer(body: Any, revision: int, status: int = 200) -> HotResponse:
    """Return a response with `revision` in `X-Raft-Index`, or the watermark if `revision` is 0."""
    index = revision or await in_database(selectors.projected_revision)
    return HotResponse(status, body, {INDEX_HEADER: str(index)})


@_translate_errors
async def register(request: HotRequest) -> HotResponse:
    """Handle `POST sessions`."""
    body = request.validated(sessions.NewSessionSerializer)
    if body.get("lesson_id") and not await selectors.is_lesson(body["lesson_id"]):
        raise sessions.no_such_lesson(("body", "lesson_id"))
    grant = await services.register_session_async(
        sessions.new_session(body, request.principal), by=_caller(request)
    )
    return await _answer(sessions.granted(body, grant), grant.revision, 201)


@_translate_errors
async def enqueue(request: HotRequest) -> HotResponse:
    """Handle `POST tasks`."""
    body = request.validated(tasks.NewTaskSerializer)
    try:
        done = await services.enqueue_async(tasks.new_task(body), by=_caller(request))
    except NotFound as error:
        raise tasks.missing(error, ("body",)) from error
    data = shared_serializer(tasks.TaskSerializer).to_representation(done.task)
    return await _answer(data, done.revision, 201 if done.is_new else 200)


@_translate_errors
async def claim(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/claim`."""
    body = _decoded(request, _claim)
    claimed = await services.claim_async(
        body.session_name,
        body.lease_token,
        max_tasks=body.max or 1,
        task_types=tuple(body.task_types or ()),
        wait_s=body.wait_s or 0.0,
        request_id=body.request_id or "",
        by=_caller(request),
    )
    return await _answer(claims.claim_answer(claimed), claimed.revision)


@_translate_errors
async def start(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/{id}/start`."""
    task_id, body = _task_id(request), request.validated(claims.TokenSerializer)
    done = await services.start.from_loop(task_id, **body, by=_caller(request))
    return await _answer(tasks.task_change(done), done.revision)


@_translate_errors
async def renew(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/{id}/renew`."""
    task_id, body = _task_id(request), request.validated(claims.RenewTaskSerializer)
    progress = body.get("progress") or {}
    done = await services.renew.from_loop(task_id, body["claim_token"], **progress, by=_caller(request))
    return await _answer(tasks.task_change(done), done.revision)


@_translate_errors
async def fail(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/{id}/fail`."""
    task_id, body = _task_id(request), request.validated(claims.FailSerializer)
    done = await services.fail.from_loop(task_id, **body, by=_caller(request))
    return await _answer(tasks.task_change(done), done.revision)


@_translate_errors
async def complete(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/{id}/complete`."""
    task_id, body = _task_id(request), _decoded(request, _complete)
    done = await services.complete_async(task_id, body.claim_token, body.result, by=_caller(request))
    return await _answer(tasks.task_change(done), done.revision)


@_translate_errors
async def complete_many(request: HotRequest) -> HotResponse:
    """Handle `POST tasks/complete`."""
    parts = _decoded(request, _completions).completions
    valid, problems = _decode_batch(parts, _completion_of, ("body", "completions"))
    completions = [
        services.Completion(completion.id, completion.claim_token, completion.result)
        for completion in valid.values()
    ]
    by = access.caller_of(request.principal)
    answers = await services.complete_many_async(completions, by=by) if completions else []
    lines = dict(zip(valid, claims.completion_lines(completions, answers), strict=True))
    lines |= {index: item(problem) for index, problem in problems.items()}
    return await _answer([lines[index] for index in sorted(lines)], tasks.highest_revision(answers))


@_translate_errors
async def heartbeat(request: HotRequest) -> HotResponse:
    """Handle `POST sessions/{name}/heartbeat`."""
    body = _decoded(request, _heartbeat)
    beat = _service_heartbeat(request.path_values["name"], body)
    (done,) = await services.record_heartbeats_async([beat], by=access.caller_of(request.principal))
    if isinstance(done, CoordinationError):
        raise done
    return await _answer(heartbeats.heartbeat_answer(done), done.revision)


@_translate_errors
async def heartbeat_many(request: HotRequest) -> HotResponse:
    """Handle `POST heartbeats`."""
    parts = _decoded(request, _heartbeats).heartbeats
    valid, problems = _decode_batch(
        parts, lambda part: decode(part, _named_heartbeat), ("body", "heartbeats")
    )
    beats = [_service_heartbeat(one.session_name, one) for one in valid.values()]
    by = access.caller_of(request.principal)
    done = await services.record_heartbeats_async(beats, by=by) if beats else []
    answer = heartbeats.heartbeats_answer(beats, done)
    answer["rejected"] += [
        {"session_name": _name_in(parts[index]), "type": problem.slug, "detail": problem.detail}
        for index, problem in problems.items()
    ]
    return await _answer(answer, max((one.revision for one in done), default=0))


@_translate_errors
async def acquire(request: HotRequest) -> HotResponse:
    """Handle `POST locks/{key}/acquire`.

    This is a hot route because it may wait, and must leave the lock's queue if its client disconnects.
    """
    key, body = _lock_key(request), _decoded(request, _acquire)
    held = await services.acquire_lock_async(
        key,
        body.owner_id,
        ttl_s=body.ttl_s,
        wait_s=body.wait_s or 0.0,
        metadata=body.metadata,
        by=_caller(request),
    )
    return await _answer(locks.shown(held), held.revision)


@_translate_errors
async def renew_lock(request: HotRequest) -> HotResponse:
    """Handle `POST locks/{key}/renew`."""
    key, body = _lock_key(request), request.validated(locks.RenewLockSerializer)
    held = await services.renew_lock.from_loop(
        key, body["owner_id"], body["fencing_token"], ttl_s=body.get("ttl_s") or 0.0, by=_caller(request)
    )
    return await _answer(locks.shown(held), held.revision)


@_translate_errors
async def release(request: HotRequest) -> HotResponse:
    """Handle `POST locks/{key}/release`."""
    key, body = _lock_key(request), request.validated(locks.HolderSerializer)
    revision = await services.release_lock.from_loop(key, **body, by=_caller(request))
    return await _answer({"lock_key": key, "released": True}, revision)


async def mcp(request: HotRequest) -> HotResponse:
    """Handle `POST /mcp`, which exposes the API as Model Context Protocol tools."""
    cors.check(request.principal, request.headers.get("origin"))
    # Import on first use, because loading the MCP SDK takes a second and 64 MiB.
    tools = await asyncio.to_thread(importlib.import_module, "coordination.agent.mcp")
    answer: HotResponse = await tools.answer(request)
    return answer


def routes() -> tuple[Route, ...]:
    """Return the routes that are served in front of Django."""
    base = "/api/v1"
    return (
        Route(
            "POST",
            "/mcp",
            mcp,
            AGENTS,
            yields_to_django=False,
            keeps_answers=False,
            waits=lambda body: bool(_tool_call(body).arguments.wait_s),
            grants=lambda body: _tool_call(body).name == "claim_tasks",
        ),
        Route("POST", f"{base}/tasks/claim", claim, AGENTS, waits=_asks_to_wait, grants=lambda _: True),
        Route("POST", f"{base}/tasks/complete", complete_many, AGENTS),
        Route("POST", f"{base}/heartbeats", heartbeat_many, AGENTS),
        Route("POST", f"{base}/tasks/{{id}}/complete", complete, AGENTS),
        Route("POST", f"{base}/sessions/{{name}}/heartbeat", heartbeat, AGENTS),
        Route("POST", f"{base}/locks/{{key}}/acquire", acquire, AGENTS, waits=_asks_to_wait),
        Route("POST", f"{base}/locks/{{key}}/renew", renew_lock, AGENTS, only_short=True),
        Route("POST", f"{base}/locks/{{key}}/release", release, AGENTS, only_short=True),
        Route("POST", f"{base}/tasks/{{id}}/start", start, AGENTS, only_short=True),
        Route("POST", f"{base}/tasks/{{id}}/renew", renew, AGENTS, only_short=True),
        Route("POST", f"{base}/tasks/{{id}}/fail", fail, AGENTS, only_short=True),
        Route("POST", f"{base}/sessions", register, AGENTS, only_short=True),
        Route("POST", f"{base}/tasks", enqueue, AGENTS, only_short=True),
    )


def _asks_to_wait(body: bytes) -> bool:
    try:
        return _wait_field.decode(body).wait_s > 0
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return False  # the handler reports the error


def _tool_call(body: bytes) -> _ToolCall:
    try:
        call: _ToolCall = _exchange.decode(body).params
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return _ToolCall("", _ToolArguments())  # not a tool call, or an error that the SDK reports
    return call


def _decoded(request: HotRequest, decoder: msgspec.json.Decoder) -> Any:
    if request.content_type not in ("", "application/json"):
        raise Problem("unsupported-media-type", f"Send application/json, not {request.content_type[:100]}.")
    return decode(request.body, decoder)


def _completion_of(part: bytes) -> Completion:
    """Decode one completion of a batch.

    The result's size is checked here, because the service would reject the whole batch for it.
    """
    completion: Completion = decode(part, _completion)
    if is_too_long(completion.result, RESULT_BYTES_MAX):
        raise invalid(("body", "result"), f"Must be at most {RESULT_BYTES_MAX} bytes as JSON.")
    return completion


def _decode_batch(
    parts: list[msgspec.Raw], read: Callable[[bytes], Any], loc: tuple[str, ...]
) -> tuple[dict[int, Any], dict[int, Problem]]:
    """Decode each item of a batch with `read`. Return the valid items and the problems, by position."""
    check_batch(parts)
    valid: dict[int, Any] = {}
    problems: dict[int, Problem] = {}
    for index, part in enumerate(parts):
        try:
            valid[index] = read(bytes(part))
        except Problem as problem:
            errors = [FieldError((*loc, index, *error.loc[1:]), error.msg) for error in problem.errors]
            problems[index] = validation(errors)
    return valid, problems


def _service_heartbeat(name: str, body: Heartbeat) -> services.Heartbeat:
    return services.Heartbeat(
        session_name=name,
        lease_token=body.lease_token,
        load=body.load,
        status=body.status,
        progress=tuple(
            services.Progress(
                step.task_id,
                step.claim_token,
                None if step.percent is None else int(step.percent),
                step.note or "",
            )
            for step in body.progress or ()
        ),
    )


def _caller(request: HotRequest) -> access.Caller:
    return access.caller_of(request.principal, request.command_id)


def _lock_key(request: HotRequest) -> str:
    key = request.path_values["key"]
    locks.check_key(key)
    return key


def _task_id(request: HotRequest) -> UUID:
    return UUID(request.path_values["id"])


def _name_in(part: msgspec.Raw) -> str | None:
    """Return the session name in an invalid heartbeat, if any, so that the client can identify it."""
    try:
        decoded = any_json(bytes(part))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None
    name = decoded.get("session_name") if isinstance(decoded, dict) else None
    return name if isinstance(name, str) else None
