"""Test what happens to replicas when their node is lost, and when it returns."""

import pytest

from gpulayer.core.cluster.apply import Accepted, Rejected
from gpulayer.core.cluster.commands import (
    MarkLost,
    RaiseFeatureLevel,
    Reconcile,
    ReplicaAccepted,
    ReplicaReleased,
)
from gpulayer.model import history
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import FLAPPING_LOSSES
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.replicas import LOSSES_COUNT_SECONDS, Replica
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, refused, service, submit, succeeded
from tests.core.orders.reference import orders_of
from tests.levels import first_level

LOSSES_LEVEL = first_level(history.counts_losses)

N1, N2 = NodeId("n-n1"), NodeId("n-n2")
WEB = JobId("j-web")
SILENT = Reason(code="node_lost", text="nothing on its host answers")


def attempt(number: int = 1, job: str = "j-web", replica: int = 0) -> AttemptId:
    return AttemptId(ReplicaId(JobId(job), replica), number)


def placed(spec: JobSpec) -> Cluster:
    """Return a cluster with the job on n1, and n2 free."""
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")), submit(spec))
    cluster.plan()
    return cluster


def lose(cluster: Cluster, node: NodeId = N1, *attempts: AttemptId, later: float = 1.0) -> Accepted | Rejected:
    known = cluster.state.nodes[node]
    there = attempts or tuple(sorted(copy.id for copy in cluster.state.assignments(node)))
    generation = known.generation + (known.lost_at_utc is None)
    lost = MarkLost(node=node, generation=generation, attempts=there, reason=SILENT)
    return cluster.do(lost, seconds_later=later).result


def back(cluster: Cluster, *found: AttemptId, node: NodeId = N1) -> Accepted | Rejected:
    return cluster.do(Reconcile(node=node, generation=cluster.state.nodes[node].generation, found=found)).result


def only(cluster: Cluster, job: str = "j-web") -> Replica:
    return cluster.job(job).replicas[0]


def where(replica: Replica) -> dict[str, bool]:
    """Return each instance's node and whether it is withdrawn, primary first."""
    return {copy.node: copy.withdrawn is not None for copy in replica.instances}


# --- lost -----------------------------------------------------------------------------------------------------------


def test_a_batch_is_lost_unless_it_may_be_tried_again() -> None:
    cluster = placed(batch("web", retry_max_attempts=0))
    lose(cluster)
    outcome = cluster.job().outcome
    assert outcome is not None
    assert (outcome.result, outcome.reason.code) == ("lost", "node_lost")
    cluster = placed(batch("web", retry_max_attempts=1))
    lose(cluster)
    cluster.plan()
    assert where(only(cluster)) == {N2: False}
    back(cluster)
    lose(cluster, N2)
    assert cluster.job().outcome is not None, "once more, and no more"


@pytest.mark.parametrize("together", ["replica", "service"])
def test_a_service_that_lives_for_years_is_placed_again_however_many_hosts_it_has_outlived(together: str) -> None:
    cluster = placed(service(retry_max_attempts=1, on_worker_loss=together))
    for node, other in ((N1, N2), (N2, N1), (N1, N2)):
        lose(cluster, node, later=LOSSES_COUNT_SECONDS)
        cluster.plan()
        assert where(only(cluster)) == {other: False}
        back(cluster, node=node)
    lose(cluster, N2)
    assert cluster.job().outcome is not None, "two within a day"


def test_a_service_that_is_placed_again_as_one_has_its_retries_as_one() -> None:
    """A loss counts once, however many replicas it takes. An instance that returns is stopped, since its peers are
    gone."""
    nodes = [admit(f"n{number}") for number in (1, 2, 3)]
    spec = service(replicas=4, spread="any", on_worker_loss="service", retry_max_attempts=1)
    cluster = Cluster(*nodes, submit(spec))
    cluster.plan()
    lose(cluster)
    assert [replica.losses for replica in cluster.job().replicas] == [1, 1, 1, 1]
    for replica in cluster.job().replicas:
        for copy in replica.instances:
            cluster.do(ReplicaReleased(job=WEB, replica=replica.index, attempt=copy.attempt))
    back(cluster, attempt())
    assert orders_of(cluster.state, N1) == (), "so it ends what it has"
    cluster.plan()
    assert all(replica.assignment is not None for replica in cluster.job().replicas)
    lose(cluster, N2)
    assert cluster.job().stopping is not None
    assert cluster.job().stopping.result == "lost"


# --- return ---------------------------------------------------------------------------------------------------------


def test_what_still_runs_and_was_not_placed_again_goes_on_as_if_nothing_had_been() -> None:
    cluster = placed(service(gpus=1))
    before = only(cluster).assignment
    lose(cluster)
    assert orders_of(cluster.state, N1) == ()
    back(cluster, attempt())
    assert cluster.kinds == ["node.returned", "replica.returned"]
    assert only(cluster).assignment == before
    assert cluster.state.nodes[N1].lost_at_utc is None


def test_a_batch_that_still_runs_is_kept_only_if_the_newer_attempt_has_not_begun() -> None:
    def twice() -> Cluster:
        cluster = placed(batch("web", retry_max_attempts=1))
        lose(cluster)
        cluster.plan()
        back(cluster, attempt())
        own = only(cluster).assignment
        assert own is not None
        assert own.recalled is not None, "its node is asked"
        assert isinstance(cluster.do(ended(succeeded())).result, Rejected), "not known yet which of them counts"
        return cluster

    cluster = twice()
    cluster.do(refused(attempt=2))
    assert where(only(cluster)) == {N1: False}
    cluster.do(ended(succeeded()))
    assert cluster.job().outcome == succeeded()

    cluster = twice()
    cluster.do(ReplicaAccepted(job=WEB, replica=0, attempt=2))
    assert where(only(cluster)) == {N2: False, N1: True}


def test_of_a_batch_that_was_lost_twice_one_attempt_goes_on_when_both_nodes_are_back() -> None:
    """Otherwise, if the third attempt had not started, both would continue and the work would be done twice."""
    n3 = NodeId("n-n3")
    cluster = placed(batch("web", retry_max_attempts=9))
    lose(cluster)
    cluster.plan()
    cluster.do(admit("n3"))
    lose(cluster, N2)
    cluster.plan()
    back(cluster, attempt(1))
    back(cluster, attempt(2), node=N2)
    assert where(only(cluster)) == {n3: False, N1: False, N2: True}
    cluster.do(refused(attempt=3))
    assert where(only(cluster)) == {N1: False, N2: True}


# --- flapping ---------------------------------------------------------------------------------------------------------


def placed_at_level(spec: JobSpec, level: int) -> Cluster:
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2"), RaiseFeatureLevel(level=level, nodes=frozenset({N1, N2})))
    cluster.do(submit(spec))
    cluster.plan()
    return cluster


@pytest.mark.parametrize("level", [LOSSES_LEVEL - 1, LOSSES_LEVEL])
@pytest.mark.parametrize(
    "spec",
    [
        service(gpus=1),
        service(gpus=1, stateful=True, lost_after_seconds=5.0),
        batch("web", gpus=1, retry_max_attempts=2),
    ],
)
def test_a_loss_whose_replica_comes_back_uses_no_retry(spec: JobSpec, level: int) -> None:
    cluster = placed_at_level(spec, level)
    for _ in range(100):
        lose(cluster, N1, attempt())
        back(cluster, attempt())
    is_new = level == LOSSES_LEVEL
    assert (only(cluster).losses == 0 and cluster.job().is_live) == is_new
    assert len(cluster.state.nodes[N1].losses_at_utc) == (FLAPPING_LOSSES if is_new else 0)


def test_a_host_that_returns_without_the_replica_has_used_a_retry() -> None:
    cluster = placed_at_level(service(gpus=1, retry_max_attempts=2), LOSSES_LEVEL)
    for _ in range(3):
        lose(cluster)
        back(cluster)
        cluster.plan()
    assert not cluster.job().is_live
