"""Repeat a job with one change: another command, or only one of its tasks. Pure.

Such a *variant* is another experiment, and not a further run of the same one. It gets a name and a directory of its
own, so that `grid.2` still means the original, and no model or later job takes its results for the original's.
"""

import shlex
from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import free_name
from gpulayer.core.views.resolve import check_replica
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.names.variant_names import variant_name
from gpulayer.model.state.cluster import ClusterState, Job


def check_variant(job: Job, task: int | None, *, failed: bool, resume: bool) -> None:
    """Raise GpulayerError unless the job, or this task of it, can be repeated as a variant."""
    if job.spec.kind != "batch":
        message = f"{job.name} is a service, which a rerun can only repeat as it was"
        raise Refused(message, hint="use gpulayer submit --service for another command")
    if resume:
        message = "--resume continues the same job, so it takes neither a task nor a command"
        hint = "omit --resume, or submit a new job"
        if job.spec.snapshot is not None:
            hint = f"to start from its outputs: gpulayer run --after-any {job.name} --same-code COMMAND"
        elif job.spec.checkpoint is not None:
            after = f"--after-any {job.name}:{job.spec.checkpoint}"
            hint = f"use gpulayer submit {after} for a new job that finds the checkpoint in $GPULAYER_INPUTS"
        raise InvalidRequest(message, hint=hint)
    if task is None:
        return
    if job.tasks is None:
        raise InvalidRequest(f"{job.name} is not an array, so it has no tasks", hint=f"rerun the whole job, {job.name}")
    if failed:
        raise InvalidRequest("--failed selects the tasks itself", hint=f"omit either --failed or the .{task}")
    check_replica(job, task)
    ended = ranges.joined((job.tasks.succeeded, job.tasks.failed, job.tasks.cancelled))
    if job.is_live and not ranges.contains(ended, task):
        hint = f"wait for it, or cancel it first with gpulayer job stop {job.name}.{task}"
        raise Refused(f"task {job.name}.{task} has not ended", hint=hint)


def as_variant(state: ClusterState, spec: JobSpec, command: Sequence[str] | None, task: int | None) -> JobSpec:
    """Raises InvalidRequest. A single task stays in an array of the same size, so that its variables are the same."""
    taken = {job.name for job in state.jobs.values()}
    spec = replace(
        spec,
        name=free_name(taken, variant_name(spec.name, task)),
        argv=spec.argv if command is None else tuple(command),
        indices=spec.indices if task is None else str(task),
        reuse=None,  # it would take over the original's directory, with its results
    )
    return spec


def require_no_kept_results(earlier: Job, spec: JobSpec) -> None:
    """Raise Refused if a rerun would write over the files of a kept job, which are in the user's own directory."""
    if earlier.results.is_kept and spec.origin is not None and spec.snapshot is None:
        message = f"{earlier.name} is kept, and a rerun would overwrite its results in {spec.workdir}"
        raise Refused(
            message, hint=f"run it in a private copy: gpulayer job rerun {earlier.id} -- {shlex.join(spec.argv)}"
        )


def other_revision_notes(earlier: JobSpec, spec: JobSpec) -> list[str]:
    """A rerun looks its models up again, so its score may belong to other weights."""
    before = {used.name: used for used in earlier.used_models}
    changed = (used for used in spec.used_models if before.get(used.name, used) != used)
    return [
        f"{used.name} has changed since the earlier job; this one uses its revision {used.revision}" for used in changed
    ]


def shared_directory_notes(earlier: Job, spec: JobSpec) -> list[str]:
    """Only a sandbox or a snapshot can be made again. A --workdir is the user's own."""
    if spec.workdir is None or spec.image is not None or spec.snapshot is not None:
        return []
    return [f"it works in the same directory as {earlier.name}, and may overwrite its results"]
