"""Defects of the predecessor's detection engine. Each test shows that one of them is absent here."""

import random

import pytest

from tests.detection.lesson import START_MS, Pupil, episode_changes, observed, run, signals_of
from usability.detection import classroom
from usability.detection.classroom import EpisodeOpened
from usability.detection.kinds import SEVERITY_RANK, SignalFamily
from usability.detection.policy import from_dict
from usability.detection.registry import BY_NAME
from usability.detection.signals import Strength

ACCURACY = SignalFamily.ACCURACY
WITH_REFERENCE = from_dict({"detectors": {"reference": {"enabled": True}}})


def episodes_of(decisions, family):
    return [each.episode for each in decisions if hasattr(each, "episode") and each.episode.family == family]


def test_more_evidence_does_not_lower_the_severity():
    """The predecessor rated four errors as high, but as medium if twelve backspaces came with them."""
    errors = Pupil().does(10, "error", 4)
    both = Pupil().does(10, "error", 4).does(11, "backspace", 12)

    worst = [
        max(
            SEVERITY_RANK[each.severity]
            for each in episodes_of(run(pupil, until_s=60, profile=WITH_REFERENCE)[1], family)
        )
        for pupil in (errors, both)
        for family in (SignalFamily.REFERENCE, ACCURACY)
    ]

    assert worst[2] >= worst[0]
    assert worst[3] >= worst[1]


def test_warn_and_strong_thresholds_give_the_strength_they_are_named_after():
    """In the predecessor, the threshold called critical led to high."""
    params = BY_NAME["reference"].Params()
    at = [params.corrections_warn, params.corrections_strong]

    strengths = [
        signals_of(BY_NAME["reference"], Pupil().does(10, "backspace", count))[0].strength for count in at
    ]

    assert strengths == [Strength.WARN, Strength.STRONG]


def test_long_pause_clears_when_work_resumes():
    """The predecessor never cleared a long pause, so every later metric raised an event."""
    pupil = Pupil().does(60, "hesitation", 45)
    for at_s in range(61, 900, 5):
        pupil.does(at_s, "keypress", 4)

    _, decisions = run(pupil, until_s=900)

    assert episode_changes(decisions, SignalFamily.PAUSE) == [
        (60.0, "EpisodeOpened", "low"),
        (130.0, "EpisodeClosed", "low"),
    ]


def test_metrics_during_an_episode_do_not_each_raise_an_event():
    """The predecessor raised an event for every metric, even a mouse movement, while a count was too high."""
    pupil = Pupil().answers("-----")
    for at_s in range(52, 300):
        pupil.does(at_s, "mouse_movement", 200)

    _, decisions = run(pupil, until_s=300)

    assert len([each for each in decisions if isinstance(each, EpisodeOpened)]) == 1
    assert len(decisions) <= 4


@pytest.mark.parametrize("first_s", range(0, 60, 7))
def test_errors_are_counted_in_a_sliding_window(first_s):
    """The predecessor counted four errors across the boundary of a tumbling minute as two and two."""
    pupil = Pupil().does(1, "error")
    for index in range(4):
        pupil.does(61 + first_s + index * 15, "error")

    signals = signals_of(BY_NAME["reference"], pupil)

    assert max(signal.evidence.numbers["errors"] for signal in signals) == 4


def test_evidence_of_each_signal_is_kept_apart():
    """The predecessor turned five errors and one pause into a critical 'prolonged hesitation'."""
    pupil = Pupil().does(10, "error", 5).does(80, "hesitation", 40)

    _, decisions = run(pupil, until_s=90)

    accuracy, pause = episodes_of(decisions, ACCURACY)[-1], episodes_of(decisions, SignalFamily.PAUSE)[-1]
    assert accuracy.reason.text == "5 errors in a row"
    assert set(accuracy.findings[0].evidence.numbers) == {"errors_in_a_row", "hints"}
    assert (pause.severity.value, pause.findings[0].detector) == ("low", "hesitation")


def test_completion_clears_a_streak_and_time_out_of_focus_is_not_a_pause():
    """The predecessor ignored completion, focus and blur."""
    completed = Pupil().answers("---").does(32, "completion")
    elsewhere = Pupil().does(10, "keypress").does(12, "blur").does(60, "focus").does(61, "keypress")

    assert run(completed, until_s=300)[1] == []
    assert run(elsewhere, until_s=100)[1] == []


def test_replay_gives_the_same_decisions_because_detection_uses_event_time():
    """The predecessor used the wall clock.

    Late metrics fell into the current window, a future timestamp kept it open, and events were dated at
    detection.
    """
    pupil = Pupil().answers("-----")
    ahead = Pupil().does(320, "error", 1, delay_s=-300)
    first = run(pupil, until_s=500)[1]

    again = run(pupil, until_s=90_000)[1]

    assert again[: len(first)] == first
    assert ahead.observations[0].at_ms == START_MS + 20_000


@pytest.mark.parametrize(
    ("metric_type", "value", "number"), [("error", 4, "errors"), ("backspace", 15, "corrections")]
)
def test_value_of_an_aggregated_metric_is_its_count(metric_type, value, number):
    """The predecessor counted four errors sent as one metric as a single error."""
    folded = signals_of(BY_NAME["reference"], Pupil().does(10, metric_type, value))

    assert folded[0].evidence.numbers[number] == value


def test_findings_cite_observations_and_claim_no_confidence():
    """The predecessor reported a constant confidence for each branch: 0.95, 0.85 or 0.70."""
    pupil = (
        Pupil().answers("-" * 12, skill="s", every_s=2).does(60, "help_request").does(70, "hesitation", 50)
    )

    _, decisions = run(pupil, until_s=400)

    for each in decisions:
        for finding in each.episode.findings:
            assert not {"confidence", "probability", "p"} & finding.evidence.numbers.keys()
            assert finding.evidence.observations


def test_correction_baseline_is_per_student_and_its_threshold_is_configurable():
    """The predecessor had one threshold for all ages, apps and students."""
    careful, fluent = Pupil("careful"), Pupil("fluent")
    for index in range(20):
        careful.does(index * 30 + 1, "keypress", 28).does(index * 30 + 5, "backspace", 12)
        fluent.does(index * 30 + 1, "keypress", 39).does(index * 30 + 5, "backspace", 1 if index < 17 else 12)

    _, decisions = run(careful, fluent, until_s=640)

    assert {each.student_id for each in episodes_of(decisions, SignalFamily.TYPING)} == {"fluent"}
    assert (
        run(fluent, until_s=640, profile=from_dict({"detectors": {"correction_burst": {"z": 6.0}}}))[1] == []
    )


def test_state_is_rebuildable_and_evicted_and_its_keys_do_not_collide():
    """The predecessor lost state on exit and never evicted it, and its `student:app` keys collided on colons."""
    first, second = Pupil("a:b", "c").answers("--"), Pupil("a", "b:c").answers("-", from_s=30)
    rng = random.Random(1)
    rows = observed(first, second)
    rng.shuffle(rows)

    state, decisions = classroom.rebuild("room-1", rows, now_ms=START_MS + 60_000)

    assert decisions == []
    assert len(state.desks) == 2
    assert classroom.rebuild("room-1", rows, now_ms=START_MS + 90_000_000)[0].desks == {}


@pytest.mark.parametrize("way", ["answers", "single errors", "one folded error"])
def test_three_errors_give_the_same_severity_however_they_are_sent(way):
    """The predecessor's four rules called three errors high, medium, low or unknown.

    Its "consecutive" meant within one window.
    """
    pupil = Pupil()
    if way == "answers":
        pupil.answers("---", every_s=1)
    elif way == "single errors":
        pupil.does(10, "error").does(11, "error").does(12, "error")
    else:
        pupil.does(10, "error", 3)
    interrupted = Pupil().answers("--+-", every_s=1)

    assert episode_changes(run(pupil, until_s=60)[1], ACCURACY) == [(35.0, "EpisodeOpened", "medium")]
    assert episode_changes(run(interrupted, until_s=60)[1], ACCURACY) == []
