"""Find the ended jobs whose files `job prune --free` must leave, because another job needs them. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.core.results import plan_of
from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import ClusterState, Job

_SANDBOX_PATH = re.compile(r"/(j-[a-z0-9]{1,32})\.[0-9*]")
_REUSED_PATH = re.compile(r"/sandboxes/reused/([a-z0-9-]+)")


def needed_files(state: ClusterState, candidates: Collection[EndedJob]) -> dict[JobId, str]:
    """Return the candidates whose files must stay, each with the name of a job that needs them."""
    by_id: dict[str, str] = {}
    by_reuse_key: dict[str, str] = {}
    pruned = {candidate.id for candidate in candidates}
    staying = {job.id for job in state.jobs.values() if job.is_kept or job.id not in pruned}
    for job in state.jobs.values():
        paths = _paths_of(job)
        ids = _SANDBOX_PATH.findall(paths)
        keys = _REUSED_PATH.findall(paths)
        # An ended job whose --workdir is in a sandbox stays listed too, because nothing else records that directory.
        if job.is_live or ids or keys:
            ids.append(job.id)
        if job.is_live:
            ids += [source.job for source in job.spec.inputs]
            ids += job.pending.sources if job.pending else ()
            ids += _resumed_by(state, job)
        if job.id in staying and job.spec.reuse is not None:
            keys.append(job.spec.reuse)
        by_id.update(dict.fromkeys(ids, job.name))
        by_reuse_key.update(dict.fromkeys(keys, job.name))

    # The results of an array are completed from its earlier runs.
    names = {candidate.name for candidate in candidates}
    for job in state.jobs.values():
        is_needed = job.id in by_id or job.id in staying
        if is_needed and job.tasks is not None and job.name in names:
            for run in plan_of(state, job).runs:
                by_id.setdefault(run.job, job.name)

    found = {}
    for candidate in candidates:
        if needed_by := by_id.get(candidate.id) or by_reuse_key.get(candidate.reuse or ""):
            found[candidate.id] = needed_by
    return found


def awaited_sources(state: ClusterState) -> dict[JobId, str]:
    """Return the jobs whose files are yet to be stored as weights, each with the name of a job that waits for them."""
    return {id: job.name for job in state.live_jobs() if job.pending for id in job.pending.sources}


def live_inputs(state: ClusterState) -> set[JobId]:
    """Return the jobs that a live job resumes or takes inputs from, with the earlier runs of such an array."""
    found = set[JobId]()
    for job in state.live_jobs():
        found.update(JobId(source.job) for source in job.spec.inputs)
        found.update(_resumed_by(state, job))
    for id in list(found):
        source = state.jobs.get(id)
        if source is not None and source.tasks is not None:
            found.update(run.job for run in plan_of(state, source).runs)
    return found


def used_by_live_jobs(state: ClusterState) -> set[str]:
    """Return the jobs that a live job resumes, or whose sandbox it names."""
    found = set[str]()
    for job in state.live_jobs():
        found.update(_SANDBOX_PATH.findall(_paths_of(job)), _resumed_by(state, job))
    return found


def _paths_of(job: Job) -> str:
    """Return the text in which a job may name a path that it depends on."""
    texts = [job.spec.workdir or ""]
    if job.is_live:
        texts += job.spec.argv
        texts += [value for _, value in job.spec.env]
    return "\n".join(texts)


def _resumed_by(state: ClusterState, job: Job) -> list[JobId]:
    """Return the whole chain, because a job that never saved passes on the checkpoint that it was given."""
    chain = []
    heir: Job | None = job
    while heir is not None and heir.resumes is not None:
        chain.append(heir.resumes)
        heir = state.jobs.get(heir.resumes)
    return chain
