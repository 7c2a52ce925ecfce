"""The content of a membership entry, and pure functions that derive the next membership from it.

A membership takes effect on a member as soon as it is in that member's journal. Consecutive memberships
differ by at most one voter, so their majorities overlap (Ongaro, "Consensus: Bridging Theory and Practice",
4.1 to 4.3).
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

KIND = b"\x04"
"""Kind byte of a membership entry; pysyncobj's own kinds are 0 to 3."""
FILE_NAME = "membership.json"
NAME_LENGTH_MAX = 255
"""The longest id or address. A membership with a longer one cannot be decoded."""

_Name = Annotated[str, Meta(max_length=NAME_LENGTH_MAX)]


class MemberConfig(Struct, frozen=True, array_like=True):
    """One member of a membership.

    `address` is where it was last known to listen; the member's own greeting overrides it. `votes` is False
    for a learner. `instance` identifies the data directory that caught up before the promotion, and is empty
    for founders.
    """

    id: _Name
    address: _Name
    votes: bool
    instance: _Name = ""


class Members(Struct, frozen=True, array_like=True):
    """A membership. `index` and `term` are those of its log entry, or 0 if it comes from the configuration."""

    index: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    configs: tuple[MemberConfig, ...]
    term: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0

    @property
    def place(self) -> tuple[int, int]:
        """The sort key of memberships: the greater one is the later.

        The term comes first, because an entry that was never committed may have a higher index than the one
        that a later leader committed instead.
        """
        return self.term, self.index

    @property
    def voters(self) -> frozenset[str]:
        """The ids of the voting members."""
        return frozenset(member.id for member in self.configs if member.votes)

    @property
    def learners(self) -> tuple[str, ...]:
        """The ids of the members that are still catching up and do not vote."""
        return tuple(member.id for member in self.configs if not member.votes)

    def find(self, node_id: str) -> MemberConfig | None:
        """Return the member with this id, or None."""
        return next((member for member in self.configs if member.id == node_id), None)

    def with_learner(self, index: int, node_id: str, address: str) -> Members:
        """Return this membership with a learner added."""
        return Members(index, (*self.configs, MemberConfig(node_id, address, False)))

    def with_promoted(self, index: int, node_id: str, instance: str, address: str) -> Members:
        """Return this membership with a learner promoted to voter, under its current instance and address.

        The address it was added with may be wrong, in which case nobody would find it after a restart of all
        members.
        """
        return Members(
            index,
            tuple(
                MemberConfig(member.id, address or member.address, True, instance)
                if member.id == node_id
                else member
                for member in self.configs
            ),
        )

    def without(self, index: int, node_id: str) -> Members:
        """Return this membership with `node_id` removed."""
        return Members(index, tuple(member for member in self.configs if member.id != node_id))

    def at(self, index: int) -> Members:
        """Return the same members with another entry index."""
        return Members(index, self.configs)


class NotMembers(ValueError):
    """The bytes are not a valid membership: they come from a later version, or are damaged."""


_decoder = msgspec.msgpack.Decoder(Members)


def encode(members: Members) -> bytes:
    """Return the body of a membership entry, without its kind byte."""
    return msgspec.msgpack.encode(members)


def decode(data: bytes) -> Members:
    """Decode the body of a membership entry. Raises NotMembers."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise NotMembers(f"these bytes are no membership: {error}") from error


def in_command(command: bytes) -> Members | None:
    """Return the membership in a log entry's command, or None for another kind of entry."""
    return decode(command[1:]) if command[:1] == KIND else None


def configured(node_id: str, address: str, peers: tuple[tuple[str, str], ...]) -> Members:
    """Return the configured founders: this node and its (id, address) `peers`, sorted by id."""
    configs = [MemberConfig(node_id, address, True), *(MemberConfig(peer, at, True) for peer, at in peers)]
    return Members(0, tuple(sorted(configs, key=lambda member: member.id)))
