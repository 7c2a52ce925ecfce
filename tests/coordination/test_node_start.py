"""A node's member list, and what it says when it cannot start."""

import dataclasses
import socket
import subprocess
import sys
from typing import Any

import pytest

from coordination import checks
from coordination.log.contract import Peer
from coordination.node.membership import NotAMember, require_member, static_members
from coordination.node.runner import settings_of
from gaia_site import env
from tests.cluster import ROOT
from tests.coordination.scripted_node import SECRET
from tests.log.net import free_ports


def environment(**values: Any) -> env.Environment:
    return dataclasses.replace(
        env.load(ROOT),
        **{
            "cluster_enabled": True,
            "cluster_node_id": "a",
            "cluster_bind_addr": "0.0.0.0:7400",
            "cluster_advertise_addr": "10.0.0.1:7400",
            "cluster_discovery_nodes": ("a=10.0.0.1:7400", "b=10.0.0.2:7400"),
        }
        | values,
    )


def test_founder_whose_list_gives_no_id_for_another_member_is_told_to_add_it():
    found = environment(cluster_discovery_nodes=("10.0.0.1:7400", "10.0.0.2:7400"))

    with pytest.raises(NotAMember, match=r"no id for 10\.0\.0\.2:7400\. "):
        require_member(static_members(found.cluster_discovery_nodes, found), found)


def test_raft_settings_reach_the_member():
    found = environment(
        cluster_secret=SECRET,
        raft_heartbeat_timeout_ms=700,
        raft_election_timeout_ms=1_500,
        raft_snapshot_interval_ms=9_000,
        raft_snapshot_retain=5,
    )

    member = settings_of(found).member

    assert (member.heartbeat_timeout_s, member.election_timeout_s) == (0.7, 1.5)
    assert (member.snapshot_interval_s, member.snapshot_retain) == (9.0, 5)
    assert (member.bind, member.advertise) == ("0.0.0.0:7400", "10.0.0.1:7400")


def test_static_members_are_parsed_into_ids_and_addresses():
    found = environment()

    members = static_members(found.cluster_discovery_nodes, found)

    assert members == (Peer("a", "10.0.0.1:7400"), Peer("b", "10.0.0.2:7400"))
    require_member(members, found)


@pytest.mark.parametrize(
    "values",
    [
        {"cluster_node_id": "c"},
        {"cluster_advertise_addr": "10.0.0.9:7400"},
        {"cluster_discovery_nodes": ()},
        {"cluster_discovery_nodes": ("a=10.0.0.1:7400", "a=10.0.0.2:7400")},
        {"cluster_discovery_nodes": ("a=10.0.0.1:7400", "b=10.0.0.1:7400")},
    ],
    ids=str,
)
def test_node_missing_from_or_ambiguous_in_its_member_list_is_rejected(values):
    found = environment(**values)

    with pytest.raises(NotAMember):
        require_member(static_members(found.cluster_discovery_nodes, found), found)


@pytest.mark.parametrize(
    ("may_found", "told"), [(True, ["coordination.W001", "coordination.E001"]), (False, [])]
)
def test_membership_checks_apply_only_to_a_bootstrapping_node(settings, may_found, told):
    settings.GAIA = environment(cluster_node_id="c", cluster_bootstrap=may_found)

    assert [one.id for one in (*checks.check_membership(None), *checks.check_node(None))] == told


def refusal_of_a_node(**environment: str) -> str:
    """Run `manage.py raft_node`, assert that it exits with 1 and return its stderr."""
    result = subprocess.run(
        [sys.executable, str(ROOT / "manage.py"), "raft_node"],
        env={"CLUSTER_SECRET": SECRET.replace(" ", "-"), "SECRET_KEY": "x" * 40, **environment},
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 1
    return result.stderr


def test_node_missing_from_its_member_list_does_not_start():
    (port,) = free_ports(1)

    refusal = refusal_of_a_node(
        CLUSTER_ENABLED="true",
        CLUSTER_NODE_ID="stranger",
        CLUSTER_DISCOVERY_NODES=f"a=127.0.0.1:{port}",
        GAIA_DATA_DIR="/nonexistent",
    )

    assert "'stranger'" in refusal


def test_data_directory_without_an_identity_is_refused_in_one_line(tmp_path):
    (tmp_path / "journal-0000000001").touch()

    refusal = refusal_of_a_node(CLUSTER_DATA_DIR=str(tmp_path))

    assert refusal == (
        "CommandError: identity.json is missing beside journal-0000000001: restore it, or empty the directory\n"
    )


@pytest.mark.parametrize("variable", ["CLUSTER_DATA_DIR", "GAIA_DATA_DIR"])
def test_uncreatable_data_directory_is_reported_in_one_line(tmp_path, variable):
    (tmp_path / "file").touch()

    (line,) = refusal_of_a_node(**{variable: str(tmp_path / "file")}).splitlines()

    assert f"cannot create or write to {tmp_path / 'file'}" in line
    assert variable in line


@pytest.mark.parametrize("variable", ["CLUSTER_HTTP_ADDR", "CLUSTER_BIND_ADDR"])
def test_occupied_port_is_reported_in_a_sentence(tmp_path, variable):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refusal = refusal_of_a_node(
            CLUSTER_ENABLED="true",
            CLUSTER_BOOTSTRAP="false",
            CLUSTER_DISCOVERY_NODES="other=127.0.0.1:1",
            CLUSTER_DATA_DIR=str(tmp_path),
            **{"CLUSTER_HTTP_ADDR": http, "CLUSTER_BIND_ADDR": raft, variable: address},
        )

    assert "Traceback" not in refusal
    assert refusal.splitlines()[-1].startswith(f"CommandError: cannot listen on {address} ({variable}): ")
