"""What people do with a node: nothing new on it (cordon), nothing at all (drain), and back (uncordon).

A drained service has a copy elsewhere before it is stopped: its assignment is `leaving`, plans find a place for it, and
when the new copy is ready it is the one (KeepCopy). One that may not run twice at a time is stopped first. A batch runs
to its end, or to the deadline. None of it counts as a loss.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, counted, event_of, rejected
from gpulayer.core.cluster.commands import CordonNode, DrainNode, StopDrained, UncordonNode
from gpulayer.core.cluster.eviction import with_leaving
from gpulayer.core.cluster.termination import stopped_there, with_copies_on
from gpulayer.model.cluster import ClusterState
from gpulayer.model.event import Event
from gpulayer.model.ids import NodeId
from gpulayer.model.node import Node
from gpulayer.model.replica import Assignment, Reason
from gpulayer.model.units import format_duration

CORDONED, DRAINING = "cordoned", "draining"


def cordon(state: ClusterState, command: CordonNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if CORDONED in node.marks:
        return Applied(state=state, result=Accepted(name=node.name))
    marked = replace(node, marks=tuple(sorted({*node.marks, CORDONED})))
    return _marked(state, marked, "node.cordoned", f"nothing new is placed on node {node.name}")


def drain(state: ClusterState, command: DrainNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    # Whoever asks again, to see how far it is, takes no deadline away.
    by_utc = command.by_utc if command.by_utc is not None else node.drained_by_utc
    marked = replace(node, marks=tuple(sorted({*node.marks, DRAINING})), drained_by_utc=by_utc)
    if marked == node:
        return Applied(state=state, result=Accepted(name=node.name))
    until = ""
    if command.by_utc is not None:
        until = f"; what is still there in {format_duration(max(0.0, command.by_utc - state.time_utc))} is stopped"
    return _marked(state, marked, "node.draining", f"node {node.name} is draining{until}")


def stop_drained(state: ClusterState, command: StopDrained) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if DRAINING not in node.marks:
        return rejected(state, "refused", f"node {node.name} is not drained")
    if command.by_utc not in (None, node.drained_by_utc):
        return rejected(state, "refused", f"the drain of node {node.name} has another deadline now")
    going_on = _going_on(state, (node.id,))
    why = Reason(code="node_drained", text=f"node {node.name} is drained, and the time for it is over")
    anew = tuple(
        _begins_anew(state, copy, node) for copy in going_on if state.jobs[copy.replica.job].spec.kind == "batch"
    )
    state = with_copies_on(state, (node.id,), lambda _, replica, copy: stopped_there(replica, copy, why))
    text = f"the time to drain node {node.name} is over: {counted(len(going_on), 'replica')} of it are stopped"
    done = _marked(state, node, "node.drain_ended", text)
    return replace(done, events=(*done.events, *anew))


def _going_on(state: ClusterState, nodes: Collection[NodeId]) -> list[Assignment]:
    """What nobody has told to stop there."""
    return [
        copy
        for job in state.jobs.values()
        for replica in job.replicas
        for copy in replica.copies
        if copy.node in nodes and copy.withdrawn is None and replica.outcome is None
    ]


def _begins_anew(state: ClusterState, copy: Assignment, node: Node) -> Event:
    job, index = state.jobs[copy.replica.job], copy.replica.index
    return event_of(
        state,
        "replica.drained",
        f"replica {index} of {job.name} is stopped by a drain of {node.name}, and begins anew, elsewhere or later",
        job=job.id,
        replica=index,
        node=node.name,
        data=(("attempt", str(copy.attempt)),),
    )


def uncordon(state: ClusterState, command: UncordonNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return _no_such_node(state, command.node)
    if not node.marks:
        return Applied(state=state, result=Accepted(name=node.name))
    text = f"node {node.name} is placed on again: it was {' and '.join(node.marks)}"
    return _marked(state, replace(node, marks=(), drained_by_utc=None), "node.uncordoned", text)


def overdue_drains(state: ClusterState, now_utc: float) -> list[StopDrained]:
    """What is to be committed now. Again where something goes on there later: a node that was away when its time was
    over may come back with what it had."""
    due = {
        node.id for node in state.nodes.values() if node.drained_by_utc is not None and node.drained_by_utc <= now_utc
    }
    left = {copy.node for copy in _going_on(state, due)} if due else set()
    return [StopDrained(node=node, by_utc=state.nodes[node].drained_by_utc) for node in sorted(left)]


def _marked(state: ClusterState, node: Node, kind: str, text: str) -> Applied:
    marked = with_leaving(replace(state, nodes={**state.nodes, node.id: node}), (node.id,))
    event = event_of(marked, kind, text, node=node.name, data=(("id", node.id),))
    return Applied(state=marked, result=Accepted(name=node.name), events=(event,))


def _no_such_node(state: ClusterState, node: NodeId) -> Applied:
    return rejected(state, "not_found", f"there is no node {node}", "see gpulayer node list")
