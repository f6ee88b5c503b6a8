"""Create or extend an agent's token, describe it, and bound the keys and the weights that it asks for."""

import math
import time
from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.weights.weight_sets import stored_manifest
from gpulayer.core.cluster.access.agent_rights import end_of
from gpulayer.core.cluster.commands import ExtendAgent
from gpulayer.core.cluster.scheduling import gpu_budgets
from gpulayer.model.access.agents import END_TEXTS, Agent
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.logins import expiry_of
from gpulayer.model.access.people import ROLES_WITH_JOBS
from gpulayer.model.access.principal import Principal
from gpulayer.model.access.standing import signed_in_person, standing_of
from gpulayer.model.errors import NotFound, PermissionDenied, Refused
from gpulayer.model.ids import TokenId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.trees.weights import TOKEN_SECRET, parse_reference
from gpulayer.model.units import format_time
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


async def extend(
    node: NodeFacade, caller: Caller, id: TokenId, gpu_hours: float | None, lasts_seconds: float | None
) -> list[str]:
    """Raise the limits of an agent's token, as far as a new token could have them. Return notes for the caller."""
    state = node.cluster.state
    token = state.tokens.get(id)
    if token is None or token.role != "agent":
        hint = "gpulayer token list shows the ids; a revoked token cannot be extended"
        raise NotFound(f"there is no agent's token {id!r:.80}", hint=hint)
    agent = state.agents[id]
    _check_may_extend(caller, token, agent)
    if gpu_hours is not None:
        _check_is_higher(agent, gpu_hours)

    notes = []
    expires_at_utc = None
    if lasts_seconds is not None:
        asked_utc = time.time() + lasts_seconds
        _check_is_later(token, asked_utc)
        # It never outlasts the login that has created it, which need not be the caller's.
        login_ends_utc = math.inf if agent.login is None else expiry_of(state.tokens[agent.login])
        expires_at_utc = min(asked_utc, access_ends_utc(state, caller), login_ends_utc)
        if expires_at_utc < asked_utc:
            notes.append("it ends early, together with your own access")
    await node.cluster.propose(ExtendAgent(token=id, expires_at_utc=expires_at_utc, gpu_hours_max=gpu_hours))

    now_utc = node.cluster.time_utc()
    if (cause := end_of(node.cluster.state, id, now_utc)) is not None:
        notes.append(f"it still cannot start a job, because it {END_TEXTS[cause]}")
    if (budget := gpu_budgets.low_budget(state, caller.name, now_utc)) is not None:
        notes.append(gpu_budgets.describe(caller.name, budget))
    return notes


def _check_may_extend(caller: Caller, token: Token, agent: Agent) -> None:
    """The bounds are those of the caller's own access, so not even an admin can stand in for the person."""
    is_its_person = Principal(owner=caller.name, agent=caller.agent).is_same(Principal(owner=token.user))
    could_create_it = caller.role in ("admin", "submit", agent.role)
    if not (is_its_person and could_create_it):
        hint = "ask that person to run this command"
        raise PermissionDenied("only the person who has created an agent's token can extend it", hint=hint)


def _check_is_higher(agent: Agent, gpu_hours: float) -> None:
    """Somebody who means "10 more" must not stop the jobs of a token that has used 30 of 40."""
    if agent.gpu_hours_max is None:
        hint = "to limit the agent, revoke this token and create another"
        raise Refused("gpu_hours: this token has no limit to raise", hint=hint, field="gpu_hours")
    if gpu_hours < agent.gpu_hours_max:
        message = f"gpu_hours: this token has {agent.gpu_hours_max:.10g} already, and they can only be raised"
        raise Refused(message, hint=f"give the new total, such as {agent.gpu_hours_max + gpu_hours:.10g}")


def _check_is_later(token: Token, asked_utc: float) -> None:
    if asked_utc < expiry_of(token):
        message = f"this token lasts longer already, until {format_time(expiry_of(token), seen_from_utc=0)}"
        raise Refused(message, hint="the time counts from now, so give a longer one")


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
