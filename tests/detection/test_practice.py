"""Skill practice, class norms and the predicted probability of not mastering a skill in ten attempts."""

from itertools import product
from math import exp, log

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from usability.detection import practice, weights
from usability.detection.practice import (
    GRID_SD,
    NO_NORMS,
    NO_PRACTICE,
    POINTS,
    PRIOR,
    STEP_CHANCE,
    Norms,
    Practice,
    SkillNorm,
    Weighing,
    centred,
    features,
    has_run,
    learned,
    no_mastery,
    score,
)

MARKS = st.text("+-", min_size=1, max_size=14)


def practised(
    marks: str, skill: str = "a", norms: Norms = NO_NORMS, before: Practice = NO_PRACTICE
) -> Practice:
    for mark in marks:
        before = before.after(skill, correct=mark == "+", norms=norms)
    return before


def coded(marks: str) -> int:
    return int("1" + marks.replace("+", "1").replace("-", "0"), 2)


def by_every_path(marks: str, base: int) -> float:
    """Compute `no_mastery` from its definition, by enumerating every hidden path and every future."""
    chances = [1 / (1 + exp(-(base / 20 + GRID_SD * point))) for point in POINTS]
    last = len(POINTS) - 1
    weight_of_end = [0.0] * len(POINTS)
    for path in product(range(len(POINTS)), repeat=len(marks) + 1):
        weight = PRIOR[path[0]]
        for mark, here, then in zip(marks, path, path[1:], strict=False):
            weight *= chances[here] if mark == "+" else 1 - chances[here]
            up, down = min(last, here + 1), max(0, here - 1)
            weight *= (1 - 2 * STEP_CHANCE) * (then == here) + STEP_CHANCE * ((then == up) + (then == down))
        weight_of_end[path[-1]] += weight
    total = 0.0
    for point, weight in enumerate(weight_of_end):
        for future in product("+-", repeat=10 - len(marks)):
            if "+++" not in marks + "".join(future):
                rights = future.count("+")
                total += weight * chances[point] ** rights * (1 - chances[point]) ** (len(future) - rights)
    return total / sum(weight_of_end)


@pytest.mark.parametrize("marks", ["-", "+", "-+", "++", "--", "-++", "+-+", "---"])
@pytest.mark.parametrize("base", [-20, 13])
def test_no_mastery_probability_matches_brute_force_enumeration(marks, base):
    assert no_mastery(coded(marks), base) == pytest.approx(by_every_path(marks, base))


@given(MARKS)
def test_has_run_finds_three_right_in_a_row_anywhere(marks):
    assert has_run(coded(marks)) == ("+++" in marks)


@given(MARKS)
def test_practice_tracks_attempts_right_answers_run_and_mastery(marks):
    done = practised(marks).of("a")

    assert (done.opportunities, done.right) == (len(marks), marks.count("+"))
    assert done.run == len(marks) - len(marks.rstrip("+"))
    assert done.is_mastered == ("+++" in marks)
    assert done.marks == coded(marks[:10])
    assert done.was_mastered_in_time == ("+++" in marks[:10])


@given(MARKS)
def test_score_is_a_probability_and_is_0_or_1_only_when_decided(marks):
    found = score(practised(marks), "a", NO_NORMS)

    assert 0.0 <= found <= 1.0
    assert (found == 0.0) == ("+++" in marks[:10])
    assert (found == 1.0) == (len(marks) >= 10 and "+++" not in marks[:10])


@given(st.text("+-", min_size=0, max_size=7), st.text("+-", min_size=0, max_size=6))
def test_wrong_answer_scores_higher_than_a_right_one_until_mastery(before, elsewhere):
    begun = practised(before, before=practised(elsewhere, "b"))

    wrong, right = (score(practised(mark, before=begun), "a", NO_NORMS) for mark in "-+")

    assert wrong > right or "+++" in before


def test_a_skill_that_others_found_hard_scores_higher():
    easy = Norms(skills={"a": SkillNorm(100, 90, 20, 18, 20, 0)})
    hard = Norms(skills={"a": SkillNorm(100, 30, 20, 5, 20, 12)})

    scores = [score(practised("-+-+", norms=norms), "a", norms) for norms in (easy, NO_NORMS, hard)]

    assert scores == sorted(scores)
    assert scores[2] - scores[0] > 0.2


def test_student_who_does_well_at_other_skills_scores_lower():
    well, badly = (practised("-+-+", before=practised(mark * 8, "b")) for mark in "+-")

    assert score(well, "a", NO_NORMS) < score(badly, "a", NO_NORMS)


def test_new_skill_gets_the_class_average_and_a_known_skill_its_own_rates():
    total = SkillNorm(1000, 700, 100, 60, 80, 8, 32)
    norms = Norms(total, {"known": SkillNorm(1000, 200, 100, 10, 80, 40, 60)})

    new, known = norms.expected("new"), norms.expected("known")

    assert (new.right, new.first, new.spinning) == pytest.approx((0.7, 0.6, 0.1))
    assert known.right == pytest.approx((200 + 7) / 1010)
    assert known.spinning == pytest.approx(40.8 / 88)
    assert (new.stuck, known.stuck) == pytest.approx((0.25, 42 / 68))


def test_practice_keeps_only_the_latest_128_skills():
    day = NO_PRACTICE
    for index in range(136):
        day = practised("-", f"skill-{index}", before=day)

    assert list(day.skills) == [f"skill-{index}" for index in range(8, 136)]


def test_class_norms_keep_a_bounded_number_of_skills(monkeypatch):
    monkeypatch.setattr(practice, "KEPT_NORMS", 3)
    norms = NO_NORMS
    for skill in "abcad":
        norms = learned(norms, practised("-", skill))

    assert list(norms.skills) == ["c", "a", "d"]
    assert norms.skills["a"].firsts == 2
    assert norms.total.firsts == NO_NORMS.total.firsts + 5


def test_features_match_those_that_the_weights_were_fitted_on():
    """After changing the features, rerun `bench.fit_wheel_spin`. Quality is measured only where the data is."""
    day = practised("-+--+", "c", before=practised("--+", "b", before=practised("+-" + "+" * 10)))

    assert features(day, "c", NO_NORMS) == pytest.approx((1, 0.0991, 0, 0, 1, -0.1351, -0.0904, 0), abs=1e-4)


def test_resumed_skill_becomes_the_most_recent():
    assert list(practised("+", "a", before=practised("+", "b", before=practised("+"))).skills) == ["b", "a"]


def test_each_feature_has_a_weight_and_a_name():
    sizes = {
        len(features(practised("-+-"), "a", NO_NORMS)),
        *map(len, (weights.WEIGHTS, weights.NAMES, weights.CENTRES, weights.SPREAD)),
        *map(len, weights.SPREAD),
    }

    assert sizes == {8}


def test_last_feature_reflects_how_often_slow_starters_stay_stuck_at_the_skill():
    norms = [Norms(skills={"a": SkillNorm(100, 60, 20, 12, 20, 2, still)}) for still in (18, 2)]
    seldom, often = (features(practised("-+-+", norms=each), "a", each) for each in norms)

    assert seldom[:-1] == often[:-1]
    assert seldom[-1] < 0 < often[-1]


@given(MARKS)
def test_features_after_four_to_six_attempts_are_kept_until_mastery(marks):
    done = practised(marks).of("a")

    expected = [
        centred(features(practised(marks[:tries]), "a", NO_NORMS))
        for tries in (4, 5, 6)
        if len(marks) >= tries and "+++" not in marks[:tries]
    ]
    assert list(done.seen) == expected


def test_only_pairs_with_a_known_outcome_update_the_weights():
    open_, mastered, spun = (learned(NO_NORMS, practised(marks)) for marks in ("-+-+-", "-+-+++", "-+" * 5))

    assert open_.weighing == NO_NORMS.weighing
    assert mastered.weighing.means[0] < NO_NORMS.weighing.means[0] < spun.weighing.means[0]
    assert (mastered.total.open, spun.total.open) == (5, 5)
    assert learned(NO_NORMS, practised("+++-")).total.open == NO_NORMS.total.open


def test_residual_of_a_skill_shifts_the_logit_of_that_skill_only():
    known = SkillNorm(100, 60, 20, 12, 20, 2, 10)
    plain, leaning = (
        Norms(skills={"a": each, "b": known})
        for each in (known, msgspec.structs.replace(known, surprise=12.0, information=20.0))
    )
    day = practised("-+-+", "b", plain, practised("-+-+", norms=plain))

    def logit(skill: str, norms: Norms) -> float:
        chance = score(day, skill, norms)
        return log(chance / (1 - chance))

    assert logit("a", leaning) - logit("a", plain) == pytest.approx(12 * 20 / 44**2)
    assert logit("b", leaning) == logit("b", plain)


@given(st.lists(MARKS, min_size=1, max_size=6))
def test_skill_accumulates_the_residuals_of_its_decided_pairs(pupils):
    norms, surprise, information = NO_NORMS, 0.0, 0.0
    for marks in pupils:
        day = practised(marks, norms=norms)
        weighing, is_spinning = norms.weighing, "+++" not in marks[:10]
        if len(marks) >= 10 or not is_spinning:
            for x in day.of("a").seen:
                logit = sum(mean * value for mean, value in zip(weighing.means, x, strict=True))
                chance = 1 / (1 + exp(-logit))
                surprise += 0.5 * (is_spinning - chance)
                information += 0.5 * chance * (1 - chance)
                weighing = weighing.after(x, is_spinning=is_spinning)
        norms = learned(norms, day)

    skill = norms.skills["a"]
    assert (skill.surprise, skill.information) == pytest.approx((surprise, information))
    assert abs(skill.leaning) <= len(pupils) * 1.5 / 96


def test_stored_norms_without_residual_fields_load_with_zero_leaning():
    stored = msgspec.msgpack.encode([[10.0, 6.5, 10.0, 6.0, 8.0, 1.0, 4.0], {"a": [10, 4, 1, 0, 1, 1, 1]}])

    norms = msgspec.msgpack.decode(stored, type=Norms)

    assert norms == Norms(skills={"a": SkillNorm(10, 4, 1, 0, 1, 1, 1)})
    assert norms.skills["a"].leaning == 0.0


ROWS = st.lists(
    st.tuples(st.lists(st.floats(-3, 3), min_size=7, max_size=7), st.booleans()), min_size=1, max_size=30
)


@given(ROWS)
def test_each_example_makes_its_outcome_likelier_and_the_weights_more_certain(rows):
    weighing = Weighing()
    for values, is_spinning in rows:
        x = (1.0, *values)
        after = weighing.after(x, is_spinning=is_spinning)
        moved = sum(
            (new - old) * value for new, old, value in zip(after.means, weighing.means, x, strict=True)
        )

        assert moved > 0 if is_spinning else moved < 0
        for place, row in enumerate(after.spread):
            assert 0 < row[place] <= weighing.spread[place][place]
            assert row == tuple(each[place] for each in after.spread)
        weighing = after


def test_one_example_moves_the_weights_by_a_newton_step():
    """The expected step is computed from the definition: a Newton step from the mean on the log posterior."""
    x, before = (1.0, 0.5, -1.0, 0.2, 1.0, 0.3, -0.1, 0.4), Weighing()
    after = before.after(x, is_spinning=True)

    chance = 1 / (1 + exp(-sum(mean * value for mean, value in zip(before.means, x, strict=True))))
    information = practice.EXAMPLE_WEIGHT * chance * (1 - chance)
    step = [new - old for new, old in zip(after.means, before.means, strict=True)]
    along = sum(each * value for each, value in zip(step, x, strict=True))
    for place, row in enumerate(before.spread):
        slope = sum(
            each * value * (practice.EXAMPLE_WEIGHT * (1 - chance) - information * along)
            for each, value in zip(row, x, strict=True)
        )
        assert step[place] == pytest.approx(slope)


def test_score_intercept_stays_fixed_even_if_every_student_spins():
    norms = NO_NORMS
    for _ in range(30):
        norms = learned(norms, practised("-" * 10, norms=norms))
    usual = (1.0, *(0.0,) * 7)

    assert norms.weighing.means[0] > NO_NORMS.weighing.means[0] + 0.3
    assert norms.weighing.logit(usual) == NO_NORMS.weighing.logit(usual) == weights.WEIGHTS[0]


def test_learned_weight_can_reverse_the_sign_of_its_prior():
    """In this data a run of right answers is a bad sign, so its weight turns from negative to positive."""
    weighing, run = Weighing(), weights.NAMES.index("run")
    for index in range(2000):
        x = [1.0, *(0.0,) * 7]
        x[run] = 1.0 if index % 2 else -1.0
        weighing = weighing.after(tuple(x), is_spinning=index % 10 < 2 or bool(index % 2))

    assert weights.WEIGHTS[run] < 0 < weighing.means[run]
