"""Detection when one student's metrics arrive from several sources: the page, the app's server, other tabs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.detection.lesson import START_MS, Pupil, comparable, episode_changes, run
from usability.detection import classroom, ordering
from usability.detection.classroom import EpisodeOpened
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.policy import DEFAULT, REFERENCE


def typing(until_s, session_id="page"):
    pupil = Pupil(session_id=session_id)
    for at_s in range(1, until_s):
        pupil.does(at_s, "keypress", 2)
    return pupil


def opened(pupil, until_s):
    _, decisions = run(pupil, until_s=until_s)
    return [
        (each.episode.family, each.episode.reason.text)
        for each in decisions
        if isinstance(each, EpisodeOpened)
    ]


@pytest.mark.parametrize("session_id", ["", "page", "registration"])
@pytest.mark.parametrize("delay_s", [0, 5, 60])
def test_delayed_wrong_answers_from_the_server_count_while_the_page_sends_keys(session_id, delay_s):
    pupil = typing(200)
    pupil.session_id = session_id
    pupil.answers("---", every_s=20, delay_s=delay_s)

    assert opened(pupil, 200) == [(SignalFamily.ACCURACY, "3 wrong answers in a row")]


def test_out_of_order_right_answer_ends_a_streak():
    pupil = typing(200).answers("--", every_s=20).does(45, "answer", 1, delay_s=8).answers("--", from_s=60)

    assert opened(pupil, 200) == []


@pytest.mark.parametrize(("value", "is_over"), [(1, True), (0, False)])
def test_out_of_order_answer_ends_a_hesitation_only_if_it_is_right(value, is_over):
    pupil = Pupil().does(50, "pause", 40).does(55, "answer", value, delay_s=10).does(60, "keypress")

    assert (classroom.open_episodes(run(pupil, until_s=90)[0]) == []) is is_over


@pytest.mark.parametrize(("overtaken", "pauses"), [("answer", 1), ("hint", 0)])
def test_out_of_order_answer_ends_the_writing_of_a_text(overtaken, pauses):
    pupil = (
        typing(60).does(55, overtaken, 0 if overtaken == "answer" else 1, delay_s=10).does(100, "keypress")
    )

    assert len(opened(pupil, 110)) == pauses


@pytest.mark.parametrize("detour", [{"app_name": "dictionary"}, {"session_id": "tab"}])
@pytest.mark.parametrize(("delay_s", "pauses"), [(None, 0), (0, 1), (12, 1)])
def test_writing_of_a_text_outlasts_another_app_or_tab_until_it_is_answered(detour, delay_s, pauses):
    pupil = typing(60).does(80, "keypress").does(120, "keypress")
    if delay_s is not None:
        pupil.does(62, "answer", 0, delay_s=delay_s)
    pupil.observations += Pupil(**detour).does(70, "click").observations

    assert len(opened(pupil, 130)) == pauses


def test_outcome_that_was_overtaken_is_counted_once_if_it_is_delivered_again():
    pupil = typing(100).answers("--", delay_s=5)
    pupil.observations.append(replace(pupil.observations[-1], received_ms=START_MS + 40_000))

    assert opened(pupil, 100) == []


def test_overtaken_metric_that_is_no_outcome_is_skipped():
    assert opened(typing(100).does(50, "pause", 40, delay_s=10), 100) == []


def test_error_streak_continues_in_a_new_session():
    pupil = Pupil()
    for number in range(3):
        pupil.session_id = f"load-{number}"
        pupil.does(10 + 20 * number, "answer", 0)

    assert [family for family, _ in opened(pupil, 100)] == [SignalFamily.ACCURACY]


@pytest.mark.parametrize(("session_id", "pauses"), [("page", 1), ("server", 1), ("next", 0)])
def test_silence_counts_as_a_pause_unless_a_new_session_follows_it(session_id, pauses):
    pupil = Pupil(session_id="server").does(0, "hint")
    pupil.session_id = "page"
    pupil.does(1, "keypress")
    pupil.session_id = session_id
    pupil.does(90, "keypress")

    assert len(opened(pupil, 120)) == pauses


def test_delayed_answer_from_before_a_blur_does_not_end_away():
    pupil = Pupil().does(10, "answer", 0, delay_s=20).does(12, "blur")

    assert [family for family, _ in opened(pupil, 200)] == [SignalFamily.AWAY]


def test_out_of_order_answer_neither_extends_nor_ends_a_silence():
    on_time = Pupil().does(10, "answer", 1).does(30, "navigation").does(55, "keypress")
    overtaken = Pupil().does(10, "answer", 1, delay_s=25).does(30, "navigation").does(55, "keypress")

    assert (
        episode_changes(run(overtaken, until_s=400)[1]) == episode_changes(run(on_time, until_s=400)[1]) != []
    )


def test_answer_overtaken_by_the_next_navigation_has_no_duration():
    pupil = Pupil()
    for number in range(20):
        begun_s = 20 * number
        pupil.does(begun_s, "navigation").does(begun_s + 18, "answer", 1, delay_s=8 if number < 15 else 0)

    assert opened(pupil, 420) == []


def test_student_is_not_idle_between_the_batches_of_a_backlog():
    pupil = Pupil()
    for at_s in range(0, 300, 10):
        pupil.does(at_s, "keypress", 30, delay_s=300 - at_s + at_s // 50 * 2)

    assert opened(pupil, 340) == []


def back_after(outage_s, *, gap_s):
    """Return a student who types throughout an outage, after which gaia.js sends 25 s of backlog every `gap_s`."""
    pupil = Pupil().does(0, "keypress", 15, sdk="1.1.0")
    for at_s in range(5, 600, 5):
        pupil.does(at_s, "keypress", 15, delay_s=max(0, outage_s + (at_s // 25 + 1) * gap_s - at_s))
    return pupil


def test_student_is_not_idle_while_the_pages_backlog_queues_on_the_server():
    assert len(opened(back_after(300, gap_s=10), 600)) == 1, "the outage itself"


@pytest.mark.parametrize("gap_s", [0.5, 10])
def test_help_request_that_overtakes_a_backlog_causes_no_pause(gap_s):
    pupil = back_after(100, gap_s=gap_s).does(97, "help_request", delay_s=3).does(100, "help_request")

    for until_s in (100, 600):
        assert [family for family, _ in opened(pupil, until_s)] == [SignalFamily.HELP]


def test_idle_timer_waits_for_the_backlog_that_a_help_request_overtook():
    pupil = Pupil().does(0, "keypress", 15, sdk="1.1.0").does(110, "help_request")
    for at_s in range(5, 110, 5):
        pupil.does(at_s, "keypress", 15, delay_s=135 - at_s)

    assert [family for family, _ in opened(pupil, 140)] == [SignalFamily.HELP]


@pytest.mark.parametrize(("requests", "is_held"), [(ordering.HELD_MAX, True), (ordering.HELD_MAX + 1, False)])
def test_waiting_help_requests_hold_up_a_bounded_number_of_observations(requests, is_held):
    pupil = Pupil().does(0, "keypress", 15, sdk="1.1.0")
    for number in range(requests):
        pupil.does(100 + number / 100, "help_request")

    (desk,) = run(pupil, until_s=105)[0].desks.values()

    assert (len(desk.unpacked().pending) == requests) is is_held


def test_help_request_without_a_backlog_behind_it_ends_the_pause():
    def lesson(**metadata):
        return Pupil().does(0, "keypress", 15, **metadata).does(100, "help_request")

    assert opened(lesson(sdk="1.1.0"), 400) == opened(lesson(), 400)


@pytest.mark.parametrize(
    ("metadata", "metric_type", "at_s", "is_held"),
    [
        ({"sdk": "1.1.0"}, "help_request", 100, True),
        ({}, "help_request", 100, False),
        ({"sdk": "1.1.0"}, "help_request", 20, False),
        ({"sdk": "1.1.0"}, "keypress", 100, False),
    ],
    ids=["a request after a silence", "not from a page", "no silence", "no request"],
)
def test_only_a_help_request_that_ends_a_pages_silence_waits_for_a_backlog(
    metadata, metric_type, at_s, is_held
):
    pupil = Pupil().does(0, "keypress", 15, **metadata).does(at_s, metric_type)

    (desk,) = run(pupil, until_s=at_s + 5)[0].desks.values()

    assert bool(desk.unpacked().pending) is is_held


def test_help_withdrawal_is_not_held_so_the_next_request_is_a_new_episode():
    pupil = Pupil().does(0, "keypress", 5, sdk="1.1.0").does(10, "help_request")
    pupil.does(100, "help_request", 0).does(120, "help_request")

    assert [family for family, _ in opened(pupil, 120)].count(SignalFamily.HELP) == 2


@pytest.mark.parametrize("progress", [["completion"], ["answer"] * 3])
@pytest.mark.parametrize(
    ("sdk", "after_s", "stays"),
    [("1.1.1", 0.01, True), ("1.1.1", 4, True), ("1.1.1", 6, False), ("", 0.01, False)],
)
def test_progress_that_a_pages_request_may_have_overtaken_does_not_end_it(progress, sdk, after_s, stays):
    pupil = Pupil().does(10, "help_request", sdk=sdk)
    for metric_type in progress:
        pupil.does(10 + after_s, metric_type, correct=True)

    state, _ = run(pupil, until_s=30)

    assert bool(classroom.open_episodes(state)) is stays


def test_student_without_a_backlog_is_reported_without_extra_delay():
    assert [family for family, _ in opened(typing(35).answers("---"), 36.5)] == [SignalFamily.ACCURACY]


def test_student_who_sends_old_work_and_then_nothing_becomes_idle():
    pupil = Pupil().does(0, "keypress", 30, delay_s=200)

    assert opened(pupil, 204) == []
    assert [family for family, _ in opened(pupil, 206)] == [SignalFamily.PAUSE]


def test_hints_count_for_the_delayed_wrong_answers_that_they_overtook():
    def lesson(delay_s):
        pupil = typing(300).does(5, "hint").does(15, "hint").does(35, "hint")
        return pupil.answers("-----", every_s=20, delay_s=delay_s)

    assert [text for _, text in opened(lesson(60), 300)] == [
        "3 wrong answers in a row, 2 hints opened",
        "3 wrong answers with no hint between them; 0 of the last 5 answers right",
    ]
    assert opened(lesson(60), 300) == opened(lesson(0), 300)


def test_hint_from_before_a_streak_is_not_counted_in_it():
    pupil = Pupil().does(5, "hint", delay_s=20).answers("---", every_s=20)

    assert opened(pupil, 100) == [(SignalFamily.ACCURACY, "3 wrong answers in a row")]


def test_delayed_wrong_answers_from_before_a_completion_open_no_episode():
    pupil = typing(300).does(1, "hint").answers("------", every_s=6, delay_s=60).does(45, "completion")

    assert opened(pupil, 300) == []


@pytest.mark.parametrize(
    ("overtaken", "struggle", "value", "every_s"),
    [
        ("answer", "hint", 1, 1),
        ("answer", "error", 1, 1),
        ("completion", "answer", 0, 6),
        ("completion", "rage_click", 1, 1),
    ],
)
def test_out_of_order_outcome_does_not_clear_a_struggle_that_began_after_it(
    overtaken, struggle, value, every_s
):
    def lesson(delay_s):
        pupil = Pupil().does(1, "hint").does(10, overtaken, delay_s=delay_s).does(25, "click")
        for number in range(6):
            pupil.does(41 + number * every_s, struggle, value)
        return episode_changes(run(pupil, until_s=600)[1])

    assert lesson(31 + 6 * every_s) == lesson(0) != []


@pytest.mark.parametrize(("taken_back_s", "hands"), [(12, 1), (15, 0), (18, 0)])
def test_withdrawal_does_not_cancel_a_later_help_request(taken_back_s, hands):
    """gaia.js sends a help request ahead of everything else in its queue."""
    pupil = Pupil().does(10, "help_request").does(15, "help_request", delay_s=5)
    pupil.does(taken_back_s, "help_request", 0, delay_s=21 - taken_back_s)

    assert len(classroom.open_episodes(run(pupil, until_s=60)[0])) == hands


def test_delayed_answer_of_a_new_session_from_before_a_blur_does_not_end_away():
    pupil = Pupil(session_id="page").does(5, "keypress").does(12, "blur")
    pupil.session_id = "registration"
    pupil.does(10, "answer", 0, delay_s=20)

    assert [family for family, _ in opened(pupil, 200)] == [SignalFamily.AWAY]


def test_delayed_answer_from_before_an_app_switch_starts_no_idle_timer():
    here = typing(30).does(20, "answer", 0, delay_s=60)
    there = Pupil(app_name="reading").does(40, "keypress").does(50, "completion")

    assert episode_changes(run(here, there, until_s=400)[1]) == []


def test_episode_times_stay_ordered_for_a_signal_that_expired_before_receipt():
    pupil = typing(200)
    for at_s in (10, 11, 12):
        pupil.does(at_s, "hint", delay_s=100)

    moments = [at_s for at_s, *_ in episode_changes(run(pupil, until_s=200)[1])]

    assert moments == sorted(moments) != []


def test_idle_episode_restarted_by_each_late_answer_gets_a_new_id():
    """A closed episode is never written again, so a second one with the same id would be shown to nobody."""
    pupil = Pupil().does(10, "navigation").does(10, "answer", 0, delay_s=150)
    pupil.does(10, "answer", 0, delay_s=400)

    ids = [each.episode.id for each in run(pupil, until_s=800)[1] if isinstance(each, EpisodeOpened)]

    assert len(ids) == len(set(ids)) == 3


@pytest.mark.parametrize("count", ["click", "keypress", "mouse_movement"])
@pytest.mark.parametrize(("outcome", "value"), [("completion", 1), ("answer", 0)])
def test_count_just_after_a_submission_is_not_new_activity(outcome, value, count):
    def lesson(*counted_s):
        pupil = typing(10).does(10, outcome, value)
        for at_s in counted_s:
            pupil.does(at_s, count)
        state, decisions = run(pupil, until_s=400)
        return episode_changes(decisions), state.desks["pupil-1", "maths"].unpacked().student.has_own_reason

    assert lesson(10.9) == lesson() != lesson(10.9, 11.9)


@pytest.mark.parametrize("count", ["click", "keypress", "mouse_movement"])
def test_count_just_after_a_right_answer_does_not_reopen_the_item(count):
    pupil = typing(10).does(10, "answer", 1).does(10.9, count)

    assert episode_changes(run(pupil, until_s=400)[1]) == []
    assert episode_changes(run(pupil.does(11.9, count), until_s=400)[1]) != []


@pytest.mark.parametrize("delay_s", [5, 60])
@pytest.mark.parametrize(("outcome", "value"), [("completion", 1), ("answer", 1), ("answer", 0)])
def test_submission_overtaken_only_by_its_own_click_counts_as_the_last_activity(outcome, value, delay_s):
    def lesson(delay_s):
        pupil = typing(10).does(10, "answer", 1, delay_s=delay_s).does(10.1, outcome, value, delay_s=delay_s)
        state, _ = run(pupil.does(10.9, "click"), until_s=100)
        has_own_reason = state.desks["pupil-1", "maths"].unpacked().student.has_own_reason
        return opened(pupil.does(200, "click"), 230), has_own_reason

    assert lesson(delay_s) == lesson(0)


@pytest.mark.parametrize(("at_s", "metric_type"), [(10.3, "navigation"), (11.9, "click")])
def test_delayed_completion_does_not_close_an_item_that_was_opened_after_it(at_s, metric_type):
    pupil = typing(10).does(10, "completion", delay_s=5).does(at_s, metric_type).does(10.9, "click")

    assert opened(pupil, 200) == [(SignalFamily.PAUSE, "Nothing typed or tapped for 2 min")]


@pytest.mark.parametrize("delay_s", [0, 2.5])
def test_click_that_overtakes_a_submission_does_not_extend_its_trailing_time(delay_s):
    pupil = typing(10).does(10, "answer", 1, delay_s=delay_s).does(10.9, "click").does(12.2, "click")

    assert opened(pupil, 200) == [(SignalFamily.PAUSE, "Nothing typed or tapped for 2 min")]


def test_activity_strip_is_ordered_by_event_time():
    _, decisions = run(typing(100).answers("---", every_s=20, delay_s=30), until_s=100)

    moments = [point.at_ms for point in decisions[0].episode.strip]

    assert moments == sorted(moments) != []


SENT = st.tuples(
    st.sampled_from([0.0, 0.5, 4.0, 31.0, 140.0]),
    st.sampled_from([*MetricType, *["answer"] * 8]),
    st.sampled_from([0, 0, 1, 40]),
    st.sampled_from([0, 0, 3, 60, 590]),
    st.sampled_from(["", "a", "b", "c", "d"]),
)


@pytest.mark.no_cover
@settings(max_examples=60)
@given(st.lists(SENT, min_size=1, max_size=50), st.integers(0, 49), st.sampled_from([DEFAULT, REFERENCE]))
def test_successor_that_rereads_the_last_rows_counts_none_twice(sent, cut, profile):
    pupil, at_s = Pupil(), 10.0
    for gap_s, metric_type, value, delay_s, session_id in sent:
        at_s, pupil.session_id = at_s + gap_s, session_id
        pupil.does(at_s, metric_type, value, delay_s=delay_s, item="7", skill="s")
    received = sorted(pupil.observations, key=lambda each: each.received_ms)
    cut_ms, end_ms = received[cut % len(received)].received_ms, START_MS + round(at_s * 1000) + 1_000_000
    whole, decisions = classroom.rebuild("room-1", received, now_ms=end_ms, profile=profile)

    early = [each for each in received if each.received_ms <= cut_ms]
    state, before = classroom.rebuild("room-1", early, now_ms=cut_ms, profile=profile)
    again = [each for each in received if each.received_ms > cut_ms - 15_000]
    state, after = classroom.step(
        classroom.decode(classroom.encode(state)), again, now_ms=end_ms, profile=profile
    )

    assert before + after == decisions
    assert comparable(replace(state, late=0)) == comparable(replace(whole, late=0))
    assert not [each for each in decisions if isinstance(each, classroom.LeftOut)]
