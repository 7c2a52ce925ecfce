"""The queue of back-tests requested in the admin. They run one at a time, in a subprocess of a worker."""

import datetime as dt
import logging
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import DatabaseError, transaction
from django.utils import timezone

from gaia_site.database.background import run_and_release_connection
from usability.access import person
from usability.backtest import rows
from usability.backtest.run import LIMIT_S, TooLongError, run
from usability.backtest.spec import BackTestSpec, SpecError, from_json
from usability.errors import Conflict
from usability.kinds import RunState
from usability.models import BackTest
from usability.services.pupil_data import erase_late_examples

log = logging.getLogger("gaia.backtest")

UNFINISHED_MAX = 10
# A run regularly updates its row. One that has been silent for this long is assumed to have lost its process.
SILENT = dt.timedelta(seconds=60)
HEARTBEAT_EVERY_S = 10.0
PROGRESS_EVERY_S = 0.5
KEPT = dt.timedelta(days=180)
UNFINISHED = (RunState.QUEUED, RunState.RUNNING)


class _Cancelled(Exception):
    """The row of the running back-test has been deleted."""


def ask(spec: BackTestSpec, *, who: Any) -> BackTest:
    """Queue a back-test. Raises `Conflict` if too many are unfinished."""
    if BackTest.objects.filter(state__in=UNFINISHED).count() >= UNFINISHED_MAX:
        raise Conflict(f"{UNFINISHED_MAX} back-tests are already queued. Try again when some have finished.")
    return BackTest.objects.create(created_by=person(who), wish=spec.as_json())


def cancel(row: BackTest) -> None:
    """Delete an unfinished back-test. A run stops when it next reports progress. Raises `Conflict` if it has ended."""
    deleted, _ = BackTest.objects.filter(pk=row.pk, state__in=UNFINISHED).delete()
    if not deleted:
        raise Conflict("The back-test has already ended.")


def is_waiting(now: dt.datetime) -> bool:
    """Return whether a back-test is queued and none is running, after failing any run whose process has died."""
    _fail_silent(now)
    unfinished = BackTest.objects.filter(state__in=UNFINISHED)
    states = set(unfinished.values_list("state", flat=True))
    return states == {RunState.QUEUED}


def run_next(*, processes: int, limit_s: float = LIMIT_S) -> bool:
    """Run the oldest queued back-test, and return whether there was one. A failure is recorded in its row."""
    _fail_silent(timezone.now())  # with detection off, no worker does this
    row = _claim_next()
    if row is None:
        return False
    try:
        spec = from_json(row.wish)
        total = _count_metrics(row, spec)
        with _heartbeat(row, limit_s):
            result = run(spec, processes=processes, limit_s=limit_s, on_progress=_ProgressWriter(row))
    except _Cancelled:
        log.info("backtest_cancelled", extra={"backtest": str(row.pk)})
    except TooLongError:
        late = f"The back-test took more than {limit_s:g} s. Choose a shorter period or fewer classes."
        _finish(row, RunState.FAILED, error=late)
    except SpecError as refusal:
        _finish(row, RunState.FAILED, error=str(refusal))
    except Exception as error:
        # One failed back-test must not end the loop. The row records the failure, and the log the cause.
        log.exception("backtest_failed", extra={"backtest": str(row.pk)})
        _finish(row, RunState.FAILED, error=f"The back-test failed with {type(error).__name__}. See the log.")
    else:
        _finish(row, RunState.DONE, result=result, metrics_total=total, metrics_done=total)
        erase_late_examples(result)
    return True


def _count_metrics(row: BackTest, spec: BackTestSpec) -> int:
    """Store and return the number of metrics to replay, counted once per policy.

    The row is updated after each classroom, because counting all of them can take longer than `SILENT`.
    """
    total = 0
    for classroom_id in spec.classroom_ids:
        total += 2 * rows.count_of(classroom_id, spec.since, spec.until)
        _report(row, metrics_total=total)
    return total


@contextmanager
def _heartbeat(row: BackTest, limit_s: float) -> Generator[None]:
    """Keep the row from falling silent, since a class with costly metrics can go minutes without any progress.

    The heartbeat ends after `limit_s`, so that a run that hangs cannot hold up the queue forever.
    """
    ended, deadline_s = threading.Event(), time.monotonic() + limit_s

    def beat() -> None:
        while not ended.wait(HEARTBEAT_EVERY_S) and time.monotonic() < deadline_s:
            with suppress(DatabaseError, _Cancelled):  # the run notices a cancellation itself
                run_and_release_connection(lambda: _report(row))

    threading.Thread(target=beat, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _claim_next() -> BackTest | None:
    with transaction.atomic():
        # Lock all unfinished rows, so that a concurrent caller waits and then finds this one running.
        held = BackTest.objects.select_for_update().filter(state__in=UNFINISHED)
        unfinished = list(held.order_by("created_at", "id"))
        if {one.state for one in unfinished} != {RunState.QUEUED}:
            return None
        row = unfinished[0]
        row.state, row.started_at = RunState.RUNNING, timezone.now()
        row.save(update_fields=["state", "started_at", "updated_at"])
        return row


def _fail_silent(now: dt.datetime) -> int:
    """Mark runs whose process has died as failed.

    They are not retried, since requesting one again takes one click.
    """
    silent = BackTest.objects.filter(state=RunState.RUNNING, updated_at__lt=now - SILENT)
    return silent.update(
        state=RunState.FAILED,
        ended_at=now,
        error="The back-test was interrupted because its process ended. Start it again.",
    )


def forget_old(now: dt.datetime) -> int:
    """Delete the back-tests that are older than half a year, and return their number."""
    return BackTest.objects.filter(created_at__lt=now - KEPT).delete()[0]


class _ProgressWriter:
    """A progress callback that updates a run's row at most twice a second."""

    def __init__(self, row: BackTest) -> None:
        self._row = row
        self._written_s = 0.0

    def __call__(self, done: int) -> None:
        at_s = time.monotonic()
        if at_s - self._written_s >= PROGRESS_EVERY_S:
            self._written_s = at_s
            _report(self._row, metrics_done=done)


def _report(row: BackTest, **progress: int) -> None:
    if not BackTest.objects.filter(pk=row.pk).update(updated_at=timezone.now(), **progress):
        raise _Cancelled


def _finish(row: BackTest, state: RunState, **fields: Any) -> None:
    now = timezone.now()
    BackTest.objects.filter(pk=row.pk).update(state=state, ended_at=now, updated_at=now, **fields)
