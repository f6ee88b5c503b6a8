"""Record that a host was shut down in good order, and let a service with files of its own wait for it.

The node puts the shutdown into its gossip record, which needs no leader. The leader copies it into the log
(core/leader/nodes/shutdown_notes.py), where it outlasts the restarts of all other nodes.
"""

import math

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import NoteShutdown
from gpulayer.core.cluster.nodes.eviction import with_leaving
from gpulayer.model.jobs.declarations import LOST_AFTER_SECONDS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Node
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event

# A server's reboot, with its memory test and the build of a driver for the new kernel.
WAIT_SECONDS = 600.0


def note_shutdown(state: ClusterState, command: NoteShutdown) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found")
    events: tuple[Event, ...] = ()
    if node.shutdown is None and command.shutdown is not None:
        text = f"the host of node {node.name} is shutting down"
        events = (event_of(state, "node.shut_down", text, node=node.name, data=(("id", node.id),)),)
    nodes = {**state.nodes, node.id: replace(node, shutdown=command.shutdown)}
    state = with_leaving(replace(state, nodes=nodes), (node.id,))
    return Applied(state=state, result=Accepted(name=node.name), events=events)


def has_ended_quorum(state: ClusterState) -> bool:
    """Return whether so many voters were shut down that the log could record no further shutdown."""
    shut_down = [id for id in state.voters if id in state.nodes and state.nodes[id].shutdown is not None]
    return 2 * len(shut_down) > len(state.voters)


def wait_seconds(node: Node, spec: JobSpec, instance: Assignment, *, may_be_unrecorded: bool = False) -> float:
    """Return for how long an instance waits for the host that has its files, beyond the usual times of a failover."""
    if spec.stateful:
        return stateful_wait_seconds(spec, instance)
    has_files_there = may_be_unrecorded if node.shutdown is None else instance.id in node.shutdown.with_files
    is_meant_to_stay = instance.withdrawn is None and not instance.leaving and spec.may_own_files
    if not has_files_there or not is_meant_to_stay or node.is_ephemeral:
        return 0.0
    if spec.lost_after_silent_seconds is not None:
        return spec.lost_after_silent_seconds
    return WAIT_SECONDS if spec.lost_after_seconds == LOST_AFTER_SECONDS else spec.lost_after_seconds


def stateful_wait_seconds(spec: JobSpec, instance: Assignment) -> float:
    """A stateful replica waits through any kind of outage, and without a limit unless its owner has set one."""
    has_files = instance.gate == "open" or instance.has_earlier_files
    if not has_files or instance.withdrawn is not None:
        return 0.0
    if spec.lost_after_silent_seconds is not None:
        return spec.lost_after_silent_seconds
    return math.inf if spec.lost_after_seconds == LOST_AFTER_SECONDS else spec.lost_after_seconds
