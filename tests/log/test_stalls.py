"""A member does not take its own slow disk or pause for the silence of its peers."""

import pytest
from prometheus_client import REGISTRY

from coordination.log import wire
from coordination.log.contract import LEADER, Committed
from coordination.log.stalls import STALLS_PER_TIMEOUT
from tests.log.test_step import LAST, Following, Leading, propose

SYNC_S = 0.4


def slow_down_disk(harness: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    sync = harness.replica.journal.sync

    def slow_sync() -> bool:
        has_written = sync()
        harness.now += SYNC_S * has_written
        return has_written

    monkeypatch.setattr(harness.replica.journal, "sync", slow_sync)


@pytest.fixture
def slow_leader(monkeypatch) -> Leading:
    leading = Leading(monkeypatch)
    slow_down_disk(leading, monkeypatch)
    return leading


def test_leader_commits_although_its_follower_syncs_as_slowly(slow_leader) -> None:
    outcomes = propose(slow_leader)
    slow_leader.pass_time(0.01)

    slow_leader.answered("n2")

    assert [type(outcome) for outcome in outcomes] == [Committed]


def test_slow_leader_that_is_cut_off_still_steps_down(slow_leader) -> None:
    for _ in range(2 * STALLS_PER_TIMEOUT + 1):
        propose(slow_leader)

    assert slow_leader.replica.role != LEADER


def test_pause_gives_a_leader_no_credit_for_later_silence(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.replica.next_wakeup()
    leading.now += 60
    leading.answered("n2")

    for _ in range(8):
        leading.replica.next_wakeup()
        leading.pass_time(leading.settings.append_period_s)

    assert leading.replica.role != LEADER


def test_follower_neither_asks_for_nor_grants_a_pre_vote_after_its_own_slow_sync(monkeypatch) -> None:
    following = Following(monkeypatch)
    slow_down_disk(following, monkeypatch)
    following.hear("n2", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, []))  # the new term has to be synced

    assert following.hear("n3", 2, wire.PreVote(3, LAST, 1)) == []
    assert [type(message) for message in following.pass_time(SYNC_S)] == [wire.PreVote]


def test_follower_asks_for_no_pre_vote_after_a_pause_that_ends_just_past_its_timeout(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.replica.next_wakeup()

    assert following.pass_time(following.replica._deadline - following.now + 0.001) == []


def test_follower_that_wakes_up_on_time_gives_up_on_a_silent_leader_at_its_timeout(monkeypatch) -> None:
    following = Following(monkeypatch)
    deadline, sent = following.replica._deadline, []

    while following.now <= deadline:
        sent += following.pass_time(following.replica.next_wakeup() - following.now + 0.001)

    assert sent == [wire.PreVote(2, LAST, 1)]


def test_pause_does_not_cancel_a_transfer_of_leadership(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.now = following.replica.next_wakeup() + following.settings.heartbeat_timeout_s

    assert following.hear("n2", 1, wire.TimeoutNow(1)) == [wire.RequestVote(2, LAST, 1, transfer=True)]


def test_slow_syncs_are_measured_and_counted_but_logged_once(slow_leader, caplog) -> None:
    before_s = REGISTRY.get_sample_value("gaia_raft_sync_seconds_sum")

    for _ in range(3):
        propose(slow_leader)

    assert REGISTRY.get_sample_value("gaia_raft_sync_seconds_sum") - before_s == pytest.approx(3 * SYNC_S)
    assert slow_leader.replica.counters["stalls"] == 3
    assert [record.sync_s for record in caplog.records if record.msg == "member_stalled"] == [SYNC_S]
