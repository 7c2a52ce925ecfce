"""How services talk to the log: request ids, one command at a time, and promised times as wall time."""

import functools
import hashlib
import json
import re
import secrets
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Generic, ParamSpec, TypeVar, cast

from coordination.access import Caller
from coordination.errors import RejectedError
from coordination.log.client import async_node_client, node_client
from coordination.machine.commands import AnyCommand
from coordination.machine.outcomes import Accepted, Rejected

Arguments = ParamSpec("Arguments")
Value = TypeVar("Value")
Outcome = Accepted | Rejected

_encode = json.JSONEncoder(separators=(",", ":"), sort_keys=True, allow_nan=False, ensure_ascii=False).encode
_NUL = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
"""The escape of a NUL character; after an escaped backslash the same letters are text."""
_VOID = re.compile(r"(?<=\Atoken )-")
"""The minus by which a node made a token void: the caller is told of the one it sent."""


class Verb(Generic[Arguments, Value]):
    """A service that is one command for its argument `by`. A thread calls it, an event loop awaits `from_loop`."""

    def __init__(self, command_of: Callable[Arguments, AnyCommand], read: Callable[[Outcome], Value]) -> None:
        functools.update_wrapper(self, command_of)
        self._command_of = command_of
        self._read = read

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """What the log answered."""
        (outcome,) = submit([self._command_of(*args, **kwargs)], cast("Caller", kwargs["by"]))
        return self._read(outcome)

    async def from_loop(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Value:
        """The same; commands that come together share a post."""
        (outcome,) = await submit_async([self._command_of(*args, **kwargs)], cast("Caller", kwargs["by"]))
        return self._read(outcome)

    def for_each(
        self, firsts: Sequence[object], *args: Any, by: Caller, **kwargs: Any
    ) -> list[Value | RejectedError]:
        """As one call after the other with each of these as its first argument, in one post: the answer or the refusal of each."""
        assert not by.request_id, "all but the first would be taken for its repetitions"
        command_of = cast("Callable[..., AnyCommand]", self._command_of)
        outcomes = submit([command_of(first, *args, by=by, **kwargs) for first in firsts], by)
        return read_each(outcomes, self._read)


def verb(
    answers: Callable[[Outcome], Value],
) -> Callable[[Callable[Arguments, AnyCommand]], Verb[Arguments, Value]]:
    """Makes of a function that builds a command one that submits it, and returns what `answers` reads in the outcome."""
    return lambda command_of: Verb(command_of, answers)


def sub_id(request_id: bytes, part: int) -> bytes:
    """The id of one command of several that share a request."""
    return hashlib.blake2b(request_id + part.to_bytes(4, "big"), digest_size=16).digest()


def id_or_fresh(request_id: bytes) -> bytes:
    """A command without a client's key has an id too: our own client repeats it after a lost answer."""
    return request_id or secrets.token_bytes(16)


def submit(commands: Sequence[AnyCommand], by: Caller, *, wait_s: float = 0.0) -> list[Outcome]:
    """The outcomes of commands, in order; see `NodeClient.submit`. Which of them mind their owner the node knows."""
    return node_client().submit(commands, owner=by.owner, wait_s=wait_s)


def submit_async(
    commands: Sequence[AnyCommand], by: Caller, *, wait_s: float = 0.0
) -> Awaitable[list[Outcome]]:
    """As `submit`, from an event loop."""
    return async_node_client().submit(commands, owner=by.owner, wait_s=wait_s)


def submit_one(
    command: AnyCommand, by: Caller, expected: type[Value], *, wait_s: float = 0.0
) -> tuple[Value, int]:
    """The value and revision of an accepted command. Raises RejectedError."""
    (outcome,) = submit([command], by, wait_s=wait_s)
    return accepted(outcome, expected)


def accepted(outcome: Outcome, expected: type[Value]) -> tuple[Value, int]:
    """The value and revision of an outcome. Raises RejectedError where it is a refusal."""
    if isinstance(outcome, Rejected):
        raise refusal(outcome)
    assert isinstance(outcome.value, expected), f"{type(outcome.value)} instead of {expected}"
    return outcome.value, outcome.revision


def read_each(outcomes: Sequence[Outcome], read: Callable[[Outcome], Value]) -> list[Value | RejectedError]:
    """The answer or the refusal of each, in order: one that was refused holds up no other."""
    return [refusal(one) if isinstance(one, Rejected) else read(one) for one in outcomes]


def refusal(outcome: Rejected) -> RejectedError:
    """The refusal as an exception; times that were promised from now become wall time."""
    data = {
        name.removesuffix("_in_ms") + "_at" if name.endswith("_in_ms") else name: (
            in_ms(value) if name.endswith("_in_ms") else value
        )
        for name, value in outcome.data.items()
    }
    return RejectedError(outcome.code, _VOID.sub("", outcome.detail), data, outcome.revision)


def in_ms(milliseconds: int) -> datetime:
    """The wall time so many milliseconds from now."""
    return datetime.now(UTC) + timedelta(milliseconds=milliseconds)


def ms_until(moment: datetime | None) -> int:
    """Milliseconds from now until `moment`, 0 where it is past or None."""
    if moment is None:
        return 0
    return max(0, round((moment - datetime.now(UTC)).total_seconds() * 1000))


def unix_ms(moment: datetime | None) -> int:
    """Unix milliseconds; 0 for None."""
    return 0 if moment is None else round(moment.timestamp() * 1000)


def as_json_text(value: object) -> str:
    """Compact JSON, keys in order; ValueError for what JSON or PostgreSQL cannot hold.

    Without escapes for letters, so that it is as long in UTF-8 as the client counts it.
    """
    text = _encode(value)
    if "\\u0000" in text and _NUL.search(text):
        raise ValueError("a NUL character cannot be stored")
    text.encode()  # UnicodeEncodeError, a ValueError, for half of a surrogate pair
    return text
