"""Budgets of GPU-hours, agents' tokens and reported results, in the replicated state."""

import json
import random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.scheduling.gpu_budgets import used_hours
from gpulayer.core.leader.scheduling import budget_ends
from gpulayer.core.usage.meter import Meter, hold_changes
from gpulayer.core.views.reported_results import shown_result
from gpulayer.model.access.agents import PER_OWNER_MAX, Agent
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.jobs.replicas.reported import STORED_BYTES_MAX, ResultFile, parse_result
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import Cluster, admit, batch, ended, failed, gpu, service, submit, succeeded

HOUR = 3600.0
DAY = 24 * HOUR
CANCELLED = Outcome(result="cancelled", reason=Reason(code="cancelled"))


def cluster_of(gpus, level=SUPPORTED_LEVEL):
    cluster = Cluster(admit("a", *(gpu(f"g{number}") for number in range(gpus))))
    cluster.state = replace(cluster.state, feature_level=level)
    return cluster


def budget(hours):
    return cmd.SetOwnerLimits(owner="alice", changes={"gpu_hours_per_month": hours})


def hers(spec, **more):
    return submit(spec, owner="alice", **more)


def agent(token="t-1", ends=DAY, **bounds):
    made = Agent(role="submit", **bounds)
    return cmd.CreateAgent(token=token, digest=token, owner="alice", expires_at_utc=ends, agent=made)


def wait(cluster, seconds):
    """Let time pass, and commit what the leader then proposes."""
    cluster.state = replace(cluster.state, time_utc=cluster.state.time_utc + seconds)
    cluster.do(*budget_ends.due(cluster.state, cluster.state.time_utc), seconds_later=0)


def test_a_spent_budget_holds_back_only_what_has_never_started_until_the_month_ends():
    cluster = cluster_of(4)
    cluster.do(budget(10), hers(batch("sweep", gpus=1, completions=9, parallelism=1, retries=1)))
    cluster.do(hers(service("web", gpus=1)), hers(service("team", gpus=1, models=("m",), shared=True)))
    cluster.plan()
    wait(cluster, 4.1 * HOUR)
    assert cluster.kinds == ["gpu_hours.low"]
    wait(cluster, HOUR)
    assert cluster.kinds == ["gpu_hours.spent"]

    new = (
        batch("train", gpus=1),
        service("new", gpus=1),
        batch("cpu"),
        service("m2", gpus=1, models=("n",), public=True),
    )
    cluster.do(*map(hers, new), cmd.ParkJob(job="j-web"), ended(CANCELLED), cmd.ScaleJob(job="j-web", replicas=1))
    assert {job.name for job in cluster.state.live_jobs() if job.queueing.waiting_replicas()} == {"cpu", "m2", "web"}
    cluster.do(ended(failed(), job="j-sweep"))
    cluster.do(cmd.EndBackoff(job="j-sweep", until_utc=DAY), seconds_later=600)
    cluster.plan()
    assert cluster.job("j-sweep").replica(0).attempts == 2
    cluster.do(ended(succeeded(), job="j-sweep", attempt=2))
    assert not cluster.job("j-sweep").queueing.waiting_replicas()

    wait(cluster, 31 * DAY + HOUR - cluster.state.time_utc)
    assert {job.name for job in cluster.state.live_jobs() if job.queueing.waiting_replicas()} == {
        "sweep",
        "train",
        "new",
    }
    assert used_hours(cluster.state, "alice", cluster.state.time_utc) == pytest.approx(1)


def test_a_job_that_waits_for_the_budget_gives_up_its_reservation():
    cluster = cluster_of(2)
    cluster.do(submit(batch("other", gpus=1), owner="bob"))
    cluster.plan()
    cluster.do(hers(batch("big", gpus=2)))
    wait(cluster, DAY)
    cluster.plan()
    assert cluster.job("j-big").reservation is not None
    cluster.do(budget(0), submit(batch("small", gpus=1), owner="bob"))
    cluster.plan()
    assert (cluster.job("j-big").reservation, cluster.job("j-small").attempts) == (None, 1)


def test_a_jump_of_the_clock_costs_nothing():
    cluster = cluster_of(1)
    cluster.do(agent(ends=7 * DAY, gpu_hours_max=1.0), hers(batch(gpus=1), agent="t-1"))
    cluster.plan()
    cluster.do(cmd.SkipTime(since_utc=cluster.state.time_utc + 36), seconds_later=2 * DAY)
    totals = cluster.state.gpu_time["alice"], cluster.state.agents["t-1"].gpu_time, cluster.job("j-train").gpu_time
    assert [each.hours_at(cluster.state.time_utc) for each in totals] == [pytest.approx(0.01)] * 3


def test_at_its_end_an_agents_long_queue_is_cancelled_and_a_day_later_it_is_forgotten():
    cluster = cluster_of(0)
    cluster.do(agent(), hers(batch("hers")), *(hers(batch(f"t{number}"), agent="t-1") for number in range(260)))
    wait(cluster, DAY)
    assert [job.name for job in cluster.state.live_jobs()] == ["hers"]
    assert "has expired" in cluster.do(hers(batch("late"), agent="t-1")).result.message
    wait(cluster, DAY)
    assert (cluster.state.tokens, cluster.state.agents, cluster.job("j-t0").agent) == ({}, {}, "t-1")


def test_only_the_tokens_that_work_count_towards_the_limit():
    cluster = cluster_of(0)
    cluster.do(agent("t-brief", ends=100.0), *(agent(f"t-{number}") for number in range(PER_OWNER_MAX - 1)))
    assert isinstance(cluster.do(agent("t-new")).result, Rejected)
    wait(cluster, 100)
    cluster.do(agent("t-new"))
    assert ("t-new" in cluster.state.tokens, len(cluster.state.agents)) == (True, PER_OWNER_MAX)


@pytest.mark.parametrize("seed", range(10))
def test_in_a_random_month_the_totals_equal_the_usage_and_nothing_starts_beyond_a_budget(seed):
    rng = random.Random(seed)
    cluster = cluster_of(4)
    cluster.do(budget(30), agent(ends=7 * DAY, gpu_hours_max=8.0))
    meter = Meter(cluster.state)
    for step in range(150):
        wait(cluster, rng.uniform(0, 1200))
        before = cluster.state
        running = before.instances()
        if running and rng.random() < 0.4:
            id = rng.choice(running).id
            cluster.do(ended(succeeded(), job=id.replica.job, replica=id.replica.index, attempt=id.attempt))
        elif rng.random() < 0.4:
            spec = batch(f"t{step}", gpus=rng.choice([0.5, 1, 2]), completions=rng.choice([None, 3]))
            cluster.do(hers(spec, agent=rng.choice([None, "t-1"])))
        else:
            cluster.plan()
        changes = hold_changes(before, cluster.state)
        meter.advance(changes, cluster.state.time_utc)
        for job in (cluster.job(each.attempt.replica.job) for each in changes if each.held):
            assert used_hours(before, "alice", before.time_utc) < 30
            assert job.agent is None or before.agents["t-1"].gpu_time.hours_at(before.time_utc) < 8
    usage = sum(span.milli_ms for span in meter.cut().spans) / (1000 * 1000 * HOUR)
    assert usage > 30
    assert used_hours(cluster.state, "alice", cluster.state.time_utc) == pytest.approx(usage, abs=1e-4)


def reporting(outcome, text, **which):
    return replace(ended(outcome, job="j-train", **which), reported=text and ResultFile(text=text))


@pytest.mark.parametrize(("second", "shown", "is_final"), [('{"n":2}', '{"n":2}', True), (None, '{"n":1}', False)])
def test_the_result_of_a_failed_attempt_never_passes_for_that_of_its_retry(second, shown, is_final):
    cluster = cluster_of(1)
    cluster.do(hers(batch(gpus=1, retries=1)))
    cluster.plan()
    cluster.do(reporting(failed(), '{"n":1}'))
    cluster.do(cmd.EndBackoff(job="j-train", until_utc=DAY), seconds_later=600)
    cluster.plan()
    cluster.do(reporting(succeeded(), second, attempt=2), reporting(failed(), '{"n":1}'))
    job = cluster.job("j-train")
    result = shown_result(job, job.replica(0), (), 0)
    assert (result.text, result.is_final, "did not finish" in result.note) == (shown, is_final, not is_final)


@pytest.mark.parametrize("level", [5, SUPPORTED_LEVEL])
def test_the_state_keeps_a_bounded_part_of_a_sweeps_results_and_none_beside_older_nodes(level):
    cluster = cluster_of(0, level)
    cluster.do(hers(batch(completions=100_000, parallelism=100)))
    cluster.plan()
    cluster.do(*(reporting(succeeded(), json.dumps({"x": "x" * 4000}), replica=index) for index in range(100)))
    stored = cluster.job("j-train").reported
    if level == 5:
        assert stored is None
    else:
        assert stored.is_incomplete
        assert STORED_BYTES_MAX - 4200 < sum(each.size for each in stored.records) == stored.size <= STORED_BYTES_MAX


@pytest.mark.parametrize(
    ("content", "text", "problem"),
    [
        (b'\xef\xbb\xbf{"a": 1}\r\n', '{"a":1}', ""),
        ('{"é": true}'.encode("utf-16"), '{"é":true}', ""),
        (b'{"a": "\\ud800"}', '{"a":"?"}', ""),
        (b'{"a": [-Infinity, 1e999, 1' + b"0" * 400 + b"]}", '{"a":[null,null,null]}', "NaN"),
        (b'{"a": 1}\n{"a": 2}\n', "", "instead of appending"),
        (b'{"a": "\xff"}', "", "not valid JSON"),
        (b"0.3", "", "not a JSON object"),
        (b"\n", "", "empty"),
        (b"[" * 2000 + b"]" * 2000, "", "nested"),
    ],
    ids=range(9),
)
def test_any_file_becomes_valid_json_or_a_problem(content, text, problem):
    found = parse_result(content)
    assert (found.text, problem in found.problem, bool(found.problem)) == (text, True, bool(problem))


@pytest.mark.parametrize(("level", "seconds"), [(7, 900), (6, None)])
def test_an_agents_jobs_are_gone_15_minutes_after_its_end_also_if_they_were_stopping(level, seconds):
    cluster = cluster_of(3, level)
    slow = {"gpus": 1, "stop_grace_seconds": 900, "pre_stop": "true", "pre_stop_timeout_seconds": 900}
    cluster.do(agent(), hers(batch("hers", **slow)), *(hers(batch(name, **slow), agent="t-1") for name in "ab"))
    cluster.plan()
    cluster.do(*(cmd.StopJob(job=id, reason=CANCELLED.reason) for id in ("j-b", "j-hers")))
    wait(cluster, DAY)
    jobs = cluster.state.jobs.values()
    limits = {job.name: each.grace_seconds_max for job in jobs for each in job.replicas[0].instances}
    assert limits == {"a": seconds, "b": seconds, "hers": None}


@pytest.mark.parametrize(("level", "stored"), [(7, [5, 1, 5]), (6, [5, 5, 5])])
def test_beyond_the_clusters_bound_a_job_stores_only_its_first_results(monkeypatch, level, stored):
    monkeypatch.setattr("gpulayer.core.cluster.jobs.reported_results.CLUSTER_BYTES_MAX", 22_000)
    cluster = cluster_of(0, level)

    def sweep(id):
        cluster.do(submit(batch(completions=5, parallelism=5), id))
        cluster.plan()
        score = ResultFile(text=json.dumps({"x": "x" * 4000}))
        cluster.do(*(replace(ended(succeeded(), job=id, replica=index), reported=score) for index in range(5)))
        results = cluster.job(id).reported
        assert results.is_incomplete == (len(results.records) < 5)
        return len(results.records)

    counts = [sweep("j-old"), sweep("j-new")]
    cluster.do(cmd.ForgetJobs(jobs=("j-old", "j-new")))
    assert [*counts, sweep("j-last")] == stored
