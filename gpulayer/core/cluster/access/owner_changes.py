"""Give a model to another owner, by a rolling update.

For example, an admin gives alice's `llm` to bob. Revision 2 is bob's, and so is the job from then on. The instances of
revision 1 keep alice's account and secrets until they are replaced (`Revisions.owner_of`). If revision 2 fails, the
rollback returns the job to alice. Keys and routes follow the job in both directions, within the same log entry.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.access.secrets import obstacle_to_secrets, pinned
from gpulayer.core.cluster.applied import Applied, Rejected, event_of
from gpulayer.core.cluster.commands import GiveJob
from gpulayer.core.cluster.gateway.keys import with_keys_following
from gpulayer.core.cluster.gateway.route_bindings import with_routes_following
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.scheduling.owner_limits import within_limits
from gpulayer.core.cluster.services.scaling import changeable
from gpulayer.core.cluster.services.updates import revised_for_owner
from gpulayer.core.cluster.serving.model_access import is_removed
from gpulayer.core.cluster.weights.missing_updates import after_patch
from gpulayer.model.access.logins import expiry_of
from gpulayer.model.access.owners import share_names
from gpulayer.model.access.people import ROLES_WITH_JOBS
from gpulayer.model.access.standing import record_of
from gpulayer.model.scheduling.quota import amount_of, command_to_allow, limits_of
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Rollout


def give_job(state: ClusterState, command: GiveJob) -> Applied:
    job = changeable(state, command.job)
    if isinstance(job, Rejected):
        return Applied(state=state, result=job)
    owner = command.owner
    if job.revision != command.revision:
        return Applied(state=state, result=_refused(f"{job.name} has just been updated", "repeat the command"))
    spec = replace(command.spec, replicas=job.spec.replicas)
    obstacle = obstacle_to_giving(state, job, owner) or obstacle_to_secrets(state, owner, spec)
    given = obstacle or within_limits(state, owner, spec)
    if isinstance(given, Rejected):
        return Applied(state=state, result=given)
    rollout = Rollout(
        since_utc=state.time_utc,
        max_unavailable=command.max_unavailable,
        min_healthy_seconds=command.min_healthy_seconds,
        back_to=job.revision,
    )
    # A model without replicas may sleep for months. A way back would need the former owner's secrets for that long.
    revised = revised_for_owner(state, job, owner, pinned(state, owner, given), rollout if job.size else None)
    # A dropped update was planned for the former owner. As after a change of variables, no rerun may renew it.
    revised = replace(revised, missing_update=after_patch(job, ["env"]))
    revised = replace(revised, is_on_hold=False, is_held_for_owner=False)
    text = f"giving {job.name} of {job.owner or 'nobody'} to {owner}, as revision {revised.revision}"
    data = (("revision", str(revised.revision)), ("was", str(job.revision)), ("owner", owner))
    event = event_of(state, "job.updated", text, job=job.id, data=data)
    return finish(_safe_from_prunes(state, job), revised, (event,))


def followed(before: ClusterState, after: ClusterState) -> ClusterState:
    """Let keys and routes follow the jobs whose owner an entry has changed. Many commands can cause a rollback."""
    for old, new in differences(before.job_table.active, after.job_table.active):
        if old is not None and new is not None and old.owner != new.owner:
            after = with_keys_following(after, new, old.owner)
            after = with_routes_following(before, after, new)
    return after


def roles_for_jobs(state: ClusterState, name: str, now_utc: float) -> set[str]:
    """Return the roles with which somebody's tokens and sign-in may run jobs. Only the nodes know `user_group`."""
    tokens = [each for each in state.tokens.values() if each.role != "invoke" and each.owner == name]
    roles = {record_of(state, name).role, *(each.role for each in tokens if expiry_of(each) > now_utc)}
    return {role for role in ROLES_WITH_JOBS if role in roles}


def obstacle_to_giving(state: ClusterState, job: Job, owner: str) -> Rejected | None:
    if job.agent is not None:
        return _refused(f"{job.name} ends with the agent's token {job.agent}", f"let {owner} serve the model instead")
    return _obstacle_in_job(state, job) or _obstacle_in_owner(state, job, owner) or _over_quota(state, job, owner)


def _obstacle_in_job(state: ClusterState, job: Job) -> Rejected | None:
    spec = job.revisions.intended_spec
    name = job.name
    if not spec.models or job.stands_in_for is not None:
        hint = "its results can be given once it has ended"
        if spec.kind == "service":
            hint = f"cancel it and give it then; its new owner starts it again with gpulayer job rerun {job.id}"
        return _refused(f"{name} is not a served model", hint)
    if job.stopping is not None:
        return _refused(f"{name} is stopping, or has ended", "the new owner can serve it again")
    # The keys and jobs of the former owner would lose an unshared model. A removed person has no access to lose.
    if spec.private or not (spec.shared or spec.public or is_removed(state, job.owner)):
        unset = " --unset private" if spec.private else ""
        return _refused(f"{name} is not shared", f"first run gpulayer job update {name}{unset} --shared")
    if spec.stateful:
        hint = f"save them with gpulayer job cp, and run gpulayer job update {name} --unset stateful"
        return _refused(f"{name} is stateful, and its files belong to its present account", hint)
    if job.pending is not None or job.awaited:
        return _refused(f"{name} is waiting for another job", f"try again later; see gpulayer job status {name}")
    has_stopped_canary = job.paused_rollout is not None and job.paused_rollout.canary_replicas
    if has_stopped_canary or (job.rollout is not None and job.rollout.other_revisions):
        return _refused(f"{name} is being updated", f"wait for that, or end it with gpulayer job rollback {name}")
    return None


def _obstacle_in_owner(state: ClusterState, job: Job, owner: str) -> Rejected | None:
    if is_removed(state, owner):
        return _refused(f"{owner} was removed", "choose somebody from gpulayer cluster people")
    if record_of(state, owner).is_barred:
        return _refused(f"{owner} is suspended or past their end date", "choose somebody from gpulayer cluster people")
    for other in state.live_jobs_named(job.name):
        if other.id != job.id and share_names(owner, other.owner):
            message = f"{other.owner} already has a job named {job.name}"
            return _refused(message, f"wait until {other.id} has ended, or cancel it")
    return None


def _over_quota(state: ClusterState, job: Job, owner: str) -> Rejected | None:
    """Refuse a model whose replicas could not all be replaced, or that could never wake."""
    others = [each for each in state.job_table.active.values() if each.owner == owner] if job.size else []
    instances = [instance for other in others for replica in other.replicas for instance in replica.instances]
    for resource, most in limits_of(state, owner).items():
        needed = getattr(job.revisions.intended_spec.requirements, resource) * max(1, job.size) * job.spec.ranks
        total = needed + sum(amount_of(each, resource) for each in instances)
        if needed and total > most:
            hint = f"first run {command_to_allow(owner, resource, total)}"
            return _refused(f"the limits of {owner} have no room for {job.name}", hint)
    return None


def _safe_from_prunes(state: ClusterState, job: Job) -> ClusterState:
    """The former owner will delete the model from her files. `apply --prune` must not stop it then."""
    sets = {
        name: {path: replace(each, is_created=False) if each.id == job.id else each for path, each in members.items()}
        for name, members in state.sets.items()
    }
    return replace(state, sets=sets)


def _refused(message: str, hint: str) -> Rejected:
    return Rejected(code="refused", message=message, hint=hint)
