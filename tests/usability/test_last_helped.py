"""When each student was last helped, which the live page reads at every refresh."""

import datetime as dt
from importlib import import_module

import pytest

from tests.plans import execute, most_read
from usability import selectors, services
from usability.models import Intervention
from usability.selectors import live
from usability.worker.duties import upkeep

MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def last_helped(room, alice, now):
    def read() -> dict[str, dt.datetime]:
        working = selectors.live_class(room.pk, who=alice, now=now).working
        return {one.pupil.student_id: one.last_helped for one in working if one.last_helped}

    return read


def test_latest_help_in_this_class_counts_unless_it_is_undone(
    raised, alice, charlie, other_room, now, last_helped
):
    first, undone, elsewhere = raised("p0"), raised("p0"), raised("p1", classroom=other_room)
    services.helped(first.pk, who=alice, category="talked", now=now - 2 * MINUTE)
    services.record_intervention(first.pk, who=alice, kind="explained", now=now - MINUTE)
    services.helped(elsewhere.pk, who=charlie, category="talked", now=now)
    services.helped(undone.pk, who=alice, category="talked", now=now)
    assert last_helped() == {"p0": now}

    services.undo(undone.pk, who=alice, now=now)
    services.dismiss_alert(undone.pk, who=alice, now=now)

    assert last_helped() == {"p0": now - MINUTE}


def test_help_from_before_the_upgrade_counts(raised, alice, now, last_helped):
    services.helped(raised("p0").pk, who=alice, category="talked", now=now)
    Intervention.objects.update(classroom_id=None, student_id=None)

    execute(import_module("usability.migrations.0035_interventions_by_class").FILL)

    assert last_helped() == {"p0": now}


def test_help_that_the_old_version_recorded_after_the_migration_counts(room, raised, alice, now, last_helped):
    services.helped(raised("p0").pk, who=alice, category="talked", now=now)
    Intervention.objects.update(classroom_id=None, student_id=None)
    period = {"who": alice, "since": now - 60 * MINUTE, "until": now + MINUTE}

    upkeep(now)

    assert selectors.trends(room.pk, **period).help_times == 1
    assert [len(helped) for *_, helped in selectors.exported_signals(room.pk, **period)] == [1]
    assert last_helped() == {"p0": now}


def test_times_of_help_are_found_without_reading_past_alerts(room, raised, alice):
    services.helped(raised("p0").pk, who=alice, category="talked")

    assert most_read("teacher_dashboard_alerts", lambda: live._times_helped(classroom_id=room.pk)) == 0
