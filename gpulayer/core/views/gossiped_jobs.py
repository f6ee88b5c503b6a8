"""Reconstruct jobs from gossiped node records, for nodes that have no copy of the log.

Records hold only job names, ids and assigned replicas. Waiting and ended jobs are not in any record.
"""

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.views.groups import UNREACHED, as_listed
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.nodes.record import ReplicaRecord
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica, Tasks


class KnownReplica(Struct, frozen=True, kw_only=True):
    """The instance that stands for a replica: the oldest ready one on a live node, else the newest.

    That matches the leader's choice (core/leader/jobs/duplicate_replicas.py): an old instance serves until it is told
    to stop, because its successor may still be rolled back.
    """

    attempt: int
    node: NodeView
    reported: ReplicaRecord

    @property
    def merit(self) -> tuple[bool, bool, int]:
        is_ready = self.reported.status.state == "ready"
        is_serving = is_ready and self.node.is_verified
        return is_ready, is_serving, -self.attempt if is_serving else self.attempt


class KnownJob(Struct, frozen=True, kw_only=True):
    """A job that appears in at least one node record."""

    id: JobId
    name: str
    replicas: Mapping[int, KnownReplica] = {}
    """By index. Replicas that no node reports are omitted."""

    @property
    def newest_start_utc(self) -> float:
        return max((replica.reported.status.started_at_utc or 0.0 for replica in self.replicas.values()), default=0.0)

    @property
    def is_verified(self) -> bool:
        return any(replica.node.is_verified for replica in self.replicas.values())


def known_jobs(table: Table) -> dict[JobId, KnownJob]:
    names: dict[JobId, str] = {}
    found: dict[JobId, dict[int, KnownReplica]] = {}
    reachable = (seen for seen in table.nodes.values() if seen.state not in UNREACHED)
    of_ranks = {id: each.status for seen in reachable for id, each in seen.replicas.items() if each.ranks > 1}
    for seen in table.nodes.values():
        for attempt, reported in seen.replicas.items():
            job = attempt.replica.job
            index = attempt.replica.index
            names[job] = reported.job_name
            if reported.ranks > 1:
                reported = replace(reported, status=as_listed(reported.status, reported.ranks, of_ranks.get))
            replicas = found.setdefault(job, {})
            known = replicas.get(index)
            found_here = KnownReplica(attempt=attempt.attempt, node=seen, reported=reported)
            if known is None or known.merit < found_here.merit:
                replicas[index] = found_here
    return {job: KnownJob(id=job, name=names[job], replicas=replicas) for job, replicas in found.items()}


def as_cluster_state(jobs: Mapping[JobId, KnownJob]) -> ClusterState:
    """Return a stub ClusterState that is sufficient to locate these jobs' replicas. Records carry no job specs."""
    return ClusterState(jobs={id: _as_agreed(known) for id, known in jobs.items()})


def _as_agreed(known: KnownJob) -> Job:
    newest = max(known.replicas.values(), key=lambda replica: replica.reported.revision)
    is_batch = newest.reported.kind == "batch"
    count = max(known.replicas) + 1
    is_array = count > REPLICAS_MAX
    return Job(
        id=known.id,
        name=known.name,
        revision=newest.reported.revision,
        spec=JobSpec(
            kind="batch" if is_batch else "service",
            name=known.name,
            argv=("not known here",),
            replicas=1 if is_array else count,
            restart="never" if is_batch else "always",
        ),
        submitted_at_utc=0.0,
        submitted_at_index=0,
        replicas=tuple(
            Replica(index=index, attempts=found.attempt, last_node=found.node.id)
            if (found := known.replicas.get(index)) is not None
            else Replica(index=index)
            for index in (sorted(known.replicas) if is_array else range(count))
        ),
        tasks=Tasks() if is_array else None,
    )


def resolve_known_job(jobs: Mapping[JobId, KnownJob], text: str) -> KnownJob | None:
    """Return the job with this exact name or id, or None if no record has it.

    Prefixes are not resolved, because one may be the full name of a waiting job. Among jobs with the same name, prefer
    one on a live node, then the most recently started.
    """
    named = [job for job in jobs.values() if job.name == text]
    if named:
        return max(named, key=lambda job: (job.is_verified, job.newest_start_utc, job.id))
    return jobs.get(JobId(text))
