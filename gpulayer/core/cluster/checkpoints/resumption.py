"""Pass the checkpoints of an ended job on to a new job that resumes it (`job rerun --resume`).

The new job's replicas start with places that name the earlier job. The earlier job's files are only read, so it can be
resumed again.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.core.cluster.services.resumed_services import with_earlier_files
from gpulayer.model import ranges
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import TASK_CHECKPOINTS_MAX, Replica

_START_OVER = "omit --resume to start from the beginning"


def obstacle(earlier: Job) -> Rejected | None:
    """Return why an ended job cannot be resumed."""
    if earlier.outcome is None or earlier.outcome.result == "succeeded":
        why = "it has not ended" if earlier.outcome is None else "it succeeded"
    elif earlier.spec.checkpoint is None:
        why = f"it was submitted without {'--stateful' if earlier.spec.kind == 'service' else '--checkpoint'}"
    elif earlier.tasks is not None and len(earlier.tasks.checkpoints) >= TASK_CHECKPOINTS_MAX:
        why = f"the cluster tracks the checkpoints of fewer than {TASK_CHECKPOINTS_MAX} unfinished tasks of an array"
    elif not places_of(earlier):
        why = "no checkpoint of it is recorded"
    else:
        return None
    return Rejected(code="refused", message=f"job {earlier.name} cannot be resumed: {why}", hint=_START_OVER)


def places_of(earlier: Job) -> dict[int, tuple[Saved, ...]]:
    """Return the places of each replica's checkpoint, each with the job that wrote it."""
    own = earlier.tasks.checkpoints if earlier.tasks else ((each.index, each.checkpoints) for each in earlier.replicas)
    return {
        index: tuple(replace(each, job=each.job or earlier.id) for each in places) for index, places in own if places
    }


def resumed(state: ClusterState, command: SubmitJob, job: Job) -> Job | Rejected:
    """Return the new job with the checkpoints of the job that it resumes, or with a stateful service's files."""
    earlier = None if command.resumes is None else state.jobs.get(command.resumes)
    if earlier is None:
        return Rejected(code="not_found", message=f"job {command.resumes} has been removed", hint=_START_OVER)
    if (earlier.owner, earlier.spec.requirements.user) != (job.owner, job.spec.requirements.user):
        return Rejected(code="refused", message=f"the files of {earlier.name} belong to another owner")
    if earlier.spec.stateful:
        return with_earlier_files(state, earlier, job)
    if (rejection := obstacle(earlier)) is not None:
        return rejection
    places = {
        index: found[:1] if ranges.contains(command.without_copies, index) else found
        for index, found in places_of(earlier).items()
    }
    if job.tasks is None:
        replicas = tuple(replace(each, checkpoints=places.get(each.index, ())) for each in job.replicas)
        return replace(job, resumes=earlier.id, replicas=replicas)
    pending = tuple(each for each in sorted(places.items()) if ranges.contains(job.tasks.pending, each[0]))
    return replace(job, resumes=earlier.id, tasks=replace(job.tasks, checkpoints=pending))


def heirs(state: ClusterState) -> dict[tuple[JobId, int], Job]:
    """Return the live job that still needs an earlier job's checkpoint, by the earlier job and the replica's index."""
    found: dict[tuple[JobId, int], Job] = {}
    for job in state.live_jobs():
        if job.resumes is not None and job.stopping is None:
            for replica in _unfinished(job):
                found |= {(each.job, replica.index): job for each in replica.checkpoints if each.job is not None}
    return found


def _unfinished(job: Job) -> Iterator[Replica]:
    yield from job.replicas
    if (tasks := job.tasks) is not None:
        pending = (each for each in tasks.checkpoints if ranges.contains(tasks.pending, each[0]))
        yield from (Replica(index=index, checkpoints=places) for index, places in pending)
