"""Signals, the output of detectors: a condition was raised or cleared, with a reason and evidence."""

from collections.abc import Iterable
from enum import IntEnum

import msgspec

from usability.detection.kinds import SignalFamily

EVIDENCE_OBSERVATIONS = 12  # how many of the newest observation ids a signal keeps


class Strength(IntEnum):
    """How far a condition is past its threshold. Half the value is a factor of severity, not a probability."""

    WEAK = 1
    WARN = 2
    STRONG = 4


class Reason(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reason for a signal: a message key and parameters for translation, and the English sentence."""

    key: str
    text: str
    params: dict[str, str | int | float] = {}


class Evidence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The measured numbers, the thresholds they were compared with, and observation ids (oldest first)."""

    numbers: dict[str, int | float] = {}  # `int` keeps a count an integer after serialisation
    thresholds: dict[str, int | float] = {}
    observations: tuple[str, ...] = ()


class Signal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A detector's condition at event time `at_ms`. `since_ms` is its onset, not when it was detected.

    A raised signal replaces the previous one with the same `detector`, and `raised=False` clears it.
    """

    detector: str
    version: int
    family: SignalFamily
    raised: bool
    at_ms: int
    since_ms: int
    strength: Strength = Strength.WARN
    reason: Reason = Reason("", "")
    evidence: Evidence = Evidence()
    item: str = ""
    skill: str = ""


def with_evidence_id(ids: Iterable[str], added: str) -> tuple[str, ...]:
    """Append `added` to the evidence ids, keeping only the newest."""
    return (*ids, added)[-EVIDENCE_OBSERVATIONS:]
