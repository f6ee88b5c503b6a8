"""Choose the jobs whose models are kept loaded. Pure.

Jobs that each kept a part of what they need could wait for each other for ever. So a job is admitted only if, beside
the models of all admitted jobs, each of those jobs could run once other batch work has ended: on the nodes, and within
its owner's limits. One of them can therefore always finish.

The jobs are those with `--uses`, which call models in the cluster. used_models.py builds one `ModelSets` for each round
of decisions. It calls `add` for the running jobs and `admit` for the others, and then *pins* the models of the admitted
jobs, so that one replica of each stays loaded.

For example, the cluster has two GPUs. The jobs a and b each need one GPU, and each uses a different model that needs
one too. With both models loaded, neither job could run. So a is admitted, and b waits until a has released its model.
"""

from collections.abc import Collection, Hashable, Iterable, Sequence
from functools import cached_property

from msgspec.structs import replace

from gpulayer.core.cluster.serving.model_access import open_models
from gpulayer.core.placement.fitting.side_by_side import Arrangement, amount_for_one, as_intended, obstacle_to_use
from gpulayer.model.access.principal import Precedence
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.reasons.batches import DEPENDENCY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling import pool
from gpulayer.model.scheduling.quota import amount_of, limits_of
from gpulayer.model.state.cluster import ClusterState, Job

# How many waiting jobs, unlike each other, one round examines.
EXAMINED_MAX = 32
# How many earlier jobs a newcomer must leave room for.
EARLIER_MAX = 8


def kind_of(job: Job) -> Hashable:
    """Jobs of one kind are admitted alike."""
    spec = job.spec
    models = tuple(each.job for each in spec.used_models)
    return (
        job.principal,
        models,
        spec.requirements,
        job.at_once,
        spec.shares_nodes,
        spec.same,
        spec.node_names,
        spec.preemptible,
    )


class ModelSets:
    """One round. Offer it the running jobs, and then the others in their order."""

    def __init__(self, state: ClusterState, queued: Iterable[Job], unmovable: Collection[JobId]) -> None:
        self.models: dict[JobId, Job] = {}
        """Those of the admitted jobs that could otherwise stop."""
        self.owners: dict[JobId, set[str]] = {}
        """By model, the owners of the jobs that use it."""
        self.moves: dict[JobId, tuple[NodeId, ...]] = {}
        """The models that must start on these nodes."""
        self._state = state
        self._queued = queued
        self._unmovable = unmovable
        self._nodes = [node for node in state.nodes.values() if not node.closed and node.lost_at_utc is None]
        self._admitted: dict[Hashable, Job] = {}
        self._refused: dict[Hashable, Reason] = {}
        self._skipped: list[Job] = []
        """The jobs that wait for the models of others to go."""
        self._leaves_room: dict[tuple[Hashable, JobId], bool] = {}

    def add(self, job: Job) -> None:
        if job.queueing.unplaced or kind_of(job) not in self._admitted:
            self._admitted[kind_of(job)] = job
        for model in self._models_of(job):
            self.models.setdefault(model.id, model)
            self.owners.setdefault(model.id, set()).add(job.owner)

    def admit(self, job: Job) -> Reason | None:
        """Return why the job has to wait, or add it."""
        kind = kind_of(job)
        if not self._models_of(job):
            return None
        if kind in self._refused:
            return self._refused[kind]
        if len(self._refused) >= EXAMINED_MAX:
            return _waiting("for earlier jobs that use models")
        why = None if job.use_stage else self._not_its_turn(job)
        if why is None and kind not in self._admitted:
            why = self._lack_of_room(job)
        if why is None:
            self.add(job)
        else:
            self._refused[kind] = why
        return why

    def is_within_limits_now(self, owner: str) -> bool:
        """Return whether the owner's instances leave room for the models of others that are charged to them."""
        own = [job for job in self._state.job_table.active.values() if job.owner == owner]
        borrowed = [each for each in self.models.values() if owner in self.owners[each.id] and each.owner != owner]
        for resource, most in limits_of(self._state, owner).items():
            held = sum(
                amount_of(each, resource) for job in own for replica in job.replicas for each in replica.instances
            )
            charged = sum(amount_for_one(model, resource) for model in borrowed)
            if charged and held + charged > most:
                return False
        return True

    def spare_in_the_way(self, owner: str) -> Job | None:
        """Return a service whose warm replica keeps the owner above a limit. No plan would ever stop it."""
        if self.is_within_limits_now(owner):
            return None
        own = [job for job in self._state.job_table.active.values() if job.owner == owner]
        if any(instance.withdrawn for job in own for replica in job.replicas for instance in replica.instances):
            return None  # that may be enough
        limited = limits_of(self._state, owner)
        warm = (job for job in own if job.scaling.spare and (job.size > 1 or job.id not in self.models))
        counted = (job for job in warm if any(amount_for_one(job, resource) for resource in limited))
        return max(counted, key=lambda job: (amount_for_one(job, "gpus_milli"), job.id), default=None)

    def _models_of(self, job: Job) -> list[Job]:
        models = open_models(self._state, job).values()
        return [as_intended(model) for model in models if pool.can_be_pinned(model)]

    # --- the order ------------------------------------------------------------------------------------------------

    def _not_its_turn(self, job: Job) -> Reason | None:
        """Return why a job that has not been admitted before must let another job go first, or None."""
        models = self._models_of(job)
        further = [model for model in models if model.id not in self.models]
        # A backlog of jobs with a model each would otherwise fill the cluster with idle models.
        unstarted = (each for each in self._admitted.values() if not each.attempts and _takes_turns_with(job, each))
        loads_a_model = not all(map(self._instances_of, further))
        if loads_a_model and (other := next(unstarted, None)):
            return _waiting(f"for {other.name} to start, before it loads further models")
        for other in (each for each in self._queued if each.spec.priority >= job.spec.priority):
            if any(_has_reserved(other, model) for model in further):
                return _waiting(f"for {other.name}, which has reserved the GPUs of its model")
        # One job after another could keep a model for ever.
        prolongs_a_pin = any(model.pin for model in models)
        for other in (*self._skipped[:EARLIER_MAX], *(self._largest_queued if prolongs_a_pin else ())):
            if _goes_before(other, job) and not self._has_room_beside(other, job):
                return _waiting(f"for {other.name}, which came earlier and does not fit beside its models")
        return None

    @cached_property
    def _largest_queued(self) -> list[Job]:
        others = (job for job in self._queued if job.spec.kind == "batch" and not job.spec.used_models)
        largest = sorted(others, key=lambda job: (-amount_for_one(job, "gpus_milli"), job.submitted_at_index))
        return [job for job in largest[:EARLIER_MAX] if self._fits([], [job])]

    def _has_room_beside(self, other: Job, job: Job) -> bool:
        if (key := (kind_of(job), other.id)) not in self._leaves_room:
            models = {model.id: model for each in (other, job) for model in self._models_of(each)}
            self._leaves_room[key] = self._fits(list(models.values()), [other])
        return self._leaves_room[key]

    # --- the room -------------------------------------------------------------------------------------------------

    def _lack_of_room(self, job: Job) -> Reason | None:
        """Return why the job and its models do not fit beside the admitted ones, or None. May add to `moves`."""
        own = self._models_of(job)
        further = [model for model in own if model.id not in self.models]
        kept = list(self.models.values())
        # A running job needs no further room, unless it has tasks to come or a model may preempt it.
        others = (each for each in self._admitted.values() if each.queueing.unplaced or each.spec.preemptible)
        jobs = [job, *(others if further else ())]
        is_allowed = self._are_within_limits([*kept, *further], jobs, job)
        if is_allowed and (self._fits([*kept, *further], jobs) or self._rearrange(kept, further, jobs)):
            return None
        if obstacle := obstacle_to_use(self._state, job):
            return obstacle
        if kept and self._search([]).find([replace(model, pin=None) for model in own], [job]):
            self._skipped.append(job)
            return _waiting("for other jobs to release their models, beside which it would not fit")
        return _waiting("for room beside its models: services, closed nodes or limits leave too little")

    def _fits(self, models: Sequence[Job], jobs: Sequence[Job]) -> bool:
        """Return whether each of the jobs would fit beside all these models. Those that are loaded stay in place."""
        return self._search(models).find([model for model in models if not self._instances_of(model)], jobs)

    def _rearrange(self, kept: Sequence[Job], further: Sequence[Job], jobs: Sequence[Job]) -> bool:
        """Look for other nodes for the models that no earlier job uses."""
        movable = [replace(model, pin=None) for model in further if model.id not in self._unmovable]
        fixed = [*kept, *(model for model in further if model.id in self._unmovable)]
        search = self._search(fixed)
        if not movable or not search.find([*movable, *(each for each in fixed if not self._instances_of(each))], jobs):
            return False
        self.moves |= {model.id: tuple(search.nodes[model.id]) for model in movable}
        return True

    def _search(self, models: Iterable[Job]) -> Arrangement:
        loaded = (instance for model in models for instance in self._instances_of(model))
        return Arrangement(self._state, self._nodes, (*self._permanent, *loaded))

    def _instances_of(self, model: Job) -> list[Assignment]:
        """Return the ranks of the replica that stays where it is, if any."""
        head = pool.first_instance(model)
        if head is None or head.leaving or model.id in self.moves:
            return []
        running = self._state.jobs[model.id].spec_of(head.revision)
        return model.peers(head) if running.requirements == model.spec.requirements else []

    @cached_property
    def _permanent(self) -> list[Assignment]:
        """The services' instances that never yield, because they are within their service's minimum."""
        found: list[Assignment] = []
        for job in self._state.job_table.active.values():
            if job.spec.kind == "service" and job.stopping is None and job.stands_in_for is None:
                heads = [each.assignment for each in job.wanted if each.assignment is not None]
                for head in heads[: len(heads) - pool.surplus(job, during_updates=True)]:
                    found += job.peers(head)
        return found

    def _are_within_limits(self, models: Sequence[Job], jobs: Sequence[Job], newcomer: Job) -> bool:
        state = self._state
        of_newcomer = {each.job for each in newcomer.spec.used_models}
        for owner in {newcomer.owner, *(model.owner for model in models if model.id in of_newcomer)}:
            used = {id for id, owners in self.owners.items() if owner in owners}
            used |= of_newcomer if owner == newcomer.owner else set()
            counted = [model for model in models if model.owner == owner or model.id in used]
            services = [each for each in self._permanent if state.jobs[each.replica.job].owner == owner]
            own_jobs = [job for job in (*jobs, *self._admitted.values()) if job.owner == owner]
            for resource, most in limits_of(state, owner).items():
                needed = sum(amount_of(each, resource) for each in services)
                needed += sum(amount_for_one(model, resource) for model in counted)
                if needed + max((amount_for_one(job, resource) for job in own_jobs), default=0) > most:
                    return False
        return True


def _waiting(what: str) -> Reason:
    return DEPENDENCY.reason(f"waiting {what}")


def _takes_turns_with(job: Job, other: Job) -> bool:
    """One owner's jobs load their models in turn, except that a person does not wait for her agents."""
    return job.principal.precedence_of(other.principal) in (Precedence.SELF, Precedence.SAME_OWNER)


def _goes_before(other: Job, job: Job) -> bool:
    return (-other.spec.priority, other.submitted_at_index) < (-job.spec.priority, job.submitted_at_index)


def _has_reserved(job: Job, model: Job) -> bool:
    if job.reservation is None or job.spec.kind != "batch" or (head := pool.first_instance(model)) is None:
        return False
    reserved = {(room.node, share.uuid) for room in job.reservation.rooms for share in room.devices}
    return any((each.node, share.uuid) in reserved for each in model.peers(head) for share in each.devices)
