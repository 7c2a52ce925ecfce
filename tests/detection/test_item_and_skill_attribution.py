"""The text of a card names an item or skill only when the student's observations support it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.detection.lesson import Pupil, signals_of, timeline
from usability.detection.registry import BY_NAME

ANSWERS = st.lists(
    st.tuples(st.sampled_from([2, 2, 40]), st.sampled_from([0, 0, 0, 1]), st.sampled_from("1123")),
    min_size=10,
    max_size=30,
)


@pytest.mark.parametrize("name", ["error_streak", "low_recent_success", "rapid_guess"])
@given(ANSWERS)
def test_signal_names_an_item_or_skill_only_if_all_its_answers_share_it(name, answers):
    pupil, at_s = Pupil(), 0
    for took_s, value, item in answers:
        at_s += took_s
        pupil.does(at_s, "answer", value, item=item, skill="decimals" if item == "3" else "fractions")
    by_id = {one.id: one for one in pupil.observations}

    for signal in signals_of(BY_NAME[name], pupil):
        for answer in map(by_id.get, signal.evidence.observations):
            assert signal.item in {"", answer.item}
            assert signal.skill in {"", answer.skill}


@pytest.mark.parametrize(
    ("name", "then"),
    [
        ("idle", [(20, "click", 1)]),
        ("hesitation", [(20, "click", 1), (60, "click", 1)]),
        ("hesitation", [(60, "pause", 40)]),
        ("correction_burst", [(30 * n, "keypress" if n < 8 else "backspace", 20) for n in range(1, 10)]),
    ],
)
def test_signal_without_its_own_item_and_skill_uses_the_last_ones_named(name, then):
    """Otherwise the signal would not count towards any class card."""
    pupil = Pupil().does(0, "keypress", item="7", skill="sums").does(1, "keypress", item="8", skill="ratios")
    for each in then:
        pupil.does(*each)

    signal = signals_of(BY_NAME[name], pupil, until_s=400)[0]

    assert (signal.item, signal.skill) == ("8", "ratios")


def test_guessing_across_items_names_their_skill_but_no_item():
    pupil = Pupil().does(1, "answer", 1, item="0", skill="decimals")
    for item in "123":
        pupil.does(1 + int(item), "answer", 0, item=item, skill="fractions")

    (signal,) = signals_of(BY_NAME["rapid_guess"], pupil)

    assert signal.reason.text == "3 of the last 4 answers wrong and fast, each within 5 s"
    assert (signal.item, signal.skill) == ("", "fractions")


def test_pauses_on_several_items_name_no_item():
    pupil = Pupil().does(40, "pause", 35, item="1").does(90, "pause", 45, item="2")

    assert timeline(signals_of(BY_NAME["hesitation"], pupil)) == [
        (40.0, "Paused for 35 s on item 1, then went on"),
        (90.0, "2 long pauses within 5 min, the longest 45 s"),
    ]


@pytest.mark.parametrize(
    ("items", "item", "skill"), [("22", "2", "sums"), ("12", "", "sums"), ("32", "", "")]
)
def test_pauses_count_for_a_card_only_on_the_item_and_skill_they_share(items, item, skill):
    pupil = Pupil()
    for at_s, each in zip((40, 90), items, strict=True):
        pupil.does(at_s, "pause", 35, item=each, skill="ratios" if each == "3" else "sums")

    signal = signals_of(BY_NAME["hesitation"], pupil)[-1]

    assert (signal.item, signal.skill) == (item, skill)


@pytest.mark.parametrize(
    ("name", "metric_type", "text"),
    [
        ("hint_rush", "hint", "3 hints opened{}, each within 3 s"),
        ("dead_click", "dead_click", "Clicked what does not answer{}, 3 times within 120 s"),
    ],
)
@pytest.mark.parametrize(
    ("items", "item", "skill"), [("222", "2", "sums"), ("212", "", "sums"), ("322", "", "")]
)
def test_hints_and_clicks_name_only_the_item_and_skill_they_share(
    name, metric_type, text, items, item, skill
):
    pupil = Pupil().does(0, metric_type, item="0", skill="long-ago")
    for index, each in enumerate(items):
        pupil.does(200 + index, metric_type, item=each, skill="ratios" if each == "3" else "sums")

    signal = signals_of(BY_NAME[name], pupil)[-1]

    assert signal.reason.text == text.format(f" on item {item}" if item else "")
    assert (signal.item, signal.skill) == (item, skill)
