"""Say why a new job could never start: no node suits it, a limit is too low, or permanent work is in its way."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import detailed, hosts_of_its_files, refusal_of, restriction_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.explaining.permanence import may_fit_on_nodes, permanent_obstacles
from gpulayer.core.placement.explaining.refusal import OverQuota, OwnedByTeam, Refusal, is_permanent
from gpulayer.core.placement.explaining.refusal_text import NAMES_SHOWN, by_frequency
from gpulayer.core.placement.explaining.waiting_reason import quota_reason, team_hint, waiting_reason
from gpulayer.core.placement.fitting.fit import Choice, fit, left_of
from gpulayer.core.placement.fitting.gangs import domains
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.queue import BLOCKED, NO_CAPACITY, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.quota import command_to_allow, limits_of
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import counted, format_gpus


class Obstacles:
    """Submission waits for this, and consecutive jobs are often alike, so the last result for the nodes is kept."""

    def __init__(self) -> None:
        self._last: tuple[object, Reason | None] = None, None

    def of(self, index: Index, spec: JobSpec, owner: str) -> Reason | None:
        state = index.state
        restriction = restriction_of(state, spec, owner)
        inputs: tuple[object, ...]
        inputs = spec.requirements, restriction, spec.nodes, spec.same, spec.replicas, spec.shares_nodes, state.nodes
        inputs += (spec.stateful,)
        if inputs != self._last[0]:
            self._last = inputs, _on_empty_nodes(index, spec, owner)
        return self._last[1] or _in_limits(state, spec, owner) or _beside_permanent_work(index, spec, owner)


def notes_on_spread(index: Index, spec: JobSpec, owner: str) -> list[str]:
    """Say if an autoscaled service could never reach its maximum, because its replicas do not share nodes."""
    most = spec.max_replicas or 1
    if most == 1 or spec.shares_nodes or spec.has_groups:
        return []
    fitting, _ = _fitting_and_refused(index, spec, owner)
    # If even the first replicas cannot start, the job has an obstacle instead.
    if not spec.replicas <= len(fitting) < most:
        return []
    limit = f"{spec.name} can have only {len(fitting)} of up to {most} replicas, because each needs its own node"
    return [f"{limit}; use --spread any to let replicas share a node"]


def _beside_permanent_work(index: Index, spec: JobSpec, owner: str) -> Reason | None:
    state = index.state
    job = Job(
        id=JobId("j-new"),
        name=spec.name,
        revision=1,
        spec=spec,
        submitted_at_utc=state.time_utc,
        submitted_at_index=state.index,
        replicas=tuple(Replica(index=each) for each in range(spec.replicas if spec.on_worker_loss == "service" else 0)),
        owner=owner,
    )
    # The job may already run, as when an update or a repeated submission asks. It is then not in its own way.
    same = (each for each in state.live_jobs_named(spec.name) if each.owner == owner and each.is_active)
    if any(each.attempts for each in same) or not (staying := permanent_obstacles(index, job)):
        return None
    names = [
        f"{state.jobs[each.replica.job].name}.{each.replica.index} on {state.nodes[each.node].name}" for each in staying
    ]
    listed = ", ".join(names[:NAMES_SHOWN]) + (f" and {len(names) - NAMES_SHOWN} more" if names[NAMES_SHOWN:] else "")
    services = [state.jobs[each.replica.job] for each in staying]
    may_be_the_limit = all(each.owner == owner for each in services) and bool(limits_of(state, owner))
    if may_be_the_limit and may_fit_on_nodes(index, job):
        text = f"the job cannot start beside {listed}: together they exceed a limit of {owner}"
        hint = "request less, stop those services, or ask an administrator to raise the limit"
    else:
        text = f"the job cannot start beside {listed}: such a service never yields, and cannot be moved away"
        hint = "request less, add a node, or have those services stopped"
        if not all(map(is_notebook, services)):
            hint += "; one that keeps no state can be given --movable"
    return BLOCKED.reason(text, hint=hint + _hint_about_notebook(services))


def _hint_about_notebook(services: list[Job]) -> str:
    notebook = next(filter(is_notebook, services), None)
    if notebook is None:
        return ""
    return (
        f"; {notebook.name} keeps its files if its owner runs `gpulayer notebook --stop`, "
        f"or an admin runs `gpulayer job scale {notebook.name} 0`"
    )


def _on_empty_nodes(index: Index, spec: JobSpec, owner: str) -> Reason | None:
    """Return why the job could not start even if all nodes were empty."""
    state = index.state
    fitting, refused = _fitting_and_refused(index, spec, owner)
    if not fitting:
        if not refused:
            return None  # the cluster has no nodes yet
        return waiting_reason(replace(found, node=node.name) for found, nodes in refused for node in nodes)
    reason = _obstacle_to_replicas(state, spec, owner, fitting)
    if reason is None or not (owned := [found for found, _ in refused if isinstance(found, OwnedByTeam)]):
        return reason
    text = f"{reason.text}; {by_frequency(owned)}"
    return replace(reason, text=text, hint=f"{reason.hint}; or {team_hint(owned)}")


def _obstacle_to_replicas(state: ClusterState, spec: JobSpec, owner: str, fitting: list[NodeId]) -> Reason | None:
    if spec.nodes is not None:
        return _obstacle_to_gangs(state, spec, spec.nodes, fitting)
    if spec.stateful and hosts_of_its_files(state, spec, owner):
        return None  # each replica has a node already
    if not spec.shares_nodes and spec.replicas > len(fitting):
        return _too_few_nodes_to_spread(spec, len(fitting))
    return None


def _fitting_and_refused(
    index: Index, spec: JobSpec, owner: str
) -> tuple[list[NodeId], list[tuple[Refusal, Iterable[Node]]]]:
    """Return the nodes that could run one replica, and each permanent refusal with its nodes."""
    state = index.state
    refused: list[tuple[Refusal, Iterable[Node]]] = []
    fitting: list[NodeId] = []
    makes: Iterable[Mapping[NodeId, Node]] = index.makes.values()
    if restriction_of(state, spec, owner) is not None:
        verdicts = {id: refusal_of(state, spec, owner, node) for id, node in state.nodes.items()}
        makes = [{id: node for id, node in nodes.items() if verdicts[id] is None} for nodes in makes]
        barred = ((found, state.nodes[id]) for id, found in verdicts.items() if found is not None)
        refused += [(detailed(found, spec, node), [node]) for found, node in barred]
    for nodes in filter(None, makes):
        first = next(iter(nodes.values()))  # the nodes of one make are alike, so it stands for all
        found = fit(spec.requirements, first, left_of(first))
        if isinstance(found, Choice) or not is_permanent(found):
            fitting += nodes
        else:
            refused.append((found, nodes.values()))
    return fitting, refused


def _too_few_nodes_to_spread(spec: JobSpec, fitting_count: int) -> Reason:
    needed = f"{spec.replicas} replicas need {spec.replicas} nodes (spread=node)"
    if spec.node is not None:
        return NO_CAPACITY.reason(
            f"{needed}, but the job is pinned to one", hint=f"use --spread any to run them all on {spec.node}"
        )
    return NO_CAPACITY.reason(
        f"{needed}, but only {counted(fitting_count, 'node')} can run this job",
        hint="add a node, or use --spread any to let replicas share a node",
    )


def _obstacle_to_gangs(state: ClusterState, spec: JobSpec, size: int, able: list[NodeId]) -> Reason | None:
    sizes = list(map(len, domains(state, spec, able)))
    what = "group" if spec.has_groups else "gang"
    where = "" if spec.same is None else f" in one {spec.same}"
    if not sizes:
        text = f"no node that can run this job has the label {spec.same}"
        return NO_CAPACITY.reason(text, hint="set it under [labels] in the nodes' configuration")
    if max(sizes) < size:
        text = f"the {what} needs {size} nodes{where}, but only {counted(max(sizes), 'node')} can run this job"
        return NO_CAPACITY.reason(text, hint="add a node, or lower --nodes")
    if spec.has_groups and (most := sum(each // size for each in sizes)) < spec.replicas:
        text = f"each group needs its own {size} nodes{where}, so only {most} of {spec.replicas} can run"
        return NO_CAPACITY.reason(text, hint="add nodes, or lower --replicas")
    return None


def _in_limits(state: ClusterState, spec: JobSpec, owner: str) -> Reason | None:
    """Return why the job could not start, or a service not run all its replicas, even if its owner ran nothing else."""
    limits = limits_of(state, owner)
    milli = spec.requirements.gpus_milli
    at_once = spec.nodes or (spec.replicas if spec.on_worker_loss == "service" else 1)
    for resource, most in limits.items():
        if (needed := getattr(spec.requirements, resource) * at_once) > most:
            named = None if resource == "gpus_milli" else resource
            return quota_reason(
                OverQuota(node="", owner=owner, resource=named, quota_milli=most, used_milli=0, needed_milli=needed)
            )
    if (quota := limits.get("gpus_milli")) is None:
        return None
    if spec.kind == "service" and spec.replicas * spec.ranks * milli > quota:
        command = command_to_allow(owner, "gpus_milli", spec.replicas * spec.ranks * milli)
        enough = f"enough for {quota // (milli * spec.ranks)} of {spec.replicas} replicas"
        return QUOTA.reason(
            f"the GPU quota of {owner} is {format_gpus(quota)}, {enough}",
            hint=f"request fewer replicas, or ask an administrator to run `{command}`",
        )
    return None
