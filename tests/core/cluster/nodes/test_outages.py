"""A batch outlasts an outage or a reboot of its node, and each way in which its wait ends."""

import pytest
from msgspec.structs import replace

import gpulayer as gl
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.nodes.outages import PATIENCE_SECONDS, WAIT_SECONDS, patience_seconds
from gpulayer.core.leader.jobs.backoffs import Backoffs
from gpulayer.core.views.job_status import job_view
from gpulayer.model.jobs.replicas.replica import BY_SHUTDOWN
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.quota import held_by_job
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.outages import JOB, come_back, cut_off, end_by_host, notified, running
from tests.core.cluster.states import ended, succeeded


@pytest.mark.parametrize("options", [{}, {"nodes": 1}, {"checkpoint": "ck"}, {"completions": 1}])
def test_a_batch_waits_for_its_node_and_goes_on(options):
    cluster = running(**options)
    instance = cut_off(cluster)

    job = cluster.job(JOB)
    view = job_view(job, {}, {}, node_names={}, now_utc=cluster.state.time_utc)
    assert (view.state, view.warning.code) == ("running", "node_unreachable")
    assert (held_by_job(job), job.queueing.waiting_replicas(), job.queueing.unplaced) == (0, [], 0)
    assert "job.unreachable" in notified(cluster, "all")

    come_back(cluster, instance, (instance.id,))
    assert cluster.job(JOB).replicas[0].assignment == instance
    cluster.do(ended(succeeded(), job=JOB))
    assert cluster.job(JOB).outcome.result == "succeeded"


def test_a_waiting_task_frees_its_turn_in_the_array():
    cluster = running(completions=3, parallelism=1)
    cut_off(cluster)
    assert cluster.job(JOB).queueing.waiting_replicas() == [1]


@pytest.mark.parametrize("options", [{"retries": 1}, {"retry_max_attempts": 1}])
def test_a_batch_that_may_run_again_is_replaced(options):
    cluster = running(**options)
    cut_off(cluster)

    job = cluster.job(JOB)
    assert (job.stopping, job.replicas[0].outage) == (None, None)
    assert [(each.replica, each.attempt) for each in job.interruptions] == [(0, 1)]
    assert notified(cluster, "chosen") == ["job.interrupted"]


@pytest.mark.parametrize(
    "options",
    [
        {"level": 3},
        {"nodes": 2, "replicas": 2},
        {"timeout_seconds": 100},
        {"lost_after_seconds": 5},
        {"lost_after_silent_seconds": 5},
        {"stop_after_seconds": 5},
    ],
)
def test_any_other_batch_is_lost_without_a_wait(options):
    cluster = running(**options)
    cut_off(cluster)
    assert cluster.job(JOB).stopping.result == "lost"


@pytest.mark.parametrize(
    ("options", "seconds"), [({}, WAIT_SECONDS), ({"checkpoint": "ck"}, WAIT_SECONDS), ({"timeout_seconds": 990}, 1000)]
)
def test_the_wait_ends_after_a_day_or_at_the_timeout(options, seconds):
    cluster, backoffs = running(**options), Backoffs()
    if "checkpoint" in options:
        cluster.do(cmd.ReplicaPrepared(job=JOB, replica=0, attempt=1))
    cut_off(cluster)
    backoffs.follow(ClusterState(), cluster.state, PATIENCE_SECONDS)

    assert not backoffs.due(seconds - 1)
    cluster.do(*backoffs.due(seconds))
    assert cluster.job(JOB).outcome.result == "lost"


def test_a_cancellation_ends_the_wait_for_good():
    cluster = running()
    instance = cut_off(cluster)
    cluster.do(cmd.StopJob(job=JOB, reason=Reason(code="cancelled")))
    come_back(cluster, instance, (instance.id,))
    assert (cluster.job(JOB).outcome.result, cluster.state.instances()) == ("cancelled", [])


def test_removing_the_node_ends_the_wait():
    cluster = running()
    cluster.do(cmd.RemoveNode(node=cut_off(cluster).node))
    assert "was removed" in cluster.job(JOB).outcome.reason.text


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, 300),
        ({"timeout_seconds": 50.0}, 300),
        ({"lost_after_seconds": 60}, 60),
        ({"lost_after_seconds": 7200}, 7200),
        ({"lost_after_silent_seconds": 7200.0}, 7200),
        ({"lost_after_seconds": 7200.0, "lost_after_silent_seconds": 1.0}, 0),
    ],
)
def test_a_chosen_time_replaces_the_default(options, seconds):
    job = running(gl.batch(["true"], **options).spec).job(JOB)
    assert patience_seconds(job, job.replicas[0], job.replicas[0].assignment) == seconds


@pytest.mark.parametrize(
    ("options", "how", "attempts"),
    [
        ({}, BY_SHUTDOWN, 1),
        ({"checkpoint": "ck", "level": 3}, BY_SHUTDOWN, 1),
        ({"retry_max_attempts": 1}, "interrupted", 2),
        ({"checkpoint": "ck"}, "interrupted", 4),
        ({"checkpoint": "ck"}, BY_SHUTDOWN, 7),
        ({"preemptible": True}, BY_SHUTDOWN, 7),
    ],
)
def test_only_a_batch_that_may_run_again_outlasts_reboots(options, how, attempts):
    cluster = running(**options)
    for _ in range(6):
        if cluster.job(JOB).is_live:
            end_by_host(cluster, how)
            cluster.plan()
    assert cluster.job(JOB).attempts == attempts


def test_a_checkpoint_resumes_after_a_host_was_off_for_hours():
    cluster = running(checkpoint="ck")
    come_back(cluster, cut_off(cluster))
    end_by_host(cluster, "interrupted")
    assert cluster.job(JOB).queueing.waiting_replicas() == [0]


def test_an_attempt_that_only_syncs_gives_up_its_gpus_and_is_charged_for_them():
    cluster = running()
    cluster.do(cmd.ReplicaReleased(job=JOB, replica=0, attempt=1, is_syncing=True), seconds_later=3600)
    assert (held_by_job(cluster.job(JOB)), cluster.job(JOB).outcome) == (0, None)
    assert cluster.state.past_use[""].units > 0


@pytest.mark.parametrize("level", [3, 4])
def test_the_use_of_all_tasks_is_added_up_from_level_4(level):
    cluster = running(level=level, completions=2)
    for index, percent in enumerate((20, 80)):
        use = ResourceUse(gpu_samples=1, gpu_percent_sum=percent, gpu_memory_peak_mib=percent)
        cluster.do(replace(ended(succeeded(), job=JOB, replica=index), use=use))
    use = cluster.job(JOB).use
    assert (use and (use.gpu_percent, use.gpu_memory_peak_mib)) == {3: None, 4: (50, 80)}[level]
