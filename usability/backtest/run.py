"""A complete back-test: every classroom replayed under the present and the candidate policy, in parallel.

One replay cannot be split between processes. A unit of work is therefore a classroom with both policies
(*sides*), or with just one if there are fewer classrooms than processes. Child processes are terminated at the time
limit. A run without them checks the limit between chunks.
"""

import datetime as dt
import multiprocessing
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import chain, compress, zip_longest
from typing import Any

from django.db import connection, connections
from django.db.models import Exists, OuterRef
from django.utils import timezone

from usability.backtest import child, rows
from usability.backtest.compare import (
    EXAMPLES,
    Difference,
    Label,
    Tally,
    bins_with_work,
    difference,
    matched,
)
from usability.backtest.replay import Outcome, Raised, replay
from usability.backtest.spec import BackTestSpec, SpecError, version_of
from usability.kinds import AlertState, ProfileState
from usability.models import Classroom, DetectorProfile, Intervention, TeacherDashboardAlert
from usability.policies import RoomPolicy, from_ms, room_policies, roster_during, to_ms

PRESENT, CANDIDATE = "present", "candidate"
LIMIT_S = 600.0
POLL_S = 0.25
BINS_AN_HOUR = 12
SERIAL_METRICS_MAX = 50_000

type ProgressCallback = Callable[[int], None]
"""A progress callback. It receives the number of metrics replayed so far, counted once per policy.

It may raise an exception to stop the run.
"""


class TooLongError(Exception):
    """The run exceeded its time limit. Partial results are discarded."""


@dataclass(frozen=True, slots=True)
class UnitResult:
    """The result of one unit of work: the outcome of each of its sides, and the time bins that had activity."""

    classroom_id: uuid.UUID
    outcomes: dict[str, Outcome]
    bins: frozenset[int]
    hold_ms: int


def run(
    spec: BackTestSpec,
    *,
    processes: int = 1,
    limit_s: float = LIMIT_S,
    on_progress: ProgressCallback = lambda _count: None,
) -> dict[str, Any]:
    """Run a back-test, and return its result in the form that is stored and printed. Raises `TooLongError`."""
    began_s = time.monotonic()
    deadline_s = began_s + limit_s
    if _is_small(spec):
        results = _run_serially(spec, _units(spec, 1), deadline_s, on_progress)
    else:
        results = _run_in_processes(spec, _units(spec, processes), processes, deadline_s, on_progress)
    return _result(spec, results, time.monotonic() - began_s)


def _is_small(spec: BackTestSpec) -> bool:
    """Return whether the back-test would finish in less time than it takes to start child processes."""
    count = 0
    for classroom_id in spec.classroom_ids:
        count += rows.count_of(classroom_id, spec.since, spec.until)
        if count > SERIAL_METRICS_MAX:
            return False
    return True


type Unit = tuple[uuid.UUID, tuple[str, ...]]


def _units(spec: BackTestSpec, processes: int) -> list[Unit]:
    both = (PRESENT, CANDIDATE)
    if len(spec.classroom_ids) >= processes:
        return [(one, both) for one in spec.classroom_ids]
    return [(one, (side,)) for one in spec.classroom_ids for side in both]


def _run_serially(
    spec: BackTestSpec, units: Sequence[Unit], deadline_s: float, on_progress: ProgressCallback
) -> list[UnitResult]:
    """Run the units one after another in this process.

    Progress is only reported between units. During one, the connection is busy with COPY and a query would
    block forever.
    """
    counts: list[int] = []
    results = []
    for unit in units:
        results.append(replay_unit(spec, unit, deadline_s, counts.append))
        on_progress(sum(counts))
    return results


def _run_in_processes(
    spec: BackTestSpec,
    units: Sequence[Unit],
    processes: int,
    deadline_s: float,
    on_progress: ProgressCallback,
) -> list[UnitResult]:
    # Use spawn, because a forked process would share this one's connections and inherit the state of its
    # threads.
    context = multiprocessing.get_context("spawn")
    shared = context.Value("q", 0)
    database = connection.settings_dict["NAME"]
    with ProcessPoolExecutor(
        min(processes, len(units)), mp_context=context, initializer=child.begin, initargs=(database, shared)
    ) as pool:
        waiting = {pool.submit(_replay_in_child, spec, unit, deadline_s) for unit in units}
        # Every child has started and has its own copy. With this one left open, the pool would wait forever for the
        # rest of a result whose writer was terminated, and keep this process from exiting.
        pool._result_queue._writer.close()  # type: ignore[attr-defined]  # noqa: SLF001 - no public way
        results = []
        try:
            while waiting:
                _check_time(deadline_s)  # a child checks only between chunks
                ended, waiting = wait(waiting, timeout=POLL_S, return_when=FIRST_COMPLETED)
                on_progress(shared.value)
                results += [one.result() for one in ended]
        except BaseException:
            pool.terminate_workers()  # or the units in progress would be replayed to their end
            raise
    return results


def _replay_in_child(spec: BackTestSpec, unit: Unit, deadline_s: float) -> UnitResult:
    shared = child.counter
    assert shared is not None, "child.begin has run"

    def add(count: int) -> None:
        with shared.get_lock():
            shared.value += count

    try:
        return replay_unit(spec, unit, deadline_s, add)
    finally:
        connections.close_all()


def replay_unit(spec: BackTestSpec, unit: Unit, deadline_s: float, add: ProgressCallback) -> UnitResult:
    """Replay one unit, calling `add` with the number of metrics in each chunk. Raises `TooLongError`."""
    classroom_id, sides = unit
    policies = policies_of(spec, classroom_id)
    outcomes: list[Outcome] = []
    bins: set[int] = set()
    chunks = rows.observations(classroom_id, spec.since, spec.until)
    found = replay(
        str(classroom_id),
        _collect_bins(chunks, bins, spec.app_name),
        [policies[side] for side in sides],
        time_zone=_classroom(classroom_id).school.time_zone,
        until=spec.until,
        app_name=spec.app_name,
    )
    with closing(chunks):  # free the connection, which is needed to record a failure
        for step in found:
            _check_time(deadline_s)
            if isinstance(step, int):
                add(step * len(sides))
            else:
                outcomes = step
    hold_s = max(
        one.app_profiles.get(spec.app_name, one.profile).episodes.hold_s for one in policies.values()
    )
    return UnitResult(
        classroom_id, dict(zip(sides, outcomes, strict=True)), frozenset(bins), max(1, hold_s) * 1000
    )


def _check_time(deadline_s: float) -> None:
    if time.monotonic() > deadline_s:
        raise TooLongError


def policies_of(spec: BackTestSpec, classroom_id: uuid.UUID) -> dict[str, RoomPolicy]:
    """Return the classroom's present and candidate policies, both with the roster of the period."""
    now, classroom = timezone.now(), _classroom(classroom_id)
    roster = roster_during(classroom, spec.since, spec.until)
    # Whoever's work counted in the class was on its roster, whatever date of leaving was recorded later.
    roster |= rows.active_besides(roster, classroom_id, spec.since, spec.until)
    return {
        side: replace(
            room_policies([classroom_id], now, trying=trying, since=spec.since)[classroom_id], roster=roster
        )
        for side, trying in ((PRESENT, None), (CANDIDATE, version_of(spec, classroom)))
    }


def _classroom(classroom_id: uuid.UUID) -> Classroom:
    """Return the classroom. Raises `SpecError` if it was deleted after the back-test was requested."""
    if classroom := Classroom.objects.filter(pk=classroom_id).first():
        return classroom
    raise SpecError([("classroom", "one of the classes has been deleted; start a back-test without it")])


def _collect_bins(chunks: Iterator[Any], bins: set[int], app_name: str) -> Iterator[Any]:
    for chunk in chunks:
        bins |= bins_with_work(one.at_ms for one in chunk if app_name in ("", one.app_name))
        yield chunk


# ---------------------------------------------------------------- the result


def labels_of(classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime) -> list[Label]:
    """Return the teachers' verdicts on a classroom's alerts in the period.

    "Not a problem" marks a false alarm, unless help was given earlier: that alert was real, reopened, and has
    since stopped being a problem. An alert that somebody acknowledged, went to, helped with or resolved
    counts as a problem. Untouched alerts get no label.
    """
    helped = Exists(Intervention.objects.filter(alert=OuterRef("pk")))
    alerts = (
        TeacherDashboardAlert.objects.filter(
            classroom=classroom_id, detected_at__gte=since, detected_at__lt=until, student__isnull=False
        )
        .annotate(was_helped=helped)
        .values_list(
            *("student_id", "app_name", "alert_type", "detected_at", "state", "was_helped"),
            # Every action that counts also acknowledges, and its time outlives the teacher's account.
            *("acknowledged_at", "closed_by"),
        )
    )
    labels = []
    for student_id, app_name, family, at, state, was_helped, *actions in alerts:
        is_dismissed = state == AlertState.DISMISSED
        if is_dismissed or was_helped or any(one is not None for one in actions):
            labels.append(Label(student_id, app_name, family, to_ms(at), was_helped or not is_dismissed))
    return labels


type Examples = dict[str, list[list[dict[str, Any]]]]
"""Examples by kind (new, lost or moved), with one list per classroom."""


def _result(spec: BackTestSpec, results: Sequence[UnitResult], elapsed_s: float) -> dict[str, Any]:
    by_class: dict[uuid.UUID, list[UnitResult]] = {}
    for one in results:
        by_class.setdefault(one.classroom_id, []).append(one)
    names = dict(Classroom.objects.filter(pk__in=by_class).values_list("pk", "name"))
    tallies = {PRESENT: Tally(), CANDIDATE: Tally()}
    counts = dict.fromkeys(("kept", "moved", "new", "lost", "starts_interrupting", "stops_interrupting"), 0)
    labelled = {"problems_missed": 0, "problems_found": 0, "dismissals_spared": 0, "dismissals_added": 0}
    examples: Examples = {"new": [], "lost": [], "moved": []}
    classes, bins, metrics = [], 0, 0
    for classroom_id, parts in sorted(by_class.items(), key=lambda pair: names.get(pair[0], "")):
        outcomes = {side: outcome for part in parts for side, outcome in part.outcomes.items()}
        labels = labels_of(classroom_id, spec.since, spec.until)
        marks = {side: matched(outcome.raised, labels) for side, outcome in outcomes.items()}
        for side, outcome in outcomes.items():
            tallies[side].add(outcome, compress(labels, marks[side]))
        _add_labels(labelled, labels, marks)
        found = difference(outcomes[PRESENT].raised, outcomes[CANDIDATE].raised, hold_ms=parts[0].hold_ms)
        _add_counts(counts, found)
        _add_examples(examples, found, classroom_id, names.get(classroom_id, ""))
        bins += len(parts[0].bins)
        metrics += outcomes[PRESENT].metrics
        classes.append(
            {
                "id": str(classroom_id),
                "name": names.get(classroom_id, ""),
                "metrics": outcomes[PRESENT].metrics,
                "class_hours": round(len(parts[0].bins) / BINS_AN_HOUR, 2),
                PRESENT: len(outcomes[PRESENT].raised),
                CANDIDATE: len(outcomes[CANDIDATE].raised),
            }
        )
    hours = bins / BINS_AN_HOUR
    return {
        "wish": spec.as_json(),
        "metrics": metrics,
        "class_hours": round(hours, 2),
        PRESENT: tallies[PRESENT].as_json(hours),
        CANDIDATE: tallies[CANDIDATE].as_json(hours),
        "difference": counts,
        "labels": labelled,
        "examples": {kind: _interleave(of_classes) for kind, of_classes in examples.items()},
        "classes": classes,
        "apps_not_reached": [] if spec.app_name else _apps_with_own_profiles(spec.classroom_ids),
        "elapsed_s": round(elapsed_s, 2),
    }


def _apps_with_own_profiles(classroom_ids: Sequence[uuid.UUID]) -> list[str]:
    """Return the apps with their own profile in any of these classrooms, which overrides a class-wide candidate."""
    own = DetectorProfile.objects.filter(state=ProfileState.ACTIVE, classroom__in=classroom_ids)
    return sorted(set(own.exclude(app_name="").values_list("app_name", flat=True)))


def _add_labels(labelled: dict[str, int], labels: Sequence[Label], marks: dict[str, list[bool]]) -> None:
    for label, was, would in zip(labels, marks[PRESENT], marks[CANDIDATE], strict=True):
        if was == would:
            continue
        if label.is_problem:
            labelled["problems_found" if would else "problems_missed"] += 1
        else:
            labelled["dismissals_added" if would else "dismissals_spared"] += 1


def _add_counts(counts: dict[str, int], found: Difference) -> None:
    for kind in ("kept", "moved", "new", "lost"):
        counts[kind] += len(getattr(found, kind))
    for pair in (*found.kept, *found.moved):
        counts["starts_interrupting"] += pair.after.interrupts and not pair.before.interrupts
        counts["stops_interrupting"] += pair.before.interrupts and not pair.after.interrupts


def _add_examples(examples: Examples, found: Difference, classroom_id: uuid.UUID, name: str) -> None:
    """Add a classroom's examples, which let a person check the counts. New and lost ones go most severe first."""
    for kind, raised in (("new", found.new), ("lost", found.lost)):
        examples[kind].append(
            [_example(one, classroom_id, name) for one in sorted(raised, key=_severity_order)[:EXAMPLES]]
        )
    moved = []
    for pair in found.moved[:EXAMPLES]:
        shift_s = round((pair.after.opened_ms - pair.before.opened_ms) / 1000)
        moved.append({**_example(pair.before, classroom_id, name), "shift_s": shift_s})
    examples["moved"].append(moved)


def _interleave(of_classes: list[list[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Interleave the classrooms' examples round-robin, up to `EXAMPLES` in total."""
    return [one for one in chain.from_iterable(zip_longest(*of_classes)) if one][:EXAMPLES]


_SEVERITY_ORDER = {"critical": 0, "high": 1, "medium": 2, "low": 3}


def _severity_order(alert: Raised) -> tuple[int, int]:
    return _SEVERITY_ORDER.get(alert.severity, 4), alert.opened_ms


def _example(alert: Raised, classroom_id: uuid.UUID, name: str) -> dict[str, Any]:
    return {
        "classroom": str(classroom_id),
        "classroom_name": name,
        "student_id": alert.student_id,
        "app_name": alert.app_name,
        "family": alert.family,
        "at": from_ms(alert.opened_ms).isoformat(),
        "severity": alert.severity,
        "interrupts": alert.interrupts,
        "reason": alert.reason,
        "key": alert.key,
    }
