"""Node maintenance: cordon, uncordon, drain, block, unblock and remove.

A *cordon* keeps new replicas off a node. A *drain* also moves its services away, and waits for its batch jobs. A
*block* is like a cordon, but ends by itself and may cover a single GPU. *Removal* takes a node out of the cluster.

For example, `gpulayer node drain gpu3` commits the drain and returns at once. The response lists the replicas that are
still `left` on gpu3, each with what it waits for, such as a free GPU elsewhere. The client repeats `drained` until that
list is empty.

In the handlers, `node` is this daemon, and `named` is the id of the node that the request is about.
"""

from collections.abc import Iterator
from typing import Annotated

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, caller_of_request, node_of, view_of
from gpulayer.api.services.staying_files import (
    directories_on,
    ended_jobs_on,
    files_on_absent_node,
    require_no_stateful_files,
)
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.commands import BlockNode, CordonNode, DrainNode, RemoveNode, UnblockNode, UncordonNode
from gpulayer.core.cluster.nodes.outages import has_default_times
from gpulayer.core.leader.nodes.node_loss import loss_commands, recorded_outcomes
from gpulayer.core.views.drain_effects import drain_effects
from gpulayer.core.views.resolve import resolve_gpu, resolve_node, resolve_replica
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.meter import transfer_in
from gpulayer.model.nodes.node import BLOCK_REASON_CHARS_MAX, BLOCK_SECONDS, BLOCK_SECONDS_MAX, Node
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.reasons.checkpoints import CHECKPOINT_UNAVAILABLE, SAVING
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import DRAINING
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import DURATION_MAX, counted
from gpulayer.wire.api.jobs import reason_to_json
from gpulayer.wire.api.nodes import blocks_to_json
from gpulayer.wire.api.responses.cluster import (
    DrainEffectJson,
    NodeCareJson,
    RemainingReplica,
    RemovedJson,
    StartedServicesJson,
)
from gpulayer.wire.api.schema import doc

# How long a removal waits for another node to take over the vote.
VOTE_SECONDS = 10.0
_ONE_GPU = "One GPU: its UUID, another displayed name, or a prefix of either."


class BlockBody(Struct, frozen=True):
    gpu: Annotated[str | None, doc(f"{_ONE_GPU} Default: the whole node.")] = None
    lasts_seconds: Annotated[float, Meta(ge=1, le=BLOCK_SECONDS_MAX)] = BLOCK_SECONDS
    reason: Annotated[str, Meta(max_length=BLOCK_REASON_CHARS_MAX)] = ""


class UnblockBody(Struct, frozen=True):
    gpu: Annotated[str | None, doc(f"{_ONE_GPU} Default: the node and all of its GPUs.")] = None


_CHECKPOINT_HERE = CHECKPOINT_UNAVAILABLE.reason(
    "its checkpoint is only on this node", hint="a drain copies it to another node"
)


class DrainBody(Struct, frozen=True):
    deadline_seconds: Annotated[
        Annotated[float, Meta(ge=0, le=DURATION_MAX)] | None,
        doc("When to stop the replicas that cannot move. Default: an earlier deadline, or never."),
    ] = None


class _DrainQuery(Struct, frozen=True):
    effects: Annotated[bool, doc("Also say what a drain would do now. This changes nothing.")] = False


class RemovalBody(Struct, frozen=True):
    abandon_files: Annotated[
        bool, doc("Remove it although stateful replicas have their files there. They start elsewhere without them.")
    ] = False
    abandon_replicas: Annotated[
        bool, doc("Treat its replicas as lost even if the host is up. Any that still run there may then run twice.")
    ] = False


def _named(node: NodeFacade, request: Request) -> NodeId:
    names = {known.id: known.name for known in node.cluster.state.nodes.values()}
    return resolve_node(names, request.path_params["node"])


@operation("POST", "/v1/nodes/{node}/cordon", role="admin", errors=(404, 507))
async def cordon(request: Request) -> NodeCareJson:
    """Stop placing new replicas on a node."""
    node, named = _resolve(request)
    await node.cluster.propose(CordonNode(node=named))
    return _maintenance_json(view_of(request), named)


@operation("POST", "/v1/start-services", role="admin", served_by="any_node", is_for_outages=True, errors=(409,))
async def start_services(request: Request) -> StartedServicesJson:
    """Restart the services that ended with this node's host, without waiting for a leader."""
    return {"services": node_of(request).lifecycle.start_services()}


@operation("POST", "/v1/nodes/{node}/uncordon", role="admin", errors=(404, 507))
async def uncordon(request: Request) -> NodeCareJson:
    """Allow placement on a node again, and end its drain."""
    node, named = _resolve(request)
    await node.cluster.propose(UncordonNode(node=named))
    return _maintenance_json(view_of(request), named)


@operation("POST", "/v1/nodes/{node}/block", role="admin", errors=(404, 409, 507))
async def block(request: Request, body: BlockBody) -> NodeCareJson:
    """Temporarily exclude a node, the node of a replica (JOB.N), or one GPU from placement."""
    gpu = body.gpu
    seconds = body.lasts_seconds
    reason = body.reason
    text = request.path_params["node"]
    current = view_of(request)
    asker = caller_of_request(request).principal
    # Node names contain no dot, so this is a replica: JOB.N.
    is_replica = "." in text and text.rpartition(".")[2].isdecimal()  # otherwise a dot belongs to a host name
    named, problem = _node_of_replica(current, text, asker) if is_replica else (_named(current.node, request), "")
    gpu = resolve_gpu(current.state.nodes[named], gpu) if gpu else ""
    until_utc = current.node.cluster.time_utc() + seconds
    await current.node.cluster.propose(
        BlockNode(node=named, gpu=gpu, until_utc=until_utc, reason=(reason or problem)[:BLOCK_REASON_CHARS_MAX])
    )
    return _maintenance_json(view_of(request), named, gpu)


def _node_of_replica(current: ClusterView, text: str, asker: Principal) -> tuple[NodeId, str]:
    """Return a replica's current or last node, and a description of its problem."""
    job, index = resolve_replica(current.state, text, asker)
    # Search by index: scaling down can leave gaps.
    view = next(each for each in current.view(job, also=(index,)).replicas if each.index == index)
    if view.node_id is None or view.node_id not in current.state.nodes:
        gone = "was on a node that is no longer a member" if view.node_id else "was never placed"
        raise Refused(f"{job.name}.{index} {gone}", hint="name a node instead; see gpulayer node list")
    why = view.reason.text or view.reason.code if view.reason is not None else ""
    return view.node_id, f"{job.name}.{index}" + (f": {why}" if why else "")


@operation("POST", "/v1/nodes/{node}/unblock", role="admin", errors=(404, 507))
async def unblock(request: Request, body: UnblockBody) -> NodeCareJson:
    """End a block early."""
    node, named = _resolve(request)
    gpu = resolve_gpu(node.cluster.state.nodes[named], body.gpu) if body.gpu else ""
    await node.cluster.propose(UnblockNode(node=named, gpu=gpu))
    return _maintenance_json(view_of(request), named, gpu)


@operation("POST", "/v1/nodes/{node}/drain", role="admin", status=202, errors=(404, 507))
async def drain(request: Request, body: DrainBody) -> NodeCareJson:
    """Cordon a node and move or stop its replicas. The response says which."""
    node, named = _resolve(request)
    by_utc = node.cluster.time_utc() + body.deadline_seconds if body.deadline_seconds is not None else None
    effects = _effects_json(node, named)
    await node.cluster.propose(DrainNode(node=named, by_utc=by_utc))
    return {**_maintenance_json(view_of(request), named), "effects": effects}


@operation("GET", "/v1/nodes/{node}/drain", role="read", users="all", errors=(404,))
async def drained(request: Request, query: _DrainQuery) -> NodeCareJson:
    """Show the replicas that remain on a node, and what they wait for."""
    node, named = _resolve(request)
    document = _maintenance_json(view_of(request), named)
    if query.effects:
        document["effects"] = _effects_json(node, named)
    return document


def _effects_json(node: NodeFacade, named: NodeId) -> list[DrainEffectJson]:
    return [
        {"job": job.id, "name": job.name, "replica": replica, "effect": effect, "text": text}
        for job, replica, effect, text in drain_effects(
            node.cluster.state, named, node.planner, node.closed_nodes.now()
        )
    ]


@operation("POST", "/v1/nodes/{node}/remove", role="admin", errors=(404, 409, 507))
async def remove_node(request: Request, body: RemovalBody) -> RemovedJson:
    """Remove a node that is permanently gone."""
    node, named = _resolve(request)
    is_abandoned = body.abandon_replicas
    name = node.cluster.state.nodes[named].name
    seen = _require_down(node, named, name)
    if not body.abandon_files:
        require_no_stateful_files(node.cluster.state, named, f"node remove {name}", is_down=True)
    what = _may_run_on(node.cluster.state, node.peers.table(), seen) if seen is not None else ""
    if what and not is_abandoned and await node.peers.host_answers(named):
        raise Refused(
            f"the daemon on {name} is down but its host is up: {what}, and nothing could stop them after a removal",
            hint=(
                f"run gpulayer up and then gpulayer leave on {name}, or power off the host first; if it was "
                f"reinstalled and runs none of these replicas: gpulayer node remove {name} --abandon-replicas"
            ),
        )
    node.closed_nodes.keep_empty(named, VOTE_SECONDS)
    with trio.move_on_after(VOTE_SECONDS):
        while node.cluster.has_vote(named):
            await node.changes.wait(node.changes.version)
    if node.cluster.has_vote(named):
        raise Refused(
            f"{name} is a voter, and no other node took over its vote within {VOTE_SECONDS:g}s",
            hint="gpulayer cluster status shows the voters and their state",
        )
    seen = _require_down(node, named, name)  # check again after the wait
    state = node.cluster.state
    held = state.assignments(named)
    # These would only wait for the node to return.
    is_lost = named in state.nodes and state.nodes[named].lost_at_utc is not None
    jobs = (state.jobs[each.replica.job] for each in held)
    are_waiting = is_lost and all(has_default_times(job) or job.spec.stateful for job in jobs)
    if held and (is_abandoned or are_waiting):
        outcomes = recorded_outcomes(seen.replicas) if seen is not None else {}
        why = NODE_LOST.reason(f"{name} was removed, and its replicas were abandoned")
        reports, lost = loss_commands(node.cluster.state.nodes[named], held, outcomes, why)
        for report in reports:
            await node.cluster.propose(report)
        await node.cluster.propose(replace(lost, is_final=True))
    await node.cluster.propose(RemoveNode(node=named))
    return {"name": name, "id": named, "files": files_on_absent_node(state, named)}


def _require_down(node: NodeFacade, named: NodeId, name: str) -> NodeView | None:
    """Return the node's entry in the node table. Raises Refused if the node is up."""
    seen = node.peers.table().nodes.get(named)
    if named == node.node_id or (seen is not None and seen.state in ("alive", "suspect")):
        raise Refused(f"{name} is up", hint=f"run gpulayer leave on {name} to take it out of the cluster")
    return seen


def _may_run_on(state: ClusterState, table: Table, away: NodeView) -> str:
    """Describe what an unreachable node may still run; empty if nothing."""
    if any(
        other.id != away.id and other.state == "alive" and other.peer_address == away.peer_address
        for other in table.nodes.values()
        if away.peer_address is not None
    ):
        return ""  # the host was reinstalled and joined as another node
    # A new leader may have a record that lacks the node's latest tasks, so those in the log count too.
    lost = (each for job in state.jobs.values() for replica in job.replicas for each in replica.lost)
    unreported = {
        each.id for each in (*state.assignments(away.id), *lost) if each.node == away.id
    } - away.replicas.keys()
    running = len(unreported) + sum(record.status.state != "ended" for record in away.replicas.values())
    if running:
        return f"{counted(running, 'replica')} may still be running"
    return "it may still run replicas" if away.facts is None else ""


def _resolve(request: Request) -> tuple[NodeFacade, NodeId]:
    node = node_of(request)
    return node, _named(node, request)


def _saving(current: ClusterView, job: Job, index: int, node: NodeId) -> Reason | None:
    statuses = (current.statuses.get(each.id) for each in job.replica(index).instances if each.node == node)
    is_saving = any(status and status.reason and status.reason.code == SAVING.code for status in statuses)
    return SAVING.reason("saving its checkpoint") if is_saving else None


def _checkpoint_here(current: ClusterView, job: Job, index: int) -> Reason:
    """Add the progress of the next attempt's fetch, or else of a copy."""
    statuses = (current.statuses.get(instance.id) for instance in job.replica(index).instances)
    fetches = (transfer_in(status.reason.text) for status in statuses if status and status.reason)
    progress = next(filter(None, fetches), "") or current.node.prefetching.reported(job.id)
    return replace(_CHECKPOINT_HERE, text=f"{_CHECKPOINT_HERE.text}; {progress}") if progress else _CHECKPOINT_HERE


def _maintenance_json(current: ClusterView, named: NodeId, gpu: str = "") -> NodeCareJson:
    """Describe a node's restrictions and the replicas that remain on it."""
    node = current.state.nodes[named]
    left = [each for job in current.state.job_table.active.values() for each in _remaining(current, job, node)]
    # A replica also remains until its checkpoint has been copied to another node.
    for job, replica in checkpoints.left_on(current.state, named):
        if checkpoints.targets(current.state, job, replica):
            waits_for = _checkpoint_here(current, job, replica.index)
            left.append(_remaining_json(job, replica.index, waits_for, is_stopping=True))
    left.sort(key=lambda each: (each["name"], each["replica"]))
    return {
        "name": node.name,
        "id": node.id,
        "gpu": gpu or None,
        "marks": list(node.displayed_marks(is_empty=not left)),
        "blocks": blocks_to_json(node),
        "stops_at_utc": node.drained_by_utc,
        "left": left,
        "directories": directories_on(current.state, named),
        "results": ended_jobs_on(current.state, named) if "draining" in node.shown_marks else [],
    }


def _remaining(current: ClusterView, job: Job, node: Node) -> Iterator[RemainingReplica]:
    """Yield the job's replicas that have an instance on the node. One is stopping if all its instances there are."""
    instances = [instance for replica in job.replicas for instance in replica.instances if instance.node == node.id]
    if not instances:
        return
    present = {instance.replica.index for instance in instances}
    staying = {instance.replica.index for instance in instances if instance.withdrawn is None}
    for view in current.view(job).replicas:
        if view.index not in present:
            continue
        own_drain = view.reason if view.node == node.name and DRAINING.matches(view.reason) else None
        other_drains = (each.reason for each in view.draining if each.node == node.name)
        saving = _saving(current, job, view.index, node.id)
        waits_for = own_drain or next(other_drains, None) or saving or current.reason_to_move(job, view.index)
        yield _remaining_json(job, view.index, waits_for, is_stopping=view.index not in staying)


def _remaining_json(job: Job, index: int, waits_for: Reason | None, *, is_stopping: bool) -> RemainingReplica:
    return {
        "job": job.id,
        "name": job.name,
        "replica": index,
        "kind": job.spec.kind,
        "stopping": is_stopping,
        "waits_for": reason_to_json(waits_for),
    }
