"""Move a stateful replica to another node, with its directory or without it."""

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.api.services.move_space import require_disk_space
from gpulayer.core.cluster.commands import RestartWithFiles
from gpulayer.core.cluster.instances import node_name
from gpulayer.core.placement.explaining.refusal import OwnedByTeam, is_permanent
from gpulayer.core.placement.explaining.refusal_text import explain
from gpulayer.core.placement.explaining.waiting_reason import team_hint
from gpulayer.core.placement.fitting.fit import Choice, fit, left_of, without_weights
from gpulayer.core.views.resolve import check_replica, resolve_job, resolve_node
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.names.name_lists import NODE_NAME_PATTERN
from gpulayer.model.scheduling.guests import is_closed, kept_hosts_for, team_of_host
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import required_directory, required_node
from gpulayer.model.state.replicas import Replica
from gpulayer.wire.api.responses.job_actions import MovedJson
from gpulayer.wire.api.schema import doc


class MoveBody(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | None, doc("Required for a service with several replicas.")
    ] = None
    node: Annotated[
        Annotated[str, Meta(pattern=f"^{NODE_NAME_PATTERN}$")] | None,
        doc("The node's name or id. With `empty`, the default is any node."),
    ] = None
    empty: Annotated[bool, doc("Start in an empty directory, and leave the files on their node.")] = False


@operation("POST", "/v1/jobs/{job}/move", role="submit", users="own", status=202, errors=(404, 409, 507))
async def move(request: Request, body: MoveBody) -> MovedJson:
    """Move a stateful replica and its working directory to another node."""
    node = node_of(request)
    state = node.cluster.state
    job = resolve_job(state, request.path_params["job"])
    if job.spec.kind == "batch":
        raise Refused(f"{job.name} is a batch job, and only a stateful service can be moved")
    if not job.spec.stateful:
        hint = f"if its files matter, first run gpulayer job update {job.name} --stateful"
        raise Refused(f"{job.name} is not stateful, so the cluster chooses its nodes", hint=hint)
    replica = chosen_replica(job, body.replica)
    if body.node is None and not body.empty:
        raise InvalidRequest("the move names no node", hint="name one; see gpulayer node list", field="node")

    target = None
    if body.node is not None:
        target = resolve_node({each.id: each.name for each in state.nodes.values()}, body.node)
        _require_suitable(state, job, replica, target)
    source = None if body.empty else required_directory(job, replica)
    if source is not None and source.node != target:
        require_reachable(node, job, replica, source)
        is_under_way = replica.assignment is not None and replica.assignment.node == target
        if target is not None and not is_under_way:
            await require_disk_space(node, job, replica.index, source, target)
    current = replica.directory
    command = RestartWithFiles(job=job.id, replica=replica.index, current=current, source=source, node=target)
    await node.cluster.propose(command)
    return {
        "id": job.id,
        "name": job.name,
        "replica": replica.index,
        "node": None if target is None else node_name(state, target),
        "previous_node": None if current is None else node_name(state, current.node),
        "previous_attempt": None if current is None else current.attempt,
    }


def chosen_replica(job: Job, index: int | None) -> Replica:
    """Return the named replica, or the only one. A replica that was scaled away still has its directory."""
    if index is None and len(job.replicas) > 1:
        raise InvalidRequest(f"{job.name} has several replicas", hint=f"name one, such as {job.name}.0")
    if (replica := job.find_replica(index or 0)) is None:
        check_replica(job, index or 0)
    assert replica is not None
    return replica


def require_reachable(node: NodeFacade, job: Job, replica: Replica, source: Directory) -> None:
    """Refuse to stop a replica for files that cannot be fetched now."""
    seen = node.peers.table().nodes.get(source.node)
    if seen is None or seen.state not in ("alive", "suspect"):
        host = node_name(node.cluster.state, source.node)
        name = f"{job.name}.{replica.index}"
        without = f"; to start without them, run gpulayer job move {name} --empty" if job.spec.stateful else ""
        raise Refused(f"the files of {name} are on {host}, which is down", hint=f"bring {host} back{without}")


def _require_suitable(state: ClusterState, job: Job, replica: Replica, target: NodeId) -> None:
    """Refuse a node on which the replica could never start. One that is merely full or cordoned is worth the wait."""
    node = state.nodes[target]
    if not job.spec.may_run_on(node.name):
        hint = f"change them with gpulayer job update {job.name}, which also moves the files"
        raise Refused(f"the options of {job.name} do not allow the node {node.name}", hint=hint)
    if is_closed(state, job.owner, node.name) and node.name not in kept_hosts_for(state, job, job.spec):
        team = team_of_host(state, node.name)
        hint = team_hint([OwnedByTeam(node=node.name, team=team)])
        raise Refused(f"{job.name} cannot run on {node.name}, which the team {team} owns", hint=hint)
    if node.lost_at_utc is not None:
        raise Refused(f"{node.name} is down", hint="see gpulayer node list")
    for other in () if job.spec.shares_nodes else job.wanted:
        if other.index != replica.index and required_node(state, job, other) == target:
            message = f"{node.name} already has {job.name}.{other.index}"
            raise Refused(message, hint="each replica needs its own node, unless the service has --spread any")
    found = fit(without_weights(job.spec).requirements, node, left_of(node))
    if not isinstance(found, Choice) and is_permanent(found):
        why = explain(replace(found, node=node.name))
        raise Refused(f"{job.name} cannot run on {node.name}: {why}", hint="see gpulayer resources list")
