"""The frozen dataclasses that selectors return, shared by the portal, the API and the WebSocket.

Times are aware datetimes in UTC, and durations are in seconds. Rates are fractions of 1, and None if nothing
was counted: unknown is not zero.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from uuid import UUID

from usability.kinds import RETRACTED


@dataclass(frozen=True, slots=True)
class Pupil:
    """A student as the teachers of the class see them."""

    student_id: str
    name: str
    short_name: str
    seat: str


@dataclass(frozen=True, slots=True)
class Mark:
    """One mark on an activity strip. `kind` is right, wrong, hint, pause or corrections.

    `at_s` is the number of seconds before the end of the strip. `size` is the length of a pause in seconds,
    or the share of corrections.
    """

    kind: str
    at_s: float
    size: float = 0.0


@dataclass(frozen=True, slots=True)
class Strip:
    """An activity strip: the last ten minutes of one student's work, oldest mark first."""

    ends_at: datetime
    length_s: int
    marks: tuple[Mark, ...]
    usual_low: float | None = None
    usual_high: float | None = None
    words: str = ""


@dataclass(frozen=True, slots=True)
class Signal:
    """An alert as the live class shows it. `kind` is help, class or student; `state` is the alert's state.

    - `detected_at` is the event time at which it began. `since` is the same, unless the student has asked for
      help again after being answered.
    - `seq` is the alert's sequence number in the classroom, and so the cursor after this signal.
    - `interrupts` is whether the alert budget let it interrupt.
    - `helpers` are the names of the teachers who are on their way.
    """

    alert_id: UUID
    seq: int
    kind: str
    state: str
    severity: str
    alert_severity: str
    family: str
    alert_type: str
    app_name: str
    pupil: Pupil | None
    reason: str
    evidence: str
    details: dict[str, Any] = field(hash=False)
    detected_at: datetime
    since: datetime
    updated_at: datetime
    interrupts: bool
    snoozed_until: datetime | None = None
    helpers: tuple[str, ...] = ()
    helper_id: int | None = None
    helping_since: datetime | None = None
    undo_until: datetime | None = None
    closed_at: datetime | None = None
    event_id: UUID | None = None
    strip: Strip | None = None


@dataclass(frozen=True, slots=True)
class Tally:
    """The number of students in each condition. Each student counts once, in the most urgent that applies."""

    needs_now: int
    asked_for_help: int
    rising: int
    being_helped: int
    snoozed: int
    working: int
    away: int
    silent: int


@dataclass(frozen=True, slots=True)
class Seat:
    """One seat on the map. `state` is needs, warn, help, helping, snoozed, away, working, silent or empty."""

    place: str
    pupil: Pupil | None
    state: str
    since: datetime | None = None
    words: str = ""


@dataclass(frozen=True, slots=True)
class Working:
    """A student without a signal. `state` is working, away or silent.

    `last_seen` is when data last arrived. `last_helped` is None if no help was ever recorded.
    """

    pupil: Pupil
    state: str
    last_seen: datetime | None
    last_helped: datetime | None


@dataclass(frozen=True, slots=True)
class Freshness:
    """How current a class's data is. `state` is live, late or none.

    `last_metric_at` is a time of receipt. `delay_s` is today's 95th percentile of the delay from receipt to
    alert.
    """

    state: str
    last_metric_at: datetime | None
    delay_s: float | None


@dataclass(frozen=True, slots=True)
class Pause:
    """Until when interruptions are suppressed. `why` is paused or quiet_hours.

    `until` is None for quiet hours that cover the whole week.
    """

    until: datetime | None
    why: str


@dataclass(frozen=True, slots=True)
class LiveClass:
    """The full state of one class at `at`. `cursor` is the last alert sequence number that it includes.

    `present` counts the students who are neither away nor silent. It ignores signals, so it is safe to project.
    `elsewhere` lists the active students whose metrics are attributed to another of their classes.
    `lesson_until` is the end of the current lesson, during which metrics are attributed to this class.
    """

    classroom_id: UUID
    name: str
    at: datetime
    cursor: int
    signals: tuple[Signal, ...]
    snoozed: tuple[Signal, ...]
    tally: Tally
    present: int
    seats: tuple[Seat, ...]
    working: tuple[Working, ...]
    elsewhere: tuple[Pupil, ...]
    lesson_until: datetime | None
    freshness: Freshness
    pause: Pause | None


@dataclass(frozen=True, slots=True)
class ClassCard:
    """One class on the "My classes" page. `has_data` is False if no app has reported in the last hour."""

    id: UUID
    name: str
    subject: str
    pupils: int
    needs_now: int
    asked_for_help: int
    active: int
    has_data: bool
    last_metric_at: datetime | None
    pause: Pause | None


@dataclass(frozen=True, slots=True)
class Bucket:
    """The counts of one student or class in one time bucket. A rate is None if its denominator is zero."""

    at: datetime
    keypresses: float
    backspaces: float
    errors: float
    attempts: int
    right: int
    hints: int
    hesitation_s: float
    late: int
    correction_share: float | None
    error_rate: float | None


@dataclass(frozen=True, slots=True)
class Episode:
    """One frustration event as a span on the timeline."""

    event_id: UUID
    app_name: str
    event_type: str
    severity: str
    reason: str
    started_at: datetime
    ended_at: datetime | None
    acknowledged_at: datetime | None
    resolved_at: datetime | None
    details: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Effect:
    """One measure before and after help, with counts and 95 % intervals, compared with unhelped moments.

    - `verdict` is better, worse, unclear or insufficient_data.
    - `compared` is more_than_without_help, like_without_help, less_than_without_help or insufficient_data.
    - `measure` is right_answers, working or uncorrected_typing. Higher is better for each.

    A change after help does not prove that the help caused it.
    """

    verdict: str
    before: float | None
    before_n: int
    before_low: float | None
    before_high: float | None
    after: float | None
    after_n: int
    after_low: float | None
    after_high: float | None
    window_s: int
    measure: str = "right_answers"
    compared: str = "insufficient_data"
    unhelped_before: float | None = None
    unhelped_after: float | None = None
    unhelped_episodes: int = 0
    unhelped_among: str = ""


@dataclass(frozen=True, slots=True)
class Help:
    """One intervention; `effect` is None until enough time has passed."""

    intervention_id: UUID
    alert_id: UUID | None
    kind: str
    note: str
    at: datetime
    by: str
    effect: Effect | None


@dataclass(frozen=True, slots=True)
class Rating:
    """One satisfaction rating."""

    app_name: str
    rating: int
    session_id: str
    feedback_text: str
    at: datetime


@dataclass(frozen=True, slots=True)
class StudentPage:
    """Everything that a student's page shows for one time range."""

    pupil: Pupil
    classroom_ids: tuple[UUID, ...]
    since: datetime
    until: datetime
    signals: tuple[Signal, ...]
    episodes: tuple[Episode, ...]
    interventions: tuple[Help, ...]
    bucket_s: int
    buckets: tuple[Bucket, ...]
    ratings: tuple[Rating, ...]
    last_seen: datetime | None
    late_count: int

    @property
    def signal_count(self) -> int:
        """The number of episodes, without those that were taken back because the student had been working."""
        return sum(one.details.get("closed_by") != RETRACTED for one in self.episodes)


@dataclass(frozen=True, slots=True)
class ClassroomMetrics:
    """The counts and rates of a class's enrolled students in a time range. Rates are None without data."""

    classroom_id: UUID
    app_name: str | None
    since: datetime
    until: datetime
    total_students: int
    active_students: int
    struggling_student_count: int
    counts: dict[str, float] = field(default_factory=dict)
    error_rate: float | None = None
    correction_share: float | None = None
    completion_rate: float | None = None
    average_hesitation_s: float | None = None
    average_satisfaction_rating: float | None = None


@dataclass(frozen=True, slots=True)
class Struggling:
    """A student with open signals in one app, with the highest severity and the earliest start among them."""

    pupil: Pupil
    app_name: str
    severity: str
    reasons: tuple[str, ...]
    since: datetime
    suggested_help: str


@dataclass(frozen=True, slots=True)
class AppHealth:
    """An app's own problems: rejected metrics by reason, failed clicks, late metrics and old clients."""

    app_name: str
    since: datetime
    until: datetime
    metrics: int
    rejected: dict[str, int]
    dead_clicks: tuple[tuple[str, int], ...]
    rage_clicks: tuple[tuple[str, int], ...]
    error_clicks: tuple[tuple[str, int], ...]
    late_share: float | None
    sdk_versions: dict[str, int]


@dataclass(frozen=True, slots=True)
class AlertChange:
    """The current state of an alert that has changed.

    `cursor` is the sequence number of its last change, and `first_seq` that of its creation. `teacher_id` is
    set if the alert is addressed to one teacher only.
    """

    cursor: int
    first_seq: int
    signal: Signal
    teacher_id: int | None = None

    def type_for(self, cursor: int) -> str:
        """Return the message type for a reader who is up to date as of `cursor`: a new alert or an update."""
        return "alert" if self.first_seq > cursor else "alert.updated"
