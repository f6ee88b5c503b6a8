"""Find out whether jobs can run beside the models that they use, once all other batch work has ended."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import refusal_by_options
from gpulayer.core.placement.fitting.fit import Choice, count_fitting, fit, left_of, without_weights
from gpulayer.core.placement.fitting.gangs import domains
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Node
from gpulayer.model.reasons.queue import NEVER_FITS, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.guests import other_teams_hosts
from gpulayer.model.scheduling.quota import Limited, command_to_allow, limits_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI, format_gpus

# A search gives up after placing this many ranks.
STEPS_MAX = 2000
NODES_SHOWN = 8
_TITLES: Mapping[Limited, str] = {"gpus_milli": "GPUs", "cpus_milli": "CPUs", "memory_mib": "MiB of memory"}


class Arrangement:
    """One search. `staying` are the instances that keep their places."""

    def __init__(self, state: ClusterState, nodes: Iterable[Node], staying: Iterable[Assignment]) -> None:
        self._state = state
        held: dict[NodeId, list[Assignment]] = {}
        for each in staying:
            held.setdefault(each.node, []).append(each)
        self._free = {node.id: left_of(node, held.get(node.id, ())) for node in nodes}
        self._steps = 0
        self.nodes: dict[JobId, list[NodeId]] = {}
        """After a success, where each model is."""

    @property
    def has_given_up(self) -> bool:
        return self._steps >= STEPS_MAX

    def find(self, models: Sequence[Job], jobs: Sequence[Job]) -> bool:
        """Return whether one replica of each model leaves room for any one of the jobs."""
        largest_first = sorted(models, key=lambda model: (-model.spec.requirements.gpus_milli, model.id))
        self.nodes = {model.id: [] for model in models}
        return self._place([model for model in largest_first for _ in range(model.spec.ranks)], jobs)

    def _place(self, ranks: Sequence[Job], jobs: Sequence[Job]) -> bool:
        if not all(map(self._has_room, jobs)):
            return False
        if not ranks:
            return True
        model = ranks[0]
        for instance in self._choices(model):
            self._steps += 1
            if self.has_given_up:
                return False
            before = self._free[instance.node]
            self._free[instance.node] = before.exchanged(added=[instance])
            self.nodes[model.id].append(instance.node)
            if self._place(ranks[1:], jobs):
                return True
            self.nodes[model.id].pop()
            self._free[instance.node] = before
        return False

    def _choices(self, model: Job) -> Iterator[Assignment]:
        """Yield the places for a model's next rank, the fullest node first."""
        nodes = self._state.nodes
        taken = self.nodes[model.id]
        needs = without_weights(model.spec).requirements
        allowed = [id for id in self._allowed(model) if not (model.pin and model.pin.nodes) or id in model.pin.nodes]
        for domain in domains(self._state, model.spec, allowed):
            if taken and taken[0] not in domain:
                continue
            for id in sorted(set(domain) - set(taken), key=lambda id: (sum(self._free[id].gpu_milli.values()), id)):
                if isinstance(found := fit(needs, nodes[id], self._free[id]), Choice):
                    yield model.assignment_on(id, found.devices)

    def _has_room(self, job: Job) -> bool:
        needs = without_weights(job.spec).requirements
        per_node = job.at_once if job.spec.shares_nodes else 1
        for domain in domains(self._state, job.spec, self._allowed(job)):
            lacking = job.at_once
            for id in domain:
                lacking -= count_fitting(needs, self._state.nodes[id], self._free[id], per_node)
                if lacking <= 0:
                    return True
        return False

    def _allowed(self, job: Job) -> list[NodeId]:
        state = self._state
        return [id for id in self._free if refusal_by_options(state, job.spec, job.owner, state.nodes[id]) is None]


def as_intended(model: Job) -> Job:
    return model if model.revisions.postponed_revision is None else replace(model, spec=model.revisions.intended_spec)


def amount_for_one(job: Job, resource: Limited) -> int:
    """Return what one replica of a model takes, or the least with which a batch runs."""
    ranks = job.spec.ranks if job.spec.kind == "service" else job.at_once
    return int(getattr(job.spec.requirements, resource)) * ranks


def obstacle_to_use(state: ClusterState, job: Job) -> Reason | None:
    """Return why a job could never run beside its models, even if the cluster had no other work."""
    revisions = {used.job: used.revision for used in job.spec.used_models}  # a base and its adapter are one service
    live = (model for id in revisions if (model := state.jobs.get(id)) and model.is_live)
    models = [replace(_as_used(model, revisions[model.id]), pin=None) for model in live]
    return _over_a_limit(state, job, models) or _never_fit_together(state, job, models)


def _over_a_limit(state: ClusterState, job: Job, models: list[Job]) -> Reason | None:
    """A model counts for its owner. If it may scale to zero, the job keeps it loaded, so it counts for the job too."""
    owners = sorted(each.owner for each in models)
    charged = {owner: [model for model in models if model.owner == owner] for owner in owners}
    charged[job.owner] = [job, *(each for each in models if each.spec.min_replicas == 0 or each.owner == job.owner)]
    for owner, counted in charged.items():
        for resource, most in limits_of(state, owner).items():
            needed = sum(amount_for_one(each, resource) for each in counted)
            if len(counted) > 1 and needed > most:
                return QUOTA.reason(
                    f"{_listed(counted, resource)}, but the limit of {owner} is {_amount(most, resource)}",
                    hint=f"request less, or ask an administrator to run `{command_to_allow(owner, resource, needed)}`",
                )
    return None


def _never_fit_together(state: ClusterState, job: Job, models: list[Job]) -> Reason | None:
    nodes = [_as_healthy(node) for node in state.nodes.values()]
    search = Arrangement(replace(state, nodes={node.id: node for node in nodes}), nodes, ())
    if not models or search.find(models, [job]) or search.has_given_up:  # an unfinished search proves nothing
        return None
    sizes = sorted((sum(left_of(node).gpu_milli.values()) for node in nodes), reverse=True)
    shown = " + ".join(map(format_gpus, sizes[:NODES_SHOWN])) + (" + …" if sizes[NODES_SHOWN:] else "")
    barred = len(other_teams_hosts(state, job.owner))
    of_teams = f"; other teams own {barred} of those nodes" if barred and not job.spec.preemptible else ""
    return NEVER_FITS.reason(
        f"{_listed([job, *models], 'gpus_milli')}; they never fit together on nodes with {shown} GPUs{of_teams}",
        hint="request fewer GPUs, serve smaller models, or add a node",
    )


def _as_used(model: Job, revision: int) -> Job:
    """A job that waits for new weights never runs beside the old revision, so that one's size does not count."""
    if model.pending is not None and model.pending.revision == revision:
        return replace(model, spec=model.pending.spec)
    return as_intended(model)


def _as_healthy(node: Node) -> Node:
    """A fault that may pass is no reason to refuse a job."""
    devices = tuple(
        replace(each, unhealthy="", fault="", foreign="", foreign_milli=0, desktop_mib=0, notebook_mib=0)
        for each in node.capabilities.accelerators
    )
    return replace(node, capabilities=replace(node.capabilities, accelerators=devices), blocks=())


def _listed(jobs: Sequence[Job], resource: Limited) -> str:
    def size(each: Job) -> str:
        if each.spec.nodes in (None, 1):
            return _amount(amount_for_one(each, resource), resource)
        return f"{_amount(getattr(each.spec.requirements, resource), resource)} on each of {each.spec.nodes} nodes"

    sizes = ", ".join(f"{size(each)} for {'the job' if each.spec.kind == 'batch' else each.name}" for each in jobs)
    return f"{_TITLES[resource]} needed at once: {sizes}"


def _amount(amount: int, resource: Limited) -> str:
    return str(amount) if resource == "memory_mib" else f"{amount / MILLI:g}"
