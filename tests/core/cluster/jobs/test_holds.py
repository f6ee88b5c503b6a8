"""Holds are committed per instance, for a service's placed replica, and per job for a queued batch."""

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import HoldReplica, RaiseFeatureLevel, RestartReplicas
from gpulayer.core.cluster.jobs.relocation import may_move_after_failures
from tests.core.cluster.states import Cluster, admit, service, submit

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
