"""The check that no kind of call goes unanswered for long while others succeed."""

from collections.abc import Iterable

import pytest

from coordination.verify.promises.record import Finding
from coordination.verify.promises.stalls import STALL_S, check_stalls
from tests.verify.histories import Script

RUN_S = 3 * STALL_S


def healthy_in(seconds: Iterable[int]) -> Script:
    script = Script()
    for second in seconds:
        script.read(second + 0.1, second + 0.2, None)
    return script


def write_in(script: Script, seconds: Iterable[int], status: int | None) -> None:
    for second in seconds:
        script.write(second + 0.3, second + 0.4, second, status=status)


def stalls(script: Script) -> tuple[Finding, ...]:
    return check_stalls(script.record()).findings


@pytest.mark.parametrize(("status", "is_stall"), [(None, True), (503, True), (409, False), (429, False)])
def test_calls_stall_only_if_they_are_neither_accepted_nor_rejected(
    status: int | None, is_stall: bool
) -> None:
    script = healthy_in(range(RUN_S))
    write_in(script, range(STALL_S), status)

    assert bool(stalls(script)) is is_stall


def test_stall_in_the_middle_of_a_run_is_reported_with_its_kind_and_times() -> None:
    script = healthy_in(range(RUN_S))
    write_in(script, [9, 50], 200)
    for begin in range(10, 50, 8):
        script.write(begin, begin + 7.9, begin, status=None)

    (stall,) = stalls(script)

    assert stall.key == "register.write"
    assert "from 10 s to 49 s" in stall.detail


def test_answer_ends_a_stall() -> None:
    script = healthy_in(range(RUN_S))
    write_in(script, range(2 * STALL_S - 1), None)
    write_in(script, [STALL_S - 1], 200)

    assert not stalls(script)


@pytest.mark.parametrize(("healthy_s", "is_stall"), [(STALL_S - 1, False), (STALL_S, True)])
def test_outages_neither_count_towards_a_stall_nor_end_it(healthy_s: int, is_stall: bool) -> None:
    script = healthy_in(range(0, 3 * healthy_s, 3))
    write_in(script, range(RUN_S), 503)

    assert bool(stalls(script)) is is_stall


def test_kind_of_call_that_nobody_makes_for_a_while_has_not_stalled() -> None:
    script = healthy_in(range(RUN_S))
    write_in(script, [0, RUN_S - 1], None)

    assert not stalls(script)
