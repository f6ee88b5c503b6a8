"""Name the jobs whose work a job builds on, such as the training that an evaluation scores. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import ClusterState, Job


class EarlierJob(NamedTuple):
    id: str
    name: str
    task: int | None


def earlier_jobs(state: ClusterState, job: Job, task: int | None) -> list[EarlierJob]:
    """Return those that have made its weights or the weights of its models, and then those that it runs after."""
    sources = [*job.weight_sources, *(source for got in job.got_revisions for source in got.sources)]
    found = [EarlierJob(source.job, source.name, source.task) for source in sources]
    with_weights = {source.job for source in sources}
    for id in map(JobId, job.spec.dependencies):
        if id not in with_weights:
            own_task = task if id in job.spec.after_each else None
            tasks: Sequence[int | None] = job.spec.awaited_tasks_of(id) or (own_task,)
            found += (EarlierJob(id, _name_of(state, job, id), each) for each in tasks)
    return list(dict.fromkeys(found))


def _name_of(state: ClusterState, job: Job, id: JobId) -> str:
    """Of a pruned job, only an input still has the name."""
    if id in state.jobs:
        return state.jobs[id].name
    return next((each.name for each in job.spec.inputs if each.job == id), id)
