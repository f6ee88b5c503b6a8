"""Commit what the mere passing of time does to budgets and agents' tokens. Pure; runs on the leader."""

from collections.abc import Iterator

from gpulayer.core.cluster.access.agent_rights import end_of
from gpulayer.core.cluster.access.agents import JOBS_PER_ENTRY, jobs_to_cancel
from gpulayer.core.cluster.commands import CheckBudgets, EndAgent, ForgetAgent
from gpulayer.core.cluster.scheduling.gpu_budgets import outdated_owners
from gpulayer.model.access.agents import KEPT_SECONDS
from gpulayer.model.access.logins import expiry_of
from gpulayer.model.state.cluster import ClusterState


def due(state: ClusterState, now_utc: float) -> Iterator[CheckBudgets | EndAgent | ForgetAgent]:
    """Yield the commands to propose now. They may be repeated."""
    if outdated_owners(state, now_utc):
        yield CheckBudgets()
    for id, agent in state.agents.items():
        token = state.tokens.get(id)
        if agent.has_ended:
            if token is None or expiry_of(token) + KEPT_SECONDS <= now_utc:
                yield ForgetAgent(token=id)
        elif (cause := end_of(state, id, now_utc)) is not None:
            entries = len(jobs_to_cancel(state, id)) // JOBS_PER_ENTRY + 1
            yield from [EndAgent(token=id, cause=cause)] * entries
