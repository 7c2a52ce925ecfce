"""Timestamps of the metrics derived from statements, when a tablet's clock is wrong or its queue is old."""

import datetime as dt
from collections.abc import Callable
from typing import Any

import pytest
from django.db.models import F
from django.utils import timezone

from tests.xapi.conftest import Store, statement
from tests.xapi.test_pupils import token_of
from usability.models import UsabilityMetric
from usability.xapi import values
from usability.xapi.models import XapiStatement

pytestmark = pytest.mark.django_db

HELP = "requested-help"
DAY = 24 * 60


@pytest.fixture
def ada(key: Callable[..., str]) -> Store:
    return Store(token_of(key()))


def stamped(minutes_ago: float, did: str = "answered") -> dict[str, Any]:
    at = timezone.now() - dt.timedelta(minutes=minutes_ago)
    return statement(did=did, timestamp=values.moment_text(at))


def ages() -> list[int]:
    """Return how many minutes before its receipt each metric is dated, in order of receipt."""
    rows = UsabilityMetric.objects.order_by("received_at", "id")
    return [round((row.received_at - row.timestamp) / dt.timedelta(minutes=1)) for row in rows]


def let_a_minute_pass() -> None:
    minute = dt.timedelta(minutes=1)
    XapiStatement.objects.update(stored=F("stored") - minute, timestamp_given=F("timestamp_given") - minute)


def test_future_timestamps_shift_back_to_the_receipt_time_and_keep_their_gaps(ada: Store) -> None:
    ada.put([stamped(-4), stamped(-6), statement()])

    assert ages() == [2, 0, 0]


def test_clock_correction_does_not_change_the_stored_statement(ada: Store) -> None:
    sent = stamped(-6)

    ada.put(sent)

    assert XapiStatement.objects.get().body["timestamp"] == sent["timestamp"]


@pytest.mark.parametrize(("minutes_ago", "age"), [(-6, 0), (11, 0), (61, 0), (DAY, DAY)])
def test_help_request_is_dated_now_unless_it_is_hours_old(ada: Store, minutes_ago: int, age: int) -> None:
    ada.put(stamped(minutes_ago, HELP))

    assert ages() == [age]


@pytest.mark.parametrize("behind", [4, 3_000 * DAY])
def test_clock_with_a_constant_lag_is_corrected(ada: Store, behind: int) -> None:
    ada.put(stamped(behind))
    let_a_minute_pass()

    ada.put([stamped(behind + 1), stamped(behind, HELP)])

    assert ages()[-2:] == [1, 0]


def test_yesterdays_queue_keeps_its_timestamps_across_several_requests(ada: Store) -> None:
    ada.put(stamped(DAY + 9))
    ada.put(stamped(DAY + 9))
    let_a_minute_pass()

    ada.put([stamped(DAY + 2), stamped(DAY, HELP)])

    assert ages() == [DAY + 9, DAY + 9, DAY + 2, DAY]


def test_lag_of_statements_sent_with_a_key_does_not_correct_the_students_clock(
    ada: Store, store: Store
) -> None:
    store.put(stamped(4))
    let_a_minute_pass()

    ada.put(stamped(4))

    assert ages() == [4, 4]


def test_timestamps_sent_with_an_api_key_are_not_corrected(store: Store) -> None:
    store.put([stamped(11, HELP), stamped(-4)])

    assert ages() == [11, -4]


def test_timestamps_millennia_apart_do_not_drop_a_help_request_in_the_batch(ada: Store) -> None:
    ends = [statement(timestamp=f"{year}-06-01T00:00:00Z") for year in ("1000", "9000")]

    answer = ada("POST", "statements", [*ends, stamped(0, HELP)])

    assert answer.headers["X-Gaia-Metrics"] == "stored=2, too_old=1"
