"""Quorum rules: whose votes and acknowledgements count in elections, commits and membership changes."""

from functools import partial

import pytest

from coordination.log import identity, members, wire
from coordination.log.contract import BUSY, FOLLOWER, LEADER, Committed, NotApplied
from tests.log.test_refusals import FOUNDERS, greeting
from tests.log.test_step import LAST, Elected, Following, Leading

TIME_OUT_S = 1.0


def entry(held: members.Members) -> tuple[bytes, int, int]:
    return members.KIND + members.encode(held), held.index, 1


# ---- votes


def test_member_campaigns_only_after_a_majority_of_pre_votes_for_that_term(monkeypatch) -> None:
    following = Following(monkeypatch, size=5)
    assert following.pass_time(TIME_OUT_S) == [wire.PreVote(2, LAST, 1)]

    for peer, term in [("n2", 2), ("n2", 2), ("n3", 1)]:
        following.hear(peer, 1, wire.PreVoteGranted(term))
    assert following.replica.raftCurrentTerm == 1

    following.hear("n3", 1, wire.PreVoteGranted(2))
    assert following.replica.raftCurrentTerm == 2


def test_late_pre_vote_starts_no_election_once_the_leader_is_heard_again(monkeypatch) -> None:
    following = Following(monkeypatch)
    assert following.pass_time(TIME_OUT_S) == [wire.PreVote(2, LAST, 1)]
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, []))

    following.hear("n3", 1, wire.PreVoteGranted(2))

    assert (following.replica.raftCurrentTerm, following.replica.leader_id) == (1, "n2")


def test_vote_is_not_regranted_to_the_same_candidate_in_a_later_term(monkeypatch) -> None:
    """The candidate's log must be checked again, and the new vote must be persisted."""
    following = Following(monkeypatch)
    following.hear("n3", 2, wire.RequestVote(2, LAST, 1, transfer=True))

    assert following.hear("n3", 3, wire.RequestVote(3, LAST - 1, 1, transfer=True)) == []


def test_leader_ignores_vote_requests_from_a_higher_term(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.replica._heard -= TIME_OUT_S  # a leader has not heard from another leader since its election

    leading.hear("n3", 3, wire.RequestVote(3, 90, 90, transfer=False))

    assert leading.replica.role == LEADER


def test_learners_vote_does_not_count_in_an_election(monkeypatch) -> None:
    following = Following(monkeypatch)
    with_learner = FOUNDERS.with_learner(LAST + 1, "n4", "n4")
    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [entry(with_learner)]))
    following.greeted("n4")
    following.hear("n2", 1, wire.TimeoutNow(1))

    following.hear("n4", 2, wire.VoteGranted(2))

    assert following.replica.leader_id == ""


def test_member_readded_as_a_learner_does_not_campaign(monkeypatch) -> None:
    following = Following(monkeypatch)
    demoted = FOUNDERS.without(LAST + 1, "n1").with_learner(LAST + 1, "n1", "n1")
    following.hear("n2", 1, wire.AppendEntries(1, LAST + 1, LAST, 1, 2, [entry(demoted)]))

    following.hear("n2", 1, wire.TimeoutNow(1))

    assert (following.pass_time(TIME_OUT_S), following.replica.raftCurrentTerm) == ([], 1)


def test_joining_member_forgets_a_silent_leader(monkeypatch) -> None:
    """Otherwise a node that is cut off would report itself ready, and its reads fresh, for ever."""
    following = Following(monkeypatch)
    following.replica._become(identity.JOINING, following.replica.identity.cluster_id)
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, []))
    following.pass_time(following.settings.append_period_s)
    assert following.replica.leader_id == "n2"

    assert following.pass_time(TIME_OUT_S) == []

    assert (following.replica.leader_id, following.replica.raftCurrentTerm) == ("", 1)
    assert following.replica.next_wakeup() > following.now


def test_leader_steps_down_when_told_of_its_removal(monkeypatch) -> None:
    leading = Leading(monkeypatch)

    leading.hear("n2", 3, wire.Dismissal(9, removed=True, term=3))

    assert (leading.replica._isLeader(), leading.replica.leader_id) == (False, "")


def test_dismissal_older_than_the_current_membership_is_ignored(monkeypatch) -> None:
    leading = Leading(monkeypatch)

    leading.hear("n2", 1, wire.Dismissal(9, removed=True, term=1))

    assert leading.replica.role == LEADER


# ---- acknowledgements


def test_ack_from_a_wiped_member_does_not_count_towards_commit(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    outcomes = leading.ask(partial(leading.replica.propose, b"ours"))

    leading.answered("n3", counted=False, instance="wiped")

    assert outcomes == []


@pytest.mark.parametrize("shown_by", ["answer", "greeting"])
def test_ack_from_before_a_member_was_wiped_stops_counting_towards_commit(monkeypatch, shown_by) -> None:
    leading = Leading(monkeypatch, size=5)
    outcomes = leading.ask(partial(leading.replica.propose, b"ours"))
    leading.answered("n2")
    if shown_by == "answer":
        leading.answered("n2", next_index=2, success=False, counted=False, instance="wiped")
    else:
        leading.greeted("n2", identity.JOINING)

    leading.answered("n3")

    assert outcomes == []


def test_follower_resets_its_verified_index_when_the_leader_changes(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [(b"\0open", LAST + 1, 1)]))

    (refusal,) = following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST + 1, 2, 1, []))

    assert (refusal.success, refusal.next_index) == (False, LAST + 1)


def test_candidate_becomes_follower_on_hearing_the_leader_of_its_term(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.hear("n2", 1, wire.TimeoutNow(1))

    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, []))

    assert following.replica.role == FOLLOWER


# ---- membership changes


def test_membership_takes_effect_when_appended_and_reverts_when_truncated(monkeypatch) -> None:
    following = Following(monkeypatch)
    without_n3 = FOUNDERS.without(LAST + 1, "n3")

    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [entry(without_n3)]))
    assert set(following.replica._voters) == {"n2"}

    following.hear("n3", 2, wire.AppendEntries(2, LAST, LAST, 1, 1, [(b"\0other", LAST + 1, 2)]))
    assert set(following.replica._voters) == {"n2", "n3"}


def test_new_leader_refuses_membership_changes_until_it_commits_in_its_term(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.elected_again()

    (refusal,) = leading.ask(partial(leading.replica.remove_member, "n3"))

    assert "not yet committed an entry of its own" in refusal.reason


def test_learner_is_promoted_only_after_the_previous_change_commits(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    held = leading.replica.members
    leading.replica._append_members(held.with_learner(held.index + 1, "n4", "n4"))
    leading.greeted("n4", identity.JOINING)

    leading.answered("n4", counted=False, instance="n4")
    assert leading.replica.members.learners == ("n4",)

    leading.answered("n2")
    assert "n4" in leading.replica.members.voters


def test_learner_wiped_before_its_promotion_must_catch_up_again(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    held = leading.replica.members
    leading.replica._append_members(held.with_learner(held.index + 1, "n4", "n4"))
    leading.greeted("n4", identity.JOINING)
    leading.answered("n4", counted=False, instance="n4")
    leading.replica.link_down("n4")
    leading.replica.link_up("n4")
    cluster_id = leading.replica.identity.cluster_id
    leading.hear(
        "n4",
        0,
        greeting(cluster_id, "wiped", identity.JOINING, history=False),
    )

    leading.answered("n2")

    assert leading.replica.members.learners == ("n4",)
    leading.answered("n4", counted=False, instance="wiped")
    assert leading.replica.members.find("n4").instance == "wiped"


def test_member_being_removed_gets_heartbeats_but_not_the_removal_entry(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n2")
    leading.wire.sent.clear()

    leading.ask(partial(leading.replica.remove_member, "n3"))

    assert [len(message.entries) for message in leading.sent_to() if type(message) is wire.AppendEntries] == [
        0
    ]


@pytest.mark.parametrize("is_connected", [True, False], ids=["silent", "gone"])
@pytest.mark.parametrize("removed", ["n2", "n1"], ids=["follower", "leader"])
def test_removal_is_refused_if_the_remaining_voters_have_no_reachable_majority(
    monkeypatch, is_connected, removed
) -> None:
    leading = Leading(monkeypatch)
    if is_connected:
        leading.now += TIME_OUT_S
    else:
        leading.replica.link_down("n3")
    leading.answered("n2")

    (refusal,) = leading.ask(partial(leading.replica.remove_member, removed))

    assert "too few of the voting members" in refusal.reason


def test_new_leader_removes_a_voter_only_once_a_majority_of_the_rest_has_responded(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3")

    (refusal,) = leading.ask(partial(leading.replica.remove_member, "n2"))
    assert refusal.code == BUSY

    leading.answered("n3")
    leading.ask(partial(leading.replica.remove_member, "n2"))
    assert leading.replica.members.voters == {"n1", "n3"}


def test_removal_does_not_rely_on_a_voter_that_was_wiped_since_its_last_response(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3")
    leading.answered("n3")
    leading.replica.link_down("n3")
    leading.greeted("n3", identity.JOINING)

    (refusal,) = leading.ask(partial(leading.replica.remove_member, "n2"))

    assert refusal.code == BUSY


# ---- leadership transfer


def test_transfer_waits_for_the_target_to_catch_up_and_holds_back_proposals(monkeypatch) -> None:
    elected = Elected(monkeypatch)
    elected.greeted("n3")
    last = elected.replica.journal.last_index
    outcomes = elected.ask(partial(elected.replica.transfer, "n3"))
    elected.ask(partial(elected.replica.propose, b"waits"))

    elected.answered("n2")
    assert wire.TimeoutNow(2) not in elected.sent_to()
    assert wire.TimeoutNow(2) in elected.answered("n3")
    assert elected.replica.journal.last_index == last

    elected.hear("n3", 3, wire.AppendEntries(3, last, last, 2, 1, []))
    assert outcomes == [Committed("n3")]


def test_transfer_to_a_joining_voter_is_refused_instead_of_holding_back_proposals(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3", identity.JOINING)

    outcomes = leading.ask(partial(leading.replica.transfer, "n3"))

    assert outcomes == [NotApplied("n3 is not a connected voting member")]


def test_leader_resumes_proposals_when_a_transfer_times_out(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.greeted("n3")
    handed = leading.ask(partial(leading.replica.transfer, "n3"))
    proposed = leading.ask(partial(leading.replica.propose, b"waits"))

    leading.now += 2 * TIME_OUT_S
    for _ in range(3):
        leading.answered("n2")

    assert handed == [NotApplied("the member did not take over in time")]
    assert [type(outcome) for outcome in proposed] == [Committed]
