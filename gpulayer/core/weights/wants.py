"""Decide which nodes should have which weights. Pure; runs on the leader.

A replica is placed only on a node that already has its weights, so no GPU waits for a download. These rules bring the
weights to where a job will run (docs/reference/weights.md):

- A waiting job gets them on nodes that have room now. If there are too few, it also gets them at the place that it
  would take if every node had them, on nodes where it could displace other work, and where other work ends by itself.
- An update gets them on the nodes of its old replicas.
- A service gets a second copy, and an autoscaled one further copies, where there is space.
- An upload exists nowhere else, so it needs two copies while it is protected (protection.py).

*Weights* are large read-only files, usually a model, that a *reference* such as `hf://…` or `upload://…` names. A
*want* says that one node should have one reference. A *required* want may take the disk space of *spare* copies, which
only save a later download. *Room* means free GPUs, CPUs and memory. `closed_nodes` has the nodes that may get no new
replicas, each with the reason. api/components/weights.py calls `Wants.of`, and node/weight_upkeep.py sends the orders.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, restriction_of
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.explaining.refusal import MissingWeights, NotAllAtOnce, Refusal
from gpulayer.core.placement.fitting.fit import Choice, count_fitting, fit, left_of, without_weights
from gpulayer.core.placement.fitting.score import Score
from gpulayer.core.placement.plan import Planner
from gpulayer.core.weights.protection import protected_uploads
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.scheduling.canaries import as_queued
from gpulayer.model.scheduling.guests import Tenure, tenure_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.weights import key_of

COPIES = 2
# An autoscaled service may wake on any node. This many get its weights in advance, or twice its --max-replicas.
WAKING_COPIES = 8
# How many waiting jobs, unlike each other, may displace other jobs' spare copies. More would evict one another's.
WAITING_REQUIRED_MAX = 8
WAITING_MAX = 64


class Want(NamedTuple):
    reference: str
    node: NodeId
    owner: str
    is_user: bool
    """The owner has the role `user`, and so cannot use the daemon's own token."""
    is_required: bool


def live_specs(job: Job) -> Iterator[JobSpec]:
    """Yield the revisions of a live job that run, that are pending, or that it may be rolled back to."""
    yield job.spec
    if job.pending is not None:
        yield job.pending.spec
    yield from (past.spec for past in job.past)


class Wants:
    """One computation. The result also names the nodes that already have the weights, so that they keep them."""

    def __init__(
        self,
        planner: Planner,
        state: ClusterState,
        closed_nodes: Mapping[NodeId, str],
        *,
        under_way: Collection[tuple[str, NodeId]],
        failed: Mapping[tuple[str, NodeId], bool],
    ) -> None:
        """`under_way` and `failed` have the references that nodes are fetching, and could not store just now.

        A value of `failed` is whether the copy was required. A node without space for a spare copy can still make room.
        """
        self._planner = planner
        self._state = state
        self._closed_nodes = closed_nodes
        self._fetching = frozenset(under_way)
        self._under_way = set(under_way)
        self._failed = failed
        self._open = [
            node for node in state.nodes.values() if not (closed_nodes.get(node.id) or node.closed or node.lost_at_utc)
        ]
        self._capable_by_needs: dict[Hashable, list[NodeId]] = {}
        self._found: dict[tuple[str, NodeId], Want] = {}

    def of(self, jobs: Iterable[Job]) -> list[Want]:
        """Return the wants of these live jobs, the most urgent first."""
        jobs = sorted(jobs, key=lambda job: (-job.spec.priority, job.submitted_at_index))
        queued = [as_queued(job) for job in jobs]
        self._for_waiting([job for job in queued if job.spec.requirements.weights and job.queueing.waiting_replicas()])
        for job in jobs:
            self._for_instances(job)
            self._copies_of_uploads(job)
            # Beside a canary, the proven revision must be able to start elsewhere too.
            if job.rollout is not None and job.rollout.canary and job.rollout.back_to is not None:
                self._spare_copies(replace(job, spec=job.spec_of(job.rollout.back_to)))
            self._spare_copies(job)
        return sorted(self._found.values(), key=lambda want: not want.is_required)

    def _for_waiting(self, jobs: Sequence[Job]) -> None:
        """Want weights for each group of waiting jobs with equal requirements: where room is, or else where it will be.

        The plan explains why the group's last job waits. Only the first WAITING_REQUIRED_MAX groups get required copies
        on busy nodes. Later groups get spare copies there, or none if they have --same.
        """
        alike: dict[Hashable, list[Job]] = {}
        for job in jobs:
            restriction = restriction_of(self._state, job.spec, job.owner)
            alike.setdefault((job.spec.requirements, restriction, job.spec.nodes), []).append(job)
        groups = list(alike.values())[:WAITING_MAX]
        if not groups:
            return
        plan = self._planner.plan(self._state, self._closed_nodes, why_of={group[-1].id for group in groups})
        placed = {(each.job, each.replica): each.node for each in plan.placements}
        for position, group in enumerate(groups):
            job = group[-1]
            waiting = [(each.id, index) for each in group for index in each.queueing.waiting_replicas()]
            self._want(job, [placed[each] for each in waiting if each in placed], is_required=True)
            refusals = next(filter(None, map(plan.refusals.get, reversed(waiting))), ())
            unplaced = sum(each not in placed for each in waiting)
            # The nodes with room may be in different racks, so only the planner can choose for such a job.
            count = unplaced if job.spec.same else self._where_room_is(job, refusals, unplaced, len(group))
            if count and position < WAITING_REQUIRED_MAX:
                self._want(job, self._planned_nodes(group[0]), is_required=True)
            if count and not job.spec.same:
                # The nodes with room are among the best again, but are already meant for other replicas.
                count += sum(isinstance(each, MissingWeights) for each in refusals)
                want = partial(self._want, job, is_required=position < WAITING_REQUIRED_MAX)
                want(self._best(job, self._nodes_if_freed(job, partial(_may_displace, job)), count))
                freed_in_time = self._nodes_if_freed(job, lambda other: other.spec.kind == "batch" or _may_yield(other))
                want(self._best(job, freed_in_time, count + 1) or self._best(job, self._capable_nodes(job), 1))

    def _planned_nodes(self, job: Job) -> Sequence[NodeId]:
        """Return where a waiting job has its place, or would have it if every node had its weights."""
        rooms = job.claims or (job.reservation.rooms if job.reservation is not None else ())
        if rooms:
            return [room.node for room in rooms if room.node in self._state.nodes]
        able = self._capable_nodes(job)
        weights = job.spec.requirements.weights
        lacking = (node for node in able if self._distance(job, node))
        fetching = [node for node in lacking if any((each, node) in self._fetching for each in weights)]
        if len(fetching) >= job.at_once:
            return fetching  # the best place keeps changing, and a download should not follow it
        closed = {**self._closed_nodes, **{node: "unable" for node in self._state.nodes.keys() - set(able)}}
        outlook = Explainer(self._planner).outlook(self._state, replace(job, spec=without_weights(job.spec)), closed)
        self._planner.index.follow(self._state)
        return () if outlook is None else outlook.nodes

    def _where_room_is(self, job: Job, refusals: Sequence[Refusal], count: int, jobs: int) -> int:
        """Want the weights on nodes that lack nothing else, and return how many replicas remain without room."""
        index = self._planner.index
        needs = replace(job.spec.requirements, weights=())
        # Such a node already fits one replica, which therefore needs no further node.
        count -= sum(isinstance(each, NotAllAtOnce) for each in refusals)
        lacking = {index.by_name[each.node] for each in refusals if isinstance(each, MissingWeights)}

        def merit(node: NodeId) -> tuple[object, ...]:
            score = index.answer(needs, node)
            name = self._state.nodes[node].name
            return self._tenure(job, node), self._distance(job, node), score if isinstance(score, Score) else (), name

        for node in sorted(lacking.intersection(self._capable_nodes(job)), key=merit):
            if count <= 0:
                break
            self._want(job, [node], is_required=True)
            most = count if job.spec.shares_nodes and job.spec.kind == "batch" else jobs
            count -= max(1, count_fitting(needs, self._state.nodes[node], index.free[node], most))
        return max(0, count)

    def _for_instances(self, job: Job) -> None:
        able = self._capable_nodes(job) if job.rollout is not None and job.spec.requirements.weights else ()
        for instance in (instance for replica in job.replicas for instance in replica.instances):
            self._want(
                job, [instance.node], is_required=True, references=job.spec_of(instance.revision).requirements.weights
            )
            if instance.node in able:
                self._want(job, [instance.node], is_required=True)

    def _copies_of_uploads(self, job: Job) -> None:
        """Require two copies of each protected upload. Until those exist, every node that has one keeps it."""
        for upload in protected_uploads(job):
            nodes = [node.id for node in self._open if not self._failed.get((upload, node.id))]
            # Closed nodes keep their copies, but do not count: they may be about to leave.
            holders = [id for id, node in self._state.nodes.items() if key_of(upload) in node.capabilities.weights]
            chosen = self._best(job, nodes, COPIES, [upload])
            is_safe = sum(node in holders for node in chosen) >= COPIES
            self._want(job, chosen if is_safe else [*chosen, *holders], is_required=True, references=[upload])

    def _spare_copies(self, job: Job) -> None:
        """Ask for further copies of a service's weights, so that it can start on another node without a download."""
        if job.serving.is_placeholder:
            return
        if job.spec.kind == "service" and not (job.is_parked or job.stopping) and job.spec.requirements.weights:
            count = max(WAKING_COPIES, 2 * (job.spec.max_replicas or 0)) if job.spec.is_autoscaled else COPIES
            weights = job.spec.requirements.weights
            nodes = [
                node for node in self._capable_nodes(job) if not any((each, node) in self._failed for each in weights)
            ]
            # Another team's host keeps a copy that it has, but gets none in advance.
            borrowed = {node for node in nodes if self._tenure(job, node) is Tenure.BORROWED}
            nodes = [node for node in nodes if node not in borrowed or not self._distance(job, node)]
            self._want(job, self._best(job, nodes, count), is_required=False)

    def _capable_nodes(self, job: Job) -> list[NodeId]:
        """Return the open nodes that could run a replica if they were empty and had the weights."""
        needs = job.spec.requirements
        key = (job.spec.requirements, restriction_of(self._state, job.spec, job.owner))
        if key not in self._capable_by_needs:
            plain = replace(needs, weights=())
            self._capable_by_needs[key] = [
                node.id
                for node in self._open
                if is_allowed(self._state, job.spec, job.owner, node)
                and not any(self._failed.get((each, node.id)) for each in needs.weights)
                and isinstance(fit(plain, node, left_of(node)), Choice)
            ]
        return self._capable_by_needs[key]

    def _nodes_if_freed(self, job: Job, may_go: Callable[[Job], bool]) -> list[NodeId]:
        """Return the nodes on which a replica would fit without the work that may go."""
        needs = replace(job.spec.requirements, weights=())
        jobs = self._state.jobs
        found = []
        for id in self._capable_nodes(job):
            held = self._planner.index.held_on(id)
            staying = [
                instance
                for instance in held
                if instance.replica.job == job.id or not may_go(jobs[instance.replica.job])
            ]
            is_taken = not job.spec.shares_nodes and any(instance.replica.job == job.id for instance in staying)
            node = self._state.nodes[id]
            if not is_taken and isinstance(fit(needs, node, left_of(node, staying)), Choice):
                found.append(id)
        return found

    def _best(self, job: Job, nodes: Iterable[NodeId], count: int, references: Sequence[str] = ()) -> list[NodeId]:
        """Prefer the nodes that are closest to having the weights. Ties differ by model, which spreads the bytes."""
        first = (references or job.spec.requirements.weights)[0]

        def merit(node: NodeId) -> tuple[int, Tenure, str]:
            return self._distance(job, node, references), self._tenure(job, node), key_of(first + node)

        return sorted(nodes, key=merit)[:count]

    def _tenure(self, job: Job, node: NodeId) -> Tenure:
        return tenure_of(self._state, job, self._state.nodes[node].name)

    def _distance(self, job: Job, node: NodeId, references: Sequence[str] = ()) -> int:
        """Return how far a node is from having the weights: 1 for each set that is under way, 2 for each other one."""
        held = self._state.nodes[node].capabilities.weights
        lacking = (each for each in references or job.spec.requirements.weights if key_of(each) not in held)
        return sum(1 if (each, node) in self._under_way else 2 for each in lacking)

    def _want(
        self, job: Job, nodes: Iterable[NodeId], *, is_required: bool, references: Sequence[str] | None = None
    ) -> None:
        needs = job.spec.requirements
        for node in nodes:
            for reference in needs.weights if references is None else references:
                self._under_way.add((reference, node))
                known = self._found.get((reference, node))
                if known is None or (is_required and not known.is_required):
                    self._found[reference, node] = Want(reference, node, job.owner, needs.user is not None, is_required)


def _may_yield(job: Job) -> bool:
    return job.spec.preemptible or (job.spec.is_autoscaled and job.size > (job.spec.min_replicas or 0))


def _may_displace(job: Job, other: Job) -> bool:
    ours = job.spec.priority
    theirs = other.spec.priority
    # A service that has requests also takes room at its own priority.
    is_ahead = theirs <= ours if job.spec.kind == "service" else theirs < ours
    return _may_yield(other) and (is_ahead or bool(other.scaling.spare))
