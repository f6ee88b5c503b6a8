"""Arrays, retries, dependencies and gangs. test_batch_histories.py combines them at random."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.apply import Rejected
from gpulayer.core.cluster.jobs.arrays import RECORDS_KEPT
from gpulayer.core.leader.jobs.backoffs import Backoffs
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import obstacle, plan
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import encode
from tests.core.cluster.batches import Batches, gang
from tests.core.cluster.states import CANCELLED, batch, ended, failed, service, submit, succeeded

# --- arrays -----------------------------------------------------------------------------------------------------------


def test_an_array_runs_its_tasks_in_order_and_follows_a_changed_parallelism():
    cluster = Batches(4)
    cluster.start(batch("a", gpus=1, completions=6, parallelism=2))
    assert cluster.running("a") == {0: "n0", 1: "n0"}
    cluster.end("a", 1, released=False)
    assert not cluster.plan().events, "a task counts until it is released"
    cluster.end("a", 1)
    for parallelism, running in [(2, [0, 2]), (3, [0, 2, 3]), (1, [0, 2, 3])]:
        cluster.do(cmd.UpdateBatch(job="j-a", parallelism=parallelism, priority=50, preemptible=False))
        cluster.plan()
        assert list(cluster.running("a")) == running
    for index, running in [(0, [2, 3]), (2, [3]), (3, [4]), (4, [5]), (5, [])]:
        cluster.end("a", index)
        cluster.plan()
        assert list(cluster.running("a")) == running
    assert (cluster["a"].outcome.result, cluster["a"].tasks.succeeded) == ("succeeded", (0, 6))


def test_a_plan_that_was_made_before_the_parallelism_was_lowered_does_not_exceed_it():
    cluster = Batches(4)
    cluster.do(submit(batch("a", gpus=1, completions=6)))
    stale = as_command(plan(cluster.state, {}))
    cluster.do(cmd.UpdateBatch(job="j-a", parallelism=1, priority=50, preemptible=False), stale)
    assert list(cluster.running("a")) == [0]


def test_the_state_of_an_array_does_not_grow_with_its_tasks():
    cluster, sizes = Batches(1), []
    cluster.start(batch("a", gpus=1, completions=100_000))
    assert len(encode(cluster["a"])) < 1000
    for index in range(3 * RECORDS_KEPT):
        cluster.end("a", index)
        cluster.plan()
        sizes.append(len(encode(cluster["a"])))
    assert sizes[-1] < sizes[2 * RECORDS_KEPT] + 10
    assert cluster["a"].replica(0).outcome.result == "succeeded"
    assert not cluster.do(ended(failed(), job="j-a")).events, "a late report changes nothing"
    cluster.do(cmd.StopJob(job="j-a", reason=CANCELLED))
    cluster.release()
    assert (cluster["a"].outcome.result, cluster["a"].size) == ("cancelled", 100_000)


@pytest.mark.parametrize(("limit", "succeeded", "pending"), [(None, (2, 5), ()), (2, (), (3, 5))])
def test_an_array_with_failed_tasks_fails_at_its_end_or_at_max_failures(limit, succeeded, pending):
    cluster = Batches(2)
    cluster.start(batch("a", gpus=1, completions=5, max_failures=limit))
    while running := cluster.running("a"):
        cluster.end("a", min(running), failed() if min(running) < 2 else None)
        cluster.plan()
    cluster.release()
    job = cluster["a"]
    assert (job.outcome.result, job.outcome.reason.code, job.outcome.exit.code) == ("failed", "tasks_failed", 3)
    assert (job.tasks.failed, job.tasks.succeeded, job.tasks.pending) == ((0, 2), succeeded, pending)


def test_a_cancelled_task_never_runs_again_whether_it_runs_backs_off_or_is_pending():
    cluster = Batches(2)
    cluster.start(batch("a", gpus=1, completions=4, retries=1))
    cluster.end("a", 1, failed())
    cluster.do(*(cmd.StopReplica(job="j-a", replica=index) for index in (0, 1, 2)))
    cluster.end("a", 0, failed())
    cluster.plan()
    assert list(cluster.running("a")) == [3]
    cluster.end("a", 3)
    assert (cluster["a"].outcome.result, cluster["a"].tasks.cancelled) == ("cancelled", (0, 3))


def test_a_rerun_runs_only_the_given_indices():
    cluster, spec = Batches(4), batch("a", gpus=1, completions=10)
    assert isinstance(cluster.do(submit(spec, indices=(9, 11))).result, Rejected)
    cluster.do(submit(spec, indices=(2, 4, 9, 10)))
    cluster.plan()
    assert list(cluster.running("a")) == [2, 3, 9]
    for index in (2, 3, 9):
        cluster.end("a", index)
    assert (cluster["a"].outcome.result, cluster["a"].size) == ("succeeded", 3)


# --- retries ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("completions", [None, 1])
def test_retries_back_off_longer_each_time_and_prefer_another_node(completions):
    cluster, nodes = Batches(1, 1), []
    cluster.start(batch("a", gpus=1, completions=completions, retries=3))
    for delay in (1.0, 2.0, 4.0):
        nodes += cluster.running("a").values()
        cluster.end("a", 0, failed())
        backoffs = Backoffs()
        backoffs.follow(ClusterState(), cluster.state, 100.0)
        assert backoffs.deadline == 100.0 + delay
        assert not cluster.plan().events
        cluster.do(*backoffs.due(backoffs.deadline))
        cluster.plan()
    assert nodes[:2] == ["n0", "n1"]
    cluster.end("a", 0, failed())
    assert (cluster["a"].outcome.result, cluster["a"].attempts) == ("failed", 4)


@pytest.mark.parametrize("stopped_by", [None, "GPU failure", "drain"])
def test_an_attempt_uses_one_retry_however_often_its_failure_is_reported(stopped_by):
    """An attempt that was already being stopped kept that reason, so its next report counted as a new failure."""
    cluster = Batches(1)
    cluster.start(batch("a", gpus=1, retries=1, retry_max_attempts=0))
    if stopped_by == "GPU failure":
        cluster.do(cmd.DeviceFailed(job="j-a", replica=0, attempt=1, reason=Reason(code="device_lost")))
    elif stopped_by == "drain":
        cluster.do(cmd.DrainNode(node="n-n0"), cmd.StopDrained(node="n-n0"), cmd.UncordonNode(node="n-n0"))
    cluster.end("a", 0, failed(), released=False)
    cluster.end("a", 0, failed())
    cluster.end_backoff("a")
    assert cluster.running("a") == {0: "n0"}


# --- dependencies -----------------------------------------------------------------------------------------------------


def test_a_job_starts_when_all_its_dependencies_have_succeeded():
    cluster = Batches(0)
    cluster.start(batch("a"), batch("b", completions=1), service("c", after=("j-a", "j-b")))
    for name in "ab":
        assert not cluster.running("c")
        cluster.end(name)
        cluster.plan()
    cluster.start(batch("late", after=("j-a",)))
    assert cluster.running("c") == cluster.running("late") == {0: "n0"}


@pytest.mark.parametrize("command", [ended(failed(), job="j-a"), cmd.StopJob(job="j-a", reason=CANCELLED)])
def test_a_job_that_does_not_succeed_fails_every_job_that_waits_for_it_once(command):
    cluster = Batches(0, 0)
    diamond = batch("b", completions=9, after=("j-a",)), gang("c", after=("j-a",)), batch("d", after=("j-b", "j-c"))
    cluster.start(batch("a"), *diamond)
    cluster.do(command)
    cluster.release()
    assert cluster.kinds.count("job.ended") == 4
    cluster.start(batch("late", after=("j-a",)))
    for job in map(cluster.__getitem__, ("b", "c", "d", "late")):
        assert (job.outcome.result, job.outcome.reason.code, job.attempts) == ("failed", "dependency_failed", 0)
    assert "because a " in cluster["b"].outcome.reason.text


# --- gangs ------------------------------------------------------------------------------------------------------------


def test_a_gang_holds_nothing_until_all_its_replicas_fit_and_succeeds_when_all_have():
    cluster = Batches(2, 1)
    assert obstacle(cluster.state, gang(nodes=3)).code == "no_capacity"
    cluster.start(batch("other", gpus=1, node="n1"), gang())
    assert [copy.replica.job for copy in cluster.state.instances()] == ["j-other"]
    cluster.end("other")
    cluster.plan()
    assert sorted(cluster.running("g").values()) == ["n0", "n1"]
    cluster.end("g", 1)
    assert list(cluster.running("g")) == [0]
    cluster.end("g", 0)
    assert cluster["g"].outcome.result == "succeeded"


def test_no_replica_of_a_gang_is_placed_if_one_node_closed_after_the_plan_was_made():
    cluster = Batches(1, 1)
    cluster.do(submit(gang()))
    stale = as_command(plan(cluster.state, {}))
    cluster.do(cmd.CordonNode(node="n-n1"), replace(stale, together=()))
    assert not cluster.state.instances()


def test_gangs_with_the_same_master_get_different_ports():
    cluster = Batches(2, 2)
    cluster.start(gang("a", gpus=0, nodes=1), gang("b", gpus=0, nodes=1), gang("c", gpus=0, nodes=1))
    assert len({(copy.node, copy.gang.master_port) for copy in cluster.state.instances()}) == 3


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("result", ["failed", "lost"])
def test_one_failure_stops_the_gang_and_a_retry_starts_all_of_it_without_that_node(result, retries):
    cluster = Batches(1, 1, 1, 1)
    cluster.start(gang(nodes=3, retries=retries, retry_max_attempts=0))
    bad = cluster.running("g")[2]
    cluster.end("g", 0)
    cluster.end("g", 2, failed()) if result == "failed" else cluster.lose(bad)
    assert not cluster.running("g")
    if not retries:
        cluster.release()
        assert cluster["g"].outcome.result == result
        return
    cluster.end_backoff("g")
    assert not cluster.running("g"), "the old replicas must stop first"
    cluster.end("g", 1, failed())  # it lost its peer, which is no new failure
    cluster.plan()
    assert [(each.attempts, each.retries) for each in cluster["g"].replicas] == [(2, 1)] * 3
    assert set(cluster.running("g").values()) == {"n0", "n1", "n2", "n3"} - {bad}


def test_a_retried_gang_avoids_the_node_of_the_failure_with_every_rank():
    """Only the rank that failed avoided the node, so the gang returned to it with other rank numbers."""
    cluster = Batches(1, 1, 1)
    cluster.start(gang(retries=1))
    cluster.end("g", 0, failed())
    cluster.release()
    cluster.end_backoff("g")
    assert set(cluster.running("g").values()) == {"n1", "n2"}


@pytest.mark.parametrize("as_array", [False, True])
def test_small_jobs_cannot_starve_a_gang(as_array):
    """Every freed GPU has a small job waiting for it."""
    cluster = Batches(2, 2, 2)
    cluster.start(batch("first", gpus=1, completions=6))
    small = [batch("s", gpus=1, completions=99)] if as_array else [batch(f"s{n}", gpus=1) for n in range(40)]
    cluster.start(gang(gpus=2), *small)
    for _ in range(6):
        oldest = min(
            cluster.state.instances(), key=lambda copy: (cluster.job(copy.replica.job).submitted_at_index, copy.id)
        )
        cluster.do(ended(succeeded(), job=oldest.replica.job, replica=oldest.replica.index))
        cluster.plan()
        if cluster.running("g"):
            break
    assert len(cluster.running("g")) == 2
