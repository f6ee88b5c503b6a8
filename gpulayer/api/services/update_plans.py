"""Choose an update's safeguards before it is committed, and foresee the outage that it causes."""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import ReplaceReplicas, UpdateJob
from gpulayer.core.cluster.services.updates import runs_alike
from gpulayer.core.cluster.trials import tried_on
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.explaining.what_if import WhatIf
from gpulayer.core.placement.fitting.fit import without_weights
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.safeguards import Safeguards, default_safeguards
from gpulayer.model.scheduling.autoscaling import within_range
from gpulayer.model.scheduling.canaries import chosen_canaries
from gpulayer.model.scheduling.pool import measured_start
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of
from gpulayer.model.units import format_duration


def safeguards_for(node: NodeFacade, job: Job, spec: JobSpec, min_healthy_seconds: float | None) -> Safeguards:
    return default_safeguards(spec, min_healthy_seconds, _start_seconds(node, job))


def with_canary(state: ClusterState, job: Job, command: UpdateJob, requested: int) -> UpdateJob:
    """Give an update its canary. Raises Refused if it cannot have one.

    A patch builds on the current revision. If that is a canary, the patch is one too, or it would promote it.
    """
    inherited = job.revisions.canary if command.is_patch else 0
    if not requested and not inherited:
        return command
    spec = command.spec
    decide = f"first run gpulayer job promote {job.name}, or gpulayer job rollback {job.name}"
    if spec.requirements.has_job_paths:
        message = "an update that waits for another job's weights cannot have a canary"
        raise Refused(message, hint=decide if inherited else "omit --canary")
    changes_count = (
        within_range(spec, job.size) != job.size if spec.is_autoscaled else spec.replicas != job.spec.replicas
    )
    if changes_count:
        message = f"{job.name} keeps its number of replicas while it has a canary"
        raise Refused(message, hint=decide if inherited else "change the number in an update of its own")
    if job.starts_together:
        raise Refused(f"the replicas of {job.name} start together, so none can be a canary", hint="omit --canary")
    if requested and requested >= job.size:
        grow = f"update {job.name} --min-replicas" if spec.is_autoscaled else f"scale {job.name}"
        room = f" --max-replicas {requested + 1}" if (spec.max_replicas or requested + 1) <= requested else ""
        hint = decide if inherited else f"first run gpulayer job {grow} {requested + 1}{room}"
        raise Refused(
            f"--canary {requested} needs at least {requested + 1} replicas, and {job.name} has {job.size}", hint=hint
        )
    if not inherited and not command.renews and runs_alike(job.spec, spec):
        raise Refused(f"this update restarts no replica of {job.name}, so none can be a canary", hint="omit --canary")
    safeguards = replace(command.safeguards or Safeguards(), canary=requested or inherited)
    if state.feature_level >= level_of("Safeguards.canary_replicas"):
        safeguards = replace(safeguards, canary_replicas=chosen_canaries(job, safeguards.canary))
    if requested and len(safeguards.canary_replicas) >= job.size:
        message = f"an unfinished update has reached every replica of {job.name}, so all would be canaries"
        raise Refused(message, hint=f"wait for that update; see gpulayer job status {job.name}")
    return replace(command, safeguards=safeguards)


def _start_seconds(node: NodeFacade, job: Job) -> float | None:
    """Return how long the service has taken to become ready, if that is known."""
    statuses = node.peers.statuses()
    running = (statuses.get(each.assignment.id) for each in job.wanted if each.assignment is not None)
    known = [status.start_seconds for status in running if status is not None]
    return max(filter(None, (measured_start(job), *known)), default=None)


def outage_notes(node: NodeFacade, updated: ClusterState, ids: Iterable[JobId]) -> dict[JobId, str]:
    """Announce the updates that stop all replicas first. In the trial state `updated`, they have yet to begin.

    One plan serves all of them, because they compete for the same spare GPUs.
    """
    at_once = [job for id in ids if _replaces_all_at_once(job := updated.jobs[id])]
    if not at_once:
        return {}
    begun = tried_on(updated, [_first_turn(job) for job in at_once])
    if isinstance(begun, Rejected):
        return {}
    planned = tried_on(begun, [as_command(node.planner.plan(begun, node.closed_nodes.now(), why_of=()))])
    state = begun if isinstance(planned, Rejected) else planned
    causes = ((job, _cause_of_outage(node, state, state.jobs[job.id])) for job in at_once)
    return {job.id: _note(node, job, cause) for job, cause in causes if cause}


def _replaces_all_at_once(job: Job) -> bool:
    if job.rollout is None or job.rollout.canary or job.stopping is not None:
        return False
    are_old = all(each.assignment is not None and each.assignment.revision != job.revision for each in job.wanted)
    return are_old and (job.starts_together or job.size <= job.rollout.max_unavailable)


def _first_turn(job: Job) -> ReplaceReplicas:
    return ReplaceReplicas(job=job.id, revision=job.revision, replicas=tuple(each.index for each in job.wanted))


def _cause_of_outage(node: NodeFacade, state: ClusterState, job: Job) -> str:
    if job.starts_together:
        return "its replicas start together"
    old = (job.spec_of(instance.revision) for replica in job.wanted for instance in replica.instances)
    if job.spec.is_at_most_once or any(spec.is_at_most_once for spec in old):
        return "only one instance may run at a time"
    first = job.wanted[0]
    what_if = WhatIf(node.planner)
    if job.claims or not first.is_to_move or what_if.fits_beside(state, job, first.index):
        return ""
    # Otherwise the old instance keeps running while the update waits.
    fits = what_if.fits_instead(state, replace(job, spec=without_weights(job.spec)), [first.index], {})
    return "there is no room for a second instance" if fits else ""


def _note(node: NodeFacade, job: Job, cause: str) -> str:
    text = f"{job.name} will be down until its new revision is ready, because {cause}"
    if (seconds := _start_seconds(node, job)) is not None:
        text += f"; its last start took {format_duration(max(1, round(seconds)))}"
    if job.spec.is_exposed and job.spec.hold_timeout_seconds:
        text += f"; requests are held for up to {format_duration(job.spec.hold_timeout_seconds)}"
    return text
