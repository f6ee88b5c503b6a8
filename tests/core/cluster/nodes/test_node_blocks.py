"""Test manual and automatic blocks of nodes and GPUs."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Rejected
from gpulayer.core.cluster.commands import BlockNode, CordonNode, CountFailedStart, EndBlocks, ReplicaEnded, UnblockNode
from gpulayer.core.cluster.nodes.node_blocks import overdue_blocks
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.nodes.node import Block
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_time
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, service, submit
from tests.wording import pin

N1, N2 = NodeId("n-n1"), NodeId("n-n2")
HOUR = 3600.0


def placed_on(cluster: Cluster, job: str) -> tuple[str, list[str]] | None:
    assignment = cluster.job(job).replicas[0].assignment
    return (assignment.node, [share.uuid for share in assignment.devices]) if assignment is not None else None


def why_waits(cluster: Cluster, job: str) -> str:
    return waiting_reasons(cluster.state, {})[JobId(job), 0].text


def test_nothing_new_is_placed_on_a_blocked_node_before_the_block_ends_in_the_log() -> None:
    cluster = Cluster(admit("n1"), submit(service()))
    cluster.plan()
    cluster.do(BlockNode(node=N1, until_utc=cluster.state.time_utc + HOUR, reason="fan"), submit(service("late")))
    cluster.plan()
    assert placed_on(cluster, "j-web") == (N1, []), "what runs there stays"
    assert placed_on(cluster, "j-late") is None
    pin(why_waits(cluster, "j-late"))
    assert cluster.state.nodes[N1].shown_marks == ("blocked",)

    cluster.do(submit(service("later")), seconds_later=2 * HOUR)
    cluster.plan()
    assert placed_on(cluster, "j-later") is None, "that time has passed is nothing that a reader decides"
    assert overdue_blocks(cluster.state, cluster.state.time_utc) == [EndBlocks()]
    cluster.do(EndBlocks())
    assert cluster.kinds == ["node.unblocked"]
    cluster.plan()
    assert placed_on(cluster, "j-later") == (N1, [])
    assert overdue_blocks(cluster.state, cluster.state.time_utc + HOUR) == []


def test_of_a_node_with_a_blocked_gpu_the_others_are_used() -> None:
    cluster = Cluster(admit("n1", gpu("g1", index=0), gpu("g2", index=1)))
    cluster.do(BlockNode(node=N1, gpu="g1", until_utc=HOUR, reason="hot"))
    cluster.do(*(submit(service(name, gpus=1)) for name in ("a", "b")), submit(service("c")))
    cluster.plan()
    assert placed_on(cluster, "j-a") == (N1, ["g2"])
    assert placed_on(cluster, "j-c") == (N1, [])
    pin(why_waits(cluster, "j-b"))
    assert cluster.state.nodes[N1].shown_marks == ()
    cluster.do(UnblockNode(node=N1, gpu="g1"))
    cluster.plan()
    assert placed_on(cluster, "j-b") == (N1, ["g1"])


def test_a_job_that_no_blocked_node_could_run_is_not_told_that_it_only_has_to_wait() -> None:
    cluster = Cluster(admit("n1", gpu("g1")), submit(service(gpus=1)))
    cluster.do(BlockNode(node=N1, gpu="g1", until_utc=HOUR))
    reason = waiting_reasons(cluster.state, {})[JobId("j-web"), 0]
    assert (reason.code, "unblock" in reason.hint) == ("no_capacity", True)


@pytest.mark.parametrize(
    "command",
    [
        BlockNode(node=N2, until_utc=100.0),
        BlockNode(node=N1, gpu="g9", until_utc=100.0),
        BlockNode(node=N1, until_utc=40 * 86400.0),
        BlockNode(node=N1, until_utc=0.5),
        UnblockNode(node=N2),
        EndBlocks(),
    ],
    ids=["no-node", "no-gpu", "too-long", "past", "unblock-no-node", "none-expired"],
)
def test_what_makes_no_sense_is_refused(command: BlockNode | UnblockNode | EndBlocks) -> None:
    cluster = Cluster(admit("n1", gpu("g1")))
    result = cluster.do(command).result
    assert isinstance(result, Rejected)
    pin(f"{result.code}: {result.message}")


def test_a_long_block_is_told_with_its_date() -> None:
    start = 1_798_761_600.0  # 2027-01-01
    assert format_time(start + 3720, seen_from_utc=start) == "01:02 UTC"
    assert format_time(start + 59 * 86400, seen_from_utc=start) == "2027-03-01 00:00 UTC"
    assert format_time(1_709_164_800.0, seen_from_utc=0.0) == "2024-02-29 00:00 UTC"
    assert format_time(951_868_799.0, seen_from_utc=0.0) == "2000-02-29 23:59 UTC"
    pin(Block(since_utc=start, until_utc=start + 7 * 86400, reason="fan").text)


# --- automatic blocks -----------------------------------------------------------------------------------------------


def failing(cluster: Cluster, *names: str, reason: str = "spawn_failed", seconds_later: float = 1.0) -> None:
    """Place these services on n1, and fail their starts."""
    for name in names:
        cluster.do(submit(service(name, labels=(("at", "n1"),))))
        cluster.plan()
        cluster.do(
            CountFailedStart(job=JobId(f"j-{name}"), replica=0, attempt=1, reason=reason), seconds_later=seconds_later
        )


def two_nodes() -> Cluster:
    return Cluster(admit("n1", at="n1"), admit("n2", at="n2"))


def blocks(cluster: Cluster, node: NodeId = N1) -> list[tuple[str, float]]:
    return [(each.gpu, each.until_utc - each.since_utc) for each in cluster.state.nodes[node].blocks]


def test_a_node_on_which_three_jobs_cannot_be_started_is_blocked_by_itself_longer_each_time() -> None:
    cluster = two_nodes()
    failing(cluster, "a", "b")
    assert blocks(cluster) == []
    failing(cluster, "c")
    assert blocks(cluster) == [("", 600.0)]
    (event,) = cluster.applied[-1].events
    assert event.kind == "node.blocked"
    pin(event.text)
    for names, lasts in (("def", 3600.0), ("ghi", 86400.0), ("jkl", 86400.0)):
        cluster.do(EndBlocks(), seconds_later=blocks(cluster)[0][1])
        failing(cluster, *names)
        assert blocks(cluster) == [("", lasts)]
    cluster.do(EndBlocks(), seconds_later=3 * 86400.0)
    failing(cluster, *"mno")
    assert blocks(cluster) == [("", 600.0)], "after a good day it begins anew"


def test_starts_of_one_job_or_over_a_long_time_do_not_block_a_node() -> None:
    cluster = two_nodes()
    cluster.do(submit(service("many", replicas=5, spread="any", labels=(("at", "n1"),))))
    cluster.plan()
    for replica in range(5):
        cluster.do(CountFailedStart(job=JobId("j-many"), replica=replica, attempt=1, reason="spawn_failed"))
    failing(cluster, "a", "b", seconds_later=200.0)
    assert blocks(cluster) == []


def test_what_could_not_be_started_on_a_node_that_is_blocked_by_itself_is_started_elsewhere() -> None:
    cluster = Cluster(admit("n1"))
    names = ("a", "b", "c", "d")
    cluster.do(*(submit(service(name)) for name in (*names, "well")))
    cluster.plan()
    cluster.do(admit("n2"))
    for name in names:
        cluster.do(CountFailedStart(job=JobId(f"j-{name}"), replica=0, attempt=1, reason="spawn_failed"))
    cluster.plan()
    assert [[copy.node for copy in cluster.job(f"j-{name}").replicas[0].instances] for name in names] == [[N1, N2]] * 4
    assert [copy.node for copy in cluster.job("j-well").replicas[0].instances] == [N1]


def test_the_last_node_is_never_blocked_by_itself_and_is_open_again_when_it_becomes_the_last() -> None:
    cluster = Cluster(admit("n1", at="n1"))
    failing(cluster, *"abcd")
    assert blocks(cluster) == []
    cluster.do(admit("n2"))
    failing(cluster, "e")
    assert blocks(cluster) == [("", 600.0)]
    assert overdue_blocks(cluster.state, cluster.state.time_utc) == []
    cluster.do(CordonNode(node=N2))
    assert overdue_blocks(cluster.state, cluster.state.time_utc) == [EndBlocks()]
    cluster.do(EndBlocks())
    assert blocks(cluster) == []


def test_who_unblocks_a_node_has_looked_at_it_and_what_failed_before_is_forgotten() -> None:
    cluster = two_nodes()
    failing(cluster, *"abc")
    cluster.do(UnblockNode(node=N1))
    failing(cluster, "d", "e")
    assert blocks(cluster) == []
    assert cluster.do(CountFailedStart(job=JobId("j-a"), replica=0, attempt=1, reason="spawn_failed")).events == ()
    assert blocks(cluster) == [], "it was counted already"
    failing(cluster, "f")
    assert blocks(cluster) == [("", 600.0)]


def test_a_batch_that_its_host_could_not_execute_counts_too() -> None:
    cluster = two_nodes()
    outcome = Outcome(result="failed", reason=Reason(code="disk_full"))
    for name in "abc":
        cluster.do(submit(batch(name, labels=(("at", "n1"),))))
        cluster.plan()
        told = ended(outcome, job=f"j-{name}")
        assert isinstance(told, ReplicaEnded)
        cluster.do(replace(told, start_failed=True))
    assert blocks(cluster) == [("", 600.0)]
    assert [event.kind for event in cluster.applied[-1].events][-1] == "node.blocked"
