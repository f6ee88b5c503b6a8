"""Test which of a replica's instances is kept, and when."""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import DrainNode, KeepInstance, MarkLost, Reconcile
from gpulayer.core.leader.jobs.duplicate_replicas import (
    KNOWN_SECONDS,
    RETRY_SECONDS,
    UNHEARD_SECONDS,
    DuplicateResolver,
)
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import NEVER, Instant
from tests.core.cluster.states import Cluster, admit, service, submit

N1, N2 = NodeId("n-n1"), NodeId("n-n2")
WEB = JobId("j-web")
OLD, NEW = AttemptId(ReplicaId(WEB, 0), 1), AttemptId(ReplicaId(WEB, 0), 2)
NOW = Instant(100.0)


def keep(attempt: AttemptId) -> list[KeepInstance]:
    return [KeepInstance(job=WEB, replica=0, attempt=attempt.attempt)]


def later(seconds: float) -> Instant:
    return Instant(NOW + seconds)


def returned() -> tuple[Cluster, DuplicateResolver, Readiness]:
    """Return a replica that was lost on n1 and rescheduled to n2, after n1 has returned with it."""
    cluster = Cluster(admit("n1"), submit(service()))
    cluster.plan()
    cluster.do(admit("n2"), MarkLost(node=N1, generation=1, attempts=(OLD,), reason=Reason(code="node_lost")))
    cluster.plan()
    cluster.do(Reconcile(node=N1, generation=1, found=(OLD,)))
    passing = Readiness()
    return cluster, followed(cluster, passing), passing


def followed(cluster: Cluster, passing: Readiness) -> DuplicateResolver:
    copies = DuplicateResolver(passing)
    copies.follow(ClusterState(), cluster.state, NOW)
    return copies


def test_the_first_copy_that_everybody_knows_to_be_ready_stays() -> None:
    cluster, copies, passing = returned()
    assert copies.due(cluster.state, NOW) == []
    assert copies.deadline == NEVER
    passing.observe(N1, frozenset(), NOW)
    passing.observe(N2, frozenset({NEW}), NOW)
    assert copies.due(cluster.state, NOW) == []
    assert copies.deadline == later(KNOWN_SECONDS)
    assert copies.due(cluster.state, later(KNOWN_SECONDS)) == keep(NEW)


def test_the_older_copy_is_not_given_up_for_one_suspicion_of_its_node() -> None:
    cluster, copies, passing = returned()
    passing.observe(N1, frozenset({OLD}), NOW)
    passing.observe(N2, frozenset({NEW}), NOW)
    passing.observe(N1, None, later(1))
    assert copies.due(cluster.state, later(3)) == []
    assert copies.deadline == later(UNHEARD_SECONDS), "nor is it waited for without end"
    passing.observe(N1, frozenset({OLD}), later(3))
    assert copies.due(cluster.state, later(3 + KNOWN_SECONDS)) == keep(OLD)


def test_a_copy_of_an_older_revision_does_not_stay() -> None:
    cluster, _, passing = returned()
    job = cluster.state.jobs[WEB]
    own = job.replicas[0].assignment
    assert own is not None
    revised = replace(job.replicas[0], assignment=replace(own, revision=2))
    state = replace(cluster.state, jobs={WEB: replace(job, revision=2, replicas=(revised,))})
    copies = DuplicateResolver(passing)
    copies.follow(ClusterState(), state, NOW)
    passing.observe(N1, frozenset({OLD}), NOW)
    assert copies.due(state, later(60)) == []
    passing.observe(N2, frozenset({NEW}), NOW)
    assert copies.due(state, later(60)) == keep(NEW)


def test_of_two_that_are_ready_the_older_one_stays() -> None:
    """The partitioned host still has its model loaded, and its record arrives just after it returns."""
    cluster, copies, passing = returned()
    passing.observe(N2, frozenset({NEW}), later(-60))
    assert copies.due(cluster.state, later(0.5)) == []
    passing.observe(N1, frozenset({OLD}), NOW)
    assert copies.due(cluster.state, later(KNOWN_SECONDS)) == keep(OLD)
    assert copies.due(cluster.state, later(KNOWN_SECONDS)) == []
    assert copies.due(cluster.state, later(KNOWN_SECONDS + RETRY_SECONDS)) == keep(OLD), (
        "should it have come to nothing"
    )
    before = cluster.state
    copies.follow(before, cluster.do(*keep(OLD)).state, later(10))
    assert copies.due(cluster.state, later(100)) == []


def test_the_word_of_a_node_that_is_not_heard_counts_for_nothing() -> None:
    cluster, copies, passing = returned()
    passing.observe(N2, frozenset({NEW}), NOW)
    passing.observe(N2, None, NOW)
    assert copies.due(cluster.state, later(100)) == []


def test_what_is_to_leave_its_node_does_not_stay_however_ready_it_is() -> None:
    cluster = Cluster(admit("n1"), submit(service()))
    cluster.plan()
    cluster.do(admit("n2"), DrainNode(node=N1))
    cluster.plan()
    passing = Readiness()
    copies = followed(cluster, passing)
    passing.observe(N1, frozenset({OLD}), NOW)
    assert copies.due(cluster.state, later(100)) == []
    passing.observe(N2, frozenset({NEW}), later(100))
    assert copies.due(cluster.state, later(200)) == keep(NEW)


def test_where_all_copies_are_to_leave_and_there_is_no_other_place_the_one_that_is_ready_is_enough() -> None:
    """Otherwise the node that was drained last would not empty until a third node is added."""
    cluster = Cluster(admit("n1"), submit(service()))
    cluster.plan()
    cluster.do(admit("n2"), DrainNode(node=N1))
    cluster.plan()
    cluster.do(DrainNode(node=N2))
    passing = Readiness()
    copies = followed(cluster, passing)
    passing.observe(N1, frozenset({OLD}), NOW)
    assert copies.due(cluster.state, later(KNOWN_SECONDS)) == keep(OLD)
    cluster.do(*keep(OLD))
    assert cluster.job().queueing.waiting_replicas() == [0]
