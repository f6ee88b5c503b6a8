"""Keep a model name answering while a prune replaces the service behind it. Pure.

A handover exists where a model name, a route or a relayed port leads to a pruned service before an apply, and to
another service after it. It has two steps, and each apply makes the one that the state allows:

1. The new service is created without the names that the old one has. The old one and the routes stay as they are.
2. Once the new service is ready, one log entry stops the old one, and moves the names and the routes.

If the new service fits only where the old one runs, the second step is made without waiting, and requests wait in the
gateways. Either step keeps the room that it frees for the new service's waiting replicas, because on a full cluster the
queue would take it. Nothing records a handover, so an interrupted one is found again.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.cluster.gateway.model_routes import resolver_of
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.placement.fitting.fit import without_weights
from gpulayer.core.placement.plan import Plan
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim
from gpulayer.optional.apply.core.description import Wanted

_FIRST = int(OPTIONS["priority"].most)

Claims = tuple[tuple[JobId, Claim], ...]
Planner = Callable[[ClusterState, Collection[NodeId] | None], Plan]
"""Plans on these nodes, or with None on all."""


class Handover(NamedTuple):
    old: frozenset[JobId]
    new: frozenset[JobId]
    routes: frozenset[str]
    """Those that lead to an old service before, or to a new one afterwards."""

    def has(self, wanted: Wanted) -> bool:
        if wanted.kind == "routes":
            return wanted.id in self.routes
        return wanted.kind == "services" and (wanted.id in self.old or wanted.id in self.new)


def handovers(before: ClusterState, after: ClusterState, pruned: Collection[JobId]) -> list[Handover]:
    """Compare the states before and after a whole apply. No two results have a service or a route in common."""
    serving = {id for id in pruned if nodes_of(before.jobs[id])}
    if not serving:
        return []
    old_targets = _targets_by_name(before)
    new_targets = _targets_by_name(after)
    found: list[Handover] = []
    for name, targets in old_targets.items():
        old = targets & serving
        # A service that is paused will never be ready.
        new = frozenset(id for id in new_targets.get(name, frozenset()) - targets if not after.jobs[id].is_parked)
        if not (old and new):
            continue
        routes = {route for route in before.routes if old_targets[route] & old}
        routes |= {route for route in after.routes if new_targets[route] & new}
        joined = Handover(old, new, frozenset(routes))
        for other in [each for each in found if any(map(frozenset.intersection, each, joined, strict=False))]:
            found.remove(other)
            joined = Handover(joined.old | other.old, joined.new | other.new, joined.routes | other.routes)
        found.append(joined)
    return found


def _targets_by_name(state: ClusterState) -> dict[str, frozenset[JobId]]:
    """Return the services that get the requests for each model name, route and relayed port."""
    found: dict[str, frozenset[JobId]] = {}
    for job in state.job_table.active.values():
        # No model's name starts with a space.
        ports = () if job.spec.expose_port is None else (f" {job.spec.expose_port}",)
        if job.stopping is None:
            found |= dict.fromkeys((*job.spec.models, *ports), frozenset([job.id]))
    resolver = resolver_of(state)
    return found | {name: frozenset(leaf.job for leaf in resolver.leaves(name)) for name in state.routes}


def first_step(state: ClusterState, handover: Handover, wanted: Iterable[Wanted]) -> list[Wanted]:
    """Return the new services as they can run beside the old ones."""
    specs = [spec for id in handover.old for spec in _revisions_in_use(state.jobs[id])]
    names = {name for spec in specs for name in spec.models}
    ports = {spec.expose_port for spec in specs} - {None}
    found = []
    for each in wanted:
        if isinstance(spec := each.value, JobSpec) and each.id in handover.new:
            models = tuple(name for name in spec.models if name not in names)
            port = None if spec.expose_port in ports else spec.expose_port
            # The options of the gateway are valid only for a service that is exposed.
            expose = spec.expose or (spec.is_exposed and not models and port is None)
            found.append(each._replace(value=replace(spec, models=models, expose_port=port, expose=expose)))
    return found


def _revisions_in_use(job: Job) -> list[JobSpec]:
    return [job.spec] if job.rollout is None else [job.spec, *(each.spec for each in job.past)]


class Room(NamedTuple):
    """What the new services of a handover get from pruned ones."""

    givers: frozenset[JobId] = frozenset()
    claims: Claims = ()

    @property
    def takers(self) -> set[JobId]:
        return {id for id, _ in self.claims}


def unable_to_start(state: ClusterState, new: Collection[JobId], plan: Planner) -> set[JobId]:
    """Return the new services that have no replica anywhere, and would not get one from the next plan."""
    waiting = [job for job in _with_waiting_replicas(state, new) if not nodes_of(job) and not job.claims]
    if not waiting:
        return set()
    for job in waiting:
        state = with_job(state, replace(job, spec=without_weights(job.spec)))  # they can be fetched to any node
    return {job.id for job in waiting} - {each.job for each in plan(state, None).placements}


def room_from(state: ClusterState, pruned: Collection[JobId], new: Collection[JobId], plan: Planner) -> Room:
    """Return where the waiting replicas of new services would start if these pruned ones were gone."""
    waiting = _with_waiting_replicas(state, new)
    nodes = {id: nodes_of(state.jobs[id]) for id in pruned}
    freed = {node for each in nodes.values() for node in each}
    if not waiting or not freed:
        return Room()
    state = replace(state, jobs=state.job_table.without(sorted(pruned)))
    for job in waiting:
        # The priority only puts it before the queue in this trial, as its claims will later.
        state = with_job(state, replace(job, spec=replace(without_weights(job.spec), priority=_FIRST)))
    may_need_other_nodes = any(job.spec.nodes is not None or job.starts_together for job in waiting)
    placements = plan(state, None if may_need_other_nodes else freed).placements
    own = [each for each in placements if each.job in new and each.node in freed]
    givers = frozenset(id for id in pruned if any(each.node in nodes[id] for each in own))
    return Room(givers, tuple((each.job, Claim(node=each.node, devices=each.devices)) for each in own))


def _with_waiting_replicas(state: ClusterState, ids: Collection[JobId]) -> list[Job]:
    return [state.jobs[id] for id in sorted(ids) if state.jobs[id].queueing.unplaced]


def nodes_of(job: Job) -> set[NodeId]:
    return {each.assignment.node for each in job.replicas if each.assignment is not None}


def in_order(wanted: Sequence[Wanted], groups: Sequence[Handover]) -> list[Wanted]:
    """Put the objects of each group together, after all others, so that they can be committed as one entry."""
    found = [each for each in wanted if not any(group.has(each) for group in groups)]
    for group in groups:
        own = list(filter(group.has, wanted))
        # The old services come first, because they free the names.
        found += [each._replace(is_replaced=True) for each in own if each.kind == "services" and each.value is None]
        found += [each for each in own if each.kind != "services" or each.value is not None]
    return found
