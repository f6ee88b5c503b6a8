"""Apply the autoscaler's decisions and measurements. core/leader/services/autoscaler.py proposes them."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected, rejected
from gpulayer.core.cluster.commands import Autoscale
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.scaling import changeable, resized
from gpulayer.model.scheduling.autoscaling import Autoscaling, describe_decision, target_concurrency, within_range
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_duration


def autoscale(state: ClusterState, command: Autoscale) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if job.is_parked or not job.spec.is_autoscaled:
        return rejected(state, "refused", f"{job.name} is {'parked' if job.is_parked else 'not autoscaled'}")
    measured = command.measured
    decision = command.decision
    record = replace(job.autoscaling or Autoscaling(), measured=measured, surplus=command.surplus)
    record = replace(record, use=command.use, spare=command.spare, failed_start=command.failed_start)
    if decision is None:
        return finish(state, replace(job, autoscaling=record), ())
    if decision.was != job.size or decision.replicas == job.size:
        return rejected(state, "refused", f"{job.name} was scaled to {job.size} in the meantime")
    if decision.replicas != within_range(job.spec, decision.replicas):
        return rejected(state, "refused", f"{decision.replicas} is outside the range of {job.name}")
    job = replace(job, autoscaling=replace(record, decision=decision, decided_at_utc=state.time_utc))
    applied = resized(state, job, decision.replicas, not_ready=command.not_ready)
    scaled, *others = applied.events
    text = f"{scaled.text}; {describe_decision(decision)}"
    data = {
        "cause": decision.cause,
        "in_flight": str(decision.in_flight),
        "arrival_rate": f"{decision.arrival_rate:.3g}",
        "target_concurrency": str(target_concurrency(job.spec)),
    }
    if measured.start_seconds is not None:
        text += f"; measured start time {format_duration(round(measured.start_seconds, 1))}"
        data["start_seconds"] = f"{measured.start_seconds:.1f}"
    if measured.throughput is not None:
        text += f"; a replica completes {measured.throughput:.3g} requests/s"
        data["throughput"] = f"{measured.throughput:.3g}"
    event = replace(scaled, kind="job.autoscaled", text=text, data=(*scaled.data, *data.items()))
    return replace(applied, events=(event, *others))
