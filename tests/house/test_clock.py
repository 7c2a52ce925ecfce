"""The wall-clock sanity check: a large jump is trusted only after it has persisted for a day."""

import datetime as dt

import pytest

from gaia_site.clock import is_believed

pytestmark = pytest.mark.usefixtures("no_time_believed")

START = dt.datetime(2027, 3, 1, tzinfo=dt.UTC)


def believed(*days: float) -> list[bool]:
    """What is said of a clock that shows so many days after the start, one after the other."""
    return [is_believed(START + dt.timedelta(days=day)) for day in days]


def test_a_clock_that_goes_on_is_believed():
    assert all(believed(0, 0.9, 1.8, 2.7, 2.6))


@pytest.mark.parametrize("to", [365, -365])
def test_a_leap_is_believed_a_day_later(to):
    assert believed(0, to, to + 0.9, to + 1, to + 1.1) == [True, False, False, True, True]


def test_a_clock_that_is_put_right_is_believed_at_once_and_its_next_leap_is_not():
    assert believed(0, 365, 0.1, 367) == [True, False, True, False]


def test_a_clock_that_is_put_right_after_the_holidays_does_not_wait_for_the_wrong_day():
    assert believed(0, 365, 42, 43) == [True, False, False, True]


def test_a_far_greater_leap_on_the_day_after_a_weekend_waits_for_its_own_day():
    assert believed(0, 3, 368, 368.9, 369) == [True, False, False, False, True]


def test_a_system_that_runs_seldom_and_irregularly_is_still_believed():
    assert believed(0, 2, 30, 60) == [True, False, False, True]


def test_a_system_that_runs_for_an_hour_a_week_is_believed_every_second_time():
    assert believed(0, 7, 14, 21, 28) == [True, False, True, False, True]
