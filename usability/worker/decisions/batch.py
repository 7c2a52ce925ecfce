"""Writing a batch of decisions: numbering them, and leaving out those that must not or cannot be stored."""

import datetime as dt
import logging
import uuid
from typing import TYPE_CHECKING

from django.db import DataError, IntegrityError, connection, transaction
from msgspec.structs import replace
from prometheus_client import Counter

from gaia_site.database.compiled import Parameter, compiled_once
from usability.detection.classroom import (
    AppHealth,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
    Recovered,
)
from usability.models import Enrollment
from usability.push import hint_after_commit
from usability.services.numbering import take_seqs_of_free
from usability.worker.decisions.alerts import close_alert
from usability.worker.decisions.class_cards import open_card, resume_card, update_card
from usability.worker.decisions.episodes import close_episode, end_lost, write_episode, write_recovery
from usability.worker.decisions.kinds import (
    ClassDecision,
    EpisodeDecision,
    HeldCard,
    Lost,
    WritableDecision,
    alert_id_of_decision,
)
from usability.worker.decisions.rows import DecidedRows

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from django.db.models import QuerySet


log = logging.getLogger("gaia.detection")

type Numbered = tuple[uuid.UUID, int, WritableDecision]
"""A decision, with its classroom and its sequence number in that classroom."""

DECISIONS = Counter("gaia_detection_decisions_total", "Decisions of detection that were written", ["kind"])
REFUSED = Counter("gaia_detection_refused_total", "Decisions dropped because PostgreSQL rejected them")


def write(decided: Mapping[uuid.UUID, Sequence[WritableDecision]], *, now: dt.datetime) -> set[uuid.UUID]:
    """Write each classroom's decisions in order, and return the classrooms that were written.

    Must be called inside a transaction. Hints about urgent changes are sent after the commit.

    A classroom is skipped, without waiting, if it no longer exists or another transaction (such as a roster
    import) has locked its row. For a student who has left the class or was erased, only the end of an episode
    is written. A decision that PostgreSQL rejects is dropped, except that a concurrent delete of a referenced
    row fails the commit instead.
    """
    assert connection.in_atomic_block, "decisions are written within the transaction that checks the owner"
    first_seqs = take_seqs_of_free(
        {classroom_id: len(decisions_of_class) for classroom_id, decisions_of_class in decided.items()}
    )
    numbered = [
        (classroom_id, seq, decision)
        for classroom_id, first_seq in first_seqs.items()
        for seq, decision in enumerate(decided[classroom_id], start=first_seq)
    ]
    for *_, decision in _write_storable(numbered, now):
        DECISIONS.labels(type(decision).__name__).inc()
    return set(first_seqs)


def _write_storable(numbered: list[Numbered], now: dt.datetime) -> list[Numbered]:
    """Write the decisions and return those that changed something, bisecting to isolate any that PostgreSQL rejects.

    A single rejected decision is retried once before it is dropped, because it may have raced with another
    writer that opened an event of the same kind.
    """
    for _ in range(2 if len(numbered) == 1 else 1):
        try:
            with transaction.atomic():
                return _write_batch(numbered, now)
        except (IntegrityError, DataError) as error:
            error_type = type(error.__cause__).__name__  # only the type, because the message quotes the row
    if half := len(numbered) // 2:
        return _write_storable(numbered[:half], now) + _write_storable(numbered[half:], now)
    REFUSED.inc()
    log.error("decision_refused", extra={"classroom": str(numbered[0][0]), "error": error_type})
    return []


def _write_batch(numbered: list[Numbered], now: dt.datetime) -> list[Numbered]:
    decisions = [decision for *_, decision in numbered]
    enrollments = _enrollments_of(decisions)
    rows = DecidedRows(
        episodes=[
            decision.episode
            for decision in decisions
            if isinstance(decision, EpisodeDecision | EpisodeClosed)
        ],
        events=[
            decision.event_id for decision in decisions if isinstance(decision, Lost) and decision.event_id
        ],
        alerts={
            alert_id_of_decision(decision) for decision in decisions if not isinstance(decision, AppHealth)
        },
    )
    written = [
        (classroom_id, seq, decision)
        for classroom_id, seq, decision in numbered
        if _may_be_written(decision, classroom_id, enrollments)
        and _write_one(rows, classroom_id, _without_unenrolled(enrollments, classroom_id, decision), seq, now)
    ]
    rows.store()
    # A change of wording alone gets no hint and waits for the sockets' next poll. While a class is stuck,
    # every answer causes one.
    for classroom_id, seq in rows.urgent_seqs().items():
        hint_after_commit(classroom_id, seq)
    return written


def _student_of(decision: WritableDecision) -> str | None:
    """Return the student that the decision is about, or None if it is not about one student."""
    if isinstance(decision, EpisodeDecision | EpisodeClosed):
        return decision.episode.student_id
    return decision.student_id if isinstance(decision, Recovered | AppHealth) else None


def _enrollments_of(decisions: Sequence[WritableDecision]) -> set[tuple[uuid.UUID, str]]:
    """Return the current (classroom, student) enrollments of the students that the decisions are about."""
    wanted = {student_id for decision in decisions if (student_id := _student_of(decision)) is not None}
    wanted.update(*(decision.card.students for decision in decisions if isinstance(decision, ClassDecision)))
    return set(_current_enrollments(student_ids=list(wanted)))


@compiled_once
def _current_enrollments(*, student_ids: Parameter) -> QuerySet[Enrollment]:
    enrollments = Enrollment.objects.current().filter(student_id__in=student_ids.as_texts())
    return enrollments.order_by().values_list("classroom", "student")


def _may_be_written(
    decision: WritableDecision, classroom_id: uuid.UUID, enrollments: set[tuple[uuid.UUID, str]]
) -> bool:
    """Return whether the decision may be written: its student, if any, is still enrolled, or it ends an episode.

    A worker remembers a student for two hours, and would otherwise report one who has moved or was erased as
    idle.
    """
    student_id = _student_of(decision)
    return (
        student_id is None or isinstance(decision, EpisodeClosed) or (classroom_id, student_id) in enrollments
    )


def _without_unenrolled(
    enrollments: set[tuple[uuid.UUID, str]], classroom_id: uuid.UUID, decision: WritableDecision
) -> WritableDecision:
    """Keep only enrolled students on a class-wide card, so that it cannot bring back one who was just erased."""
    if not isinstance(decision, ClassDecision):
        return decision
    students = tuple(
        student_id for student_id in decision.card.students if (classroom_id, student_id) in enrollments
    )
    return replace(decision, card=replace(decision.card, students=students))


def _write_one(
    rows: DecidedRows, classroom_id: uuid.UUID, decision: WritableDecision, seq: int, now: dt.datetime
) -> bool:
    match decision:
        case EpisodeOpened() | EpisodeUpdated() | EpisodeEscalated():
            return write_episode(rows, classroom_id, decision, seq, now)
        case EpisodeClosed(episode):
            return close_episode(rows, episode, seq, now)
        case Recovered():
            return write_recovery(rows, classroom_id, decision, seq, now)
        case HeldCard() if alert_id_of_decision(decision) in rows.alerts:
            return resume_card(rows, decision, seq)
        case ClassStuckOpened(card, interrupts, held_back):
            return open_card(rows, card, seq, now, interrupts=interrupts, held_back=held_back)
        case ClassStuckUpdated():
            return update_card(rows, decision, seq, now)
        case ClassStuckClosed(card, _):
            return close_alert(rows, uuid.UUID(card.id), seq, now, {"closed_by": "evidence"})
        case Lost():
            return end_lost(rows, decision, seq, now)
        case AppHealth():
            # This concerns the app, not a student, and ingest already counts it by item and hour.
            return False
