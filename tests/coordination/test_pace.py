"""Pacing of the projection: immediate writes when idle, larger batches under load, and bounded pauses."""

from hypothesis import given
from hypothesis import strategies as st

from coordination.node.duties.project import PROJECT_AT_ONCE_EVENTS, PROJECT_PERIOD_S, ProjectionPacer


def test_pacer_does_not_pause_after_a_few_events():
    pace = ProjectionPacer()
    pace.note(1, 100.0)

    assert pace.rest_s(100.0) == 0.0


def test_pacer_pauses_one_period_after_many_events():
    pace = ProjectionPacer()
    pace.note(50 * PROJECT_AT_ONCE_EVENTS, 100.0)

    assert pace.rest_s(100.0) == PROJECT_PERIOD_S
    assert pace.rest_s(100.0 + PROJECT_PERIOD_S) < 1e-9


def test_pacer_stops_pausing_after_an_idle_time():
    pace = ProjectionPacer()
    pace.note(50 * PROJECT_AT_ONCE_EVENTS, 100.0)

    pace.note(1, 1_000.0)

    assert pace.rest_s(1_000.0) == 0.0


def test_pacer_stops_pausing_within_seconds_after_a_long_load():
    pace = ProjectionPacer()
    for second in range(600):
        pace.note(5_000, second)
    assert pace.rest_s(599) > 0

    pace.note(1, 602)

    assert pace.rest_s(602) == 0


@given(st.lists(st.tuples(st.integers(0, 10_000), st.floats(0.0, 5.0)), max_size=30), st.floats(0.0, 5.0))
def test_pacer_never_pauses_longer_than_one_period(steps, later_s):
    pace, now_s = ProjectionPacer(), 100.0
    for events, passed_s in steps:
        now_s += passed_s
        pace.note(events, now_s)

    assert 0.0 <= pace.rest_s(now_s + later_s) <= PROJECT_PERIOD_S
