"""The linearizability checker: it accepts valid histories and rejects others with a small counterexample."""

import itertools
import math
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordination.verify.history import Operation
from coordination.verify.linearizability import Access, accesses, judge, search
from tests.verify.histories import Script, overlapping

seeds = st.integers(0, 2**32)


def slow_judgement(found: list[Access]) -> bool:
    """Decide linearizability by brute force, straight from its definition.

    Some order of all returned operations, and any subset of the others, must respect real time and explain
    every read.
    """
    must = [one for one in found if one.returned < math.inf]
    may = [one for one in found if one.returned == math.inf]
    for count in range(len(may) + 1):
        for chosen in itertools.combinations(may, count):
            for order in itertools.permutations([*must, *chosen]):
                if _keeps_time(order) and _explains(order):
                    return True
    return False


def _keeps_time(order: tuple[Access, ...]) -> bool:
    return not any(late.returned < early.invoked for early, late in itertools.combinations(order, 2))


def _explains(order: tuple[Access, ...]) -> bool:
    value = None
    for one in order:
        if one.is_write:
            value = one.value
        elif one.value != value:
            return False
    return True


def is_good(operations: list[Operation]) -> bool | None:
    return judge(operations).is_linearizable


def test_empty_history_is_linearizable() -> None:
    assert is_good([]) is True


def test_read_concurrent_with_a_write_may_see_the_old_or_new_value() -> None:
    for value in (None, 1):
        script = Script()
        script.write(0, 10, 1)
        script.read(1, 2, value)

        assert is_good(script.operations) is True


def test_new_then_old_value_read_during_one_write_is_not_linearizable() -> None:
    script = Script()
    script.write(0, 10, 1)
    script.read(1, 2, 1)
    script.read(3, 4, None)

    assert is_good(script.operations) is False


def test_stale_read_is_not_linearizable() -> None:
    script = Script()
    script.write(0, 1, 1)
    script.write(2, 3, 2)
    script.read(4, 5, 1)

    assert is_good(script.operations) is False


def test_lost_write_is_not_linearizable() -> None:
    script = Script()
    script.write(0, 1, 1)
    script.read(2, 3, None)

    assert is_good(script.operations) is False


def test_reading_a_refused_write_is_not_linearizable() -> None:
    script = Script()
    script.write(0, 1, 1, status=503)
    script.read(2, 3, 1)

    assert is_good(script.operations) is False


def test_write_with_unknown_outcome_may_take_effect_late_or_never() -> None:
    script = Script()
    script.write(0, 1, 1, status=None)
    script.write(2, 3, 2)
    script.read(4, 5, 2)
    assert is_good(script.operations) is True

    script.read(6, 7, 1)
    assert is_good(script.operations) is True

    script.read(8, 9, 2)
    assert is_good(script.operations) is False


def test_write_with_unknown_outcome_cannot_be_read_before_its_invocation() -> None:
    script = Script()
    script.read(0, 1, 1)
    script.write(2, 3, 1, status=None)

    assert is_good(script.operations) is False


@pytest.mark.parametrize("status", [200, None])
def test_operations_whose_intervals_touch_may_take_effect_in_either_order(status: int | None) -> None:
    script = Script()
    script.read(0, 1, 1)
    script.write(1, 2, 1, status=status)

    assert is_good(script.operations) is True


def test_long_operation_does_not_let_the_operations_within_it_reorder() -> None:
    script = Script()
    script.read(0, 1, 1)
    script.read(0.5, 10, 1)
    script.write(2, 3, 1)

    assert is_good(script.operations) is False


@pytest.mark.parametrize("status", [200, None])
def test_write_applied_twice_is_not_linearizable(status: int | None) -> None:
    script = Script()
    script.write(0, 10, 1, status=status)
    script.read(1, 2, 1)
    script.write(3, 4, 2)
    script.read(5, 6, 2)
    script.read(7, 8, 1)

    assert is_good(script.operations) is False


def test_witness_is_small_and_not_linearizable_by_itself() -> None:
    script = Script()
    for number in range(1, 200):
        script.write(number, number + 0.5, number)
        script.read(number + 0.6, number + 0.9, number)
    script.read(300, 301, 150)
    script.write(302, 303, 500)

    judgement = judge(script.operations)

    assert judgement.is_linearizable is False
    assert len(judgement.witness) <= 3
    assert is_good(list(judgement.witness)) is False


def test_witness_includes_the_concurrent_write_that_a_read_observed() -> None:
    script = Script()
    script.write(0, 10, 1)
    script.read(1, 2, 1)
    script.read(3, 4, None)

    assert judge(script.operations).witness == tuple(script.operations)


def test_search_over_its_step_limit_is_undecided() -> None:
    script = Script()
    for number in range(1, 12):
        script.write(0, 100, number)
    script.read(101, 102, 99)

    assert judge(script.operations, steps_max=100).is_linearizable is None


def test_long_concurrent_history_is_decided_in_few_steps() -> None:
    operations = overlapping(random.Random(7), 4_000)

    judgement = judge(operations)

    assert judgement.is_linearizable is True
    assert judgement.steps < 200_000


@pytest.mark.no_cover
@given(seeds)
@settings(max_examples=150)
def test_histories_from_a_sequential_model_are_linearizable(seed: int) -> None:
    assert is_good(overlapping(random.Random(seed), 60)) is True


@pytest.mark.no_cover
@given(seeds)
@settings(max_examples=150)
def test_search_agrees_with_brute_force(seed: int) -> None:
    rng = random.Random(seed)
    script = Script()
    for number in range(1, 6):
        begin = rng.uniform(0, 6)
        end = begin + rng.uniform(0, 4)
        if rng.random() < 0.5:
            script.write(begin, end, number, status=rng.choice([200, 200, None]))
        else:
            script.read(begin, end, rng.choice([None, 1, 2, 3, 4, 5]))
    found = accesses(script.operations)

    assert search(found, None, 1_000_000)[0] is slow_judgement(found)


def test_most_histories_with_one_corrupted_read_are_not_linearizable() -> None:
    refused = tried = 0
    for seed in range(100):
        rng = random.Random(seed)
        operations = overlapping(rng, 40, unknown=0.0, spread_s=0.5)
        reads = [place for place, one in enumerate(operations) if one.op == "register.read"]
        if not reads:
            continue
        place = rng.choice(reads)
        values = {one.input["value"] for one in operations if one.op == "register.write"} | {None, 1_000}
        told = operations[place].output or {}
        wrong = rng.choice(sorted(values - {told["value"]}, key=str))
        broken = Operation(
            process=operations[place].process,
            op="register.read",
            key="r",
            input={},
            output={"status": 200, "value": wrong},
            invoke_ns=operations[place].invoke_ns,
            return_ns=operations[place].return_ns,
        )
        tried += 1
        refused += is_good([*operations[:place], broken, *operations[place + 1 :]]) is False

    assert tried > 90
    assert refused > 0.8 * tried
