"""Discovery of cluster members through DNS, against a stub name server on loopback."""

import socket
import threading
from collections.abc import Iterator
from contextlib import closing

import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.resolver
import dns.rrset
import msgspec
import pytest

from coordination.log import identity, members
from coordination.log.contract import MemberSettings, Peer
from coordination.log.disk import DataDirectory
from coordination.log.raft import Member
from coordination.machine.machine import Machine
from coordination.machine.policy import Policy
from coordination.node import membership
from coordination.node.archive import packed, restore
from coordination.node.membership import NotAMember, members_of, resolve
from coordination.node.runner import settings_of
from gaia_site.env import load
from tests.log.net import free_ports
from tests.polling import eventually

RECORDS = {
    ("nodes.gaia.test.", "A"): ["10.0.0.2", "10.0.0.1"],
    ("nodes.gaia.test.", "AAAA"): ["fd00::1"],
    ("_raft._tcp.gaia.test.", "SRV"): [
        "0 0 7400 node-2.gaia.test.",
        "0 0 7401 node-1.gaia.test.",
        "0 0 7400 node-3.gaia.test.",
    ],
}


class NameServer:
    """A UDP name server for RECORDS. An unknown name gets NXDOMAIN."""

    def __init__(self) -> None:
        self.records = dict(RECORDS)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self._socket.settimeout(0.1)
        self.port = self._socket.getsockname()[1]
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while not self._is_over.is_set():
            try:
                data, asker = self._socket.recvfrom(4096)
            except TimeoutError:
                continue
            query = dns.message.from_wire(data)
            question = query.question[0]
            answer = dns.message.make_response(query)
            kind = dns.rdatatype.to_text(question.rdtype)
            found = self.records.get((str(question.name), kind), [])
            if found:
                answer.answer.append(dns.rrset.from_text(question.name, 1, "IN", kind, *found))
            elif all(name != str(question.name) for name, _ in self.records):
                answer.set_rcode(dns.rcode.NXDOMAIN)
            self._socket.sendto(answer.to_wire(), asker)

    def close(self) -> None:
        self._is_over.set()
        self._thread.join(5)
        self._socket.close()


@pytest.fixture
def name_server(monkeypatch) -> Iterator[NameServer]:
    server = NameServer()
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers, resolver.port, resolver.search = ["127.0.0.1"], server.port, []
    monkeypatch.setattr(dns.resolver, "default_resolver", resolver)
    yield server
    server.close()


def environment(tmp_path, monkeypatch, **values: str):
    settings = {
        "CLUSTER_ENABLED": "true",
        "CLUSTER_DISCOVERY_TYPE": "dns",
        "CLUSTER_SECRET": "s" * 40,
        **values,
    }
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    return load(tmp_path)


def test_srv_records_resolve_to_members_with_their_ports(name_server):
    assert resolve("_raft._tcp.gaia.test", 1) == [
        Peer("node-1", "node-1.gaia.test:7401"),
        Peer("node-2", "node-2.gaia.test:7400"),
        Peer("node-3", "node-3.gaia.test:7400"),
    ]


def test_without_srv_records_dual_stack_nodes_are_listed_once_by_their_ipv4_addresses(name_server):
    assert resolve("nodes.gaia.test", 7400) == [
        Peer("10.0.0.1", "10.0.0.1:7400"),
        Peer("10.0.0.2", "10.0.0.2:7400"),
    ]


def test_node_with_only_an_ipv6_address_can_found_a_cluster(name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "DNS_WAIT_S", 0)
    del name_server.records["nodes.gaia.test.", "A"]
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_NODE_ID="fd00--1",
        CLUSTER_ADVERTISE_ADDR="[fd00::1]:7400",
        CLUSTER_DISCOVERY_NODES="nodes.gaia.test:7400",
    )

    assert members_of(found) == (Peer("fd00--1", "[fd00::1]:7400"),)


@pytest.mark.parametrize("name", ["nodes", "_raft._tcp"])
def test_short_name_is_completed_from_the_resolvers_search_list(name_server, name):
    dns.resolver.default_resolver.search = [dns.name.from_text("gaia.test")]

    assert resolve(name, 7400) == resolve(f"{name}.gaia.test.", 7400) != []


def test_name_without_records_resolves_to_no_members(name_server):
    assert resolve("nobody.gaia.test", 7400) == []


def test_bootstrapping_node_waits_for_its_own_dns_record(name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "DNS_PAUSE_S", 0.05)
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_NODE_ID="node-9",
        CLUSTER_ADVERTISE_ADDR="node-9.gaia.test:7400",
        CLUSTER_DISCOVERY_NODES="_raft._tcp.gaia.test:7400",
    )
    key = ("_raft._tcp.gaia.test.", "SRV")
    later = threading.Timer(
        0.3,
        lambda: name_server.records.__setitem__(key, [*RECORDS[key], "0 0 7400 node-9.gaia.test."]),
    )
    later.start()

    assert "node-9" in [member.node_id for member in members_of(found)]


def test_bootstrapping_node_missing_from_dns_fails_and_lists_the_members(name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "DNS_WAIT_S", 0.2)
    monkeypatch.setattr(membership, "DNS_PAUSE_S", 0.05)
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_NODE_ID="node-9",
        CLUSTER_DISCOVERY_NODES="_raft._tcp.gaia.test:7400",
    )

    with pytest.raises(NotAMember, match="node-1, node-2, node-3"):
        members_of(found)


def restarted(tmp_path, monkeypatch, *, has_membership: bool, **values: str):
    """Return the environment of node-1, whose data directory is a member of a cluster."""
    with closing(DataDirectory(tmp_path / "node")) as disk:
        identity.store(disk, identity.Identity("node-1", identity.new_instance(), "", identity.MEMBER))
        if has_membership:
            disk.replace(
                members.FILE_NAME, msgspec.json.encode(members.configured("node-1", "a:7400", ()).at(2))
            )
    return environment(tmp_path, monkeypatch, CLUSTER_DATA_DIR=str(tmp_path / "node"), **values)


def test_node_with_a_stored_membership_restarts_without_waiting_for_dns(name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "DNS_PAUSE_S", None)  # so that waiting raises
    found = restarted(
        tmp_path, monkeypatch, has_membership=True, CLUSTER_DISCOVERY_NODES="nobody.gaia.test:7400"
    )

    assert members_of(found) == ()


def test_node_of_a_cluster_restarts_with_a_list_that_could_not_found_one(tmp_path, monkeypatch):
    listed = {"CLUSTER_DISCOVERY_TYPE": "static", "CLUSTER_DISCOVERY_NODES": "node-1=a:7400,b:7400"}
    found = restarted(tmp_path, monkeypatch, has_membership=True, CLUSTER_ADVERTISE_ADDR="a:7400", **listed)

    assert [member.address for member in members_of(found)] == ["a:7400", "b:7400"]


def test_founder_without_a_stored_membership_still_needs_dns(name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(membership, "DNS_WAIT_S", 0)
    found = restarted(
        tmp_path, monkeypatch, has_membership=False, CLUSTER_DISCOVERY_NODES="nobody.gaia.test:7400"
    )

    with pytest.raises(NotAMember, match="the members are none"):
        members_of(found)


def test_restored_node_that_dns_does_not_list_refuses_to_start_rather_than_lead_alone(
    name_server, tmp_path, monkeypatch
):
    monkeypatch.setattr(membership, "DNS_WAIT_S", 0)
    restore(packed(Machine(Policy()).snapshot()), tmp_path / "node", "node-1")
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_DATA_DIR=str(tmp_path / "node"),
        CLUSTER_DISCOVERY_NODES="nobody.gaia.test:7400",
    )

    with pytest.raises(NotAMember, match="the members are none"):
        members_of(found)


def test_restored_node_that_may_not_bootstrap_refuses_to_start_rather_than_lead_alone(
    name_server, tmp_path, monkeypatch
):
    monkeypatch.setattr(membership, "DNS_WAIT_S", 0)
    restore(packed(Machine(Policy()).snapshot()), tmp_path / "node", "node-1")
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_BOOTSTRAP="false",
        CLUSTER_BIND_ADDR="127.0.0.1:{}".format(*free_ports(1)),
        CLUSTER_DATA_DIR=str(tmp_path / "node"),
        CLUSTER_DISCOVERY_NODES="nobody.gaia.test:7400",
    )

    with pytest.raises(identity.WrongIdentity, match="CLUSTER_BOOTSTRAP=true"):
        Member(settings_of(found).member, Machine(Policy())).start()


def test_restored_node_needs_no_bootstrap_after_its_first_snapshot(tmp_path):
    restore(packed(Machine(Policy()).snapshot()), tmp_path / "node", "node-1")
    first = Member(MemberSettings("node-1", tmp_path / "node", snapshot_interval_s=0.05), Machine(Policy()))
    first.start()
    eventually(lambda: first.status().counters.get("snapshots_taken"), "a snapshot")
    first.stop()

    again = Member(MemberSettings("node-1", tmp_path / "node", may_found=False), Machine(Policy()))
    again.start()

    eventually(lambda: again.status().role == "leader", "a leader")
    again.stop()


def test_joining_node_need_not_be_listed_in_dns(name_server, tmp_path, monkeypatch):
    found = environment(
        tmp_path,
        monkeypatch,
        CLUSTER_NODE_ID="node-9",
        CLUSTER_BOOTSTRAP="false",
        CLUSTER_DISCOVERY_NODES="_raft._tcp.gaia.test:7400",
    )

    assert [member.node_id for member in members_of(found)] == ["node-1", "node-2", "node-3"]
