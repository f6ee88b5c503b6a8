"""Notice that a rerun gets other inputs than its owner would expect. Pure.

A rerun looks up the jobs that it runs after again, and finds its saves in the user's own directory. Three things may
have happened since the earlier job: another job has saved there, a job before it has been repaired with other code, or
such a job has been pruned. The rerun still starts, as it would in a shell, but it keeps a warning.
"""

import posixpath
from collections.abc import Iterator

from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.snapshot_paths import run_directory
from gpulayer.model.jobs.warnings import JobWarning, naming
from gpulayer.model.state.cluster import ClusterState, Job


def rerun_warnings(state: ClusterState, earlier: Job, spec: JobSpec) -> tuple[JobWarning, ...]:
    """Return the warnings for `spec`, which is a rerun of `earlier`."""
    checks = (_of_shared_checkpoint, _of_other_code, _of_pruned_jobs)
    texts = (text for check in checks for text in check(state, earlier, spec))
    return tuple(JobWarning(code="input_changed", text=text, replicas=()) for text in texts)


def _of_other_code(state: ClusterState, earlier: Job, spec: JobSpec) -> Iterator[str]:
    """For example, a training has failed, and was rerun with --current-code. Its evaluation still has the bug."""
    code = spec.code
    if code is None or code.snapshot is None or earlier.spec.code is None:
        return
    if code.identity != earlier.spec.code.identity:
        return  # it has got new code itself
    newer_ids = (JobId(id) for id in spec.dependencies if id not in earlier.spec.dependencies)
    newer_runs = (state.jobs[id] for id in newer_ids if id in state.jobs)
    # The evaluation may have been written after the submit of the training, whose code thus differed from the start.
    known = {job.spec.code.identity for job in (earlier, *_listed_dependencies(state, earlier)) if job.spec.code}
    codes = ((job.name, job.spec.code) for job in newer_runs if job.spec.code is not None)
    names = [name for name, other in codes if other.project == code.project and other.identity not in known]
    if names:
        fact = "it has the earlier job's code, and gets outputs of a later run with other code"
        yield naming(fact, names, "if those do not fit together, rerun it with --current-code")


def _listed_dependencies(state: ClusterState, job: Job) -> list[Job]:
    return [state.jobs[JobId(id)] for id in job.spec.dependencies if id in state.jobs]


def _of_pruned_jobs(state: ClusterState, earlier: Job, spec: JobSpec) -> Iterator[str]:
    old = earlier.spec.snapshot
    new = spec.snapshot
    if old is None or new is None:
        return
    snapshots = (job.spec.snapshot for job in _listed_dependencies(state, earlier))
    listed = {run_directory(snapshot.directory) for snapshot in snapshots if snapshot is not None}
    if listed.issuperset(map(run_directory, old.after)):
        return  # whatever has been pruned had no outputs for it
    has_earlier_files = old.directory in (new.directory, *new.after)
    pruned = [id for id in earlier.spec.dependencies if id not in state.jobs]
    if pruned and not has_earlier_files:
        fact = "it lacks the outputs that the earlier job got from a job which has been pruned"
        yield naming(fact, pruned, "if it needs them, submit both jobs again")


def _of_shared_checkpoint(state: ClusterState, earlier: Job, spec: JobSpec) -> Iterator[str]:
    if _directory_of(spec) is None:
        return
    candidates = (job for job in state.jobs.values() if _shares_directory(job.spec, spec))
    others = [job for job in candidates if _first_run(job) != _first_run(earlier) and _has_run_since(job, earlier)]
    others.sort(key=lambda job: job.submitted_at_index)
    if others:
        fact = "its saves may be those of another job that has used the same checkpoint directory"
        names = [f"{job.name} ({job.id})" for job in others]
        yield naming(fact, names, "give each experiment a --checkpoint of its own")


def require_own_checkpoint(state: ClusterState, spec: JobSpec, owner: str, *, has_saves: bool) -> None:
    """Raise Refused if a new job would resume from the saves of a job with another command or other code."""
    if (directory := _directory_of(spec)) is None:
        return
    sharing = (job for job in state.jobs.values() if _shares_directory(job.spec, spec))
    writers = (job for job in sharing if job.is_live or (has_saves and job.attempts))
    latest = max(writers, key=lambda job: job.submitted_at_index, default=None)
    if latest is None or (latest.spec.argv == spec.argv and not _has_other_sources(latest.spec, spec)):
        return
    name = latest.name if latest.owner == owner else "another owner's job"
    difference = "other code" if latest.spec.argv == spec.argv else "another command"
    message = f"the job would resume from the saves of {name} in {directory}, which has {difference}"
    raise Refused(message, hint="add --resume to continue from those saves; or give it a --checkpoint of its own")


def _has_other_sources(earlier: JobSpec, spec: JobSpec) -> bool:
    """Return False if that is unknown."""
    before, now = (each.code and each.code.sources for each in (earlier, spec))
    return bool(before and now and before != now)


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
