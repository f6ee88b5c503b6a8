"""Apply the start and the end of a model's stand-in on a CPU. core/leader/serving/stand_ins.py proposes them."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import EndStandIn, StartStandIn, SubmitJob
from gpulayer.core.cluster.instances import with_job, withdraw_all
from gpulayer.core.cluster.jobs.submission import submit_job
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import REPLACED
from gpulayer.model.serving.stand_in import StandIn
from gpulayer.model.state.cluster import ClusterState, Job


def start_stand_in(state: ClusterState, command: StartStandIn) -> Applied:
    model = state.jobs.get(command.model)
    if model is None or model.stopping is not None or model.stand_in is not None or model.revision != command.revision:
        return rejected(state, "refused", f"job {command.model} no longer needs a stand-in")
    if command.spec is None:
        return _note_problem(state, model, command.problem)
    submitted = submit_job(
        state, SubmitJob(job=command.job, spec=command.spec, owner=model.owner, agent=model.agent, name_is_derived=True)
    )
    if isinstance(submitted.result, Rejected):
        return _note_problem(state, model, "the cluster refuses a further job of its owner")
    job = replace(submitted.state.jobs[command.job], stands_in_for=model.id)
    record = StandIn(since_utc=state.time_utc, revision=model.revision, job=job.id)
    text = f"{model.name} has no GPU, and answers on the CPU of {job.spec.node} meanwhile, as the job {job.name}"
    event = event_of(state, "job.on_cpu", text, job=model.id)
    return finish(with_job(submitted.state, job), replace(model, stand_in=record), (*submitted.events, event))


def end_stand_in(state: ClusterState, command: EndStandIn) -> Applied:
    applied = rejected(state, "refused", f"job {command.model} does not have that stand-in")
    model = state.jobs.get(command.model)
    if model is not None and model.is_live and model.stand_in is not None and model.stand_in.job == command.job:
        if command.is_problem:
            applied = _note_problem(state, model, command.text)
        else:
            applied = finish(state, replace(model, stand_in=None), ())
    job = None if command.job is None else state.jobs.get(command.job)
    if job is None or job.stopping is not None:
        return applied
    outcome = Outcome(result="cancelled", reason=CANCELLED.reason(command.text))
    # A replaced instance finishes its requests first.
    why = Reason(code=CANCELLED.code if command.is_problem else REPLACED.code, text=command.text)
    job, events = withdraw_all(applied.state, job, outcome, why)
    return finish(applied.state, job, (*applied.events, *events))


def _note_problem(state: ClusterState, model: Job, problem: str) -> Applied:
    record = StandIn(since_utc=state.time_utc, revision=model.revision, problem=problem)
    event = event_of(state, "job.not_on_cpu", f"{model.name} cannot answer on a CPU: {problem}", job=model.id)
    return finish(state, replace(model, stand_in=record), (event,))
