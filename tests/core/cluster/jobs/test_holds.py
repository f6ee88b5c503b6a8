"""Holds are committed per instance, for a service's placed replica, and per job for a queued batch."""

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import HoldJob, HoldReplica, RaiseFeatureLevel, RestartReplicas, StopReplica
from gpulayer.core.cluster.jobs.relocation import may_move_after_failures
from tests.core.cluster.states import Cluster, admit, batch, service, submit

HOLD = HoldReplica(job="j-web", replica=0, held=True)
RELEASE = HoldReplica(job="j-web", replica=0, held=False)


def placed(spec):
    cluster = Cluster(admit("n1"))
    cluster.do(RaiseFeatureLevel(level=1, nodes=frozenset(cluster.state.nodes)), submit(spec))
    assert isinstance(cluster.do(HOLD).result, Rejected)
    cluster.plan()
    return cluster


def test_a_held_replica_is_neither_restarted_nor_moved_and_repeated_requests_change_nothing():
    cluster = placed(service())
    assert [event.kind for _ in range(2) for event in cluster.do(HOLD).events] == ["replica.held"]
    assert isinstance(cluster.do(RestartReplicas(job="j-web", replicas=(0,))).result, Rejected)
    assert not may_move_after_failures(cluster.state, cluster.job(), cluster.job().replicas[0].assignment, 0)
    assert [event.kind for _ in range(2) for event in cluster.do(RELEASE).events] == ["replica.hold_released"]
    assert may_move_after_failures(cluster.state, cluster.job(), cluster.job().replicas[0].assignment, 0)
    assert cluster.job().replicas[0].restart_serial == 1


def test_a_replacement_is_not_held():
    cluster = placed(service())
    cluster.do(HOLD, StopReplica(job="j-web", replica=0, shrinks=False))
    cluster.plan()
    assert not cluster.job().replicas[0].is_held


def test_a_batch_is_not_held():
    assert isinstance(placed(batch("web")).do(HOLD).result, Rejected)


def test_a_queued_batch_is_placed_only_after_its_release_and_is_then_not_held_again():
    hold, release = HoldJob(job="j-web", held=True), HoldJob(job="j-web", held=False)
    cluster = Cluster(admit("n1"))
    cluster.do(RaiseFeatureLevel(level=6, nodes=frozenset(cluster.state.nodes)), submit(batch("web")))
    assert [event.kind for _ in range(2) for event in cluster.do(hold).events] == ["job.held"]
    assert cluster.job().queueing.waiting_replicas() == []
    assert [event.kind for _ in range(2) for event in cluster.do(release).events] == ["job.hold_released"]
    cluster.plan()
    assert cluster.job().replicas[0].assignment is not None
    assert isinstance(cluster.do(hold).result, Rejected)
