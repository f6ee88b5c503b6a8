"""List the needed files that stay on a node when it is drained, leaves, or is removed."""

from collections import defaultdict
from contextlib import suppress
from itertools import islice
from pathlib import Path

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.views.directories import directories_of
from gpulayer.core.views.needed_files import needed_on, results_on
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.hosts import stateful_replicas_on
from gpulayer.model.state.replicas import Replica
from gpulayer.wire.api.directories import JobDirectoryJson, StayingFilesJson, directory_to_json
from gpulayer.wire.api.jobs import Named

LISTED_MAX = 100
REPLICAS_NAMED_MAX = 5
# The sandboxes of a job are named one by one up to this number, and otherwise with a `*`.
SANDBOXES_NAMED_MAX = 5
# Without a leader, `leave` itself fails with the better message.
SURVEY_SECONDS_MAX = 10.0


def require_no_stateful_files(state: ClusterState, node: NodeId, command: str, *, is_down: bool = False) -> None:
    """Refuse to take a node out of the cluster while a stateful replica depends on it. `command` is what was asked."""
    replicas = stateful_replicas_on(state, node)
    names = [f"{job.name}.{replica.index}" for job, replica in replicas]
    if not names:
        return
    listed = ", ".join(names[:REPLICAS_NAMED_MAX]) + (" and more" if names[REPLICAS_NAMED_MAX:] else "")
    message = f"{state.nodes[node].name} has the only copy of the files of the stateful {listed}"
    unloaded = [f"{job.name}.{replica.index}" for job, replica in replicas if not _loads_elsewhere(replica, node)]
    if is_down and not unloaded:
        # A load waits until the node is lost, which never happens while most nodes are unreachable.
        removal = f"gpulayer {command} --abandon-files --abandon-replicas"
        raise Refused(message, hint=f"if the host is gone, run {removal}; the files that you have loaded are kept")
    if is_down:
        rescue = f"bring it back, or first start each from a save with gpulayer job files {unloaded[0]} --load FILE"
    elif len(state.nodes) > 1:
        rescue = f"while the node is up, move them with gpulayer job move {names[0]} NODE"
    else:
        rescue = f"copy them with gpulayer job cp {names[0]}:. DIR"
    outcome = "cancel the node's jobs" if "--stop-all" in command else "start empty"
    raise Refused(message, hint=f"{rescue}; to give them up and {outcome}, run gpulayer {command} --abandon-files")


def _loads_elsewhere(replica: Replica, node: NodeId) -> bool:
    """Return whether the replica waits to start with files that were loaded onto another node."""
    start = replica.next_start
    return start is not None and start.load is not None and start.node != node


def directories_on(state: ClusterState, node: NodeId) -> list[JobDirectoryJson]:
    """Return the directories on a node that live services need."""
    names = {node: state.nodes[node].name}
    services = (job for job in state.live_jobs() if job.spec.kind == "service" and job.stopping is None)
    found: list[JobDirectoryJson] = []
    for job in sorted(services, key=lambda each: (each.name, each.id)):
        for view in directories_of(job, names):
            may_have_files = job.spec_of(view.revision).may_own_files or view.state == "kept"
            if may_have_files and view.state != "released":
                # Every user may ask about a drain.
                found.append({**directory_to_json(view), "workdir": None, "job": job.id, "name": job.name})
    return found[:LISTED_MAX]


def ended_jobs_on(state: ClusterState, node: NodeId) -> list[Named]:
    return [{"id": job.id, "name": job.name} for job in results_on(state, node)]


def files_on_absent_node(state: ClusterState, node: NodeId) -> list[StayingFilesJson]:
    """Return the needed files that the state knows to be on a node, with paths in its data directory."""
    found: dict[str, StayingFilesJson] = {}
    for job, need in needed_on(state, node):
        sandboxes = ["*"] if need.places is None else [f"{each.replica}.{each.attempt}" for each in need.places]
        for path in (f"sandboxes/{job.id}.{each}/work" for each in sandboxes):
            found.setdefault(path, {"job": job.id, "name": job.name, "reason": need.reason, "path": path})
    return list(islice(found.values(), LISTED_MAX))


async def files_here(node: NodeFacade) -> list[StayingFilesJson]:
    """Return this node's needed files. It knows every task of an array that has run here, unlike the state."""
    groups = defaultdict[tuple[JobId, str, str], list[Path]](list)
    with trio.move_on_after(SURVEY_SECONDS_MAX), suppress(GpulayerError, OSError):
        for sandbox, need in await node.disk.needed_sandboxes():
            attempt = AttemptId(ReplicaId(sandbox.job, sandbox.replica), sandbox.attempt)
            path = node.replicas.supervisor.sandbox_path(attempt)
            groups[sandbox.job, sandbox.job_name, need.reason].append(path)
    found: list[StayingFilesJson] = []
    for (id, name, reason), sandboxes in sorted(groups.items()):
        for each in sorted(sandboxes) if len(sandboxes) <= SANDBOXES_NAMED_MAX else [sandboxes[0].with_name(f"{id}.*")]:
            found.append({"job": id, "name": name, "reason": reason, "path": f"{each}/work"})
    return found[:LISTED_MAX]
