"""Replace a replica's directory by an archive, in three steps:

1. `choose_target` chooses the node.
2. The session `stage` (api/jobs/sessions.py) sends the archive there, where it is unpacked and verified.
3. `restart_with_load` restarts the replica on that node. Until then, the replica has not been touched.
"""

import json
from typing import Annotated, TypedDict, cast

import msgspec
from msgspec import Meta, Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import ask_leader, own_request
from gpulayer.api.services.moves import chosen_replica
from gpulayer.core.cluster.commands import RestartWithFiles
from gpulayer.core.placement.fitting.load_target import nodes_for_load
from gpulayer.core.views.resolve import resolve_job, resolve_node
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.names.name_lists import NODE_NAME_PATTERN
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.wire.api.directories import RestoredJson
from gpulayer.wire.api.schema import doc


class LoadTargetBody(Struct, frozen=True, kw_only=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=REPLICAS_MAX)] | None, doc("May be omitted if the service has only one.")
    ] = None


class LoadBody(LoadTargetBody, frozen=True, kw_only=True):
    node: Annotated[str, Meta(pattern=f"^{NODE_NAME_PATTERN}$"), doc("The node that has staged the archive.")]
    load: Annotated[str, Meta(pattern="^[0-9a-f]{16}$", max_length=16), doc("From the result of the session `stage`.")]


class StagingNodeJson(TypedDict):
    replica: int
    node: Annotated[str, doc("The node on which to stage the archive.")]
    node_id: str


async def find_load_target(node: NodeFacade, job: JobId, body: LoadTargetBody) -> StagingNodeJson:
    """Ask the leader, as this node. The caller has checked the job's owner."""
    if node.cluster.leads:
        return choose_target(node, job, body.replica)
    head = own_request("POST", f"/v1/jobs/{job}/directories/load-target", msgspec.json.encode(body))
    return cast(StagingNodeJson, json.loads(await ask_leader(node, head)))


def choose_target(node: NodeFacade, name: str, index: int | None) -> StagingNodeJson:
    state = node.cluster.state
    job = resolve_job(state, name)
    replica = _loadable_replica(job, index)
    target = _suitable_nodes(node, job, replica)[0]
    return {"replica": replica.index, "node": state.nodes[target].name, "node_id": target}


async def restart_with_load(node: NodeFacade, name: str, body: LoadBody) -> RestoredJson:
    state = node.cluster.state
    job = resolve_job(state, name)
    replica = _loadable_replica(job, body.replica)
    target = resolve_node({each.id: each.name for each in state.nodes.values()}, body.node)
    if target not in _suitable_nodes(node, job, replica):
        raise Refused(f"{job.name}.{replica.index} can no longer start on {body.node}", hint="repeat the load")
    await node.cluster.propose(_restart(job, replica, target, body.load))
    previous = None if replica.directory is None else replica.directory.attempt
    return {"id": job.id, "name": job.name, "replica": replica.index, "previous_attempt": previous}


def _restart(job: Job, replica: Replica, target: NodeId, load: str) -> RestartWithFiles:
    current = replica.directory
    return RestartWithFiles(job=job.id, replica=replica.index, current=current, source=None, node=target, load=load)


def _loadable_replica(job: Job, index: int | None) -> Replica:
    if job.spec.kind != "service":
        raise Refused(f"{job.name} is a batch job, and only a service's directory can be replaced")
    if not job.is_live or job.stopping is not None:
        raise Refused(f"{job.name} has ended", hint="submit the service again, and load the files into the new one")
    if not job.spec.stateful:
        hint = f"first run gpulayer job update {job.name} --stateful"
        raise Refused(f"{job.name} is not stateful, so it would not keep the loaded files", hint=hint)
    if job.spec.workdir is not None and job.spec.image is None:
        hint = f"unpack the archive in {job.spec.workdir} with tar, while {job.name} is held"
        raise Refused(f"{job.name} works in its --workdir, which a load does not replace", hint=hint)
    return chosen_replica(job, index)


def _suitable_nodes(node: NodeFacade, job: Job, replica: Replica) -> list[NodeId]:
    alive = {each.id for each in node.peers.table().nodes.values() if each.state in ("alive", "suspect")}
    if found := nodes_for_load(node.cluster.state, job, replica, alive):
        return found
    raise Refused(f"no node that is up can run {job.name}.{replica.index}", hint=f"see gpulayer job status {job.name}")
