"""Notice that a rerun would continue from the saves of another job. Pure.

A job from `gpulayer run --checkpoint saves` keeps its saves in the user's own directory. If a second job has used that
directory since the first was submitted, a rerun of the first finds whatever the second has left there.
"""

from __future__ import annotations

import posixpath

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.warnings import JobWarning, naming
from gpulayer.model.state.cluster import ClusterState, Job


def shared_checkpoint_warnings(state: ClusterState, earlier: Job, spec: JobSpec) -> tuple[JobWarning, ...]:
    """Return the warnings for `spec`, which is a rerun of `earlier`."""
    if _directory_of(spec) is None:
        return ()
    candidates = (job for job in state.jobs.values() if _shares_directory(job.spec, spec))
    others = [job for job in candidates if _first_run(job) != _first_run(earlier) and _has_run_since(job, earlier)]
    if not others:
        return ()
    others.sort(key=lambda job: job.submitted_at_index)
    names = [f"{job.name} ({job.id})" for job in others]
    fact = "its saves may be those of another job that has used the same checkpoint directory"
    text = naming(fact, names, "give each experiment a --checkpoint of its own")
    return (JobWarning(code="input_changed", text=text, replicas=()),)


def _directory_of(spec: JobSpec) -> str | None:
    if spec.origin is None or spec.origin.checkpoint is None or spec.workdir is None:
        return None
    return posixpath.normpath(posixpath.join(spec.workdir, spec.origin.checkpoint))


def _shares_directory(other: JobSpec, spec: JobSpec) -> bool:
    if other.origin is None or spec.origin is None or _directory_of(other) != _directory_of(spec):
        return False
    return not set(other.origin.nodes).isdisjoint(spec.origin.nodes)


def _first_run(job: Job) -> str:
    return job.first_run or job.id


def _has_run_since(job: Job, earlier: Job) -> bool:
    has_started = bool(job.attempts)
    return has_started and (job.ended_at_utc is None or job.ended_at_utc > earlier.submitted_at_utc)
