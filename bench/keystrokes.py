"""Alerts per class-hour on keystrokes recorded from real students.

The recordings do not say who struggled, so this measures alert volume, not quality. Keys are counted per
second, as gaia.js does. Each sitting is judged on its own, with the default profile and with the reference
engine's thresholds.

PATH is a JSON Lines file, or a folder of them, in the format of github.com/leo-n-eB/dataset-fr-keystrokes. In
the field `keystrokes`, U+001D separates strokes and U+001F the parts of a stroke. Only two things are read:
whether a stroke is a deletion (U+0000), and the ms since the previous stroke (for the first, its start time).
The data is not in this repository.

Prints one JSON line per figure.

Run: python -m bench.keystrokes PATH
"""

import argparse
import json
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from uuid import UUID

from bench.detection import count_above_info, report
from usability.detection import classroom
from usability.detection.classroom import EpisodeOpened
from usability.detection.observations import Observation, from_metric
from usability.detection.policy import DEFAULT, REFERENCE

CLASS_SIZE = 25
HOUR_MS = 3_600_000


def sittings(path: Path) -> Iterator[list[Observation]]:
    """Yield, for each sitting, the observations that gaia.js would have sent."""
    for file in sorted(path.iterdir()) if path.is_dir() else [path]:
        for line in file.read_text(encoding="utf-8").splitlines():
            yield observations(json.loads(line)["keystrokes"])


def observations(keystrokes: str) -> list[Observation]:
    """Return the counts of key presses and backspaces per second, ignoring which keys were pressed."""
    strokes = [stroke.split("\x1f") for stroke in keystrokes.split("\x1d")]
    times_ms = accumulate(int(stroke[-1]) for stroke in strokes)
    counts = Counter(
        (at_ms // 1000 * 1000 + 1000, "backspace" if stroke[0] == "\0" else "keypress")
        for at_ms, stroke in zip(times_ms, strokes, strict=True)
    )
    return [
        from_metric(
            id=str(UUID(int=index)),
            student_id="pupil",
            app_name="essay",
            metric_type=kind,
            metric_value=count,
            at_ms=at_ms,
            received_ms=at_ms,
        )
        for index, ((at_ms, kind), count) in enumerate(sorted(counts.items()))
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path, nargs="?", help="recorded keystrokes: a file or a folder")
    path = parser.parse_args().path
    if path is None:
        print(json.dumps({"bench": "keystrokes", "skipped": "no path of recorded keystrokes was given"}))
        return
    recorded = list(sittings(path))
    class_hours = sum(each[-1].at_ms - each[0].at_ms for each in recorded) / HOUR_MS / CLASS_SIZE
    for name, profile in (("defaults", DEFAULT), ("reference_thresholds", REFERENCE)):
        per_sitting = [
            classroom.rebuild("bench", each, now_ms=each[-1].at_ms, profile=profile)[1] for each in recorded
        ]
        opened = Counter(
            one.episode.findings[0].detector
            for decisions in per_sitting
            for one in decisions
            if isinstance(one, EpisodeOpened)
        )
        more = {"sittings": len(recorded), "class_hours": round(class_hours, 1)}
        report(
            f"keystrokes_above_info_{name}",
            sum(map(count_above_info, per_sitting)) / class_hours,
            "1/class-hour",
            **more,
        )
        report(
            f"keystrokes_in_the_list_{name}",
            opened.total() / class_hours,
            "1/class-hour",
            by_detector=dict(opened),
        )


if __name__ == "__main__":
    main()
