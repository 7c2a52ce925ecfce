"""A node's readiness and Prometheus metrics."""

from types import SimpleNamespace

import urllib3
from prometheus_client import REGISTRY

from coordination.log.contract import MemberStatus, MemberView
from coordination.machine.commands import SessionFailure
from coordination.machine.policy import Policy
from coordination.node.http import observe
from coordination.node.replica import Replica
from tests.coordination.duties import Log, register
from tests.polling import eventually


def test_node_exposes_metrics_and_readiness(live_node):

    live_node.client().submit([register("measured")])

    text = urllib3.request("GET", f"{live_node.urls[0]}/metrics").data.decode()

    for name in (
        "gaia_node_commands_total",
        "gaia_raft_term",
        "gaia_projection_lag",
        "gaia_machine_revision",
    ):
        assert name in text
    eventually(lambda: urllib3.request("GET", f"{live_node.urls[0]}/readyz").status == 200)


def test_projection_lag_gauge_counts_unprojected_revisions():
    log, seen = Log(), MemberStatus("n1", "leader", "n1", 1, 1, 1, members=())
    log.submit([register("a"), register("b"), register("c")])

    observe(SimpleNamespace(status=lambda: seen), log.replica, projected_revision=1)

    assert REGISTRY.get_sample_value("gaia_projection_lag_revisions") == 2


def test_failed_sessions_count_in_both_the_online_and_failed_gauges():
    log, seen = Log(), MemberStatus("n1", "leader", "n1", 1, 1, 1, members=())
    log.submit([register("a"), register("b"), register("c"), SessionFailure(session_name="b")])

    observe(SimpleNamespace(status=lambda: seen), log.replica, projected_revision=1)

    assert REGISTRY.get_sample_value("gaia_machine_sessions_online") == 3
    assert REGISTRY.get_sample_value("gaia_machine_sessions_failed") == 1


def test_lag_gauge_of_a_removed_member_is_dropped():
    def measured(*members: MemberView) -> float | None:
        seen = MemberStatus("n1", "leader", "n1", 1, 1, 1, members=members)
        observe(SimpleNamespace(status=lambda: seen), Replica(Policy()), 0)
        return REGISTRY.get_sample_value("gaia_raft_member_lag", {"member": "gone"})

    assert measured(MemberView("gone", "gone:7400", "follower", lag=500)) == 500
    assert measured() is None
