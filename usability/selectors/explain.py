"""Explains why a student was, or was not, on the teacher's screen at a past moment.

The class's stored metrics up to that moment are replayed through the same fold that the workers run, each under
the profiles that were active when it arrived. Where an alert is stored, the record of what happened overrides
the result of the replay. Some inputs of that time are not stored. They are listed in `not_known`.

The student's own metrics come first. If the classmates' are too many or too slow to replay, some or all of those
are left out, so that one faulty page cannot prevent explanations for a whole class.

An episode is dated by its metrics' timestamps, and its alert by when the worker wrote it. The two differ by
minutes if the metrics arrived late or the worker was behind.
"""

import threading
import time
import uuid
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from operator import attrgetter
from typing import Any

import msgspec
from django.db import OperationalError, connection, transaction
from django.db.models import Count, Exists, F, OuterRef, Q
from django.utils import timezone
from psycopg.errors import QueryCanceled

from gaia_site.database.background import release_connection
from usability import access
from usability.detection import classroom as fold
from usability.detection.budget import is_quiet
from usability.detection.classroom import ClassroomState
from usability.detection.detector import OUTCOMES
from usability.detection.explain import Explanation, explain
from usability.detection.observations import Observation
from usability.detection.ordering import BACKLOG_MS, is_too_late
from usability.detection.policy import Profile
from usability.errors import Invalid, ReplayTooSlow, UsabilityError
from usability.ingest.rows import least_id, rows_of_class
from usability.ingest.stream import observation_of
from usability.kinds import AlertState, AlertVerb
from usability.models import (
    AlertStep,
    Classroom,
    Enrollment,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.policies import RoomPolicy, day_of, from_ms, room_policies, roster_during, to_ms, with_profiles
from usability.profile_history import ProfileHistory
from usability.querysets import OLDEST_THAT_COUNTS, TIMESTAMP_AFTER_RECEIPT
from usability.storage import partitions

# As far back as a worker replays when it has no checkpoint.
LOOK_BACK = timedelta(hours=2)
ROWS_LIMIT = 60_000  # of the student; the classmates get what is left of it, but at least half
CLASSES_LIMIT = 4
# How many changes of the profiles a replay follows. Only a script would make more in two hours.
CHANGES_LIMIT = 100
QUERY_LIMIT_S = 5
FOLD_LIMIT_S = 10.0
# Concurrent replays per process. Each holds a database connection and competes for the GIL, so ten at once
# would all time out.
AT_ONCE = 2
TURN_WAIT_S = 1.0  # most replays finish within this time
# A moment this recent counts as now, so the teachers' current pause and snoozes apply to it.
PRESENT = timedelta(seconds=5)
SNOOZE_LONGEST = timedelta(days=1)
# Moments are given to the second, so an alert still counts if it ended within the last one.
RESOLUTION = timedelta(seconds=1)

_replay_slots = threading.BoundedSemaphore(AT_ONCE)

_WITH_SIGNAL = ("interrupted", "listed", "closing", "held", "cooldown")
_CLOSED_BY_TEACHER = {AlertState.RESOLVED, AlertState.DISMISSED}


@dataclass(frozen=True, slots=True)
class Recorded:
    """The stored alert behind an explanation.

    `held_back` is why it did not interrupt. `closed_as` is "resolved" or "dismissed" if it had been closed
    that way by the moment in question, and otherwise empty.
    """

    alert_id: uuid.UUID
    raised_at: datetime
    interrupted: bool
    held_back: str
    closed_as: str


@dataclass(frozen=True, slots=True)
class Why:
    """The status of one signal family, or of one detector that was turned off or stayed below its threshold.

    The values of `status` are defined in `detection.explain`, except for "delayed": the episode was in
    progress, but its alert was stored only later.
    """

    status: str
    app_name: str
    family: str
    detector: str
    held_back: str
    since: datetime | None
    until: datetime | None
    reason: str
    numbers: dict[str, float]
    thresholds: dict[str, float]
    recorded: Recorded | None = None
    is_last_wording: bool = False  # `reason` is from a stored alert, and may describe a later moment


@dataclass(frozen=True, slots=True)
class ClassWhy:
    """The explanation for one class.

    `resting` lists what suppressed interruptions at the time: paused, quiet_hours or snoozed.

    `not_known` lists the inputs that the replay lacked: those that are not stored (pauses, profile), had not
    arrived yet (late_rows), arrived too late to count (ignored_rows) or after later ones (unordered_rows),
    counted in no class (classless_rows), were too many to replay (the student's earlier_rows, or classmates_rows), or
    are past retention (deleted_rows).
    """

    classroom_id: uuid.UUID
    rows_since: datetime
    rows: int
    resting: tuple[str, ...]
    not_known: tuple[str, ...]
    explanations: tuple[Why, ...]


@dataclass(frozen=True, slots=True)
class StudentWhy:
    """Why a student was, or was not, on the teacher's screen at `at`, by class."""

    student_id: str
    at: datetime
    classes: tuple[ClassWhy, ...]


@dataclass(frozen=True, slots=True)
class _Phase:
    """A part of the replayed time in which no profile changed. It lasts until the next one begins."""

    since_ms: int
    policy: RoomPolicy


@dataclass(frozen=True, slots=True)
class _Replayed:
    """A class's state after a replay, and how many of the classmates' metrics went into it."""

    state: ClassroomState
    classmates_rows: int
    has_all_classmates: bool


def student_why(
    student_id: str,
    *,
    who: Any,
    at: datetime | None = None,
    app_name: str | None = None,
    classroom_id: uuid.UUID | None = None,
    now: datetime | None = None,
) -> StudentWhy:
    """Explain the moment `at` (by default now) for each visible class that the student was in.

    `classroom_id` and `app_name` restrict the result to one class and one app. It has at most `CLASSES_LIMIT`
    classes, starting with those in which the student had worked.

    Raise `NotFound` if `who` may not see the student, and `Invalid` if `at` is in the future. Raise the
    problem `overloaded` if the student's own metrics cannot be read and replayed within a few seconds, or if
    `AT_ONCE` other replays do not finish in time.
    """
    now = now or timezone.now()
    # In local time, a DST change would turn a two-hour look-back into one or three.
    at = (at or now).astimezone(UTC)
    if at > now:
        raise Invalid("at", f"must not be after now ({now.isoformat(timespec='seconds')})")
    student = access.get_student(who, student_id)
    places = Enrollment.objects.filter(student=student).select_related("classroom__school")
    ever_in = [one.classroom_id for one in places]
    not_left = [one.classroom_id for one in places if (one.ended_on or date.max) >= day_of(one.classroom, at)]
    rooms = access.visible_classrooms(who).filter(pk__in=ever_in).select_related("school")
    if classroom_id is not None:
        rooms = rooms.filter(pk=classroom_id)
    recent = UsabilityMetric.objects.for_student(student_id, app_name, since=at - LOOK_BACK)
    has_work = Exists(recent.filter(classroom=OuterRef("pk"), timestamp__lte=at))
    # An enrollment can be ended with a past date. The student's work has counted in the class since then.
    rooms = rooms.filter(Q(pk__in=not_left) | has_work)
    rooms = rooms.order_by(has_work.desc(), "is_archived", "created_at", "pk")[:CLASSES_LIMIT]
    release_connection()
    if not _replay_slots.acquire(timeout=TURN_WAIT_S):
        raise UsabilityError("overloaded", "Too many explanations are being computed; try again.")
    try:
        found = [_explain_in_class(room, student_id, who, at, now, app_name) for room in rooms]
    finally:
        _replay_slots.release()
    return StudentWhy(student_id, at, tuple(found))


def _explain_in_class(
    room: Classroom, student_id: str, who: Any, at: datetime, now: datetime, app_name: str | None
) -> ClassWhy:
    is_present = now - at <= PRESENT
    policy = _policy_at(room, student_id, at, is_present=is_present)
    history = ProfileHistory.of_classroom(room.pk, since=at - LOOK_BACK)
    changes = history.changes(at - LOOK_BACK, at)
    phases = [
        _Phase(to_ms(moment), with_profiles(policy, room.pk, history.active_at(moment)))
        for moment in (at - LOOK_BACK, *changes[-CHANGES_LIMIT:])
    ]
    policy, late = phases[-1].policy, max(one.policy.late for one in phases)
    own, is_cut = _observations(room.pk, {student_id}, late, at, ROWS_LIMIT)
    alerts = _alerts_at(room.pk, student_id, who, at)
    replayed = _replay_with_classmates(room, student_id, own, phases, late, at)
    found = explain(
        replayed.state,
        student_id,
        now_ms=to_ms(at),
        profile=policy.profile,
        app_profiles=policy.app_profiles,
        controls=policy.controls,
    )
    earliest = {(alert.app_name, alert.alert_type): alert for alert in reversed(alerts)}
    why = [
        _why(one, earliest.get((one.app_name, one.family)) if one.status in _WITH_SIGNAL else None, at)
        for one in found
    ]
    reproduced = {one.recorded.alert_id for one in why if one.recorded}
    lost = [_why_of_alert(alert, at) for alert in alerts if alert.pk not in reproduced]
    if lost:
        why = [one for one in why if one.status != "unknown"]
    selected = [one for one in (*why, *lost) if app_name in (None, one.app_name) or one.status == "unknown"]
    not_known = [
        *(() if is_present else ("pauses",)),
        *(("profile",) if len(changes) > CHANGES_LIMIT or history.is_inferred(at - LOOK_BACK, at) else ()),
        *_rows_not_replayed(room.pk, student_id, app_name, at, late),
        *_rows_skipped(room, [one for one in own if app_name in (None, one.app_name)], phases),
        *(("earlier_rows",) if is_cut else ()),
        *(() if replayed.has_all_classmates else ("classmates_rows",)),
        *(("deleted_rows",) if (at - LOOK_BACK).date() < partitions.oldest_kept(now.date()) else ()),
    ]
    return ClassWhy(
        classroom_id=room.pk,
        rows_since=from_ms(own[0].received_ms) if is_cut else at - LOOK_BACK,
        rows=len(own) + replayed.classmates_rows,
        resting=tuple(_suppressions(policy, student_id, to_ms(at))),
        not_known=tuple(dict.fromkeys(not_known)),
        explanations=tuple(selected) or (_why(Explanation("unknown"), None, at),),
    )


# ---------------------------------------------------------------- the policy at the time


def _policy_at(room: Classroom, student_id: str, at: datetime, *, is_present: bool) -> RoomPolicy:
    """Return a policy with the roster at `at`, and as much of the teachers' controls at `at` as is stored."""
    policy = room_policies([room.pk], at, since=at - LOOK_BACK)[room.pk]
    controls = policy.controls
    if not is_present:
        until_ms = _snoozed_until_ms(room.pk, student_id, at)
        snoozed = {student_id: until_ms} if until_ms else {}
        controls = msgspec.structs.replace(controls, paused_until_ms=0, snoozed_until_ms=snoozed)
    return replace(policy, roster=roster_during(room, at, at), controls=controls)


def _snoozed_until_ms(classroom_id: uuid.UUID, student_id: str, at: datetime) -> int:
    """Return the end of the snooze in force at `at`, or 0 if there was none, from the teachers' steps."""
    steps = AlertStep.objects.filter(
        Q(undone_at__isnull=True) | Q(undone_at__gt=at),
        alert__classroom=classroom_id,
        alert__student=student_id,
        verb=AlertVerb.SNOOZE,
        at__lte=at,
        at__gt=at - SNOOZE_LONGEST,
    )
    step = steps.select_related("alert").order_by("-at", "-id").first()
    if step is None:
        return 0
    until = step.undone_at or _snooze_end(step)
    return to_ms(until) if until is not None and until > at else 0


def _snooze_end(step: AlertStep) -> datetime | None:
    """Return when the snooze that `step` began was due to end.

    A step records the alert's state before it, so the end is found in the next step or, without one, in the
    alert.
    """
    following = AlertStep.objects.filter(alert=step.alert, at__gt=step.at).order_by("at", "id").first()
    if following is None:
        return step.alert.snoozed_until
    snoozed_until = following.before.get("snoozed_until")
    return datetime.fromisoformat(snoozed_until) if snoozed_until else None


def _profile_for(observation: Observation, phases: list[_Phase]) -> Profile:
    """Return the profile that applied to an observation when it arrived."""
    later = bisect_right(phases, observation.received_ms, lo=1, key=attrgetter("since_ms"))
    policy = phases[later - 1].policy
    return policy.app_profiles.get(observation.app_name, policy.profile)


def _suppressions(policy: RoomPolicy, student_id: str, at_ms: int) -> Iterator[str]:
    controls = policy.controls
    if is_quiet(at_ms, policy.profile.quiet_hours, controls.utc_offset_minutes):
        yield "quiet_hours"
    if at_ms < controls.paused_until_ms:
        yield "paused"
    if at_ms < controls.snoozed_until_ms.get(student_id, 0):
        yield "snoozed"


# ---------------------------------------------------------------- the replay


def _replay_with_classmates(
    room: Classroom,
    student_id: str,
    own: list[Observation],
    phases: list[_Phase],
    late: timedelta,
    at: datetime,
) -> _Replayed:
    """Replay a student's observations with the newest of the classmates', or alone if that takes too long."""
    ever_enrolled = Enrollment.objects.filter(classroom=room).values_list("student_id", flat=True)
    classmates = set(ever_enrolled) - {student_id}
    # First, so that a student whose own rows are too slow does not use up the time limit twice.
    alone = _replay(room, own, phases, to_ms(at))
    try:
        # However much the student has sent, a lull can only be seen with some of the classmates' rows.
        others, is_cut = _observations(
            room.pk, classmates, late, at, max(ROWS_LIMIT - len(own), ROWS_LIMIT // 2)
        )
        together = sorted([*own, *others], key=attrgetter("received_ms"))
        state = _replay(room, together, phases, to_ms(at)) if others else alone
    except ReplayTooSlow:
        return _Replayed(alone, 0, has_all_classmates=False)
    return _Replayed(state, len(others), has_all_classmates=not is_cut)


def _observations(
    classroom_id: uuid.UUID, student_ids: Collection[str], late: timedelta, at: datetime, limit: int
) -> tuple[list[Observation], bool]:
    """Return these students' newest `limit` observations of the `LOOK_BACK` before `at`, in order of receipt.

    The second value says whether there are more.
    """
    try:
        with transaction.atomic():
            with connection.cursor() as cursor:
                cursor.execute("SELECT set_config('statement_timeout', %s, true)", [f"{QUERY_LIMIT_S}s"])
            found = rows_of_class(
                classroom_id, student_ids, since=at - LOOK_BACK, until=at, late=late, limit=limit + 1
            )
    except OperationalError as error:
        if isinstance(error.__cause__, QueryCanceled):
            raise ReplayTooSlow from error
        raise
    is_cut = len(found) > limit
    return [observation_of(row) for row in (found[1:] if is_cut else found)], is_cut


def _rows_not_replayed(
    classroom_id: uuid.UUID, student_id: str, app_name: str | None, at: datetime, late: timedelta
) -> list[str]:
    """Return the kinds of the student's metrics that the replay lacks.

    "late_rows" were still on their way at `at`, beyond the usual batching. "ignored_rows" had arrived, but were
    marked late or older than `late`. They are sought a day further back, in case a sender mistakes its time zone.
    "classless_rows" arrived while the student was on no roster.
    """
    since, overdue = at - LOOK_BACK, at - timedelta(milliseconds=BACKLOG_MS)
    rows = UsabilityMetric.objects.for_student(student_id, app_name, since=since - OLDEST_THAT_COUNTS)
    # The index includes the id, so this bound on the receipt keeps that extra day's rows from being fetched.
    rows = rows.filter(id__gte=least_id(since))
    is_too_old = Q(metadata__late=True) | Q(timestamp__lt=F("received_at") - late)
    is_overdue = Q(timestamp__gte=since, timestamp__lt=overdue, received_at__gt=at)
    is_here, had_arrived = Q(classroom=classroom_id), Q(received_at__range=(since, at))
    counts = rows.filter(timestamp__lte=at + TIMESTAMP_AFTER_RECEIPT).aggregate(
        late_rows=Count("id", filter=is_here & is_overdue),
        ignored_rows=Count("id", filter=is_here & had_arrived & is_too_old),
        classless_rows=Count("id", filter=Q(classroom=None) & had_arrived),
    )
    return [kind for kind, count in counts.items() if count]


def _rows_skipped(room: Classroom, own: list[Observation], phases: list[_Phase]) -> Iterator[str]:
    """Yield the kinds of a student's observations that the fold skipped.

    "ignored_rows" were too late for their own app's profile. "unordered_rows" are outcomes that a later one had
    overtaken. Counts of keys and clicks are not among them: an answer often overtakes a few, which hides no signal.
    """
    in_time = [one for one in own if not is_too_late(one, _profile_for(one, phases))]
    if len(in_time) < len(own):
        yield "ignored_rows"
    outcomes = [one for one in in_time if one.metric_type in OUTCOMES]
    may_be_overtaken = any(later.at_ms < earlier.at_ms for earlier, later in pairwise(outcomes))
    # The fold counts what it skips only for the whole class, so the student's outcomes are replayed alone.
    if may_be_overtaken and _replay(room, outcomes, phases, outcomes[-1].received_ms).late:
        yield "unordered_rows"


def _replay(
    room: Classroom, observations: list[Observation], phases: list[_Phase], at_ms: int
) -> ClassroomState:
    """Replay the observations and return the class's state at `at_ms`."""
    ends_s = time.monotonic() + FOLD_LIMIT_S
    # Whoever's work counted in the class was on its roster, whatever date of leaving was recorded later.
    roster = phases[-1].policy.roster | {one.student_id for one in observations}
    state = fold.start(str(room.pk))
    for piece, now_ms, policy in _steps(observations, phases, at_ms):
        state, _ = fold.step(
            state,
            piece,
            now_ms=now_ms,
            roster=roster,
            profile=policy.profile,
            app_profiles=policy.app_profiles,
            controls=policy.controls,
            must_pause=lambda _: time.monotonic() > ends_s,
        )
        if state.unfinished:
            raise ReplayTooSlow
    return state


def _steps(
    observations: list[Observation], phases: list[_Phase], at_ms: int
) -> Iterator[tuple[Sequence[Observation], int, RoomPolicy]]:
    """Yield the observations, the time and the policy of each step of a replay up to `at_ms`."""
    begun = [one for one in phases if one.since_ms <= at_ms]
    ends_ms = [*(one.since_ms - 1 for one in begun[1:]), at_ms]
    done = 0
    for phase, end_ms in zip(begun, ends_ms, strict=True):
        end = bisect_right(observations, end_ms, key=attrgetter("received_ms"))
        yield observations[done:end], end_ms, phase.policy
        done = end


# ---------------------------------------------------------------- stored alerts


def _alerts_at(
    classroom_id: uuid.UUID, student_id: str, who: Any, at: datetime
) -> list[TeacherDashboardAlert]:
    """Return the visible alerts that were in progress at `at`, oldest first."""
    alerts = access.visible_alerts(who).filter(
        Q(event__ended_at__isnull=True) | Q(event__ended_at__gt=at - LOOK_BACK),
        classroom=classroom_id,
        student=student_id,
        event__isnull=False,
        detected_at__lte=at,
    )
    ordered = alerts.select_related("event").order_by("created_at", "detected_at", "id")
    return [one for one in ordered if _was_in_progress(one, at)]


def _was_in_progress(alert: TeacherDashboardAlert, at: datetime) -> bool:
    """Return whether the alert's episode was in progress at `at`.

    Before the alert was stored, that goes by the metrics' timestamps. Afterwards the episode lasts until the
    worker closed it, although its end is then dated back to when its last signal cleared.
    """
    ends = [alert.event.ended_at]
    if alert.created_at <= at:
        ends += [alert.closed_at, _moment_in(alert, "episode_closed_at") or alert.event.ended_at]
    elif at < (_moment_in(alert, "opened_at") or alert.created_at):
        return False
    return any(end is None or at - RESOLUTION < end for end in ends)


def _moment_in(alert: TeacherDashboardAlert, key: str) -> datetime | None:
    text = alert.details.get(key)
    return datetime.fromisoformat(text) if text else None


def _had_interrupted(alert: TeacherDashboardAlert, at: datetime) -> bool:
    """Return whether the alert had interrupted by `at`.

    Only an alert that first waited in the list has `interrupted_at`. Any other interrupted when it was
    raised.
    """
    return alert.is_interrupting and (_moment_in(alert, "interrupted_at") or alert.created_at) <= at


def _held_back_at(alert: TeacherDashboardAlert, at: datetime) -> str:
    """Return what kept the alert from interrupting at `at`, or "" if nothing did or it is not recorded."""
    if at < alert.created_at:
        return ""
    for earlier in alert.details.get("held_back_before", ()):
        if at < datetime.fromisoformat(earlier["until"]):
            return earlier["held_back"]
    return "" if alert.is_interrupting else str(alert.details.get("held_back", ""))


def _closed_as(alert: TeacherDashboardAlert, at: datetime) -> str:
    """Return "resolved" or "dismissed" if that was the alert's state at `at`, and otherwise ""."""
    state = alert.state if alert.closed_at is not None and alert.closed_at <= at else ""
    for earlier in alert.details.get("closed_before", ()):
        if datetime.fromisoformat(earlier["since"]) <= at < datetime.fromisoformat(earlier["until"]):
            state = earlier["state"]
    return str(state) if state in _CLOSED_BY_TEACHER else ""


def _why(found: Explanation, alert: TeacherDashboardAlert | None, at: datetime) -> Why:
    recorded = _recorded(alert, at) if alert is not None else None
    status: str = found.status
    held_back, until_ms = str(found.held_back), found.until_ms
    # The replay can get these wrong: it applies a snooze or a pause throughout, and is never behind.
    if recorded is not None and (status != "closing" or at < recorded.raised_at):
        status, held_back, until_ms = _status_of(recorded, at), recorded.held_back, 0
    return Why(
        status=status,
        app_name=found.app_name,
        family=str(found.family),
        detector=found.detector,
        held_back=held_back,
        since=from_ms(found.since_ms) if found.since_ms else None,
        until=from_ms(until_ms) if until_ms else None,
        reason=found.reason.text,
        numbers={name: float(value) for name, value in found.evidence.numbers.items()},
        thresholds={name: float(value) for name, value in found.evidence.thresholds.items()},
        recorded=recorded,
    )


def _why_of_alert(alert: TeacherDashboardAlert, at: datetime) -> Why:
    """Explain a stored alert that the replay does not reproduce, such as one whose metrics came later."""
    recorded = _recorded(alert, at)
    return Why(
        status=_status_of(recorded, at),
        app_name=alert.app_name,
        family=alert.alert_type,
        detector=alert.event.detector if alert.event else "",
        held_back=recorded.held_back,
        since=alert.detected_at,
        until=None,
        reason=str(alert.details.get("reason", "")),
        numbers={},
        thresholds={},
        recorded=recorded,
        is_last_wording=True,
    )


def _status_of(recorded: Recorded, at: datetime) -> str:
    if at < recorded.raised_at:
        return "delayed"
    return "interrupted" if recorded.interrupted else "listed"


def _recorded(alert: TeacherDashboardAlert, at: datetime) -> Recorded:
    return Recorded(
        alert_id=alert.pk,
        raised_at=alert.created_at,
        interrupted=_had_interrupted(alert, at),
        held_back=_held_back_at(alert, at),
        closed_as=_closed_as(alert, at),
    )
