"""Jobs as the nodes' records tell of them: what a node knows without the log.

No more than names, ids and the replicas that nodes have: what waits, or has ended, is in no record. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.ids import JobId
from gpulayer.model.job import JobSpec
from gpulayer.model.node_view import NodeSeen, Table
from gpulayer.model.record import ReplicaRecord


class KnownReplica(Struct, frozen=True, kw_only=True):
    """The instance that stands for a replica: the oldest ready one on a live node, else the newest.

    That matches the leader's choice (core/leader/duplicate_replicas.py): an old instance serves until it is told to
    stop, because its successor may still be rolled back.
    """

    attempt: int
    node: NodeSeen
    said: ReplicaRecord

    @property
    def merit(self) -> tuple[bool, bool, int]:
        is_ready = self.said.status.state == "ready"
        is_serving = is_ready and self.node.is_verified
        return is_ready, is_serving, -self.attempt if is_serving else self.attempt


class KnownJob(Struct, frozen=True, kw_only=True):
    id: JobId
    name: str
    replicas: Mapping[int, KnownReplica] = {}
    """By index; those that no node tells of are left out."""

    @property
    def newest_start_utc(self) -> float:
        return max((replica.said.status.started_at_utc or 0.0 for replica in self.replicas.values()), default=0.0)

    @property
    def is_verified(self) -> bool:
        return any(replica.node.is_verified for replica in self.replicas.values())


def known_jobs(table: Table) -> dict[JobId, KnownJob]:
    names: dict[JobId, str] = {}
    found: dict[JobId, dict[int, KnownReplica]] = {}
    for seen in table.nodes.values():
        for attempt, said in seen.replicas.items():
            job, index = attempt.replica.job, attempt.replica.index
            names[job] = said.job_name
            replicas = found.setdefault(job, {})
            known, found_here = replicas.get(index), KnownReplica(attempt=attempt.attempt, node=seen, said=said)
            if known is None or known.merit < found_here.merit:
                replicas[index] = found_here
    return {job: KnownJob(id=job, name=names[job], replicas=replicas) for job, replicas in found.items()}


def as_agreed(jobs: Mapping[JobId, KnownJob]) -> ClusterState:
    """These jobs in the words of the log, enough to find where their replicas are: what they run is in no record."""
    return ClusterState(jobs={id: _as_agreed(known) for id, known in jobs.items()})


def _as_agreed(known: KnownJob) -> Job:
    newest = max(known.replicas.values(), key=lambda replica: replica.said.revision)
    is_batch = newest.said.kind == "batch"
    count = max(known.replicas) + 1
    return Job(
        id=known.id,
        name=known.name,
        revision=newest.said.revision,
        spec=JobSpec(
            kind="batch" if is_batch else "service",
            name=known.name,
            argv=("not known here",),
            replicas=count,
            restart="never" if is_batch else "always",
        ),
        submitted_at_utc=0.0,
        submitted_at_index=0,
        replicas=tuple(
            Replica(index=index, attempts=found.attempt, last_node=found.node.id)
            if (found := known.replicas.get(index)) is not None
            else Replica(index=index)
            for index in range(count)
        ),
    )


def resolve_known_job(jobs: Mapping[JobId, KnownJob], text: str) -> KnownJob | None:
    """By its whole name, or else its id; None where no record has it. The beginning of a name may be all of another's,
    which waits and so is in no record: only the log tells. Of jobs of one name, of which the log has one that lives,
    the one whose nodes are there and that started last."""
    named = [job for job in jobs.values() if job.name == text]
    if named:
        return max(named, key=lambda job: (job.is_verified, job.newest_start_utc, job.id))
    return jobs.get(JobId(text))
