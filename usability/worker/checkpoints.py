"""Checkpoints: the stored states of rooms, from which a worker that takes over continues.

A row can reach detection after rows that were received later, so the clock of a state does not tell exactly which
rows it includes. A checkpoint therefore lists the ids of its latest rows. The successor reads back as far as a row
can be delayed, and leaves those out.
"""

import datetime as dt
import uuid
from compression import zstd
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from gaia_site.database.compiled import Parameter, compiled_once
from usability.detection import classroom as room_fold
from usability.models import Classroom, RoomCheckpoint
from usability.policies import REBUILD, to_ms
from usability.worker.ownership import CLOCK_AHEAD

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from usability.detection.classroom import ClassroomState

# PostgreSQL would compress the value too, but takes six times as long and leaves a quarter more.
_COMPRESSION: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: True,
}


class Checkpoint(NamedTuple):
    """A room's state, and the concatenated ids of the latest rows that it includes."""

    state: ClassroomState
    folded_ids: bytes


def row_of(checkpoint: Checkpoint, now: dt.datetime) -> RoomCheckpoint:
    """Encode `checkpoint` as an unsaved row."""
    state, folded_ids = checkpoint
    parts = msgspec.msgpack.encode((room_fold.encode(state), folded_ids))
    return RoomCheckpoint(
        classroom_id=uuid.UUID(state.classroom_id),
        clock_ms=state.clock_ms,
        state=zstd.compress(parts, options=_COMPRESSION),
        saved_at=now,
    )


def store(rows: list[RoomCheckpoint]) -> None:
    """Replace the checkpoints of these classrooms, skipping deleted ones. Call this inside `ownership.fenced`."""
    if not rows:
        return
    existing = Classroom.objects.hold(row.classroom_id for row in rows)
    RoomCheckpoint.objects.bulk_create(
        [row for row in rows if row.classroom_id in existing],
        update_conflicts=True,
        unique_fields=["classroom"],
        update_fields=["clock_ms", "state", "saved_at"],
    )


def load(classroom_id: uuid.UUID, now: dt.datetime) -> Checkpoint | None:
    """Return the stored checkpoint.

    Return None if it is missing, unreadable, older than `REBUILD`, in the future or from other detectors.
    """
    found = _stored(
        classroom_id=classroom_id, first_ms=to_ms(now - REBUILD), last_ms=to_ms(now + CLOCK_AHEAD)
    )
    if not found:
        return None
    try:
        snapshot, folded_ids = msgspec.msgpack.decode(zstd.decompress(found[0]), type=tuple[bytes, bytes])
    except zstd.ZstdError, msgspec.DecodeError:
        return None
    state = room_fold.decode(snapshot)
    return None if state is None else Checkpoint(state, folded_ids)


@compiled_once
def _stored(*, classroom_id: Parameter, first_ms: Parameter, last_ms: Parameter) -> QuerySet[RoomCheckpoint]:
    usable = RoomCheckpoint.objects.filter(pk=classroom_id, clock_ms__gte=first_ms, clock_ms__lte=last_ms)
    return usable.values_list("state", flat=True)


def discard(classroom_id: uuid.UUID) -> None:
    """Delete the classroom's checkpoint, so that its state is rebuilt from the stored rows."""
    RoomCheckpoint.objects.filter(classroom=classroom_id).delete()
