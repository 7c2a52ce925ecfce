"""The state machine that turns signals into episodes, with at most one open per student, app and family.

A signal must be raised for `hold_s` before an episode opens; a help request opens one at once. The episode
closes when none of its signals has been raised for `clear_s`. The family then opens no episode for
`cooldown_s`, unless the new one would be more severe: a short pause must not hide a long one.

Severity is family weight x strength x persistence, and never falls while the episode is open. All times are
event times in Unix ms.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Literal
from uuid import UUID

import msgspec

from usability.detection.detectors.low_rating import LowRating
from usability.detection.kinds import SEVERITY_RANK, Severity, SignalFamily
from usability.detection.policy import EpisodePolicy
from usability.detection.signals import Evidence, Reason, Signal, Strength
from usability.detection.strip import StripPoint, recent_marks

# (duration in ms, factor that applies from then on). Lumilo's labels change at the same durations.
PERSISTENCE: tuple[tuple[int, float], ...] = (
    (0, 1.0),
    (45_000, 1.25),
    (60_000, 1.5),
    (120_000, 2.0),
    (300_000, 3.0),
    (600_000, 4.0),
)
SEVERITY_FROM: tuple[tuple[float, Severity], ...] = (
    (12.0, Severity.CRITICAL),
    (4.0, Severity.HIGH),
    (2.0, Severity.MEDIUM),
)

ClosedBy = Literal["evidence", "left", "lull"]
Change = Literal["opened", "updated", "escalated", "closed"]


class Finding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one detector contributed to an episode."""

    detector: str
    version: int
    since_ms: int
    reason: Reason
    evidence: Evidence
    is_raised: bool = True


class Episode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A continuous stretch of struggle signals of one family.

    `id` is derived from student, app, family and onset, so the same observations give the same episode.
    `revision` numbers its changes from 1. `closed_ms` and `closed_by` are None while it is open.
    """

    id: str
    student_id: str
    app_name: str
    family: SignalFamily
    onset_ms: int
    opened_ms: int
    severity: Severity
    revision: int
    reason: Reason
    findings: tuple[Finding, ...]
    item: str
    skill: str
    strip: tuple[StripPoint, ...]
    profile_version: int
    changed_ms: int
    closed_ms: int | None = None
    closed_by: ClosedBy | None = None


class EpisodeChange(msgspec.Struct, frozen=True):
    """One change to an episode, with the episode as it is afterwards."""

    change: Change
    episode: Episode
    signals: tuple[Signal, ...] = ()  # the family's signals that are raised afterwards


class FamilyState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one signal family for one student. A time of 0 means "not set"."""

    active: tuple[Signal, ...] = ()
    onset_ms: int = 0
    episode: Episode | None = None
    clear_ms: int = 0  # when the open episode's last signal was cleared
    closed_ms: int = 0  # when the last episode closed; the cooldown counts from here
    closed_severity: Severity = Severity.LOW


class Subject(msgspec.Struct, frozen=True):
    """The student, app and family being updated, with the strip and profile version for their episodes."""

    student_id: str
    app_name: str
    family: SignalFamily
    strip: tuple[StripPoint, ...]
    profile_version: int


type Changes = tuple[EpisodeChange, ...]
NO_CHANGES: Changes = ()


def severity_of(signals: tuple[Signal, ...], persisted_ms: int, weight: float) -> Severity:
    """Return the severity of `signals` once they have lasted for `persisted_ms`."""
    factor = max(value for from_ms, value in PERSISTENCE if persisted_ms >= from_ms or from_ms == 0)
    score = weight * factor * max(signal.strength for signal in signals) / Strength.WARN
    return next((severity for least, severity in SEVERITY_FROM if score >= least), Severity.LOW)


def on_signals(
    state: FamilyState, signals: Iterable[Signal], policy: EpisodePolicy, subject: Subject
) -> tuple[FamilyState, Changes]:
    """Apply the signals of one moment to a family. Return its new state and at most one change."""
    active, before, at_ms = state.active, state.active, 0
    for signal in signals:
        at_ms = max(at_ms, signal.at_ms)
        active = tuple(known for known in active if known.detector != signal.detector)
        active = (*active, signal) if signal.raised else active
    if all(known.detector == LowRating.name for known in active):  # a rating only supports other signals
        active = ()
    if active == before:
        return state, NO_CHANGES
    if active:
        return _on_raised(state, active, at_ms, policy, subject)
    if state.episode is None:
        return _without_signals(state), NO_CHANGES
    return msgspec.structs.replace(state, active=(), clear_ms=at_ms), NO_CHANGES


def due_ms(state: FamilyState, policy: EpisodePolicy, family: SignalFamily) -> int | None:
    """Return when the family next changes without a new signal, or None if it never does."""
    if state.episode is None:
        return _open_at(state, policy, family) if state.active else None
    if not state.active:
        return state.clear_ms + _clear_ms(policy, family)
    return _exceeds_at(state, state.episode.severity, policy.weights.of(family))


def on_time(
    state: FamilyState, now_ms: int, policy: EpisodePolicy, subject: Subject
) -> tuple[FamilyState, Changes]:
    """Apply at most one change that is due by `now_ms`. Call again until `due_ms` is after `now_ms`."""
    due = due_ms(state, policy, subject.family)
    if due is None or due > now_ms:
        return state, NO_CHANGES
    if state.episode is None:
        return _open_episode(state, due, policy, subject)
    if state.active:
        return _update_episode(state, due, policy, subject)
    return close(state, due, "evidence", subject)


def close(
    state: FamilyState, at_ms: int, closed_by: ClosedBy, subject: Subject
) -> tuple[FamilyState, Changes]:
    """Drop the family's signals and close its episode, if one is open."""
    if state.episode is None:
        return _without_signals(state), NO_CHANGES
    ended_ms = state.clear_ms or at_ms
    closed = msgspec.structs.replace(
        state.episode,
        revision=state.episode.revision + 1,
        changed_ms=at_ms,
        closed_ms=ended_ms,
        closed_by=closed_by,
        findings=tuple(
            msgspec.structs.replace(finding, is_raised=False) for finding in state.episode.findings
        ),
        strip=recent_marks(subject.strip, at_ms),
    )
    # A late observation can close an episode before its onset. The next episode must still have a later
    # onset, because the id is derived from it.
    after = FamilyState(closed_ms=max(at_ms, closed.onset_ms + 1), closed_severity=closed.severity)
    return after, (EpisodeChange("closed", closed),)


def _on_raised(
    state: FamilyState, active: tuple[Signal, ...], at_ms: int, policy: EpisodePolicy, subject: Subject
) -> tuple[FamilyState, Changes]:
    if state.episode is not None:
        return _update_episode(
            msgspec.structs.replace(state, active=active, clear_ms=0), at_ms, policy, subject
        )
    onset_ms = min(signal.since_ms for signal in active)
    if state.active:
        onset_ms = min(onset_ms, state.onset_ms)
    # The time before the last episode closed belongs to that episode.
    state = msgspec.structs.replace(state, active=active, onset_ms=max(onset_ms, state.closed_ms))
    if at_ms >= _open_at(state, policy, subject.family):
        return _open_episode(state, at_ms, policy, subject)
    return state, NO_CHANGES


def _without_signals(state: FamilyState) -> FamilyState:
    return FamilyState(closed_ms=state.closed_ms, closed_severity=state.closed_severity)


def _open_episode(
    state: FamilyState, at_ms: int, policy: EpisodePolicy, subject: Subject
) -> tuple[FamilyState, Changes]:
    severity = severity_of(state.active, at_ms - state.onset_ms, policy.weights.of(subject.family))
    lead = headline(state.active)
    episode = Episode(
        id=episode_id(subject.student_id, subject.app_name, subject.family, state.onset_ms),
        student_id=subject.student_id,
        app_name=subject.app_name,
        family=subject.family,
        onset_ms=state.onset_ms,
        opened_ms=at_ms,
        severity=severity,
        revision=1,
        reason=lead.reason,
        findings=_findings(state.active, ()),
        item=lead.item,
        skill=lead.skill,
        strip=recent_marks(subject.strip, at_ms),
        profile_version=subject.profile_version,
        changed_ms=at_ms,
    )
    return msgspec.structs.replace(state, episode=episode), (EpisodeChange("opened", episode, state.active),)


def _update_episode(
    state: FamilyState, at_ms: int, policy: EpisodePolicy, subject: Subject
) -> tuple[FamilyState, Changes]:
    """Update the open episode from the signals that are raised now."""
    episode = state.episode
    assert episode is not None, "only an open episode is judged"
    current = severity_of(state.active, at_ms - state.onset_ms, policy.weights.of(subject.family))
    severity = max(episode.severity, current, key=SEVERITY_RANK.__getitem__)
    lead = headline(state.active)
    findings = _findings(state.active, episode.findings)
    if severity == episode.severity and findings == episode.findings:
        return state, NO_CHANGES
    changed = msgspec.structs.replace(
        episode,
        severity=severity,
        revision=episode.revision + 1,
        reason=lead.reason,
        findings=findings,
        item=lead.item,
        skill=lead.skill,
        strip=recent_marks(subject.strip, at_ms),
        changed_ms=at_ms,
    )
    change: Change = "escalated" if severity != episode.severity else "updated"
    return msgspec.structs.replace(state, episode=changed), (EpisodeChange(change, changed, state.active),)


def headline(active: tuple[Signal, ...]) -> Signal:
    """Return the signal whose reason the card shows: the strongest, and among equals the oldest."""
    return min(active, key=lambda signal: (-signal.strength, signal.since_ms, signal.detector))


def _findings(active: tuple[Signal, ...], before: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """Return the findings of the raised signals and of those raised earlier, sorted by detector name."""
    by_detector = {known.detector: msgspec.structs.replace(known, is_raised=False) for known in before}
    for signal in active:
        by_detector[signal.detector] = Finding(
            signal.detector, signal.version, signal.since_ms, signal.reason, signal.evidence
        )
    return tuple(by_detector[name] for name in sorted(by_detector))


def _open_at(state: FamilyState, policy: EpisodePolicy, family: SignalFamily) -> int:
    if family == SignalFamily.HELP:
        return state.onset_ms
    held_ms = state.onset_ms + policy.hold_s * 1000
    if not state.closed_ms:
        return held_ms
    cooled_ms = state.closed_ms + policy.cooldown_s * 1000
    worse_ms = _exceeds_at(state, state.closed_severity, policy.weights.of(family))
    return max(held_ms, cooled_ms if worse_ms is None else min(cooled_ms, worse_ms))


def _clear_ms(policy: EpisodePolicy, family: SignalFamily) -> int:
    return 0 if family == SignalFamily.HELP else policy.clear_s * 1000


def _exceeds_at(state: FamilyState, severity_before: Severity, weight: float) -> int | None:
    """Return when persistence takes the raised signals above `severity_before`, or None if it never does."""
    for step_ms, _ in PERSISTENCE:
        severity = severity_of(state.active, step_ms, weight)
        if SEVERITY_RANK[severity] > SEVERITY_RANK[severity_before]:
            return state.onset_ms + step_ms
    return None


def episode_id(student_id: str, app_name: str, family: SignalFamily, onset_ms: int) -> str:
    """Return the episode's deterministic UUID. The parts are length-prefixed, so students cannot collide."""
    parts = msgspec.msgpack.encode((student_id, app_name, family.value, onset_ms))
    return str(UUID(bytes=blake2b(parts, digest_size=16).digest(), version=5))
