"""Compute the outlooks of waiting jobs on demand. Each costs a plan, so polls and watchers share recent ones."""

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.views.job_status import is_waiting
from gpulayer.core.views.outlook import without_own
from gpulayer.core.views.stateful import reason_to_await_host
from gpulayer.model.ids import JobId
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.state.cluster import ClusterState, Job

# An outlook also depends on traffic and on the nodes' liveness, which do not change the state.
OUTLOOK_SECONDS = 10.0
OUTLOOKS_MAX = 256


class _Cached(Struct, frozen=True, kw_only=True):
    at: float
    index: int
    own_facts: object
    outlook: Outlook | None


class Outlooks:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._cached: dict[JobId, _Cached] = {}

    def of(self, state: ClusterState, job: Job, *, may_lag: bool = False) -> Outlook | None:
        """Return a job's outlook. With `may_lag`, it may miss the changes of other jobs in the last OUTLOOK_SECONDS."""
        if job.spec.stateful and any(reason_to_await_host(job, each, state.nodes) for each in job.wanted):
            return None  # it waits for its host, and not in the queue
        now = trio.current_time()
        own_facts = _own_facts(job)
        cached = self._cached.get(job.id)
        if cached is not None and now - cached.at < OUTLOOK_SECONDS:
            is_current = cached.index == state.index
            is_close_enough = may_lag and cached.own_facts == own_facts and _names_exist(cached.outlook, state)
            if is_current or is_close_enough:
                return cached.outlook
        outlook = without_own(Explainer(self._node.planner).outlook(state, job, self._node.closed_nodes.now()), job.id)
        self._cached.pop(job.id, None)  # the oldest entry stays first
        self._cached[job.id] = _Cached(at=now, index=state.index, own_facts=own_facts, outlook=outlook)
        if len(self._cached) > OUTLOOKS_MAX:
            del self._cached[next(iter(self._cached))]
        return outlook


def _own_facts(job: Job) -> object:
    """Return the part of a job whose change outdates its outlook at once."""
    if job.tasks is not None and not is_waiting(job):
        return None  # a running array changes with every task
    return job.revision, job.size, job.attempts, job.reservation, job.claims


def _names_exist(outlook: Outlook | None, state: ClusterState) -> bool:
    if outlook is None:
        return True
    jobs = (*outlook.behind, *(each.job for each in outlook.in_the_way))
    nodes = (*outlook.nodes, *(each.node for each in outlook.in_the_way))
    return all(id in state.jobs for id in jobs) and all(id in state.nodes for id in nodes)
