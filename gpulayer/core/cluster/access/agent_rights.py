"""Decide whether an agent's token may still start work, and what its jobs may have. Pure."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.model.access.agents import END_TEXTS, EndCause
from gpulayer.model.access.logins import expiry_of
from gpulayer.model.access.standing import record_of
from gpulayer.model.errors import PermissionDenied, Refused
from gpulayer.model.ids import NAME_LENGTH_MAX, TokenId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.files.save_time import SAVE_SECONDS_MAX
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import name_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import format_duration


def end_of(state: ClusterState, id: TokenId, now_utc: float) -> EndCause | None:
    """Return why the token can start nothing more, also if the leader has yet to commit that."""
    agent = state.agents.get(id)
    token = state.tokens.get(id)
    if agent is not None and agent.end is not None:
        return agent.end
    if agent is None or token is None:
        return "revoked"
    if expiry_of(token) <= now_utc or record_of(state, token.user).has_ended:
        return "time"
    is_spent = agent.gpu_hours_max is not None and agent.gpu_time.hours_at(now_utc) >= agent.gpu_hours_max
    return "budget" if is_spent else None


def refusal_of_work(state: ClusterState, id: TokenId | None) -> Rejected | None:
    if id is None or (cause := end_of(state, id, state.time_utc)) is None:
        return None
    message = f"the agent's token {id} {END_TEXTS[cause]}, so it can start nothing more"
    remedies = {
        "budget": f"raise its budget, with gpulayer token update {id} --gpu-hours N",
        "time": f"extend it, with gpulayer token update {id} --for TIME",
        "revoked": "create another token",
    }
    hint = f"report what gpulayer job list --all --sort KEY shows; only a person can {remedies[cause]}"
    return Rejected(code="refused", message=message, hint=hint)


def within_bounds(state: ClusterState, id: TokenId | None, spec: JobSpec, before: JobSpec | None = None) -> JobSpec:
    """Return a specification as an agent may have it. Raises GpulayerError. What its person has set may stay."""
    if id is None:
        return spec
    if (refusal := refusal_of_work(state, id)) is not None:
        raise error_of(refusal)
    default = OPTIONS["priority"].default
    if spec.priority > max(default, before.priority if before else 0):
        message = f"priority: an agent's token cannot raise it above the default of {default}"
        raise PermissionDenied(message, hint="omit --priority", field="priority")
    allowed = {*state.agents[id].secret_names, *map(name_of, before.secrets if before else ())}
    if not allowed.issuperset(map(name_of, spec.secrets)):
        message = f"secret: this agent's token may use only these secrets: {', '.join(sorted(allowed)) or 'none'}"
        raise PermissionDenied(message, hint="a person names them with token create --secret NAME", field="secrets")
    _check_time_to_stop(spec, before)
    _check_leaves_routes_alone(state, spec, before)
    return _with_own_reuse(spec, id)


def _check_time_to_stop(spec: JobSpec, before: JobSpec | None) -> None:
    """The token's end would cut a longer time short (agents.py)."""
    for name in ("stop_grace_seconds", "pre_stop_timeout_seconds", "drain_timeout_seconds"):
        option = OPTIONS[name]
        seconds = option.value_in(spec)
        is_new = before is None or seconds != option.value_in(before)
        if is_new and (seconds or 0.0) > SAVE_SECONDS_MAX:
            message = f"{option.cli}: an agent's job may take at most {format_duration(SAVE_SECONDS_MAX)} to stop"
            raise PermissionDenied(message, hint="use a shorter time", field=option.json)


def _check_leaves_routes_alone(state: ClusterState, spec: JobSpec, before: JobSpec | None) -> None:
    """A route finds its target by name and owner, so it would lead to a trial with a stopped model's name."""
    names = {spec.name, *spec.models} if spec.models else set()
    if before is not None and before.models:
        names -= {before.name, *before.models}
    for route in state.routes.values():
        if taken := names & {route.name, *(binding.name for binding in route.bindings)}:
            message = f"the route {route.name} uses the name {min(taken)}, so an agent cannot serve a model under it"
            raise PermissionDenied(message, hint="choose another name with --model and --name")


def as_rerun_by(state: ClusterState, id: TokenId | None, job: Job, spec: JobSpec, *, continues: bool) -> JobSpec:
    """Keep a person's rerun of their agent's job apart from the agent's. Raises GpulayerError."""
    if job.agent is None:
        return spec
    # A rerun that continues the work may do so in the same directory.
    reruns = (each for each in state.jobs.values() if each.first_run == (job.first_run or job.id))
    for other in reruns if continues else ():
        if other.agent != id and (other.is_live or id is not None):
            by = f"{other.owner}'s agent" if other.agent else other.owner
            raise Refused(f"{by} has already run {job.name} again, as {other.id}", hint="submit a new job instead")
    if id is None and spec.reuse is not None:
        return replace(spec, reuse=spec.reuse.replace(job.agent, "rerun"))
    return within_bounds(state, id, spec)


def _with_own_reuse(spec: JobSpec, id: TokenId) -> JobSpec:
    """--reuse takes a directory over, with its results. That must never be a directory of the person's jobs."""
    if spec.reuse is None or spec.reuse.endswith(id):
        return spec
    key = f"{spec.reuse}-{id}"
    if len(key) > NAME_LENGTH_MAX:
        message = f"reuse: an agent's key may have {NAME_LENGTH_MAX - len(id) - 1} characters"
        raise PermissionDenied(message, hint="use a shorter one", field="reuse")
    return replace(spec, reuse=key)
