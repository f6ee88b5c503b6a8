"""Block nodes and single GPUs from new placements for a limited time. Running replicas stay.

A block expires through a log entry (EndBlocks), never by a reader's clock, so that all nodes plan identically.

Operators can set blocks. A node or GPU on which several jobs fail to start is also blocked automatically, unless it is
the last one available. Otherwise it would always be the emptiest, and would attract and fail every new job.

For example, three different jobs fail to start on GPU 0 of gpu1 within 5 minutes. The GPU is blocked for 10 minutes,
the next time for an hour, and then for a day. `Block.times` counts these automatic blocks, and is 0 for an operator's.
Under an automatic block, a service's instance that has itself failed to start does move away (eviction.py).
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import BlockNode, CountFailedStart, EndBlocks, UnblockNode
from gpulayer.core.cluster.instances import active_instance, with_instance, with_job
from gpulayer.core.cluster.nodes.eviction import block_over, with_leaving
from gpulayer.model.ids import AttemptId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import BLOCK_REASON_CHARS_MAX, BLOCK_SECONDS_MAX, Block, FailedStart, Node
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.units import format_duration

# All blocks are gossiped in one record, and this many fill half of it.
BLOCKS_MAX = 500
# This many different jobs failing to start within the window trigger a block.
FAILED_STARTS = 3
FAILED_STARTS_SECONDS = 300.0
FAILED_STARTS_MAX = 32
# The duration of the first, second and later automatic blocks. A day without one resets the count.
SECONDS_BY_TIMES = (600.0, 3600.0, 86400.0)
REMEMBERED_SECONDS = 86400.0


def block(state: ClusterState, command: BlockNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found", "see gpulayer node list")
    if command.gpu and command.gpu not in {device.uuid for device in node.capabilities.accelerators}:
        hint = f"list its GPUs with gpulayer node status {node.name}"
        return rejected(state, "not_found", f"node {node.name} has no GPU {command.gpu}", hint)
    # Allow some slack, because the end was computed when the request was made.
    if not state.time_utc < command.until_utc <= state.time_utc + BLOCK_SECONDS_MAX + 60.0:
        most = format_duration(BLOCK_SECONDS_MAX)
        hint = f"use --for with up to {most}, or gpulayer node cordon for no time limit"
        return rejected(state, "invalid_request", f"node {node.name} can be blocked for at most {most}", hint)
    if _is_full(state):
        hint = "lift some with gpulayer node unblock, or use gpulayer node cordon"
        return rejected(state, "refused", f"the limit of {BLOCKS_MAX} blocked nodes and GPUs is reached", hint)
    made = Block(
        gpu=command.gpu,
        since_utc=state.time_utc,
        until_utc=command.until_utc,
        reason=command.reason[:BLOCK_REASON_CHARS_MAX],
    )
    state, event = _with_block(state, node, made)
    return Applied(state=state, result=Accepted(name=node.name), events=(event,))


def unblock(state: ClusterState, command: UnblockNode) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found", "see gpulayer node list")
    events: tuple[Event, ...] = ()
    for each in node.blocks:
        if command.gpu in ("", each.gpu):
            state, event = _without_block(state, node.id, each, "requested by an operator")
            events += (event,)
    # An operator has checked the node, so earlier failures no longer count.
    trusted = replace(
        state.nodes[node.id],
        failed_starts=tuple(each for each in node.failed_starts if command.gpu and command.gpu not in each.gpus),
        blocks_ended=tuple(each for each in node.blocks_ended if command.gpu not in ("", each.gpu)),
    )
    state = replace(state, nodes={**state.nodes, node.id: trusted})
    return Applied(state=with_leaving(state, (node.id,)), result=Accepted(name=node.name), events=events)


def end_blocks(state: ClusterState) -> Applied:
    events: tuple[Event, ...] = ()
    open_again = set()
    for node_id in sorted(state.nodes):
        for each in state.nodes[node_id].blocks:
            why = _why_over(state, state.nodes[node_id], each, state.time_utc)
            if why:
                state, event = _without_block(state, node_id, each, why)
                events += (event,)
                open_again.add(node_id)
    if not events:
        return rejected(state, "refused", "no block has expired")
    return Applied(state=with_leaving(state, open_again), result=Accepted(), events=events)


def overdue_blocks(state: ClusterState, now_utc: float) -> list[EndBlocks]:
    """Return the command to propose if any block should end."""
    is_due = any(_why_over(state, node, each, now_utc) for node in state.nodes.values() for each in node.blocks)
    return [EndBlocks()] if is_due else []


def _why_over(state: ClusterState, node: Node, block: Block, now_utc: float) -> str:
    if block.until_utc <= now_utc:
        return "the block expired"
    return "no other place is available" if block.times and _is_last(state, node, block.gpu) else ""


def count_failed_start(state: ClusterState, command: CountFailedStart) -> Applied:
    found = active_instance(state, AttemptId(ReplicaId(command.job, command.replica), command.attempt))
    if found is None:
        return rejected(state, "refused", f"attempt {command.attempt} of {command.job}.{command.replica} has ended")
    job, replica, instance = found
    if instance.start_failed:
        return Applied(state=state, result=Accepted(job=job.id, name=job.name))
    counted = replace(instance, start_failed=True)
    replicas = [with_instance(each, counted) if each is replica else each for each in job.replicas]
    job = replace(job, replicas=tuple(replicas))
    state, events = counted_against(with_job(state, job), job, counted, command.reason)
    return Applied(state=state, result=Accepted(job=job.id, name=job.name), events=events)


def counted_against(
    state: ClusterState, job: Job, instance: Assignment, reason: str
) -> tuple[ClusterState, tuple[Event, ...]]:
    """Count a failed start against its node, which may block the node or one of its GPUs."""
    node = state.nodes[instance.node]
    events: tuple[Event, ...] = ()
    if block_over(node, instance) is None:
        gpus = () if reason in HOST_FAULT_REASONS else tuple(share.uuid for share in instance.devices)
        recent = [
            each
            for each in node.failed_starts
            if each.job != job.id and each.at_utc + FAILED_STARTS_SECONDS > state.time_utc
        ]
        failed = FailedStart(job=job.id, at_utc=state.time_utc, reason=reason, gpus=gpus)
        # The limit leaves enough entries to evaluate each GPU separately.
        state, events = _block_if_failing(state, replace(node, failed_starts=(*recent, failed)[-FAILED_STARTS_MAX:]))
    return with_leaving(state, (node.id,)), events


def _block_if_failing(state: ClusterState, node: Node) -> tuple[ClusterState, tuple[Event, ...]]:
    """Block a GPU that has too many failed starts, or else the node if it has."""
    newest = node.failed_starts[-1]
    for gpu in (*newest.gpus, ""):
        against = [each for each in node.failed_starts if not gpu or gpu in each.gpus]
        if len(against) >= FAILED_STARTS and not _is_last(state, node, gpu) and not _is_full(state):
            before = [each for each in node.blocks_ended if each.until_utc + REMEMBERED_SECONDS > state.time_utc]
            times = 1 + max((each.times for each in before if each.gpu == gpu), default=0)
            names = ", ".join(state.jobs[each.job].name for each in against[-FAILED_STARTS:] if each.job in state.jobs)
            reason = f"{len(against)} jobs failed to start ({names}: {newest.reason})"
            made = Block(
                gpu=gpu,
                since_utc=state.time_utc,
                until_utc=state.time_utc + SECONDS_BY_TIMES[min(times, len(SECONDS_BY_TIMES)) - 1],
                reason=reason[:BLOCK_REASON_CHARS_MAX],
                times=times,
            )
            others = tuple(each for each in node.failed_starts if each not in against)
            node = replace(node, failed_starts=others, blocks_ended=tuple(each for each in before if each.gpu != gpu))
            state, event = _with_block(state, node, made)
            return state, (event,)
    return replace(state, nodes={**state.nodes, node.id: node}), ()


def _is_last(state: ClusterState, node: Node, gpu: str) -> bool:
    """Return whether a block would leave no other node or, for a node with GPUs, no other GPU."""
    others = [
        each
        for each in state.nodes.values()
        if each.lost_at_utc is None and not each.closed and (each.id != node.id or gpu)
    ]
    if not gpu and not _has_gpus(node):
        return not others
    return not any(
        device.usable_milli and not each.blocked(device) and (each.id, device.uuid) != (node.id, gpu)
        for each in others
        for device in each.capabilities.accelerators
        if device.kind != "cpu"
    )


def _has_gpus(node: Node) -> bool:
    return any(device.kind != "cpu" for device in node.capabilities.accelerators)


def _is_full(state: ClusterState) -> bool:
    return sum(len(each.blocks) for each in state.nodes.values()) >= BLOCKS_MAX


def _with_block(state: ClusterState, node: Node, made: Block) -> tuple[ClusterState, Event]:
    others = [each for each in node.blocks if each.gpu != made.gpu]
    node = replace(node, blocks=tuple(sorted([*others, made], key=lambda each: each.gpu)))
    state = replace(state, nodes={**state.nodes, node.id: node})
    return state, event_of(
        state, "node.blocked", f"{_named(node, made)} is {made.text}", node=node.name, data=_data(node, made)
    )


def _without_block(state: ClusterState, node_id: NodeId, block: Block, why: str) -> tuple[ClusterState, Event]:
    node = state.nodes[node_id]
    ended = (*node.blocks_ended, block) if block.times else node.blocks_ended
    node = replace(node, blocks=tuple(each for each in node.blocks if each != block), blocks_ended=ended)
    state = replace(state, nodes={**state.nodes, node.id: node})
    text = f"{_named(node, block)} unblocked: {why}"
    return state, event_of(state, "node.unblocked", text, node=node.name, data=_data(node, block))


def _named(node: Node, made: Block) -> str:
    """Return `node n1`, or `GPU 0 (GPU-ecdd1234) of node n1`."""
    label = next((each.label for each in node.capabilities.accelerators if each.uuid == made.gpu), made.gpu)
    return f"{label} of node {node.name}" if made.gpu else f"node {node.name}"


def _data(node: Node, made: Block) -> tuple[tuple[str, str], ...]:
    return (("id", node.id), *((("gpu", made.gpu),) if made.gpu else ()))
