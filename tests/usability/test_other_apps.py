"""What teachers read of lessons that are not the simulator's: other apps, other ids, other sizes of class."""

from __future__ import annotations

import datetime as dt

import pytest
from django.utils import timezone

from usability import selectors

MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def now(days):
    return timezone.now().replace(microsecond=0)


def test_no_number_of_older_signals_hides_a_raised_hand_or_the_card_of_the_class(room, alice, raised, now):
    for number in range(200):
        raised("p0", alert_type=f"kind-{number}", detected_at=now - MINUTE)
    raised(None, alert_type="class_stuck")
    raised("p1", alert_type="help")

    picture = selectors.live_class(room.pk, who=alice, now=now)

    assert [one.kind for one in picture.signals[:2]] == ["help", "class"]
    assert picture.tally.asked_for_help == 1
