"""Tell the author of a rollback what it has kept, and which weights the service has now."""

import shlex

from msgspec.structs import replace

from gpulayer.core.cluster.services.rollbacks import (
    differing,
    kept_options,
    note_on_access,
    update_command,
    weights_of,
    with_other_weights,
)
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.access_options import ACCESS_OPTIONS
from gpulayer.model.jobs.services.earlier_specs import SCALING_OPTIONS
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import is_job_path, parse_job_path
from gpulayer.wire.api.dropped_settings import named_in, restoring_arguments
from gpulayer.wire.api.jobs import source_to_json
from gpulayer.wire.api.model_updates import changes_between
from gpulayer.wire.api.responses.job_actions import RollbackReportJson


def rollback_report(job: Job, revision: int, wanted: JobSpec, restored: JobSpec) -> RollbackReportJson:
    """`job` is from before the rollback to `revision`. `restored` is `wanted` without its wider access."""
    changes_weights = weights_of(restored) != weights_of(job.spec)
    notes = []
    if weights_of(restored) and changes_weights:
        notes.append(f"{job.name} returns to the weights of {_described(job, revision)}")
        if _first_revision_with(job, restored) > _first_revision_with(job, job.spec):
            notes.append(
                f"these weights are newer than those that they replace; to go further back, "
                f"see gpulayer job history {job.name}, and add --to N"
            )
        changes, _ = changes_between(job.spec, replace(restored, replicas=job.spec.replicas), ships_bundle=False)
        if others := [line for line in changes if not line.startswith("weights:")]:
            notes.append(f"these options go back too: {'; '.join(others)}")
    elif weights_of(restored):
        notes.append(f"the weights of {job.name} stay as they are{_way_to_earlier_weights(job, restored)}")
    if job.pending is not None:
        notes.append(_note_on_dropped_update(job, job.pending.spec))
    if access := note_on_access(restored, wanted):
        notes.append(access)
    return {
        "to": revision,
        "kept_access": [OPTIONS[name].json for name in kept_options(restored, wanted)],
        "changes_weights": changes_weights,
        "weight_sources": [source_to_json(source) for source in job.revisions.sources_of(revision)],
        "notes": notes,
    }


def _note_on_dropped_update(job: Job, pending: JobSpec) -> str:
    """Name the update that waited for another job's weights, with the command that queues it again."""
    if (request := waiting_request(pending)) is not None:
        command = ["serve", _as_typed(request["model"]), "--update", "--name", job.name, "--detach"]
        for adapter in request["lora"]:
            name = f"{adapter['name']}=" if adapter["name"] else ""
            command += ["--lora", name + _as_typed(adapter["model"])]
        settings = list(named_in(request))
        command += restoring_arguments(settings)
        unprinted = [each.name for each in settings if not each.words]
    else:
        command = ["job", "update", job.name, "--detach"]
        for reference in pending.requirements.weights:
            command += ["--weights", reference]
        unprinted = differing(job.spec, pending, [name for name in OPTIONS if hasattr(pending, name)])
    awaited = " and ".join(map(_as_typed, filter(is_job_path, pending.requirements.weights)))
    also = f" (it also set {', '.join(unprinted)}, which you must add)" if unprinted else ""
    return (
        f"the update that waited for {awaited} is dropped{also}; to queue it again, run gpulayer {shlex.join(command)}"
    )


def _as_typed(source: str) -> str:
    """A job is named by its id, because a later training may take its name."""
    if not is_job_path(source) or (path := parse_job_path(source)).patterns:
        return source
    return path.shown(path.job)


def _first_revision_with(job: Job, spec: JobSpec) -> int:
    """Return the first retained revision that has the weights of `spec`."""
    return next((past.number for past in job.past if weights_of(past.spec) == weights_of(spec)), job.revision)


def _way_to_earlier_weights(job: Job, restored: JobSpec) -> str:
    earlier = with_other_weights(job, job.revision)
    if earlier is None or job.revisions.owner_of(earlier.number) != job.owner:
        return ""
    what = f"those of {_described(job, earlier.number)}"
    command = f"gpulayer job rollback {job.name} --weights"
    # The author may have meant only the weights, and `--weights` keeps these options as this rollback leaves them.
    if undone := differing(job.spec, restored, (*ACCESS_OPTIONS, *SCALING_OPTIONS)):
        what += ", and the options that this rollback undoes"
        command = f"{update_command(job.spec, undone)} && {command}"
    return f"; to restore {what}, run {command}"


def _described(job: Job, revision: int) -> str:
    """Name a revision, and the trainings or else the references of its weights."""
    sources = [source_to_json(source)["text"] for source in job.revisions.sources_of(revision)]
    references = [reference.partition("#")[0] for reference in weights_of(job.spec_of(revision))]
    return f"revision {revision}, from {' and '.join(sources or references)}"
