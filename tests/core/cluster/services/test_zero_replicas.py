"""Test the commands for a live service without replicas, and those of the autoscaler."""

from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Accepted, Rejected
from gpulayer.core.cluster.commands import (
    Autoscale,
    Command,
    ParkJob,
    ReplicaReleased,
    RestartReplicas,
    ScaleJob,
    StopJob,
    StopReplica,
    UpdateJob,
)
from gpulayer.core.views.job_status import job_view
from gpulayer.core.views.resolve import check_replica
from gpulayer.model.errors import NotFound
from gpulayer.model.scheduling.autoscaling import Decision, Measurements
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire import codec
from tests.core.cluster.scaled_services import WEB, running
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, submit
from tests.wording import pin

RANGE: dict[str, Any] = {"expose": True, "min_replicas": 0, "max_replicas": 3}


def decided(was: int, replicas: int) -> Autoscale:
    decision = Decision(was=was, replicas=replicas, cause="load", in_flight=20, arrival_rate=4.0)
    return Autoscale(job=WEB, measured=Measurements(start_seconds=12.0, throughput=1.5), decision=decision)


def updated(cluster: Cluster, *, scales: bool = False, **changes: Any) -> Command:
    job = cluster.job()
    return UpdateJob(job=WEB, spec=replace(job.spec, **changes), revision=job.revision, scales=scales)


def state_of(cluster: Cluster) -> str:
    return job_view(cluster.job(), {}, {}, node_names={}, now_utc=0.0).state


@pytest.fixture
def parked() -> Cluster:
    cluster = running(2)
    cluster.do(ParkJob(job=WEB), *(ReplicaReleased(job=WEB, replica=index, attempt=1) for index in range(2)))
    return cluster


def test_a_parked_service_holds_nothing_and_resumes_when_scaled(parked: Cluster) -> None:
    assert (state_of(parked), parked.state.holding_nodes()) == ("parked", frozenset())
    assert codec.decode(ClusterState, codec.encode(parked.state)) == parked.state
    assert parked.do(ParkJob(job=WEB)).events == ()
    assert parked.do(ScaleJob(job=WEB, replicas=2)).result == Accepted(job=WEB, name="web", replicas=(0, 1))
    parked.plan()
    assert (state_of(parked), [replica.attempts for replica in parked.job().wanted]) == ("starting", [2, 2])


def test_a_parked_service_can_be_cancelled_but_has_no_replica_to_name(parked: Cluster) -> None:
    with pytest.raises(NotFound):
        check_replica(parked.job(), 0)
    assert isinstance(parked.do(RestartReplicas(job=WEB, replicas=())).result, Rejected)
    assert isinstance(parked.do(StopReplica(job=WEB, replica=0)).result, Rejected)
    parked.do(StopJob(job=WEB, reason=CANCELLED))
    assert state_of(parked) == "cancelled"


def test_an_update_of_a_parked_service_completes_at_once_and_does_not_resume_it(parked: Cluster) -> None:
    parked.do(updated(parked, argv=("new",), replicas=3, scales=True))
    assert (state_of(parked), parked.job().revision, parked.job().rollout) == ("parked", 2, None)


def test_parking_ends_an_update_and_is_refused_for_a_batch() -> None:
    cluster = running(2)
    cluster.do(updated(cluster, argv=("new",)), ParkJob(job=WEB))
    assert (cluster.job().rollout, cluster.job().spec.argv) == (None, ("new",))
    assert isinstance(Cluster(admit("n1"), submit(batch("web"))).do(ParkJob(job=WEB)).result, Rejected)


@pytest.mark.parametrize("change", [{"min_replicas": 1}, {"min_replicas": None, "max_replicas": None}])
def test_an_idle_service_starts_when_an_update_no_longer_allows_zero(change: dict[str, Any]) -> None:
    cluster = running(1, **RANGE)
    cluster.do(decided(1, 0))
    cluster.do(updated(cluster, argv=("new",)))
    assert state_of(cluster) == "idle"
    cluster.do(updated(cluster, **change))
    assert cluster.job().size == 1


def test_a_user_cannot_scale_outside_the_range() -> None:
    cluster = running(2, **RANGE | {"min_replicas": 2})
    for command in (ScaleJob(job=WEB, replicas=4), StopReplica(job=WEB, replica=0, shrinks=True)):
        result = cluster.do(command).result
        assert isinstance(result, Rejected)
        pin(f"{result.message}; {result.hint}")


def test_a_decision_is_an_event_with_its_numbers() -> None:
    (event,) = running(1, **RANGE).do(decided(1, 3)).events
    assert event.kind == "job.autoscaled"
    assert dict(event.data) == {
        **{"was": "1", "replicas": "3", "cause": "load", "in_flight": "20", "arrival_rate": "4"},
        **{"target_concurrency": "8", "start_seconds": "12.0", "throughput": "1.5"},
    }
    pin(event.text)
