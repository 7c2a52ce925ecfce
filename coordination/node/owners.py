"""The ownership check: only its owner may act on a live session and its claims.

A node applies the check before it proposes a command. It is not a rule of the state machine, so members of
different versions still agree and old logs still replay (docs/decisions/0007). A token that the caller may
not use is *voided* by negating it, and the state machine then rejects it like any other wrong token, in
batches too.

The services remove the minus sign when they build the response. A node cannot do that cheaply: a retry may
get a remembered outcome with a voided token even if nothing was voided this time, so it would have to search
every outcome.

The result of the check is still valid when the command is applied, because a token is the revision that
granted it. A token at or below this state's revision is either held now or will never be valid again, and its
owner never changes. A token above that revision is voided, whoever is granted it a moment later. So a lagging
state never lets more through; it can only void a valid token.
"""

from collections.abc import Callable, Sequence
from typing import Any, get_args

from msgspec.structs import replace

from coordination.machine import commands as c
from coordination.machine.commands import AnyCommand
from coordination.machine.state import Session, State

VOID = -1
"""The invalid token to substitute when the caller supplied none."""

_ByName = c.SessionUpdate | c.SessionTransition | c.SessionFailure
_WITHOUT_TOKEN = frozenset(get_args(_ByName))


def admitted(state: State, commands: Sequence[AnyCommand], owners: Sequence[str]) -> list[AnyCommand]:
    """Return `commands` with each token voided that its owner may not use. An empty owner means an admin."""
    return [
        _CHECKS[kind](state, command, owner)
        if (kind := type(command)) in _CHECKS and (owner or kind is c.SessionRegister)
        else command
        for command, owner in zip(commands, owners, strict=True)
    ]


def with_lease_tokens(
    state: State, commands: Sequence[AnyCommand], owners: Sequence[str]
) -> list[AnyCommand]:
    """Return `commands` with the owner's lease token in each one that only names its session.

    Without a token, the command would affect whichever session has that name when it is applied.
    """
    return [
        replace(command, lease_token=_own_lease(state, command.session_name, owner) or VOID)
        if owner and isinstance(command, _ByName) and not command.lease_token
        else command
        for command, owner in zip(commands, owners, strict=True)
    ]


def has_any_to_check(commands: Sequence[AnyCommand], owners: Sequence[str]) -> bool:
    """Return whether `admitted` could change any of `commands`.

    Commands for locks and new tasks have owners too, but need no check and so need not wait for the state.
    """
    if any(owners):
        return not _CHECKS.keys().isdisjoint(map(type, commands))
    return c.SessionRegister in map(type, commands)


def has_any_without_token(commands: Sequence[AnyCommand]) -> bool:
    """Return whether a command may name its session without a lease token.

    Checking it needs an up-to-date state, because a lagging one may show a previous owner of that name.
    """
    return not _WITHOUT_TOKEN.isdisjoint(map(type, commands))


def _is_open_to(session: Session, owner: str) -> bool:
    return session.user == owner or not session.user or not owner


def _check_lease[Leased: (c.SessionRegister, c.SessionHeartbeat, c.SessionDeregister, c.TaskClaim)](
    state: State, command: Leased, owner: str
) -> Leased:
    token, session = command.lease_token, state.session_named(command.session_name)
    is_foreign = session is not None and session.lease_token == token and not _is_open_to(session, owner)
    return replace(command, lease_token=-token) if is_foreign or token > state.revision else command


def _check_claim[Held: (c.TaskStart, c.TaskRenew, c.TaskComplete, c.TaskFail, c.HeldTask, c.TaskProgress)](
    state: State, held: Held, owner: str
) -> Held:
    token, task = held.claim_token, state.tasks.get(held.task_id)
    claim = None if task is None else task.claim
    is_foreign = (
        claim is not None
        and claim.token == token
        and not _is_open_to(state.sessions[claim.session_id], owner)
    )
    return replace(held, claim_token=-token) if is_foreign or token > state.revision else held


def _check_register(state: State, command: c.SessionRegister, owner: str) -> c.SessionRegister:
    """Check a registration. Resuming a session would make the caller its owner, so keep the existing owner."""
    if not command.lease_token:
        return command
    command, session = _check_lease(state, command, owner), state.session_named(command.session_name)
    is_resumed = session is not None and session.lease_token == command.lease_token
    return replace(command, user=session.user) if session is not None and is_resumed else command


def _check_heartbeat(state: State, command: c.SessionHeartbeat, owner: str) -> c.SessionHeartbeat:
    """Check the lease token and each progress report, since a report renews its claim whichever session sends it."""
    if command.progress:
        command = replace(
            command, progress=tuple(_check_claim(state, step, owner) for step in command.progress)
        )
    return _check_lease(state, command, owner)


def _check_completions(state: State, command: c.TasksComplete, owner: str) -> c.TasksComplete:
    return replace(command, tasks=tuple(_check_claim(state, held, owner) for held in command.tasks))


def _check_deregister(state: State, command: c.SessionDeregister, owner: str) -> c.SessionDeregister:
    """Check a deregistration. Fill in a missing token, or it would end whichever session has the name when applied."""
    if command.lease_token:
        return _check_lease(state, command, owner)
    return replace(command, lease_token=_own_lease(state, command.session_name, owner) or VOID)


def _check_by_session_name(state: State, command: _ByName, owner: str) -> AnyCommand:
    """Check a command whose token is optional, and replace it with an invalid heartbeat if it is not allowed.

    Voiding its token would not do, because members of earlier versions ignore it. The heartbeat keeps the
    request id, so a retry still gets its original outcome. The command is also replaced if the lease has
    ended, because anyone could take the name before the command is applied.
    """
    own_token = _own_lease(state, command.session_name, owner)
    if own_token and command.lease_token in (0, own_token):
        return command
    return c.SessionHeartbeat(
        request_id=command.request_id,
        actor=command.actor,
        session_name=command.session_name,
        lease_token=VOID,
    )


def _own_lease(state: State, session_name: str, owner: str) -> int:
    """Return the session's lease token, or 0 if it has no lease or belongs to someone else."""
    session = state.session_named(session_name)
    return session.lease_token if session is not None and _is_open_to(session, owner) else 0


_CHECKS: dict[type, Callable[[State, Any, str], AnyCommand]] = {
    c.SessionRegister: _check_register,
    c.SessionHeartbeat: _check_heartbeat,
    c.SessionDeregister: _check_deregister,
    c.TaskClaim: _check_lease,
    c.TaskStart: _check_claim,
    c.TaskRenew: _check_claim,
    c.TaskComplete: _check_claim,
    c.TaskFail: _check_claim,
    c.TasksComplete: _check_completions,
    **dict.fromkeys(_WITHOUT_TOKEN, _check_by_session_name),
}
