"""Linearizable reads, which are answered only after a majority has confirmed the leader anew."""

from functools import partial

import pytest
from pysyncobj import FAIL_REASON

from coordination.log import wire
from coordination.log.contract import Committed, NotApplied
from tests.log.test_turn import LAST, Elected, Following, Leading


def answers(told: list[wire.Message]) -> list[wire.ReadAnswer]:
    return [message for message in told if isinstance(message, wire.ReadAnswer)]


@pytest.mark.parametrize(("size", "needed"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_a_read_waits_for_a_majority_to_answer_a_round_sent_after_it(monkeypatch, size, needed) -> None:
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


def test_a_follower_is_told_the_commit_index_after_such_a_round(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    before = leading.replica._round

    assert answers(leading.hear("n2", 2, wire.ReadRequest(7))) == []
    assert answers(leading.answered("n2", round=before)) == []
    assert answers(leading.answered("n2")) == [wire.ReadAnswer(7, leading.replica.raftCommitIndex)]


def test_a_new_leader_covers_what_the_one_before_may_have_committed(monkeypatch) -> None:
    """Its commit index can be behind that until an entry of its own is committed."""
    elected = Elected(monkeypatch)
    elected.hear("n2", 2, wire.ReadRequest(7))
    outcomes = elected.ask(elected.replica.read)

    told = elected.answered("n2", next_index=LAST + 1)

    assert (answers(told), outcomes) == ([wire.ReadAnswer(7, LAST + 1)], [])


def test_a_deposed_leader_refuses_the_reads_that_waited_and_those_that_come(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.hear("n2", 2, wire.ReadRequest(7))
    outcomes = leading.ask(leading.replica.read)

    told = leading.hear("n2", 3, wire.ReadRequest(8))

    assert answers(told) == [wire.ReadAnswer(7, 0), wire.ReadAnswer(8, 0)]
    assert outcomes == [NotApplied("the leader changed")]


def test_a_follower_answers_once_it_has_applied_what_its_leader_named(monkeypatch) -> None:
    following = Following(monkeypatch)
    first, second = (following.ask(following.replica.read) for _ in range(2))
    request, _ = (one for one in following.told("n2") if isinstance(one, wire.ReadRequest))

    following.hear("n2", 1, wire.ReadAnswer(request.request_id, LAST + 1))
    assert first == []

    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [(b"\0new", LAST + 1, 1)]))
    assert (first, second) == ([Committed(LAST + 1)], [])


def test_a_follower_refuses_what_its_leader_could_not_confirm(monkeypatch) -> None:
    following = Following(monkeypatch)
    outcomes = following.ask(following.replica.read)

    following.hear("n2", 1, wire.ReadAnswer(following.told("n2")[-1].request_id, 0))

    assert outcomes == [NotApplied("the member that was asked is no longer the leader")]


def test_a_late_answer_to_a_command_from_before_a_restart_is_not_taken_for_a_new_one(monkeypatch) -> None:
    """It would be told as not applied, and be applied."""
    following = Following(monkeypatch)
    following.ask(partial(following.replica.propose, b"before"))
    refusal = wire.ForwardAnswer(following.told("n2")[-1].request_id, FAIL_REASON.NOT_LEADER, 0, 0)
    following.restart()
    following.fill(LAST)
    outcomes = following.ask(partial(following.replica.propose, b"after"))

    following.hear("n2", 1, refusal)

    assert outcomes == []
