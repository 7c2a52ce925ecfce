"""Linearizable reads, which are answered only after a majority has confirmed the leader anew."""

from functools import partial

import pytest
from pysyncobj import FAIL_REASON

from coordination.log import wire
from coordination.log.contract import Committed, NotApplied
from coordination.log.waiting import PendingRequest
from tests.log.test_step import LAST, Elected, Following, Leading


def answers(messages: list[wire.Message]) -> list[wire.ReadAnswer]:
    return [message for message in messages if isinstance(message, wire.ReadAnswer)]


@pytest.mark.parametrize(("size", "needed"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_read_waits_for_a_majority_to_ack_a_round_sent_after_it(monkeypatch, size, needed) -> None:
    leading = Leading(monkeypatch, size)
    peers = [f"n{number}" for number in range(size, 1, -1)]
    before = leading.replica._round

    outcomes = leading.ask(leading.replica.read)

    for peer in peers:
        leading.answered(peer, round=before)
    for peer in peers[:needed]:
        assert outcomes == []
        leading.answered(peer)
    assert outcomes == [Committed(leading.replica.raftCommitIndex)]


def test_reads_that_arrive_together_share_one_round(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    before, outcomes = leading.replica._round, []

    for _ in range(10):
        leading.replica.read(PendingRequest(outcomes.append, leading.now + 1))
    leading.replica.step()
    leading.answered("n2")

    assert leading.replica._round == before + 1
    assert outcomes == 10 * [Committed(leading.replica.raftCommitIndex)]


def test_follower_gets_its_read_index_only_after_a_new_round_is_acked(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    before = leading.replica._round

    assert answers(leading.hear("n2", 2, wire.ReadRequest(7))) == []
    assert answers(leading.answered("n2", round=before)) == []
    assert answers(leading.answered("n2")) == [wire.ReadAnswer(7, leading.replica.raftCommitIndex)]


def test_new_leaders_read_index_covers_its_own_first_entry(monkeypatch) -> None:
    """Until an entry of its own term commits, its commit index may lag behind the previous leader's."""
    elected = Elected(monkeypatch)
    elected.hear("n2", 2, wire.ReadRequest(7))
    outcomes = elected.ask(elected.replica.read)

    messages = elected.answered("n2", next_index=LAST + 1)

    assert (answers(messages), outcomes) == ([wire.ReadAnswer(7, LAST + 1)], [])


def test_deposed_leader_refuses_pending_and_new_reads(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.hear("n2", 2, wire.ReadRequest(7))
    outcomes = leading.ask(leading.replica.read)

    messages = leading.hear("n2", 3, wire.ReadRequest(8))

    assert answers(messages) == [wire.ReadAnswer(7, 0), wire.ReadAnswer(8, 0)]
    assert outcomes == [NotApplied("the leader changed")]


def test_follower_read_completes_once_the_read_index_is_applied(monkeypatch) -> None:
    following = Following(monkeypatch)
    first, second = (following.ask(following.replica.read) for _ in range(2))
    request, _ = (one for one in following.sent_to("n2") if isinstance(one, wire.ReadRequest))

    following.hear("n2", 1, wire.ReadAnswer(request.request_id, LAST + 1))
    assert first == []

    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [(b"\0new", LAST + 1, 1)]))
    assert (first, second) == ([Committed(LAST + 1)], [])


def test_follower_read_fails_if_the_leader_cannot_confirm_it(monkeypatch) -> None:
    following = Following(monkeypatch)
    outcomes = following.ask(following.replica.read)

    following.hear("n2", 1, wire.ReadAnswer(following.sent_to("n2")[-1].request_id, 0))

    assert outcomes == [NotApplied("the member that was asked is no longer the leader")]


def test_forward_response_from_before_a_restart_does_not_settle_a_new_proposal(monkeypatch) -> None:
    """Otherwise the new command would be reported as not applied, and yet be applied."""
    following = Following(monkeypatch)
    following.ask(partial(following.replica.propose, b"before"))
    refusal = wire.ForwardAnswer(following.sent_to("n2")[-1].request_id, FAIL_REASON.NOT_LEADER, 0, 0)
    following.restart()
    following.fill(LAST)
    outcomes = following.ask(partial(following.replica.propose, b"after"))

    following.hear("n2", 1, refusal)

    assert outcomes == []
