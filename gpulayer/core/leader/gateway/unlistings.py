"""Collect the gateways' confirmations that they send nothing more to an instance. Pure; runs on the leader.

Once every node has confirmed, the instance need not wait out the settling time of its drain (core/replica/drain.py).
A missing confirmation costs only that time, so nothing is repeated.
"""

from collections.abc import Collection

from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState


class Unlistings:
    def __init__(self) -> None:
        self._by_node: dict[NodeId, frozenset[AttemptId]] = {}

    def confirm(self, state: ClusterState, node: NodeId, attempts: Collection[AttemptId]) -> list[Assignment]:
        """Take all that a node's gateway has unlisted, and return the withdrawn instances that every gateway has."""
        self._by_node = {id: each for id, each in self._by_node.items() if id in state.nodes}
        self._by_node[node] = frozenset(attempts)
        # The gateway of a lost node does not hear of the yield, however long the instance waits.
        nodes = [id for id, each in state.nodes.items() if each.lost_at_utc is None]
        confirmed = (each for each in attempts if all(each in self._by_node.get(id, ()) for id in nodes))
        instances = (_instance(state, each) for each in confirmed)
        return [each for each in instances if each is not None and each.withdrawn is not None]


def _instance(state: ClusterState, attempt: AttemptId) -> Assignment | None:
    job = state.jobs.get(attempt.replica.job)
    replica = None if job is None else job.find_replica(attempt.replica.index)
    return None if replica is None else replica.instance(attempt.attempt)
