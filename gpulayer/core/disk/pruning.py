"""Describe pruned jobs and their files, as the leader and the nodes exchange them. Pure."""

from typing import Literal

from msgspec import Struct

from gpulayer.model.access.principal import Principal
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.cluster import Job


class EndedJob(Struct, frozen=True, kw_only=True):
    """What `job prune` selects by. A node can describe an unlisted job for as long as it has its files."""

    id: JobId
    name: str
    owner: str
    user: str | None
    result: str
    ended_at_utc: float
    reuse: str | None
    snapshot: str | None = None
    agent: str | None = None
    kept_tasks: tuple[int, ...] = ()
    """Set if the job stays listed, and only its other tasks lose their files."""
    is_live: bool = False
    """It is a live service, which loses only the sandboxes that nothing needs."""

    @property
    def principal(self) -> Principal:
        return Principal(owner=self.owner, user=self.user, agent=self.agent)


class FilesQuery(Struct, frozen=True):
    """The leader's request to a node. Each action includes those before it."""

    jobs: tuple[EndedJob, ...]
    action: Literal["measure", "remember", "delete"]


class JobFiles(Struct, frozen=True, kw_only=True):
    """The sandboxes of one job on one node."""

    job: JobId
    directory: str
    left_bytes: int
    freed_bytes: int


def ended_job(job: Job) -> EndedJob:
    return EndedJob(
        id=job.id,
        name=job.name,
        owner=job.owner,
        user=job.spec.requirements.user,
        result="" if job.outcome is None else job.outcome.result,
        is_live=job.is_live,
        ended_at_utc=job.ended_at_utc or 0.0,
        reuse=job.spec.reuse,
        agent=job.agent,
        snapshot=None if job.spec.snapshot is None else job.spec.snapshot.directory,
    )


def may_have_run_on(job: Job, node: NodeId) -> bool:
    """The state has the node of a replica's last attempt only, and forgets most tasks and surplus replicas."""
    if job.tasks is not None or job.spec.kind == "service":
        return True
    return any(replica.last_node == node or replica.attempts > 1 for replica in job.replicas)
