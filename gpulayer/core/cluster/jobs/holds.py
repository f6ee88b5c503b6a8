"""Apply `job hold` and `job release`.

The hold of a service's replica is a restart request whose next run waits for the release, so the stopped run counts as
no failure. It belongs to one instance: whatever withdraws the instance also ends the hold.

The hold of a batch job stops nothing. It belongs to the whole job, and only keeps it out of the queue.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import HoldJob, HoldReplica
from gpulayer.core.cluster.instances import with_job, with_primary, with_replica
from gpulayer.model.state.cluster import ClusterState, Job


def hold_job(state: ClusterState, command: HoldJob) -> Applied:
    job = state.jobs.get(command.job)
    if job is None:
        return rejected(state, "not_found", f"there is no job {command.job}")
    see_status = f"see gpulayer job status {job.name}"
    if job.outcome is not None or job.stopping is not None:
        return rejected(state, "refused", f"job {job.name} {'is stopping' if job.is_live else 'has ended'}", see_status)
    accepted = Accepted(job=job.id, name=job.name)
    if job.queueing.hold == ("by_user" if command.held else "none"):
        return Applied(state=state, result=accepted, events=())
    if not command.held:
        # The time on hold is no wait that would let it go ahead of other owners.
        job = replace(job, is_on_hold=False, is_held_for_owner=False, turn_at_utc=state.time_utc)
    elif job.spec.kind != "batch":
        return rejected(state, "refused", f"{job.name} is a service, which is held one replica at a time", see_status)
    elif any(replica.instances or replica.awaited_instance for replica in job.replicas):
        text = f"{job.name} has started, and a batch job can be held only while it is queued"
        return rejected(state, "refused", text, "use gpulayer job shell to inspect it, or gpulayer job cancel")
    else:
        job = replace(job, is_on_hold=True, is_held_for_owner=False, claims=(), reservation=None)
    kind, text = ("job.held", "held") if command.held else ("job.hold_released", "hold released")
    event = event_of(state, kind, f"{job.name}: {text}", job=job.id)
    return Applied(state=with_job(state, job), result=accepted, events=(event,))


def hold_replica(state: ClusterState, command: HoldReplica) -> Applied:
    job = state.jobs.get(command.job)
    index = command.replica
    if job is None:
        return rejected(state, "not_found", f"there is no job {command.job}")
    if job.spec.kind == "batch":
        text = f"{job.name} is a batch job, which cannot be held: a release would execute it a second time"
        return rejected(state, "refused", text, "use gpulayer job shell while it runs, or gpulayer job cp afterwards")
    if job.spec.has_groups:
        text = f"{job.name} runs on several nodes, and one rank cannot be held without the others"
        return rejected(state, "refused", text, "use gpulayer job shell while it runs")
    if obstacle := obstacle_to_hold(job, index):
        return rejected(state, "refused", obstacle, f"see gpulayer job status {job.name}")
    replica = job.replicas[index]
    accepted = Accepted(job=job.id, name=job.name)
    assert replica.assignment is not None
    if replica.assignment.held == command.held:
        return Applied(state=state, result=accepted, events=())
    serial = replica.assignment.restart_serial + (1 if command.held else 0)
    replica = with_primary(replica, replace(replica.assignment, held=command.held, restart_serial=serial))
    kind, text = ("replica.held", "held") if command.held else ("replica.hold_released", "hold released")
    event = event_of(state, kind, f"{job.name}.{index}: {text}", job=job.id, replica=index)
    return Applied(state=with_job(state, with_replica(job, replica)), result=accepted, events=(event,))


def obstacle_to_hold(job: Job, index: int) -> str:
    """Return why a replica can be neither held nor released, or an empty string."""
    if job.outcome is not None or job.stopping is not None:
        return f"job {job.name} {'is stopping' if job.is_live else 'has ended'}"
    if not 0 <= index < len(job.replicas) or job.replicas[index].retired:
        return f"job {job.name} has no replica {index}"
    replica = job.replicas[index]
    if replica.outcome is not None:
        return f"{job.name}.{index} has ended"
    if replica.assignment is None:
        return f"{job.name}.{index} is waiting for placement"
    return "" if replica.assignment.withdrawn is None else f"{job.name}.{index} is stopping"
