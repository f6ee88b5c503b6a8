"""Rank the nodes that have room for a replica now, or say why each has none. Reserved room counts only as a loan.

draft.py asks `NodeChoice` for each replica, and takes the first node of the ranking. A node's *verdict* is a `Score`,
where lower is better, or a `Refusal`. A *loan* is the use of room that is reserved for another job (reservations.py),
and ranks after unreserved room.

`for_replica` narrows the choice in this order: the node to which the replica is bound; its *home*, which has its
previous attempt's files (home.py); the nodes where it has not failed. `best` then prefers a node with a `--reuse`
directory, then one that the owner's team owns, and then one with the image. For example, a preempted training returns
to gpu1, which has its checkpoint, although gpu2 has a better score.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import Literal

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, refusal_of, restriction_of
from gpulayer.core.placement.cluster.home import home_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.lending import Lending
from gpulayer.core.placement.explaining.refusal import (
    HeldForEarlier,
    KeptForModel,
    MissingLabel,
    NotEnoughGpusFree,
    NotPlaceable,
    Refusal,
    SameJobAlreadyThere,
    is_permanent,
)
from gpulayer.core.placement.fitting import gangs
from gpulayer.core.placement.fitting.fit import Choice, Free, fit
from gpulayer.core.placement.fitting.preferred import PreferredNodes
from gpulayer.core.placement.fitting.score import Score
from gpulayer.core.placement.room.model_rooms import ModelRoom
from gpulayer.core.placement.room.reservations import UNRESERVED, Access, Reservations, usable
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.accounts import reuse_key
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.containers import ENGINE_FAILED
from gpulayer.model.scheduling.guests import Tenure
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import required_node
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Claim
from gpulayer.model.units import MILLI
from gpulayer.model.versions import accepts

# How many runner-up nodes are recorded with each placement.
NEXT_BEST = 5

type Ranking = list[tuple[Score, NodeId]]
"""Nodes with room, best first."""


class NodeChoice:
    """`own` counts the job's instances on each node. The caller hides those nodes in the index before `for_replica`."""

    def __init__(
        self,
        index: Index,
        closed: Mapping[NodeId, str],
        reservations: Reservations,
        lending: Lending,
        changed: Sequence[NodeId],
    ) -> None:
        """The caller appends to `changed` every node whose free resources change."""
        self._index = index
        self._closed = closed
        self._reservations = reservations
        self._lending = lending
        self._changed = changed
        self._preferred: dict[tuple[str, str, Requirements], PreferredNodes] = {}
        self.limits_lenders: dict[JobId, JobId | None] = {}
        """Whose part of its owner's limits each job borrows. It is set once per turn, so that a ranking stays valid."""

    @cached_property
    def by_name(self) -> list[Node]:
        return sorted(self._index.state.nodes.values(), key=lambda node: (node.name, node.id))

    def access(self, job: Job, node: NodeId) -> tuple[Access, Free] | None:
        """Return how a replica can use a node that has room, and what is free for it. None if that is reserved."""
        free = self._lending.apart(job, node, self._index.free[node])
        if free is self._index.free[node] and node not in self._reservations.by_node:
            return UNRESERVED, free
        for access in self._reservations.accesses(job, node, self.limits_lenders.get(job.id)):
            left = usable(node, free, access)
            if self._index.devices(job.spec.requirements, node, left) is not None:
                return access, left
        return None

    def for_replica(self, job: Job, replica: int, own: Mapping[NodeId, int]) -> Ranking:
        """Return the best node and the runners-up. A replica goes home, or else avoids the nodes where it failed."""
        state = self._index.state
        if (host := required_node(state, job, job.replica(replica))) is not None:
            return self.ranked(job, own, [host])
        if home := self._at_home(job, replica, own):
            return home
        failed = job.replica(replica).failed_nodes(state.time_utc)
        for avoided in (_with_no_newer_cuda(state, job.replica(replica), failed), failed) if failed else ():
            if avoided and (found := self.best_except(job, own, avoided)):
                return found
        return self.best(job, own)

    def for_gang(
        self,
        job: Job,
        ranks: list[Replica],
        own: Mapping[NodeId, int],
        claims: Sequence[Claim],
        nodes: Iterable[NodeId],
    ) -> tuple[list[NodeId], Ranking]:
        """Return a node for each rank, or none, and all nodes that have room."""
        state = self._index.state
        places = self.ranked(job, own, nodes)
        if len(places) < len(ranks):
            return [], places
        homes = [next(iter(home_of(state, job, each)), None) for each in ranks]
        return gangs.choose(state, job, self._candidates(job, ranks, places, claims), homes), places

    def _candidates(
        self, job: Job, ranks: list[Replica], places: Ranking, claims: Sequence[Claim]
    ) -> list[gangs.Candidate]:
        index = self._index
        needs = job.spec.requirements
        failed = [node for each in ranks for node in each.failed_nodes(index.state.time_utc)]
        alike = _with_no_newer_cuda(index.state, ranks[0], failed)
        claimed = {each.node for each in claims}
        key = reuse_key(job.spec.reuse, needs.user)
        image = job.spec.wanted_image(job.revision)
        with_image = () if image is None else index.with_image.get(image.key, ())

        def candidate(position: int, node: NodeId) -> gangs.Candidate:
            has_sandbox = key is not None and index.has_stopped_sandbox(key, node)
            reluctance: tuple[bool, ...] = node in failed, node in alike, node not in claimed, self._is_loan(job, node)
            tenure = self._lending.tenure(job, node)
            reluctance += tenure is Tenure.BORROWED, not has_sandbox, tenure is not Tenure.OWN, node not in with_image
            found = fit(needs, index.state.nodes[node], index.free[node])
            uuids = [share.uuid for share in found.devices] if isinstance(found, Choice) else []
            models = (each.model for each in index.state.nodes[node].capabilities.accelerators if each.uuid in uuids)
            return gangs.Candidate(reluctance, position, node, next(models, ""))

        return [candidate(position, node) for position, (_, node) in enumerate(places)]

    def _at_home(self, job: Job, replica: int, own: Mapping[NodeId, int]) -> Ranking:
        """Return the node that has the files of the replica's previous attempt, if it has room."""
        if job.spec.checkpoint is None and job.spec.reuse is None and not job.spec.may_own_files:
            return []
        nodes = (node for node in home_of(self._index.state, job, job.replica(replica)) if node not in own)
        return next(filter(None, (self.ranked(job, own, [node]) for node in nodes)), [])

    def best(self, job: Job, own: Mapping[NodeId, int]) -> Ranking:
        """Return the best node and the runners-up among the nodes that have no replica of the job."""
        if job.spec.node is not None:
            return self.ranked(job, own, [node for node in self._pinned(job) if node not in own])
        if (key := reuse_key(job.spec.reuse, job.spec.requirements.user)) is not None:
            has_sandbox = partial(self._index.has_stopped_sandbox, key)
            if found := self._best_among(job, own, ("reuse", key), self._index.reusable.get(key, ()), has_sandbox):
                return found
        if found := self._best_of_own_teams(job, own):
            return found
        if (image := job.spec.wanted_image(job.revision)) is not None:
            holders = self._index.with_image.get(image.key, set())
            if found := self._best_among(job, own, ("image", image.key), holders, holders.__contains__):
                return found
        found = self._best_anywhere(job, own)
        if found and job.spec.kind == "batch" and not self._has_disk_room(found[0][1]):
            with_room = self._best_among(job, own, ("disk", ""), self._index.state.nodes, self._has_disk_room)
            return [place for place in with_room if not self._is_loan(job, place[1])] or found
        return found

    def _best_of_own_teams(self, job: Job, own: Mapping[NodeId, int]) -> Ranking:
        if not (home := self._lending.home_of(job)):
            return []
        with_room = (node for node in home if node not in own and self._index.offer(job.spec.requirements, node))
        places = [place for place in self.ranked(job, own, with_room) if not self._is_loan(job, place[1])]
        if job.spec.kind == "batch":
            places.sort(key=lambda place: not self._has_disk_room(place[1]))
        return self._with_image_if_any(job, places)

    def _has_disk_room(self, node: NodeId) -> bool:
        return not self._index.state.nodes[node].capabilities.is_disk_crowded

    def _best_anywhere(self, job: Job, own: Mapping[NodeId, int]) -> Ranking:
        needs = job.spec.requirements
        found = self._best_unreserved(job, own)
        reserved = (node for node in self._reservations.by_node if node not in own and self._index.offer(needs, node))
        if not (others := self.ranked(job, own, reserved)):
            return found
        return self._sorted(job, [*found, *others])[: 1 + NEXT_BEST]

    def _best_unreserved(self, job: Job, own: Mapping[NodeId, int]) -> Ranking:
        index = self._index
        spec = job.spec
        state = self._index.state
        if not state.team_hosts and restriction_of(state, spec, job.owner) is None:
            return index.best(spec.requirements, 1 + NEXT_BEST)
        if names := spec.on_nodes if spec.origin is None else spec.origin.nodes:
            named = (index.by_name[name] for name in names if name in index.by_name)
            unreserved = (node for node in named if node not in own and node not in self._reservations.by_node)
            return self.ranked(job, own, unreserved)[: 1 + NEXT_BEST]
        is_narrowed = spec.requirements.exclusive or job.pin or spec.stateful or spec.is_relayed or state.team_hosts
        most = len(state.nodes) if is_narrowed else 1 + NEXT_BEST + len(spec.exclude_node)
        places = index.best(spec.requirements, most)
        usable_places = (place for place in places if self.may_use(job, place[1]) and self.access(job, place[1]))
        return list(islice(usable_places, 1 + NEXT_BEST))

    def may_use(self, job: Job, node: NodeId) -> bool:
        state = self._index.state
        return not self._lending.bars(job, node) and is_allowed(state, job.spec, job.owner, state.nodes[node])

    def _best_among(
        self,
        job: Job,
        own: Mapping[NodeId, int],
        what: tuple[str, str],
        candidates: Iterable[NodeId],
        has_it: Callable[[NodeId], bool],
    ) -> Ranking:
        """Like `best`, among the nodes that have `what`: a stopped sandbox with a key, an image, or disk space."""
        needs = self._index.general(job.spec.requirements)
        nodes = self._index.state.nodes
        if (key := (*what, needs)) not in self._preferred:
            self._preferred[key] = PreferredNodes(self._index, needs, candidates, has_it, self._changed)
        ranked = (node for node in self._preferred[key].nodes() if node not in own)
        verdicts = ((self.verdict(job, nodes[node], own), node) for node in ranked)
        return list(islice(((found, node) for found, node in verdicts if isinstance(found, Score)), 1 + NEXT_BEST))

    def _pinned(self, job: Job) -> list[NodeId]:
        """Return the node to which the job is pinned, or nothing if no node has that name."""
        node = self._index.by_name.get(job.spec.node or "")
        return [] if node is None else [node]

    def ranked(self, job: Job, own: Mapping[NodeId, int], nodes: Iterable[NodeId]) -> Ranking:
        """Return those of `nodes` that can take a replica, best first."""
        verdicts = ((self.verdict(job, self._index.state.nodes[node], own), node) for node in nodes)
        places = [(verdict, node) for verdict, node in verdicts if isinstance(verdict, Score)]
        return self._sorted(job, places)

    def _sorted(self, job: Job, places: Ranking) -> Ranking:
        nodes = self._index.state.nodes

        def order(place: tuple[Score, NodeId]) -> tuple[bool, Tenure, Score, str, NodeId]:
            score, node = place
            return self._is_loan(job, node), self._lending.tenure(job, node), score, nodes[node].name, node

        return sorted(places, key=order)

    def _is_loan(self, job: Job, node: NodeId) -> bool:
        return node in self._reservations.by_node and (found := self.access(job, node)) is not None and found[0].is_loan

    def best_except(self, job: Job, own: Mapping[NodeId, int], excluded: Collection[NodeId]) -> Ranking:
        """Return the best places outside `excluded`. Asks every node, so it is only for replicas that have failed."""
        places = self.ranked(job, own, (node for node in self._index.state.nodes if node not in excluded))
        return self._with_image_if_any(job, places)

    def _with_image_if_any(self, job: Job, places: Ranking) -> Ranking:
        image = job.spec.wanted_image(job.revision)
        holders = () if image is None else self._index.with_image.get(image.key, ())
        return ([place for place in places if place[1] in holders] or places)[: 1 + NEXT_BEST]

    def verdict(self, job: Job, node: Node, own: Mapping[NodeId, int]) -> Score | Refusal:
        found = self.verdict_in_any_round(job, node, own)
        if isinstance(found, Score) and self._lending.bars(job, node.id):
            return NotPlaceable(node=node.name, reason="the job tries other hosts first")
        return found

    def verdict_in_any_round(self, job: Job, node: Node, own: Mapping[NodeId, int]) -> Score | Refusal:
        if (refusal := refusal_of(self._index.state, job.spec, job.owner, node)) is not None:
            return refusal
        if job.spec.same is not None and gangs.label_of(node, job.spec.same) is None:
            return MissingLabel(node=node.name, key=job.spec.same, needed="*", there=None)
        if node.id in self._closed:
            # Report a permanent refusal first, as `obstacle` does.
            never = self._index.answer(job.spec.requirements, node.id)
            if not isinstance(never, Score) and is_permanent(never):
                return replace(never, node=node.name)
            return NotPlaceable(node=node.name, reason=self._closed[node.id])
        if node.id in own and job.tasks is not None:  # one of `Job.refusing_nodes`
            return NotPlaceable(node=node.name, reason="it could not provide the image for another task")
        if node.id in own and job.spec.spread == "node":
            there = self._index.free[node.id].replicas[job.id]
            is_ending = all(_ends_on(node.id, job.replica(index)) for index in there)
            return SameJobAlreadyThere(node=node.name, replica=there[0], is_ending=is_ending, rank_of=_rank_of(job))
        found = self._index.answer(job.spec.requirements, node.id)
        if isinstance(found, Score):
            if self.access(job, node.id) is None:
                return self._why_withheld(job, node)
            return found._replace(own_replicas=own.get(node.id, 0))
        for room in reversed(self._reservations.model_rooms.binding(job, node.id)):
            if self._is_only_obstacle(job, room):
                return KeptForModel(node=node.name, model=room.model.name)
        if isinstance(found, NotEnoughGpusFree) and self._reservations.by_node.get(node.id):
            found = replace(found, reserved=min(found.free, self._idle_and_reserved(node.id)))
        return replace(found, node=node.name)

    def _why_withheld(self, job: Job, node: Node) -> Refusal:
        """Say what keeps a job from a node whose free resources would be enough."""
        free = self._lending.apart(job, node.id, self._index.free[node.id])
        if self._index.devices(job.spec.requirements, node.id, free) is None:
            return NotPlaceable(node=node.name, reason="a guest and a member never share a GPU")
        access = next(self._reservations.accesses(job, node.id, None))
        unreserved = usable(node.id, free, access._replace(for_models=()))
        if self._index.devices(job.spec.requirements, node.id, unreserved) is None:
            return HeldForEarlier(node=node.name, job=access.binding[0].job.name)
        return KeptForModel(node=node.name, model=access.for_models[-1].model.name)

    def _is_only_obstacle(self, job: Job, room: ModelRoom) -> bool:
        """Return whether the job would fit in place of the room's occupants, but not beside the room."""
        needs = job.spec.requirements
        node = room.stand_in.node
        vacated = self._index.free[node].exchanged(gone=room.sharers)
        fits_beside = self._index.devices(needs, node, vacated.exchanged(added=room.taken)) is not None
        return not fits_beside and self._index.devices(needs, node, vacated) is not None

    def _idle_and_reserved(self, node: NodeId) -> int:
        rooms = (room for each in self._reservations.by_node[node] for room in each.rooms[node])
        uuids = {share.uuid for room in rooms for share in room.devices}
        return sum(self._index.free[node].gpu_milli.get(uuid) == MILLI for uuid in uuids)


def own_replicas(job: Job, state: ClusterState) -> Counter[NodeId]:
    """Count the job's instances on each node, except those that are leaving. An array's tasks are not spread."""
    instances = [instance for replica in job.replicas for instance in replica.instances] if job.tasks is None else []
    return Counter(instance.node for instance in instances if instance.node in state.nodes and not instance.leaving)


def _ends_on(node: NodeId, replica: Replica) -> bool:
    """Return whether all of the replica's instances on the node are stopping."""
    there = [instance for instance in replica.instances if instance.node == node]
    return bool(there) and all(instance.withdrawn is not None or replica.outcome is not None for instance in there)


def _with_no_newer_cuda(state: ClusterState, replica: Replica, failed: list[NodeId]) -> list[NodeId]:
    """Return the nodes to avoid first after an engine's failure, whose usual cause is a driver that is too old."""
    if not ENGINE_FAILED.matches(replica.last_failure):
        return []
    versions = {id: dict(node.capabilities.drivers).get("cuda", "") for id, node in state.nodes.items()}
    too_old = {versions[id] for id in failed if versions.get(id)}
    return [
        id for id, version in versions.items() if id in failed or any(accepts(f"<={each}", version) for each in too_old)
    ]


def _rank_of(job: Job) -> Literal["gang", "group"] | None:
    if job.spec.nodes is None:
        return None
    return "group" if job.spec.has_groups else "gang"
