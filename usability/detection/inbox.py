"""An *inbox*: what has arrived for a quiet desk, kept unfolded until it could matter or somebody reads the desk.

Five in six observations are routine, and nearly none of those changes what a teacher sees. The detectors say for
how long that is certain (`engine.quiet_until_ms`), which is usually up to 30 s. Until then the desk has an inbox,
and observations that arrive in order are appended to it without unpacking the desk. The routine ones are later
folded together (`runs`). Any other makes the desk due when that observation is.

This only saves work. Whoever reads the desk finds it as if each observation had been folded when it was due.
"""

from operator import attrgetter

import msgspec
from msgspec.structs import astuple

from usability.detection.desk import Desk, Key, PackedDesk
from usability.detection.observations import Observation

# The most observations that an inbox takes in one step. A flood goes to the reorder buffer, which has its own limit.
ARRIVALS_MAX = 256
# A desk with more observations than this in its reorder buffer is flooded, and too large for an inbox.
PENDING_MAX = 16
# What a desk and its inbox may take together. The rest of 4 KiB is for their objects and the class's own state.
WITH_DESK_BYTES = 3200
USEFUL_BYTES = 400  # A desk with less room than this, about four counts, has no inbox.

# An observation is stored as an *entry*, after a *context* with the fields that usually repeat. The context is left
# out if it is that of the previous entry. Student and app are those of the desk.
_FIELDS = Observation.__struct_fields__
_CONTEXT = slice(_FIELDS.index("session_id"), _FIELDS.index("sdk"))
_CONTEXT_LENGTH = len(_FIELDS[_CONTEXT])
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_received_ms_of, _sdk_of = attrgetter("received_ms"), attrgetter("sdk")
_ARRAY_16 = b"\xdc"  # see "array format family" in the MessagePack specification


class Inbox(msgspec.Struct, gc=False):
    """The observations that are waiting for a desk, and what must be known of the desk to accept more.

    Earlier states share an inbox, so a step may only modify its own copy.
    """

    session_ids: tuple[str, ...]
    due_ms: int  # the desk's place in the agenda
    latest_ms: int  # (latest_ms, latest_id): the desk's latest observation, including those in here
    latest_id: str
    packed: bytes = b""  # contexts and entries in MessagePack
    size: int = 0  # how many of those there are
    context_at: int = 0  # the offset of the last context
    arrivals: list[Observation] | None = None  # what follows them, during a step

    def pack(self) -> None:
        """Append the arrivals to the packed observations."""
        packed, size, context = self.packed, self.size, None
        for one in self.arrivals or ():
            if (own := astuple(one)[_CONTEXT]) != context:
                context, encoded = own, _encode(own)
                if not packed.startswith(encoded, self.context_at):
                    self.context_at, packed, size = len(packed), packed + encoded, size + 1
            packed += _encode((one.id, one.metric_type, one.value, one.at_ms, one.received_ms, one.sdk))
            size += 1
        self.packed, self.size, self.arrivals = packed, size, None

    def deliver(self, key: Key, desk: Desk) -> None:
        """Put the observations into the desk's reorder buffer, as their receipt would have done."""
        delivered = _unpacked(key, self.size, self.packed) if self.size else []
        delivered += self.arrivals or ()
        if delivered:
            desk.seen_ms = max(desk.seen_ms, *map(_received_ms_of, delivered))
            desk.is_page = desk.is_page or any(map(_sdk_of, delivered))
            desk.pending += delivered
        desk.due_ms = self.due_ms

    def fits(self, desk: PackedDesk) -> bool:
        """Return whether `desk` and this inbox are within their share of memory.

        A compressed desk has none to spare: its open episodes also take room in the class's own state.
        """
        size = len(desk.payload) + len(desk.record) + (len(self.packed) or USEFUL_BYTES)
        return size <= WITH_DESK_BYTES and not desk.is_compressed


def empty_inbox(desk: Desk, due_ms: int) -> Inbox:
    """Return a new inbox for `desk`."""
    student = desk.student
    latest = student.watermark_ms, student.watermark_id
    if desk.pending:
        latest = max(latest, (desk.pending[-1].at_ms, desk.pending[-1].id))
    return Inbox(student.session_ids, due_ms, *latest)


def _unpacked(key: Key, size: int, packed: bytes) -> list[Observation]:
    (student_id, app_name), observations = key, []
    for fields in _decode(_ARRAY_16 + size.to_bytes(2) + packed):
        if len(fields) == _CONTEXT_LENGTH:
            context = fields
        else:
            id_, kind, value, at_ms, received_ms, sdk = fields
            observations.append(
                Observation(id_, student_id, app_name, kind, value, at_ms, received_ms, *context, sdk)  # type: ignore[call-arg]
            )
    return observations
