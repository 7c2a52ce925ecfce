"""Detection on simulated classes: speed, state size, alerts per class-hour, recall and ranking.

The default profile is compared, on the same lessons, with two baselines: the reference engine's thresholds,
and the click rules alone. The baselines receive wrong answers as errors, and any signal they raise about the
student in time counts as finding the struggle.

Ranking by open episodes is compared with ranking by idleness alone, on students who struggle but keep
working.

Prints one JSON line per figure. Speeds are medians over the runs, with the minimum and maximum.

Run: python bench/detection.py [--lessons 6] [--runs 3]
"""

import argparse
import gc
import json
import math
import random
import statistics
import sys
import time
from collections import defaultdict, deque
from datetime import datetime
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_URL, UUID, uuid5

import msgspec
from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from usability.detection import classroom
from usability.detection.classroom import (
    AppHealth,
    ClassroomState,
    Decision,
    EpisodeEscalated,
    EpisodeOpened,
    open_episodes,
)
from usability.detection.desk import PackedDesk
from usability.detection.engine import Plan
from usability.detection.inbox import Inbox
from usability.detection.kinds import SEVERITY_RANK, AlertSeverity, SignalFamily
from usability.detection.observations import Observation, from_metric
from usability.detection.policy import DEFAULT, REFERENCE, Profile, from_dict, only
from usability.detection.state import current_desk
from usability.simulator import KINDS, LESSON_S, ClassSimulator, Struggle

START_MS = 1_760_000_000_000
LESSON_MS = int(LESSON_S * 1000)
PUPILS = [f"pupil-{index:02d}" for index in range(28)]
DELAY_MS = 500  # from an event to its receipt
FOUND_WITHIN_S = 60.0
SAMPLE_EVERY_MS = 10_000  # interval between samples of the state's size
STEP_MS = 100  # interval between a worker's steps
ADDRESS = "learning.example.org/courses/mathematics/fractions/activities/exercises/"

# For each kind of struggle: the seconds from its start until it meets its own definition, and the signal
# family that should report it. For example, "stuck" reaches three wrong answers after about 65 s, and "wheel"
# its tenth attempt after about 150 s.
ONSET_S: dict[str, tuple[float, SignalFamily]] = {
    "stuck": (65.0, SignalFamily.ACCURACY),
    "guessing": (45.0, SignalFamily.GUESSING),
    "wheel": (150.0, SignalFamily.PROGRESS),
    "corrections": (60.0, SignalFamily.TYPING),
    "silent": (123.0, SignalFamily.PAUSE),
    "away": (62.0, SignalFamily.AWAY),
    "hints": (30.0, SignalFamily.GUESSING),
    "pauses": (75.0, SignalFamily.PAUSE),
    "help": (8.0, SignalFamily.HELP),
}
ONLY_CLICKS = only("clicks", "rage_click", "dead_click", "error_click")
PEERS = {"reference_thresholds": REFERENCE, "click_rules": ONLY_CLICKS}
NO_LULL = from_dict({"episodes": {"lull_minimum": 10_000}})
# Struggles during which the student keeps working, so that a ranking by idleness misses them.
QUIET = frozenset({"stuck", "guessing", "wheel", "corrections", "hints"})
TOP = 5  # roughly how many entries of a ranking a teacher looks at


def lesson(seed: int, struggles: int) -> tuple[list[Observation], tuple[Struggle, ...]]:
    """Simulate a lesson, and return its observations and the injected struggles."""
    simulator = ClassSimulator(PUPILS, seed=seed, start_ms=START_MS, struggles=struggles)
    observations = []
    for index, metric in enumerate(simulator.until(START_MS + LESSON_MS)):
        at_ms = round(datetime.fromisoformat(metric["timestamp"]).timestamp() * 1000)
        observations.append(
            from_metric(
                id=str(UUID(int=index)),
                student_id=metric["student_id"],
                app_name=metric["app_name"],
                metric_type=metric["metric_type"],
                metric_value=metric["metric_value"],
                at_ms=at_ms,
                received_ms=at_ms + DELAY_MS,
                session_id=metric["session_id"],
                metadata=metric["metadata"],
            )
        )
    return observations, simulator.struggles() if struggles else ()


def decisions_of(observations: list[Observation], profile: Profile = DEFAULT) -> list[Decision]:
    return classroom.rebuild("bench", observations, now_ms=START_MS + LESSON_MS, profile=profile)[1]


def baseline_decisions_of(observations: list[Observation], profile: Profile) -> list[Decision]:
    """Judge a lesson with a baseline `profile`, presenting wrong answers as errors.

    The reference engine has no notion of answers, so an app built for it would report wrong ones as errors.
    """
    as_errors = [
        replace(each, metric_type="error", value=1.0)
        if each.metric_type == "answer" and not each.correct
        else each
        for each in observations
    ]
    return decisions_of(as_errors, profile)


def report(name: str, value: float, unit: str, **more: object) -> None:
    print(
        json.dumps({"bench": f"detection.{name}", "value": round(value, 3), "unit": unit, **more}), flush=True
    )


def by_step(observations: list[Observation], step_ms: int) -> list[tuple[int, list[Observation]]]:
    """Group observations by the step that receives them, as (step time, observations) in time order."""
    received = defaultdict(list)
    for each in observations:
        received[math.ceil(each.received_ms / step_ms) * step_ms].append(each)
    return sorted(received.items())


def measure_speed(name: str, runs: int, *, step_ms: int | None = None) -> None:
    """Report observations folded per CPU second, for a whole lesson at once or in steps of `step_ms`.

    Every step has to unpack and repack the desks it touches.
    """
    observations, _ = lesson(seed=1, struggles=len(KINDS))
    steps = by_step(observations, step_ms) if step_ms else [(START_MS + LESSON_MS, observations)]
    rates = []
    for _ in range(runs):
        state, begin = classroom.start("bench"), time.process_time()
        for now_ms, received in steps:
            state, _ = classroom.step(state, received, now_ms=now_ms)
        rates.append(len(observations) / (time.process_time() - begin))
    report(
        name,
        statistics.median(rates),
        "1/s of CPU time",
        low=round(min(rates)),
        high=round(max(rates)),
        runs=runs,
        observations=len(observations),
    )


def size_in_memory(whole: object) -> int:
    """Return the bytes used by `whole` and the objects it refers to, counting each object once.

    Plans, which all classes share, and the internals of third-party objects are left out.
    """
    sizes: dict[int, int] = {}
    left = [whole]
    while left:
        one = left.pop()
        if id(one) in sizes or isinstance(one, Plan):
            continue
        sizes[id(one)] = sys.getsizeof(one)
        if isinstance(one, msgspec.Struct):
            left += msgspec.structs.astuple(one)
        elif isinstance(one, dict):
            left += [*one, *one.values()]
        elif isinstance(one, list | tuple | set | frozenset | deque):
            left += one
        elif type(one).__module__.startswith("usability.") and not isinstance(one, Enum):
            left += [part for part in gc.get_referents(one) if not isinstance(part, type)]
    return sum(sizes.values())


def as_stored(observations: list[Observation], name_chars: int | None) -> list[Observation]:
    """Return the observations with realistic ids: receipt time plus random bits, as ingest makes them.

    The state is compressed, so sequential ids would make it look smaller than it is. With `name_chars`, items
    and skills become URLs of that length that end in a UUID, as in xAPI.
    """
    rng = random.Random(1)

    def named(name: str) -> str:
        return f"{ADDRESS}{uuid5(NAMESPACE_URL, name)}"[-name_chars:] if name and name_chars else name

    return [
        replace(
            each,
            id=str(UUID(int=each.received_ms << 80 | rng.getrandbits(80))),
            item=named(each.item),
            skill=named(each.skill),
        )
        for each in observations
    ]


def packed_bytes(parts: tuple[PackedDesk | Inbox, ...]) -> int:
    return sum(
        len(one.packed) if isinstance(one, Inbox) else len(one.payload) + len(one.record) for one in parts
    )


def largest_sizes(observations: list[Observation]) -> tuple[int, int, int]:
    """Return the peak bytes of the class in memory, of the class encoded, and of one desk with its inbox.

    Desks are sampled after every step, because they are largest while observations are waiting in them.
    """
    state, next_sample_ms, in_memory, encoded = classroom.start("bench"), 0, 0, 0
    alone = with_inbox = ()
    for now_ms, received in by_step(observations, STEP_MS):
        # Round-trip the observations so that none share a string, as when a worker decodes them.
        fresh = msgspec.msgpack.decode(msgspec.msgpack.encode(received), type=list[Observation])
        state, _ = classroom.step(state, fresh, now_ms=now_ms)
        with_inbox = max(
            [with_inbox, *((state.desks[key], box) for key, box in state.inboxes.items())], key=packed_bytes
        )
        alone = max([alone, *((desk,) for desk in state.desks.values())], key=packed_bytes)
        if now_ms >= next_sample_ms:
            next_sample_ms = now_ms + SAMPLE_EVERY_MS
            in_memory = max(in_memory, size_in_memory(state))
            encoded = max(encoded, len(classroom.encode(state)))
    return in_memory, encoded, max(sum(map(size_in_memory, parts)) for parts in (alone, with_inbox))


ANSWERS: dict[str, dict[str, Any]] = {
    "as simulated": {},
    "with their duration": {"duration_ms": 20_000},
    "all wrong": {"correct": False, "value": 0.0},
}


def measure_state_size(answers: str, name_chars: int | None) -> None:
    simulated, _ = lesson(seed=1, struggles=len(KINDS))
    observations = [
        replace(one, **ANSWERS[answers]) if one.metric_type == "answer" else one for one in simulated
    ]
    in_memory, encoded, one_desk = largest_sizes(as_stored(observations, name_chars))
    report(
        "state",
        in_memory / len(PUPILS),
        "bytes a pupil in memory, when the class's is largest",
        encoded=encoded // len(PUPILS),
        largest_pupil=one_desk,
        answers=answers,
        name_chars=name_chars,
    )


def count_above_info(decisions: list[Decision]) -> int:
    return len(
        {
            each.episode.id
            for each in decisions
            if isinstance(each, EpisodeOpened | EpisodeEscalated) and each.alert != AlertSeverity.INFO
        }
    )


def measure_alert_volume(seeds: range) -> None:
    """Report alerts per class-hour in calm lessons.

    The figures are: alerts above info before the alert budget applies, alerts that interrupt, all episodes
    opened, and each baseline's alerts above info.
    """
    hours = len(seeds) * LESSON_S / 3600
    calm = [lesson(seed, struggles=0)[0] for seed in seeds]
    decisions = [decisions_of(each) for each in calm]
    report(
        "calm_above_info", sum(map(count_above_info, decisions)) / hours, "1/class-hour", lessons=len(seeds)
    )
    interrupting = sum(getattr(each, "interrupts", False) for of_lesson in decisions for each in of_lesson)
    report("calm_interrupting", interrupting / hours, "1/class-hour", lessons=len(seeds))
    by_detector: dict[str, int] = {}
    for of_lesson in decisions:
        for each in of_lesson:
            if isinstance(each, EpisodeOpened):
                name = each.episode.findings[0].detector
                by_detector[name] = by_detector.get(name, 0) + 1
    opened = sum(by_detector.values())
    report("calm_in_the_list", opened / hours, "1/class-hour", lessons=len(seeds), by_detector=by_detector)
    for name, profile in PEERS.items():
        above = sum(count_above_info(baseline_decisions_of(each, profile)) for each in calm)
        report(f"calm_above_info_{name}", above / hours, "1/class-hour", lessons=len(seeds))


def measure_lesson_end(seeds: range) -> None:
    """Report episodes opened in the 15 minutes after a calm lesson, with and without the lull rule.

    All students close the app within a minute of the lesson's end.
    """
    end_ms = START_MS + LESSON_MS
    opened = {"lull": 0, "none": 0}
    for seed in seeds:
        observations, _ = lesson(seed, struggles=0)
        for place, last in enumerate({each.student_id: each for each in observations}.values()):
            at_ms = end_ms + place * 60_000 // len(PUPILS)
            closing = {"id": f"blur-{place}", "metric_type": "blur", "value": 1.0}
            observations.append(replace(last, **closing, at_ms=at_ms, received_ms=at_ms + DELAY_MS))
        for name, profile in (("lull", DEFAULT), ("none", NO_LULL)):
            _, decisions = classroom.rebuild("bench", observations, now_ms=end_ms + 900_000, profile=profile)
            opened[name] += sum(
                isinstance(each, EpisodeOpened) and each.episode.opened_ms > end_ms for each in decisions
            )
    lessons = len(seeds)
    report("after_the_bell", opened["lull"] / lessons, "1/lesson", without_the_rule=opened["none"] / lessons)


def detection_delay_s(struggle: Struggle, decisions: list[Decision]) -> float | None:
    """Return the seconds from the struggle's onset to the first episode of its family, or None."""
    onset_s, family = ONSET_S[struggle.kind]
    times = [
        (each.episode.opened_ms - START_MS) / 1000 - struggle.start_s - onset_s
        for each in decisions
        if isinstance(each, EpisodeOpened)
        and each.episode.student_id == struggle.student_id
        and each.episode.family == family
        and struggle.start_s <= (each.episode.opened_ms - START_MS) / 1000 <= struggle.end_s + FOUND_WITHIN_S
    ]
    return min(times, default=None)


def signalled_in_time(struggle: Struggle, decisions: list[Decision]) -> bool:
    """Return whether the student got any new signal between the struggle's start and 60 s after onset."""
    until_s = struggle.start_s + ONSET_S[struggle.kind][0] + FOUND_WITHIN_S
    times = [
        (student, at_ms)
        for each in decisions
        for student, at_ms in (
            [(each.episode.student_id, each.episode.opened_ms)]
            if isinstance(each, EpisodeOpened)
            else [(each.student_id, each.signal.at_ms)]
            if isinstance(each, AppHealth)
            else []
        )
    ]
    return any(
        student == struggle.student_id and struggle.start_s <= (at_ms - START_MS) / 1000 <= until_s
        for student, at_ms in times
    )


def measure_recall(seeds: range) -> None:
    """Report, per kind, the share of injected struggles found within 60 s of onset, and the delay."""
    delays: dict[str, list[float | None]] = {kind: [] for kind in KINDS}
    signalled: dict[str, dict[str, int]] = {name: dict.fromkeys(KINDS, 0) for name in PEERS}
    for seed in seeds:
        observations, struggles = lesson(seed, struggles=len(KINDS))
        decisions = decisions_of(observations)
        for struggle in struggles:
            delays[struggle.kind].append(detection_delay_s(struggle, decisions))
        for name, profile in PEERS.items():
            theirs = baseline_decisions_of(observations, profile)
            for struggle in struggles:
                signalled[name][struggle.kind] += signalled_in_time(struggle, theirs)
    for kind, of_kind in delays.items():
        in_time = [each for each in of_kind if each is not None and each <= FOUND_WITHIN_S]
        report(
            f"recall_{kind}",
            len(in_time) / len(of_kind),
            "share within 60 s",
            injected=len(of_kind),
            found_at_all=sum(each is not None for each in of_kind),
            median_delay_s=round(statistics.median(in_time), 1) if in_time else None,
            **{name: round(counts[kind] / len(of_kind), 3) for name, counts in signalled.items()},
        )


def rank_by_episodes(state: ClassroomState) -> list[str]:
    """Rank the students who have an open episode by severity, then by longest duration."""
    ranked = sorted(
        open_episodes(state), key=lambda each: (-SEVERITY_RANK[each.severity], each.onset_ms, each.id)
    )
    return list(dict.fromkeys(each.student_id for each in ranked))


def rank_by_idleness(state: ClassroomState) -> list[str]:
    """Rank all students, longest idle first."""
    students = [current_desk(state, key).student for key in state.desks]
    return [student.student_id for student in sorted(students, key=lambda each: each.last_activity_ms)]


def measure_ranking(seeds: range) -> None:
    """Report the share of minutes in which a student who struggles but keeps working ranks in the top five."""
    seen = {"episodes": 0, "idleness": 0}
    minutes = 0
    for seed in seeds:
        observations, struggles = lesson(seed, struggles=len(KINDS))
        state = classroom.start("bench")
        for minute in range(1, int(LESSON_S // 60)):
            until_ms = START_MS + minute * 60_000
            since_ms = until_ms - 60_000
            batch = [each for each in observations if since_ms < each.received_ms <= until_ms]
            state, _ = classroom.step(state, batch, now_ms=until_ms)
            quiet = [
                each.student_id
                for each in struggles
                if each.kind in QUIET
                and each.start_s + ONSET_S[each.kind][0] + FOUND_WITHIN_S <= minute * 60 <= each.end_s
            ]
            minutes += len(quiet)
            for name, ranked in (
                ("episodes", rank_by_episodes(state)),
                ("idleness", rank_by_idleness(state)),
            ):
                seen[name] += len(set(quiet) & set(ranked[:TOP]))
    report(
        "quiet_strugglers_in_the_first_five",
        seen["episodes"] / minutes,
        "share of pupil-minutes",
        by_idleness=round(seen["idleness"] / minutes, 3),
        pupil_minutes=minutes,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lessons", type=int, default=6, help="lessons, each with its own seed")
    parser.add_argument("--runs", type=int, default=3, help="runs of the speed measurement")
    options = parser.parse_args()
    measure_speed("observations", options.runs)
    measure_speed("observations_in_steps", options.runs, step_ms=STEP_MS)
    for answers in ANSWERS:
        for name_chars in (None, 100):
            measure_state_size(answers, name_chars)
    measure_alert_volume(range(100, 100 + options.lessons))
    measure_lesson_end(range(100, 100 + options.lessons))
    measure_recall(range(200, 200 + options.lessons))
    measure_ranking(range(200, 200 + options.lessons))


if __name__ == "__main__":
    main()
