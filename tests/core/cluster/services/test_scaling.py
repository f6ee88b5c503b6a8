"""Test scaling a service and stopping one replica, without disturbing the others."""

import pytest

from gpulayer.core.cluster.apply import Rejected
from gpulayer.core.cluster.commands import Command, ReplicaReleased, ScaleJob, StopJob, StopReplica
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.views.job_status import job_view
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.limits import REPLICAS_MAX
from tests.core.cluster.scaled_services import WEB, running
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, service, submit
from tests.core.orders.reference import orders_of
from tests.wording import pin


def scaled(replicas: int, *not_ready: int) -> Command:
    return ScaleJob(job=WEB, replicas=replicas, not_ready=not_ready)


def going_on(cluster: Cluster) -> list[int]:
    """Return the indexes of the replicas that are placed and not withdrawn."""
    replicas = cluster.job().replicas
    return [each.index for each in replicas if each.assignment is not None and each.assignment.withdrawn is None]


def shown(cluster: Cluster) -> list[tuple[int, str]]:
    view = job_view(
        cluster.job(), {}, waiting_reasons(cluster.state, {}), node_names={}, nodes=cluster.state.nodes, now_utc=0.0
    )
    return [(replica.index, replica.state) for replica in view.replicas]


def test_a_service_that_is_scaled_up_without_room_goes_on_and_the_new_one_waits() -> None:
    """A failed scale-up must not end the service."""
    cluster = running(1, nodes=1)
    (first,) = cluster.job().replicas
    cluster.do(scaled(2))
    assert cluster.kinds == ["job.scaled"]
    cluster.plan()
    assert cluster.job().replicas[0] == first
    assert shown(cluster) == [(0, "assigned"), (1, "waiting")]
    assert waiting_reasons(cluster.state, {})[WEB, 1].code == "no_capacity"
    cluster.do(admit("n2"))
    cluster.plan()
    assert going_on(cluster) == [0, 1]


def test_exactly_this_replica_is_stopped_and_none_takes_its_place_when_it_shrinks() -> None:
    cluster = running(3)
    before = cluster.job().replicas
    cluster.do(StopReplica(job=WEB, replica=1, shrinks=True))
    cluster.plan()
    assert (going_on(cluster), cluster.job().spec.replicas) == ([0, 2], 2)
    assert shown(cluster) == [(0, "assigned"), (1, "stopping"), (2, "assigned")], "it holds its place until it is gone"
    cluster.do(ReplicaReleased(job=WEB, replica=1, attempt=1))
    assert shown(cluster) == [(0, "assigned"), (2, "assigned")]
    assert (cluster.job().replicas[0], cluster.job().replicas[2]) == (before[0], before[2])


def test_the_nodes_are_told_to_stop_what_is_too_many_and_nothing_else() -> None:
    cluster = running(2, nodes=2)
    cluster.do(scaled(1))
    kept, stopped = (orders_of(cluster.state, NodeId(node)) for node in ("n-n1", "n-n2"))
    assert [order.assignment.withdrawn for order in kept] == [None]
    assert [order.assignment.withdrawn.code for order in stopped if order.assignment.withdrawn] == ["scaled_down"]


@pytest.mark.parametrize(
    "command",
    [
        scaled(0),
        scaled(REPLICAS_MAX + 1),
        ScaleJob(job=JobId("j-train"), replicas=2),
        StopReplica(job=JobId("j-train"), replica=0),
        ScaleJob(job=JobId("j-old"), replicas=2),
        ScaleJob(job=JobId("j-none"), replicas=2),
        StopReplica(job=WEB, replica=0, shrinks=True),
        StopReplica(job=WEB, replica=1),
        StopReplica(job=JobId("j-big"), replica=0),
    ],
    ids=["zero", "too-many", "batch", "stop-batch", "ended", "no-job", "last", "no-replica", "waiting"],
)
def test_what_cannot_be_scaled_says_why(command: Command) -> None:
    cluster = running(1)
    cluster.do(submit(batch()), submit(service("old")), StopJob(job=JobId("j-old"), reason=CANCELLED))
    cluster.do(submit(service("big", gpus=8)))
    result = cluster.do(command).result
    assert isinstance(result, Rejected)
    pin(f"{result.code}: {result.message}")
