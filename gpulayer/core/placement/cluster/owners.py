"""Track what each owner holds during one plan, for the limits and the fair order.

draft.py creates one `Owners` for each plan, and reports its placements with `take`. An owner's *limits* cap the GPUs,
CPUs and memory of all their instances together. These count against a limit: the running instances, the plan's
placements and claims, other owners' models that the owner's jobs keep loaded (*charged* models), and what is kept for
the owner's reservations and for one model in use that is scaled to zero.

For example, alice has a quota of 4 GPUs and holds 3. For her job with three replicas of one GPU, `room` is 1, and the
`excess` of all three is 2 GPUs. Her *share* is her current plus her recent use of GPUs. turns.py serves the owner with
the smallest share first.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from itertools import product

from msgspec.structs import replace

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.explaining.refusal import OverQuota
from gpulayer.core.placement.room.needs import ranks_needed
from gpulayer.core.placement.room.reservations import PlannedReservation, Reservations
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.policy import UNITS_PER_MILLI
from gpulayer.model.scheduling.quota import LIMITED, Limited, amount_of, is_exempt, limits_of
from gpulayer.model.serving.notebooks import live_notebook
from gpulayer.model.state.cluster import Job


class Owners:
    def __init__(self, index: Index, reservations: Reservations) -> None:
        self._state = index.state
        self._index = index
        self._reservations = reservations
        self._past: dict[str, int] = {}
        self._limits: dict[str, dict[Limited, int]] = {}
        self._placed = Counter[tuple[str, Limited]]()
        self._claimed = Counter[tuple[str, Limited]]()
        self._replicas_placed = Counter[JobId]()
        self._served: set[JobId] = set()

    def take(self, job: Job, replicas: int) -> None:
        """Count replicas that the plan has placed. A negative number undoes that."""
        self._replicas_placed[job.id] += replicas
        self._served.add(job.id)
        for resource in LIMITED:
            self._placed[job.owner, resource] += replicas * getattr(job.spec.requirements, resource)

    def claim(self, job: Job, replicas: int) -> None:
        self._served.add(job.id)
        for resource in LIMITED:
            self._claimed[job.owner, resource] += replicas * getattr(job.spec.requirements, resource)

    def forget_claims(self) -> None:
        self._claimed.clear()

    def give_back(self, job: Job, instance: Assignment) -> None:
        """Count an instance as stopped."""
        for resource in LIMITED:
            self._placed[job.owner, resource] -= amount_of(instance, resource)

    def share(self, owner: str) -> int:
        """Return an owner's rank in the fair order, in UNITS_PER_MILLI: the GPUs of now, and the mean of the past.

        Reservations count, or a long backlog would reserve every node.
        """
        if owner not in self._past:
            self._past[owner] = self._index.past_use(owner, self._state.time_utc)
        reservations = (each for each in self._reservations.by_job.values() if each.job.owner == owner)
        reserved = sum(each.job.spec.requirements.gpus_milli * each.ranks for each in reservations)
        return (self._used(owner, "gpus_milli") + reserved) * UNITS_PER_MILLI + self._past[owner]

    def has_limits(self, owner: str) -> bool:
        return bool(self._limits_of(owner))

    def room(self, job: Job, most: int) -> int:
        """Return how many more replicas of the job, up to `most`, are within its owner's limits."""
        if not self._limits_of(job.owner):
            return most
        reservations = self._reservations.on_limits(job, starts_now=True).binding
        return min([most, *(each.room for each in self._against_limits(job, 1, reservations))])

    def lender(self, job: Job, replicas: int, *, starts_now: bool) -> JobId | None:
        """Return the job whose reserved part of the limits one of the next `replicas` would borrow, if any."""
        if not self._limits_of(job.owner):
            return None
        if (access := self._reservations.on_limits(job, starts_now=starts_now)).lender is None:
            return None
        reservations = [*access.binding, self._reservations.by_job[access.lender]]
        return None if all(each.room for each in self._against_limits(job, replicas, reservations)) else access.lender

    def excess(self, job: Job, replicas: int) -> dict[Limited, int]:
        """Return how much of each limit must be released before these replicas, which wait, are within it."""
        if not self._limits_of(job.owner) or self._is_exempt(job):
            return {}
        return _excess(self._against_limits(job, replicas, self._reservations_on_limits(job)))

    def is_exhausted(self, job: Job) -> bool:
        """Return whether nothing is left of some limit that the job needs."""
        limits = self._against_limits(job, 1, self._reservations_on_limits(job)) if self._limits_of(job.owner) else ()
        return any(each.left_milli <= 0 for each in limits)

    def excess_in_the_end(self, job: Job, replicas: int) -> dict[Limited, int]:
        """Like `excess`, if the owner's reserved jobs had all started, and nothing had ended."""
        reservations = self._reservations_on_limits(job)

        def reserved(limit: OverQuota) -> int:
            return sum(
                getattr(each.job.spec.requirements, limit.resource or "gpus_milli") * each.ranks
                for each in reservations
            )

        return _excess(replace(each, reserved_milli=reserved(each)) for each in self._against_limits(job, replicas, ()))

    def will_have_room(self, job: Job) -> bool:
        """Return whether the limits have room for one more replica, once the stopping instances are gone."""
        if not (excess := _excess(self._against_limits(job, 1, ()))):
            return True
        own = (each for each in self._state.job_table.active.values() if each.owner == job.owner)
        replicas = (replica for each in own for replica in each.replicas)
        stopping = [instance for each in replicas for instance in each.instances if instance.withdrawn or each.outcome]
        return all(sum(amount_of(each, resource) for each in stopping) >= over for resource, over in excess.items())

    def admitted(self, job: Job, waiting: list[int], together: Collection[int]) -> list[int]:
        """Return the waiting replicas that are within the limits. Those in `together` come last, all or none."""
        if self.room(job, len(waiting)) == len(waiting):
            return waiting
        is_service = job.spec.kind == "service"
        exempt = {index for index in waiting if is_service and is_exempt(self._state, job, job.replica(index))}
        rest = [index for index in waiting if index not in exempt and index not in together]
        room = max(0, self.room(job, len(waiting)) - len(exempt))
        return [*sorted(exempt), *rest[: room - room % job.spec.ranks]]

    def admitted_on_claims(self, job: Job, together: Collection[int]) -> list[int]:
        """Like `admitted`, but other claims cannot take the part of the limits that the job's own instance freed."""
        others = self._claimed
        self._claimed = Counter()
        found = self.admitted(job, job.queueing.waiting_replicas(), together)
        self._claimed = others
        return found

    def refusal(self, job: Job, replicas: int, node: str = "") -> OverQuota:
        """Return the refusal for this many replicas that start together."""
        limits = self._against_limits(job, replicas, self._reservations.on_limits(job, starts_now=True).binding)
        tightest = min(limits, key=lambda each: each.room)
        charged = (model for model in self._index.queue.charged.values() if job.owner in model.charged_to)
        names = sorted(model.name for model in charged if _needed(model, tightest.resource or "gpus_milli"))
        is_in_the_way = self._is_notebook_in_the_way(job, tightest.resource or "gpus_milli")
        return replace(tightest, node=node, charged_models=tuple(names), is_notebook_in_the_way=is_in_the_way)

    def _is_notebook_in_the_way(self, job: Job, resource: Limited) -> bool:
        notebook = live_notebook(self._state, job.owner)
        if notebook is None or notebook.id == job.id:
            return False
        return any(each.assignment is not None and amount_of(each.assignment, resource) for each in notebook.replicas)

    def spared_model(self, job: Job) -> Job | None:
        """Return the owner's largest model in use beside which the job could run. It keeps its part of the limits."""
        limits = self._limits_of(job.owner)
        for model in self._reservations.model_rooms.of_the_owner(job) if limits else ():
            left = {resource: most - self._permanent[job.owner, resource] for resource, most in limits.items()}
            if all(_needed(job, resource) + _needed(model, resource) <= most for resource, most in left.items()):
                return model
        return None

    @cached_property
    def _charged(self) -> Counter[tuple[str, Limited]]:
        """What each owner's jobs keep of the models of others."""
        charged = Counter[tuple[str, Limited]]()
        for model in self._index.queue.charged.values():
            spec = model.revisions.intended_spec
            for owner, resource in product(model.charged_to, LIMITED):
                charged[owner, resource] += spec.ranks * getattr(spec.requirements, resource)
        return charged

    @cached_property
    def _permanent(self) -> Counter[tuple[str, Limited]]:
        """What each owner's started services never give up."""
        held = self._charged.copy()
        for job in self._state.job_table.active.values():
            if job.spec.kind == "service" and job.attempts and not job.is_parked:
                replicas = (job.spec.min_replicas or 0) if job.spec.is_autoscaled else job.size
                replicas = max(replicas, 1 if job.pin else 0)
                for resource in LIMITED:
                    held[job.owner, resource] += replicas * job.spec.ranks * getattr(job.spec.requirements, resource)
        return held

    def _kept_for(self, model: Job | None, resource: Limited) -> int:
        """Return a sleeping model's part of a limit. That of any other model is already counted."""
        if model is None or model.id in self._served or model.id in self._reservations.by_job:
            return 0
        return 0 if any(each.instances for each in model.replicas) else _needed(model, resource)

    def _is_exempt(self, job: Job) -> bool:
        replicas = map(job.replica, job.queueing.waiting_replicas()) if job.spec.kind == "service" else ()
        # The plan places the exempt ones first.
        return sum(is_exempt(self._state, job, replica) for replica in replicas) > self._replicas_placed[job.id]

    def _reservations_on_limits(self, job: Job) -> Collection[PlannedReservation]:
        return self._reservations.on_limits(job).binding

    def _limits_of(self, owner: str) -> dict[Limited, int]:
        if owner not in self._limits:
            self._limits[owner] = limits_of(self._state, owner)
        return self._limits[owner]

    def _used(self, owner: str, resource: Limited) -> int:
        key = owner, resource
        held = self._index.used_by.get(key, 0) + self._charged.get(key, 0)
        return held + self._placed.get(key, 0) + self._claimed.get(key, 0)

    def _against_limits(
        self, job: Job, replicas: int, reservations: Collection[PlannedReservation]
    ) -> Iterator[OverQuota]:
        """Yield the figures of each limit that the job needs, whether or not these replicas would exceed it."""
        model = self.spared_model(job)
        for resource, limit in self._limits_of(job.owner).items():
            if needed := getattr(job.spec.requirements, resource):
                yield OverQuota(
                    node="",
                    owner=job.owner,
                    resource=None if resource == "gpus_milli" else resource,
                    quota_milli=limit,
                    used_milli=self._used(job.owner, resource),
                    reserved_milli=sum(each.withheld(resource) for each in reservations),
                    models_milli=self._kept_for(model, resource),
                    needed_milli=needed * replicas,
                )


def _needed(job: Job, resource: Limited) -> int:
    return int(getattr(job.spec.requirements, resource)) * ranks_needed(job)


def _excess(limits: Iterable[OverQuota]) -> dict[Limited, int]:
    return {each.resource or "gpus_milli": each.needed_milli - each.left_milli for each in limits if not each.room}
