"""Validate the addresses in a join request, and choose the names in a node's certificate.

core/cluster/nodes/registry.py checks the token and the node name, because every voter must repeat those checks.
"""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import NODE_ID_PATTERN, NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.state.cluster import ClusterState


def protocols_overlap(ours: tuple[int, int], theirs: tuple[int, int]) -> bool:
    return theirs[0] <= ours[1] and theirs[1] >= ours[0]


def check_identity(node: NodeId, advertise: str, peer_address: Address) -> None:
    """Raise InvalidRequest unless the node id, both IP addresses and the port are well-formed."""
    if not NODE_ID_PATTERN.fullmatch(node):  # gossip cannot encode any other id
        raise InvalidRequest(f"{node!r:.100} is not a valid node id", hint="join with gpulayer up --join")
    for host in (advertise, peer_address.host):
        if _parse(host) is None:
            raise InvalidRequest(f"{host!r:.100} is not an IP address", hint="set an IP address with --advertise")
    if not 1 <= peer_address.port <= 65535:
        raise InvalidRequest(f"{peer_address.port} is not a valid port", hint="set a port with --peer-port")


def is_routable(peer_address: Address, *, source: str, leader: str) -> bool:
    """Return whether other nodes could reach the address. Loopback is enough if the whole cluster is on one host."""
    hosts = map(_parse, (peer_address.host, source, leader))
    return peer_address.is_usable_elsewhere or all(host is not None and host.is_loopback for host in hosts)


def certificate_names(
    state: ClusterState, node: NodeId, *, name: str, advertise: str, requested: Iterable[str]
) -> tuple[str, ...]:
    """Return the names to certify, without those of other nodes, which would let the node impersonate them.

    The node's own address is always included: two nodes may share a host."""
    taken = _names_of_others(state, node)
    return tuple(dict.fromkeys((advertise, name, *(each for each in requested if each not in taken))))


def renewal_names(state: ClusterState, node: NodeId, requested: Iterable[str]) -> tuple[str, ...]:
    """Return the names that a member's renewed certificate may contain, by the same rule."""
    taken = _names_of_others(state, node) - {state.nodes[node].advertise}
    return tuple(name for name in requested if name not in taken)


def _names_of_others(state: ClusterState, node: NodeId) -> set[str]:
    return {name for other in state.nodes.values() if other.id != node for name in (other.name, other.advertise)}


def _parse(text: str) -> IPv4Address | IPv6Address | None:
    """Return the IP address, or None. A scoped address is rejected: the scope means nothing on another host."""
    try:
        return ip_address(text) if "%" not in text else None
    except ValueError:
        return None
