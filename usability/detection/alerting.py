"""The class-wide half of the fold: which episodes interrupt the teacher, and when a class card replaces them."""

import msgspec

from usability.detection import class_stuck
from usability.detection.budget import Budget, Controls, Interval, Verdict, decide
from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.decisions import (
    AppHealth,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
    Recovered,
)
from usability.detection.desk import Desk
from usability.detection.detector import NEVER
from usability.detection.engine import Output, raised_signals
from usability.detection.episodes import Episode, EpisodeChange
from usability.detection.kinds import (
    ALERT_RANK,
    ALERT_SEVERITY,
    STRUGGLE_FAMILIES,
    AlertSeverity,
    SignalFamily,
)
from usability.detection.ordering import REORDER_MS
from usability.detection.policy import Profile
from usability.detection.signals import Signal
from usability.detection.state import Draft, is_in_class
from usability.detection.student import StudentState

ACTIVE_MS = 300_000  # a student counts as active for this long after the last activity
# An unchanged class card is reported again at this interval, because it may reappear after the teacher
# helped.
CARD_REPEATED_MS = 60_000
RECOVERY_MS = 900_000  # a positive card is shown only within this time after an episode

_DECISIONS: dict[str, type[EpisodeOpened | EpisodeUpdated | EpisodeEscalated]] = {
    "opened": EpisodeOpened,
    "updated": EpisodeUpdated,
    "escalated": EpisodeEscalated,
}


class Alerting:
    """Turns the outputs of students' folds into decisions during one step, and appends them to the draft's.

    It maintains the draft's budget and class cards, and its record of what has interrupted.
    """

    def __init__(self, draft: Draft, roster: frozenset[str], profile: Profile, controls: Controls) -> None:
        self.draft = draft
        self.state = state = draft.state
        state.told, state.cards = dict(state.told), dict(state.cards)
        state.cards_closed_ms = dict(state.cards_closed_ms)
        self.roster = roster
        self.profile = profile
        self.controls = controls
        self.decisions = draft.decisions

    @property
    def budget(self) -> Budget:
        """The class's alert budget."""
        assert self.state.budget is not None  # the class's first step has filled it
        return self.state.budget

    def emit(self, desk: Desk, outputs: list[Output]) -> None:
        """Decide on the outputs of this desk's student, and then review the class cards."""
        for output in outputs:
            if isinstance(output, EpisodeChange):
                self._emit_change(output)
            elif output.family == SignalFamily.RECOVERY:
                self._emit_recovery(desk.student, output)
            else:
                self.decisions.append(AppHealth(desk.student.student_id, desk.student.app_name, output))
        if self.state.cards:
            self.review_cards()

    def _emit_recovery(self, student: StudentState, signal: Signal) -> None:
        last_episode_ms = student.record.last_episode_ms
        if last_episode_ms and signal.at_ms - last_episode_ms <= RECOVERY_MS:
            self.decisions.append(
                Recovered(student.student_id, student.app_name, signal.at_ms, signal.reason, signal.evidence)
            )

    def _emit_change(self, change: EpisodeChange) -> None:
        episode = change.episode
        if change.change == "closed":
            self.state.told.pop(episode.id, None)
            self.decisions.append(EpisodeClosed(episode))
            return
        topics = class_stuck.topics_of(change.signals, episode.app_name)
        if episode.family in STRUGGLE_FAMILIES and topics:
            self._open_card(topics)
        alert = ALERT_SEVERITY[episode.severity]
        verdict = self._verdict(episode, alert, topics)
        if verdict.interrupts:
            self.state.told[episode.id] = alert
        kind = _DECISIONS[change.change]
        self.decisions.append(kind(episode, alert, verdict.interrupts, verdict.held_back))

    def _verdict(self, episode: Episode, alert: AlertSeverity, topics: list[Topic]) -> Verdict:
        interrupted_with = self.state.told.get(episode.id)
        if interrupted_with is not None and ALERT_RANK[alert] <= ALERT_RANK[interrupted_with]:
            return Verdict(False, "already_told")
        # Nobody sees these alerts, so they spend no budget. Help requests are exempt: they cost no budget,
        # and may come from a student who is not on the roster yet.
        if episode.family != SignalFamily.HELP:
            if response := self._response_to(episode.id):
                return Verdict(False, "dismissed" if response.until_ms == NEVER else "already_told")
            if not is_in_class(episode.student_id, self.roster):
                return Verdict(False, "not_in_class")
        self.state.budget, verdict = decide(
            self.budget,
            now_ms=self.state.clock_ms,
            severity=alert,
            family=episode.family,
            student_id=episode.student_id,
            is_in_class_card=any(topic in self.state.cards for topic in topics),
            policy=self.profile.budget,
            quiet_hours=self.profile.quiet_hours,
            controls=self.controls,
        )
        return verdict

    def _response_to(self, alert_id: str) -> Interval | None:
        """Return the interval of the teacher's response to this episode or card, if one is in effect now."""
        response = self.controls.answered.get(alert_id)
        return response if response and response.since_ms <= self.state.clock_ms < response.until_ms else None

    def _open_card(self, topics: list[Topic]) -> None:
        """Open a class card on the first of `topics` on which enough students are stuck."""
        if any(topic in self.state.cards for topic in topics):
            return
        for topic in topics:
            students = self._stuck_on(topic)
            if len(students) < self.profile.class_stuck.minimum:
                continue
            active = self._active_pupils()
            needed = class_stuck.students_needed(len(active), self.profile.class_stuck)
            closed_ms = self.state.cards_closed_ms.get(topic, 0)
            is_cooling = (
                closed_ms and self.state.clock_ms < closed_ms + self.profile.episodes.cooldown_s * 1000
            )
            if is_cooling or len(set(students) - self._on_item_cards(topic)) < needed:
                continue
            card = class_stuck.card(
                self.state.classroom_id,
                topic,
                opened_ms=self.state.clock_ms,
                students=students,
                active_pupils=len(active.union(students)),
            )
            self.state.cards[topic] = card
            verdict = self._verdict_on_card(card)
            self.decisions.append(ClassStuckOpened(card, verdict.interrupts, verdict.held_back))
            return

    def _on_item_cards(self, topic: Topic) -> set[str]:
        """Return the students on the card of an item of this skill, who do not count towards opening its card.

        Otherwise one student on another item would repeat that card under the name of its skill.
        """
        return {
            student_id
            for other in self.state.cards
            if (topic.kind, other.kind) == ("skill", "item") and other.app_name == topic.app_name
            for student_id in self._stuck_on(other)
            if topic in self._skills_of(other, student_id)
        }

    def _skills_of(self, item: Topic, student_id: str) -> list[Topic]:
        """Return the skills that a student's raised signals name together with `item`."""
        signals = raised_signals(self.draft.peek_desk((student_id, item.app_name)).student)
        skills = {signal.skill for signal in signals if signal.item == item.name and signal.skill}
        return [Topic("skill", skill, item.app_name) for skill in sorted(skills)]

    def _verdict_on_card(self, card: ClassCard) -> Verdict:
        """Decide whether `card` interrupts now.

        This is retried until it does, because the first students' own alerts have often used up the budget,
        and the card holds back the alerts of the others.
        """
        if card.id in self.state.told or self._response_to(card.id):
            return Verdict(False, "already_told")
        self.state.budget, verdict = decide(
            self.budget,
            now_ms=self.state.clock_ms,
            severity=AlertSeverity.WARNING,
            family=None,
            student_id="",
            is_in_class_card=False,
            policy=self.profile.budget,
            quiet_hours=self.profile.quiet_hours,
            controls=self.controls,
        )
        if verdict.interrupts:
            self.state.told[card.id] = AlertSeverity.WARNING
        return verdict

    def review_cards(self) -> None:
        """Close the cards that have too few students left, and update the others."""
        active = self._active_pupils()
        for topic, card in list(self.state.cards.items()):
            students = self._stuck_on(topic)
            if 2 * len(students) < class_stuck.students_needed(len(active), self.profile.class_stuck):
                del self.state.cards[topic]
                self.state.told.pop(card.id, None)
                self.state.cards_closed_ms[topic] = self.state.clock_ms
                self.decisions.append(ClassStuckClosed(card, self.state.clock_ms))
                if topic.kind == "item":
                    self._hand_over(topic, {*card.students, *students})
            else:
                self._update_card(class_stuck.with_students(card, students, len(active.union(students))))
        self._forget_closed_cards()

    def _hand_over(self, item: Topic, students: set[str]) -> None:
        """Open a card on the skill of an item whose card has closed, now that its last `students` count again."""
        for student_id in sorted(students):
            if (student_id, item.app_name) in self.state.desks:
                self._open_card(self._skills_of(item, student_id))

    def _update_card(self, card: ClassCard) -> None:
        verdict, now_ms = self._verdict_on_card(card), self.state.clock_ms
        is_due = now_ms >= (card.changed_ms or card.opened_ms) + CARD_REPEATED_MS
        if card != self.state.cards[card.topic] or verdict.interrupts or is_due:
            card = self.state.cards[card.topic] = msgspec.structs.replace(card, changed_ms=now_ms)
            self.decisions.append(ClassStuckUpdated(card, verdict.interrupts, verdict.held_back))

    def _forget_closed_cards(self) -> None:
        oldest_ms = self.state.clock_ms - self.profile.episodes.cooldown_s * 1000
        self.state.cards_closed_ms = {
            topic: closed_ms
            for topic, closed_ms in self.state.cards_closed_ms.items()
            if closed_ms > oldest_ms
        }

    def _stuck_on(self, topic: Topic) -> tuple[str, ...]:
        seen = {
            key[0]: self.draft.peek_desk(key).student.topics_seen_ms
            for key in self.state.desks
            if key[1] == topic.app_name and is_in_class(key[0], self.roster)
        }
        return class_stuck.stuck_on(topic, seen, self.state.clock_ms - REORDER_MS, self.profile.class_stuck)

    def _active_pupils(self) -> set[str]:
        from_ms = self.state.clock_ms - ACTIVE_MS
        peek, read = self.draft.peek_desk, self.draft.read_desk
        active = {
            key[0]
            for key in self.state.desks
            # What waits in an inbox can only make the last activity later.
            if peek(key).student.last_activity_ms >= from_ms or read(key).student.last_activity_ms >= from_ms
        }
        return active & self.roster if self.roster else active
