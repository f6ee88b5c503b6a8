"""Keep room for the models in use from work that cannot be stopped.

A model gives its GPUs to batch work, which never gives them back. So each plan sets aside room in which a woken model
would find only idle GPUs, other models and preemptible work. The models that were last used together get room side by
side, and all others share it wherever they can. Nothing about it is replicated: it follows from the state.

Here a *model* is any GPU service with a minimum of zero replicas, and it is usually *in use* for three days after its
last use (`pool.in_use_until_utc`). A room *binds* batch jobs that are not preemptible, and new services that cannot
scale to zero. It does not bind a job with a higher priority, or one that could never run beside it. A room's `stand_in`
is a made-up instance of the model on the room's devices.

For example, gpu1 has two GPUs, and the shared model llm, which needs one, was used yesterday. A sweep gets one GPU, and
its other tasks wait, because `binding` returns llm's room on the other GPU. With `--preemptible`, the sweep gets both.
reservations.py deducts the rooms from what a job may use.
"""

import math
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, restriction_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.fitting.fit import Free, count_fitting, gpus_of, left_of, without_weights
from gpulayer.core.placement.fitting.gangs import domains
from gpulayer.core.placement.room.needs import ranks_needed
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling import guests, pool
from gpulayer.model.scheduling.pool import has_weights
from gpulayer.model.scheduling.quota import limits_of
from gpulayer.model.state.cluster import Job
from gpulayer.model.units import MILLI

# Room is kept for this many different requirements, those of the latest use. This bounds a plan's cost.
KINDS_MAX = 32
# Models count as used together if their last sessions began within this time of the latest one.
TOGETHER_SECONDS = 4 * 3600.0
# Their rooms take at most this part of the GPUs.
TOGETHER_SHARE = 0.5
TOGETHER_MODELS_MAX = 3


class ModelRoom(NamedTuple):
    """Room for one rank of a model on one node."""

    model: Job
    stand_in: Assignment
    sharers: Sequence[Assignment]
    """The node's instances that the model can stop, and its own."""
    beside: Sequence[Assignment] = ()
    """The rooms on this node of the models that are used together with it."""

    @property
    def taken(self) -> list[Assignment]:
        return [self.stand_in, *self.beside]


class ModelRooms:
    """The rooms of one plan."""

    def __init__(self, index: Index, closed: Collection[NodeId], now_utc: float | None) -> None:
        """Without `now_utc`, no room is kept."""
        self._index = index
        self._state = index.state
        self._closed = closed
        self._models = [] if now_utc is None else _in_use(index, now_utc)
        self.changes_at_utc = min(map(pool.in_use_until_utc, self._models), default=math.inf)
        self._rooms: list[list[ModelRoom]] = []
        """The ranks of each room. A job that cannot run beside all of them takes the first ones."""
        self._binding: dict[Hashable, list[ModelRoom]] = {}
        self.nodes: set[NodeId] = set()
        self._keep_side_by_side()
        kinds = {self._kind_of(model): model for model in self._models}
        for model in sorted(list(kinds.values())[-KINDS_MAX:], key=_size, reverse=True):
            # A waiting job loses its reserved place only if there is no other room.
            ranks = self._choose(model, spares_reserved=True) or self._choose(model, spares_reserved=False)
            if ranks := ranks or self._collect(model):
                self._rooms.append(ranks)
                self.nodes.update(each.stand_in.node for each in ranks)

    def binding(self, job: Job, node: NodeId) -> list[ModelRoom]:
        """Return the rooms on a node that a job must leave."""
        if node not in self.nodes or not pool.leaves_room_for_models(job):
            return []
        if guests.tenure_of(self._state, job, self._state.nodes[node].name) is guests.Tenure.BORROWED:
            return []  # the members' models can stop it
        waived = self._waived_kinds(job)
        kind = self._kind_of(job), ranks_needed(job), job.spec.shares_nodes, waived
        if kind not in self._binding:
            kept: list[ModelRoom] = []
            for ranks in reversed(self._rooms):
                if waived and self._kind_of(ranks[0].model) in waived:
                    continue
                if ranks[0].model.spec.priority >= job.spec.priority and self._could_run_beside(job, kept + ranks):
                    kept += ranks
            self._binding[kind] = kept
        return [room for room in self._binding[kind] if room.stand_in.node == node]

    def of_the_owner(self, job: Job) -> list[Job]:
        """Return the models for which a job must leave a part of its owner's limits, the first choice first."""
        if not pool.leaves_room_for_models(job):
            return []
        own = (each for each in self._models if each.owner == job.owner and each.spec.priority >= job.spec.priority)
        own = (model for model in own if not _waives_room(model, job))
        return sorted(own, key=lambda model: (_size(model)[0], any(_instances(model))), reverse=True)

    def displaced(self, job: Job, node: NodeId, placed: Mapping[NodeId, Sequence[Assignment]]) -> tuple[JobId, ...]:
        """Return the models whose last room was taken by the plan's latest placement: the job's, on `node`."""
        # No room is set aside in a place that was already promised.
        if node not in self.nodes and not job.claims and job.reservation is None:
            return ()
        found = []
        for model in filter(pool.is_used_since_displaced, self._models):
            if self._has_room(model, node, placed[node]) or not self._has_room(model, node, placed[node][:-1]):
                continue
            others = (each for each in self._state.nodes if self._has_room(model, each, placed.get(each, ())))
            if len(list(islice(others, model.spec.ranks))) < model.spec.ranks:
                found.append(model.id)
        return tuple(dict.fromkeys(found))[-KINDS_MAX:]

    # --- where the room is ----------------------------------------------------------------------------------------

    def _keep_side_by_side(self) -> None:
        """Otherwise a chat model and its embedding model would restart each other at every question."""
        used = {each.id: each for each in self._models if pool.has_had_requests(each)}
        latest = sorted(used.values(), key=lambda model: (-pool.last_use_utc(model), model.id))[:TOGETHER_MODELS_MAX]
        since_utc = max(map(pool.last_use_utc, latest), default=0.0) - TOGETHER_SECONDS
        together = [model for model in latest if pool.last_use_utc(model) >= since_utc]
        if len(together) < 2:
            return
        left_milli = TOGETHER_SHARE * MILLI * sum(len(gpus_of(node)) for node in self._state.nodes.values())
        within_share = []
        for model in together:
            if _size(model)[0] <= left_milli:
                left_milli -= _size(model)[0]
                within_share.append(model)
        if len(within_share) < 2:
            return
        beside: list[Assignment] = []
        for model in sorted(within_share, key=lambda model: (_size(model), model.id), reverse=True):
            if ranks := self._choose(model, spares_reserved=True, beside=beside):
                beside += [each.stand_in for each in ranks]
                self._rooms.insert(0, ranks)
                self.nodes.update(each.stand_in.node for each in ranks)

    def _collect(self, model: Job) -> list[ModelRoom]:
        """Return a room that batch work still has a part of. Later jobs would otherwise take each GPU that is freed."""
        nodes = [node for node in self._by_merit if self._is_open(model, node) and self._obtainable_milli(node)]
        nodes.sort(key=lambda node: -self._obtainable_milli(node))
        nodes += [node for node in self._by_merit if nodes and self._is_open(model, node) and node not in nodes]
        for domain in domains(self._state, model.spec, nodes) if _size(model)[0] > MILLI else ():
            rooms = (self._room_after_batches(model, node) for node in domain)
            if len(ranks := list(islice(filter(None, rooms), model.spec.ranks))) == model.spec.ranks:
                return ranks
        return []

    def _room_after_batches(self, model: Job, node: NodeId) -> ModelRoom | None:
        staying = (each for each in self._index.held_on(node) if each.devices and not self._gives_way(each, model))
        batches = [each for each in staying if self._state.jobs[each.replica.job].spec.kind == "batch"]
        batches.sort(key=lambda each: (-each.placed_at_utc, each.id))
        rooms = (
            self._room_on(model, node, spares_reserved=True, ended=batches[:count]) for count in range(len(batches) + 1)
        )
        return next(filter(None, rooms), None)

    def _choose(self, model: Job, *, spares_reserved: bool, beside: Sequence[Assignment] = ()) -> list[ModelRoom]:
        """Return a room for each rank, or none."""
        nodes = [node for node in self._by_merit if self._is_open(model, node)]
        # On a node that the model fills, its room keeps no GPU from a job, and no other node would be a tighter fit.
        filled = {each.node for each in _instances(model) if self._obtainable_milli(each.node) <= _milli_of(each)}

        def cost(node: NodeId) -> tuple[bool, bool, bool]:
            lacks_weights = not has_weights(self._state.nodes[node], model.spec)
            return lacks_weights, node not in self.nodes, node not in filled

        nodes.sort(key=cost)
        for domain in domains(self._state, model.spec, nodes):
            large_enough = (
                each for each in domain if self._obtainable_milli(each) >= model.spec.requirements.gpus_milli
            )
            rooms = (
                self._room_on(model, node, spares_reserved=spares_reserved, beside=beside) for node in large_enough
            )
            if len(ranks := list(islice(filter(None, rooms), model.spec.ranks))) == model.spec.ranks:
                return ranks
        return []

    @cached_property
    def _by_merit(self) -> list[NodeId]:
        """Sort the nodes so that large jobs keep the emptiest, and those that no service prevents from emptying."""
        used_at = {each.node: pool.last_use_utc(model) for model in self._models for each in _instances(model)}

        def merit(node: NodeId) -> tuple[bool, int, float, str]:
            can_empty = not self._index.occupancy(node).permanent
            return can_empty, self._obtainable_milli(node), -used_at.get(node, 0.0), self._state.nodes[node].name

        return sorted(self._state.nodes, key=merit)

    def _obtainable_milli(self, node: NodeId) -> int:
        occupancy = self._index.occupancy(node)
        return self._index.idle_milli[node] + occupancy.stoppable + occupancy.stopping

    def _room_on(
        self,
        model: Job,
        node: NodeId,
        *,
        spares_reserved: bool,
        beside: Sequence[Assignment] = (),
        ended: Sequence[Assignment] = (),
    ) -> ModelRoom | None:
        sharers = [each for each in self._index.held_on(node) if self._gives_way(each, model)]
        promised = (each for each in self._promised(node, spares_reserved) if not self._gives_way(each, model))
        beside = [each for each in beside if each.node == node]
        free = self._index.free[node].exchanged(gone=(*sharers, *ended), added=(*promised, *beside))
        kept = [room.stand_in for ranks in self._rooms for room in ranks if room.stand_in.node == node]
        loaded = [each for other in reversed(self._models) for each in _instances(other) if each.node == node]
        needs = without_weights(model.spec).requirements
        for preferred in (
            _only(free, kept),
            _only(free, _instances(model)),
            _only(free, loaded[:1]),
            _only(free, loaded),
            free,
        ):
            if (devices := self._index.devices(needs, node, preferred)) is not None:
                return ModelRoom(model, model.assignment_on(node, devices), sharers, beside)
        return None

    def _promised(self, node: NodeId, with_reserved: bool) -> Iterator[Assignment]:
        """Yield a stand-in for each claim and each promised start on a node, and perhaps for other reservations."""
        queue = self._index.queue
        rooms = [(job, claim) for job in queue.claimants.values() for claim in job.claims]
        for job in queue.reserving.values():
            if job.reservation is None or job.claims:
                continue
            if with_reserved or job.reservation.start_by_utc is not None:
                rooms += ((job, room) for room in job.reservation.rooms)
        return (job.assignment_on(node, room.devices) for job, room in rooms if room.node == node)

    def _has_room(self, model: Job, node: NodeId, placed: Iterable[Assignment]) -> bool:
        staying = (each for each in (*self._index.held_on(node), *placed) if not self._gives_way(each, model))
        free = left_of(self._state.nodes[node], staying)
        needs = without_weights(model.spec).requirements
        return self._is_open(model, node) and self._index.devices(needs, node, free) is not None

    def _gives_way(self, instance: Assignment, job: Job) -> bool:
        other = self._state.jobs[instance.replica.job]
        if guests.reclaims(self._state, job, other, instance):
            return True
        if pool.is_pinned_against(job, other, instance):
            return False
        is_running = instance in self._index.held_on(instance.node)
        is_surplus = pool.surplus(other, during_updates=True) > 0 if is_running else pool.would_be_surplus(other)
        may_yield = other.spec.min_replicas == 0 or instance.has_yielded or is_surplus
        if may_yield and (other.spec.priority <= job.spec.priority or other.scaling.spare):
            return True
        return pool.may_preempt(job, other, instance, has_requests=True)

    # --- whom it binds --------------------------------------------------------------------------------------------

    def _waived_kinds(self, job: Job) -> frozenset[Hashable]:
        """Return the kinds of room that only models need which give it up for this job."""
        if job.spec.origin is None:
            return frozenset()
        needed = {self._kind_of(model) for model in self._models if not _waives_room(model, job)}
        return frozenset(map(self._kind_of, self._models)) - needed

    def _could_run_beside(self, job: Job, rooms: Sequence[ModelRoom]) -> bool:
        """Return whether the job would fit beside these rooms, on the usable nodes, once batch work has ended."""
        needs = without_weights(job.spec).requirements
        ranks = ranks_needed(job)
        nodes = (node for node in self._state.nodes if self._is_open(job, node) or self._is_expected_back(job, node))
        for domain in domains(self._state, job.spec, nodes):
            lacking = ranks
            for node in domain:
                free = self._left_in_the_end(job, node, rooms)
                lacking -= count_fitting(needs, self._state.nodes[node], free, ranks if job.spec.shares_nodes else 1)
                if lacking <= 0:
                    return True
        return False

    def _left_in_the_end(self, job: Job, node: NodeId, rooms: Sequence[ModelRoom]) -> Free:
        held = (each for each in self._index.held_on(node) if not each.withdrawn)
        services = (each for each in held if self._state.jobs[each.replica.job].spec.kind == "service")
        staying = [each for each in services if not self._gives_way(each, job)]
        least = free = left_of(self._state.nodes[node], staying)
        for room in (each for each in rooms if each.stand_in.node == node):
            shared = (each for each in staying if each in room.sharers)
            least = least.at_most(free.exchanged(gone=shared, added=room.taken))
        return least

    def _is_open(self, job: Job, node: NodeId) -> bool:
        return node not in self._closed and self._is_permitted(job, node)

    def _is_permitted(self, job: Job, id: NodeId) -> bool:
        """No room is kept on another team's host, not even for a model that was there first."""
        node = self._state.nodes[id]
        is_guest = guests.is_closed(self._state, job.owner, node.name)
        return not is_guest and is_allowed(self._state, job.spec, job.owner, node)

    def _is_expected_back(self, job: Job, node: NodeId) -> bool:
        """A daemon's restart must not cost a model its room. The wait ends with the node's batch work."""
        is_given_up = node in self._index.lost or node in self._index.marked
        running = (self._state.jobs[each.replica.job] for each in self._index.held_on(node) if not each.withdrawn)
        has_batch_work = any(each.spec.kind == "batch" for each in running)
        return has_batch_work and self._is_permitted(job, node) and not is_given_up

    def _kind_of(self, job: Job) -> Hashable:
        spec = without_weights(job.spec)
        return spec.requirements, spec.priority, spec.nodes, spec.same, restriction_of(self._state, spec, job.owner)


def _waives_room(model: Job, job: Job) -> bool:
    """A sweep makes progress without the model's room, and would keep it for hours."""
    return pool.yields_to_run(model, job) and job.tasks is None


def _in_use(index: Index, now_utc: float) -> list[Job]:
    """Return the models that have room kept for them, sorted by their last use."""
    models = (job for job in index.queue.models.values() if pool.in_use_until_utc(job) > now_utc)
    allowed = (job for model in models for job in _revisions_that_may_wake(model) if _is_within_limits(index, job))
    return sorted(allowed, key=lambda job: (pool.in_use_until_utc(job), job.id))


def _revisions_that_may_wake(model: Job) -> Iterator[Job]:
    """Until an update has ended, the old revision keeps its room too."""
    yield model
    rollout = model.revisions.open_rollout
    if rollout is not None and rollout.back_to is not None:
        old = model.spec_of(rollout.back_to)
        if old.requirements != model.spec.requirements:
            yield replace(model, spec=old)


def _is_within_limits(index: Index, model: Job) -> bool:
    limits = limits_of(index.state, model.owner).items()
    return all(getattr(model.spec.requirements, resource) * model.spec.ranks <= most for resource, most in limits)


def _size(job: Job) -> tuple[int, int]:
    return job.spec.requirements.gpus_milli * job.spec.ranks, job.spec.requirements.gpu_memory_mib or 0


def _milli_of(instance: Assignment) -> int:
    return sum(share.milli for share in instance.devices)


def _instances(job: Job) -> Iterator[Assignment]:
    return (instance for replica in job.replicas for instance in replica.instances)


def _only(free: Free, instances: Iterable[Assignment]) -> Free:
    """Return `free` with only the devices of these instances."""
    uuids = {share.uuid for each in instances for share in each.devices}
    return replace(free, gpu_milli={uuid: milli if uuid in uuids else 0 for uuid, milli in free.gpu_milli.items()})
