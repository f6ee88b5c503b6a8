"""Describe the notebooks of people who have no access. Their nodes are asked for the sizes."""

from collections import defaultdict
from collections.abc import Iterable

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import nodes_that_are
from gpulayer.api.transfers.retention_requests import job_sizes
from gpulayer.core.cluster.instances import node_name
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.serving.notebooks import kept_milli, live_notebook
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI
from gpulayer.wire.api.responses.people import LeftNotebookJson, ListedOwner

# The list of people must not wait long for a slow disk. A node keeps what it has measured of a parked notebook.
SECONDS_MAX = 3.0


def has_no_access(person: ListedOwner) -> bool:
    """A person whose tokens were all revoked is still listed as active."""
    return person["state"] != "active" or (person["can_be_locked_out"] and not person["ways_in"])


async def left_notebooks(node: NodeFacade, people: Iterable[ListedOwner]) -> dict[str, LeftNotebookJson]:
    """Return the notebooks of those people who have no access, by owner."""
    state = node.cluster.state
    departed = (person["name"] for person in people if has_no_access(person))
    jobs = [job for name in departed if (job := live_notebook(state, name)) is not None]
    sizes = await _sizes_of(node, jobs)
    return {job.owner: _described(state, job, sizes.get(job.id)) for job in jobs}


def _described(state: ClusterState, job: Job, size_bytes: int | None) -> LeftNotebookJson:
    host = _host_of(job)
    return {
        "id": job.id,
        "name": job.name,
        "is_parked": job.is_parked,
        "gpus": kept_milli(job) / MILLI,
        "node": None if host is None else node_name(state, host),
        "size_bytes": 0 if host is None else size_bytes,
    }


def _host_of(job: Job) -> NodeId | None:
    """Return the node that has a notebook's files, or None if it has never started."""
    replica = job.replicas[0]
    return replica.last_node if replica.directory is None else replica.directory.node


async def _sizes_of(node: NodeFacade, notebooks: Iterable[Job]) -> dict[JobId, int]:
    """Return the bytes of each notebook whose node responds in time."""
    by_host = defaultdict[NodeId | None, list[JobId]](list)
    for job in notebooks:
        by_host[_host_of(job)].append(job.id)
    questions = {host: by_host[host] for host in nodes_that_are(node, "alive", "suspect") if host in by_host}
    answers = await job_sizes.on_each(node, questions, within_seconds=SECONDS_MAX)
    return {job: size for sizes in answers.found.values() for job, size in sizes.items()}
