"""`GroupCommit`, which batches writes from concurrent threads without one bad item failing the others."""

import threading

import pytest
from django.db import OperationalError, transaction
from hypothesis import given
from hypothesis import strategies as st

from gaia_site.database import group_commit
from gaia_site.database.group_commit import SHORT_BYTES, GroupCommit, transaction_of
from tests.locks import in_one_group, run_concurrently

pytestmark = pytest.mark.django_db(transaction=True)


class Doubler:
    """A `GroupCommit` that doubles numbers. It rejects negatives, has an outage at 0 and fails after commit at 13."""

    def __init__(self) -> None:
        self.calls: list[list[int]] = []
        self.written: list[int] = []
        self._group_commit = GroupCommit(self._write)

    def __call__(self, number: int, app_name: str = "maths", size_bytes: int = 1) -> int:
        return self._group_commit(number, app_name, size_bytes=size_bytes)

    def _write(self, numbers: list[int], app_name: str) -> list[int]:
        self.calls.append(numbers)
        with transaction_of(numbers):
            if 0 in numbers:
                raise OperationalError
            if min(numbers) < 0:
                raise ValueError(min(numbers))
            if 13 in numbers:
                transaction.on_commit(lambda: 1 / 0)
        self.written += numbers
        return [2 * number for number in numbers]


@given(st.lists(st.integers(-2, 9).filter(bool), min_size=1, max_size=8))
def test_each_item_is_written_once_or_fails_with_its_own_error(numbers: list[int]) -> None:
    double = Doubler()

    results = in_one_group(double, numbers)

    assert double.calls[0] == numbers
    assert sorted(double.written) == sorted(number for number in numbers if number > 0)
    for number, result in zip(numbers, results, strict=True):
        assert result.result() == 2 * number if number > 0 else result.exception().args == (number,)


@pytest.mark.parametrize(("number", "error"), [(0, OperationalError), (13, ZeroDivisionError)])
def test_group_that_may_have_committed_is_not_written_again(number: int, error: type[Exception]) -> None:
    double = Doubler()

    results = in_one_group(double, [1, number, 2])

    assert [type(one.exception()) for one in results] == [error] * 3
    assert len({one.exception() for one in results}) == 3
    assert double.calls == [[1, number, 2]]


def test_groups_share_their_arguments_and_respect_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "GROUP_MAX", 2)
    double = Doubler()

    in_one_group(lambda number: double(number, "piano" if number == 2 else "maths"), [1, 2, 3, 4])

    assert sorted(double.calls) == [[1, 3], [2], [4]]


def test_hanging_write_does_not_block_large_transactional_or_timed_out_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hangs, may_end = threading.Event(), threading.Event()

    @GroupCommit
    def write(names: list[str]) -> list[bool]:
        if names == ["hanging"]:
            hangs.set()
            may_end.wait(20)
            may_end.set()
        return [may_end.is_set()]

    monkeypatch.setattr(group_commit, "PREVIOUS_GROUP_WAIT_S", 60)
    run_concurrently(write, "hanging", size_bytes=1)
    assert hangs.wait(20)
    waited = [write("long", size_bytes=SHORT_BYTES + 1)]
    with transaction.atomic():
        waited.append(write("in a transaction", size_bytes=1))
    monkeypatch.setattr(group_commit, "PREVIOUS_GROUP_WAIT_S", 0.01)
    waited.append(write("impatient", size_bytes=1))
    may_end.set()

    assert waited == [False] * 3
