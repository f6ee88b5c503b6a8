"""Keep an owner's new work out of the queue while their monthly budget of GPU-hours is spent.

A job that waits for the budget has `Job.spent_budget`. The planner never sees it, so it reserves nothing. Whatever has
started once goes on: its retries, and a service's restarts, wakes and updates. notebook_budgets.py has the exception.

A budget also runs out or renews while nothing is committed. The leader then proposes CheckBudgets.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of
from gpulayer.core.cluster.commands import CheckBudgets
from gpulayer.core.cluster.scheduling.gpu_totals import counts_for_owner
from gpulayer.model import history
from gpulayer.model.scheduling.gpu_time import NO_GPU_TIME, WARNING_SHARE, LowBudget, next_month_utc
from gpulayer.model.scheduling.owner_limits import GPU_HOURS
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.units import format_time


def used_hours(state: ClusterState, owner: str, now_utc: float) -> float:
    return state.gpu_time.get(owner, NO_GPU_TIME).in_month_of(now_utc).hours_at(now_utc)


def low_budget(state: ClusterState, owner: str, now_utc: float) -> LowBudget | None:
    hours = state.policy.limit(owner, GPU_HOURS)
    if hours is None or (used := used_hours(state, owner, now_utc)) < hours * WARNING_SHARE:
        return None
    return LowBudget(hours=hours, is_spent=used >= hours, renews_at_utc=next_month_utc(now_utc))


def outdated_owners(state: ClusterState, now_utc: float) -> set[str]:
    """Return the owners whose record in `low_budgets` no longer holds."""
    owners = (*state.gpu_time, *state.low_budgets) if state.policy.limits or state.low_budgets else ()
    return {owner for owner in owners if low_budget(state, owner, now_utc) != state.low_budgets.get(owner)}


def check_budgets(state: ClusterState, command: CheckBudgets) -> Applied:
    return rechecked(Applied(state=state, result=Accepted()))


def rechecked(applied: Applied) -> Applied:
    """Apply the budgets to totals that have changed without a change of their jobs."""
    return _updated(applied, outdated_owners(applied.state, applied.state.time_utc))


def followed(before: ClusterState, applied: Applied) -> Applied:
    """Apply the budgets to what an entry has changed: to jobs, or to the limits themselves."""
    state = applied.state
    if not history.counts_gpu_time(state) or not (state.policy.limits or state.low_budgets):
        return applied
    jobs = [new for _, new in differences(before.job_table, state.job_table) if new is not None]
    owners = {job.owner for job in jobs}
    if state.policy is not before.policy:
        owners |= outdated_owners(state, state.time_utc) | {job.owner for job in state.live_jobs()}
    applied = _updated(applied, owners)
    return replace(applied, state=_with_waits(applied.state, [applied.state.jobs[job.id] for job in jobs]))


def _updated(applied: Applied, owners: set[str]) -> Applied:
    state = applied.state
    events = list(applied.events)
    for owner in sorted(owners):
        budget = low_budget(state, owner, state.time_utc)
        if budget == state.low_budgets.get(owner):
            continue
        others = {name: each for name, each in state.low_budgets.items() if name != owner}
        state = replace(state, low_budgets=others if budget is None else {**others, owner: budget})
        state = _with_waits(state, [job for job in state.live_jobs() if job.owner == owner])
        if budget is not None and budget.hours:
            events.append(_event(state, owner, budget))
    return replace(applied, state=state, events=tuple(events))


def _with_waits(state: ClusterState, jobs: list[Job]) -> ClusterState:
    changed = []
    for job in jobs:
        budget = awaited_budget(state, job)
        if budget == job.spent_budget:
            continue
        # The wait for a budget is no wait that would let a job go ahead of other owners.
        job = replace(job, spent_budget=budget, turn_at_utc=state.time_utc)
        if budget is not None and not job.queueing.waiting_replicas():
            job = replace(job, claims=(), reservation=None)
        changed.append(job)
    return replace(state, jobs=state.job_table.with_jobs(changed)) if changed else state


def awaited_budget(state: ClusterState, job: Job) -> LowBudget | None:
    budget = state.low_budgets.get(job.owner)
    if budget is None or not budget.is_spent or job.stopping is not None:
        return None
    needs = job.spec.requirements
    # A job with --uses keeps models on GPUs. Any other job without GPUs cannot add to the hours.
    takes_gpus = bool(needs.gpus_milli or needs.exclusive or job.spec.used_models)
    has_new_work = not job.attempts if job.tasks is None else bool(job.tasks.pending)
    return budget if takes_gpus and has_new_work and counts_for_owner(job) else None


def describe(owner: str, budget: LowBudget) -> str:
    if not budget.hours:
        return f"{owner} has a budget of 0 GPU-hours"
    if not budget.is_spent:
        return f"{owner} has used over {WARNING_SHARE:.0%} of this month's {budget.hours:.10g} GPU-hours"
    renewal = format_time(budget.renews_at_utc, seen_from_utc=0)
    return f"{owner} has used this month's {budget.hours:.10g} GPU-hours, so new work waits until {renewal}"


def _event(state: ClusterState, owner: str, budget: LowBudget) -> Event:
    kind = "gpu_hours.spent" if budget.is_spent else "gpu_hours.low"
    return event_of(state, kind, describe(owner, budget), data=(("person", owner),))
