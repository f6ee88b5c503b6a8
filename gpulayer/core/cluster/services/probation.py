"""Record the stages that a release passes, and its crashes after the rollout (model/jobs/services/safeguards.py).

For example, revision 2 of web crashes every two minutes, so its update succeeds. The first crash is only counted. The
second restores revision 1, as a failed update would. Nobody is watching by then, so a rollback that could do harm is
left to the owner, who gets a notification instead.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import CountCrash, PassStage, PromoteCanary
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.services.rollbacks import differing, weights_of
from gpulayer.core.cluster.services.scaling import changeable
from gpulayer.core.cluster.services.updates import require_comparable, rolled_back, runs_alike
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import looks_secret
from gpulayer.model.jobs.services.access_options import ACCESS_OPTIONS
from gpulayer.model.jobs.services.safeguards import PROBATION_CRASHES, Safeguards
from gpulayer.model.serving.engine_keys import with_only_keys
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.notification import UNSTABLE
from gpulayer.model.state.stored_job import Rollout


def pass_stage(state: ClusterState, command: PassStage) -> Applied:
    job = _at_revision(state, command)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    if command.stage == "probation":
        return finish(state, replace(job, probation=None), ())
    safeguards = None if job.rollout is None else job.rollout.safeguards
    if safeguards is not None and command.stage == "first_replica":
        return finish(state, _with_safeguards(job, replace(safeguards, first_healthy_seconds=0.0)), ())
    if safeguards is None or not safeguards.canary or safeguards.paused_at_utc is not None:
        return rejected(state, "refused", f"revision {job.revision} of {job.name} has passed that stage")
    text = f"the update of {job.name} to revision {job.revision} is paused, because its canary is ready"
    event = event_of(state, "job.update_paused", text, job=job.id)
    return finish(state, _with_safeguards(job, replace(safeguards, paused_at_utc=state.time_utc)), (event,))


def promote_canary(state: ClusterState, command: PromoteCanary) -> Applied:
    job = _at_revision(state, command)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    rollout = job.revisions.open_rollout
    if rollout is None or rollout.safeguards is None or not rollout.canary:
        return rejected(state, "refused", f"{job.name} has no canary", f"see gpulayer job history {job.name}")
    event = event_of(state, "job.promoted", f"promoting revision {job.revision} of {job.name}", job=job.id)
    return finish(state, _with_safeguards(job, replace(rollout.safeguards, canary=0, paused_at_utc=None)), (event,))


def count_crash(state: ClusterState, command: CountCrash) -> Applied:
    job = _at_revision(state, command)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    probation = job.revisions.probation
    if probation is None or command.run in probation.crashes or len(probation.crashes) >= PROBATION_CRASHES:
        return rejected(state, "refused", f"this crash of {job.name} does not count")
    probation = replace(probation, crashes=(*probation.crashes, command.run), since_utc=state.time_utc)
    if len(probation.crashes) < PROBATION_CRASHES:
        return finish(state, replace(job, probation=probation), ())

    why = replace(command.reason, text=f"it crashed twice after the update; {command.reason.text}")
    if obstacle := obstacle_to_rollback(job, probation.back_to):
        text = (
            f"revision {job.revision} of {job.name}: {why.text}; it is not rolled back, because {obstacle}; "
            f"see gpulayer job logs --previous {job.name}"
        )
        return finish(state, replace(job, probation=probation), (event_of(state, UNSTABLE, text, job=job.id),))
    require_comparable(state, job.spec_of(probation.back_to), job.spec)
    rollout = Rollout(since_utc=state.time_utc, back_to=probation.back_to, safeguards=Safeguards())
    resumed = None
    if probation.proven is not None:
        resumed = replace(probation, revision=probation.back_to, back_to=probation.proven, crashes=(), proven=None)
    return finish(state, *rolled_back(state, replace(job, probation=resumed, rollout=rollout), why))


def obstacle_to_rollback(job: Job, back_to: int) -> str:
    """Return why a revision on probation must not be rolled back automatically, or the empty string."""
    past = next((each for each in job.past if each.number == back_to), None)
    if past is None:
        return f"revision {back_to} is no longer retained"
    if job.spec.stateful or past.spec.stateful:
        return "the service is stateful, and may have converted its files"
    if weights_of(past.spec) != weights_of(job.spec):
        return f"revision {back_to} has other weights"
    if _credentials(past.spec) != _credentials(job.spec):
        return f"revision {back_to} has other credentials"
    if differing(past.spec, job.spec, ACCESS_OPTIONS):
        return f"revision {back_to} has other access"
    if runs_alike(past.spec, job.spec):
        return f"revision {back_to} has the same command and options"
    if past.failed is not None or job.revisions.was_rolled_back(back_to):
        return f"revision {back_to} was itself rolled back"
    return ""


def _credentials(spec: JobSpec) -> object:
    variables = {name: value for name, value in spec.env if looks_secret(name)}
    return spec.secret_pins, variables, with_only_keys(spec).argv


def _at_revision(state: ClusterState, command: PassStage | PromoteCanary | CountCrash) -> Job | Rejected:
    job = changeable(state, command.job)
    if isinstance(job, Rejected) or job.revision == command.revision:
        return job
    message = f"{job.name} is now at revision {job.revision}, not {command.revision}"
    return Rejected(code="refused", message=message, hint=f"see gpulayer job history {job.name}")


def _with_safeguards(job: Job, safeguards: Safeguards) -> Job:
    if job.rollout is not None:
        return replace(job, rollout=replace(job.rollout, safeguards=safeguards))
    assert job.paused_rollout is not None
    return replace(job, paused_rollout=replace(job.paused_rollout, safeguards=safeguards))
