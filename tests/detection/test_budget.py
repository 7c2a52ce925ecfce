"""The interruption budget: which alerts interrupt a teacher, and why the others only appear in the list."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.detection.lesson import START_MS, Pupil, run
from usability.detection.budget import Controls, Interval, decide, full, is_quiet
from usability.detection.classroom import EpisodeEscalated, EpisodeOpened
from usability.detection.detector import NEVER
from usability.detection.kinds import AlertSeverity, SignalFamily
from usability.detection.policy import BudgetPolicy, QuietHours, from_dict

POLICY = BudgetPolicy()
MONDAY_NOON = int(datetime(2025, 9, 1, 12, 0, tzinfo=UTC).timestamp() * 1000)


def ask(budget, now_ms=MONDAY_NOON, severity=AlertSeverity.WARNING, family=SignalFamily.ACCURACY, **kwargs):
    options = {
        "student_id": "pupil-1",
        "is_in_class_card": False,
        "policy": POLICY,
        "quiet_hours": (),
        "controls": Controls(),
    }
    return decide(budget, now_ms=now_ms, severity=severity, family=family, **(options | kwargs))


def verdicts(at_s: list[float], **kwargs) -> list[str]:
    budget, found = full(POLICY), []
    for each in at_s:
        budget, verdict = ask(budget, MONDAY_NOON + round(each * 1000), **kwargs)
        found.append("interrupts" if verdict.interrupts else verdict.held_back)
    return found


def test_three_alerts_interrupt_at_once_and_the_fourth_is_held_back():
    assert verdicts([0, 1, 2, 3]) == ["interrupts"] * 3 + ["budget"]


def test_budget_refills_by_one_interruption_every_ten_minutes():
    assert verdicts([0, 0, 0, 599, 600, 601, 1200]) == [
        *["interrupts"] * 3,
        "budget",
        "interrupts",
        "budget",
        "interrupts",
    ]


def test_unused_budget_is_capped_at_the_burst():
    assert verdicts([0, 100_000, 100_000, 100_000, 100_000]) == ["interrupts"] * 4 + ["budget"]


@given(st.lists(st.integers(0, 7200), max_size=60))
def test_interruptions_never_exceed_the_burst_plus_one_per_ten_minutes(seconds):
    told = verdicts(sorted(seconds))
    at = [each for each, verdict in zip(sorted(seconds), told, strict=True) if verdict == "interrupts"]

    for index, begin in enumerate(at):
        for last in range(index, len(at)):
            assert last - index + 1 <= 3 + (at[last] - begin) / 600


def test_info_alert_never_interrupts():
    assert ask(full(POLICY), severity=AlertSeverity.INFO)[0] == full(POLICY)
    assert verdicts([0] * 9, severity=AlertSeverity.INFO) == ["info"] * 9


@pytest.mark.parametrize(
    ("severity", "family"),
    [(AlertSeverity.WARNING, SignalFamily.HELP), (AlertSeverity.CRITICAL, SignalFamily.PROGRESS)],
)
def test_help_requests_and_critical_alerts_bypass_the_budget_and_spend_none(severity, family):
    budget = full(POLICY)
    for _ in range(20):
        budget, verdict = ask(budget, severity=severity, family=family)
        assert verdict.interrupts
    assert budget == full(POLICY)


def test_reference_signals_never_interrupt():
    assert verdicts([0], severity=AlertSeverity.CRITICAL, family=SignalFamily.REFERENCE) == ["comparison"]


def test_snooze_holds_back_only_that_students_non_urgent_alerts():
    controls = Controls(snoozed_until_ms={"pupil-1": MONDAY_NOON + 1000})

    assert verdicts([0], controls=controls) == ["snoozed"]
    assert verdicts([1], controls=controls) == ["interrupts"]
    assert verdicts([0], controls=controls, student_id="pupil-2") == ["interrupts"]
    assert verdicts([0], controls=controls, family=SignalFamily.HELP) == ["interrupts"]
    assert verdicts([0], controls=controls, severity=AlertSeverity.CRITICAL) == ["interrupts"]


def test_a_paused_class_lets_only_help_requests_through():
    controls = Controls(paused_until_ms=MONDAY_NOON + 1000)

    assert verdicts([0], controls=controls) == ["paused"]
    assert verdicts([0], controls=controls, severity=AlertSeverity.CRITICAL) == ["paused"]
    assert verdicts([0], controls=controls, family=SignalFamily.HELP) == ["interrupts"]
    assert verdicts([1], controls=controls) == ["interrupts"]


def test_nothing_interrupts_in_quiet_hours():
    quiet = (QuietHours(start="11:00", end="13:00"),)

    assert verdicts([0], quiet_hours=quiet, family=SignalFamily.HELP) == ["quiet_hours"]
    assert verdicts([3600], quiet_hours=quiet) == ["interrupts"]


def test_alert_covered_by_a_class_card_is_held_back():
    assert verdicts([0], is_in_class_card=True) == ["class_card"]


@pytest.mark.parametrize(
    ("hour", "minute", "day", "expected"),
    [
        (20, 59, 1, False),
        (21, 0, 1, True),
        (23, 59, 1, True),
        (6, 59, 2, True),  # Monday's quiet hours end on Tuesday
        (7, 0, 2, False),
        (21, 0, 2, False),  # Tuesday has no quiet hours of its own
        (6, 0, 1, False),  # Sunday has no quiet hours either
    ],
)
def test_quiet_hours_across_midnight_belong_to_the_day_they_begin_on(hour, minute, day, expected):
    at_ms = int(datetime(2025, 9, day, hour, minute, tzinfo=UTC).timestamp() * 1000)

    assert is_quiet(at_ms, (QuietHours(start="21:00", end="07:00", days=(0,)),), 0) is expected


@pytest.mark.parametrize(("day", "expected"), [(5, False), (6, True), (7, True), (8, False)])
def test_quiet_hours_from_midnight_to_midnight_cover_the_whole_day(day, expected):
    at_ms = int(datetime(2025, 9, day, 10, tzinfo=UTC).timestamp() * 1000)

    assert is_quiet(at_ms, (QuietHours(start="00:00", end="00:00", days=(5, 6)),), 0) is expected


@pytest.mark.parametrize(("minutes", "expected"), [(14, False), (15, True), (44, True), (45, False)])
def test_quiet_hours_include_their_start_minute_and_exclude_their_end(minutes, expected):
    assert is_quiet(MONDAY_NOON + minutes * 60_000, (QuietHours(start="12:15", end="12:45"),), 0) is expected


def test_quiet_hours_use_the_schools_utc_offset():
    hours = (QuietHours(start="14:00", end="15:00", days=(0,)),)

    assert not is_quiet(MONDAY_NOON, hours, 0)
    assert is_quiet(MONDAY_NOON, hours, 120)
    assert not is_quiet(MONDAY_NOON + 86_400_000, hours, 120), "Tuesday has none"


def test_unspent_budget_stays_full_after_its_interval_is_lengthened():
    assert ask(full(POLICY), policy=BudgetPolicy(interval_s=3600))[1].interrupts


@pytest.mark.parametrize(
    ("before", "warnings", "after", "left"),
    [
        (BudgetPolicy(burst=0), 1, POLICY, 3),
        (POLICY, 4, BudgetPolicy(burst=5), 2),
        (BudgetPolicy(interval_s=60), 1, POLICY, 2),
        (BudgetPolicy(burst=20), 5, POLICY, 0),
    ],
    ids=["turned on", "larger burst", "lower rate", "smaller burst"],
)
def test_changed_budget_lacks_only_the_interruptions_already_made(before, warnings, after, left):
    budget, interrupted = full(before), []

    for policy in [before] * warnings + [after] * 5:
        budget, verdict = ask(budget, policy=policy)
        interrupted.append(verdict.interrupts)

    assert sum(interrupted[warnings:]) == left
    assert ask(budget, MONDAY_NOON + 600_000, policy=after)[1].interrupts


def test_zero_burst_holds_back_warnings_but_not_critical_alerts():
    none = BudgetPolicy(burst=0)
    budget, verdict = ask(full(none), policy=none)

    assert verdict.held_back == "budget"
    assert ask(budget, policy=none, severity=AlertSeverity.CRITICAL)[1].interrupts


# In a lesson


def test_fourth_struggling_student_of_a_lesson_is_held_back_by_the_budget():
    pupils = [
        Pupil(f"pupil-{index}").answers("---", from_s=10 + index * 20, item=f"{index}") for index in range(4)
    ]

    _, decisions = run(*pupils, until_s=100)

    opened = [each for each in decisions if isinstance(each, EpisodeOpened)]
    assert [(each.interrupts, each.held_back) for each in opened] == [(True, "")] * 3 + [(False, "budget")]


def test_episode_interrupts_once_and_again_when_it_becomes_critical():
    _, decisions = run(Pupil().answers("-" * 6, item="8", every_s=20), until_s=600)

    loud = [
        (type(each), each.episode.severity.value) for each in decisions if getattr(each, "interrupts", False)
    ]
    assert loud == [(EpisodeOpened, "medium"), (EpisodeOpened, "high"), (EpisodeEscalated, "critical")]
    assert {each.held_back for each in decisions if not getattr(each, "interrupts", True)} == {"already_told"}


@pytest.mark.parametrize("thinks_s", [31, 64, 110])
def test_single_thinking_pause_while_writing_is_only_an_info_alert(thinks_s):
    writer = Pupil()
    for at_s in (*range(60), *range(60 + thinks_s, 200 + thinks_s)):
        writer.does(at_s, "keypress", 1)

    _, decisions = run(writer, until_s=200 + thinks_s)

    assert {each.alert for each in decisions if hasattr(each, "alert")} == {AlertSeverity.INFO}


def test_repeated_thinking_pauses_in_an_essay_are_only_info_alerts():
    writer = Pupil(app_name="essay")
    for part in range(12):
        for second in range(60):
            writer.does(part * 200 + second, "keypress", 2)

    _, decisions = run(writer, until_s=12 * 200)

    assert {each.alert for each in decisions if hasattr(each, "alert")} == {AlertSeverity.INFO}


def test_help_request_interrupts_on_receipt_despite_an_empty_budget():
    none = from_dict({"budget": {"burst": 0}})
    pupil = Pupil().answers("----").does(60, "help_request", delay_s=0.2)

    state, decisions = run(pupil, until_s=60.2, profile=none)

    assert [(each.episode.family, each.interrupts) for each in decisions] == [
        (SignalFamily.ACCURACY, False),
        (SignalFamily.ACCURACY, False),
        (SignalFamily.HELP, True),
    ]
    assert state.clock_ms == START_MS + 60_200


@pytest.mark.parametrize(("until_ms", "why"), [(NEVER, "dismissed"), (START_MS + 400_000, "already_told")])
def test_teacher_response_holds_back_only_later_interruptions_of_the_episode(until_ms, why):
    pupil = Pupil().answers("-" * 40)
    _, undisturbed = run(pupil, until_s=400)
    answered = Controls(answered={undisturbed[0].episode.id: Interval(START_MS + 60_000, until_ms)})

    _, decisions = run(pupil, until_s=400, controls=answered)

    assert [each.alert for each in undisturbed if each.interrupts] == ["warning", "critical"]
    assert [each.alert for each in decisions if each.interrupts] == ["warning"]
    assert {each.held_back for each in decisions if each.alert == "critical"} == {why}


def test_student_off_the_roster_interrupts_only_with_a_help_request():
    pupil = Pupil().answers("---").does(40, "help_request")

    _, decisions = run(pupil, until_s=45, roster=frozenset({"another"}))

    assert [(each.episode.family, each.held_back) for each in decisions] == [
        ("accuracy", "not_in_class"),
        ("help", ""),
    ]
