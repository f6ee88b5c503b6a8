"""Keep the totals of GPU time (model/scheduling/gpu_time.py) in step with the instances, whatever the command was.

Invariant: an owner's or an agent's `held_milli` is the sum of that of the jobs that count for them.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.model import history
from gpulayer.model.scheduling.gpu_time import NO_GPU_TIME
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job


def counts_for_owner(job: Job) -> bool:
    """A model that serves the team is not charged to the person who has started it."""
    return not (job.spec.models and (job.spec.shared or job.spec.public))


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    if not history.counts_gpu_time(after):
        return after
    state = after
    changed = []
    for old, new in sorted(_changed_jobs(before, after), key=lambda pair: pair[0].id):
        had = old.gpu_time.held_milli
        has = _held_milli(new)
        is_unchanged = had == has and (not has or _payers(old) == _payers(new))
        if not is_unchanged:
            state = _charged(state, old, -had)
            state = _charged(state, new, has)
            changed.append(replace(new, gpu_time=new.gpu_time.holding_more(has - had, after.time_utc)))
    return replace(state, jobs=state.job_table.with_jobs(changed)) if changed else after


def _changed_jobs(before: ClusterState, after: ClusterState) -> Iterator[tuple[Job, Job]]:
    if not history.counts_gpu_time(before):  # counting begins now, also for the jobs that are running
        yield from ((job, job) for job in after.job_table.active.values())
        return
    for old, new in differences(before.job_table.active, after.job_table.active):
        job = old or new
        assert job is not None
        yield job, after.jobs[job.id]


def _held_milli(job: Job) -> int:
    needs = job.spec.requirements
    if job.tasks is not None and not (needs.gpus_milli or needs.exclusive):
        return 0  # without going through thousands of tasks
    return sum(milli_of(each) for replica in job.replicas for each in replica.instances if not each.awaits_files)


def _payers(job: Job) -> tuple[object, ...]:
    return job.owner, counts_for_owner(job), job.agent


def _charged(state: ClusterState, job: Job, milli: int) -> ClusterState:
    if not milli:
        return state
    now_utc = state.time_utc
    if job.agent is not None and (agent := state.agents.get(job.agent)) is not None:
        agent = replace(agent, gpu_time=agent.gpu_time.holding_more(milli, now_utc))
        state = replace(state, agents={**state.agents, job.agent: agent})
    if not counts_for_owner(job):
        return state
    totals = dict(state.gpu_time)
    if job.owner not in totals:
        # Only the owners of this month stay.
        totals = {name: each for name, each in totals.items() if each.held_milli or each.in_month_of(now_utc).hours}
    totals[job.owner] = totals.get(job.owner, NO_GPU_TIME).in_month_of(now_utc).holding_more(milli, now_utc)
    return replace(state, gpu_time=totals)


def without_jump(state: ClusterState, since_utc: float) -> ClusterState:
    """Leave out the time over which the leader's clock has jumped, as `usage` does."""
    now_utc = state.time_utc
    holders = (job for job in state.job_table.active.values() if job.gpu_time.held_milli)
    jobs = [replace(job, gpu_time=job.gpu_time.skipping(since_utc, now_utc)) for job in holders]
    agents = {
        id: replace(agent, gpu_time=agent.gpu_time.skipping(since_utc, now_utc)) for id, agent in state.agents.items()
    }
    totals = {name: each.in_month_of(now_utc).skipping(since_utc, now_utc) for name, each in state.gpu_time.items()}
    return replace(state, jobs=state.job_table.with_jobs(jobs), agents=agents, gpu_time=totals)


def check(state: ClusterState) -> None:
    holders = [job for job in state.jobs.values() if job.gpu_time.held_milli]
    for job in holders:
        assert job.gpu_time.held_milli == _held_milli(job), f"{job.id} is charged for other GPUs than it holds"
    for owner, total in state.gpu_time.items():
        held = sum(job.gpu_time.held_milli for job in holders if job.owner == owner and counts_for_owner(job))
        assert total.held_milli == held, f"{owner} is charged for {total.held_milli} milli-GPUs, and holds {held}"
    for id, agent in state.agents.items():
        held = sum(job.gpu_time.held_milli for job in holders if job.agent == id)
        assert agent.gpu_time.held_milli == held, f"{id} is charged for other GPUs than the {held} that it holds"
