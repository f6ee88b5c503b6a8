"""Test which replicas move, end or stay when their GPU fails."""

from gpulayer.core.cluster.commands import DeviceFailed, DrainNode, KeepInstance, ReplicaReleased, UncordonNode
from gpulayer.core.leader.nodes.device_faults import GRACE_SECONDS, DeviceFaults
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import NEVER, Instant
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, service, submit
from tests.wording import pin

N1 = NodeId("n-n1")
WEB = JobId("j-web")
NOW = Instant(100.0)
DUE = Instant(NOW + GRACE_SECONDS)
STOPPED = Outcome(result="cancelled", reason=Reason(code="device_lost"))


def on_a_bad_gpu(spec: JobSpec, *, fault: str = "lost", others: int = 1) -> Cluster:
    """Return a cluster with the job on n1's GPU g1, which has then failed."""
    cluster = Cluster(admit("n1", gpu("g1")), submit(spec))
    cluster.plan()
    cluster.do(admit("n1", gpu("g1", fault=fault), *(gpu(f"g{number + 2}") for number in range(others))))
    return cluster


def told(cluster: Cluster, now: Instant = DUE) -> list[DeviceFailed]:
    faults = DeviceFaults()
    faults.follow(ClusterState(), cluster.state, NOW)
    return faults.due(cluster.state, now)


def gpus_of(replica: Replica) -> list[tuple[str, bool]]:
    """Return each instance's GPU and whether it is withdrawn, primary first."""
    return [(copy.devices[0].uuid, copy.withdrawn is not None) for copy in replica.instances]


def only(cluster: Cluster) -> Replica:
    return cluster.job().replicas[0]


def test_a_service_is_ready_on_another_gpu_before_it_is_stopped_on_the_one_that_failed() -> None:
    """The replacement may use another GPU on the same node, despite spread=node."""
    cluster = on_a_bad_gpu(service(gpus=1), fault="errors")
    (command,) = told(cluster)
    assert command.reason is not None
    assert command.reason.code == "device_lost"
    pin(command.reason.text)
    cluster.do(command)
    assert cluster.kinds == ["replica.leaving"]
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g1", False), ("g2", False)]
    cluster.do(KeepInstance(job=WEB, replica=0, attempt=2))
    assert gpus_of(only(cluster)) == [("g2", False), ("g1", True)]
    assert told(cluster) == []


def test_what_may_not_run_twice_is_stopped_on_the_gpu_that_failed_before_it_has_another_one() -> None:
    cluster = on_a_bad_gpu(service(gpus=1, stop_after_seconds=10.0))
    cluster.do(*told(cluster))
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g1", True)]
    cluster.do(ReplicaReleased(job=WEB, replica=0, attempt=1))
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g2", False)]


def test_nothing_is_done_about_a_gpu_that_is_well_again_soon_or_that_nobody_knows_to_have_failed() -> None:
    cluster = on_a_bad_gpu(service(gpus=1))
    faults = DeviceFaults()
    faults.follow(ClusterState(), cluster.state, NOW)
    assert faults.due(cluster.state, Instant(DUE - 1)) == []
    before = cluster.state
    cluster.do(admit("n1", gpu("g1", unhealthy="the driver does not answer")))
    faults.follow(before, cluster.state, DUE)
    assert faults.due(cluster.state, Instant(DUE + 60)) == []
    assert faults.deadline == NEVER


def test_a_service_that_has_not_moved_when_its_gpu_is_well_again_stays() -> None:
    cluster = on_a_bad_gpu(service(gpus=1), others=0)
    cluster.do(*told(cluster))
    cluster.do(DrainNode(node=N1), UncordonNode(node=N1))
    assert only(cluster).is_to_move, "its GPU has failed still"
    cluster.do(admit("n1", gpu("g1"), gpu("g2")))
    (command,) = told(cluster)
    assert command.reason is None
    cluster.do(command)
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g1", False)]


def test_a_batch_on_a_lost_gpu_ends_as_with_its_node_or_is_placed_again() -> None:
    cluster = on_a_bad_gpu(batch("web", gpus=1, retry_max_attempts=0))
    cluster.do(*told(cluster))
    assert only(cluster).outcome is not None
    assert gpus_of(only(cluster)) == [("g1", True)]
    cluster.do(ended(STOPPED))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert (outcome.result, outcome.reason.code) == ("lost", "device_lost")

    cluster = on_a_bad_gpu(batch("web", gpus=1, retry_max_attempts=1))
    cluster.do(*told(cluster))
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g1", True)], "never beside itself"
    cluster.do(ended(STOPPED, released=False), ReplicaReleased(job=WEB, replica=0, attempt=1))
    cluster.plan()
    assert gpus_of(only(cluster)) == [("g2", False)]
    assert only(cluster).losses == 1


def test_a_batch_goes_on_where_the_gpu_only_has_errors_and_whoever_wants_to_stay_does() -> None:
    assert told(on_a_bad_gpu(batch("web", gpus=1), fault="errors")) == []
    assert told(on_a_bad_gpu(batch("web", gpus=1, on_gpu_fault="keep"))) == []
    assert told(on_a_bad_gpu(service(gpus=1, on_gpu_fault="keep"))) == []
