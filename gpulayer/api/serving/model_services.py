"""Find the service that a repeated `serve` means, and refuse the jobs that it must leave alone."""

from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.api.http.caller import Caller
from gpulayer.core.cluster.applied import Rejected, error_of, namesake_of
from gpulayer.core.cluster.jobs.submission import admitted
from gpulayer.model.access.closed_services import must_rebind
from gpulayer.model.access.principal import Precedence
from gpulayer.model.errors import NotFound, PermissionDenied, Refused
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.weights import Reference, parse_reference
from gpulayer.wire.api.model_updates import changes_between, is_served_model
from gpulayer.wire.api.responses.models import ServedModelJson


def own_models(state: ClusterState, caller: Caller) -> list[Job]:
    """Return the served models that the caller's `serve` may update. For other people's, see `as_owner`."""
    own = (job for job in state.live_jobs() if _is_own(job, caller) and not job.stopping)
    return [replace(job, spec=job.revisions.intended_spec) for job in own if is_served_model(job.spec)]


def as_owner(state: ClusterState, caller: Caller, owner: str, name: str | None) -> Caller:
    """Return the caller for whom to plan, so that a job keeps its owner's account, secrets and limits."""
    if owner == caller.name:
        return caller
    if caller.role != "admin":
        raise PermissionDenied("only an admin can update another owner's model with serve", hint="remove --owner")
    for job in state.live_jobs():
        if job.owner == owner and name in (None, job.name) and is_served_model(job.spec):
            return Caller(role="submit" if job.spec.requirements.user is None else "user", name=owner)
    raise no_model_of(owner, name)


def no_model_of(owner: str, name: str | None) -> NotFound:
    which = f" as the job {name!s:.80}" if name else ""
    hint = f"--owner only updates a job; give its --name, which gpulayer job list --owner {owner} shows"
    return NotFound(f"{owner} serves no model{which}", hint=hint)


def notes_on_access(job: Job, kept: Mapping[str, object]) -> list[str]:
    notes = []
    for name, is_on in kept.items():
        flag = OPTIONS[name].cli
        if is_on:
            notes.append(f"{job.name} stays {flag}; to change that: gpulayer job update {job.name} --unset {flag}")
        else:
            command = f"gpulayer job update {job.name} --{flag}"
            notes.append(f"--{flag} stays off, because an update has turned it off; to change that: {command}")
    return notes


def _is_own(job: Job, caller: Caller) -> bool:
    # A job that its owner has submitted with another role runs under another account.
    # An agent's model ends with its token, so it cannot stand for the one that its person asks for.
    return job.principal == caller.principal


def service_for(state: ClusterState, caller: Caller, spec: JobSpec, *, is_named: bool) -> Job | None:
    """Return the service that `spec` updates, or None if it is new. Raises Refused if another job is in the way."""
    own = own_models(state, caller)
    service = next((job for job in own if job.name == spec.name), None)
    # Two organizations may each have a model of one name, and so the same job's name.
    if service is not None and not is_named and spec.models[0] not in service.spec.models:
        message = f"the job {service.name} already serves another model, {service.spec.models[0]}"
        replacing = f"--name {service.name} --model {spec.models[0]}"
        hint = f"to serve both, choose another --name; to replace that model, add {replacing}"
        raise Refused(message, hint=hint, code="name_in_use")
    for other in state.live_jobs():
        if service is None or other.id != service.id:
            _check_not_in_the_way(state, caller, spec, other, is_own_model=any(job.id == other.id for job in own))
    return service


def notes_on_copies(state: ClusterState, caller: Caller, spec: JobSpec) -> list[str]:
    """Name the caller's jobs with the same weights. Another --model also renames the job, and so makes a new one."""
    model = parse_reference(spec.requirements.weights[0])
    return [
        f"this is a second copy beside your job {job.name}; to change that job instead, add --name {job.name}"
        for job in own_models(state, caller)
        if job.name != spec.name and _is_same_model(parse_reference(job.spec.requirements.weights[0]), model)
    ]


def _is_same_model(stored: Reference, planned: Reference) -> bool:
    # An upload's digest is not known yet, and its name is only that of its directory.
    return planned.scheme == "hf" and (stored.name, stored.patterns) == (planned.name, planned.patterns)


def _check_not_in_the_way(
    state: ClusterState, caller: Caller, spec: JobSpec, other: Job, *, is_own_model: bool
) -> None:
    """Raise Refused if the other job has the name of the planned job, or one of its models' names."""
    shared = next((name for name in other.spec.models if name in spec.models), None)
    # A URL has the job's name, so an exposed job keeps it from every owner.
    has_name = other.name == spec.name and (
        other.spec.is_exposed or other is namesake_of(state, spec.name, caller.name)
    )
    if shared is None and not has_name:
        return
    if other.stopping is not None:
        hint = f"wait until it has stopped: gpulayer job wait {other.id}"
        raise Refused(f"the earlier job {other.name} is still stopping", hint=hint, code="job_stopping")
    whose = _whose(caller, other)
    how_to_update = _how_to_reach(caller, other, shared)
    if shared is None:
        kind = "which serve has not made" if _is_own(other, caller) else "which serve does not change"
        raise Refused(
            f"the name {spec.name} is used by {whose} {other.id}, {kind}",
            hint=f"{how_to_update}otherwise choose another --name" if how_to_update else "choose another --name",
            code="name_in_use",
        )
    # The job's name follows the model's, unless it is given.
    hint = f"{how_to_update}to run a second copy, give it another name with --model NAME"
    if is_own_model:
        hint = f"to see or change that job, use --name {other.name}; {hint}"
    raise Refused(f"{shared} is already served by {whose} {other.name}", hint=hint, code="name_in_use")


def _whose(caller: Caller, other: Job) -> str:
    """Return the words that precede the job's name in a refusal."""
    if other.agent is not None and caller.principal.precedence_of(other.principal) is not Precedence.SELF:
        return f"an agent of {other.owner}, in the job"
    return "your job" if _is_own(other, caller) else f"{other.owner or 'another owner'}'s job"


def _how_to_reach(caller: Caller, other: Job, shared: str | None) -> str:
    """Return the start of a hint on how the caller can change or use the job in the way, or an empty string."""
    if caller.role == "admin" and other.owner not in ("", caller.name) and is_served_model(other.spec):
        return f"to change that job, use --owner {other.owner} --name {other.name}; "
    precedence = caller.principal.precedence_of(other.principal)
    if precedence is Precedence.OWN_AGENT:
        return f"it ends with the agent's token, so cancel {other.name} first to keep the model; "
    if (other.agent or caller.agent) and precedence is not Precedence.SELF and shared is not None:
        return f"a job can call it with --uses {shared}; "
    return ""


def compared(state: ClusterState, job: Job, spec: JobSpec, *, ships_bundle: bool, keeps_plan: bool) -> ServedModelJson:
    """Describe the update of `job` to `spec`. Raises a GpulayerError if no update can do that."""
    for option, old, new in (
        ("nodes", job.spec.ranks, spec.ranks),
        ("on-worker-loss", job.spec.on_worker_loss, spec.on_worker_loss),
    ):
        if old != new:
            hint = f"run gpulayer job cancel {job.name}, and then repeat this command"
            raise Refused(f"{option}: an update cannot change {job.name} from {old} to {new}", hint=hint)
    # The owner's limits lower some defaults, as they have done in the job.
    allowed = admitted(state, job.owner, spec, job.spec)
    if isinstance(allowed, Rejected):
        raise error_of(allowed)
    changes, restarts = changes_between(job.spec, allowed, ships_bundle=ships_bundle)
    if job.pending is not None and not changes:
        changes = ["weights: no longer waiting for those of another job"]
    if job.missing_update is not None:
        changes = [*changes, f"the missing update is given up ({job.missing_update.reason.text})"]
    return {
        "id": job.id,
        "name": job.name,
        "revision": job.revision,
        "keeps_plan": keeps_plan,
        "changes": changes,
        "restarts": restarts or must_rebind(state, job, allowed),
    }
