"""Members that time out together elect one of them at the first attempt."""

import pytest

from coordination.log import wire
from tests.log.directed import begin, elect, expire_election_timers, step
from tests.log.test_step import LAST, Following
from tests.log.world import World


@pytest.mark.parametrize("size", [3, 5])
def test_crossing_pre_votes_elect_a_leader_in_one_term(size) -> None:
    with World(1, size, quiet=True) as world:
        begin(world)
        elect(world, "n1")
        term = world.members["n1"].live.raftCurrentTerm
        world.kill("n1")

        expire_election_timers(world, *world.alive())
        step(world, *world.alive())
        world.until(lambda: world.leader() is not None)

        assert world.members[world.leader()].live.raftCurrentTerm == term + 1


def test_member_gives_way_to_a_longer_log_once_each_time_it_loses_its_leader(monkeypatch) -> None:
    following = Following(monkeypatch)

    def cross_pre_votes() -> list[wire.Message]:
        following.pass_time(1.0)
        following.hear("n2", 1, wire.PreVote(2, LAST + 1, 1))
        return following.hear("n3", 1, wire.PreVoteGranted(2))

    assert cross_pre_votes() == []
    following.fill(LAST)  # the leader is back
    assert cross_pre_votes() == []
    assert cross_pre_votes() == [wire.RequestVote(2, LAST, 1, transfer=False)]
