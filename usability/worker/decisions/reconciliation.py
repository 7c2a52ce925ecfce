"""Reconciling the stored alerts with a classroom's state.

After a takeover, the past may be replayed under a changed policy and yield different episodes. The differences
become `Lost`, `Held` and `HeldCard` decisions.
"""

import uuid
from typing import TYPE_CHECKING

from usability.detection.classroom import ClassroomState, open_episodes
from usability.detection.kinds import ALERT_SEVERITY, SignalFamily
from usability.models import FrustrationEvent, TeacherDashboardAlert
from usability.policies import from_ms
from usability.worker.decisions.kinds import (
    NAMED_VERSION,
    AlertDecision,
    Held,
    HeldCard,
    Lost,
    WritableDecision,
    alert_id_of_decision,
)

if TYPE_CHECKING:
    from collections.abc import Mapping


def reconcile(states: Mapping[uuid.UUID, ClassroomState]) -> dict[uuid.UUID, list[WritableDecision]]:
    """Return the decisions that reconcile each classroom's stored alerts with its state, which has just caught up.

    The two differ if the past was replayed under a different policy. Help requests are left alone, and so are
    alerts created after the state's clock, by a worker whose clock was ahead.
    """
    alerts = TeacherDashboardAlert.objects.exclude(
        alert_type__in=(SignalFamily.HELP, "recovered")
    ).values_list("classroom_id", "pk", "event_id", "event__revision", "created_at")
    open_events = FrustrationEvent.objects.open().filter(classroom__in=states)
    rows = alerts.open().filter(classroom__in=states).union(alerts.filter(event__in=open_events))
    unstored = {classroom_id: _open_in_state(state) for classroom_id, state in states.items()}
    lost: dict[uuid.UUID, list[Lost]] = {classroom_id: [] for classroom_id in states}
    for classroom_id, alert_id, event_id, revision, created_at in rows:
        decision = unstored[classroom_id].pop(alert_id, None)
        if isinstance(decision, Held) and (revision or 0) > decision.episode.revision:
            # Otherwise its next revisions would be taken as already written.
            unstored[classroom_id][alert_id] = decision
        is_before_clock = created_at <= from_ms(states[classroom_id].clock_ms)
        if decision is None and is_before_clock and alert_id.version == NAMED_VERSION:
            lost[classroom_id].append(Lost(alert_id, event_id))
    # Missing episodes go first, because a new event only inherits a dismissal from an event that is still
    # open.
    return {classroom_id: [*unstored[classroom_id].values(), *lost[classroom_id]] for classroom_id in states}


def _open_in_state(state: ClassroomState) -> dict[uuid.UUID, AlertDecision]:
    """Return the state's open episodes and class-wide cards by alert id, as decisions that do not interrupt.

    The time to interrupt the teacher about them has passed.
    """
    decisions: list[AlertDecision] = [
        Held(
            episode, ALERT_SEVERITY[episode.severity], interrupts=False, held_back="", clock_ms=state.clock_ms
        )
        for episode in open_episodes(state)
        if episode.family not in (SignalFamily.HELP, SignalFamily.REFERENCE)
    ]
    decisions += [
        HeldCard(card, interrupts=False, held_back="", clock_ms=state.clock_ms)
        for card in state.cards.values()
    ]
    return {alert_id_of_decision(decision): decision for decision in decisions}
