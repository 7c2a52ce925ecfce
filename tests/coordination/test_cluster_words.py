"""What an operator is told of the members."""

from types import SimpleNamespace

import pytest

from coordination.admin.cluster import sentence_of
from coordination.services.cluster import ClusterMember

WELL, DOWN, NEVER_HEARD = ("follower", 0.1), ("follower", 60.0), ("follower", None)


@pytest.mark.parametrize(
    ("others", "left"),
    [
        ([WELL, WELL], "1 of 3"),
        ([WELL, WELL, ("learner", 0.1)], "1 of 3"),
        ([WELL, DOWN], "0 of 3"),
        ([WELL, NEVER_HEARD], "0 of 3"),
        ([WELL, ("joining", 0.1)], "0 of 3"),
        ([WELL, WELL, WELL, DOWN], "1 of 5"),
    ],
)
def test_a_member_that_is_away_has_used_up_a_failure(others, left):
    members = [ClusterMember("n", "", role, 4, 0, seen_s) for role, seen_s in [("leader", 0.0), *others]]
    status = SimpleNamespace(leader="n", healthy=True, trouble="", members=members)

    assert sentence_of(status).endswith(f"{left} may fail.")
