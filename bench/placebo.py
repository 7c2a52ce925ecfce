"""How often GAIA reports an effect of help that had none, and how often it detects a real effect.

A school term of simulated lessons is judged and stored as in production. In each trial a teacher records help
for some of the alerts, the effects are measured, and everything is rolled back.

In the placebo trials the lessons were fixed in advance, so every verdict of "more" or "less than without
help" is a false positive; 95 % confidence intervals allow 5 % of those. The verdict "better" is true but says
little, because struggles end anyway. In the other trials, help turns half of the wrong answers of the next
ten minutes into right ones.

Run: python -m bench.placebo [--lessons 24] [--trials 10]
"""

import argparse
import os
import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import django
from django.contrib.auth import get_user_model
from django.db import connection, transaction

from bench.figures import report
from bench.system import running_system
from usability.simulator import KINDS
lazy from gaia_site.demo import past
lazy from gaia_site.demo.past import Shown
lazy from usability import selectors, services
lazy from usability.models import Intervention

_CORRECT_ANSWERS = """
UPDATE usability_metrics SET metric_value = 1, metadata = metadata || '{"correct": true}'
WHERE student_id = %(pupil)s AND metric_type = 'answer' AND extract(microseconds FROM timestamp)::int %% 2000 = 0
  AND timestamp >= %(at)s AND timestamp < %(at)s + interval '10 minutes'
"""


def trial(
    demo: dict[str, Any], term: dict[datetime, Shown], seed: int, *, helps: bool
) -> Counter[tuple[str, str]]:
    """Run one trial and count its verdicts, for single visits and for the trends page's kinds of help."""
    teacher = get_user_model().objects.get(username=demo["logins"]["teacher"]["username"])
    rng = random.Random(seed)
    with transaction.atomic(), connection.cursor() as cursor:
        for begin, shown in term.items():
            for alert_id, comes, kind in past.visits(shown, rng):
                given = services.record_intervention(alert_id, who=teacher, kind=kind, now=comes)
                if helps:
                    cursor.execute(_CORRECT_ANSWERS, {"pupil": given.alert.student_id, "at": comes})
            past.measure(begin)
        trends = selectors.trends(demo["classroom_id"], who=teacher, since=min(term), until=datetime.now(UTC))
        verdicts = [
            ("visits", *one)
            for one in Intervention.objects.values_list("effect__measure", "effect__compared")
        ]
        verdicts += [("kinds of help", one.effect.measure, one.effect.compared) for one in trends.help_kinds]
        transaction.set_rollback(True)
    return Counter(
        (what, compared) for what, measure, compared in verdicts if not helps or measure == "right_answers"
    )


def report_verdicts(verdicts: Counter[tuple[str, str]], *, helps: bool) -> None:
    for what in ("visits", "kinds of help"):
        more, less, like = (
            verdicts[what, f"{word}_without_help"] for word in ("more_than", "less_than", "like")
        )
        figure = f"{what} that help, called more" if helps else f"{what} that do nothing, called more or less"
        share = 100 * (more if helps else more + less) / max(1, more + less + like)
        report("placebo", figure, [share], "%", more=more, less=less, like=like)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--lessons", type=int, default=24, help="one per day; at most 80, because of the retention of metrics"
    )
    parser.add_argument("--trials", type=int, default=10)
    options = parser.parse_args()
    with running_system(FRUSTRATION_DETECTION_ENABLED="false") as (system, demo):
        os.environ |= {"GAIA_DATA_DIR": str(system.data), "DJANGO_SETTINGS_MODULE": "gaia_site.settings"}
        django.setup()
        today = datetime.now(UTC).replace(hour=9, minute=0, second=0, microsecond=0)
        begins = [today - timedelta(days=back) for back in range(options.lessons, 0, -1)]
        term = {
            begin: past.play(UUID(demo["classroom_id"]), begin, seed=seed, struggles=len(KINDS))
            for seed, begin in enumerate(begins)
        }
        for helps in (False, True):
            trials = (trial(demo, term, seed, helps=helps) for seed in range(options.trials))
            report_verdicts(sum(trials, Counter()), helps=helps)


if __name__ == "__main__":
    main()
