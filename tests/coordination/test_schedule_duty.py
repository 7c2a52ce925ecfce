"""When the scheduler plans, and when it sleeps."""

from types import SimpleNamespace

import pytest

from coordination.machine.commands import SessionRegister, SessionUpdate, TaskEnqueue, TaskSpec
from coordination.node.duties.schedule import ScheduleDuty
from tests.coordination.duties import Log, begun, register, status


def test_scheduler_pushes_a_task_and_then_idles():
    log = Log()
    duty = ScheduleDuty(log.replica, status, log.submit)
    log.replica.listen(duty)
    begun(log)
    log.submit([SessionRegister(session_id="i", session_name="s", accepts_push=True)])
    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])

    assert duty.step()
    while duty.step():
        pass
    before = len(log.commands)
    assert not duty.step()

    assert log.replica.read(lambda state: state.tasks["t"].claim.session_name) == "s"
    assert len(log.commands) == before


@pytest.mark.parametrize(("plan_s", "pause_s"), [(0.001, 0.009), (0.01, 0.03), (1.5, 1.5), (60, 2)])
def test_scheduler_pauses_longer_after_a_slower_plan(plan_s, pause_s, monkeypatch):
    def slow_plan(*_):
        clock.now_s += plan_s
        return {}

    def slow_reading():
        clock.now_s += 3  # waiting for the state is not part of the plan
        return reading()

    pauses = []
    clock = SimpleNamespace(now_s=100.0, monotonic=lambda: clock.now_s, sleep=pauses.append)
    monkeypatch.setattr("coordination.node.duties.schedule.time", clock)
    monkeypatch.setattr("coordination.node.duties.schedule.plan_assignments", slow_plan)
    log = Log()
    duty = ScheduleDuty(log.replica, status, log.submit)
    begun(log)
    reading = log.replica.reading
    monkeypatch.setattr(log.replica, "reading", slow_reading)

    duty.step()
    duty.on_restored()
    duty.step()

    assert pauses == [0.0, pytest.approx(pause_s)]


@pytest.mark.parametrize(
    "taker",
    [
        SessionRegister(session_id="j", session_name="other", accepts_push=True),
        SessionUpdate(session_name="s", accepts_push=True),
    ],
)
def test_scheduler_sleeps_until_a_session_accepts_push(taker, monkeypatch):
    monkeypatch.setattr("coordination.node.duties.schedule.SCHEDULE_RECHECK_S", 3_600)
    log = Log()
    duty = ScheduleDuty(log.replica, status, log.submit)
    log.replica.listen(duty)
    begun(log)
    log.submit([register("s")])
    assert not duty.step()

    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x"))])
    assert not duty._wakeup.is_set()

    log.submit([taker])
    assert duty.step()
