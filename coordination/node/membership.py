"""Discovery of a node's initial peers, from the configured list or from DNS.

With CLUSTER_BOOTSTRAP, a node with an empty data directory founds a cluster with exactly these members.
Otherwise they are only the first addresses to contact, and the log defines the actual membership.
"""

import time
from collections.abc import Sequence

lazy import dns.resolver  # every process imports this module, but few use DNS

from coordination.log.contract import Peer
from coordination.log.members import FILE_NAME as MEMBERS_FILE
from gaia_site.env import DiscoveryType, Environment, split_address

DNS_TIMEOUT_S = 5.0
DNS_WAIT_S = 120.0
DNS_PAUSE_S = 2.0


class NotAMember(Exception):
    """The configuration does not list this node correctly among the members. The message is for the operator."""


def members_of(environment: Environment) -> tuple[Peer, ...]:
    """Return the configured members, or an empty tuple for a single node.

    Raises NotAMember if this node may found a cluster but is not among them.
    """
    if not environment.cluster_enabled:
        return ()
    nodes = environment.cluster_discovery_nodes
    # Until its first snapshot stores the membership, a node may have to take it from the list: it may have been
    # restored, or stopped just after founding. With an empty list it would then lead alone.
    has_cluster = (environment.cluster_data_dir / MEMBERS_FILE).exists()
    may_found = environment.cluster_bootstrap and not has_cluster
    if environment.cluster_discovery_type is DiscoveryType.DNS:
        members = _by_dns(nodes, environment.cluster_node_id if may_found else "", waits=not has_cluster)
    else:
        members = static_members(nodes, environment)
    if may_found:
        require_member(members, environment)
    return members


def listed_ids(environment: Environment) -> list[str]:
    """Return the member ids of a static list. Raises NotAMember if this node could not found a cluster with it.

    A DNS name gives no ids, because it may have no records while the nodes are stopped.
    """
    if environment.cluster_discovery_type is DiscoveryType.DNS:
        return []
    return [member.node_id for member in members_of(environment)]


def static_members(nodes: Sequence[str], environment: Environment) -> tuple[Peer, ...]:
    """Parse `ID=HOST:PORT` entries. Without `ID=`, the id is the address, or CLUSTER_NODE_ID for our own address."""
    peers = []
    for entry in nodes:
        node_id, _, address = entry.rpartition("=")
        is_self = not node_id and address in (
            environment.cluster_advertise_addr,
            environment.cluster_bind_addr,
        )
        peers.append(Peer(node_id or (environment.cluster_node_id if is_self else address), address))
    return tuple(peers)


def require_member(members: Sequence[Peer], environment: Environment) -> None:
    """Raise NotAMember unless this node's id is listed once, at the address it advertises, and all have ids."""
    ids = [member.node_id for member in members]
    addresses = [member.address for member in members]
    if len(set(ids)) < len(ids) or len(set(addresses)) < len(addresses):
        raise NotAMember(f"CLUSTER_DISCOVERY_NODES names a member or an address twice: {', '.join(ids)}")
    own = {member.node_id: member.address for member in members}.get(environment.cluster_node_id)
    if own is None:
        raise NotAMember(
            f"CLUSTER_NODE_ID is {environment.cluster_node_id!r}, but the members are {', '.join(ids) or 'none'}."
            " List this node in CLUSTER_DISCOVERY_NODES as ID=HOST:PORT."
        )
    if own != environment.cluster_advertise_addr:
        raise NotAMember(
            f"CLUSTER_DISCOVERY_NODES has {environment.cluster_node_id} at {own}, but this node advertises"
            f" {environment.cluster_advertise_addr} (CLUSTER_ADVERTISE_ADDR)."
        )
    # A node accepts only peers that greet it by its id, so these could never be reached.
    if unnamed := [member.address for member in members if member.node_id == member.address]:
        raise NotAMember(
            f"CLUSTER_DISCOVERY_NODES has no id for {', '.join(unnamed)}. List each member as ID=HOST:PORT."
        )


def left_out(listed: set[str], voters: frozenset[str]) -> list[str]:
    """Return the `voters` of an existing cluster that the `listed` nodes would split off by founding a new one.

    A list that has no voter in common with that cluster describes another cluster, and splits nothing.
    """
    return sorted(voters - listed) if voters & listed else []


def _by_dns(names: Sequence[str], node_id: str, *, waits: bool) -> tuple[Peer, ...]:
    """Resolve the members from DNS.

    If it `waits`, retry for up to DNS_WAIT_S until `node_id` (or, if empty, any node) appears.

    With SRV records, a member's id is the first label of the target. Otherwise it is the IP address, with
    `-` for each `:`, which an id cannot contain.
    """
    queries = [split_address(entry.rpartition("=")[2]) for entry in names]
    ends_s = time.monotonic() + DNS_WAIT_S
    while True:
        members = tuple(peer for name, port in queries for peer in resolve(name, port))
        is_listed = any(member.node_id == node_id for member in members) if node_id else bool(members)
        if is_listed or not waits or time.monotonic() > ends_s:
            return members
        time.sleep(DNS_PAUSE_S)


def resolve(name: str, port: int) -> list[Peer]:
    """Return the members that `name` resolves to, in a stable order, or an empty list if it does not resolve."""
    services = _answers(name, "SRV")
    if services:
        targets = {(str(answer.target).rstrip("."), answer.port) for answer in services}
        return [
            Peer(target.partition(".")[0], f"{target}:{srv_port}") for target, srv_port in sorted(targets)
        ]
    # Use one address family only, or a dual-stack node would count as two members.
    if ipv4 := sorted(str(answer.address) for answer in _answers(name, "A")):
        return [Peer(address, f"{address}:{port}") for address in ipv4]
    ipv6 = sorted(str(answer.address) for answer in _answers(name, "AAAA"))
    return [Peer(address.replace(":", "-"), f"[{address}]:{port}") for address in ipv6]


def _answers(name: str, kind: str) -> list:
    try:
        # Unlike the system's resolver, dnspython completes a short name only if asked to.
        return list(dns.resolver.resolve(name, kind, lifetime=DNS_TIMEOUT_S, search=True))
    except dns.exception.DNSException:
        return []
