"""What web and node say to each other: paths, signed requests, and the messages in msgpack.

A request carries `Authorization: GAIA <unix ms>.<hex hmac-sha256>` over method, path, moment and body, under
a key derived from CLUSTER_SECRET. A body is looked at only after its signature has been checked.
"""

import hmac
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coordination.machine.commands import AnyCommand, TaskAssign, TaskClaim, TasksComplete
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Accepted, Rejected

AUTH_SCHEME = "GAIA"
STALE_HEADER = "X-Raft-Stale"
CLOCK_SKEW_MS_MAX = 300_000
"""A signed request is good this long, so that a recorded one cannot be played again for ever."""

BODY_BYTES_MAX = 16 * 1024 * 1024
COMMANDS_MAX = 10_000
WAIT_MS_MAX = 60_000

HELD_BACK = Rejected(
    revision=0,
    code=RejectionCode.OVERLOADED,
    detail="too many claims were waiting before this one: ask again, with the same Idempotency-Key",
)
"""Of a claim whose turn did not come. The log has not decided it, and so does not remember it."""


def derive_key(secret: str) -> bytes:
    """The 32-byte key that signs requests to a node, derived from CLUSTER_SECRET (RFC 5869)."""
    kdf = HKDF(algorithm=SHA256(), length=32, salt=b"gaia", info=b"web to node, version 1")
    return kdf.derive(secret.encode())


def sign(key: bytes, method: str, path: str, body: bytes, at_ms: int) -> str:
    """The Authorization header of a request; `path` is with its query."""
    return f"{AUTH_SCHEME} {at_ms}.{_mac(key, method, path, body, at_ms)}"


def signed_at(key: bytes, header: str, method: str, path: str, body: bytes) -> int | None:
    """When a holder of `key` made this header for exactly this request, by its own clock; None if none did."""
    scheme, _, rest = header.partition(" ")
    moment, _, mac = rest.partition(".")
    if scheme != AUTH_SCHEME or not moment.isdecimal() or len(moment) > 15:
        return None
    is_right = mac.isascii() and hmac.compare_digest(mac, _mac(key, method, path, body, int(moment)))
    return int(moment) if is_right else None


def sign_clock(key: bytes, header: str, now_ms: int) -> str:
    """A node's answer to a request that was signed too long ago by the node's clock: what that says, for this request."""
    return sign(key, "CLOCK", header, b"", now_ms)


def clock_in(key: bytes, header: str, answer: str) -> int | None:
    """The clock of the node that gave this answer to the request with this header; None if it says something else."""
    return signed_at(key, answer, "CLOCK", header, b"")


def _mac(key: bytes, method: str, path: str, body: bytes, at_ms: int) -> str:
    mac = _keyed(key).copy()
    mac.update(b"\n".join((method.encode(), path.encode(), str(at_ms).encode(), body)))
    return mac.hexdigest()


@lru_cache(maxsize=8)
def _keyed(key: bytes) -> hmac.HMAC:
    """To be copied: `hmac.digest` costs three times as much, and lets go of the interpreter for every request."""
    return hmac.new(key, digestmod="sha256")


class Submit(msgspec.Struct, frozen=True, array_like=True):
    """Commands to be applied, in order, as one unit of the caller; at most COMMANDS_MAX.

    `wait_ms`: how long an empty claim or a held lock may wait for its turn; 0 answers at once.
    `owners`: for each command the user whose sessions and claims it may touch, "" for all; see `node.owners`.
    """

    commands: list[AnyCommand]
    wait_ms: int = 0
    owners: list[str] = []


def weight_of(commands: Sequence[AnyCommand]) -> int:
    """What these commands may cost to apply, in commands: one about many tasks counts as many."""
    return len(commands) + sum(
        len(command.tasks) - 1 if type(command) is TasksComplete else max(0, command.max_tasks - 1)
        for command in commands
        if type(command) in (TasksComplete, TaskClaim)
    )


def grants_of(commands: Sequence[AnyCommand]) -> int:
    """How many tasks these may hand out. If any, they wait at a node whose rows are behind."""
    granting = [command for command in commands if type(command) in (TaskClaim, TaskAssign)]
    return weight_of(granting) if granting else 0


class Submitted(msgspec.Struct, frozen=True, array_like=True):
    """One outcome a command, in the same order."""

    outcomes: list[Accepted | Rejected]


class Refusal(msgspec.Struct, frozen=True, array_like=True):
    """Why a node did not answer with outcomes: `unknown` tells whether the commands may still be applied."""

    unknown: bool
    reason: str


class NewMember(msgspec.Struct, frozen=True, array_like=True):
    """Who shall become a member, and where it listens for the others."""

    id: str
    address: str


class Changed(msgspec.Struct, frozen=True, array_like=True):
    """What became of a change of membership: `code` is empty, or one of `contract`'s with the reason."""

    code: str = ""
    reason: str = ""


class ReadIndex(msgspec.Struct, frozen=True, array_like=True):
    """The revision a linearizable read must have seen."""

    revision: int


encode = msgspec.msgpack.Encoder().encode
decode_submit = msgspec.msgpack.Decoder(Submit).decode
decode_submitted = msgspec.msgpack.Decoder(Submitted).decode
decode_new_member = msgspec.msgpack.Decoder(NewMember).decode
decode_changed = msgspec.msgpack.Decoder(Changed).decode
decode_refusal = msgspec.msgpack.Decoder(Refusal).decode
decode_read_index = msgspec.msgpack.Decoder(ReadIndex).decode
decode_plain: Any = msgspec.msgpack.Decoder().decode
