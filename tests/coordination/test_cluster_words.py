"""What an operator is told of the members."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.contrib.messages import get_messages
from django.urls import reverse

from coordination import services
from coordination.admin.cluster import sentence_of
from coordination.errors import OutcomeUnknown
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


def test_a_removal_without_an_answer_is_not_said_to_have_changed_nothing(admin_client, monkeypatch):
    monkeypatch.setattr(services, "remove_member", Mock(side_effect=OutcomeUnknown("no answer in time")))

    answer = admin_client.post(
        reverse("admin:coordination_cluster_remove"), {"node_id": "n2", "confirmed": "1"}
    )

    (said,) = get_messages(answer.wsgi_request)
    assert "may have been changed" in said.message
