"""The timeouts and limits that the rules use. They are replicated (`PolicySet`), so members cannot disagree."""

import msgspec

VALUE_MAX = 10**12  # upper bound of every field
ZERO_ALLOWED = frozenset(
    {
        "affinity_bonus_ms",
        "event_ring",
        "free_handbacks",
        "lesson_bonus_ms",
        "remembered_finals",
        "remembered_idle",
        "remembered_outcomes",
        "tick_slack_ms",
    }
)


class Policy(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The policy. Durations are milliseconds on the logical clock. Append new fields with a default."""

    lease_ms: int = 30_000
    heartbeat_interval_ms: int = 10_000
    claim_ttl_ms: int = 600_000
    # The longest time between two ticks. A grant made between ticks could lose up to this much when the next
    # tick arrives, so it is added to every deadline.
    tick_slack_ms: int = 250
    failure_threshold: int = 3
    backoff_base_ms: int = 1_000
    backoff_max_ms: int = 300_000
    # One priority level is worth this much waiting time.
    priority_step_ms: int = 60_000
    # How often a task can be handed back by a deregistering session without using up a retry. The limit
    # ensures that a task which makes its workers quit still fails in the end.
    free_handbacks: int = 3
    affinity_half_life_ms: int = 3_600_000
    # How much waiting time a full affinity for a task's lesson is worth, and how much it is worth that the
    # session is already in that lesson.
    affinity_bonus_ms: int = 120_000
    lesson_bonus_ms: int = 60_000
    # The most that one tick can advance the clock. A leader that was stalled could not accept heartbeats
    # either, so the stall must not count against any lease.
    max_elapsed_ms: int = 2_000

    # Bounds.
    max_sessions: int = 20_000
    max_tasks: int = 200_000  # live tasks; further ones wait in PostgreSQL
    max_lessons: int = 100_000  # unused, but keeps its position in the replicated encoding
    max_locks: int = 100_000
    max_waiters_per_lock: int = 1_000
    max_concurrent_tasks: int = 1_000  # per session
    max_grants: int = 100  # per claim
    max_dependencies: int = 100  # per task
    max_dependents: int = 10_000  # per task
    max_affinities: int = 32  # per session
    max_directives: int = 100  # undelivered, per session
    max_expiries_per_tick: int = 1_000
    remembered_outcomes: int = 50_000
    remembered_finals: int = 100_000  # also the bound on ids of deleted tasks
    event_ring: int = 20_000
    max_lock_ttl_ms: int = 86_400_000
    max_lock_wait_ms: int = 600_000
    remembered_idle: int = 10_000  # outcomes of requests that changed nothing, such as empty claims

    def problems(self) -> list[str]:
        """Return a message for each invalid value; an empty list if the policy is valid."""
        values = {name: getattr(self, name) for name in self.__struct_fields__}
        found = [
            f"{name} must be {'at least 0' if name in ZERO_ALLOWED else 'positive'}, not {value}"
            for name, value in values.items()
            if value < (0 if name in ZERO_ALLOWED else 1)
        ]
        found.extend(
            f"{name} must be at most {VALUE_MAX}, not {value}"
            for name, value in values.items()
            if value > VALUE_MAX
        )
        if self.lease_ms <= self.heartbeat_interval_ms:
            found.append("lease_ms must be longer than heartbeat_interval_ms")
        return found
