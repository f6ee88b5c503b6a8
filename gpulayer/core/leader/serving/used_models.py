"""Load the models of the jobs with `--uses`, and let such a job into the queue only while they are ready. Pure.

    waiting ── model_sets.py admits it ──> charged ── its owner is within the limits ──> pinned ── ready ──> queued

A pinned model is woken as for a request, and one of its replicas yields only to a priority above that of its jobs.
Everything here follows from the state, so a new leader simply computes it again.

A *user* is a job with `--uses`, not a person. Its models are *charged* once they count against its owner's limits, and
*pinned* once one replica of each must stay loaded. For example, eval uses llm, which is scaled to zero. eval stays out
of the queue while llm is pinned and starts, and enters it when llm is ready. The pin ends with the last user. duties.py
proposes the KeepModels that `due` returns, which has only the changes.
"""

import math
from collections.abc import Collection, Iterator
from functools import cache

from gpulayer.core.cluster.commands import KeepModels, ModelKept, ModelUser
from gpulayer.core.cluster.serving.model_access import may_call, open_models
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.scheduling.planning import Planning
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.serving.model_sets import ModelSets
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.services.used_models import NOT_LOADED, ModelPin, UsedModel
from gpulayer.model.reasons.batches import DEPENDENCY, DEPENDENCY_FAILED
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.reasons.queue import QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling import pool
from gpulayer.model.scheduling.quota import limits_of
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import NEVER, Instant

PAUSE_SECONDS = 0.25
RETRY_SECONDS = 1.0
# Backoffs end without a change of the state.
POLL_SECONDS = 30.0
# A model is restarted for the sake of a better place at most this often.
MOVE_SECONDS = 600.0
USERS_PER_COMMAND_MAX = 500


class UsedModels:
    def __init__(self, planning: Planning, readiness: Readiness) -> None:
        self.deadline: Instant = NEVER
        self._planning = planning
        self._readiness = readiness
        self._users: set[JobId] = set()
        self._models: set[JobId] = set()
        """Those that are pinned or charged."""
        self._moved_at: dict[JobId, float] = {}
        self._decided_at = -math.inf

    def follow(self, before: ClusterState, state: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        for old, new in differences(before.jobs, state.jobs):
            if old is not None:
                self._users.discard(old.id)
                self._models.discard(old.id)
            if new is not None and new.is_live and new.spec.used_models:
                self._users.add(new.id)
            if new is not None and (new.pin or new.charged_to):
                self._models.add(new.id)
        self._decide_soon(now)

    def observe(self, report: NodeReported, now: Instant) -> None:
        self._decide_soon(now)

    def _decide_soon(self, now: Instant) -> None:
        soon = Instant(max(now, self._decided_at + PAUSE_SECONDS))
        self.deadline = min(self.deadline, soon) if self._users or self._models else NEVER

    def due(self, state: ClusterState, now: Instant) -> list[KeepModels]:
        if now < self.deadline:
            return []
        self._decided_at = now
        self._moved_at = {id: at for id, at in self._moved_at.items() if now < at + MOVE_SECONDS}
        sets = ModelSets(state, self._planning.queued_jobs(), self._moved_at.keys())
        users = self._decide(state, sets, self._planning.now_utc(now))
        changed = [each for each in users if each != _as_recorded(state.jobs[each.job])]
        # Those that must leave the queue go first, because their models are released by this command.
        changed.sort(key=lambda each: state.jobs[each.job].models_wait is not None)
        models = tuple(self._changed_models(state, sets, users))
        self._moved_at |= {each.job: now for each in models if each.starts_again}
        self.deadline = Instant(now + (RETRY_SECONDS if changed or models else POLL_SECONDS))
        return [KeepModels(users=tuple(changed[:USERS_PER_COMMAND_MAX]), models=models)] if changed or models else []

    def _decide(self, state: ClusterState, sets: ModelSets, now_utc: float) -> list[ModelUser]:
        """Return each user's stage, and why it must stay out of the queue. This also fills `sets`."""
        users = []
        admitted = []
        for job in sorted((state.jobs[id] for id in self._users), key=_order):
            if _is_running(job):
                sets.add(job)
            elif why := _obstacle(state, job, now_utc) or sets.admit(job):
                users.append(ModelUser(job=job.id, waits=why))
                continue
            admitted.append(job)
        is_within_limits = cache(sets.is_within_limits_now)
        for job in admitted:
            has_limits = bool(limits_of(state, job.owner))
            # The owner's use is final only once plans know of the charge.
            is_affordable = not has_limits or (job.use_stage == "charged" and is_within_limits(job.owner))
            if job.stopping is not None:
                users.append(_as_recorded(job))
            elif job.use_stage == "pinned" or is_affordable:
                users.append(ModelUser(job=job.id, stage="pinned", waits=self._unready(state, job, sets)))
            else:
                why = QUOTA.reason(f"waiting until the limits of {job.owner} have room for its models")
                users.append(ModelUser(job=job.id, stage="charged", waits=why))
        return users

    def _unready(self, state: ClusterState, job: Job, sets: ModelSets) -> Reason | None:
        models = open_models(state, job)
        for used in job.spec.used_models:
            model = models.get(used.job)
            if model is None or model.id in sets.moves or not self._is_ready(state, model, used, job):
                return _waiting_for(used, "to be ready")
        return None

    def _is_ready(self, state: ClusterState, model: Job, used: UsedModel, job: Job) -> bool:
        serving = [each for replica in model.wanted for each in replica.instances if not each.withdrawn]
        if model.revisions.open_rollout is not None and not job.attempts:
            return False  # it may still be rolled back
        if not serving or any(each.revision < used.revision for each in serving):
            return False
        lenders = (state.jobs.get(each.borrowed_from) for each in serving if each.borrowed_from)
        if sum(1 for each in lenders if each and each.reservation) == len(serving):
            return False  # the job that has reserved its room is going to take it
        # A new leader has no reports at first, which must not cost the job its reservation.
        is_unknown = job.models_wait is None and not any(self._readiness.is_alive(each.node) for each in serving)
        is_new_leader = self._decided_at < self._planning.traffic.known_at
        return any(map(self._readiness.is_ready, serving)) or (is_unknown and is_new_leader)

    def _changed_models(self, state: ClusterState, sets: ModelSets, users: list[ModelUser]) -> Iterator[ModelKept]:
        priorities: dict[JobId, int] = {}
        for job in (state.jobs[each.job] for each in users if each.stage == "pinned"):
            for id in open_models(state, job):
                priorities[id] = max(priorities.get(id, 0), job.spec.priority)
        misplaced = _misplaced(state, sets)
        waiting_owners = {state.jobs[user.job].owner for user in users if user.stage == "charged"}
        spares = {model.id for owner in waiting_owners if (model := sets.spare_in_the_way(owner))}
        for id in sorted({*self._models, *sets.models, *priorities, *spares}):
            model = state.jobs[id]
            # A model that is in its place may later have to leave it, as for a drain.
            is_on_its_way = pool.first_instance(model) is None
            nodes = sets.moves.get(id, model.pin.nodes if model.pin and is_on_its_way else ())
            pin = ModelPin(priority=priorities[id], nodes=nodes) if id in priorities else None
            charged_to = tuple(sorted(sets.owners.get(id, set()) - {model.owner}))
            starts_again = pin is not None and id in misplaced
            if (pin, charged_to) != (model.pin, model.charged_to) or starts_again or id in spares:
                yield ModelKept(
                    job=id, pin=pin, charged_to=charged_to, starts_again=starts_again, drops_spare=id in spares
                )


def _misplaced(state: ClusterState, sets: ModelSets) -> Collection[JobId]:
    """Return the models that are on other nodes than they should be. If none is, their GPUs are the wrong ones."""
    heads = {id: head for id in sets.moves if (head := pool.first_instance(state.jobs[id]))}
    nodes = {id: {each.node for each in state.jobs[id].peers(head)} for id, head in heads.items()}
    return [id for id in heads if nodes[id] != set(sets.moves[id])] or heads


def _as_recorded(job: Job) -> ModelUser:
    return ModelUser(job=job.id, stage=job.use_stage, waits=job.models_wait)


def _is_running(job: Job) -> bool:
    return any(replica.instances for replica in job.replicas)


def _order(job: Job) -> tuple[bool, int, bool, int]:
    return not _is_running(job), -job.spec.priority, not job.use_stage, job.submitted_at_index


def _obstacle(state: ClusterState, job: Job, now_utc: float) -> Reason | None:
    """Return why loading the job's models would be of no use now, or ever."""
    for used in job.spec.used_models:
        if why := _failure(state.jobs.get(used.job), used):
            hint = _hint_for_weights(state.jobs.get(used.job), job)
            return DEPENDENCY_FAILED.reason(f"its model {used.name} {why}", hint=hint)
        if not may_call(state, job.owner, job.spec, state.jobs[used.job]):
            return DEPENDENCY_FAILED.reason(f"its model {used.name} is no longer open to {job.owner}")
    if job.queueing.is_kept_out or not job.queueing.unplaced:
        return NOT_LOADED
    for used in job.spec.used_models:
        model = state.jobs[used.job]
        if model.is_parked:
            return _waiting_for(used, "to be scaled up from 0")
        if model.awaited or model.begin_utc or model.revision < used.revision:
            return _waiting_for(used, "and the job that it waits for")
        if now_utc < pool.backoff_ends_utc(model):
            return _waiting_for(used, "after its failed start")
    return None


def _failure(model: Job | None, used: UsedModel) -> str:
    """Return why the revision of the model that a job needs will never be ready, or an empty string."""
    if model is None:
        return "has ended"
    if model.stopping is not None:
        return f"has ended: {model.stopping.reason.text or model.stopping.result}"
    since = [each for each in model.past if each.number >= used.revision]
    if not since or (failed := since[-1].failed) is None or failed.code == BUILD_REPLACED.code:
        return ""
    has_worked = since[0].was_complete and since[0].failed is None
    return "" if has_worked else f"was rolled back: {failed.text}"


def _hint_for_weights(model: Job | None, job: Job) -> str:
    """Return how to get the weights that a model lacks, or nothing for the usual hint."""
    if model is None or model.owner != job.owner:
        return ""
    why = model.missing_update and model.missing_update.reason
    if model.serving.is_placeholder and model.stopping is not None:
        why = model.stopping.reason
    return f"{why.hint}; then run `RERUN`" if why and why.hint else ""


def _waiting_for(used: UsedModel, what: str) -> Reason:
    return DEPENDENCY.reason(
        f"waiting for its model {used.name} {what}",
        hint=f"see `gpulayer job status {used.job}`",
    )
