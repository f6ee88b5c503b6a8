"""Test whether the other nodes can reach this one, for `gpulayer doctor`.

This node listens on two of its service ports and asks its peers to connect to them and to its peer port. Each peer also
sends a datagram from a new socket, so that a stateful firewall does not take it for a reply. A peer probes only the
address that it knows for the named node.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from secrets import token_hex
from typing import Annotated

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.api.http.problems import JSON
from gpulayer.api.http.request_context import node_of
from gpulayer.core.diagnosis.backups import needs_backup
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.net.tcp_listener import listen_tcp
from gpulayer.runtime.net.tcp_probe import probe_tcp
from gpulayer.runtime.observe.logging_setup import recent_errors
from gpulayer.wire.api.jobs import reason_to_json
from gpulayer.wire.api.responses.diagnosis import PEERS_MAX, ConnectivityJson, PeerPaths

# Long enough for one lost SYN, which is sent again after a second.
PROBE_SECONDS = 2.0
PEER_SECONDS_MAX = 6.0
ELECTION_SECONDS_MAX = 2.0
POLL_SECONDS = 0.1
DATAGRAMS = 3
# How many ports at each end of the range are tried.
PORT_TRIES_MAX = 64


class _ProbeBody(Struct, frozen=True):
    node: str
    ports: Annotated[tuple[Annotated[int, Meta(ge=1, le=65535)], ...], Meta(min_length=0, max_length=2)]
    nonce: Annotated[str, Meta(max_length=64)]


class _Probed(Struct, frozen=True, kw_only=True):
    peer_tcp: bool
    service_ports: bool
    now_utc: float
    outages: list[Reason]
    warnings: list[str]


@operation("POST", "/v1/connectivity", role="admin", served_by="any_node", is_for_outages=True)
async def connectivity(request: Request) -> ConnectivityJson:
    """Test whether the other nodes can reach this node's ports, and collect their outages and warnings."""
    node = node_of(request)
    # An election is no outage.
    with trio.move_on_after(ELECTION_SECONDS_MAX):
        while any(each.code == "no_leader" for each in node.lifecycle.outages):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
    nodes = node.peers.table().nodes
    own = nodes[node.node_id].peer_address
    others = [seen for seen in nodes.values() if not seen.is_self and seen.state != "left"]
    others.sort(key=lambda seen: (seen.state != "alive", seen.name))
    peers: list[PeerPaths] = []

    async def ask(seen: NodeView) -> None:
        peers.append(await _probed_by(node, seen, ports))

    with _service_listeners(node) as ports:
        async with trio.open_nursery() as nursery:
            for seen in others[:PEERS_MAX]:
                nursery.start_soon(ask, seen)
    return {
        "node": node.node_name,
        "address": None if own is None else str(own),
        "service_ports": f"{node.service_ports[0]}-{node.service_ports[-1]}",
        "service_ports_tested": ports,
        "peers": sorted(peers, key=lambda peer: peer["node"]),
        "leader": node.lifecycle.leader_name or None,
        "lacks_backup": needs_backup(node.cluster.state, time.time()) and not node.lifecycle.has_backup,
        "run_as": node.accounts.run_as or None,
        "fallback_account": node.accounts.fallback_account or None,
        "recent_errors": recent_errors(),
        "outages": [reason_to_json(each) for each in node.lifecycle.outages],
        "warnings": list(node.lifecycle.warnings),
    }


@contextmanager
def _service_listeners(node: NodeFacade) -> Iterator[list[int]]:
    """Listen on the lowest and the highest free service port. The kernel completes connections without an accept."""
    with ExitStack() as listeners:
        ports = []
        for candidates in (node.service_ports, node.service_ports[::-1]):
            for port in candidates[:PORT_TRIES_MAX]:
                if not node.replicas.supervisor.ports.is_held(port):
                    with suppress(GpulayerError):
                        listeners.enter_context(listen_tcp(node.bind_address, port, PEERS_MAX, flag="service_ports"))
                        ports.append(port)
                        break
        yield ports


async def _probed_by(node: NodeFacade, seen: NodeView, ports: list[int]) -> PeerPaths:
    result = PeerPaths(
        node=seen.name or str(seen.id),
        error=None,
        peer_tcp=None,
        peer_udp=None,
        service_ports=None,
        clock_offset_seconds=None,
        outages=[],
        warnings=list(seen.facts.warnings) if seen.facts else [],
    )
    nonce = token_hex(32)
    with node.peers.expect_datagram(nonce.encode()) as arrived:
        sent_at = time.time()
        try:
            probed = await _probe.on(node, seen.id, _ProbeBody(node.node_id, tuple(ports), nonce))
        except GpulayerError as error:
            result["error"] = error.message
            return result
        # The peer read its clock between these two readings of ours.
        result["clock_offset_seconds"] = round(probed.now_utc - min(max(probed.now_utc, sent_at), time.time()), 3)
        result["peer_tcp"] = probed.peer_tcp
        result["service_ports"] = probed.service_ports if ports else None
        result["outages"] = [reason_to_json(each) for each in probed.outages]
        result["warnings"] = probed.warnings
        with trio.move_on_after(PROBE_SECONDS / 2):
            await arrived.wait()
        result["peer_udp"] = arrived.is_set()
    return result


# A firewall that blocks gossip makes a node look dead.
@peer_call("probe", seconds=PEER_SECONDS_MAX, media_type=JSON, asks_dead_nodes=True)
async def _probe(node: NodeFacade, body: _ProbeBody) -> _Probed:
    """Connect to another node's peer port and service ports, and send `nonce` to its UDP port."""
    seen = node.peers.table().nodes.get(NodeId(body.node))
    if seen is None or seen.peer_address is None:
        raise Unreachable(f"{node.node_name} does not know this node's address yet")
    address = seen.peer_address
    reached = set()

    async def probe(port: int) -> None:
        if await probe_tcp(address.host, port) == "reached":
            reached.add(port)

    _send_datagrams(address, body.nonce.encode())
    with trio.move_on_after(PROBE_SECONDS):
        async with trio.open_nursery() as nursery:
            for port in (address.port, *body.ports):
                nursery.start_soon(probe, port)
    return _Probed(
        peer_tcp=address.port in reached,
        service_ports=reached >= set(body.ports),
        now_utc=time.time(),
        outages=list(node.lifecycle.outages),
        warnings=list(node.lifecycle.warnings),
    )


def _send_datagrams(address: Address, content: bytes) -> None:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
        for _ in range(DATAGRAMS):
            sender.sendto(content, (address.host, address.port))
