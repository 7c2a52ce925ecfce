"""Playback of recorded metrics through the public API, shifted to start now and sped up by a factor.

This is separate from the `replay_metrics` command so that tests can play a recording without a server and
without waiting.
"""

import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from usability.recordings.formats import (
    RecordingError,
    Sequence,
    is_sequence_file,
    read_metrics,
    read_sequences,
)

BATCH_METRICS = 500
FLUSH_MS = 1000  # metrics within one second are sent together
REFUSALS_KEPT = 5
ATTEMPTS_MAX = 8
RETRY_MAX_S = 10.0
RETRY_STATUSES = frozenset({429, 503})

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001  naive, so that isoformat adds no offset

type Metric = dict[str, Any]
type Timed = tuple[int, Metric]
"""The recorded time in Unix milliseconds, and the metric."""


class ReplayRefusedError(Exception):
    """The API rejected a batch permanently, or still had not accepted it after the last retry."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The API's response to a batch. `retry_after_s` is how long to wait if it asked for a retry."""

    status: int
    body: Mapping[str, Any]
    retry_after_s: float = 1.0


@dataclass(slots=True)
class Tally:
    """The running totals of a playback. `refusals` holds the first rejections, as the API returned them."""

    batches: int = 0
    accepted: int = 0
    rejected: int = 0
    retries: int = 0
    refusals: list[Mapping[str, Any]] = field(default_factory=list)


type Post = Callable[[Metric], Answer]


def load(path: Path, *, app_name: str, every_s: float, students: int | None) -> list[Timed]:
    """Return the metrics of a recording in time order.

    In a sequence file, a student's answers are spaced `every_s` seconds apart, and only the first `students`
    students are read (all if None).
    """
    if is_sequence_file(path):
        return _from_sequences(read_sequences(path), app_name=app_name, every_s=every_s, students=students)
    timed = [(_recorded_ms(metric), metric) for metric in read_metrics(path)]
    return sorted(timed, key=lambda pair: pair[0])


def with_students(timed: Iterable[Timed], student_ids: Iterable[str]) -> list[Timed]:
    """Replace the recorded students, in order of appearance, with `student_ids`. Surplus students are dropped."""
    timed = list(timed)
    recorded = list(dict.fromkeys(metric.get("student_id") for _, metric in timed))
    played_by = dict(zip(recorded, student_ids, strict=False))
    return [
        (at_ms, metric | {"student_id": played_by[metric.get("student_id")]})
        for at_ms, metric in timed
        if metric.get("student_id") in played_by
    ]


def batches(timed: list[Timed], *, speed: float, start_ms: int) -> Iterator[tuple[int, list[Metric]]]:
    """Yield (due time, batch) pairs, with timestamps shifted to start at `start_ms` and gaps divided by `speed`."""
    if not timed:
        return
    first_ms = timed[0][0]
    waiting: list[Metric] = []
    flush_ms = start_ms + FLUSH_MS
    for at_ms, metric in timed:
        moved_ms = start_ms + round((at_ms - first_ms) / speed)
        if waiting and (moved_ms > flush_ms or len(waiting) >= BATCH_METRICS):
            yield min(flush_ms, moved_ms), waiting
            waiting = []
        if moved_ms > flush_ms:
            flush_ms = moved_ms + FLUSH_MS
        waiting.append(metric | {"timestamp": rfc3339(moved_ms)})
    yield flush_ms, waiting


def play(
    timed: list[Timed],
    *,
    speed: float,
    post: Post,
    clock_ms: Callable[[], int],
    sleep: Callable[[float], None],
) -> Iterator[Tally]:
    """Send a recording, and yield the running totals after each batch. Raises ReplayRefusedError."""
    tally = Tally()
    for due_ms, metrics in batches(timed, speed=speed, start_ms=clock_ms()):
        wait_ms = due_ms - clock_ms()
        if wait_ms > 0:
            sleep(wait_ms / 1000)
        answer = _send_with_retries(metrics, post=post, clock_ms=clock_ms, sleep=sleep, tally=tally)
        tally.batches += 1
        tally.accepted += answer.body.get("accepted", 0)
        rejected = answer.body.get("rejected", ())
        tally.rejected += len(rejected)
        tally.refusals += rejected[: REFUSALS_KEPT - len(tally.refusals)]
        yield tally


def rfc3339(at_ms: int) -> str:
    """Format Unix milliseconds as the API writes times."""
    return (_EPOCH + timedelta(milliseconds=at_ms)).isoformat(timespec="milliseconds") + "Z"


def _send_with_retries(
    metrics: list[Metric],
    *,
    post: Post,
    clock_ms: Callable[[], int],
    sleep: Callable[[float], None],
    tally: Tally,
) -> Answer:
    """Send a batch and return the response, retrying under the same batch id for up to `ATTEMPTS_MAX` attempts."""
    batch_id = str(uuid.uuid4())
    for _ in range(ATTEMPTS_MAX):
        answer = post({"batch_id": batch_id, "sent_at": rfc3339(clock_ms()), "metrics": metrics})
        if answer.status not in RETRY_STATUSES:
            break
        tally.retries += 1
        sleep(min(RETRY_MAX_S, answer.retry_after_s))
    if answer.status not in {200, 202}:
        raise ReplayRefusedError(f"{answer.status}: {answer.body.get('detail') or answer.body.get('title')}")
    return answer


def _recorded_ms(metric: Metric) -> int:
    try:
        moment = datetime.fromisoformat(metric["timestamp"].upper())  # RFC 3339 allows `t` and `z`
    except (KeyError, AttributeError, ValueError) as error:
        raise RecordingError(
            f"expected a metric with an RFC 3339 timestamp, found {metric!s:.300}"
        ) from error
    if moment.tzinfo is None:
        raise RecordingError(f"expected a timestamp with its offset from UTC, found {metric['timestamp']}")
    # Round half up, as the import's query does with stored rows.
    return (round(moment.timestamp() * 1e6) + 500) // 1000


def _from_sequences(
    sequences: Iterable[Sequence], *, app_name: str, every_s: float, students: int | None
) -> list[Timed]:
    """Convert attempt sequences to answer metrics, with all students starting at the same time.

    Numeric ids get a prefix that says what they are. A repeated student index, as in concatenated files, is a
    different student, such as `student-7.2`.
    """
    timed: list[Timed] = []
    seen: Counter[str] = Counter()
    for count, sequence in enumerate(sequences):
        if students is not None and count >= students:
            break
        seen[sequence.student] += 1
        again = f".{seen[sequence.student]}" if seen[sequence.student] > 1 else ""
        for index, attempt in enumerate(sequence.attempts):
            metadata = {"skill": f"skill-{attempt.skill}", "correct": attempt.correct}
            if attempt.item:
                metadata["item"] = f"item-{attempt.item}"
            timed.append(
                (
                    round((index + 1) * every_s * 1000),
                    {
                        "student_id": f"student-{sequence.student}{again}",
                        "app_name": app_name,
                        "metric_type": "answer",
                        "metric_value": int(attempt.correct),
                        "metadata": metadata,
                    },
                )
            )
    return sorted(timed, key=lambda pair: pair[0])
