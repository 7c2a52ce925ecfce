"""The HTTP protocol between web processes and nodes: request signing, limits and msgpack messages.

A request carries `Authorization: GAIA <unix ms>.<hex hmac-sha256>`. The HMAC covers the method, path,
timestamp and body, under a key derived from CLUSTER_SECRET. A body is decoded only after its signature is
verified.
"""

import hashlib
import hmac
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coordination.machine.commands import AnyCommand, TaskAssign, TaskClaim, TasksComplete
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Accepted, ClaimAnswer, Rejected

AUTH_SCHEME = "GAIA"
STALE_HEADER = "X-Raft-Stale"
CLOCK_SKEW_MS_MAX = 300_000
"""How long a signature is valid, which limits the replay of a recorded request."""

BODY_BYTES_MAX = 16 * 1024 * 1024
COMMANDS_MAX = 10_000
WAIT_MS_MAX = 60_000

HELD_BACK = Rejected(
    revision=0,
    code=RejectionCode.OVERLOADED,
    detail="too many claims were waiting ahead of this one: retry with the same Idempotency-Key",
)
"""The outcome of a claim that timed out under backpressure. It never reached the log, so a retry is decided afresh.
"""


def derive_key(secret: str) -> bytes:
    """Derive the 32-byte key that signs requests to a node from CLUSTER_SECRET (RFC 5869)."""
    kdf = HKDF(algorithm=SHA256(), length=32, salt=b"gaia", info=b"web to node, version 1")
    return kdf.derive(secret.encode())


def sign(key: bytes, method: str, path: str, body: bytes, at_ms: int) -> str:
    """Return the Authorization header for a request. `path` includes the query string."""
    return f"{AUTH_SCHEME} {at_ms}.{_mac(key, method, path, body, at_ms)}"


def signed_at(key: bytes, header: str, method: str, path: str, body: bytes) -> int | None:
    """Verify `header` for this request. Return the signer's timestamp, or None if the signature is invalid."""
    scheme, _, rest = header.partition(" ")
    moment, _, mac = rest.partition(".")
    if scheme != AUTH_SCHEME or not moment.isdecimal() or len(moment) > 15:
        return None
    is_right = mac.isascii() and hmac.compare_digest(mac, _mac(key, method, path, body, int(moment)))
    return int(moment) if is_right else None


def sign_clock(key: bytes, header: str, now_ms: int) -> str:
    """Return the node's time, signed and bound to `header`, for a request whose timestamp is too far off."""
    return sign(key, "CLOCK", header, b"", now_ms)


def clock_in(key: bytes, header: str, answer: str) -> int | None:
    """Return the node's time from a `sign_clock` response to `header`, or None if `answer` is anything else."""
    return signed_at(key, answer, "CLOCK", header, b"")


def _mac(key: bytes, method: str, path: str, body: bytes, at_ms: int) -> str:
    mac = _keyed(key).copy()
    mac.update(b"\n".join((method.encode(), path.encode(), str(at_ms).encode(), body)))
    return mac.hexdigest()


@lru_cache(maxsize=8)
def _keyed(key: bytes) -> hmac.HMAC:
    """Return a keyed HMAC to copy. `hmac.digest` costs three times as much and releases the GIL on every request."""
    return hmac.new(key, digestmod="sha256")


class Submit(msgspec.Struct, frozen=True, array_like=True):
    """One caller's commands, to be applied in order. At most COMMANDS_MAX.

    `wait_ms` is how long a claim may wait for a task, or a lock request for its lock; 0 means no waiting.
    `owners` names, for each command, the user whose sessions and claims it may affect, or "" for any (see
    `node.owners`).

    `adds_lease_tokens` is always True. It keeps its place in the array for nodes of earlier releases, which
    otherwise add no token to commands that only name their session.

    `are_first_attempts` marks a batch of claims that will be repeated as long polls if they get nothing (see
    `WaitingClaims.claim_at_once`).
    """

    commands: list[AnyCommand]
    wait_ms: int = 0
    owners: list[str] = []
    adds_lease_tokens: bool = True
    are_first_attempts: bool = False


def sub_id(request_id: bytes, part: int) -> bytes:
    """Derive the id of command number `part` in a request that submits several commands."""
    return hashlib.blake2b(request_id + part.to_bytes(4, "big"), digest_size=16).digest()


def weight_of(commands: Sequence[AnyCommand]) -> int:
    """Return the cost of applying `commands`: one per command, or one per task for batch claims and completions."""
    weight = len(commands)
    for command in commands:
        if type(command) is TasksComplete:
            weight += len(command.tasks) - 1
        elif type(command) is TaskClaim:
            weight += max(0, command.max_tasks - 1)
    return weight


def grants_of(commands: Sequence[AnyCommand]) -> int:
    """Return the most tasks that `commands` can hand out. Commands that hand out any are subject to `node.throttle`."""
    granting = [command for command in commands if type(command) in (TaskClaim, TaskAssign)]
    return weight_of(granting) if granting else 0


def is_empty_claim(outcome: Accepted | Rejected) -> bool:
    """Return whether `outcome` is that of a valid claim that found no task, so that a long poll goes on waiting."""
    return type(outcome) is Accepted and type(outcome.value) is ClaimAnswer and not outcome.value.grants


class Submitted(msgspec.Struct, frozen=True, array_like=True):
    """The response to `Submit`: one outcome per command, in the same order.

    `is_from_follower` tells the client that it would save a round trip by sending its commands to the leader.
    """

    outcomes: list[Accepted | Rejected]
    is_from_follower: bool = False


class Refusal(msgspec.Struct, frozen=True, array_like=True):
    """The reason why a node returned no outcomes. `unknown` is True if the commands may still be applied."""

    unknown: bool
    reason: str


class NewMember(msgspec.Struct, frozen=True, array_like=True):
    """The id of a member to add, and the address at which it listens for peers."""

    id: str
    address: str


class Changed(msgspec.Struct, frozen=True, array_like=True):
    """The result of a membership change. `code` is empty on success, or else a refusal code from `contract`."""

    code: str = ""
    reason: str = ""


class ReadIndex(msgspec.Struct, frozen=True, array_like=True):
    """The revision that a linearizable read must reflect."""

    revision: int


encode = msgspec.msgpack.Encoder().encode
decode_submit = msgspec.msgpack.Decoder(Submit).decode
decode_submitted = msgspec.msgpack.Decoder(Submitted).decode
decode_new_member = msgspec.msgpack.Decoder(NewMember).decode
decode_changed = msgspec.msgpack.Decoder(Changed).decode
decode_refusal = msgspec.msgpack.Decoder(Refusal).decode
decode_read_index = msgspec.msgpack.Decoder(ReadIndex).decode
decode_plain: Any = msgspec.msgpack.Decoder().decode
