"""Choose what `job stop` does with a replica that cannot start in its directory."""

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.commands import StopReplica, TryOtherDirectory
from gpulayer.core.cluster.services.directory_trials import has_only_failed, next_trial
from gpulayer.model.state.cluster import Job


def stop_command(node: NodeFacade, job: Job, index: int, *, shrinks: bool) -> StopReplica | TryOtherDirectory:
    """Return the command for `job stop`. A plain stop hands the same directory to the next instance."""
    replica = job.find_replica(index)
    instance = None if replica is None else replica.assignment
    if instance is not None and not shrinks and next_trial(node.cluster.state, job, instance, is_requested=True):
        status = node.peers.statuses().get(instance.id)
        if status is not None and has_only_failed(job.spec, status):
            return TryOtherDirectory(attempt=instance.id, is_requested=True)
    return StopReplica(job=job.id, replica=index, shrinks=shrinks)
