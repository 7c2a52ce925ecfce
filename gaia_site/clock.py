"""Whether the time of day may be gone by in what cannot be taken back, such as deleting what is old.

A clock that is wrongly a year ahead looks like a system that was off for a year, but it does not stay so.
"""

import datetime as dt
import logging

from gaia_site.models import BelievedTime

log = logging.getLogger("gaia.clock")

# More than this from the last time believed is a leap, and so long it must hold.
LEAP = dt.timedelta(days=1)
NOTED_EVERY = dt.timedelta(minutes=10)


def is_believed(now: dt.datetime) -> bool:
    """Whether `now` is within a day of the last time believed, or the clock leapt to it a day ago or more."""
    known, _ = BelievedTime.objects.get_or_create(defaults={"at": now})
    apart = abs(now - known.at)
    if apart > LEAP:
        if known.leapt_to is None or now < known.leapt_to - NOTED_EVERY:
            BelievedTime.objects.update(leapt_to=now)
            log.warning("clock_leapt", extra={"from": known.at.isoformat(), "to": now.isoformat()})
            return False
        if now - known.leapt_to < LEAP:
            return False
    if apart >= NOTED_EVERY or known.leapt_to is not None:
        BelievedTime.objects.update(at=now, leapt_to=None)
    return True
