"""A sanity check of the wall clock before irreversible actions, such as deleting old data.

A clock that is wrongly a year ahead looks like a system that was off for a year, except that a wrong clock
gets corrected. So a large jump is trusted only after it has persisted for a day.
"""

import datetime as dt
import logging

from gaia_site.models import BelievedTime

log = logging.getLogger("gaia.clock")

# A larger difference from the last trusted time counts as a jump, which must then persist for this long.
LEAP = dt.timedelta(days=1)
NOTED_EVERY = dt.timedelta(minutes=10)


def is_clock_trusted(now: dt.datetime) -> bool:
    """Return whether `now` is within a day of the last trusted time, or the clock jumped at least a day ago.

    A system that runs once a week only ever sees jumps, so the day need not have passed while it was running.
    But a step of more than twice the untrusted jump is a new jump, and the wait starts again.
    """
    known = BelievedTime.objects.first()
    if known is None:
        # A node and a worker race to create it. With `get_or_create`, PostgreSQL would log an error for the loser.
        BelievedTime.objects.bulk_create([BelievedTime(at=now)], ignore_conflicts=True)
        known = BelievedTime.objects.get()
    apart = abs(now - known.at)
    if apart > LEAP:
        if (
            known.leapt_to is None
            or now < known.leapt_to - NOTED_EVERY
            or now - known.leapt_to > 2 * abs(known.leapt_to - known.at)
        ):
            BelievedTime.objects.update(leapt_to=now)
            log.warning("clock_leapt", extra={"from": known.at.isoformat(), "to": now.isoformat()})
            return False
        if now - known.leapt_to < LEAP:
            return False
    if apart >= NOTED_EVERY or known.leapt_to is not None:
        BelievedTime.objects.update(at=now, leapt_to=None)
    return True
