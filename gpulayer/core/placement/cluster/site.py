"""Bundle what a search needs to know about the cluster, as one plan has left it so far."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed, restriction_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.lending import Lending
from gpulayer.core.placement.cluster.owners import Owners
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.room.claims import Claims
from gpulayer.core.placement.room.needs import Need
from gpulayer.core.placement.room.releases import Release
from gpulayer.core.placement.room.reservations import Reservations
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import Job


@dataclass(frozen=True, slots=True)
class Site:
    index: Index
    view: View
    closed: Collection[NodeId]
    claims: Claims
    reservations: Reservations
    owners: Owners
    lending: Lending
    placed: Mapping[NodeId, Sequence[Assignment]]
    """The instances that the plan has placed."""
    stopped: dict[AttemptId, Release]
    """Those that it stops or moves, each with its release."""
    visits: Counter[NodeId] = field(default_factory=Counter)
    """How often its searches have examined each node."""

    def instances_on(self, node: NodeId) -> Iterable[Assignment]:
        return (*self.index.held_on(node), *self.placed.get(node, ()))

    def open_nodes(self, need: Need, among: Iterable[NodeId] | None = None) -> list[NodeId]:
        """Return the nodes that could take another replica of the job if they had room."""
        job = need.job
        state = self.index.state
        known = self.index.state.nodes
        nodes = known if among is None else (node for node in among if node in known)
        if restriction_of(state, job.spec, job.owner) is not None:
            nodes = (node for node in list(nodes) if is_allowed(state, job.spec, job.owner, known[node]))
        if state.team_hosts:
            nodes = (node for node in list(nodes) if self._is_its_turn_on(need, node))
        taken: Collection[NodeId] = ()
        if not job.spec.shares_nodes:
            taken = {
                *(node for node in need.own_nodes if not self._is_leaving(job, node)),
                *(room.node for room in self.claims.of(job)),
            }
        elif job.tasks is not None:
            taken = need.own_nodes  # those that refuse its image
        return [node for node in nodes if node not in self.closed and node not in taken]

    def _is_its_turn_on(self, need: Need, node: NodeId) -> bool:
        return need.only_on in (None, self.lending.tenure(need.job, node)) and not self.lending.bars(need.job, node)

    def _is_leaving(self, job: Job, node: NodeId) -> bool:
        return all(each.withdrawn or each.leaving for each in self.instances_on(node) if each.replica.job == job.id)
