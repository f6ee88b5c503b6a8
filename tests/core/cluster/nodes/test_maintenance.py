"""Test cordon, drain and uncordon."""

from gpulayer.core.cluster.apply import Rejected
from gpulayer.core.cluster.commands import (
    AdmitNode,
    CordonNode,
    DrainNode,
    KeepInstance,
    MarkLost,
    Reconcile,
    ReplicaReleased,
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
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, refused, service, submit, succeeded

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


def test_nothing_new_is_placed_on_a_cordoned_node_and_what_is_there_stays() -> None:
    cluster = placed(service(), admit("n2"))
    cluster.do(CordonNode(node=N1), CordonNode(node=N2), submit(service("late")))
    assert cluster.state.nodes[N1].marks == ("cordoned",)
    cluster.plan()
    assert cluster.job("j-late").replicas[0].assignment is None
    assert where(only(cluster)) == [(N1, False)]
    cluster.do(UncordonNode(node=N2))
    cluster.plan()
    assert cluster.job("j-late").replicas[0].assignment is not None


def test_a_drained_service_is_stopped_only_when_it_is_ready_elsewhere() -> None:
    cluster = placed(service(gpus=1), admit("n2", gpu("g2")))
    cluster.do(DrainNode(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False), (N2, False)]
    cluster.plan()
    assert only(cluster).attempts == 2, "one on its way is enough"
    cluster.do(KeepInstance(job=WEB, replica=0, attempt=2))
    assert where(only(cluster)) == [(N2, False), (N1, True)]
    cluster.do(ended(DRAINED, released=False), ReplicaReleased(job=WEB, replica=0, attempt=1))
    assert where(only(cluster)) == [(N2, False)]
    assert only(cluster).losses == 0, "a drain is no loss"


def test_a_service_is_started_on_a_third_node_when_the_one_that_it_moves_to_is_drained_as_well() -> None:
    cluster = placed(service(gpus=1), admit("n2", gpu("g2")))
    cluster.do(DrainNode(node=N1))
    cluster.plan()
    cluster.do(admit("n3", gpu("g3")), DrainNode(node=N2))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False), (N2, False), (N3, False)]
    cluster.plan()
    assert only(cluster).attempts == 3, "one on its way is enough"
    cluster.do(KeepInstance(job=WEB, replica=0, attempt=3))
    assert where(only(cluster)) == [(N3, False), (N2, True), (N1, True)]


def test_a_drained_service_that_may_not_run_twice_is_stopped_before_it_has_another_place() -> None:
    cluster = placed(service(stop_after_seconds=10.0), admit("n2"))
    cluster.do(DrainNode(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, True)]
    cluster.do(ended(DRAINED, released=False), ReplicaReleased(job=WEB, replica=0, attempt=1))
    cluster.plan()
    assert where(only(cluster)) == [(N2, False)]


def test_a_place_that_turns_out_to_be_none_is_looked_for_again_and_the_service_goes_on() -> None:
    cluster = placed(service(gpus=1), admit("n2", gpu("g2")))
    cluster.do(DrainNode(node=N1))
    cluster.plan()
    cluster.do(refused(attempt=2))
    assert where(only(cluster)) == [(N1, False)]
    cluster.plan()
    assert [copy.attempt for copy in only(cluster).instances] == [1, 3]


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


def test_a_drained_batch_runs_again_from_the_start_and_never_beside_itself() -> None:
    cluster = placed(batch("web"), admit("n2"))
    cluster.do(DrainNode(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False)], "it runs to its end"
    cluster.do(StopDrained(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, True)]
    cluster.do(ended(DRAINED))
    cluster.plan()
    assert where(only(cluster)) == [(N2, False)]


def test_a_batch_that_came_to_its_end_when_it_was_drained_is_done() -> None:
    cluster = placed(batch("web"), admit("n2"))
    cluster.do(DrainNode(node=N1), StopDrained(node=N1), ended(succeeded()))
    assert cluster.job().outcome == succeeded()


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


def test_a_drain_that_is_asked_for_again_keeps_its_deadline_until_somebody_says_another() -> None:
    """Users repeat `node drain n1 --wait` to check progress."""
    cluster = placed(batch("web"))
    cluster.do(DrainNode(node=N1, by_utc=50.0), DrainNode(node=N1))
    assert cluster.state.nodes[N1].drained_by_utc == 50.0
    cluster.do(DrainNode(node=N1, by_utc=70.0))
    assert cluster.state.nodes[N1].drained_by_utc == 70.0
    cluster.do(UncordonNode(node=N1), DrainNode(node=N1))
    assert cluster.state.nodes[N1].drained_by_utc is None


def test_uncordon_lets_stay_what_had_not_moved_yet() -> None:
    cluster = placed(service(), admit("n2"))
    cluster.do(DrainNode(node=N1))
    cluster.do(UncordonNode(node=N1))
    cluster.plan()
    assert where(only(cluster)) == [(N1, False)]
    assert isinstance(cluster.do(StopDrained(node=N1)).result, Rejected)


def test_a_deadline_limits_the_grace_of_an_instance_that_is_already_stopping() -> None:
    cluster = placed(service(stop_grace_seconds=86400.0), StopJob(job=WEB, reason=Reason(code="cancelled")))
    cluster.do(DrainNode(node=N1, by_utc=100.0))
    cluster.do(*overdue_drains(cluster.state, 100.0))
    assert only(cluster).assignment.grace_seconds_max == DEADLINE_GRACE_SECONDS
    assert overdue_drains(cluster.state, 200.0) == []
    cluster.do(StopJob(job=WEB, reason=Reason(code="cancelled"), force=True), StopDrained(node=N1, grace_seconds_max=9))
    assert only(cluster).assignment.grace_seconds_max == 0
