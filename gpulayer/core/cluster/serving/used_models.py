"""Record which models stay loaded for jobs, and which of those jobs may start.

core/leader/serving/used_models.py decides.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, rejected
from gpulayer.core.cluster.commands import KeepModels, ModelKept, ModelUser
from gpulayer.core.cluster.instances import with_job, withdraw_all
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.scaling import without_replicas
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import YIELDED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event


def keep_models(state: ClusterState, command: KeepModels) -> Applied:
    events: list[Event] = []
    for user in command.users:
        job = state.jobs.get(user.job)
        if job is None or job.stopping is not None:
            continue
        is_running = any(replica.instances for replica in job.replicas)
        if is_running and user.stage != "pinned":
            return rejected(state, "refused", f"{job.name} has started meanwhile")
    for user in command.users:
        if (job := state.jobs.get(user.job)) is not None and job.stopping is None:
            applied = _with_user(state, job, user)
            state = applied.state
            events += applied.events
    for kept in command.models:
        if (model := state.jobs.get(kept.job)) is not None:
            applied = _with_model(state, model, kept)
            state = applied.state
            events += applied.events
    # A plan that is on its way knows nothing of the new pins and charges.
    return Applied(state=replace(state, claimed_at=state.index), result=Accepted(), events=tuple(events))


def _with_user(state: ClusterState, job: Job, user: ModelUser) -> Applied:
    if DEPENDENCY_FAILED.matches(user.waits):
        return fail_user(state, job, user.waits)
    job = replace(job, use_stage=user.stage, models_wait=user.waits)
    if user.waits is not None:  # its models may need that room
        job = replace(job, claims=(), reservation=None)
    return Applied(state=with_job(state, job), result=Accepted())


def fail_user(state: ClusterState, job: Job, why: Reason) -> Applied:
    """End a job whose model will never be there."""
    return finish(state, *withdraw_all(state, job, Outcome(result="failed", reason=why), why))


def _with_model(state: ClusterState, model: Job, kept: ModelKept) -> Applied:
    model = replace(
        model, pin=kept.pin, charged_to=kept.charged_to, has_served_jobs=model.has_served_jobs or bool(kept.pin)
    )
    state = with_job(state, model)
    if kept.drops_spare and model.scaling.spare and not kept.starts_again:
        why = YIELDED.reason(f"it was idle, and the limits of {model.owner} are needed for a job's models")
        return without_replicas(state, model, [model.head_of(model.wanted[-1].index)], why)
    if not kept.starts_again or model.stopping is not None or model.spec.min_replicas != 0 or not model.size:
        return Applied(state=state, result=Accepted())
    why = YIELDED.reason("it starts again elsewhere, so that a job which uses it fits beside it")
    return without_replicas(state, model, [each.index for each in model.wanted], why)
