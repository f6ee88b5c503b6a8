"""Test cordon, drain and uncordon."""

from gpulayer.core.cluster.commands import (
    AdmitNode,
    DrainNode,
    MarkLost,
    Reconcile,
    StopDrained,
    StopJob,
    UncordonNode,
)
from gpulayer.core.cluster.nodes.maintenance import DEADLINE_GRACE_SECONDS, overdue_drains
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.replicas import Replica
from tests.core import sketch
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, service, submit

N1, N2, N3 = NodeId("n-n1"), NodeId("n-n2"), NodeId("n-n3")
WEB = JobId("j-web")
DRAINED = Outcome(result="cancelled", reason=Reason(code="node_drained"))


def placed(spec: JobSpec, *more: AdmitNode) -> Cluster:
    """Return a cluster with the job on n1."""
    cluster = Cluster(admit("n1", gpu("g1")), submit(spec))
    cluster.plan()
    cluster.do(*more)
    return cluster


def only(cluster: Cluster) -> Replica:
    return cluster.job().replicas[0]


def where(replica: Replica) -> list[tuple[str, bool]]:
    """Return each instance's node and whether it is withdrawn, primary first."""
    return [(copy.node, copy.withdrawn is not None) for copy in replica.instances]


def test_what_has_no_other_place_stays_until_the_deadline_and_waits_then() -> None:
    cluster = placed(service(gpus=1))
    cluster.do(DrainNode(node=N1, by_utc=100.0))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False)]
    assert overdue_drains(cluster.state, 99.0) == []
    assert overdue_drains(cluster.state, 100.0) == [
        StopDrained(node=N1, by_utc=100.0, grace_seconds_max=DEADLINE_GRACE_SECONDS, ends_unrepeatable=True)
    ]
    cluster.do(*overdue_drains(cluster.state, 100.0))
    assert overdue_drains(cluster.state, 200.0) == []
    assert where(only(cluster)) == [(N1, True)]
    cluster.do(ended(DRAINED))
    assert cluster.job().outcome is None
    cluster.plan()
    assert only(cluster).instances == ()
    cluster.do(UncordonNode(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False)]


def test_what_a_drained_node_brings_back_after_its_time_is_stopped_there_too() -> None:
    """A node that was lost at the deadline must still end up empty."""
    cluster = placed(batch("web", retry_max_attempts=1))
    attempt = AttemptId(ReplicaId(WEB, 0), 1)
    cluster.do(DrainNode(node=N1, by_utc=cluster.state.time_utc + 5.0))
    cluster.do(MarkLost(node=N1, generation=1, attempts=(attempt,), reason=Reason(code="node_lost")))
    assert overdue_drains(cluster.state, cluster.state.time_utc + 10.0) == [], "nothing is known to be there"
    cluster.do(Reconcile(node=N1, generation=1, found=(attempt,)), seconds_later=10.0)
    (due,) = overdue_drains(cluster.state, cluster.state.time_utc)
    cluster.do(due)
    assert where(only(cluster)) == [(N1, True)]
    assert overdue_drains(cluster.state, cluster.state.time_utc) == []


def test_a_batch_is_not_stopped_for_a_deadline_that_was_put_off_at_the_last_moment() -> None:
    cluster = placed(batch("web"))
    cluster.do(DrainNode(node=N1, by_utc=100.0))
    (on_its_way,) = overdue_drains(cluster.state, 100.0)
    cluster.do(DrainNode(node=N1, by_utc=9000.0), on_its_way)
    assert where(only(cluster)) == [(N1, False)]


def test_a_deadline_limits_the_grace_of_an_instance_that_is_already_stopping() -> None:
    cluster = placed(service(stop_grace_seconds=86400.0), StopJob(job=WEB, reason=Reason(code="cancelled")))
    cluster.do(DrainNode(node=N1, by_utc=100.0))
    cluster.do(*overdue_drains(cluster.state, 100.0))
    assert only(cluster).assignment.grace_seconds_max == DEADLINE_GRACE_SECONDS
    assert overdue_drains(cluster.state, 200.0) == []
    cluster.do(StopJob(job=WEB, reason=Reason(code="cancelled"), force=True), StopDrained(node=N1, grace_seconds_max=9))
    assert only(cluster).assignment.grace_seconds_max == 0


def test_only_a_drain_with_a_deadline_becomes_overdue():
    nodes = sketch.node("a", drained_by_utc=5.0), sketch.node("b", marks=("draining",))
    state = sketch.state(*nodes, sketch.job(service(replicas=2), "a b"))
    assert [each.node for each in overdue_drains(state, 5.0)] == ["a"]
