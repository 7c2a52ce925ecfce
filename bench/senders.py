"""Recall and alert volume when the same simulated lessons are sent the way different apps would.

Many apps mark answers on their server and count keys in the page. The two senders have separate sessions and
clocks, and their metrics overtake each other.

Run: python -m bench.senders [--lessons 6]
"""

import argparse
import zlib
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from bench.detection import (
    DELAY_MS,
    FOUND_WITHIN_S,
    count_above_info,
    decisions_of,
    detection_delay_s,
    lesson,
)
from bench.figures import report
from usability.detection.observations import Observation
from usability.simulator import KINDS, LESSON_S

BATCH_MS = 2_000
SERVER_SENT_TYPES = frozenset({"answer", "hint", "completion"})

type Delivery = Callable[[Observation], Observation]


def by_the_page(one: Observation, **changed: Any) -> Observation:
    """Delay an observation as gaia.js would: until the student's next two-second batch.

    Students flush at different moments, and help requests are sent immediately.
    """
    wait_ms = (zlib.crc32(one.student_id.encode()) - one.at_ms) % BATCH_MS
    wait_ms *= one.metric_type != "help_request"
    return replace(one, received_ms=one.at_ms + wait_ms + DELAY_MS, **changed)


def marked_by_the_server(*, queued_ms: int = 0, behind_ms: int = 0, session_id: str = "") -> Delivery:
    """Return a `Delivery` in which the app's server sends answers, hints and completions, the page the rest."""

    def sent(one: Observation) -> Observation:
        if one.metric_type not in SERVER_SENT_TYPES:
            return by_the_page(one)
        return replace(
            one, at_ms=one.at_ms - behind_ms, received_ms=one.received_ms + queued_ms, session_id=session_id
        )

    return sent


DELIVERIES: dict[str, Delivery] = {
    "all by the page": by_the_page,
    "a session for each item": lambda one: by_the_page(one, session_id=one.item),
    "answers by the server": marked_by_the_server(),
    "which names a session of its own": marked_by_the_server(session_id="registration"),
    "whose clock is 5 s behind": marked_by_the_server(behind_ms=5_000),
    "whose queue takes 5 s": marked_by_the_server(queued_ms=5_000),
    "whose queue takes a minute": marked_by_the_server(queued_ms=60_000),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lessons", type=int, default=6, help="lessons, each with its own seed")
    lessons = parser.parse_args().lessons
    calm = [lesson(100 + number, struggles=0)[0] for number in range(lessons)]
    hard = [lesson(200 + number, struggles=len(KINDS)) for number in range(lessons)]
    for name, delivery in DELIVERIES.items():
        missed = []
        for observations, struggles in hard:
            decisions = decisions_of(list(map(delivery, observations)))
            delays_s = [(struggle.kind, detection_delay_s(struggle, decisions)) for struggle in struggles]
            missed += [kind for kind, delay_s in delays_s if delay_s is None or delay_s > FOUND_WITHIN_S]
        alerts = sum(
            count_above_info(decisions_of(list(map(delivery, observations)))) for observations in calm
        )
        report(
            "senders",
            name,
            [lessons * len(KINDS) - len(missed)],
            f"struggles of {lessons * len(KINDS)} found in time",
            missed={kind: missed.count(kind) for kind in sorted(set(missed))},
            calm_above_info_a_class_hour=round(alerts * 3600 / (lessons * LESSON_S), 1),
        )


if __name__ == "__main__":
    main()
