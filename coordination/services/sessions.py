"""Services for sessions. A session holds a lease on its name and renews it with heartbeats."""

import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from operator import attrgetter
from typing import Any

from coordination.access import Caller
from coordination.errors import InvalidError, NotFound, RejectedError
from coordination.log.protocol import sub_id
from coordination.machine import commands
from coordination.machine.commands import TimeWindow
from coordination.machine.kinds import DirectiveKind, Health, Provider, SessionStatus, Tier
from coordination.machine.outcomes import (
    Directive,
    HeartbeatAnswer,
    ReleaseAnswer,
    SessionAnswer,
)
from coordination.models import ClaudeSession, new_id
from coordination.services.submitting import (
    Outcome,
    accepted,
    as_json_text,
    id_or_fresh,
    in_ms,
    read_each,
    submit,
    submit_async,
    submit_one,
    verb,
)
from gaia_site.api.bodies import stored_bytes
from gaia_site.database.background import Batcher
from gaia_site.database.plans import without_prepared_statements
from gaia_site.database.statements import Statement

METADATA_BYTES_MAX = 16 * 1024


@dataclass(frozen=True, slots=True)
class NewSession:
    """A session to register.

    `lease_token` resumes a live lease. `lease_ttl_s` is how long the lease lasts without a heartbeat, or None
    for the server's setting.
    """

    session_name: str
    tier: str = "worker"
    provider: str = "claude"
    max_concurrent_tasks: int = 5
    lesson_id: uuid.UUID | None = None
    time_windows: tuple[TimeWindow, ...] = ()
    capabilities: tuple[str, ...] = ()
    metadata: Mapping[str, Any] = field(default_factory=dict)
    accepts_push: bool = False
    user_id: int | None = None
    lease_token: int = 0
    lease_ttl_s: float | None = None


@dataclass(frozen=True, slots=True)
class SessionGrant:
    """A granted lease. `how` is new, resumed, takeover, updated or unchanged."""

    id: uuid.UUID
    session_name: str
    status: str
    health_status: str
    lease_token: int
    lease_expires_at: datetime
    heartbeat_interval_s: float
    current_task_count: int
    max_concurrent_tasks: int
    how: str
    revision: int


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress on one claimed task, which also renews the claim.

    `percent` is from 0 to 100, or None to keep the previous value.
    """

    task_id: uuid.UUID
    claim_token: int
    percent: int | None = None
    note: str = ""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A request to renew a lease.

    `load` is self-reported, normally from 0.0 to 1.0 but possibly higher. `status` pauses or drains the
    session.
    """

    session_name: str
    lease_token: int
    load: float | None = None
    status: str | None = None
    progress: tuple[Progress, ...] = ()


type _Lease = tuple[str, int]
_lease_of = attrgetter("session_name", "lease_token")


@dataclass(frozen=True, slots=True)
class HeartbeatDone:
    """The renewed lease, with directives for the session. Each has a `kind` and fields that depend on it."""

    session_id: uuid.UUID
    status: str
    lease_expires_at: datetime
    directives: tuple[dict[str, Any], ...]
    revision: int


@dataclass(frozen=True, slots=True)
class Released:
    """The result of failing or deregistering a session: how many of its tasks were requeued or failed."""

    session_name: str
    requeued: int
    failed: int
    revision: int


def register_session(session: NewSession, *, by: Caller) -> SessionGrant:
    """Register a session and grant it a lease.

    Raises RejectedError `conflict` if a live session has the name and `lease_token` does not resume it.
    """
    (outcome,) = submit(
        [_register_command(session, _known_ids([session]), by.actor, id_or_fresh(by.request_id))], by
    )
    return _grant(outcome)


async def register_session_async(session: NewSession, *, by: Caller) -> SessionGrant:
    """Run `register_session` on an event loop."""
    known = await _known_ids_batched(session.session_name)
    (outcome,) = await submit_async(
        [_register_command(session, known, by.actor, id_or_fresh(by.request_id))], by
    )
    return _grant(outcome)


def register_sessions(sessions: Sequence[NewSession], *, by: Caller) -> list[SessionGrant | RejectedError]:
    """Register a batch. Return the grant or the rejection for each session, in order."""
    known, request = _known_ids(sessions), id_or_fresh(by.request_id)
    batch = [
        _register_command(session, known, by.actor, sub_id(request, part))
        for part, session in enumerate(sessions)
    ]
    return read_each(submit(batch, by), _grant)


_KNOWN_IDS = Statement(
    "SELECT session_name, id::text FROM coordination_claudesession"
    " WHERE session_name = ANY(ARRAY(SELECT one #>> '{}' FROM given))"
)
"""The lookup of existing session ids. A name keeps its id for as long as its row is retained.

It avoids a join, for which PostgreSQL scans all sessions if its statistics say that there are few.
"""


def _known_ids(sessions: Sequence[NewSession]) -> dict[str, str]:
    with without_prepared_statements():  # a plan cached while the table was small would scan all of it
        return dict(_KNOWN_IDS.run([session.session_name for session in sessions]))


async def _known_ids_of_many(names: list[str]) -> list[dict[str, str]]:
    return [dict(await _KNOWN_IDS.run_async(names))] * len(names)


_known_ids_batched = Batcher(_known_ids_of_many)


def _register_command(
    session: NewSession, known: Mapping[str, str], actor: str, request_id: bytes
) -> commands.SessionRegister:
    return commands.SessionRegister(
        request_id=request_id,
        actor=actor,
        session_id=str(known.get(session.session_name) or new_id()),
        session_name=session.session_name,
        tier=_parse_enum(Tier, session.tier, "tier"),
        provider=_parse_enum(Provider, session.provider, "provider"),
        max_concurrent_tasks=session.max_concurrent_tasks,
        lesson_id=str(session.lesson_id or ""),
        time_windows=session.time_windows,
        capabilities=session.capabilities,
        metadata=metadata_text(session.metadata),
        accepts_push=session.accepts_push,
        user=str(session.user_id or ""),
        lease_token=session.lease_token,
        lease_ms=round((session.lease_ttl_s or 0) * 1000),
    )


def _parse_enum[Kind: StrEnum](kinds: type[Kind], value: str, field_name: str) -> Kind:
    try:
        return kinds(value)
    except ValueError as error:
        raise InvalidError(field_name, f"{value!r} is not one of {', '.join(kinds)}") from error


def metadata_text(metadata: Mapping[str, Any]) -> str:
    """Return `metadata` as the JSON text that the log carries. Raises InvalidError."""
    try:
        text = as_json_text(dict(metadata))
    except ValueError as error:
        raise InvalidError("metadata", str(error)) from error
    if stored_bytes(text.encode()) > METADATA_BYTES_MAX:
        raise InvalidError("metadata", f"must be at most {METADATA_BYTES_MAX} bytes as JSON")
    return text


def _grant(outcome: Outcome) -> SessionGrant:
    answer, revision = accepted(outcome, SessionAnswer)
    return SessionGrant(
        id=uuid.UUID(answer.session_id),
        session_name=answer.session_name,
        status=answer.status.value,
        health_status=answer.health.value,
        lease_token=answer.lease_token,
        lease_expires_at=in_ms(answer.lease_ms),
        heartbeat_interval_s=answer.heartbeat_interval_ms / 1000,
        current_task_count=answer.current_task_count,
        max_concurrent_tasks=answer.max_concurrent_tasks,
        how=answer.how,
        revision=revision,
    )


def record_heartbeat(heartbeat: Heartbeat, *, by: Caller) -> HeartbeatDone:
    """Renew a lease. Raises RejectedError `lease-expired` if the token is not the current one."""
    (outcome,) = submit([_heartbeat_command(heartbeat, by.actor, by.request_id)], by)
    return _heartbeat_done(outcome)


def record_heartbeats(heartbeats: Sequence[Heartbeat], *, by: Caller) -> list[HeartbeatDone | RejectedError]:
    """Renew many leases. Return the result or the rejection for each, in order. Ignores `by.request_id`.

    The heartbeats of one lease are merged and share a result.
    """
    batch = _commands_by_lease(heartbeats, by.actor)
    return _result_of_each(heartbeats, batch, submit(list(batch.values()), by))


async def record_heartbeats_async(
    heartbeats: Sequence[Heartbeat], *, by: Caller
) -> list[HeartbeatDone | RejectedError]:
    """Run `record_heartbeats` on an event loop. Concurrent calls share one request to the node."""
    batch = _commands_by_lease(heartbeats, by.actor)
    return _result_of_each(heartbeats, batch, await submit_async(list(batch.values()), by))


def _commands_by_lease(
    heartbeats: Sequence[Heartbeat], actor: str
) -> dict[_Lease, commands.SessionHeartbeat]:
    """Return one command for each lease.

    A heartbeat's answer lists all of the session's undelivered tasks, so repeats would multiply every member's work.
    """
    by_lease: dict[_Lease, list[Heartbeat]] = {}
    for heartbeat in heartbeats:
        by_lease.setdefault(_lease_of(heartbeat), []).append(heartbeat)
    return {lease: _heartbeat_command(_merged(same), actor) for lease, same in by_lease.items()}


def _merged(heartbeats: Sequence[Heartbeat]) -> Heartbeat:
    """Merge the heartbeats of one lease: the last load, the last report on each claim, and a drain before a pause."""
    if len(heartbeats) == 1:
        return heartbeats[0]
    asked = {one.status for one in heartbeats}
    status = next((one for one in (SessionStatus.DRAINING, SessionStatus.PAUSED) if one in asked), None)
    reports = {(step.task_id, step.claim_token): step for one in heartbeats for step in one.progress}
    return replace(heartbeats[-1], status=status, progress=tuple(reports.values()))


def _result_of_each(
    heartbeats: Sequence[Heartbeat], leases: Iterable[_Lease], outcomes: Sequence[Outcome]
) -> list[HeartbeatDone | RejectedError]:
    results = dict(zip(leases, read_each(outcomes, _heartbeat_done), strict=True))
    return [results[_lease_of(heartbeat)] for heartbeat in heartbeats]


def _heartbeat_command(
    heartbeat: Heartbeat, actor: str, request_id: bytes = b""
) -> commands.SessionHeartbeat:
    return commands.SessionHeartbeat(
        request_id=request_id,
        actor=actor,
        session_name=heartbeat.session_name,
        lease_token=heartbeat.lease_token,
        load_milli=-1 if heartbeat.load is None else round(heartbeat.load * 1000),
        status=None if heartbeat.status is None else _parse_enum(SessionStatus, heartbeat.status, "status"),
        progress=tuple(
            commands.TaskProgress(
                task_id=str(step.task_id),
                claim_token=step.claim_token,
                percent=-1 if step.percent is None else step.percent,
                note=step.note,
            )
            for step in heartbeat.progress
        ),
    )


def _heartbeat_done(outcome: Outcome) -> HeartbeatDone:
    answer, revision = accepted(outcome, HeartbeatAnswer)
    return HeartbeatDone(
        session_id=uuid.UUID(answer.session_id),
        status=answer.status.value,
        lease_expires_at=in_ms(answer.lease_ms),
        directives=tuple(_directive(directive) for directive in answer.directives),
        revision=revision,
    )


def _directive(directive: Directive) -> dict[str, Any]:
    fields: dict[str, Any] = {"kind": directive.kind.value}
    if directive.task_id:
        # A node voids a token by negating it (see `node.owners`). Report the token that the client sent.
        fields |= {"task_id": directive.task_id, "claim_token": abs(directive.claim_token)}
    if directive.reason:
        fields["reason"] = directive.reason
    if directive.kind is DirectiveKind.ASSIGNED and directive.grant is not None:
        fields |= {
            "task_type": directive.grant.task_type,
            "attempt": directive.grant.attempt,
            "claim_expires_at": in_ms(directive.grant.ttl_ms),
        }
    return fields


def update_session(
    session_name: str,
    *,
    by: Caller,
    lease_token: int = 0,
    max_concurrent_tasks: int | None = None,
    lesson_id: uuid.UUID | str | None = None,
    time_windows: tuple[TimeWindow, ...] | None = None,
    capabilities: tuple[str, ...] | None = None,
    metadata: Mapping[str, Any] | None = None,
    accepts_push: bool | None = None,
) -> SessionGrant:
    """Change the fields that are not None. `lesson_id=""` unbinds the session from its lesson.

    Raises RejectedError `lease-expired` if `lease_token` is neither 0 nor the session's current one.
    """
    command = commands.SessionUpdate(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=session_name,
        max_concurrent_tasks=max_concurrent_tasks,
        lesson_id=None if lesson_id is None else str(lesson_id),
        time_windows=time_windows,
        capabilities=capabilities,
        metadata=None if metadata is None else metadata_text(metadata),
        accepts_push=accepts_push,
        lease_token=lease_token,
    )
    return _grant(submit([command], by)[0])


def set_session_health(session_name: str, health: str, *, by: Caller) -> SessionGrant:
    """Override a session's health. Setting it to healthy also resets its consecutive failures."""
    command = commands.SessionUpdate(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=session_name,
        health=_parse_enum(Health, health, "health_status"),
    )
    return _grant(submit([command], by)[0])


@verb(answers=_grant)
def set_session_status(
    session_name: str, to: str, *, by: Caller, reason: str = "", lease_token: int = 0
) -> commands.SessionTransition:
    """Pause (`paused`), drain (`draining`) or resume (`idle`) a session. Other statuses are rejected."""
    return commands.SessionTransition(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=session_name,
        to=_parse_enum(SessionStatus, to, "status"),
        reason=reason,
        lease_token=lease_token,
    )


def fail_session(session_name: str, reason: str, *, by: Caller, lease_token: int = 0) -> Released:
    """Fail a session: requeue its tasks, each using up a retry, and release its locks."""
    answer, revision = _fail(session_name, reason, by=by, lease_token=lease_token)
    return Released(session_name, answer.requeued, answer.failed, revision)


@verb(answers=lambda outcome: accepted(outcome, ReleaseAnswer))
def _fail(session_name: str, reason: str, *, by: Caller, lease_token: int = 0) -> commands.SessionFailure:
    return commands.SessionFailure(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=session_name,
        reason=reason,
        lease_token=lease_token,
    )


fail_sessions = _fail.for_each


def requeue_session_tasks(session_id: uuid.UUID, *, by: Caller) -> int:
    """Fail a session, which requeues its tasks and invalidates their tokens. Return how many it requeued.

    Each task uses up a retry. The result is 0 if the session had already failed.
    """
    name = ClaudeSession.objects.filter(pk=session_id).values_list("session_name", flat=True).first()
    if name is None:
        raise NotFound("session", session_id)
    return fail_session(name, "tasks requeued", by=by).requeued


def deregister_session(session_name: str, *, by: Caller, lease_token: int = 0, reason: str = "") -> Released:
    """Sign a session off: requeue its tasks and release its locks.

    A `lease_token` of 0 ends whichever lease the name has now.
    """
    command = commands.SessionDeregister(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=session_name,
        lease_token=lease_token,
        reason=reason,
    )
    answer, revision = submit_one(command, by, ReleaseAnswer)
    return Released(session_name, answer.requeued, answer.failed, revision)
