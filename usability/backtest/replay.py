"""The replay of one classroom through the production detection code, collecting the alerts it would raise."""

import datetime as dt
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import msgspec

from usability.detection import classroom as fold
from usability.detection.budget import Controls
from usability.detection.classroom import (
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    Decision,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
)
from usability.detection.kinds import SignalFamily
from usability.detection.observations import Observation
from usability.policies import RoomPolicy, from_ms, to_ms, utc_offset_minutes

CLASS_STUCK = "class_stuck"
# Time zones change their offset only on a quarter hour of UTC.
QUARTER_MS = 900_000


class Raised(msgspec.Struct):
    """One alert of a replay, with times in Unix milliseconds.

    It is about an episode, or it is a class-wide card, in which case `student_id` is "" and `item` is the
    topic.
    """

    key: str
    student_id: str
    app_name: str
    family: str
    onset_ms: int
    opened_ms: int
    closed_ms: int
    severity: str
    reason: str
    item: str = ""
    interrupted_ms: int = 0  # when it first interrupted, or 0

    @property
    def interrupts(self) -> bool:
        """Whether the alert interrupted the teacher at any time."""
        return self.interrupted_ms != 0

    def interrupt(self, at_ms: int) -> None:
        """Note an interruption at `at_ms`."""
        self.interrupted_ms = self.interrupted_ms or at_ms


@dataclass(slots=True)
class Outcome:
    """The result of replaying one classroom under one policy, with the alerts in order of opening."""

    raised: list[Raised]
    metrics: int = 0


class Replay:
    """An incremental replay under one policy: call `take` for each chunk, and then `outcome`.

    Teachers' snoozes, pauses and dismissals are not replayed.

    With `app_name`, the outcome has only that app's alerts and metrics. The chunks must still hold every app's
    metrics, because work in another app ends a student's idle and away signals, and all apps share the budget.
    """

    def __init__(self, classroom_id: str, policy: RoomPolicy, time_zone: str, app_name: str = "") -> None:
        self._policy = policy
        self._time_zone = time_zone
        self._app_name = app_name
        self._state = fold.start(classroom_id)
        self._raised: dict[str, Raised] = {}
        self._metrics = 0

    def take(self, chunk: list[Observation]) -> None:
        """Run detection on the next chunk, which must start where the previous one ended."""
        self._metrics += sum(map(self._is_reported, chunk))
        self._advance(chunk, max(one.received_ms for one in chunk))

    def outcome(self, until: dt.datetime) -> Outcome:
        """Advance the clock to `until`, and return the alerts that were raised by then."""
        until_ms = to_ms(until)
        self._advance([], max(until_ms, self._state.clock_ms))
        # A metric that was received late takes the clock past `until`, where everybody seems to have stopped.
        in_time = (one for one in self._raised.values() if one.opened_ms <= until_ms)
        raised = sorted(filter(self._is_reported, in_time), key=lambda one: (one.opened_ms, one.key))
        return Outcome(raised, self._metrics)

    def _is_reported(self, one: Observation | Raised) -> bool:
        return self._app_name in ("", one.app_name)

    def _advance(self, chunk: list[Observation], now_ms: int) -> None:
        """Run detection up to `now_ms`, starting a new step wherever the school's UTC offset changes."""
        since_ms = self._state.clock_ms or min((one.received_ms for one in chunk), default=now_ms)
        for at_ms in range(since_ms - since_ms % QUARTER_MS + QUARTER_MS, now_ms + 1, QUARTER_MS):
            if self._offset(at_ms - 1) != self._offset(at_ms):
                self._step([one for one in chunk if one.received_ms < at_ms], at_ms - 1)
                chunk = [one for one in chunk if one.received_ms >= at_ms]
        self._step(chunk, now_ms)

    def _offset(self, at_ms: int) -> int:
        return utc_offset_minutes(self._time_zone, from_ms(at_ms))

    def _step(self, chunk: list[Observation], now_ms: int) -> None:
        offset, known = self._offset(now_ms), self._policy.controls
        self._state, decisions = fold.step(
            self._state,
            chunk,
            now_ms=now_ms,
            roster=self._policy.roster,
            profile=self._policy.profile,
            app_profiles=self._policy.app_profiles,
            controls=Controls(
                elsewhere=known.elsewhere, lesson_ends_ms=known.lesson_ends_ms, utc_offset_minutes=offset
            ),
        )
        for decision in decisions:
            self._record(decision)

    def _record(self, decision: Decision) -> None:
        match decision:
            case EpisodeOpened() | EpisodeUpdated() | EpisodeEscalated():
                self._record_episode(decision)
            case EpisodeClosed(episode) if episode.id in self._raised:
                self._raised[episode.id].closed_ms = episode.closed_ms or episode.changed_ms
            case ClassStuckClosed(card, at_ms):
                self._raised[card.id].closed_ms = at_ms
            case ClassStuckUpdated(card, interrupts=True):
                self._raised[card.id].interrupt(card.changed_ms)
            case ClassStuckOpened(card, interrupts, _):
                self._raised[card.id] = Raised(
                    key=card.id,
                    student_id="",
                    app_name=card.topic.app_name,
                    family=CLASS_STUCK,
                    onset_ms=card.opened_ms,
                    opened_ms=card.opened_ms,
                    closed_ms=0,
                    severity="high",
                    reason=card.reason.text,
                    item=card.topic.name,
                    interrupted_ms=card.opened_ms if interrupts else 0,
                )

    def _record_episode(self, decision: EpisodeOpened | EpisodeUpdated | EpisodeEscalated) -> None:
        episode = decision.episode
        if episode.family == SignalFamily.REFERENCE:
            return  # the reference detector produces events but no alerts
        known = self._raised.get(episode.id)
        if known is not None:
            known.severity = str(episode.severity)
            if decision.interrupts:
                known.interrupt(episode.changed_ms)
            return
        self._raised[episode.id] = Raised(
            key=episode.id,
            student_id=episode.student_id,
            app_name=episode.app_name,
            family=str(episode.family),
            onset_ms=episode.onset_ms,
            opened_ms=episode.opened_ms,
            closed_ms=0,
            severity=str(episode.severity),
            reason=episode.reason.text,
            item=episode.item,
            interrupted_ms=episode.opened_ms if decision.interrupts else 0,
        )


def replay(
    classroom_id: str,
    chunks: Iterable[list[Observation]],
    policies: list[RoomPolicy],
    *,
    time_zone: str,
    until: dt.datetime,
    app_name: str = "",
) -> Iterator[int | list[Outcome]]:
    """Replay the same chunks under several policies. Yield the size of each chunk, and finally the outcomes."""
    replays = [Replay(classroom_id, policy, time_zone, app_name) for policy in policies]
    for chunk in chunks:
        for policy_replay in replays:
            policy_replay.take(chunk)
        yield len(chunk)
    yield [policy_replay.outcome(until) for policy_replay in replays]
