"""Delayed tasks after the leader was suspended, and woke up in the same term."""

import pytest

from coordination.errors import OutcomeUnknown
from coordination.machine.commands import PolicySet, TaskEnqueue, TaskSpec, TaskUpdate, Tick
from coordination.machine.policy import Policy
from coordination.machine.versions import as_of
from coordination.node.duties.delays import DelayDuty, shorten_waits, wait_ends_ms
from tests.coordination.duties import Log, begun, status

HOUR_MS = 3_600_000


class Leader(Log):
    """A leader whose duty has seen the tasks "tonight" and "tomorrow", which wait for 2 and 24 hours."""

    def __init__(self) -> None:
        super().__init__()
        self.uptime_ms, self.term = 0, 1
        begun(self)
        self.submit([PolicySet(policy=Policy(max_elapsed_ms=24 * HOUR_MS))])
        self.delay("tonight", hours=2)
        self.delay("tomorrow", hours=24)
        self.unapplied: list[Tick] = []
        self.meanwhile: list[TaskUpdate] = []
        self.duty = DelayDuty(
            self.replica,
            lambda: status(term=self.term),
            self.submit_for_duty,
            lambda: self.submit(self.unapplied),
            lambda: self.uptime_ms,
        )
        self.duty.step()

    def submit_for_duty(self, commands):
        """Apply the duty's commands, but first those that a client has sent `meanwhile`."""
        while self.meanwhile:
            self.submit([self.meanwhile.pop()])
        return self.submit(commands)

    def delay(self, task_id: str, *, hours: int) -> None:
        self.submit([TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="x"), delay_ms=hours * HOUR_MS)])

    def hours_left(self) -> dict[str, float]:
        with self.replica.reading() as state:
            return {
                task_id: max(0, task.run_after_ms - state.clock_ms) / HOUR_MS
                for task_id, task in state.tasks.items()
            }


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_suspension_is_taken_off_earlier_delays_once(leader):
    leader.uptime_ms += 8 * HOUR_MS
    leader.delay("enqueued after waking", hours=5)

    leader.duty.step()
    leader.duty.step()

    assert leader.hours_left() == {"tonight": 0, "tomorrow": 16, "enqueued after waking": 5}


def test_suspension_is_made_up_for_by_the_next_step_if_the_log_fails(leader):
    leader.uptime_ms += 8 * HOUR_MS
    leader.failure = OutcomeUnknown("no answer in time")
    with pytest.raises(OutcomeUnknown):
        leader.duty.step()
    leader.failure = None

    leader.duty.step()

    assert leader.hours_left() == {"tonight": 0, "tomorrow": 16}


@pytest.mark.parametrize("hours", [48, 0], ids=["postponed", "run now"])
def test_delay_that_is_changed_while_it_is_being_shortened_stays_as_it_was_set(leader, hours):
    leader.uptime_ms += HOUR_MS
    leader.meanwhile = [TaskUpdate(task_id="tomorrow", delay_ms=hours * HOUR_MS)]

    leader.duty.step()

    assert leader.hours_left() == {"tonight": 1, "tomorrow": hours}


def test_delay_that_was_changed_before_its_turn_stays_also_during_an_upgrade(leader, monkeypatch):
    monkeypatch.setattr("coordination.node.duties.delays.UPDATES_MAX", 1)
    leader.meanwhile = [TaskUpdate(task_id="tomorrow", delay_ms=48 * HOUR_MS)]
    ends_ms, clock_ms = leader.replica.read(lambda state: (wait_ends_ms(state), state.clock_ms))

    shorten_waits(
        leader.replica, lambda sent: leader.submit_for_duty(as_of(7, sent)), ends_ms, clock_ms + HOUR_MS
    )

    assert leader.hours_left() == {"tonight": 1, "tomorrow": 48}


def test_waits_are_shortened_in_several_proposals(leader, monkeypatch):
    monkeypatch.setattr("coordination.node.duties.delays.UPDATES_MAX", 1)
    leader.uptime_ms += HOUR_MS

    leader.duty.step()

    assert leader.hours_left() == {"tonight": 1, "tomorrow": 23}


def test_time_that_the_logical_clock_has_counted_is_not_taken_off_again(leader):
    """The node hears of the ticks only when it catches up, because another has led meanwhile."""
    leader.uptime_ms += HOUR_MS
    leader.unapplied = [Tick(elapsed_ms=HOUR_MS, term=2)]

    leader.duty.step()

    assert leader.hours_left() == {"tonight": 1, "tomorrow": 23}


@pytest.mark.parametrize(("seconds", "term"), [(4, 1), (3_600, 2)], ids=["a short stall", "a new term"])
def test_short_stall_and_time_between_terms_are_left_alone(leader, seconds, term):
    leader.uptime_ms += seconds * 1000
    leader.term = term

    leader.duty.step()

    assert leader.hours_left() == {"tonight": 2, "tomorrow": 24}
