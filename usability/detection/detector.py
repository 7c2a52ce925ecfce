"""The detector interface. Each file in `detectors/` implements it once, and the registry finds them."""

from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Reason, Signal, Strength

NO_EVIDENCE = Evidence()
NOTHING: tuple[Signal, ...] = ()
NEVER = 1 << 62  # later than any time in Unix ms

# Metric types that clients aggregate into counts and report up to a second after they happened.
COUNTS: frozenset[str] = frozenset(
    {
        MetricType.KEYPRESS,
        MetricType.BACKSPACE,
        MetricType.SCROLLING,
        MetricType.MOUSE_MOVEMENT,
        MetricType.CLICK,
    }
)
# The frequent metric types that rarely change a signal. Detection folds them late while that is certain.
ROUTINE: frozenset[str] = COUNTS | {MetricType.NAVIGATION}
# Metric types that show the student doing something. Pauses, blur and an app's custom types do not.
ACTIVITY: frozenset[str] = COUNTS | frozenset(
    {
        MetricType.ERROR,
        MetricType.COMPLETION,
        MetricType.FOCUS,
        MetricType.NAVIGATION,
        MetricType.ANSWER,
        MetricType.HINT,
        MetricType.HELP_REQUEST,
    }
)
# The results of a student's work. An app may send these from its server, so they can arrive after later
# metrics from the page.
OUTCOMES: frozenset[str] = frozenset(
    {MetricType.ANSWER, MetricType.ERROR, MetricType.HINT, MetricType.COMPLETION}
)
# Metric types whose value is not a count, so that 0 is still an action: a wrong answer, a hint of level 0, or a
# completion with a score of 0.
NOT_COUNTED: frozenset[str] = frozenset({MetricType.ANSWER, MetricType.HINT, MetricType.COMPLETION})
REPEAT_EVERY_MS = 60_000  # an absence is repeated each minute, because its text states whole minutes


def next_repeat_ms(said_ms: int, *, strong_ms: int) -> int:
    """Return when an absence that was signalled at `said_ms` is due again: in a minute, or as it becomes strong."""
    repeat_ms = said_ms + REPEAT_EVERY_MS
    return strong_ms if said_ms < strong_ms < repeat_ms else repeat_ms


def is_activity(observation: Observation) -> bool:
    """Return whether the student did something. A count of 0 is no activity."""
    if observation.metric_type not in ACTIVITY:
        return False
    return observation.value > 0 or observation.metric_type in NOT_COUNTED


def is_failed_completion(observation: Observation) -> bool:
    """Return whether the student finished without success. That closes the item but does not end a struggle."""
    return observation.metric_type == MetricType.COMPLETION and observation.correct is False


class Params(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Parameters every detector has. Subclasses add theirs, with their bounds in the types."""

    enabled: bool = True


class Detector[S, P: Params]:
    """A rule over one student's observations in one app.

    `advance` and `on_time` are pure and O(1) in time and space. They return the next state and any signals.
    Observations arrive in event-time order, except that one of `OUTCOMES` may follow later observations of
    other types. `on_time` is called at or after `due_ms`. An observation that arrives late is still
    delivered, even if `on_time` has already been called for a later time.

    Every raised signal must eventually be cleared, by evidence or by a timer. States are serialised between
    steps and decoded as `State`, so each field must hold exactly its declared type.

    A detector that listens to `ROUTINE` types should have `quiet_on` or `quiet_until_ms`, and for `COUNTS` also
    `advance_run`. They make detection much faster, and must not change its results.
    """

    name: ClassVar[str]
    version: ClassVar[int]
    family: ClassVar[SignalFamily]
    listens: ClassVar[frozenset[str]]
    # Metric types delivered on receipt, without the reordering delay. `advance` must accept them in any
    # order.
    at_once: ClassVar[frozenset[str]] = frozenset()
    # The `ROUTINE` types that never make it emit a signal or change its timer.
    quiet_on: ClassVar[frozenset[str]] = frozenset()
    # Whether the detector gets each answer together with the student's practice of its skill; see
    # skill_detector.py.
    follows_practice: ClassVar[bool] = False
    State: ClassVar[type[Any]]
    Params: ClassVar[type[Any]]

    def start(self) -> S:
        """Return the state before the first observation."""
        state: S = self.State()
        return state

    def new_session(self, state: S) -> S:
        """Return the state to keep for when a student who has left comes back. By default nothing is kept."""
        return self.start()

    def advance(self, state: S, observation: Observation, params: P) -> tuple[S, tuple[Signal, ...]]:
        """Fold one observation of a type in `listens`."""
        raise NotImplementedError

    def quiet_until_ms(self, state: S, from_ms: int, params: P) -> int:
        """Return the event time before which `ROUTINE` observations emit no signal, and start no timer that expires.

        The promise covers any of them with a positive value from `from_ms` on, in order, until a timer that is
        already running expires. `state` has seen nothing later than `from_ms`. By default nothing is promised.
        """
        return 0

    def advance_run(self, state: S, run: Sequence[Observation], params: P) -> S:
        """Return the state that `advance` would reach over a *run* of counts before `quiet_until_ms`.

        A run is not empty, and its counts are positive and have the same item and skill. It may include types
        that are not in `listens`.
        """
        for count in run:
            if count.metric_type in self.listens:
                state, _ = self.advance(state, count, params)
        return state

    def due_ms(self, state: S, params: P) -> int | None:
        """Return the event time at which `on_time` is next needed, or None if no timer is running."""
        return None

    def on_time(self, state: S, now_ms: int, params: P) -> tuple[S, tuple[Signal, ...]]:
        """Advance time to `now_ms`. Signals carry the time at which they were due, not `now_ms`."""
        return state, NOTHING

    def near(self, state: S, now_ms: int, params: P) -> Evidence:
        """Return how close the rule is to firing, as numbers and thresholds for `explain`. Empty by default."""
        return NO_EVIDENCE

    def raised(
        self,
        *,
        at_ms: int,
        since_ms: int,
        strength: Strength,
        reason: Reason,
        evidence: Evidence = NO_EVIDENCE,
        item: str = "",
        skill: str = "",
        condition: str = "",
    ) -> Signal:
        """Build a raised signal. `condition` distinguishes several independent signals of one detector."""
        return Signal(
            detector=f"{self.name}.{condition}" if condition else self.name,
            version=self.version,
            family=self.family,
            raised=True,
            at_ms=at_ms,
            since_ms=since_ms,
            strength=strength,
            reason=reason,
            evidence=evidence,
            item=item,
            skill=skill,
        )

    def cleared(self, at_ms: int, condition: str = "") -> Signal:
        """Build the signal that clears a raised one."""
        return Signal(
            detector=f"{self.name}.{condition}" if condition else self.name,
            version=self.version,
            family=self.family,
            raised=False,
            at_ms=at_ms,
            since_ms=at_ms,
        )
