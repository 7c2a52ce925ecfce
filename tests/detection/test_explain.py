"""The explanation of why a student is or is not on the teacher's screen at a given moment."""

import pytest

from tests.detection.lesson import START_MS, Pupil, run
from usability.detection.budget import Controls, Interval
from usability.detection.explain import explain
from usability.detection.kinds import SignalFamily
from usability.detection.policy import DEFAULT, from_dict
from usability.detection.signals import Evidence


def why(pupil, until_s, profile=DEFAULT, controls=None, **kwargs):
    state, _ = run(pupil, until_s=until_s, profile=profile, controls=controls, **kwargs)
    return explain(
        state,
        pupil.student_id,
        now_ms=START_MS + round(until_s * 1000),
        profile=profile,
        controls=controls,
        **kwargs,
    )


def of_family(found, family):
    (one,) = [each for each in found if each.family == family and each.status != "below"]
    return one


def below(found, detector):
    (one,) = [each for each in found if each.detector == detector and each.status == "below"]
    return one.evidence


def test_student_without_metrics_is_explained_as_unknown():
    state, _ = run(Pupil("other").does(1, "keypress"), until_s=10)

    assert [each.status for each in explain(state, "pupil-1", now_ms=START_MS)] == ["unknown"]


def test_detectors_below_threshold_are_explained_with_their_numbers():
    found = why(Pupil().answers("--", item="7", skill="ratios"), 60)

    assert {each.status for each in found} == {"below"}
    assert below(found, "error_streak").numbers == {"errors_in_a_row": 2}
    assert below(found, "error_streak").thresholds == {"warn": 3}
    assert below(found, "low_recent_success").numbers == {"right": 0, "answers": 2}
    assert below(found, "idle").numbers["idle_s"] == 39
    assert below(found, "wheel_spinning").numbers["tries"] == 2
    assert 0 < below(found, "wheel_spin_risk").numbers["score"] < 0.67
    assert below(found, "away").numbers == {"away_s": 0}
    for name in ("rapid_guess", "hint_rush", "hint_avoid", "correction_burst", "pace_drop"):
        assert below(found, name).thresholds


def test_click_detectors_are_explained_only_if_such_clicks_occurred():
    clicked = why(Pupil().does(10, "rage_click", 2, element="next"), 30)

    assert below(clicked, "rage_click") == Evidence({"count": 2}, {"repeated": 3})
    assert "dead_click" not in {each.detector for each in clicked}


def test_clicks_that_have_left_their_window_are_not_explained():
    assert "rage_click" not in {each.detector for each in why(Pupil().does(10, "rage_click", 2), 140)}


def test_skill_detectors_are_not_explained_without_answers():
    found = why(Pupil().does(10, "keypress").does(12, "blur"), 30)

    assert not [each for each in found if each.detector.startswith("wheel")]
    assert below(found, "away").numbers == {"away_s": 17}
    assert below(found, "idle").numbers == {"idle_s": 0, "item_open": False}


def test_signal_within_its_hold_is_explained_as_held():
    one = of_family(why(Pupil().answers("---", every_s=5), 30), SignalFamily.ACCURACY)

    assert (one.status, one.detector) == ("held", "error_streak")
    assert one.until_ms == START_MS + 35_000
    assert one.reason.text.startswith("3 wrong answers")


def test_signal_soon_after_an_episode_is_explained_as_cooldown():
    pupil = Pupil().answers("---").does(60, "answer", 1).answers("---", from_s=90, every_s=5)

    one = of_family(why(pupil, 130), SignalFamily.ACCURACY)

    assert one.status == "cooldown"
    assert one.until_ms > START_MS + 130_000


def test_episode_is_explained_as_interrupted_and_then_as_closing():
    pupil = Pupil().answers("-----").does(100, "answer", 1)

    assert of_family(why(pupil, 90), SignalFamily.ACCURACY).status == "interrupted"
    closing = of_family(why(pupil, 105), SignalFamily.ACCURACY)
    assert (closing.status, closing.until_ms) == ("closing", START_MS + 110_000)


def test_listed_episode_is_explained_with_what_holds_it_back():
    pupil = Pupil().answers("-----")
    no_budget = from_dict({"budget": {"burst": 0}})
    quiet = from_dict({"quiet_hours": [{"start": "00:00", "end": "23:59"}]})
    far_ms = START_MS + 10_000_000
    held = {
        "budget": {"profile": no_budget},
        "quiet_hours": {"profile": quiet},
        "paused": {"controls": Controls(paused_until_ms=far_ms)},
        "snoozed": {"controls": Controls(snoozed_until_ms={"pupil-1": far_ms})},
    }

    for held_back, given in held.items():
        one = of_family(why(pupil, 90, **given), SignalFamily.ACCURACY)
        assert (one.status, one.held_back) == ("listed", held_back)
    pause = of_family(why(Pupil().does(100, "hesitation", 45), 110), SignalFamily.PAUSE)
    assert (pause.status, pause.held_back) == ("listed", "info")


def test_budget_spent_by_classmates_is_explained_as_the_reason():
    pupils = [Pupil(f"pupil-{index}").answers("---", from_s=index) for index in range(4)]
    state, _ = run(*pupils, until_s=60)

    one = of_family(explain(state, "pupil-3", now_ms=state.clock_ms), SignalFamily.ACCURACY)

    assert (one.status, one.held_back, one.until_ms) == ("listed", "budget", 0)


def test_episode_is_explained_by_its_headline_detector_and_none_raised_is_below():
    found = why(Pupil().answers("-+-+-+----", every_s=8), 90)
    one = of_family(found, SignalFamily.ACCURACY)

    assert (one.detector, one.evidence.numbers) == ("low_recent_success", {"right": 3, "answers": 10})
    assert not {"error_streak", "low_recent_success"} & {each.detector for each in found if each != one}


def test_student_who_left_is_explained_as_gone():
    assert "gone" in {each.status for each in why(Pupil().does(10, "keypress"), 2000)}


@pytest.mark.parametrize(
    ("last_s", "at_s", "is_elsewhere"),
    [(10, 150, True), (10, 90, False), (10, 250, False), (140, 150, False)],
    ids=["during", "before", "after", "still working here"],
)
def test_silent_student_is_explained_as_elsewhere_during_another_classs_lesson(last_s, at_s, is_elsewhere):
    controls = Controls(elsewhere={"pupil-1": [Interval(START_MS + 100_000, START_MS + 200_000)]})

    found = why(Pupil().does(last_s, "completion"), at_s, controls=controls)

    assert ("elsewhere" in {each.status for each in found}) is is_elsewhere


def test_explanation_uses_the_apps_own_profile():
    strict = from_dict({"detectors": {"error_streak": {"warn": 2, "strong": 3}}})

    found = why(Pupil().answers("--", every_s=5), 35, app_profiles={"maths": strict})
    early = why(Pupil().answers("-"), 35, app_profiles={"maths": strict})

    assert of_family(found, SignalFamily.ACCURACY).status == "held"
    assert below(early, "error_streak").thresholds == {"warn": 2}
