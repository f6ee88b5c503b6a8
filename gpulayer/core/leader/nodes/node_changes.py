"""Commit the differences between node records and the registry. Pure; runs on the leader.

Plans use only committed capabilities. A node's first change is committed at once, and later ones are rate-limited so
that a flapping device does not fill the log.
"""

from gpulayer.core.cluster.commands import AdmitNode
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Duration, Instant

OBSERVED_SECONDS = Duration(10.0)
# Jobs wait for new weights to be committed, and peers for a new address.
URGENT_SECONDS = Duration(0.2)


class NodeChanges:
    """Tracks the nodes whose record differs from their registry entry."""

    def __init__(self, interval: Duration = OBSERVED_SECONDS) -> None:
        self._interval = interval
        self._facts: dict[NodeId, NodeFacts] = {}
        """For live nodes only."""
        self._differing: dict[NodeId, Instant] = {}
        """When each difference may be proposed."""
        self._proposed: dict[NodeId, Instant] = {}
        self._urgent: set[NodeId] = set()
        """The differing nodes with a change in `_awaited`."""

    @property
    def deadline(self) -> Instant:
        return min(self._differing.values(), default=NEVER)

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state. Devices that ReplicaRefused changed are corrected once the cause is gone."""
        is_raised = after.feature_level != before.feature_level
        if after.nodes is before.nodes and not is_raised:
            return
        for node_id, node in after.nodes.items():
            if is_raised or before.nodes.get(node_id) is not node:
                self._compare(node_id, after, now)
        for node_id in before.nodes.keys() - after.nodes.keys():
            self._differing.pop(node_id, None)
            self._proposed.pop(node_id, None)

    def observe(self, node: NodeId, facts: NodeFacts | None, state: ClusterState, now: Instant) -> None:
        """Record a node's facts. None means that they are not available."""
        if facts is None:
            self._facts.pop(node, None)
        else:
            self._facts[node] = facts
        self._compare(node, state, now)

    def due(self, now: Instant) -> list[AdmitNode]:
        """Return the commands to propose now. One that does not commit is repeated after the interval."""
        found: list[AdmitNode] = []
        for node, at in sorted(self._differing.items()):
            if at <= now:
                self._proposed[node] = now
                self._urgent.discard(node)
                self._differing[node] = Instant(now + self._interval)
                facts = self._facts[node]
                found.append(
                    AdmitNode(
                        node=node,
                        name=facts.name,
                        advertise=facts.advertise,
                        capabilities=facts.capabilities,
                        only_if_known=True,
                    )
                )
        return found

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert self._differing.keys() <= self._facts.keys(), "a node without facts differs"
        for node, at in self._differing.items():
            least = min(self._interval, URGENT_SECONDS) if node in self._urgent else self._interval
            assert at >= self._proposed.get(node, Instant(-NEVER)) + least, "the rate limit is exceeded"

    def _compare(self, node: NodeId, state: ClusterState, now: Instant) -> None:
        known = state.nodes.get(node)
        facts = self._facts.get(node)
        if known is None or facts is None:
            self._differing.pop(node, None)  # not joined yet, or no record
        elif (known.name, known.advertise, known.capabilities) == (facts.name, facts.advertise, facts.capabilities):
            self._differing.pop(node, None)
        elif _awaited(known.advertise, known.capabilities) != _awaited(facts.advertise, facts.capabilities):
            self._urgent.add(node)
            due = max(now, self._proposed.get(node, -NEVER) + min(self._interval, URGENT_SECONDS))
            self._differing[node] = Instant(min(due, self._differing.get(node, NEVER)))
        elif node not in self._differing:
            last = self._proposed.get(node)
            self._differing[node] = now if last is None else max(now, Instant(last + self._interval))


def _awaited(advertise: str, has: Capabilities) -> tuple[object, ...]:
    """Return the facts for whose change a client, a job or the plan of a model may be waiting."""
    return advertise, has.weights, has.software, has.runs_jobs_as_root, bool(has.full_disk)
