"""How signals become episodes: hold time, hysteresis, cooldown, escalation and closing."""

import msgspec
import pytest

from tests.detection.lesson import START_MS, Pupil, episode_changes, run
from usability.detection import episodes
from usability.detection.classroom import EpisodeClosed, EpisodeOpened
from usability.detection.episodes import FamilyState, Subject
from usability.detection.kinds import SEVERITY_RANK, Severity, SignalFamily
from usability.detection.policy import DEFAULT, EpisodePolicy, from_dict
from usability.detection.signals import Evidence, Reason, Signal, Strength

ACCURACY = SignalFamily.ACCURACY
SUBJECT = Subject("pupil-1", "maths", ACCURACY, (), 1)
POLICY = EpisodePolicy()


def signal(
    at_s: float, *, raised=True, since_s=None, strength=Strength.WARN, name="error_streak", text="why"
):
    return Signal(
        detector=name,
        version=1,
        family=ACCURACY,
        raised=raised,
        at_ms=START_MS + round(at_s * 1000),
        since_ms=START_MS + round((at_s if since_s is None else since_s) * 1000),
        strength=strength,
        reason=Reason(name, text),
        evidence=Evidence(numbers={"n": at_s}),
    )


def play(*signals: Signal, until_s: float, policy: EpisodePolicy = POLICY, subject: Subject = SUBJECT):
    """Feed `signals` to one family, and return its episode changes as (second, change, severity)."""
    state, told = FamilyState(), []
    moments = [(each.at_ms, each) for each in signals] + [(START_MS + round(until_s * 1000), None)]
    for at_ms, each in moments:
        while (due := episodes.due_ms(state, policy, subject.family)) is not None and due <= at_ms:
            state, changes = episodes.on_time(state, due, policy, subject)
            told += changes
        if each is not None:
            state, changes = episodes.on_signals(state, [each], policy, subject)
            told += changes
    return [
        ((each.episode.changed_ms - START_MS) / 1000, each.change, each.episode.severity.value)
        for each in told
    ]


def test_episode_opens_after_its_signal_has_held_for_25_seconds():
    assert play(signal(10), until_s=40) == [(35.0, "opened", "medium")]


def test_episode_opens_at_once_if_its_onset_is_older_than_the_hold():
    assert play(signal(60, since_s=10), until_s=60) == [(60.0, "opened", "medium")]


@pytest.mark.parametrize("cleared_s", [11, 20, 34.999])
def test_signal_that_clears_within_the_hold_opens_no_episode(cleared_s):
    assert play(signal(10), signal(cleared_s, raised=False), until_s=5000) == []


def test_clearing_a_signal_that_was_not_raised_changes_nothing():
    assert play(signal(10, raised=False), until_s=500) == []


def test_hold_restarts_after_the_signal_has_cleared():
    told = play(signal(10), signal(20, raised=False), signal(30), until_s=60)

    assert told == [(55.0, "opened", "medium")]


def test_hold_continues_when_one_signal_takes_over_from_another():
    told = play(signal(10), signal(20, name="other"), signal(21, raised=False), until_s=40)

    assert told == [(35.0, "opened", "medium")]


def test_hold_counts_from_the_earliest_onset_even_if_reported_later():
    assert play(signal(30), signal(35, since_s=15, name="other"), until_s=45) == [(40.0, "opened", "medium")]


def test_episode_opens_at_the_end_of_the_cooldown_if_it_would_escalate_only_later():
    told = play(signal(0), signal(50, raised=False), signal(300), until_s=400)

    assert told[-1][:2] == (360.0, "opened")


def test_severity_escalates_at_the_persistence_steps():
    assert play(signal(0, strength=Strength.STRONG), until_s=3600) == [
        (25.0, "opened", "high"),
        (300.0, "escalated", "critical"),
    ]
    assert play(signal(0), until_s=3600) == [(25.0, "opened", "medium"), (120.0, "escalated", "high")]
    assert play(signal(0, strength=Strength.WEAK), until_s=3600) == [
        (25.0, "opened", "low"),
        (120.0, "escalated", "medium"),
        (600.0, "escalated", "high"),
    ]


def test_episode_closes_ten_seconds_after_its_last_signal_cleared():
    told = play(signal(0), signal(50, raised=False), until_s=500)

    assert told == [(25.0, "opened", "medium"), (60.0, "closed", "medium")]


def test_episode_stays_open_if_a_signal_returns_within_the_clear_delay():
    told = play(signal(0), signal(50, raised=False), signal(55), signal(80, raised=False), until_s=500)

    assert [change for _, change, _ in told] == ["opened", "updated", "closed"]
    assert told[-1][0] == 90.0


def test_signal_in_the_cooldown_opens_an_episode_only_once_it_is_more_severe():
    within = play(signal(0), signal(50, raised=False), signal(100), signal(200, raised=False), until_s=2000)
    beyond = play(signal(0), signal(50, raised=False), signal(100), until_s=361)

    assert [change for _, change, _ in within] == ["opened", "closed"]
    assert beyond[-1] == (220.0, "opened", "high")  # after two minutes it exceeds the closed episode's medium


def test_less_severe_signal_waits_for_the_end_of_the_cooldown():
    weak = {"strength": Strength.WEAK}
    told = play(
        signal(0, strength=Strength.STRONG), signal(50, raised=False), signal(100, **weak), until_s=400
    )

    assert told[-1] == (360.0, "opened", "medium")


def test_short_mild_episode_does_not_hide_a_worse_one_after_it():
    told = play(
        signal(0, strength=Strength.WEAK),
        signal(50, raised=False),
        signal(70, strength=Strength.STRONG),
        until_s=100,
    )

    assert told == [(25.0, "opened", "low"), (60.0, "closed", "low"), (95.0, "opened", "high")]


def test_onset_is_never_earlier_than_the_close_of_the_previous_episode():
    state = FamilyState(closed_ms=START_MS + 60_000)

    state, _ = episodes.on_signals(state, [signal(400, since_s=10)], POLICY, SUBJECT)

    assert state.episode.onset_ms == START_MS + 60_000


def test_severity_never_falls_while_an_episode_is_open():
    told = play(
        signal(0, strength=Strength.STRONG),
        signal(30, strength=Strength.WEAK),
        signal(40, strength=Strength.WARN),
        until_s=100,
    )

    assert [severity for _, _, severity in told] == ["high", "high", "high"]


def test_two_signals_of_a_family_form_one_episode_with_both_findings():
    state = FamilyState()
    for each in (
        signal(0, name="error_streak", text="streak"),
        signal(10, name="low_recent_success", text="few right", strength=Strength.STRONG),
    ):
        state, _ = episodes.on_signals(state, [each], POLICY, SUBJECT)
    state, changes = episodes.on_time(state, START_MS + 25_000, POLICY, SUBJECT)

    episode = changes[0].episode
    assert [finding.detector for finding in episode.findings] == ["error_streak", "low_recent_success"]
    assert episode.reason.text == "few right"

    state, changes = episodes.on_signals(
        state, [signal(30, raised=False, name="low_recent_success")], POLICY, SUBJECT
    )

    assert changes[0].change == "updated"
    assert changes[0].episode.reason.text == "streak"
    assert [finding.is_raised for finding in changes[0].episode.findings] == [True, False]
    assert changes[0].episode.revision == 2


def test_repeated_signal_does_not_change_the_episode():
    state, _ = episodes.on_signals(FamilyState(), [signal(30, since_s=0)], POLICY, SUBJECT)

    assert episodes.on_signals(state, [signal(30, since_s=0)], POLICY, SUBJECT) == (state, ())


def test_same_finding_at_a_later_time_causes_no_update():
    state, _ = episodes.on_signals(FamilyState(), [signal(30, since_s=0)], POLICY, SUBJECT)
    later = msgspec.structs.replace(signal(30, since_s=0), at_ms=START_MS + 40_000)

    assert episodes.on_signals(state, [later], POLICY, SUBJECT)[1] == ()


def test_help_request_opens_an_episode_at_once_even_in_the_cooldown():
    subject = msgspec.structs.replace(SUBJECT, family=SignalFamily.HELP)
    told = play(
        signal(0, strength=Strength.STRONG),
        signal(20, raised=False),
        signal(30, strength=Strength.STRONG),
        until_s=31,
        subject=subject,
    )

    assert told == [
        (0.0, "opened", "high"),
        (20.0, "closed", "high"),
        (30.0, "opened", "high"),
    ]


def test_on_time_changes_nothing_before_a_timer_is_due():
    state, _ = episodes.on_signals(FamilyState(), [signal(0)], POLICY, SUBJECT)

    assert episodes.on_time(state, START_MS + 24_999, POLICY, SUBJECT) == (state, ())
    assert episodes.on_time(FamilyState(), START_MS, POLICY, SUBJECT) == (FamilyState(), ())


@pytest.mark.parametrize("strength", Strength)
@pytest.mark.parametrize("weight", [0.5, 1.0, 2.0])
def test_severity_is_monotone_in_persistence_and_strength(strength, weight):
    over_time = [
        SEVERITY_RANK[episodes.severity_of((signal(0, strength=strength),), at * 1000, weight)]
        for at in range(0, 900, 5)
    ]
    by_strength = [
        SEVERITY_RANK[episodes.severity_of((signal(0, strength=each),), 60_000, weight)] for each in Strength
    ]

    assert over_time == sorted(over_time)
    assert by_strength == sorted(by_strength)


def test_episode_id_is_deterministic_and_free_of_collisions():
    name = episodes.episode_id("a:b", "c", ACCURACY, 1)

    assert name == episodes.episode_id("a:b", "c", ACCURACY, 1)
    assert name != episodes.episode_id("a", "b:c", ACCURACY, 1)
    assert name != episodes.episode_id("a:b", "c", ACCURACY, 2)


# Whole lessons


def test_five_wrong_answers_open_one_high_episode_and_right_ones_close_it():
    pupil = Pupil().answers("-----", item="8").answers("+++++", from_s=70, item="9")

    _, decisions = run(pupil, until_s=600)

    assert episode_changes(decisions, ACCURACY) == [
        (35.0, "EpisodeOpened", "medium"),
        (40.0, "EpisodeUpdated", "medium"),
        (50.0, "EpisodeEscalated", "high"),
        (80.0, "EpisodeClosed", "high"),
    ]


def test_episode_carries_its_reason_item_skill_and_activity_strip():
    pupil = (
        Pupil().does(5, "keypress", 20).does(8, "backspace", 2).answers("-----", item="8", skill="fractions")
    )

    _, decisions = run(pupil, until_s=60)

    episode = [each.episode for each in decisions if getattr(each, "episode", None) is not None][-1]
    accuracy = [each.episode for each in decisions if each.episode.family == ACCURACY][-1]
    assert accuracy.reason.text == "5 wrong answers in a row on item 8"
    assert accuracy.reason.key == "error_streak"
    assert (accuracy.item, accuracy.skill) == ("8", "fractions")
    assert [(point.kind, point.value, point.corrections) for point in accuracy.strip] == [
        ("typing", 22.0, 2.0),
        *[("wrong", 1.0, 0.0)] * 5,
    ]
    assert episode.profile_version == 1


def test_activity_strip_is_bounded_in_time_and_length():
    pupil = Pupil()
    for index in range(200):
        pupil.does(10 + index * 7, "error" if index % 3 else "answer", 1, item="1")
    for at_s in (1400, 1402, 1404, 1406):
        pupil.does(at_s, "hint", 1)
    pupil.does(1407, "pause", 4).does(1408, "completion").does(1409, "answer", 0).answers(
        "-" * 6, from_s=1410
    )

    _, decisions = run(pupil, until_s=1600)

    strip = [each.episode for each in decisions if isinstance(each, EpisodeOpened)][-1].strip
    assert len(strip) <= 40
    assert {"right", "wrong", "hint", "pause", "completion", "error"} <= {point.kind for point in strip}
    old = Pupil().answers("-" * 9).answers("-" * 4, from_s=800)
    _, decisions = run(old, until_s=900)
    assert len([each.episode for each in decisions if isinstance(each, EpisodeOpened)][-1].strip) == 3


def test_episode_closes_as_left_after_15_minutes_without_metrics():
    state, decisions = run(Pupil().does(5, "keypress").does(10, "blur"), until_s=3000)

    closed = [each.episode for each in decisions if isinstance(each, EpisodeClosed)]
    assert [(each.family, each.closed_by, each.closed_ms) for each in closed] == [
        (SignalFamily.AWAY, "left", START_MS + 910_000)
    ]
    assert state.desks["pupil-1", "maths"].unpacked().student.has_left


def test_leaving_closes_open_episodes_except_a_help_request():
    soon = from_dict({"episodes": {"left_s": 300}, "detectors": {"error_streak": {"forget_s": 600}}})
    pupil = Pupil().answers("-----").does(55, "help_request").does(56, "navigation")

    _, decisions = run(pupil, until_s=400, profile=soon)

    closed = {each.episode.family: each.episode for each in decisions if isinstance(each, EpisodeClosed)}
    assert closed[ACCURACY].closed_by == "left"
    assert SignalFamily.HELP not in closed


def test_student_who_left_is_not_reported_again_and_the_help_request_still_expires():
    soon = from_dict({"episodes": {"left_s": 300}})

    _, decisions = run(Pupil().does(5, "help_request").does(10, "blur"), until_s=3000, profile=soon)

    assert episode_changes(decisions, SignalFamily.AWAY)[-1][:2] == (310.0, "EpisodeClosed")
    assert episode_changes(decisions, SignalFamily.HELP)[-1][:2] == (905.0, "EpisodeClosed")


def test_student_who_returns_after_leaving_is_reported_and_can_leave_again():
    pupil = Pupil().does(10, "blur").does(2000, "click").does(2010, "blur")

    _, decisions = run(pupil, until_s=4000)

    closed = [each.episode for each in decisions if isinstance(each, EpisodeClosed)]
    assert [(each.closed_by, each.closed_ms - START_MS) for each in closed] == [
        ("left", 910_000),
        ("left", 2_910_000),
    ]


@pytest.mark.parametrize(("back_s", "is_told"), [(900, True), (1000, False)])
def test_wrong_answers_from_before_a_student_left_no_longer_count(back_s, is_told):
    pupil = Pupil().answers("--+--+--").does(81, "completion").answers("-", from_s=back_s)

    assert bool(episode_changes(run(pupil, until_s=back_s + 30)[1], ACCURACY)) is is_told


def test_each_change_of_an_episode_increments_its_revision():
    _, decisions = run(Pupil().answers("-----+"), until_s=100)

    assert [each.episode.revision for each in decisions] == [1, 2, 3, 4]


def test_activity_strip_has_no_mark_for_a_report_of_no_errors_or_a_withdrawn_request():
    pupil = Pupil().does(1, "hint", 0).does(2, "help_request", 0).answers("---")
    for at_s in range(3, 60):
        pupil.does(at_s + 0.5, "error", 0)

    _, decisions = run(pupil, until_s=70)

    assert [point.kind for point in decisions[-1].episode.strip] == ["hint", "wrong", "wrong", "wrong"]


def test_activity_strip_has_one_mark_per_half_minute_of_typing():
    pupil = Pupil()
    for at_s in range(0, 90, 10):
        pupil.does(at_s, "keypress", 5)

    (opened,) = run(pupil.does(85, "help_request"), until_s=85)[1]

    assert [(point.kind, point.value) for point in opened.episode.strip] == [("typing", 15)] * 3


def test_accuracy_episode_stays_open_during_work_in_another_app():
    pupil = Pupil().answers("-----")

    _, decisions = run(pupil, Pupil(app_name="reading").does(60, "click"), until_s=100)

    assert episode_changes(decisions, ACCURACY)[-1][1] != "EpisodeClosed"


def test_wheel_spinning_joins_an_episode_that_closes_when_it_expires():
    _, decisions = run(Pupil().answers("+-" * 5, skill="fractions"), until_s=800)

    (closed,) = [
        each.episode
        for each in decisions
        if isinstance(each, EpisodeClosed)
        and "wheel_spinning" in [one.detector for one in each.episode.findings]
    ]
    assert (closed.closed_by, closed.closed_ms) == ("evidence", START_MS + 400_000)


def test_profile_can_shorten_the_hold():
    quick = from_dict({"episodes": {"hold_s": 5, "cooldown_s": 20, "clear_s": 0}})
    pupil = Pupil().answers("---+", every_s=1).answers("---", from_s=40, every_s=1)

    _, decisions = run(pupil, until_s=60, profile=quick)
    _, usual = run(pupil, until_s=60, profile=DEFAULT)

    assert episode_changes(decisions, ACCURACY) == [(45.0, "EpisodeOpened", "medium")]
    assert episode_changes(usual, ACCURACY) == []


@pytest.mark.parametrize(("cooldown_s", "opened"), [(20, 2), (300, 1)])
def test_profile_can_shorten_the_cooldown(cooldown_s, opened):
    pupil = Pupil().answers("---").does(60, "answer", 1).answers("---", from_s=90, every_s=5)

    _, decisions = run(pupil, until_s=130, profile=from_dict({"episodes": {"cooldown_s": cooldown_s}}))

    assert [kind for _, kind, _ in episode_changes(decisions, ACCURACY)].count("EpisodeOpened") == opened


def test_family_with_zero_weight_opens_only_low_episodes():
    mild = from_dict({"episodes": {"weights": {"accuracy": 0.0}}})

    _, decisions = run(Pupil().answers("-" * 8), until_s=500, profile=mild)

    assert {severity for _, _, severity in episode_changes(decisions, ACCURACY)} == {Severity.LOW.value}
