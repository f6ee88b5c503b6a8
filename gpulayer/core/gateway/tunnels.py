"""Decide how a gateway reaches a replica, and what other gateways may reach through it. Pure."""

from msgspec.structs import replace

from gpulayer.core.views.gossiped_jobs import KnownReplica
from gpulayer.model.jobs.replicas.replica import LOOPBACK, Endpoint, ReplicaStatus
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.serving.gateway import Catalog, Target, Tunnel


def with_way(target: Target, replica: KnownReplica, *, is_closed: bool) -> Target | None:
    """Add the way to a replica that may not be reached directly. Return None while its node has no gateway."""
    is_on_loopback = replica.reported.is_on_loopback
    if not is_closed and not is_on_loopback:
        return target
    if (facts := replica.node.facts) is None:
        return None
    # The endpoint is also the replica's name among the gateways, so it must differ from node to node.
    target = replace(target, endpoint=replace(target.endpoint, address=facts.advertise))
    if replica.node.is_self:
        return replace(target, is_on_loopback=is_on_loopback)
    if facts.gateway is None or facts.gateway.chooser is None:
        return None
    run = name_of_run(replica.reported.status)
    return replace(target, tunnel=Tunnel(node=replica.node.id, gateway=facts.gateway.chooser, run=run))


def own_runs(catalog: Catalog, own: NodeView) -> dict[str, Endpoint]:
    """Return this node's runs of exposed services. A peer may list one a moment sooner or longer than this node."""
    exposed = {job for service in catalog.services for job in (service.job, service.stand_in)}
    runs = {}
    for attempt, record in own.replicas.items():
        status = record.status
        is_running = status.state in ("starting", "ready", "unready", "stopping")
        if attempt.replica.job in exposed and is_running and status.port is not None and own.facts is not None:
            address = LOOPBACK if record.is_on_loopback else own.facts.advertise
            runs[name_of_run(status)] = Endpoint(address=address, port=status.port)
    return runs


def members_of(table: Table) -> frozenset[str]:
    """Return the nodes whose gateways may connect. Without a registry, they are those that know the gossip key."""
    nodes = [node for node in table.nodes.values() if node.state != "left"]
    has_registry = any(node.is_member for node in nodes)
    return frozenset(node.id for node in nodes if node.is_member or not has_registry)


def name_of_run(status: ReplicaStatus) -> str:
    attempt = status.attempt
    return f"{attempt.replica.job}/{attempt.replica.index}/{attempt.attempt}/{status.run}"
