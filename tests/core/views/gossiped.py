"""Node tables with gossiped replicas."""

from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node_view import NodeState, NodeView, Table
from gpulayer.model.nodes.record import ReplicaRecord


def said(job: str, name: str, index: int, attempt: int = 1, started: float = 1.0) -> tuple[AttemptId, ReplicaRecord]:
    id = AttemptId(ReplicaId(JobId(job), index), attempt)
    status = ReplicaStatus(attempt=id, state="ready", started_at_utc=started)
    return id, ReplicaRecord(status=status, job_name=name, kind="service")


def seen(name: str, *replicas: tuple[AttemptId, ReplicaRecord], state: NodeState = "alive") -> NodeView:
    return NodeView(
        id=NodeId(f"n-{name}"), name=name, state=state, age_seconds=0.0, facts=None, replicas=dict(replicas)
    )


def table(*nodes: NodeView) -> Table:
    return Table(seen_by=nodes[0].id, nodes={node.id: node for node in nodes}, leader=None)
