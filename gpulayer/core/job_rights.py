"""Decide what a job may do to other jobs through its socket, and what the jobs that it submits get. Pure."""

from msgspec.structs import replace

from gpulayer.model.errors import PermissionDenied
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import variable_of
from gpulayer.model.jobs.services.used_models import MODEL_VARIABLES
from gpulayer.model.state.cluster import Job

# The new job gets all that the submitting job has of these, as it would inherit the environment in Slurm.
_INHERITED_LISTS = ("secrets", "volumes", "weights")


def is_sibling(own: Job, other: Job) -> bool:
    """Return whether `other` is a batch job with the same owner and Unix account, and any agent that `own` has."""
    # Unlike its owner, a job without an account cannot reach the jobs that have one.
    has_same_account = other.spec.requirements.user == own.spec.requirements.user
    return other.spec.kind == "batch" and own.principal.owns(other.principal) and has_same_account


def as_submitted_by(parent: JobSpec, spec: JobSpec, *, has_account: bool) -> JobSpec:
    """Return the specification of a job that `parent` submits. Raises PermissionDenied if it asks for more."""
    if spec.kind != "batch":
        raise _denied("kind", "a job can submit only batch jobs")
    if any(":" in each for each in spec.dependencies):
        raise _denied("after", "a job cannot read the files of other jobs")
    for name, option in OPTIONS.items():
        wanted = option.value_in(spec)
        held = option.value_in(parent)
        is_held = set(wanted) <= set(held) if name in _INHERITED_LISTS else wanted == held
        if not (option.jobs_may_set or is_held or wanted == option.default_for("batch")):
            raise _denied(option.json, "a job cannot give another job what it does not have itself")
    own = parent.requirements
    requirements = replace(
        spec.requirements,
        volumes=own.volumes,
        weights=own.weights,
        # A job stays in its container, and within the limits that it was given.
        image=own.image,
        memory_limit_mib=own.memory_limit_mib,
        cpu_limit_milli=own.cpu_limit_milli,
        pids_limit=own.pids_limit,
    )
    # The submitting shell has the secrets as variables, whose values must not be stored with the new job.
    hidden = {*map(variable_of, parent.secrets), *parent.env_with_secrets}
    if parent.calls_models:
        hidden.update(MODEL_VARIABLES)
    for used in parent.used_services:  # their ports are only on the parent's node
        hidden.update(used.variables("", 0))
    return replace(
        spec,
        requirements=requirements,
        secrets=parent.secrets,
        env=tuple(each for each in spec.env if each[0] not in hidden),
        priority=min(spec.priority, parent.priority),
        needs_account=has_account,
        may_use_unshared=parent.may_use_unshared and bool(spec.uses),
        setup=parent.setup,  # a virtual environment is not shipped
    )


def _denied(field: str, problem: str) -> PermissionDenied:
    return PermissionDenied(f"{field}: {problem}", hint="remove it, or submit this job from outside", field=field)
