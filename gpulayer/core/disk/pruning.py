"""Describe pruned jobs and their files, as the leader and the nodes exchange them. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Literal

from msgspec import Struct

from gpulayer.core.disk.needed_files import SANDBOX_PATH, earlier_runs, paths_of
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.cluster import ClusterState, Job

_REUSED_PATH = re.compile(r"/sandboxes/reused/([a-z0-9-]+)")


class EndedJob(Struct, frozen=True, kw_only=True):
    """What `job prune` selects by. A node remembers it for as long as it has files of the pruned job."""

    id: JobId
    name: str
    owner: str
    user: str | None
    result: str
    ended_at_utc: float
    reuse: str | None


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
    assert job.outcome is not None
    return EndedJob(
        id=job.id,
        name=job.name,
        owner=job.owner,
        user=job.spec.requirements.user,
        result=job.outcome.result,
        ended_at_utc=job.ended_at_utc or 0.0,
        reuse=job.spec.reuse,
    )


def shared_files(state: ClusterState, candidates: Collection[EndedJob]) -> dict[JobId, str]:
    """Return the candidates whose files are also another job's, each with that job's name.

    Such files need not be needed (needed_files.py). But whoever deletes one job's files does not mean the other's.
    """
    by_id: dict[str, str] = {}
    by_reuse_key: dict[str, str] = {}
    pruned = {candidate.id for candidate in candidates}
    staying = {job.id for job in state.jobs.values() if job.is_kept or job.id not in pruned}
    for job in state.jobs.values():
        paths = paths_of(job)
        ids = SANDBOX_PATH.findall(paths)
        keys = _REUSED_PATH.findall(paths)
        # An ended job whose --workdir is in a sandbox stays listed too, because nothing else records that directory.
        if job.is_live or ids or keys:
            ids.append(job.id)
        if job.id in staying and job.spec.reuse is not None:
            keys.append(job.spec.reuse)
        by_id.update(dict.fromkeys(ids, job.name))
        by_reuse_key.update(dict.fromkeys(keys, job.name))

    names = {candidate.name for candidate in candidates}
    namesakes = [job.id for job in state.jobs.values() if job.name in names and (job.id in by_id or job.id in staying)]
    for id, runs in earlier_runs(state, namesakes).items():
        for run in runs:
            by_id.setdefault(run, state.jobs[id].name)

    found = {}
    for candidate in candidates:
        if other := by_id.get(candidate.id) or by_reuse_key.get(candidate.reuse or ""):
            found[candidate.id] = other
    return found


def may_have_run_on(job: Job, node: NodeId) -> bool:
    """The state has the node of a replica's last attempt only, and forgets most tasks and surplus replicas."""
    if job.tasks is not None or job.spec.kind == "service":
        return True
    return any(replica.last_node == node or replica.attempts > 1 for replica in job.replicas)
