"""A desk's reorder buffer: which observations it accepts, and when they and the student's timers are due.

An observation is buffered until it is `REORDER_MS` (1 s) old in event time and `GATHER_MS` (0.25 s)
past its receipt. Observations up to a second late are thus folded in order, and a batch is seen as a whole.
An observation is skipped if it precedes one already folded for its student, is older than `late_s` on
receipt, or is marked late by the client. It stays in the database but raises no signal. Duplicates are
recognised by id. There are two exceptions:

- An outcome (answer, error, hint or completion) only has to be in order within its own type, because an app's
  server may send it long after the page has sent the keystrokes.
- A help request is signalled on receipt. But if it ends a silence of gaia.js, it may have overtaken a
  backlog. It then counts as activity only after waiting for that backlog, and the student's timers wait too.
"""

from bisect import bisect_left, insort
from operator import attrgetter

from usability.detection import engine
from usability.detection.desk import Desk
from usability.detection.kinds import HELP_REQUEST
from usability.detection.observations import Observation
from usability.detection.policy import Profile

REORDER_MS = 1000
GATHER_MS = 250
BACKLOG_MS = 30_000  # a sender of metrics this old is catching up after an outage
BACKLOG_GAP_MS = 5_000  # How long to wait for that sender's next batch before its silence counts.
# The same wait for gaia.js, whose batch may queue for 10 s behind the rest of the school, and then once more.
PAGE_GAP_MS = 30_000
# The most observations that a help request can hold up while it waits for the backlog it overtook.
HELD_MAX = 16
PENDING_LIMIT = 5000  # buffered observations per desk
AT_ONCE_IDS = 16

# The order in which one student's observations are folded.
_fold_order = attrgetter("at_ms", "id")


def is_too_late(observation: Observation, profile: Profile) -> bool:
    """Return whether `observation` is marked late, or was older than the profile's `late_s` on receipt."""
    return observation.late or observation.received_ms - observation.at_ms > profile.late_s * 1000


def buffer(desk: Desk, observation: Observation) -> bool:
    """Insert `observation` into the reorder buffer. Return False if it is too late or a duplicate."""
    order, pending = (observation.at_ms, observation.id), desk.pending
    if engine.is_new(desk.student, observation):
        if not pending or _fold_order(pending[-1]) < order:
            pending.append(observation)
            return True
        if not _is_buffered(pending, order):
            insort(pending, observation, key=_fold_order)
            return True
    return False


def _is_buffered(pending: list[Observation], order: tuple[int, str]) -> bool:
    index = bisect_left(pending, order, key=_fold_order)
    return index < len(pending) and _fold_order(pending[index]) == order


def was_folded_at_once(desk: Desk, observation: Observation) -> bool:
    """Return whether `observation` is a duplicate of one that was folded on receipt.

    Only the latest ids are remembered. An earlier id counts as a duplicate unless the observation is new to
    the reorder buffer, as it is if the clock that gave the id is behind.
    """
    ids = desk.student.record.at_once_ids
    if len(ids) < AT_ONCE_IDS or observation.id >= min(ids):
        return observation.id in ids
    return not engine.is_new(desk.student, observation) or _is_buffered(
        desk.pending, _fold_order(observation)
    )


def next_work_ms(desk: Desk) -> int:
    """Return the clock time at which `desk` next has work to do."""
    timers_ms, forget_ms = timers_at(desk), desk.seen_ms + engine.FORGET_MS
    due = min(forget_ms, timers_ms)
    if desk.pending and (settles_ms := settles_at(desk)) < due:
        return settles_ms
    return due


def timers_at(desk: Desk) -> int:
    """Return the clock time of the student's next timer, postponed while a backlog may still be arriving."""
    due_ms = desk.student.due_ms + REORDER_MS
    next_batch_ms = desk.seen_ms + (PAGE_GAP_MS if desk.is_page else BACKLOG_GAP_MS)
    if due_ms >= next_batch_ms:
        return due_ms
    latest_ms = max(desk.student.watermark_ms, desk.pending[-1].at_ms if desk.pending else 0)
    return next_batch_ms if desk.seen_ms - latest_ms > BACKLOG_MS or _is_help_ahead(desk) else due_ms


def _is_help_ahead(desk: Desk) -> bool:
    """Return whether the latest buffered observation is a help request that may have overtaken a backlog.

    Folding it now would move the watermark past the page's backlog, which would then be skipped as late.
    """
    if not (desk.is_page and desk.pending):
        return False
    latest = desk.pending[-1]
    is_asking = latest.metric_type == HELP_REQUEST and latest.value > 0
    return is_asking and latest.at_ms - desk.student.watermark_ms > BACKLOG_MS


def settles_at(desk: Desk) -> int:
    """Return the clock time from which the first buffered observation may be folded."""
    observation = desk.pending[0]
    if observation.metric_type == HELP_REQUEST and len(desk.pending) <= HELD_MAX and _is_help_ahead(desk):
        return desk.seen_ms + PAGE_GAP_MS
    return in_order_at(observation)


def in_order_at(observation: Observation) -> int:
    """Return the clock time from which nothing that should be folded before `observation` is expected any more."""
    ordered_ms, gathered_ms = observation.at_ms + REORDER_MS, observation.received_ms + GATHER_MS
    return max(gathered_ms, ordered_ms)
