"""The wall-clock sanity check: a large jump is trusted only after it has persisted for a day."""

import datetime as dt

import pytest

from gaia_site.clock import is_clock_trusted

pytestmark = pytest.mark.usefixtures("no_time_believed")

START = dt.datetime(2027, 3, 1, tzinfo=dt.UTC)


def trusted_at(*days: float) -> list[bool]:
    """Return whether the clock is trusted at each of a series of readings, given in days after START."""
    return [is_clock_trusted(START + dt.timedelta(days=day)) for day in days]


def test_steadily_advancing_clock_is_trusted():
    assert all(trusted_at(0, 0.9, 1.8, 2.7, 2.6))


@pytest.mark.parametrize("to", [365, -365])
def test_clock_jump_is_trusted_after_a_day(to):
    assert trusted_at(0, to, to + 0.9, to + 1, to + 1.1) == [True, False, False, True, True]


def test_corrected_clock_is_trusted_at_once_but_its_next_jump_is_not():
    assert trusted_at(0, 365, 0.1, 367) == [True, False, True, False]


def test_clock_corrected_after_a_long_shutdown_is_trusted_a_day_later():
    assert trusted_at(0, 365, 42, 43) == [True, False, False, True]


def test_much_larger_second_jump_restarts_the_one_day_wait():
    assert trusted_at(0, 3, 368, 368.9, 369) == [True, False, False, False, True]


def test_clock_of_a_rarely_and_irregularly_run_system_is_eventually_trusted():
    assert trusted_at(0, 2, 30, 60) == [True, False, False, True]


def test_clock_of_a_system_run_once_a_week_is_trusted_every_second_run():
    assert trusted_at(0, 7, 14, 21, 28) == [True, False, True, False, True]
