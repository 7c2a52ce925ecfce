"""The messages that members exchange, as a closed msgpack schema that cannot name code or classes.

Every message travels in an envelope with the sender's term, so a response from an older term can always be
recognised. Decoding raises `Malformed` for anything outside the schema. The transport enforces size limits
before that.
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from coordination.log.members import Members

Index = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Name = Annotated[str, Meta(max_length=255)]
Blob = bytes


class Malformed(ValueError):
    """A peer sent bytes that are not a valid message."""


class Greeting(Struct, frozen=True, array_like=True, tag="greeting"):
    """The first message on a connection in each direction, repeated when its standing, members or version change.

    - `history`: whether the sender's directory has a term, a vote or entries.
    - `address`: where the sender listens.
    - `members`: the sender's current membership.
    - `acknowledged`: if the sender leads, the last index that the receiver acknowledged in this term;
      otherwise 0.
    - `data_version`: the newest data version that the sender knows.
    - `cluster_version`: the data version that the sender's cluster uses. Both are 0 from a release that did
      not send them yet.
    """

    cluster_id: Name
    instance: Name
    standing: Name
    history: bool
    address: Name
    members: Members
    acknowledged: Index = 0
    data_version: Index = 0
    cluster_version: Index = 0


class AppendEntries(Struct, frozen=True, array_like=True, tag="append"):
    """Raft's AppendEntries. `round` numbers the leader's broadcasts, and is echoed in the response."""

    term: Index
    commit_index: Index
    previous_index: Index
    previous_term: Index
    round: Index
    entries: list[tuple[Blob, Index, Index]]


class AppendAnswer(Struct, frozen=True, array_like=True, tag="appended"):
    """The response to AppendEntries, or to a completed snapshot.

    On success, every entry below `next_index` is on the sender's disk and matches the leader's log. `counted`
    is False while the sender may not count towards majorities, and `instance` then names the directory to
    admit.
    """

    next_index: Index
    success: bool
    round: Index
    counted: bool
    instance: Name


class SnapshotChunk(Struct, frozen=True, array_like=True, tag="chunk"):
    """A piece of the snapshot up to (index, snapshot_term), with the encoded membership as of that entry.

    It implies nothing about the receiver's log or commit index.
    """

    term: Index
    index: Index
    snapshot_term: Index
    total: Index
    offset: Index
    round: Index
    data: Blob
    members: Blob = b""


class ChunkWanted(Struct, frozen=True, array_like=True, tag="wanted"):
    """A request for the next chunk: the sender has the snapshot (index, snapshot_term) up to `offset`."""

    index: Index
    snapshot_term: Index
    offset: Index
    round: Index


class RequestVote(Struct, frozen=True, array_like=True, tag="vote?"):
    """Raft's RequestVote. `transfer` means the leader asked for this election, so voters must not ignore it."""

    term: Index
    last_log_index: Index
    last_log_term: Index
    transfer: bool


class VoteGranted(Struct, frozen=True, array_like=True, tag="vote!"):
    """The sender's one vote in this term, already synced to its disk."""

    term: Index


class PreVote(Struct, frozen=True, array_like=True, tag="prevote?"):
    """A poll of whether the receiver would vote for the sender in `term`. It changes no state at either end."""

    term: Index
    last_log_index: Index
    last_log_term: Index


class PreVoteGranted(Struct, frozen=True, array_like=True, tag="prevote!"):
    """The sender would vote in `term`. A `term` of 0 is a refusal, and the envelope carries the newer term."""

    term: Index


class Forward(Struct, frozen=True, array_like=True, tag="command"):
    """A payload forwarded to the leader for appending. `request_id` is a counter local to the sender."""

    request_id: Index
    payload: Blob


class ForwardAnswer(Struct, frozen=True, array_like=True, tag="placed"):
    """The index and term of a forwarded payload, or a pysyncobj FAIL_REASON in `error` if it was not appended."""

    request_id: Index
    error: Annotated[int, Meta(ge=0, le=7)]
    log_index: Index
    log_term: Index


class TimeoutNow(Struct, frozen=True, array_like=True, tag="takeover"):
    """The leader's request that the receiver start an election immediately."""

    term: Index


class ReadRequest(Struct, frozen=True, array_like=True, tag="read?"):
    """A follower's request for the read index of a linearizable read."""

    request_id: Index


class ReadAnswer(Struct, frozen=True, array_like=True, tag="read!"):
    """The read index, which covers every write acknowledged before the request, or 0 if the sender does not lead."""

    request_id: Index
    index: Index


class Admission(Struct, frozen=True, array_like=True, tag="admitted"):
    """The leader's permission for directory `instance`, caught up to `index`, to count towards majorities."""

    term: Index
    instance: Name
    index: Index


class Dismissal(Struct, frozen=True, array_like=True, tag="dismissed"):
    """Notice that the receiver is not in the committed membership at (`term`, `index`).

    `removed` is True if it used to be a member, and False if it has yet to be added.
    """

    index: Index
    removed: bool
    term: Index = 0


Message = (
    Greeting
    | AppendEntries
    | AppendAnswer
    | SnapshotChunk
    | ChunkWanted
    | RequestVote
    | VoteGranted
    | PreVote
    | PreVoteGranted
    | Forward
    | ForwardAnswer
    | TimeoutNow
    | ReadRequest
    | ReadAnswer
    | Admission
    | Dismissal
)


class Envelope(Struct, frozen=True, array_like=True):
    """A message with the sender's term."""

    sender_term: Index
    message: Message


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Envelope)


def encode(sender_term: int, message: Message) -> bytes:
    """Encode a message in its envelope."""
    return _encoder.encode(Envelope(sender_term, message))


def decode(data: bytes) -> Envelope:
    """Decode an envelope. Raises Malformed."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(str(error)) from error
