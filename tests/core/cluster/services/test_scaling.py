"""Test scaling a service and stopping one replica, without disturbing the others."""

import pytest

from gpulayer.core.cluster.apply import Accepted, Rejected
from gpulayer.core.cluster.commands import Command, DrainNode, ReplicaReleased, ScaleJob, StopJob, StopReplica
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.views.job_status import job_view
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.limits import REPLICAS_MAX
from tests.core.cluster.scaled_services import WEB, running
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, ended, failed, service, submit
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


@pytest.mark.parametrize(
    ("not_ready", "replicas", "left"), [((), 3, [0, 1, 2]), ((1,), 3, [0, 2, 3]), ((1,), 2, [0, 2]), ((0, 1), 1, [2])]
)
def test_what_is_not_ready_goes_first_and_then_the_highest_index(
    not_ready: tuple[int, ...], replicas: int, left: list[int]
) -> None:
    cluster = running(4)
    before = cluster.job().replicas
    cluster.do(scaled(replicas, *not_ready))
    assert going_on(cluster) == left
    assert all(cluster.job().replicas[index] == before[index] for index in left)
    cluster.plan()
    assert going_on(cluster) == left, "nothing takes their place"


def test_of_replicas_that_are_one_the_last_goes_whatever_it_does() -> None:
    cluster = running(4)
    cluster.do(ScaleJob(job=WEB, replicas=2, not_ready=(0, 1), keeps_ranks=True))
    assert going_on(cluster) == [0, 1]


def test_what_waits_goes_before_what_runs() -> None:
    cluster = running(3, nodes=2)
    cluster.do(scaled(4))
    cluster.do(StopReplica(job=WEB, replica=0))
    cluster.do(scaled(1))
    assert going_on(cluster) == [1]


def test_what_has_to_leave_its_node_goes_before_what_may_stay() -> None:
    cluster = running(3, nodes=3)
    cluster.do(DrainNode(node=NodeId("n-n1")), scaled(2))
    assert going_on(cluster) == [1, 2]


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


def test_without_shrink_another_one_takes_its_place() -> None:
    cluster = running(3)
    cluster.do(StopReplica(job=WEB, replica=1))
    cluster.plan()
    assert going_on(cluster) == [0, 1, 2]
    replica = cluster.job().replicas[1]
    assert replica.assignment is not None
    assert (replica.assignment.attempt, replica.assignment.node) == (2, "n-n4")


def test_the_next_one_takes_the_free_index_and_its_attempts_are_counted_on() -> None:
    """A reused attempt id would share a sandbox, and the old attempt's report would end the new one."""
    cluster = running(3)
    cluster.do(StopReplica(job=WEB, replica=1, shrinks=True))
    cluster.do(scaled(4))
    assert cluster.applied[-1].result == Accepted(job=WEB, name="web", replicas=(1, 3))
    cluster.plan()
    assert cluster.job().replicas[1].attempts == 2
    cluster.do(ReplicaReleased(job=WEB, replica=1, attempt=1))
    assert going_on(cluster) == [0, 1, 2], "n4 has the new one; the place of the old one is free only now"
    cluster.plan()
    assert going_on(cluster) == [0, 1, 2, 3]


def test_the_nodes_are_told_to_stop_what_is_too_many_and_nothing_else() -> None:
    cluster = running(2, nodes=2)
    cluster.do(scaled(1))
    kept, stopped = (orders_of(cluster.state, NodeId(node)) for node in ("n-n1", "n-n2"))
    assert [order.assignment.withdrawn for order in kept] == [None]
    assert [order.assignment.withdrawn.code for order in stopped if order.assignment.withdrawn] == ["scaled_down"]


def test_a_service_whose_last_live_replica_is_scaled_away_has_ended_as_the_others_did() -> None:
    cluster = running(2, on_replica_end="keep")
    cluster.do(ended(failed(), replica=0))
    cluster.do(StopReplica(job=WEB, replica=1, shrinks=True))
    cluster.do(ReplicaReleased(job=WEB, replica=1, attempt=1))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert (outcome.result, outcome.reason.text) == ("failed", "replica 0 ended: exit code 3")


def test_a_job_that_was_scaled_down_and_is_cancelled_ends_when_all_of_it_is_gone() -> None:
    cluster = running(2)
    cluster.do(scaled(1), StopJob(job=WEB, reason=CANCELLED), ended(failed(), replica=0))
    assert cluster.job().is_live
    cluster.do(ReplicaReleased(job=WEB, replica=1, attempt=1))
    assert not cluster.job().is_live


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
