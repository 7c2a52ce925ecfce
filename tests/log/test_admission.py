"""Admission of a member with an empty directory: whether it founds or joins, and when it may vote again."""

from functools import partial

import pysyncobj.syncobj as core
import pytest

from coordination.log import identity, wire
from tests.log.test_counting import entry
from tests.log.test_refusals import FOUNDERS, ReplicaHarness, greeting
from tests.log.test_turn import LAST, Elected, Following, Leading

CLUSTER = "ab" * 16


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [(identity.MEMBER, identity.MEMBER), (identity.JOINING, identity.JOINING)],
    ids=["they have just founded it", "they have forgotten too"],
)
def test_among_peers_without_history_it_takes_their_cluster(theirs: str, ours: str) -> None:
    harness = ReplicaHarness(are_silent=True)

    for peer in ("n2", "n3"):
        harness.hear(peer, 0, greeting(CLUSTER, peer, theirs, history=False))

    assert (harness.replica.identity.standing, harness.replica.identity.cluster_id) == (ours, CLUSTER)


def test_a_vote_is_a_history(monkeypatch) -> None:
    """A wiped peer would else take itself for a founder, and vote a second time in that term."""
    monkeypatch.setattr(core, "monotonicTime", lambda: 1000.0)
    harness = ReplicaHarness()
    harness.hear("n2", 1, wire.RequestVote(1, 1, 0, transfer=False))

    harness.replica.link_up("n3")
    harness.replica.step()

    assert [told.history for _, told in harness.wire.sent if type(told) is wire.Greeting] == [True]


def is_admitted(leader: Elected, instance: str = "wiped", **other: int) -> bool:
    """Whether n3 is, when it answers from a directory that has forgotten. The leader goes by the answer before."""
    leader.answered("n3", counted=False, instance=instance, **other)
    return wire.Admission in map(type, leader.answered("n3", counted=False, instance=instance, **other))


def confirm(leader: Elected, **other: int) -> None:
    """The other voter answers a new round."""
    leader.pass_time(2 * leader.settings.append_period_s)
    leader.answered("n2", **other)


def test_the_others_must_answer_a_round_that_was_sent_after_it_came(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    confirm(leading)

    assert not is_admitted(leading)

    confirm(leading)
    assert is_admitted(leading)


def test_one_that_is_wiped_again_begins_again(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    is_admitted(leading)
    confirm(leading)

    assert not is_admitted(leading, "wiped again", next_index=2)

    confirm(leading)
    assert not is_admitted(leading, "wiped again", next_index=2)
    assert is_admitted(leading, "wiped again")


def test_it_must_hold_what_was_committed_when_the_leader_was_confirmed_and_no_more(monkeypatch) -> None:
    """Else it would never be admitted while commands keep coming."""
    leading = Leading(monkeypatch)
    committed = leading.replica.raftCommitIndex
    is_admitted(leading, next_index=2)
    confirm(leading)

    assert not is_admitted(leading, next_index=committed)

    leading.ask(partial(leading.replica.propose, b"more"))
    leading.answered("n2")
    assert is_admitted(leading, next_index=committed + 1)


def test_a_new_leader_admits_nobody_before_it_knows_what_is_committed(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    leading.elected_again()
    is_admitted(leading)

    confirm(leading, next_index=leading.replica.journal.last_index)

    assert not is_admitted(leading)


def test_it_takes_an_admission_only_for_what_it_holds(monkeypatch) -> None:
    following = Following(monkeypatch)
    following.replica._become(identity.JOINING, following.replica.identity.cluster_id)
    following.hear("n2", 1, wire.AppendEntries(1, LAST, LAST, 1, 2, [entry(FOUNDERS.at(LAST + 1))]))
    instance = following.replica.identity.instance

    following.hear("n2", 1, wire.Admission(1, instance, LAST + 2))
    assert not following.replica.identity.votes

    following.hear("n2", 1, wire.Admission(1, instance, LAST + 1))
    assert following.replica.identity.votes


def test_a_leader_that_is_found_to_be_an_older_copy_steps_down(monkeypatch) -> None:
    leading = Leading(monkeypatch)
    cluster_id = leading.replica.identity.cluster_id

    leading.hear("n2", 3, wire.Greeting(cluster_id, "n2", identity.MEMBER, True, "", FOUNDERS, 9))

    assert not leading.replica._isLeader()
