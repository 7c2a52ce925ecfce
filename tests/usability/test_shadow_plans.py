"""Query plans of the duties that look at shadow counts: they skip the months that are merely kept."""

import pytest
from django.utils import timezone

from tests.plans import execute, most_read, use_scratch_table
from usability.backtest import shadow
from usability.models import DetectorProfile
from usability.worker import duties


@pytest.mark.parametrize("duty", [shadow.is_due, duties.forget_old_rows])
def test_duty_does_not_scan_the_counts_of_earlier_days(room, duty):
    table = "usability_shadowcount"
    use_scratch_table(table)
    execute(
        f"INSERT INTO {table} (profile_id, classroom_id, window_end)"
        " SELECT %s, %s, now() - n * interval '1 h' FROM generate_series(1, 2000) n",
        DetectorProfile.objects.create(state="shadow").pk,
        room.pk,
    )
    execute(f"ANALYZE {table}")

    assert most_read(table, lambda: duty(timezone.now())) < 100
