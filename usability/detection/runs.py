"""The fold of routine observations while their desk is quiet, so that none of them can cause an output.

A *run* of consecutive counts on the same item is folded at once, at little more than the cost of a single count.
"""

from collections.abc import Container

from usability.detection import engine, ordering
from usability.detection.decisions import LeftOut
from usability.detection.desk import Desk
from usability.detection.detector import COUNTS, ROUTINE
from usability.detection.observations import Observation
from usability.detection.practice import NO_NORMS
from usability.detection.student import StudentState


def is_routine(observation: Observation, session_ids: Container[str]) -> bool:
    """Return whether `observation` has a `ROUTINE` type and a positive value, and does not begin a new session."""
    return (
        observation.metric_type in ROUTINE
        and observation.value > 0
        and (observation.session_id in session_ids or not observation.session_id)
    )


def take_quiet(desk: Desk, clock_ms: int, *, quiet_until_ms: int) -> list[Observation]:
    """Remove and return the buffer's leading routine observations that are due by `clock_ms` and still quiet."""
    pending, session_ids, taken = desk.pending, desk.student.session_ids, 0
    for observation in pending:
        is_due = ordering.in_order_at(observation) <= clock_ms
        if not (is_due and observation.at_ms < quiet_until_ms and is_routine(observation, session_ids)):
            break
        taken += 1
    quiet = pending[:taken]
    del pending[:taken]
    return quiet


def fold(student: StudentState, quiet: list[Observation]) -> list[LeftOut]:
    """Fold the result of `take_quiet` with the student's plan, and return what a detector failed on."""
    left_out: list[LeftOut] = []
    run: list[Observation] = []
    for observation in quiet:
        is_count = observation.metric_type in COUNTS
        if run:
            if is_count and observation.item == run[0].item and observation.skill == run[0].skill:
                run.append(observation)
                continue
            left_out += _fold_run(student, run)
        if is_count and engine.starts_run(student, observation):
            run = [observation]
        else:
            run = []
            left_out += _fold_singly(student, [observation])
    return left_out + _fold_run(student, run) if run else left_out


def _fold_run(student: StudentState, run: list[Observation]) -> list[LeftOut]:
    try:
        engine.fold_run(student, run, student.plan)
    except Exception:  # noqa: BLE001  folding them singly finds the one that is at fault
        return _fold_singly(student, run)
    return []


def _fold_singly(student: StudentState, quiet: list[Observation]) -> list[LeftOut]:
    left_out = []
    for observation in quiet:
        try:
            engine.fold(student, observation, student.plan, NO_NORMS)  # only answers need the norms
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            left_out.append(LeftOut.of(observation, error))
    return left_out
