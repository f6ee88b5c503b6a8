"""Decide whether a job can ever start beside what runs, and name the instances that prevent it.

The answer is generous, because "never" must be true. Everything counts as gone that ends, can be preempted, is above
its service's minimum, or could move elsewhere once the other work has ended. Closed nodes count as open.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import chain, combinations, islice, product

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, restriction_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.explaining.refusal import is_permanent
from gpulayer.core.placement.fitting.fit import Choice, Free, count_fitting, fit, left_of, without_weights
from gpulayer.core.placement.fitting.gangs import domains
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.autoscaling import replica_range
from gpulayer.model.scheduling.guests import Tenure, may_stop, tenure_of
from gpulayer.model.scheduling.pool import may_move_for_room, surplus
from gpulayer.model.scheduling.quota import amount_of, limits_of, milli_of
from gpulayer.model.state.cluster import Job

# So many choices of nodes, or of replicas that stay, are tried. If there are more, the answer is "it may start".
_TRIED_MAX = 32


def permanent_obstacles(index: Index, job: Job) -> list[Assignment] | None:
    """Return None if the job's next need may start one day. Otherwise return the instances that are in its way.

    The list is empty if the job would not fit an empty cluster either.
    """
    question = _Question(index, job, kept=())
    if (obstacles := question.obstacles()) is not None:
        return obstacles
    # That answer may have counted on more replicas than a service can give up. Try each choice of those that stay.
    choices = list(islice(product(*map(_replicas_that_may_stay, question.partly_given_up.values())), _TRIED_MAX + 1))
    if not question.partly_given_up or len(choices) > _TRIED_MAX:
        return None
    answers = [_Question(index, job, kept=set(chain(*choice))).obstacles() for choice in choices]
    return None if None in answers else answers[0]


def may_fit_on_nodes(index: Index, job: Job) -> bool:
    """Return whether the job may start one day, if its owner's limits are disregarded."""
    return _Question(index, job, kept=()).on_nodes() is None


def _replicas_that_may_stay(service: Job) -> list[tuple[ReplicaId, ...]]:
    placed = [each.assignment.replica for each in service.wanted if each.assignment is not None]
    return list(islice(combinations(placed, len(placed) - surplus(service, during_updates=True)), _TRIED_MAX + 1))


class _Question:
    def __init__(self, index: Index, job: Job, kept: Collection[ReplicaId]) -> None:
        """`kept` are the replicas that stay although their service has more than its minimum."""
        self.partly_given_up: dict[JobId, Job] = {}
        """The services with a minimum above zero whose replicas were counted as gone."""
        self._index = index
        self._state = index.state
        self._job = job
        self._kept = kept
        self._needs = without_weights(job.spec).requirements
        unplaced = sum(each.assignment is None and each.outcome is None for each in job.replicas)
        self._ranks = job.spec.nodes or (max(1, unplaced) if job.starts_together else 1)

    def obstacles(self) -> list[Assignment] | None:
        on_nodes = self.on_nodes()
        return self._in_limits() if on_nodes is None else on_nodes

    def _in_limits(self) -> list[Assignment] | None:
        job = self._job
        for resource, limit in limits_of(self._state, job.owner).items():
            needed = getattr(self._needs, resource) * self._ranks
            if not needed or self._index.used_by[job.owner, resource] + needed <= limit:
                continue
            if needed > limit:
                return []
            own = (each for each in self._state.job_table.active.values() if each.owner == job.owner)
            instances = (instance for each in own for replica in each.replicas for instance in replica.instances)
            staying = [each for each in self._staying(instances) if amount_of(each, resource)]
            if sum(amount_of(each, resource) for each in staying) + needed > limit:
                return staying
        return None

    def on_nodes(self) -> list[Assignment] | None:
        spec = self._job.spec
        nodes = self._state.nodes
        owner = self._job.owner
        able = nodes
        if restriction_of(self._state, spec, owner) is not None:
            able = {id: node for id, node in nodes.items() if is_allowed(self._state, spec, owner, node)}
        obstacles: list[Assignment] | None = None
        for domain in domains(self._state, spec, able):
            found = self._in_domain(domain)
            if found is None:
                return None
            if found and (not obstacles or len(found) < len(obstacles)):
                obstacles = found
        return obstacles or []

    def _in_domain(self, nodes: Collection[NodeId]) -> list[Assignment] | None:
        free: list[NodeId] = []
        blocked: list[tuple[NodeId, list[Assignment]]] = []
        lacking = self._ranks
        movable = 0
        for id in nodes:
            staying = list(self._staying(self._index.held_on(id)))
            if count := self._count(id, staying):
                free.append(id)
                if (lacking := lacking - count) <= 0:
                    return None
            if staying and self._count(id, ()) > count:
                blocked.append((id, in_the_way := self._fewest(id, staying, count + 1)))
                if all(map(self._may_move, in_the_way)):
                    movable += 1
                if movable > max(_TRIED_MAX, self._ranks):
                    return None
        blocked.sort(key=lambda each: (len(each[1]), self._state.nodes[each[0]].name))
        if sum(self._count(id, ()) for id in {*free, *(id for id, _ in blocked)}) < self._ranks:
            return []
        if self._could_clear(blocked, free, lacking):
            return None
        return [instance for _, instances in blocked[:lacking] for instance in instances]

    def _count(self, id: NodeId, staying: Collection[Assignment]) -> int:
        """Return how many ranks the node could take beside these instances."""
        node = self._state.nodes[id]
        job = self._job
        if not job.spec.shares_nodes and any(each.replica.job == job.id for each in staying):
            return 0
        most = self._ranks if job.spec.shares_nodes else 1
        if self._index.devices(self._needs, id, free := left_of(node, staying)) is not None:
            return 1 if most == 1 else count_fitting(self._needs, node, free, most)
        # A failed GPU may recover, and a foreign process may exit.
        refusal = fit(self._needs, node, left_of(node))
        return 0 if isinstance(refusal, Choice) or is_permanent(refusal) else 1

    def _fewest(self, id: NodeId, staying: list[Assignment], count: int) -> list[Assignment]:
        """Return instances without which the node takes `count` ranks. They can move, if that is possible."""
        in_the_way = sorted(staying, key=lambda each: (self._may_move(each), milli_of(each), each.id))
        for spared in list(in_the_way):
            rest = [each for each in in_the_way if each is not spared]
            if self._count(id, [each for each in staying if each not in rest]) >= count:
                in_the_way = rest
        return in_the_way

    def _could_clear(self, blocked: list[tuple[NodeId, list[Assignment]]], free: list[NodeId], lacking: int) -> bool:
        """Return whether the instances on enough of the blocked nodes could move out of the way."""
        movable = [(id, instances) for id, instances in blocked if all(map(self._may_move, instances))]
        if len(movable) > _TRIED_MAX:
            return True
        shares = self._job.spec.shares_nodes and self._ranks > 1
        for first in range(len(movable)):
            chosen = (movable[first:] + movable[:first])[:lacking]
            if len(chosen) == lacking or shares:
                taken = {*free, *(id for id, _ in chosen)}
                if self._fit_elsewhere([each for _, instances in chosen for each in instances], taken):
                    return True
        return False

    def _fit_elsewhere(self, movers: list[Assignment], taken: Collection[NodeId]) -> bool:
        nodes = self._state.nodes
        left = dict[NodeId, Free]()
        for instance in sorted(movers, key=lambda each: (-milli_of(each), each.id)):
            mover = self._state.jobs[instance.replica.job]
            needs = without_weights(mover.spec).requirements
            for id in sorted(id for id in nodes.keys() - {instance.node} if self._may_move_to(mover, id)):
                if id not in left:
                    left[id] = self._left_beside(id, is_taken=id in taken)
                has_sibling = not mover.spec.shares_nodes and mover.id in left[id].replicas
                if not has_sibling and isinstance(found := fit(needs, nodes[id], left[id]), Choice):
                    left[id] = left[id].without(mover.assignment_on(id, found.devices))
                    break
            else:
                return False
        return True

    def _may_move_to(self, mover: Job, id: NodeId) -> bool:
        name = self._state.nodes[id].name
        return mover.spec.may_run_on(name) and tenure_of(self._state, mover, name) is not Tenure.BORROWED

    def _left_beside(self, id: NodeId, *, is_taken: bool) -> Free:
        """Return what is free on a node in the end, beside a rank of the job if it takes the node."""
        node = self._state.nodes[id]
        free = left_of(node, self._staying(self._index.held_on(id)))
        if not is_taken:
            return free
        found = fit(self._needs, node, free)
        return free.without(self._job.assignment_on(id, found.devices)) if isinstance(found, Choice) else free.emptied()

    def _staying(self, instances: Iterable[Assignment]) -> Iterator[Assignment]:
        for instance in instances:
            other = self._state.jobs[instance.replica.job]
            has_ended = other.replica(instance.replica.index).outcome is not None
            is_going = instance.withdrawn or instance.leaving or has_ended or other.spec.kind == "batch"
            if is_going or may_stop(self._state, self._job, other, instance):
                continue
            head = ReplicaId(other.id, other.head_of(instance.replica.index))
            if other.id == self._job.id or head in self._kept or not surplus(other, during_updates=True):
                yield instance
            elif replica_range(other.spec)[0]:
                self.partly_given_up[other.id] = other

    def _may_move(self, instance: Assignment) -> bool:
        other = self._state.jobs[instance.replica.job]
        if tenure_of(self._state, self._job, self._state.nodes[instance.node].name) is Tenure.BORROWED:
            return False  # a guest moves nothing
        # One that is being updated or replaced can move afterwards.
        is_changing = other.rollout is not None or bool(other.replica(instance.replica.index).others)
        return may_move_for_room(self._job, other, other.replica(instance.replica.index)) or (
            is_changing and other.spec.is_disposable
        )
