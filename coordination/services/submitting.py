"""Helpers with which services submit commands to the log and read the outcomes.

They also derive request ids, and convert between wall-clock times and the log's relative milliseconds.
"""

import functools
import json
import re
import secrets
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, cast

from coordination.access import Caller
from coordination.errors import RejectedError
from coordination.log.client import async_node_client, node_client
from coordination.machine.commands import AnyCommand
from coordination.machine.outcomes import Accepted, Rejected

Outcome = Accepted | Rejected

_encode = json.JSONEncoder(separators=(",", ":"), sort_keys=True, allow_nan=False, ensure_ascii=False).encode
_NUL = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
"""The JSON escape of a NUL character. It does not match when the backslash is itself escaped."""
_VOID = re.compile(r"(?<=\Atoken )-")
"""The minus sign with which a node voided a token (see `node.owners`).

It is removed from rejection texts, so that the caller sees the token that it sent.
"""


class Verb[**Arguments, Value]:
    """A service that submits a single command on behalf of its `by` argument.

    Call it from a thread, or await `from_loop` on an event loop.
    """

    def __init__(self, command_of: Callable[Arguments, AnyCommand], read: Callable[[Outcome], Value]) -> None:
        functools.update_wrapper(self, command_of)
        self._command_of = command_of
        self._read = read

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """Submit the command and return the log's answer."""
        (outcome,) = submit([self._command_of(*args, **kwargs)], cast("Caller", kwargs["by"]))
        return self._read(outcome)

    async def from_loop(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """Submit the command from an event loop. Concurrent commands share one request to the node."""
        (outcome,) = await submit_async([self._command_of(*args, **kwargs)], cast("Caller", kwargs["by"]))
        return self._read(outcome)

    def for_each(
        self, firsts: Sequence[object], *args: Any, by: Caller, **kwargs: Any
    ) -> list[Value | RejectedError]:
        """Submit one command for each of `firsts`, used as the first argument, in one request to the node.

        The commands are applied in order. Return the answer or the rejection for each.
        """
        assert not by.request_id, "all but the first would be taken for its repetitions"
        command_of = cast("Callable[..., AnyCommand]", self._command_of)
        outcomes = submit([command_of(first, *args, by=by, **kwargs) for first in firsts], by)
        return read_each(outcomes, self._read)


def verb[**Arguments, Value](
    answers: Callable[[Outcome], Value],
) -> Callable[[Callable[Arguments, AnyCommand]], Verb[Arguments, Value]]:
    """Return a decorator that turns a function which builds a command into a `Verb` that submits it.

    `answers` converts the outcome to the service's return value.
    """
    return lambda command_of: Verb(command_of, answers)


def id_or_fresh(request_id: bytes) -> bytes:
    """Return `request_id`, or a random id if it is empty.

    A command needs an id even without an idempotency key, because the node client retries it after a lost
    response.
    """
    return request_id or secrets.token_bytes(16)


def submit(commands: Sequence[AnyCommand], by: Caller, *, wait_s: float = 0.0) -> list[Outcome]:
    """Submit `commands` and return their outcomes in order. See `NodeClient.submit`.

    The node decides which of them need an ownership check against `by.owner`.
    """
    return node_client().submit(commands, owner=by.owner, wait_s=wait_s)


def submit_async(
    commands: Sequence[AnyCommand], by: Caller, *, wait_s: float = 0.0
) -> Awaitable[list[Outcome]]:
    """Run `submit` on an event loop."""
    return async_node_client().submit(commands, owner=by.owner, wait_s=wait_s)


def submit_one[Value](
    command: AnyCommand, by: Caller, expected: type[Value], *, wait_s: float = 0.0
) -> tuple[Value, int]:
    """Submit one command and return its value and revision. Raises RejectedError."""
    (outcome,) = submit([command], by, wait_s=wait_s)
    return accepted(outcome, expected)


def accepted[Value](outcome: Outcome, expected: type[Value]) -> tuple[Value, int]:
    """Return the value and revision of `outcome`. Raises RejectedError if it is a rejection."""
    if isinstance(outcome, Rejected):
        raise refusal(outcome)
    assert isinstance(outcome.value, expected), f"{type(outcome.value)} instead of {expected}"
    return outcome.value, outcome.revision


def read_each[Value](
    outcomes: Sequence[Outcome], read: Callable[[Outcome], Value]
) -> list[Value | RejectedError]:
    """Return `read(outcome)` for each accepted outcome and a RejectedError for each other one, in order."""
    return [refusal(outcome) if isinstance(outcome, Rejected) else read(outcome) for outcome in outcomes]


def refusal(outcome: Rejected) -> RejectedError:
    """Convert a rejection to an exception. Each `*_in_ms` in its data becomes a wall-clock `*_at`."""
    data = {
        name.removesuffix("_in_ms") + "_at" if name.endswith("_in_ms") else name: (
            in_ms(cast("int", value)) if name.endswith("_in_ms") else value
        )
        for name, value in outcome.data.items()
    }
    return RejectedError(outcome.code, _VOID.sub("", outcome.detail), data, outcome.revision)


def in_ms(milliseconds: int) -> datetime:
    """Return the wall-clock time `milliseconds` from now."""
    return datetime.now(UTC) + timedelta(milliseconds=milliseconds)


def ms_until(moment: datetime | None) -> int:
    """Return the milliseconds from now until `moment`, or 0 if it is in the past or None."""
    if moment is None:
        return 0
    return max(0, round((moment - datetime.now(UTC)).total_seconds() * 1000))


def unix_ms(moment: datetime | None) -> int:
    """Return `moment` in Unix milliseconds, or 0 for None."""
    return 0 if moment is None else round(moment.timestamp() * 1000)


def end_unix_ms(end: datetime | None) -> int:
    """Return the end of a time window in Unix milliseconds. The epoch becomes 1, because 0 means no limit."""
    return 0 if end is None else max(1, unix_ms(end))


def as_json_text(value: object) -> str:
    """Return compact JSON with sorted keys. Raises ValueError if JSON or PostgreSQL cannot hold `value`.

    Non-ASCII characters are not escaped, so that the size in UTF-8 matches what the client measures.
    """
    text = _encode(value)
    if "\\u0000" in text and _NUL.search(text):
        raise ValueError("a NUL character cannot be stored")
    text.encode()  # raises UnicodeEncodeError, a ValueError, for a lone surrogate
    return text
