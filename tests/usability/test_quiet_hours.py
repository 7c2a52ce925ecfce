"""The end of quiet hours that teachers are shown is the moment at which alerts may interrupt again."""

import datetime as dt
from zoneinfo import ZoneInfo

from hypothesis import example, given
from hypothesis import strategies as st

from usability.models import DetectorProfile
from usability.policies import quiet_until

MINUTE = dt.timedelta(minutes=1)
DAY_MINUTES = 1440
SPRING, AUTUMN = ("Europe/Berlin", "2026-03-29"), ("Europe/Berlin", "2026-10-25")
# Clock changes at midnight and by half an hour, and an offset of 5:45.
UNUSUAL = [
    ("America/Santiago", "2026-04-05"),
    ("America/Santiago", "2026-09-06"),
    ("Australia/Lord_Howe", "2026-10-04"),
    ("Asia/Kathmandu", "2026-12-31"),
]

minutes_of_day = st.integers(0, DAY_MINUTES - 1)
periods = st.tuples(st.lists(st.integers(1, 7), min_size=1, unique=True), minutes_of_day, minutes_of_day)


def covers(local: dt.datetime, days: list[int], start: int, end: int) -> bool:
    since_start = local - start * MINUTE
    length = (end - start) % DAY_MINUTES or DAY_MINUTES
    return since_start.isoweekday() in days and since_start.hour * 60 + since_start.minute < length


def clock(minute: int) -> str:
    return f"{minute // 60:02}:{minute % 60:02}"


@given(st.sampled_from([SPRING, AUTUMN, *UNUSUAL]), st.integers(-2000, 2000), st.lists(periods, max_size=4))
@example(SPRING, 0, [([7], 0, 157)])  # 02:37 is skipped
@example(AUTUMN, 70, [([7], 0, 157)])  # 02:37 comes for the second time
@example(AUTUMN, 45, [([7], 157, 400)])  # the clock goes back to before the start
@example(AUTUMN, 0, [([7, 1], 0, 0), ([1], 930, 465)])
def test_quiet_hours_end_at_the_first_minute_that_no_period_covers(place, minute, hours):
    zone, day = place
    now = dt.datetime.fromisoformat(f"{day}T00:00Z") + minute * MINUTE
    stored = [{"days": days, "from": clock(start), "until": clock(end)} for days, start, end in hours]
    ahead = (now + step * MINUTE for step in range(8 * DAY_MINUTES))
    free = (at for at in ahead if not any(covers(at.astimezone(ZoneInfo(zone)), *one) for one in hours))

    assert quiet_until(DetectorProfile(quiet_hours=stored), zone, now) == next(free, None)
