"""The duties that advance logical time and correct the wall-clock stamp."""

from datetime import timedelta

import pytest
from django.utils import timezone

from coordination.errors import OutcomeUnknown
from coordination.machine import codec
from coordination.machine.commands import LockAcquire, PolicySet, Tick
from coordination.machine.policy import Policy
from coordination.node.duties.clocks import TICK_COUNTED_MS_MAX, StampDuty, TickDuty
from gaia_site.models import BelievedTime
from tests.coordination.duties import Log, begun, register, status


def test_only_the_leader_ticks_and_only_while_a_deadline_is_pending():
    log, now, role = Log(), [100.0], ["follower"]
    duty = TickDuty(log.replica, lambda: status(role=role[0]), log.submit, lambda: now[0])
    begun(log)
    log.commands.clear()

    duty.step()
    role[0] = "leader"
    duty.step()
    assert log.commands == []
    log.submit([register("s")])
    log.commands.clear()
    for _ in range(3):
        duty.step()
        now[0] += 0.25

    assert [command.elapsed_ms for command in log.commands] == [0, 250, 250]
    assert log.clock_ms == 500


def test_expiries_above_the_per_tick_limit_trigger_another_tick_at_once():
    log, now = Log(Policy(max_expiries_per_tick=1)), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    log.submit([Tick(elapsed_ms=0, term=1)])
    log.submit([LockAcquire(lock_key=key, owner_id="a", ttl_ms=1) for key in "abc"])
    duty.step()
    now[0] += TICK_COUNTED_MS_MAX / 1000

    assert [duty.step() for _ in range(3)] == [True, True, False]
    assert log.replica.read(lambda state: len(state.locks)) == 0


def test_time_of_a_possibly_lost_tick_is_not_counted_again():
    """An outage may lengthen a lease, but never shorten it."""
    log, now = Log(), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    log.failure = OutcomeUnknown("time-out")
    now[0] += 5.0
    duty.step()
    log.failure = None
    now[0] += 0.25
    duty.step()

    assert log.clock_ms == 250


def test_paused_leader_does_not_count_the_pause_against_leases():
    """A node that is paused for a minute receives no heartbeats, and their senders must keep their leases."""
    log, now = Log(Policy(lease_ms=30_000)), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    now[0] += 60.0
    duty.step()
    now[0] += 0.25
    duty.step()

    assert log.clock_ms == TICK_COUNTED_MS_MAX + 250
    assert log.replica.read(lambda state: next(iter(state.sessions.values())).status) == "idle"


def test_late_tick_does_not_shorten_a_lock_granted_just_before_it():
    """`verify` checks this promise: a lock granted for 3 s must not be given away after 1.3 s."""
    log, now = Log(), [100.0]
    duty = TickDuty(log.replica, status, log.submit, lambda: now[0])
    begun(log)
    log.submit([PolicySet(policy=Policy(tick_slack_ms=TICK_COUNTED_MS_MAX)), register("s")])
    duty.step()

    now[0] += 1.9
    (granted,) = log.submit([LockAcquire(lock_key="k", owner_id="a", ttl_ms=1_000)])
    duty.step()
    for _ in range(4):
        now[0] += 0.24
        duty.step()

    assert granted.value.ttl_ms == 1_000
    assert log.replica.read(lambda state: state.locks["k"].owner_id) == "a"


def test_first_tick_of_a_new_term_counts_no_elapsed_time():
    log, now, term = Log(), [100.0], [1]
    duty = TickDuty(log.replica, lambda: status(term=term[0]), log.submit, lambda: now[0])
    begun(log)
    log.submit([register("s")])
    duty.step()

    term[0], now[0] = 2, now[0] + 60
    duty.step()

    assert log.clock_ms == 0
    assert isinstance(log.commands[-1], Tick)
    assert log.commands[-1].elapsed_ms == 0


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("role", "stamp_ahead_s", "own_ahead_s", "believed_ahead_s", "is_corrected"),
    [
        pytest.param("leader", 8 * 3600, 0, 0, True, id="ahead of both clocks"),
        pytest.param("follower", 8 * 3600, 0, 0, False, id="at a follower"),
        pytest.param("leader", 50, 0, 0, False, id="by little"),
        pytest.param("leader", 8 * 3600, 8 * 3600, 0, False, id="the leader's clock is ahead still"),
        pytest.param("leader", 0, -8 * 3600, 0, False, id="the leader's clock is behind"),
        pytest.param("leader", 10**8, 0, 10**8, False, id="both clocks have just leapt back by years"),
    ],
)
def test_stamp_is_corrected_only_if_two_clocks_agree_that_it_is_ahead(
    role, stamp_ahead_s, own_ahead_s, believed_ahead_s, is_corrected
):
    now, log = timezone.now(), Log()
    BelievedTime.objects.update_or_create(defaults={"at": now + timedelta(seconds=believed_ahead_s)})
    now_ms = int(now.timestamp() * 1000)
    ahead_ms = now_ms + stamp_ahead_s * 1000
    log.replica.apply(codec.encode_batch(codec.Batch(stamp_ms=ahead_ms, commands=[])))

    StampDuty(log.replica, lambda: status(role=role), log.submit, lambda: now_ms / 1000 + own_ahead_s).step()

    stamp_ms = log.replica.read(lambda state: state.stamp_ms)
    assert stamp_ms == (pytest.approx(now_ms, abs=10_000) if is_corrected else ahead_ms)
