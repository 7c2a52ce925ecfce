"""Checkpoints: the stored states of rooms, from which a worker that takes over continues."""

import datetime as dt
import uuid
from typing import TYPE_CHECKING

from usability.detection import classroom as room_fold
from usability.models import Classroom, RoomCheckpoint
from usability.policies import REBUILD, to_ms
from usability.worker.ownership import CLOCK_AHEAD

if TYPE_CHECKING:
    from usability.detection.classroom import ClassroomState


def row_of(state: ClassroomState, now: dt.datetime) -> RoomCheckpoint:
    """Encode `state` as an unsaved checkpoint."""
    return RoomCheckpoint(
        classroom_id=uuid.UUID(state.classroom_id),
        clock_ms=state.clock_ms,
        state=room_fold.encode(state),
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


def load(classroom_id: uuid.UUID, now: dt.datetime) -> ClassroomState | None:
    """Return the stored state.

    Return None if it is missing, unreadable, older than `REBUILD`, in the future or from other detectors.
    """
    checkpoint = RoomCheckpoint.objects.filter(classroom=classroom_id).first()
    if checkpoint is None or not to_ms(now - REBUILD) <= checkpoint.clock_ms <= to_ms(now + CLOCK_AHEAD):
        return None
    return room_fold.decode(bytes(checkpoint.state))


def discard(classroom_id: uuid.UUID) -> None:
    """Delete the classroom's checkpoint, so that its state is rebuilt from the stored rows."""
    RoomCheckpoint.objects.filter(classroom=classroom_id).delete()
