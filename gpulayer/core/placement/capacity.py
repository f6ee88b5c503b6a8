"""What each node has, and how much of it is free: one account, from the log where it is, else from the nodes' records.

The log knows what is held before a node has said so; a record says what its node has been told, and may be as old as
the node has been away. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct

from gpulayer.core.placement.fit import Free, idle_milli_of, left_of
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import NodeId
from gpulayer.model.node import Accelerator, Capabilities, Node
from gpulayer.model.node_view import NodeSeen, Table
from gpulayer.model.replica import Assignment

_NOTHING = Capabilities(cpus_milli=0, memory_mib=0)


class Holder(Struct, frozen=True, kw_only=True):
    """A replica that holds a part of a node."""

    job_name: str
    assignment: Assignment


class NodeStock(Struct, frozen=True, kw_only=True):
    """One node: how it is seen, what it has, and who holds what of it."""

    seen: NodeSeen
    node: Node
    """With no capabilities while nobody knows them."""
    free: Free
    holders: tuple[Holder, ...]
    idle_milli: Mapping[str, int]
    """Per device how much of it a replica could get now: nothing where `is_open` is false."""
    is_open: bool
    """Whether its parts can be had now: a suspected node gets nothing new, nor does one that is cordoned or unwell."""

    @property
    def is_here(self) -> bool:
        """Whether it counts as a part of the cluster now."""
        return self.seen.state == "alive"

    @property
    def marks(self) -> tuple[str, ...]:
        return self.node.marks_told(is_empty=not self.holders and self.node.capabilities is not _NOTHING)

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


def stock_of(table: Table, state: ClusterState | None) -> list[NodeStock]:
    """Every node that is seen or known, by name. `state`: with the nodes as they are seen now; None where the log is
    not here, and the records say what is held."""
    if state is None:
        found = [make_stock(seen, _node_of_record(seen), _holders_of_record(seen)) for seen in table.nodes.values()]
    else:
        holders = _holders_of_log(state)
        seen_of = {**{node.id: _not_seen(node) for node in state.nodes.values()}, **table.nodes}
        found = [
            make_stock(seen, state.nodes.get(id) or _node_of_record(seen), holders.get(id, ()))
            for id, seen in seen_of.items()
        ]
    return sorted(found, key=lambda stock: (stock.node.name, stock.node.id))


def make_stock(seen: NodeSeen, node: Node, holders: Iterable[Holder]) -> NodeStock:
    holders = tuple(holders)
    free = left_of(node, (holder.assignment for holder in holders))
    idle = idle_milli_of(node, free)
    is_open = seen.state == "alive" and not node.shown_marks and not seen.troubles
    if not is_open:
        idle = dict.fromkeys(idle, 0)
    return NodeStock(seen=seen, node=node, free=free, holders=holders, idle_milli=idle, is_open=is_open)


def _holders_of_log(state: ClusterState) -> dict[NodeId, list[Holder]]:
    """An assignment holds its part until it is released, also when its outcome is known already."""
    found: dict[NodeId, list[Holder]] = {}
    for job in state.jobs.values():
        if not job.is_live:
            continue
        for replica in job.replicas:
            for copy in replica.copies:
                found.setdefault(copy.node, []).append(Holder(job_name=job.name, assignment=copy))
    return found


def _holders_of_record(seen: NodeSeen) -> list[Holder]:
    return [
        Holder(
            job_name=said.job_name,
            assignment=Assignment(
                replica=attempt.replica,
                attempt=attempt.attempt,
                node=seen.id,
                revision=said.revision,
                devices=said.devices,
                cpus_milli=said.cpus_milli,
                memory_mib=said.memory_mib,
                disk_mib=said.disk_mib,
            ),
        )
        for attempt, said in sorted(seen.replicas.items(), key=lambda item: str(item[0]))
    ]


def _node_of_record(seen: NodeSeen) -> Node:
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


def _not_seen(node: Node) -> NodeSeen:
    """Let in a moment ago."""
    return NodeSeen(
        id=node.id,
        name=node.name,
        state="silent",
        reason="nothing of it has been heard yet",
        age_seconds=0.0,
        facts=None,
    )
