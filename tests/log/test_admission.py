"""Admission of a member with an empty directory: whether it founds or joins, and when it may vote again."""

from functools import partial

import pysyncobj.syncobj as core
import pytest

from coordination.log import identity, wire
from tests.log.test_quorum import entry
from tests.log.test_refusals import FOUNDERS, ReplicaHarness, greeting
from tests.log.test_step import LAST, Elected, Following, Leading

CLUSTER = "ab" * 16


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [(identity.MEMBER, identity.MEMBER), (identity.JOINING, identity.JOINING)],
    ids=["peers just founded the cluster", "peers were wiped too"],
)
def test_empty_directory_adopts_the_cluster_id_of_peers_without_history(theirs: str, ours: str) -> None:
    harness = ReplicaHarness(are_silent=True)

    for peer in ("n2", "n3"):
        harness.hear(peer, 0, greeting(CLUSTER, peer, theirs, history=False))

    assert (harness.replica.identity.standing, harness.replica.identity.cluster_id) == (ours, CLUSTER)


def test_greeting_reports_history_once_the_member_has_voted(monkeypatch) -> None:
    """Otherwise a wiped peer would take itself for a founder and vote a second time in that term."""
    monkeypatch.setattr(core, "monotonicTime", lambda: 1000.0)
    harness = ReplicaHarness()
    harness.hear("n2", 1, wire.RequestVote(1, 1, 0, transfer=False))

    harness.replica.link_up("n3")
    harness.replica.step()

    assert [messages.history for _, messages in harness.wire.sent if type(messages) is wire.Greeting] == [
        True
    ]


def is_admitted(leader: Elected, instance: str = "wiped", **other: int) -> bool:
    """Have n3 respond twice from a wiped directory, and return whether the leader admits it.

    The leader decides on the progress reported in the previous response, which is why there are two.
    """
    leader.answered("n3", counted=False, instance=instance, **other)
    return wire.Admission in map(type, leader.answered("n3", counted=False, instance=instance, **other))


def confirm(leader: Elected, **other: int) -> None:
    """Start a new round and have the other voter, n2, acknowledge it."""
    leader.pass_time(2 * leader.settings.append_period_s)
    leader.answered("n2", **other)


def test_admission_needs_other_voters_to_ack_a_round_sent_after_the_joiner_arrived(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    confirm(leading)

    assert not is_admitted(leading)

    confirm(leading)
    assert is_admitted(leading)


def test_admission_starts_over_when_the_joiner_is_wiped_again(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    is_admitted(leading)
    confirm(leading)

    assert not is_admitted(leading, "wiped again", next_index=2)

    confirm(leading)
    assert not is_admitted(leading, "wiped again", next_index=2)
    assert is_admitted(leading, "wiped again")


def test_joiner_only_needs_the_entries_committed_when_the_leader_was_confirmed(monkeypatch) -> None:
    """Otherwise the joiner would never be admitted while commands keep coming."""
    leading = Leading(monkeypatch)
    committed = leading.replica.raftCommitIndex
    is_admitted(leading, next_index=2)
    confirm(leading)

    assert not is_admitted(leading, next_index=committed)

    leading.ask(partial(leading.replica.propose, b"more"))
    leading.answered("n2")
    assert is_admitted(leading, next_index=committed + 1)


def test_new_leader_admits_nobody_before_committing_an_entry_of_its_term(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.elected_again()
    is_admitted(leading)

    confirm(leading, next_index=leading.replica.journal.last_index)

    assert not is_admitted(leading)


def test_joiner_ignores_an_admission_beyond_the_end_of_its_log(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.replica._become(identity.JOINING, following.replica.identity.cluster_id)
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [entry(FOUNDERS.at(LAST + 1))]))
    instance = following.replica.identity.instance

    following.hear("n2", 1, wire.Admission(1, instance, LAST + 2))
    assert not following.replica.identity.votes

    following.hear("n2", 1, wire.Admission(1, instance, LAST + 1))
    assert following.replica.identity.votes


def test_leader_steps_down_when_its_directory_turns_out_to_be_an_older_copy(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    cluster_id = leading.replica.identity.cluster_id

    leading.hear("n2", 3, greeting(cluster_id, "n2", identity.MEMBER, history=True, acknowledged=9))

    assert not leading.replica._isLeader()
