"""Warn about a job whose GPUs are unused, and end or park it. core/leader/scheduling/idle_gpus.py decides when."""

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import ReportIdleGpus
from gpulayer.core.cluster.instances import running, withdraw_all
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.scaling import cancel_task, park_with_reason
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.services import cancelled_as_idle, stopped_as_idle
from gpulayer.model.scheduling.pool import idle_timeout_seconds
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import format_duration


def report(state: ClusterState, command: ReportIdleGpus) -> Applied:
    found = running(state, command.attempt)
    if found is None or not (limit := idle_timeout_seconds(found[0], state.policy)):
        return rejected(state, "refused", f"instance {command.attempt} is not running with an idle timeout")
    job = found[0]
    index = found[1].index
    if command.stops_in_seconds > 0:
        name, task = (job.name, None) if job.tasks is None else (f"{job.name}.{index}", index)
        idle = format_duration(max(0.0, command.idle_seconds))
        left = format_duration(command.stops_in_seconds)
        fate = "is parked" if job.spec.stateful else "ends"
        text = f"the GPUs of {name} have been unused for {idle}; it {fate} in {left} unless it uses them"
        event = event_of(state, "job.idle_warning", text, job=job.id, replica=task)
        return Applied(state=state, result=Accepted(job=job.id, name=job.name), events=(event,))
    if command.idle_seconds < limit:
        return rejected(state, "refused", f"the idle timeout of {job.name} was raised")
    if job.spec.stateful:
        return _park(state, job, limit)
    why = cancelled_as_idle(limit)
    if job.tasks is not None:
        return cancel_task(state, job, index, why)
    return finish(state, *withdraw_all(state, job, Outcome(result="cancelled", reason=why), why))


def _park(state: ClusterState, job: Job, limit_seconds: float) -> Applied:
    why = stopped_as_idle(limit_seconds)
    return park_with_reason(state, job, why)
