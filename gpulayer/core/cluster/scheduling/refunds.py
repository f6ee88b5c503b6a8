"""Refund the GPU time for which a host was off.

GPUs are charged for as long as they are assigned, because the leader cannot tell a partition from a power cut. The node
can: after a power cut it has a new boot id (node/worker/downtime.py). For example, gpu1 last recorded its jobs on
Friday at 18:00, and boots on Monday at 08:00. Each instance that is still assigned to it gets those 62 hours back.

The refund must precede the node's other reports. An instance that has ended no longer says what it has held, and one
that has returned from being lost was not charged in between.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import RefundDowntime
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.scheduling import gpu_budgets
from gpulayer.core.cluster.scheduling.gpu_totals import counts_for_owner
from gpulayer.model.scheduling.gpu_time import month_start_utc
from gpulayer.model.scheduling.idle_holds import IdleHold, idle_holds, is_refund_due
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.units import format_duration


def refund_downtime(state: ClusterState, command: RefundDowntime) -> Applied:
    node = state.nodes.get(command.node)
    if node is None:
        return rejected(state, "not_found", f"node {command.node} not found")
    if not is_refund_due(state, node.id, command.downtime):
        return Applied(state=state, result=Accepted(name=node.name))

    # The node's clock may be ahead of the cluster's.
    downtime = replace(command.downtime, until_utc=min(command.downtime.until_utc, state.time_utc))
    state = replace(state, nodes={**state.nodes, node.id: replace(node, downtime=downtime)})
    holds = list(idle_holds(state, node.id, downtime))
    for hold in holds:
        state = _refunded(state, hold)

    events: tuple[Event, ...] = ()
    if holds:
        length = format_duration(round(downtime.until_utc - downtime.since_utc))
        hours = sum(hold.hours_from(0.0) for hold in holds)
        text = f"the host of node {node.name} was off for {length}; refunded {hours:.3f} GPU-hours"
        events = (event_of(state, "node.refunded", text, node=node.name, data=(("id", node.id),)),)
    return gpu_budgets.rechecked(Applied(state=state, result=Accepted(name=node.name), events=events))


def _refunded(state: ClusterState, hold: IdleHold) -> ClusterState:
    now_utc = state.time_utc
    job = state.jobs[hold.job]
    hours = hold.hours_from(0.0)
    state = with_job(state, replace(job, gpu_time=job.gpu_time.less(hours, now_utc)))

    if job.agent is not None and (agent := state.agents.get(job.agent)) is not None:
        agent = replace(agent, gpu_time=agent.gpu_time.less(hours, now_utc))
        state = replace(state, agents={**state.agents, job.agent: agent})

    if counts_for_owner(job) and (total := state.gpu_time.get(job.owner)) is not None:
        # The total has only this month's hours.
        total = total.in_month_of(now_utc).less(hold.hours_from(month_start_utc(now_utc)), now_utc)
        state = replace(state, gpu_time={**state.gpu_time, job.owner: total})
    return state
