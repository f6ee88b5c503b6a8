"""Create an agent's token, describe it, and bound the keys and the weights that it asks for."""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.weights.weight_sets import stored_manifest
from gpulayer.core.cluster.access.agent_rights import end_of
from gpulayer.model.access.agents import Agent
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.people import ROLES_WITH_JOBS
from gpulayer.model.access.standing import signed_in_person, standing_of
from gpulayer.model.errors import NotFound, PermissionDenied
from gpulayer.model.ids import TokenId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.trees.weights import TOKEN_SECRET, parse_reference
from gpulayer.wire.api.responses.access import AgentJson


def new_agent(state: ClusterState, caller: Caller, gpu_hours: float | None, secrets: Sequence[str]) -> Agent:
    if caller.role not in ROLES_WITH_JOBS or not caller.name:
        message = f"an agent acts for a person who can run jobs, and the role {caller.role} cannot"
        parameters = {"role": caller.role, "needed": "submit"}
        raise PermissionDenied(message, hint="ask an admin for the role user", parameters=parameters)
    own = state.secrets.get(caller.name, {})
    if not own.keys() >= set(secrets):
        # The error does not repeat the name, which may be a value.
        message = f"secrets: {caller.name} has only these secrets: {', '.join(sorted(own)) or 'none'}"
        raise NotFound(message, hint="store another with gpulayer secret set NAME", field="secrets")
    return Agent(
        role="user" if caller.role == "user" else "submit",
        login=None if _has_signed_in(state, caller) else caller.token,
        secret_names=tuple(sorted(set(secrets))),
        gpu_hours_max=gpu_hours,
    )


def access_ends_utc(state: ClusterState, caller: Caller) -> float:
    """Return the latest end of a new agent. A sign-in may last only hours, so there it is that of the person's keys."""
    person = signed_in_person(state, caller.name) if _has_signed_in(state, caller) else None
    standing = standing_of(state, caller.name)
    ends = (
        caller.expires_at_utc if person is None else person.keys_lapse_at_utc,
        standing.end_date_utc,
        None if caller.digest else standing.account_ends_at_utc,
    )
    return min(filter(None, ends), default=math.inf)


def _has_signed_in(state: ClusterState, caller: Caller) -> bool:
    token = None if caller.token is None else state.tokens.get(caller.token)
    return token is not None and token.is_from_sign_in


def agent_json(node: NodeFacade, id: TokenId | None) -> AgentJson | None:
    state = node.cluster.state
    if id is None or (agent := state.agents.get(id)) is None:
        return None
    now_utc = node.cluster.time_utc()
    used = round(agent.gpu_time.hours_at(now_utc), 6)
    return {
        "gpu_hours": agent.gpu_hours_max,
        "gpu_hours_used": used,
        "gpu_hours_left": None if agent.gpu_hours_max is None else round(max(0.0, agent.gpu_hours_max - used), 6),
        "secrets": list(agent.secret_names),
        "ended_by": end_of(state, id, now_utc),
    }


def key_of_agent(state: ClusterState, caller: Caller, rules: KeyRules, job_name: str | None) -> KeyRules:
    """An agent's key opens its own services, and models. It never opens its person's notebook."""
    job = state.live_job_named(job_name or "")
    if job is not None and caller.owns(job):
        return rules
    if rules.manages or (job_name and (job is None or not job.spec.models)):
        message = "an agent's key can open models, but any other service and any management path only if it is its own"
        raise PermissionDenied(message, hint="name a running service of this token with --job")
    is_only_for_models = job_name or rules.scope or rules.limits.models
    return rules if is_only_for_models else replace(rules, scope="own_models")


async def check_private_weights(node: NodeFacade, caller: Caller, spec: JobSpec, before: JobSpec | None = None) -> None:
    """The nodes fetch weights with the owner's secret HF_TOKEN, although the job does not name it."""
    state = node.cluster.state
    agent = None if caller.agent is None else state.agents.get(caller.agent)
    if agent is None or TOKEN_SECRET in agent.secret_names or TOKEN_SECRET not in state.secrets.get(caller.name, {}):
        return
    added = set(spec.requirements.weights) - set(before.requirements.weights if before else ())
    for reference in sorted(each for each in added if each.startswith("hf://")):
        manifest = await stored_manifest(node, reference)
        if manifest is not None and manifest.is_private:
            message = f"weights: {parse_reference(reference).name} needs {TOKEN_SECRET}, which this agent's token lacks"
            hint = f"a person allows it with token create --secret {TOKEN_SECRET}"
            raise PermissionDenied(message, hint=hint, field="weights")
