"""A live session and its claims answer to their owner alone: what a node makes of commands before it proposes them.

The machine has no such rule, so members of two versions decide alike and old logs replay. Instead a token that is not the
caller's to use is made void, by a minus, and the machine refuses it as it refuses every wrong one, in batches too.
The services take the minus off where they word the answer: a repetition may be answered with one from the machine's memory
though nothing was made void this time, so a node would have to search every outcome.

What is seen here still holds when the command is applied. A token is the revision that granted it: one that this state has
reached is held now or never again, and by the same owner as long as it lasts. One that it has not reached is void, whoever
is granted it a moment later. So a state that lags lets nothing more pass; it only makes void what is good.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from coordination.machine import commands as c
from coordination.machine.commands import AnyCommand
from coordination.machine.state import Session, State

VOID = -1
"""In place of a token where the caller has shown none."""

_WITHOUT_TOKEN = frozenset({c.SessionUpdate, c.SessionTransition, c.SessionFailure})

_Leased = TypeVar("_Leased", c.SessionRegister, c.SessionHeartbeat, c.SessionDeregister, c.TaskClaim)
_Held = TypeVar("_Held", c.TaskStart, c.TaskRenew, c.TaskComplete, c.TaskFail, c.HeldTask, c.TaskProgress)


def admitted(state: State, commands: Sequence[AnyCommand], owners: Sequence[str]) -> list[AnyCommand]:
    """The commands as they may be proposed, each for its owner; one without an owner is an admin's."""
    return [
        _ADMIT[kind](state, command, owner)
        if (kind := type(command)) in _ADMIT and (owner or kind is c.SessionRegister)
        else command
        for command, owner in zip(commands, owners, strict=True)
    ]


def has_any_to_check(commands: Sequence[AnyCommand], owners: Sequence[str]) -> bool:
    """Whether `admitted` could change anything. Locks and new tasks have owners too, and need not wait for the state."""
    if any(owners):
        return not _ADMIT.keys().isdisjoint(map(type, commands))
    return c.SessionRegister in map(type, commands)


def has_any_without_token(commands: Sequence[AnyCommand]) -> bool:
    """Whether one names its session and no lease: a state that lags may know an earlier owner of that name."""
    return not _WITHOUT_TOKEN.isdisjoint(map(type, commands))


def _is_open_to(session: Session, owner: str) -> bool:
    return session.user == owner or not session.user or not owner


def _leased(state: State, command: _Leased, owner: str) -> _Leased:
    token, session = command.lease_token, state.session_named(command.session_name)
    is_foreign = session is not None and session.lease_token == token and not _is_open_to(session, owner)
    return replace(command, lease_token=-token) if is_foreign or token > state.revision else command


def _held(state: State, held: _Held, owner: str) -> _Held:
    token, task = held.claim_token, state.tasks.get(held.task_id)
    claim = None if task is None else task.claim
    is_foreign = (
        claim is not None
        and claim.token == token
        and not _is_open_to(state.sessions[claim.session_id], owner)
    )
    return replace(held, claim_token=-token) if is_foreign or token > state.revision else held


def _register(state: State, command: c.SessionRegister, owner: str) -> c.SessionRegister:
    """The machine gives a session to whoever resumes it: so that is done in the name of the owner it has."""
    if not command.lease_token:
        return command
    command, session = _leased(state, command, owner), state.session_named(command.session_name)
    is_resumed = session is not None and session.lease_token == command.lease_token
    return replace(command, user=session.user) if session is not None and is_resumed else command


def _heartbeat(state: State, command: c.SessionHeartbeat, owner: str) -> c.SessionHeartbeat:
    """Progress renews a claim whichever session reports it."""
    if command.progress:
        command = replace(command, progress=tuple(_held(state, step, owner) for step in command.progress))
    return _leased(state, command, owner)


def _completions(state: State, command: c.TasksComplete, owner: str) -> c.TasksComplete:
    return replace(command, tasks=tuple(_held(state, held, owner) for held in command.tasks))


def _deregister(state: State, command: c.SessionDeregister, owner: str) -> c.SessionDeregister:
    """Without a token it would end whoever has the name by then."""
    if command.lease_token:
        return _leased(state, command, owner)
    return replace(command, lease_token=_own_lease(state, command.session_name, owner) or VOID)


def _without_token(
    state: State, command: c.SessionUpdate | c.SessionTransition | c.SessionFailure, owner: str
) -> AnyCommand:
    """These have no token to make void, so a heartbeat is refused in their place; a repetition is still answered by its id.

    Also where the lease is over: anybody may have taken the name before the command is applied.
    """
    if _own_lease(state, command.session_name, owner):
        return command
    return c.SessionHeartbeat(
        request_id=command.request_id,
        actor=command.actor,
        session_name=command.session_name,
        lease_token=VOID,
    )


def _own_lease(state: State, session_name: str, owner: str) -> int:
    """The token of the session's lease; 0 where it has none, or is another's."""
    session = state.session_named(session_name)
    return session.lease_token if session is not None and _is_open_to(session, owner) else 0


_ADMIT: dict[type, Callable[[State, Any, str], AnyCommand]] = {
    c.SessionRegister: _register,
    c.SessionHeartbeat: _heartbeat,
    c.SessionDeregister: _deregister,
    c.TaskClaim: _leased,
    c.TaskStart: _held,
    c.TaskRenew: _held,
    c.TaskComplete: _held,
    c.TaskFail: _held,
    c.TasksComplete: _completions,
    **dict.fromkeys(_WITHOUT_TOKEN, _without_token),
}
