"""Test which failed starts count against their node."""

from gpulayer.core.cluster.commands import CountFailedStart
from gpulayer.core.leader.jobs.failed_starts import POLL_SECONDS, FailedStarts
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.units import NEVER, Instant
from tests.core.cluster.states import Cluster, admit, service, submit

N1, N2 = NodeId("n-n1"), NodeId("n-n2")
WEB = JobId("j-web")
NOW = Instant(100.0)
LATER = Instant(NOW + POLL_SECONDS)


def on_two_nodes() -> tuple[Cluster, AttemptId, AttemptId]:
    """Return a cluster with a service, and its attempts on n1 and n2."""
    cluster = Cluster(admit("n1"), admit("n2"), submit(service(replicas=2)))
    cluster.plan()
    by_node = {
        replica.assignment.node: replica.assignment.id for replica in cluster.job().replicas if replica.assignment
    }
    return cluster, by_node[N1], by_node[N2]


def counted(attempt: AttemptId, reason: str, ready_on: NodeId | None = None) -> CountFailedStart:
    return CountFailedStart(
        job=WEB, replica=attempt.replica.index, attempt=attempt.attempt, reason=reason, ready_on=ready_on
    )


def test_a_program_that_fails_says_nothing_of_its_node_before_it_is_ready_on_another() -> None:
    cluster, first, second = on_two_nodes()
    readiness = Readiness()
    starts = FailedStarts(readiness)
    starts.observe(N1, {first: "exit_nonzero"}, NOW)
    starts.observe(N2, {second: "exit_nonzero"}, NOW)
    assert starts.due(cluster.state, NOW) == []
    readiness.observe(N2, frozenset({second}), NOW)
    starts.observe(N2, {}, NOW)
    assert starts.due(cluster.state, NOW) == [], "not with every word"
    assert starts.due(cluster.state, LATER) == [counted(first, "exit_nonzero", N2)]


def test_a_host_that_cannot_execute_it_is_to_blame_by_itself_and_once() -> None:
    cluster, first, _ = on_two_nodes()
    readiness = Readiness()
    starts = FailedStarts(readiness)
    starts.observe(N1, {first: "spawn_failed"}, NOW)
    (command,) = starts.due(cluster.state, NOW)
    assert command == counted(first, "spawn_failed")
    assert starts.due(cluster.state, LATER) == [command], "should it have come to nothing"
    cluster.do(command)
    assert starts.due(cluster.state, Instant(LATER + 10)) == []
    readiness.observe(N1, frozenset({first}), LATER)
    starts.observe(N1, {}, LATER)
    starts.due(cluster.state, Instant(LATER + 20))
    assert starts.deadline == NEVER


def test_what_a_node_says_of_an_attempt_that_is_not_there_is_passed_over() -> None:
    cluster, first, _ = on_two_nodes()
    unknown = {AttemptId(ReplicaId(JobId("j-x"), 0), 1): "spawn_failed", AttemptId(first.replica, 9): "spawn_failed"}
    readiness = Readiness()
    starts = FailedStarts(readiness)
    starts.observe(N1, unknown, NOW)
    assert starts.due(cluster.state, NOW) == []
