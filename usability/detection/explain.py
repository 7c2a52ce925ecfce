"""Explanations of why a student is or is not on the teacher's screen, from a state and its profile.

To explain a past moment, pass the state from `rebuild(..., now_ms=moment)` of the rows received until then.
"""

from collections.abc import Mapping
from typing import Literal, cast

import msgspec

from usability.detection import engine, episodes, lull
from usability.detection.budget import Controls, HeldBack, decide, full
from usability.detection.class_stuck import topics_of
from usability.detection.desk import Desk
from usability.detection.engine import Listener
from usability.detection.episodes import FamilyState
from usability.detection.kinds import ALERT_SEVERITY, SignalFamily
from usability.detection.ordering import REORDER_MS
from usability.detection.policy import DEFAULT, Profile
from usability.detection.practice import NO_NORMS, Norms
from usability.detection.signals import Evidence, Reason
from usability.detection.skill_detector import AnySkillDetector, Standing
from usability.detection.state import ClassroomState, current_desk

Status = Literal[
    "interrupted",  # an open episode that has interrupted
    "listed",  # an open episode that is only listed; `held_back` says why it does not interrupt now
    "held",  # a signal is raised, but its hold lasts until `until_ms`
    "cooldown",  # a signal is raised, but its family's cooldown lasts until `until_ms`
    "closing",  # no signal is raised; the episode closes at `until_ms` unless one returns
    "lull",  # most of the class had also stopped as of `since_ms`; silence is ignored until `until_ms`
    "elsewhere",  # in another class's lesson since `since_ms`, so the student's activity counts there
    "below",  # the rule is below its threshold; `evidence` has the numbers
    "off",  # the rule is on by default, but the profile turns it off
    "gone",  # the student counts as having left, after a long silence or the end of the lesson
    "unknown",  # there is no state for this student at that moment
]


class Explanation(msgspec.Struct, frozen=True):
    """The status of one signal family, or of one rule that raised nothing. Times are Unix ms, or 0 if unset."""

    status: Status
    app_name: str = ""
    family: str = ""
    detector: str = ""
    held_back: HeldBack = ""
    since_ms: int = 0
    until_ms: int = 0
    reason: Reason = Reason("", "")
    evidence: Evidence = Evidence()


def explain(
    state: ClassroomState,
    student_id: str,
    *,
    now_ms: int,
    profile: Profile = DEFAULT,
    app_profiles: Mapping[str, Profile] | None = None,
    controls: Controls | None = None,
) -> list[Explanation]:
    """Return at least one explanation for a student at `now_ms`, which must be the clock of `state`."""
    explanations: list[Explanation] = []
    for app_name in state.apps_of.get(student_id, ()):
        desk, app_profile = (
            current_desk(state, (student_id, app_name)),
            (app_profiles or {}).get(app_name, profile),
        )
        explanations += _explain_desk(state, desk, now_ms, profile, app_profile, controls or Controls())
    return explanations or [Explanation("unknown")]


def _explain_desk(
    state: ClassroomState,
    desk: Desk,
    now_ms: int,
    class_profile: Profile,
    app_profile: Profile,
    controls: Controls,
) -> list[Explanation]:
    student = desk.student
    explanations = [
        _explain_family(state, desk, family, family_state, now_ms, class_profile, app_profile, controls)
        for family, family_state in sorted(student.record.families.items())
        if family_state.active or family_state.episode is not None
    ]
    lessons = [
        lesson.since_ms
        for lesson in controls.elsewhere.get(student.student_id, ())
        if lesson.since_ms <= now_ms < lesson.until_ms and student.watermark_ms < lesson.known_ms
    ]
    if lessons:
        explanations.append(Explanation("elsewhere", student.app_name, since_ms=min(lessons)))
    elif student.has_left:
        explanations.append(Explanation("gone", student.app_name, since_ms=student.watermark_ms))
    until_ms = student.lull_ms + lull.AFTER_MS
    is_lull = now_ms < until_ms and not student.has_left
    if is_lull:
        explanations.append(
            Explanation("lull", student.app_name, since_ms=student.lull_ms, until_ms=until_ms)
        )
    raised = {signal.detector.partition(".")[0] for signal in engine.raised_signals(student)}
    norms = state.norms.get(student.app_name, NO_NORMS)
    for listener in engine.compile_plan(app_profile).enabled:
        if listener.detector.name in raised or (is_lull and listener.detector.family in engine.ABSENCE):
            continue
        evidence = _near(desk, listener, now_ms - REORDER_MS, norms)
        if evidence.numbers:
            explanations.append(
                Explanation(
                    "below",
                    student.app_name,
                    listener.detector.family,
                    listener.detector.name,
                    evidence=evidence,
                )
            )
    return explanations + _turned_off(student.app_name, app_profile)


def _turned_off(app_name: str, profile: Profile) -> list[Explanation]:
    """Return the rules that could raise an alert by default, but are turned off in `profile`."""
    turned_off = engine.compile_plan(profile).turned_off
    return [
        Explanation("off", app_name, listener.detector.family, listener.name)
        for listener in engine.compile_plan(DEFAULT).enabled
        if listener.name in turned_off and DEFAULT.episodes.weights.of(listener.detector.family)
    ]


def _explain_family(
    state: ClassroomState,
    desk: Desk,
    family: SignalFamily,
    family_state: FamilyState,
    now_ms: int,
    class_profile: Profile,
    app_profile: Profile,
    controls: Controls,
) -> Explanation:
    app_name = desk.student.app_name
    episode = family_state.episode
    due_ms = episodes.due_ms(family_state, app_profile.episodes, family) or 0
    if episode is None:
        signal = episodes.headline(family_state.active)
        is_cooling = due_ms > family_state.onset_ms + app_profile.episodes.hold_s * 1000
        return Explanation(
            "cooldown" if is_cooling else "held",
            app_name,
            family,
            signal.detector,
            since_ms=family_state.onset_ms,
            until_ms=due_ms,
            reason=signal.reason,
            evidence=signal.evidence,
        )
    fallback = episodes.Finding("", 0, 0, episode.reason, Evidence())
    lead = next((finding for finding in episode.findings if finding.reason == episode.reason), fallback)
    status: Status = "closing" if not family_state.active else "listed"
    held_back: HeldBack = ""
    if family_state.active and episode.id in state.told:
        status = "interrupted"
    elif family_state.active:
        _, verdict = decide(
            state.budget or full(class_profile.budget),
            now_ms=now_ms,
            severity=ALERT_SEVERITY[episode.severity],
            family=family,
            student_id=desk.student.student_id,
            is_in_class_card=any(topic in state.cards for topic in topics_of(family_state.active, app_name)),
            policy=class_profile.budget,
            quiet_hours=class_profile.quiet_hours,
            controls=controls,
        )
        held_back = verdict.held_back
    return Explanation(
        status,
        app_name,
        family,
        lead.detector,
        held_back,
        since_ms=episode.onset_ms,
        until_ms=due_ms if status == "closing" else 0,
        reason=episode.reason,
        evidence=lead.evidence,
    )


def _near(desk: Desk, listener: Listener, now_ms: int, norms: Norms) -> Evidence:
    detector, student = listener.detector, desk.student
    if not detector.follows_practice:
        return detector.near(student.state_of(listener.name), now_ms, listener.params)
    skill = next(reversed(student.record.practice.skills), None)
    if skill is None:
        return Evidence()
    standing = Standing(skill, student.record.practice, norms)
    return cast("AnySkillDetector", detector).near_practice(standing, listener.params)
