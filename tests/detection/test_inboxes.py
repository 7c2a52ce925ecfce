"""Inboxes and runs only save work: with them, detection does exactly what it does one observation at a time."""

import math
import random
from collections.abc import Iterator
from itertools import pairwise
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.detection.lesson import START_MS, Pupil, comparable, observed, run
from usability.detection import classroom, engine, inbox, lull
from usability.detection.budget import Controls, Interval
from usability.detection.classroom import ClassStuckOpened, LeftOut
from usability.detection.desk import Desk
from usability.detection.detector import COUNTS, Detector, Params
from usability.detection.observations import Observation
from usability.detection.policy import DEFAULT, from_dict, only
from usability.detection.state import current_desk
from usability.detection.student import COUNT_DETECTORS, StudentState

KEY = ("pupil-1", "maths")
LESSON_MS = 420_000
# Every threshold that limits how long a desk is quiet is low enough to be reached often.
HASTY = {
    "detectors": {
        "hesitation": {"pause_s": 8, "long_s": 20, "settle_s": 10, "text_strokes": 30},
        "idle": {"warn_s": 12, "strong_s": 25},
        "away": {"away_s": 6, "strong_s": 15},
        "correction_burst": {
            "bin_s": 10,
            "bin_strokes": 5,
            "warm_up": 2,
            "z": 0.5,
            "z_clear": 0.2,
            "corrections": 1,
        },
        "shift": {"enabled": True},
    },
    "episodes": {"hold_s": 0, "cooldown_s": 10, "lull_minimum": 2, "left_s": 60},
    "class_stuck": {"minimum": 2},
}
PROFILES = [
    DEFAULT,
    from_dict(HASTY),
    from_dict({"detectors": {"reference": {"enabled": True}, "asked_for_help": {"enabled": False}}}),
    # With one detector of counts at a time, each promise is the one that limits how long a desk is quiet.
    *(
        from_dict(
            HASTY | {"detectors": {name: {"enabled": False} for name in COUNT_DETECTORS} | {kept: tuned}}
        )
        for kept, tuned in HASTY["detectors"].items()
    ),
]
TYPES = [*sorted(COUNTS) * 3, *["keypress", "backspace"] * 8, *["navigation", "answer"] * 3]
RARE_TYPES = ["completion", "blur", "focus", "hint", "error", "hesitation", "help_request", "custom"]


def erratic_pupil(rng: random.Random, student_id: str) -> Iterator[Observation]:
    """Generate work with pauses, several apps and sessions, delays and duplicates. Times often coincide."""
    at_ms, app_name, session_id, item = START_MS, "maths", "s1", "1"
    disorder, delay_ms = rng.choice([0.0, 0.02, 0.2]), rng.choice([0, 250, 1500])
    while (at_ms := at_ms + 250 * rng.choice([0, 1, 4, 4, 4, 4, 8])) < START_MS + LESSON_MS:
        if rng.random() < 0.03:
            at_ms += 1000 * rng.choice([7, 8, 12, 29, 30, 31, 130])
        if rng.random() < disorder / 4:
            app_name, session_id = rng.choice(["maths", "music"]), rng.choice(["", "s1", "s2", "s3", "s4"])
        if rng.random() < 0.05:
            item = rng.choice(["", "1", "2"])
        kind = rng.choice(RARE_TYPES if rng.random() < 0.05 else TYPES)
        delayed_ms = 250 * rng.choice([2, 4, 5, 20, 160]) if rng.random() < disorder else delay_ms
        one = Observation(
            id=f"{rng.getrandbits(48):012x}",
            student_id=student_id,
            app_name=app_name,
            metric_type=kind,
            value=rng.choice([0.0, 0.5, 1.0, 1.0, 2.0, 3.0, 3.1, 40.0]),
            at_ms=at_ms,
            received_ms=at_ms + delayed_ms,
            session_id=session_id,
            item=item,
            skill=item and "fractions",
            correct=rng.random() < 0.5 if kind == "answer" else None,
            sdk="1.1.0" if rng.random() < 0.01 else "",
        )
        yield one
        if rng.random() < disorder / 4:
            yield msgspec.structs.replace(one, received_ms=one.received_ms + 250 * rng.randrange(12))


def erratic_lesson(rng: random.Random) -> list[tuple[int, list[Observation]]]:
    """Return the steps of a lesson as (clock, observations). Some observations miss the step of their receipt."""
    step_ms, tardy = rng.choice([250, 1000, 7000, LESSON_MS]), rng.choice([0.0, 0.03])
    steps = {now_ms: [] for now_ms in range(0, LESSON_MS + 600_000, step_ms)}
    for number in range(rng.choice([1, 3, 6])):
        for one in erratic_pupil(rng, f"pupil-{number}"):
            delivered_ms = one.received_ms - START_MS + (rng.randrange(3000) if rng.random() < tardy else 0)
            steps[-(-delivered_ms // step_ms) * step_ms].append(one)
    return [(START_MS + now_ms, received) for now_ms, received in steps.items()]


def erratic_policy(rng: random.Random) -> dict[str, object]:
    moment_ms = START_MS + rng.randrange(LESSON_MS)
    elsewhere = {"pupil-0": [Interval(moment_ms, moment_ms + 100_000)]}
    return {
        "profile": rng.choice(PROFILES),
        "app_profiles": {"music": rng.choice(PROFILES)},
        "controls": rng.choice(
            [Controls(), Controls(lesson_ends_ms=moment_ms), Controls(elsewhere=elsewhere)]
        ),
    }


def history(steps, rng: random.Random) -> list[object]:
    """Return the decisions, what each check for a lull saw of the class, and the state now and then."""
    state, policy, seen = classroom.start("room-1"), erratic_policy(rng), []
    looks_ms, changes_ms, restarts_ms = (
        {now_ms for now_ms, _ in rng.choices(steps, k=k)} for k in (30, 4, 8)
    )
    classify = lull.classify_absence

    def watched(signal, pupils, *others):
        seen.append(sorted(pupils))
        return classify(signal, pupils, *others)

    with patch.object(lull, "classify_absence", watched):
        for now_ms, received in steps:
            policy = erratic_policy(rng) if now_ms in changes_ms else policy
            state = classroom.decode(classroom.encode(state)) if now_ms in restarts_ms else state
            earlier, snapshot = state, now_ms in looks_ms and classroom.encode(state)
            state, decisions = classroom.step(state, received, now_ms=now_ms, **policy)
            seen.append(msgspec.json.encode(decisions))
            if snapshot:
                assert classroom.encode(earlier) == snapshot, "a step must not modify the earlier state"
                seen.append(comparable(state))
    return seen


def singly():
    """Return a context in which no desk is ever quiet, so that each observation is folded alone when it is due."""
    return patch.object(engine, "quiet_until_ms", lambda student, plan: 0)


def check_against_single_folding(seed: int) -> None:
    rng = random.Random(seed)
    steps = erratic_lesson(rng)

    with patch.object(inbox, "WITH_DESK_BYTES", rng.choice([1500, 2000, inbox.WITH_DESK_BYTES])):
        deferred = history(steps, random.Random(seed))
    with singly():
        reference = history(steps, random.Random(seed))

    for got, expected in zip(deferred, reference, strict=True):
        assert got == expected


def typist(seconds: range) -> Pupil:
    pupil = Pupil()
    for at_s in seconds:
        pupil.does(at_s, "keypress", 2, item="1")
    return pupil


def stepped(*pupils: Pupil, until_s: int, **policy):
    """Run detection in steps of a second, and yield the state and the decisions of each."""
    state = classroom.start("room-1")
    for now_ms in range(START_MS, START_MS + until_s * 1000 + 1, 1000):
        received = [one for one in observed(*pupils) if now_ms - 1000 < one.received_ms <= now_ms]
        state, decisions = classroom.step(state, received, now_ms=now_ms, **policy)
        yield state, decisions


@pytest.mark.no_cover
@settings(max_examples=30)
@given(seed=st.integers(0, 2**32))
def test_decisions_and_states_are_those_of_folding_each_observation_when_it_is_due(seed):
    check_against_single_folding(seed)


def test_steady_typing_unpacks_a_desk_about_once_in_each_bin(monkeypatch):
    monkeypatch.setattr(inbox, "WITH_DESK_BYTES", 4000)

    desks = [state.desks[KEY] for state, _ in stepped(typist(range(300)), until_s=300)]

    assert sum(after is not before for before, after in pairwise(desks)) <= 300 // 30 + 1


def test_navigation_leaves_a_quiet_desk_packed():
    *_, (before, _), _, _, (after, _) = stepped(typist(range(5)).does(6, "navigation", item="2"), until_s=8)

    assert after.desks[KEY] is before.desks[KEY]
    assert current_desk(after, KEY).student.watermark_ms == START_MS + 6000


def test_answer_in_an_inbox_is_folded_when_it_is_due():
    states = [state for state, _ in stepped(typist(range(5)).does(6, "answer", 1), until_s=7)]

    assert states[6].desks[KEY] is states[5].desks[KEY]
    assert states[7].desks[KEY].unpacked().student.watermark_ms == START_MS + 6000


@pytest.mark.parametrize("absent_id", ["pupil-0", "pupil-2"], ids=["before", "after"])
def test_count_due_in_the_millisecond_of_a_check_for_a_lull_is_seen_if_its_desk_sorts_first(absent_id):
    pupils = typist(range(100, 125)), Pupil(absent_id).does(0, "keypress")

    with patch.object(lull, "classify_absence", wraps=lull.classify_absence) as classify:
        run(*pupils, until_s=121)

    latest_ms = max(one.last_activity_ms for one in classify.call_args.args[1])
    assert latest_ms == START_MS + (119_000 if absent_id == "pupil-0" else 120_000)


def test_work_in_a_second_app_ends_the_wait_of_counts_in_the_first():
    in_music = Pupil(app_name="music").does(10, "blur")
    pupils = typist(range(0, 100, 2)), in_music

    with singly():
        expected = [comparable(state) for state, _ in stepped(*pupils, until_s=100)]

    assert [comparable(state) for state, _ in stepped(*pupils, until_s=100)] == expected


def test_late_counts_from_before_work_in_another_app_start_no_idle_timer():
    in_maths = typist(range(1)).does(5, "keypress", delay_s=95).does(6, "keypress", delay_s=94)
    in_music = Pupil(app_name="music").does(10, "keypress")

    state, _ = run(in_maths, in_music, until_s=101, profile=from_dict({"episodes": {"left_s": 80}}))

    student = current_desk(state, KEY).student
    assert student.watermark_ms == START_MS + 6000
    assert not engine.is_absence_tracked(student)


def test_counts_that_a_detector_fails_on_are_left_out_singly():
    pupil = typist(range(5)).does(5, "keypress", math.inf, item="1").does(6, "keypress", 7, item="1")

    state, decisions = run(pupil, until_s=60, profile=only("pauses", "hesitation"))

    assert decisions == [LeftOut("pupil-1", "maths", "keypress", "OverflowError")]
    assert current_desk(state, KEY).student.state_of("hesitation").typed == 17


def test_flood_of_counts_does_not_grow_an_inbox_beyond_its_bounds():
    pupil = typist(range(5))
    for number in range(3 * inbox.ARRIVALS_MAX):
        pupil.does(5 + number / 1000, "keypress")

    states = [state for state, _ in stepped(pupil, until_s=10)]

    assert all(box.fits(state.desks[key]) for state in states for key, box in state.inboxes.items())
    assert current_desk(states[-1], KEY).student.watermark_id == pupil.observations[-1].id


def test_inbox_returns_every_field_of_its_observations():
    plain = Observation("1", *KEY, "keypress", 2.0, 10, 20)
    full = Observation(
        "2", *KEY, "answer", 0.5, 11, 21, "s", "i", "k", "e", True, False, True, 1, 2, 3, True, 4.5, "v"
    )
    box, desk = inbox.Inbox((), 0, 0, ""), Desk(StudentState(*KEY))
    assert all(getattr(full, field.name) != field.default for field in msgspec.structs.fields(Observation))

    for arrivals in ([plain, plain], [plain, full], [full, plain]):
        box.arrivals = arrivals
        box.pack()
    box.deliver(KEY, desk)

    assert desk.pending == [plain, plain, plain, full, full, plain]
    assert (desk.seen_ms, desk.is_page) == (21, True)


@pytest.mark.parametrize(
    ("of_inbox", "of_snapshot"),
    [
        ({"packed": b"nonsense"}, {}),
        ({"size": 1}, {}),
        ({}, {"inbox_profiles": {}}),
        ({}, {"inbox_profiles": {"maths": b'{"late_s": 0}'}}),
    ],
)
def test_snapshot_with_an_unreadable_inbox_is_refused(of_inbox, of_snapshot):
    *_, (state, _) = stepped(typist(range(10)), until_s=10)
    stored = msgspec.msgpack.decode(classroom.encode(state))
    stored["inboxes"][0][1] |= of_inbox

    assert classroom.decode(msgspec.msgpack.encode(stored | of_snapshot)) is None


def test_plan_of_an_app_is_forgotten_with_its_last_desk():
    state, _ = run(typist(range(10)), until_s=10)

    after, _ = classroom.step(state, [], now_ms=START_MS + 8_000_000)

    assert (list(state.inbox_plans), after.inbox_plans) == (["maths"], {})


def test_pupil_whose_only_activity_waits_in_an_inbox_counts_as_active_on_a_class_card():
    stuck = [Pupil(f"stuck-{number}").answers("---", from_s=100, every_s=3, item="7") for number in range(4)]
    arriving = Pupil().does(118, "custom").does(120, "keypress")

    _, decisions = run(*stuck, arriving, until_s=140)

    (card,) = (one.card for one in decisions if isinstance(one, ClassStuckOpened))
    assert card.active_pupils == 5


def test_observations_that_reach_the_fold_after_they_were_due_are_still_reordered():
    state, _ = run(typist(range(5)), until_s=20)
    tardy = Pupil().does(10.5, "keypress").does(10, "click", delay_s=0.6).observations

    after, _ = classroom.step(state, tardy, now_ms=START_MS + 21_000)

    assert after.late == 0


def test_detector_that_promises_nothing_and_has_no_fold_of_runs_still_sees_every_count():
    class Counting(Detector[int, Params]):
        listens = frozenset({"keypress"})

        def advance(self, state, observation, params):
            return state + 1, ()

    counts = typist(range(3)).does(3, "click").observations

    assert Counting().quiet_until_ms(0, START_MS, Params()) == 0
    assert Counting().advance_run(0, counts, Params()) == 3
