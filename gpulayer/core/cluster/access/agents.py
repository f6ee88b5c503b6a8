"""Apply the beginning, the extension and the end of an agent's token. model/access/agents.py has its states."""

import math

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.agent_rights import end_of
from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.instances import with_grace_limit
from gpulayer.core.cluster.jobs.job_control import stop_jobs
from gpulayer.model import history
from gpulayer.model.access.agents import AGENTS_MAX, END_TEXTS, PER_OWNER_MAX, Agent
from gpulayer.model.access.logins import expiry_of
from gpulayer.model.ids import TokenId
from gpulayer.model.jobs.files.save_time import SAVE_SECONDS_MAX
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.state.cluster import ClusterState, Job, Token
from gpulayer.model.state.replicas import Replica

# A cancellation has up to three events, and an entry keeps 1,000.
JOBS_PER_ENTRY = 250


def create_agent(state: ClusterState, command: cmd.CreateAgent) -> Applied:
    id = command.token
    owner = command.owner
    if id in state.tokens or id in state.join_tokens or id in state.agents:
        return rejected(state, "refused", f"token id {id} is already in use", "create the token again")
    if _has_lost_login(state, command.agent):
        return rejected(state, "refused", f"the token {command.agent.login} has just been revoked")

    room = _with_room_for(state, owner)
    if len(_agents_of(room, owner)) >= PER_OWNER_MAX:
        message = f"{owner} has {PER_OWNER_MAX} tokens for agents, which is the limit"
        return rejected(state, "refused", message, "revoke one; gpulayer token list shows them")
    if len(room.agents) >= AGENTS_MAX:
        message = f"the cluster has {AGENTS_MAX} tokens for agents, which is the limit"
        return rejected(state, "refused", message, "ask an admin to revoke some")
    token = Token(
        id=id,
        role="agent",
        digest=command.digest,
        label=command.label,
        user=owner,
        created_at_utc=state.time_utc,
        expires_at_utc=command.expires_at_utc,
    )
    created = replace(room, tokens={**room.tokens, id: token}, agents={**room.agents, id: command.agent})
    event = event_of(state, "token.created", f"token {id} with role agent created for {owner}")
    return Applied(state=created, result=Accepted(), events=(event,))


def _agents_of(state: ClusterState, owner: str) -> list[Token]:
    return [token for token in state.tokens.values() if token.role == "agent" and token.user == owner]


def _with_room_for(state: ClusterState, owner: str) -> ClusterState:
    """At the limit, the owner's oldest token that has ended makes way."""
    own = _agents_of(state, owner)
    ended = [token for token in own if state.agents[token.id].has_ended]
    if len(own) < PER_OWNER_MAX or not ended:
        return state
    return _without(state, min(ended, key=lambda token: (token.created_at_utc, token.id)).id)


def extend_agent(state: ClusterState, command: cmd.ExtendAgent) -> Applied:
    """Neither limit ever gets lower, so this stops no job."""
    id = command.token
    token = state.tokens.get(id)
    agent = state.agents.get(id)
    if token is None or agent is None:
        return rejected(state, "not_found", f"there is no agent's token {id}", "see gpulayer token list")
    if command.gpu_hours_max is not None and agent.gpu_hours_max is not None:
        agent = replace(agent, gpu_hours_max=max(agent.gpu_hours_max, command.gpu_hours_max))
    if command.expires_at_utc is not None and command.expires_at_utc > expiry_of(token):
        state = _with_later_expiry(state, id, command.expires_at_utc)

    extended = _with_agent(state, id, replace(agent, end=None, has_ended=False))
    remaining_cause = end_of(extended, id, state.time_utc)
    if agent.end is not None and remaining_cause is not None:
        extended = _with_agent(state, id, replace(agent, end=remaining_cause))
    event = event_of(state, "agent.extended", f"the agent's token {id} was extended", data=(("token", id),))
    return Applied(state=extended, result=Accepted(), events=(event,))


def _with_agent(state: ClusterState, id: TokenId, agent: Agent) -> ClusterState:
    return replace(state, agents={**state.agents, id: agent})


def _with_later_expiry(state: ClusterState, id: TokenId, expires_at_utc: float) -> ClusterState:
    """The agent's keys follow, if they were to expire only because the token does."""
    token = state.tokens[id]
    later = {id: replace(token, expires_at_utc=expires_at_utc)}
    for key in state.tokens.values():
        if key.agent == id and key.expires_at_utc == token.expires_at_utc:
            later[key.id] = replace(key, expires_at_utc=min(expires_at_utc, key.asked_until_utc or math.inf))
    return replace(state, tokens={**state.tokens, **later})


def jobs_to_cancel(state: ClusterState, id: TokenId) -> list[Job]:
    """Newest first, so that no job fails because one that it waits for was cancelled."""
    jobs = [job for job in state.live_jobs() if job.agent == id and job.stopping is None]
    return sorted(jobs, key=lambda job: job.submitted_at_index, reverse=True)


def end_agent(state: ClusterState, command: cmd.EndAgent) -> Applied:
    id = command.token
    agent = state.agents.get(id)
    if agent is None or agent.has_ended:
        return rejected(state, "refused", f"token {id} has ended already")
    # An extension may have been committed after the leader had proposed this end.
    if history.extends_agents(state) and end_of(state, id, state.time_utc) is None:
        return rejected(state, "refused", f"token {id} is within its limits")
    cause = agent.end or command.cause
    text = f"the agent's token {id} {END_TEXTS[cause]}"
    events = () if agent.end else (event_of(state, "agent.ended", text, data=(("token", id), ("cause", cause))),)
    jobs = tuple(job.id for job in jobs_to_cancel(state, id))
    agent = replace(agent, end=cause, has_ended=len(jobs) <= JOBS_PER_ENTRY)
    tokens = {key: token for key, token in state.tokens.items() if token.agent != id}
    state = replace(state, tokens=tokens, agents={**state.agents, id: agent})
    stopped = stop_jobs(state, cmd.StopJobs(jobs=jobs[:JOBS_PER_ENTRY], reason=CANCELLED.reason(text)))
    return replace(stopped, state=_with_stop_limits(stopped.state, id), events=(*events, *stopped.events))


def _with_stop_limits(state: ClusterState, id: TokenId) -> ClusterState:
    """A drain, a pre-stop command, a grace period and a save each have a limit, but would add up."""
    if not history.bounds_stops_of_agents(state):
        return state
    limited = []
    for job in state.job_table.active.values():
        if job.agent == id and job.stopping is not None:
            limited.append(replace(job, replicas=tuple(map(_with_stop_limit, job.replicas))))
    return replace(state, jobs=state.job_table.with_jobs(limited))


def _with_stop_limit(replica: Replica) -> Replica:
    for instance in replica.instances:
        replica = with_grace_limit(replica, instance.attempt, SAVE_SECONDS_MAX)
    return replica


def forget_agent(state: ClusterState, command: cmd.ForgetAgent) -> Applied:
    agent = state.agents.get(command.token)
    if agent is None or not agent.has_ended:
        return rejected(state, "refused", f"token {command.token} has not ended, or is gone")
    return Applied(state=_without(state, command.token), result=Accepted())


def _without(state: ClusterState, id: TokenId) -> ClusterState:
    tokens = {key: token for key, token in state.tokens.items() if key != id}
    return replace(state, tokens=tokens, agents={key: agent for key, agent in state.agents.items() if key != id})


def followed(before: ClusterState, after: ClusterState) -> ClusterState:
    """Revoke an agent's token with its creator's login, and its keys with it. Many commands remove tokens."""
    if not after.agents or after.tokens is before.tokens:
        return after
    revoked = {id for id, agent in after.agents.items() if id not in after.tokens or _has_lost_login(after, agent)}
    tokens = {id: token for id, token in after.tokens.items() if id not in revoked and token.agent not in revoked}
    return after if len(tokens) == len(after.tokens) else replace(after, tokens=tokens)


def _has_lost_login(state: ClusterState, agent: Agent) -> bool:
    return agent.login is not None and agent.login not in state.tokens
