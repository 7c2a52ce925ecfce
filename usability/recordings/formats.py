"""Streaming readers for the two recording formats: NDJSON of API metrics, and attempt sequences.

An attempt sequence file has four comma-separated lines per student: the student's index (followed by any
other attributes), problem ids, skill ids and correctness (1 or 0), in time order. The second line is empty if
the data set has no problem ids. There are no timestamps. Files may be gzipped.
"""

import csv
import gzip
import io
import json
import zlib
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

LINES_A_STUDENT = 4
GZIP_MAGIC = b"\x1f\x8b"


class RecordingError(ValueError):
    """A malformed recording. The message says where, and what was expected."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One answer in a sequence. `item` is empty if the data set has no problem ids."""

    item: str
    skill: str
    correct: bool


@dataclass(frozen=True, slots=True)
class Sequence:
    """All attempts of one student, in order."""

    student: str
    attempts: tuple[Attempt, ...]


def read_sequences(path: Path) -> Iterator[Sequence]:
    """Yield each student's sequence from an attempt sequence file, skipping groups of four blank lines.

    Raises RecordingError at the first malformed group.
    """
    with _opened(path) as lines:
        number = 0
        # A spreadsheet pads every line with commas to the length of the longest.
        while group := [line.strip().rstrip(",") for line in islice(lines, LINES_A_STUDENT)]:
            if any(group):
                yield _sequence(group, number + 1)
            number += LINES_A_STUDENT


def read_metrics(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the metrics of an NDJSON file in file order, skipping blank lines."""
    with _opened(path) as lines:
        for number, line in enumerate(lines, start=1):
            if line.strip():
                yield _metric(line, number)


def is_sequence_file(path: Path) -> bool:
    """Return whether a file holds attempt sequences: its first non-blank line starts no JSON object or array.

    Raises RecordingError for a pipe, because what is read here would be lost to the next reader.
    """
    if path.is_fifo():
        raise RecordingError("expected a file, found a pipe; save the recording to a file first")
    with _opened(path) as lines:
        return not next(filter(None, map(str.strip, lines)), "").startswith(("{", "["))


@contextmanager
def _opened(path: Path) -> Generator[TextIO]:
    """Open a plain or gzipped text file, skipping the byte order mark that Windows programs add.

    The content decides which it is, because a download may be unpacked and still be named `.gz`.
    """
    try:
        with path.open("rb") as raw:
            unpacked = gzip.GzipFile(fileobj=raw) if raw.peek().startswith(GZIP_MAGIC) else raw
            with io.TextIOWrapper(unpacked, encoding="utf-8-sig") as lines:
                yield lines
    except (UnicodeDecodeError, EOFError, zlib.error) as error:
        raise RecordingError(f"expected UTF-8 text, plain or as a complete gzip file: {error}") from error


def _sequence(group: list[str], number: int) -> Sequence:
    if len(group) < LINES_A_STUDENT:
        raise RecordingError(f"line {number}: expected four lines per student, found {len(group)}")
    head, items, skills, marks = (_fields(line, at) for at, line in enumerate(group, start=number))
    if not head or not head[0]:
        raise RecordingError(f"line {number}: expected the index of a student, found nothing")
    if len(skills) != len(marks) or (items and len(items) != len(marks)):
        raise RecordingError(
            f"line {number}: expected equal numbers of problems, skills and results, "
            f"found {len(items)}, {len(skills)} and {len(marks)}"
        )
    if not set(marks) <= {"0", "1"}:
        raise RecordingError(
            f"line {number + 3}: expected only results 0 and 1, found {min(set(marks) - {'0', '1'})!r}"
        )
    attempts = (
        Attempt(item, skill, mark == "1")
        for item, skill, mark in zip(items or [""] * len(marks), skills, marks, strict=True)
    )
    return Sequence(head[0], tuple(attempts))


def _fields(line: str, number: int) -> list[str]:
    try:
        return [field.strip() for field in next(csv.reader([line], skipinitialspace=True))]
    except csv.Error as error:
        raise RecordingError(f"line {number}: expected comma-separated values, found {error}") from error


def _metric(line: str, number: int) -> dict[str, Any]:
    try:
        metric = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise RecordingError(
            f"line {number}: expected a metric as JSON, one per line, found {error}"
        ) from error
    if not isinstance(metric, dict):
        raise RecordingError(f"line {number}: expected a JSON object, found {type(metric).__name__}")
    if isinstance(metric.get("student_id"), list | dict):
        raise RecordingError(f"line {number}: expected a string as student_id")
    return metric
