"""A term in which help does nothing: how often GAIA says that it did. And one in which it helps: how often that is seen.

Simulated lessons are judged and stored as in production. Then a teacher notes help for some of the alerts, the effects are
measured, and all that is taken back for the next trial. The pupils' lessons were decided before, so every "more" or "less
than without help" is false: intervals of 95 % allow 5 % of them. "Better" is true and says little, for struggles end anyway.
Help that helps puts half of the wrong answers of the next ten minutes right.
Run: python -m bench.placebo [--lessons 24] [--trials 10]
"""

# ruff: noqa: PLC0415  what needs Django is imported once the system runs whose database it uses

from __future__ import annotations

import argparse
import os
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

import django
from django.db import connection, transaction

from bench.figures import report
from bench.system import running_system
from usability.simulator import KINDS

if TYPE_CHECKING:
    from gaia_site.demo.past import Shown

_PUT_RIGHT = """
UPDATE usability_metrics SET metric_value = 1, metadata = metadata || '{"correct": true}'
WHERE student_id = %(pupil)s AND metric_type = 'answer' AND extract(microseconds FROM timestamp)::int %% 2000 = 0
  AND timestamp >= %(at)s AND timestamp < %(at)s + interval '10 minutes'
"""


def trial(
    demo: dict[str, Any], term: dict[datetime, Shown], seed: int, *, helps: bool
) -> Counter[tuple[str, str]]:
    """How often each comparison with no help is told, of visits and of the kinds of help on the page of trends."""
    from django.contrib.auth import get_user_model

    from gaia_site.demo import past
    from usability import selectors, services
    from usability.models import Intervention

    teacher = get_user_model().objects.get(username=demo["logins"]["teacher"]["username"])
    rng = random.Random(seed)
    with transaction.atomic(), connection.cursor() as cursor:
        for begin, shown in term.items():
            for alert_id, comes, kind in past.visits(shown, rng):
                given = services.record_intervention(alert_id, who=teacher, kind=kind, now=comes)
                if helps:
                    cursor.execute(_PUT_RIGHT, {"pupil": given.alert.student_id, "at": comes})
            past.measure(begin)
        trends = selectors.trends(demo["classroom_id"], who=teacher, since=min(term), until=datetime.now(UTC))
        said = [
            ("visits", *one)
            for one in Intervention.objects.values_list("effect__measure", "effect__compared")
        ]
        said += [("kinds of help", one.effect.measure, one.effect.compared) for one in trends.help_kinds]
        transaction.set_rollback(True)
    return Counter(
        (what, compared) for what, measure, compared in said if not helps or measure == "right_answers"
    )


def tell(said: Counter[tuple[str, str]], *, helps: bool) -> None:
    for what in ("visits", "kinds of help"):
        more, less, like = (said[what, f"{word}_without_help"] for word in ("more_than", "less_than", "like"))
        figure = f"{what} that help, called more" if helps else f"{what} that do nothing, called more or less"
        share = 100 * (more if helps else more + less) / max(1, more + less + like)
        report("placebo", figure, [share], "%", more=more, less=less, like=like)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lessons", type=int, default=24, help="one a day; 80 at most, as metrics are kept")
    parser.add_argument("--trials", type=int, default=10)
    options = parser.parse_args()
    with running_system(FRUSTRATION_DETECTION_ENABLED="false") as (system, demo):
        os.environ |= {"GAIA_DATA_DIR": str(system.data), "DJANGO_SETTINGS_MODULE": "gaia_site.settings"}
        django.setup()
        from gaia_site.demo import past

        today = datetime.now(UTC).replace(hour=9, minute=0, second=0, microsecond=0)
        begins = [today - timedelta(days=back) for back in range(options.lessons, 0, -1)]
        term = {
            begin: past.play(UUID(demo["classroom_id"]), begin, seed=seed, struggles=len(KINDS))
            for seed, begin in enumerate(begins)
        }
        for helps in (False, True):
            trials = (trial(demo, term, seed, helps=helps) for seed in range(options.trials))
            tell(sum(trials, Counter()), helps=helps)


if __name__ == "__main__":
    main()
