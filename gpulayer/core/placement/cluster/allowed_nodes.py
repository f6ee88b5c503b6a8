"""Decide which nodes a job may use at all, whatever they have free: by its options, its files and its owner.

An exclusive replica gets all GPUs of its node, but a limit admits a replica by the number that it requests. Under a GPU
limit, an exclusive job therefore runs only on nodes that have no more than that number.

A team's host takes other people's jobs only if they are preemptible. lending.py says when those get their turn.
"""

from collections import Counter
from collections.abc import Hashable

from msgspec.structs import replace

from gpulayer.core.placement.explaining.refusal import (
    MissingSoftware,
    NotChosen,
    NotPlaceable,
    OwnedByTeam,
    PinnedElsewhere,
    Refusal,
    TooManyGpus,
    is_permanent,
)
from gpulayer.core.placement.fitting.fit import Choice, fit, gpus_of, left_of, suits
from gpulayer.model.access.closed_services import changes_host, needs_filter
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.software import PORT_FILTER
from gpulayer.model.scheduling.guests import is_closed, kept_hosts_of, team_of_host
from gpulayer.model.scheduling.quota import limits_of
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.hosts import required_nodes
from gpulayer.model.units import MILLI


def refusal_of(state: ClusterState, spec: JobSpec, owner: str, node: Node) -> Refusal | None:
    if (refusal := refusal_by_options(state, spec, owner, node)) is not None:
        return refusal
    if (nodes := _nodes_beside_its_jobs(state, spec, owner)) and node.id not in nodes:
        return NotPlaceable(node=node.name, reason="a job that uses this model needs its room")
    if (hosts := hosts_of_its_files(state, spec, owner)) and node.id not in hosts:
        names = " or ".join(sorted(state.nodes[id].name for id in hosts))
        return PinnedElsewhere(node=node.name, pinned=names, has_files=True)
    if node.capabilities.full_disk and _works_in_new_sandbox(spec):
        return NotPlaceable(node=node.name, reason=node.capabilities.full_disk)
    return None


def _works_in_new_sandbox(spec: JobSpec) -> bool:
    """A service must restart and wake on a full disk too, and a job from `run` writes into its user's directory."""
    return spec.kind == "batch" and spec.workdir is None and spec.origin is None


class _FullDisks:
    """Remembers its last answer, because a plan asks for each job, and the nodes rarely change."""

    def __init__(self) -> None:
        self._last: tuple[object, bool] = None, False

    def exist_in(self, state: ClusterState) -> bool:
        nodes, found = self._last
        if nodes is not state.nodes:
            found = any(node.capabilities.full_disk for node in state.nodes.values())
            self._last = state.nodes, found
        return found


_FULL_DISKS = _FullDisks()


def hosts_of_its_files(state: ClusterState, spec: JobSpec, owner: str) -> tuple[NodeId, ...]:
    """Return the nodes to which a stateful service is bound. choosing.py matches each replica with its own."""
    jobs = state.live_jobs_named(spec.name) if spec.stateful else ()
    job = next((each for each in jobs if each.owner == owner), None)
    # `spec` may be that of an update, whose options release the service from its node.
    return () if job is None else required_nodes(state, replace(job, spec=spec))


def _nodes_beside_its_jobs(state: ClusterState, spec: JobSpec, owner: str) -> tuple[NodeId, ...]:
    models = state.live_jobs_named(spec.name) if spec.min_replicas == 0 else ()
    return next((each.pin.nodes for each in models if each.pin and each.owner == owner), ()) if models else ()


def refusal_by_options(state: ClusterState, spec: JobSpec, owner: str, node: Node) -> Refusal | None:
    if spec.node is not None and spec.node != node.name:
        return PinnedElsewhere(node=node.name, pinned=spec.node)
    if not spec.is_chosen(node.name):
        return NotChosen(node=node.name, is_excluded=not spec.on_nodes or node.name in spec.on_nodes)
    if not spec.may_run_on(node.name):
        return NotChosen(node=node.name, is_excluded=False, lacks_origin=True)
    if needs_filter(state, spec, owner) and changes_host(node):
        return MissingSoftware(node=node.name, needed=PORT_FILTER, there=None)
    if _has_fixed_size(state, spec, owner) and len(gpus_of(node)) * MILLI > spec.requirements.gpus_milli:
        return TooManyGpus(node=node.name, all=len(gpus_of(node)), requested_milli=spec.requirements.gpus_milli)
    if not spec.preemptible and _would_be_guest(state, spec, owner, node.name):
        outgrown_by = spec.name if node.name in _hosts_with_kept_size(state, spec, owner) else ""
        return OwnedByTeam(node=node.name, team=team_of_host(state, node.name), outgrown_by=outgrown_by)
    return None


def _hosts_with_kept_size(state: ClusterState, spec: JobSpec, owner: str) -> list[str]:
    services = state.live_jobs_named(spec.name) if spec.kind == "service" else ()
    return [host for each in services if each.owner == owner for host in each.kept_sizes]


def _would_be_guest(state: ClusterState, spec: JobSpec, owner: str, host: str) -> bool:
    return is_closed(state, owner, host) and host not in kept_hosts_of(state, spec, owner)


def detailed(refusal: Refusal, spec: JobSpec, node: Node) -> Refusal:
    """Prepare a refusal for users. A team is not blamed for a node on which the job could not run in any case."""
    if not isinstance(refusal, OwnedByTeam):
        return refusal
    found = fit(spec.requirements, node, left_of(node))
    if not isinstance(found, Choice) and is_permanent(found):
        return found
    return replace(refusal, may_borrow=not spec.stateful)


def is_allowed(state: ClusterState, spec: JobSpec, owner: str, node: Node) -> bool:
    return refusal_of(state, spec, owner, node) is None


def restriction_of(state: ClusterState, spec: JobSpec, owner: str) -> Hashable:
    """Return None if every node is allowed. Otherwise it is equal for equal requirements with the same nodes."""
    parts = *spec.node_names, _nodes_beside_its_jobs(state, spec, owner), _has_fixed_size(state, spec, owner)
    parts += (hosts_of_its_files(state, spec, owner), needs_filter(state, spec, owner))
    parts += (_works_in_new_sandbox(spec) and _FULL_DISKS.exist_in(state),)
    if foreign := [host for host in state.team_hosts if _would_be_guest(state, spec, owner, host)]:
        parts += (spec.preemptible, *((host, team_of_host(state, host)) for host in foreign))
        parts += (bool(_hosts_with_kept_size(state, spec, owner)) and spec.name,)  # its refusals name it
    return parts if any(parts) else None


def sized_for_limit(state: ClusterState, spec: JobSpec, owner: str) -> JobSpec:
    """Let a new exclusive job under a GPU limit request all GPUs of the most common node that is within the limit."""
    if not _has_fixed_size(state, spec, owner) or spec.requirements.accelerator == "cpu":
        return spec
    needs = spec.requirements
    at_once = spec.nodes or 1
    named = (node for node in state.nodes.values() if spec.may_run_on(node.name))
    allowed = (node for node in named if spec.preemptible or not _would_be_guest(state, spec, owner, node.name))
    suitable = (node for node in allowed if suits(needs, node))
    counts = Counter(len(gpus_of(node)) * MILLI for node in suitable)
    sizes = [milli for milli, count in counts.items() if milli and count >= at_once]
    if not sizes or needs.gpus_milli in sizes:
        return spec
    limit = limits_of(state, owner)["gpus_milli"]
    size = min(sizes, key=lambda milli: (milli * at_once > limit, -counts[milli], milli))
    return replace(spec, requirements=replace(needs, gpus_milli=size))


def _has_fixed_size(state: ClusterState, spec: JobSpec, owner: str) -> bool:
    return spec.requirements.exclusive and "gpus_milli" in limits_of(state, owner)
