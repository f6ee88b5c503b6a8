"""Report each node's total and free capacity, from the replicated state if available, otherwise from node records.

The replicated state knows of an assignment before its node does. A record may be as old as the node's outage.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct

from gpulayer.core.placement.fitting.fit import Free, idle_milli_of, left_of
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.scheduling.guests import guest_of
from gpulayer.model.scheduling.reserved_rooms import ReservedRoom
from gpulayer.model.state.cluster import ClusterState

_NOTHING = Capabilities(cpus_milli=0, memory_mib=0)


class Holder(Struct, frozen=True, kw_only=True):
    """A replica that holds resources on a node."""

    job_name: str
    assignment: Assignment
    guest_of: str = ""


class NodeUsage(Struct, frozen=True, kw_only=True):
    """One node's liveness, resources and holders."""

    seen: NodeView
    node: Node
    """Its capabilities are empty while they are unknown."""
    free: Free
    holders: tuple[Holder, ...]
    idle_milli: Mapping[str, int]
    """The share of each device that a replica could get now; zero unless `is_open`."""
    rooms: tuple[ReservedRoom, ...]
    reserved_milli: Mapping[str, int]
    """The share of each device that would be idle if it were not reserved for a waiting job."""
    is_open: bool
    """Whether the node accepts new replicas: it is alive, healthy and not cordoned."""
    has_only_checkpoint: bool = False

    @property
    def is_alive(self) -> bool:
        """Whether the node counts towards the cluster's current capacity."""
        return self.seen.state == "alive"

    @property
    def marks(self) -> tuple[str, ...]:
        is_needed = bool(self.holders) or self.has_only_checkpoint
        return self.node.displayed_marks(is_empty=not is_needed and self.node.capabilities is not _NOTHING)

    @property
    def cpus_idle_milli(self) -> int:
        return max(0, self.free.cpus_milli) if self.is_open else 0

    @property
    def memory_idle_mib(self) -> int:
        return max(0, self.free.memory_mib) if self.is_open else 0

    @property
    def disk_idle_mib(self) -> int:
        return max(0, self.free.disk_mib) if self.is_open else 0

    @property
    def gpus(self) -> tuple[Accelerator, ...]:
        return tuple(device for device in self.node.capabilities.accelerators if device.kind != "cpu")


def capacities_of(
    table: Table,
    state: ClusterState | None,
    rooms: Iterable[ReservedRoom] = (),
    awaits_copy: Callable[[Node], bool] = lambda _node: False,
) -> list[NodeUsage]:
    """Return the capacity of every known node, sorted by name.

    `state` must have the nodes' current capabilities. Without it, the node records are used.
    """
    rooms_on = rooms_by_node(rooms)
    found = [
        node_capacity(seen, node, holders, rooms_on.get(node.id, ()), has_only_checkpoint=awaits_copy(node))
        for seen, node, holders in holdings_of(table, state)
    ]
    return sorted(found, key=lambda usage: (usage.node.name, usage.node.id))


def rooms_by_node(rooms: Iterable[ReservedRoom]) -> dict[NodeId, list[ReservedRoom]]:
    found: dict[NodeId, list[ReservedRoom]] = {}
    for room in rooms:
        found.setdefault(room.node, []).append(room)
    return found


def holdings_of(table: Table, state: ClusterState | None) -> list[tuple[NodeView, Node, list[Holder]]]:
    """Return every known node with its liveness and its holders."""
    if state is None:
        return [(seen, _node_of_record(seen), _holders_of_record(seen)) for seen in table.nodes.values()]
    holders = _holders_of_log(state)
    seen_of = {**{id: _not_seen(node) for id, node in state.nodes.items() if id not in table.nodes}, **table.nodes}
    return [(seen, state.nodes.get(id) or _node_of_record(seen), holders.get(id, [])) for id, seen in seen_of.items()]


def node_capacity(
    seen: NodeView,
    node: Node,
    holders: Iterable[Holder],
    rooms: Iterable[ReservedRoom] = (),
    *,
    has_only_checkpoint: bool = False,
) -> NodeUsage:
    holders = tuple(holders)
    rooms = tuple(rooms)
    free = left_of(node, (holder.assignment for holder in holders))
    idle = idle_milli_of(node, free)
    idle |= {device.uuid: 0 for device in node.capabilities.accelerators if device.notebook_mib}
    is_open = seen.state == "alive" and not node.shown_marks and not seen.troubles
    if not is_open:
        idle = dict.fromkeys(idle, 0)
    wanted = Counter[str]()
    for share in (share for room in rooms for share in room.devices):
        wanted[share.uuid] += share.milli
    reserved = {uuid: min(milli, wanted[uuid]) for uuid, milli in idle.items()}
    return NodeUsage(
        seen=seen,
        node=node,
        free=free,
        holders=holders,
        idle_milli={uuid: milli - reserved[uuid] for uuid, milli in idle.items()},
        rooms=rooms,
        reserved_milli=reserved,
        is_open=is_open,
        has_only_checkpoint=has_only_checkpoint,
    )


def _holders_of_log(state: ClusterState) -> dict[NodeId, list[Holder]]:
    """Return the holders by node. An assignment counts until it is released, even if its outcome is known."""
    found: dict[NodeId, list[Holder]] = {}
    for job in state.job_table.active.values():
        for replica in job.replicas:
            for instance in replica.instances:
                holder = Holder(job_name=job.name, assignment=instance, guest_of=guest_of(state, job, instance))
                found.setdefault(instance.node, []).append(holder)
    return found


def _holders_of_record(seen: NodeView) -> list[Holder]:
    return [
        Holder(
            job_name=reported.job_name,
            assignment=Assignment(
                replica=attempt.replica,
                attempt=attempt.attempt,
                node=seen.id,
                revision=reported.revision,
                devices=reported.devices,
                cpus_milli=reported.cpus_milli,
                memory_mib=reported.memory_mib,
                disk_mib=reported.disk_mib,
            ),
        )
        for attempt, reported in sorted(seen.replicas.items(), key=lambda item: str(item[0]))
    ]


def _node_of_record(seen: NodeView) -> Node:
    facts = seen.facts
    return Node(
        id=seen.id,
        name=seen.name,
        capabilities=facts.capabilities if facts is not None else _NOTHING,
        advertise=facts.advertise if facts is not None else "",
        admitted_at_utc=0.0,
        marks=seen.marks,
        blocks=seen.blocks,
    )


def _not_seen(node: Node) -> NodeView:
    """Return a placeholder for a node that was just admitted."""
    return NodeView(id=node.id, name=node.name, state="silent", reason="not seen yet", age_seconds=0.0, facts=None)
