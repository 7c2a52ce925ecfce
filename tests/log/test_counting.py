"""Quorum rules: whose votes and acknowledgements count in elections, commits and membership changes."""

from functools import partial

import pytest

from coordination.log import identity, members, wire
from coordination.log.contract import FOLLOWER, LEADER, Committed, NotApplied
from tests.log.test_refusals import FOUNDERS
from tests.log.test_turn import LAST, Elected, Following, Leading

TIME_OUT_S = 1.0


def entry(held: members.Members) -> tuple[bytes, int, int]:
    return members.KIND + members.encode(held), held.index, 1


# ---- votes


def test_a_member_stands_only_once_a_majority_would_vote_in_that_term(monkeypatch) -> None:
    following = Following(monkeypatch, size=5)
    assert following.pass_time(TIME_OUT_S) == [wire.PreVote(2, LAST, 1)]

    for peer, term in [("n2", 2), ("n2", 2), ("n3", 1)]:
        following.hear(peer, 1, wire.PreVoteGranted(term))
    assert following.replica.raftCurrentTerm == 1

    following.hear("n3", 1, wire.PreVoteGranted(2))
    assert following.replica.raftCurrentTerm == 2


def test_a_vote_of_an_earlier_term_is_not_granted_again_in_a_later_one(monkeypatch) -> None:
    """The candidate must show its log anew, and the new vote must be on the disk."""
    following = Following(monkeypatch)
    following.hear("n3", 2, wire.RequestVote(2, LAST, 1, transfer=True))

    assert following.hear("n3", 3, wire.RequestVote(3, LAST - 1, 1, transfer=True)) == []


def test_a_leader_votes_for_nobody_else(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.replica._heard -= TIME_OUT_S  # it has heard no other for as long as it leads

    leading.hear("n3", 3, wire.RequestVote(3, 90, 90, transfer=False))

    assert leading.replica.role == LEADER


def test_the_vote_of_a_learner_elects_nobody(monkeypatch) -> None:
    following = Following(monkeypatch)
    with_learner = FOUNDERS.with_learner(LAST + 1, "n4", "n4")
    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [entry(with_learner)]))
    following.greeted("n4")
    following.hear("n2", 1, wire.TimeoutNow(1))

    following.hear("n4", 2, wire.VoteGranted(2))

    assert following.replica.leader_id == ""


def test_a_member_that_is_a_learner_again_does_not_stand(monkeypatch) -> None:
    following = Following(monkeypatch)
    demoted = FOUNDERS.without(LAST + 1, "n1").with_learner(LAST + 1, "n1", "n1")
    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [entry(demoted)]))

    following.hear("n2", 1, wire.TimeoutNow(1))

    assert (following.pass_time(TIME_OUT_S), following.replica.raftCurrentTerm) == ([], 1)


def test_a_leader_that_is_told_of_its_removal_steps_down(monkeypatch) -> None:
    leading = Leading(monkeypatch)

    leading.hear("n2", 3, wire.Dismissal(9, removed=True, term=3))

    assert (leading.replica._isLeader(), leading.replica.leader_id) == (False, "")


def test_a_dismissal_from_before_its_membership_changes_nothing(monkeypatch) -> None:
    leading = Leading(monkeypatch)

    leading.hear("n2", 1, wire.Dismissal(9, removed=True, term=1))

    assert leading.replica.role == LEADER


# ---- answers


def test_what_a_directory_that_has_forgotten_holds_commits_nothing(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    outcomes = leading.ask(partial(leading.replica.propose, b"ours"))

    leading.answered("n3", counted=False, instance="wiped")

    assert outcomes == []


@pytest.mark.parametrize("shown_by", ["answer", "greeting"])
def test_what_a_directory_held_before_it_was_wiped_commits_nothing(monkeypatch, shown_by) -> None:
    leading = Leading(monkeypatch, size=5)
    outcomes = leading.ask(partial(leading.replica.propose, b"ours"))
    leading.answered("n2")
    if shown_by == "answer":
        leading.answered("n2", next_index=2, success=False, counted=False, instance="wiped")
    else:
        leading.greeted("n2", identity.JOINING)

    leading.answered("n3")

    assert outcomes == []


def test_what_was_verified_under_one_leader_is_not_so_under_the_next(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [(b"\0open", LAST + 1, 1)]))

    (refusal,) = following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST + 1, 2, 1, []))

    assert (refusal.success, refusal.next_index) == (False, LAST + 1)


def test_a_candidate_that_hears_the_leader_of_its_term_follows(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.hear("n2", 1, wire.TimeoutNow(1))

    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, []))

    assert following.replica.role == FOLLOWER


# ---- changes of the members


def test_a_membership_counts_from_its_entry_on_and_no_longer_when_that_is_cut(monkeypatch) -> None:
    following = Following(monkeypatch)
    without_n3 = FOUNDERS.without(LAST + 1, "n3")

    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [entry(without_n3)]))
    assert set(following.replica._voters) == {"n2"}

    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, [(b"\0other", LAST + 1, 2)]))
    assert set(following.replica._voters) == {"n2", "n3"}


def test_a_new_leader_changes_nothing_before_an_entry_of_its_own_is_committed(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.elected_again()

    (refusal,) = leading.ask(partial(leading.replica.remove_member, "n3"))

    assert "not yet committed an entry of its own" in refusal.reason


def test_a_learner_is_promoted_only_when_the_change_before_is_committed(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    held = leading.replica.members
    leading.replica._append_members(held.with_learner(held.index + 1, "n4", "n4"))
    leading.greeted("n4", identity.JOINING)

    leading.answered("n4", counted=False, instance="n4")
    assert leading.replica.members.learners == ("n4",)

    leading.answered("n2")
    assert "n4" in leading.replica.members.voters


def test_who_is_being_removed_hears_its_leader_but_is_not_sent_the_entry(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.wire.sent.clear()

    leading.ask(partial(leading.replica.remove_member, "n3"))

    assert [len(message.entries) for message in leading.told() if type(message) is wire.AppendEntries] == [0]


@pytest.mark.parametrize("is_connected", [True, False], ids=["silent", "gone"])
def test_nobody_is_removed_without_whom_too_few_would_be_heard(monkeypatch, is_connected) -> None:
    leading = Leading(monkeypatch)
    if is_connected:
        leading.now += TIME_OUT_S
    else:
        leading.replica.link_down("n3")
    leading.answered("n2")

    (refusal,) = leading.ask(partial(leading.replica.remove_member, "n2"))

    assert "too few of the voting members" in refusal.reason


# ---- handing over


def test_the_heir_is_asked_once_it_has_everything_and_no_command_is_taken_meanwhile(monkeypatch) -> None:
    elected = Elected(monkeypatch)
    last = elected.replica.journal.last_index
    outcomes = elected.ask(partial(elected.replica.transfer, "n3"))
    elected.ask(partial(elected.replica.propose, b"waits"))

    elected.answered("n2")
    assert wire.TimeoutNow(2) not in elected.told()
    assert wire.TimeoutNow(2) in elected.answered("n3")
    assert elected.replica.journal.last_index == last

    elected.hear("n3", 3, wire.AppendEntries(3, last, last, 2, 1, []))
    assert outcomes == [Committed("n3")]


def test_a_leader_goes_on_when_its_heir_does_not_take_over(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    handed = leading.ask(partial(leading.replica.transfer, "n3"))
    proposed = leading.ask(partial(leading.replica.propose, b"waits"))

    leading.now += 2 * TIME_OUT_S
    for _ in range(3):
        leading.answered("n2")

    assert handed == [NotApplied("the member did not take over in time")]
    assert [type(outcome) for outcome in proposed] == [Committed]
