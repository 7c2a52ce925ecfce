"""Affinities: how well a session suits a lesson, within a time window if it has one."""

import uuid
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from coordination import selectors
from coordination.access import Caller
from coordination.errors import InvalidError, NotFound, RejectedError
from coordination.machine import commands
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Done
from coordination.models import SessionAffinity, new_id
from coordination.services.submitting import end_unix_ms, id_or_fresh, submit_one, unix_ms

_WINDOW = ("time_window_start", "time_window_end")


def set_affinity(
    session_name: str,
    lesson_id: uuid.UUID | None,
    affinity_score: float = 1.0,
    *,
    by: Caller,
    time_window_start: datetime | None = None,
    time_window_end: datetime | None = None,
) -> tuple[uuid.UUID, int]:
    """Create or replace a session's affinity for a lesson. Return its id and the revision.

    An affinity without a lesson applies to any task for whose lesson the session has no affinity. Raises
    RejectedError `conflict` if the session already has the maximum number of affinities, all set by this function.
    """
    _check(affinity_score, time_window_start, time_window_end)
    affinity_id = selectors.affinity_id(session_name, lesson_id) or new_id()
    command = commands.AffinitySet(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        affinity_id=str(affinity_id),
        session_name=session_name,
        lesson_id=str(lesson_id or ""),
        score_milli=round(affinity_score * 1000),
        window_start_ms=unix_ms(time_window_start),
        window_end_ms=end_unix_ms(time_window_end),
        waits_for_window=True,
        makes_room=True,
    )
    try:
        _, revision = submit_one(command, by, Done)
    except RejectedError as refused:
        if refused.code != RejectionCode.OVERLOADED:
            raise
        # The session is at its limit. Waiting will not help, so report a conflict. The state machine has to
        # keep `overloaded`, because it remembers outcomes and older logs must replay to the same state.
        raise RejectedError(
            RejectionCode.CONFLICT, refused.detail, refused.data, refused.revision
        ) from refused
    return affinity_id, revision


def update_affinity(affinity_id: uuid.UUID, changes: Mapping[str, Any], *, by: Caller) -> int:
    """Change `affinity_score`, `time_window_start` or `time_window_end`. Return the revision.

    None removes a bound of the window. Raises NotFound or InvalidError, or RejectedError if the affinity was
    deleted or its window was changed too recently for the row to show it.
    """
    row = _row_of(affinity_id)
    _check(*(changes.get(name, getattr(row, name)) for name in ("affinity_score", *_WINDOW)))
    command = commands.AffinityUpdate(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=row.session.session_name,
        lesson_id=str(row.lesson_id or ""),
        score_milli=round(changes["affinity_score"] * 1000) if "affinity_score" in changes else None,
        window_start_ms=unix_ms(changes["time_window_start"]) if "time_window_start" in changes else None,
        window_end_ms=end_unix_ms(changes["time_window_end"]) if "time_window_end" in changes else None,
    )
    return submit_one(command, by, Done)[1]


def mark_affinity_used(affinity_id: uuid.UUID, *, by: Caller) -> int:
    """Mark an affinity as used now, as every assignment does. Return the revision. Raises NotFound."""
    return update_affinity(affinity_id, {}, by=by)


def delete_affinity(affinity_id: uuid.UUID, *, by: Caller) -> int:
    """Delete an affinity and return the revision. Raises NotFound."""
    row = _row_of(affinity_id)
    command = commands.AffinityDelete(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        session_name=row.session.session_name,
        lesson_id=str(row.lesson_id or ""),
    )
    return submit_one(command, by, Done)[1]


def _check(score: float, start: datetime | None, end: datetime | None) -> None:
    """Validate as the state machine does, but raise errors that name the field."""
    if not 0.0 <= score <= 1.0:
        raise InvalidError("affinity_score", "must be between 0 and 1")
    if start and end and start >= end:
        raise InvalidError("time_window_end", "must be after time_window_start")


def _row_of(affinity_id: uuid.UUID) -> SessionAffinity:
    row = SessionAffinity.objects.select_related("session").filter(pk=affinity_id).first()
    if row is None:
        raise NotFound("affinity", affinity_id)
    return row
