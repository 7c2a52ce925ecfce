"""Planning which tasks to push to which sessions.

Only the leader plans. Each assignment it proposes names a session, and the rule merely checks that the
session is eligible. Scoring a thousand sessions takes a hundred times as long as a command; if the rule did
that, every member would repeat it for every task, and again on each replay. Nomad's plans and Kubernetes'
bindings split the work in the same way.
"""

from collections.abc import Hashable

import msgspec

from .rules.counters import INITIAL_AFFINITY
from .scoring import Rank, affinity_for, push_sessions, rank, tasks_for, weighted_score, why_ineligible
from .state import Session, State, Task

MAX_SCORES = 10_000
"""The most scores computed for one plan. They take about 20 ms, during which the leader applies nothing."""


def plan_assignments(state: State, limit: int, planned_before: int = 0) -> dict[str, str]:
    """Return up to `limit` assignments, as task id → name of the best session.

    The tasks are those that the push sessions would claim if they asked in turn. A plan may stop early, so
    `planned_before` rotates the session it starts with; otherwise the last sessions by name could starve.
    """
    planned: dict[str, str] = {}
    sessions = push_sessions(state) if state.queue else []
    draft = _DraftPlan(state, sessions)
    first = planned_before % max(1, len(sessions))
    for task in _next_tasks(state, sessions[first:] + sessions[:first], limit):
        if name := draft.assign(task):
            planned[task.task_id] = name
        if draft.scores_computed >= MAX_SCORES:
            break
    return planned


def _next_tasks(state: State, sessions: list[Session], limit: int) -> list[Task]:
    """Return up to `limit` tasks that these sessions would claim, one each, in the order of the queue.

    In the order of the sessions, a task that anyone can do could fill the only session that suits a more
    urgent one.
    """
    places: list[tuple[int, int, str]] = []
    with state.queue.dry_run() as take:
        for session in sessions:
            if choice := next(tasks_for(state, session), None):
                task_id, bonus_ms = choice
                take(task_id)
                task = state.tasks[task_id]
                places.append((task.order_ms - bonus_ms, task.order_seq, task_id))
            if not state.queue or len(places) >= limit:
                break
    return [state.tasks[task_id] for _, _, task_id in sorted(places)]


class _DraftPlan:
    """The sessions as the plan so far would leave them. Tasks with equal requirements share their scores."""

    def __init__(self, state: State, sessions: list[Session]) -> None:
        self.scores_computed = 0
        self._state = state
        self._sessions = {session.session_name: session for session in sessions}
        # The affinities that the plan would create, as (session name, lesson id).
        self._first_affinities: set[tuple[str, str]] = set()
        # Per kind of task: the ranks of the eligible sessions, and the names of those that need rescoring.
        self._kinds: dict[Hashable, tuple[dict[str, Rank], set[str]]] = {}

    def assign(self, task: Task) -> str:
        """Return the best session's name and count the task against it; "" if no eligible session has room."""
        ranks = self._ranks_for(task)
        if not ranks:
            return ""
        _, load, name = min(ranks.values())
        session = self._sessions[name] = msgspec.structs.replace(
            self._sessions[name], current_task_count=load + 1
        )
        lesson_id = task.spec.lesson_id
        if lesson_id and lesson_id not in self._state.affinities.get(session.session_id, ()):
            self._first_affinities.add((name, lesson_id))
        for _, changed in self._kinds.values():
            changed.add(name)
        return name

    def _ranks_for(self, task: Task) -> dict[str, Rank]:
        state, spec = self._state, task.spec
        kind = spec.lesson_id, spec.target_session, spec.tier, spec.required_capabilities
        if kind not in self._kinds:
            self._kinds[kind] = {}, {spec.target_session} if spec.target_session else set(self._sessions)
        ranks, changed = self._kinds[kind]
        for name in changed:
            session = self._sessions[name]
            if why_ineligible(session, task, state.stamp_ms):
                ranks.pop(name, None)
                continue
            is_first = (name, spec.lesson_id) in self._first_affinities
            affinity = INITIAL_AFFINITY if is_first else affinity_for(state, session, spec.lesson_id)
            ranks[name] = rank(session, weighted_score(session, spec.lesson_id, affinity))
        self.scores_computed += len(changed) + len(ranks) // 20  # a comparison costs a twentieth of a score
        changed.clear()
        return ranks
