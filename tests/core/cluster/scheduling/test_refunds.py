"""A host that was off gets its GPU time back, once, and only as much as was charged."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.scheduling.gpu_budgets import used_hours
from gpulayer.core.usage.meter import refunds_of
from gpulayer.model.access.agents import Agent
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.scheduling.idle_holds import is_refund_due
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.outages import JOB, come_back, cut_off, running
from tests.core.cluster.states import Cluster, admit, batch, gpu, submit

HOUR = 3600.0
DAY = 24 * HOUR


def training(start_utc=0):
    """Return a cluster in which alice's agent has just started a job with 2 GPUs on the node a."""
    cluster = Cluster(admit("a", gpu("a0"), gpu("a1")))
    cluster.state = replace(cluster.state, feature_level=SUPPORTED_LEVEL, time_utc=start_utc)
    agent = Agent(role="submit")
    cluster.do(
        cmd.SetOwnerLimits(owner="alice", changes={"gpu_hours_per_month": 100}),
        cmd.CreateAgent(token="t-1", digest="t-1", owner="alice", expires_at_utc=start_utc + 7 * DAY, agent=agent),
        submit(batch(gpus=2), owner="alice", agent="t-1"),
    )
    cluster.plan()
    return cluster


def refund(since_utc, until_utc, node="n-a", boot="second"):
    downtime = Downtime(since_utc=since_utc, until_utc=until_utc, next_boot=boot)
    return cmd.RefundDowntime(node=node, downtime=downtime)


def hours(cluster):
    """Return the totals of the job, of its agent and of its owner's month."""
    state, now = cluster.state, cluster.state.time_utc
    totals = cluster.job(JOB).gpu_time.hours_at(now), state.agents["t-1"].gpu_time.hours_at(now)
    return pytest.approx([*totals, used_hours(state, "alice", now)], abs=0.01)


def test_a_weekend_without_power_spends_no_budget():
    cluster = training()
    cluster.do(submit(batch("next", gpus=1), owner="alice"), seconds_later=61 * HOUR)
    assert cluster.job("j-next").spent_budget is not None

    before = cluster.state
    cluster.do(refund(HOUR, 61 * HOUR))
    assert hours(cluster) == [2, 2, 2]
    assert (cluster.job("j-next").spent_budget, cluster.state.low_budgets) == (None, {})
    assert [(each.job_id, each.node) for each in refunds_of(before, cluster.state)] == [(JOB, "a")]


def test_a_downtime_is_refunded_once_although_the_nodes_clock_is_ahead():
    cluster = training()
    cluster.do(refund(HOUR, 1000 * DAY), seconds_later=10 * HOUR)
    before = cluster.state
    cluster.do(refund(HOUR, 1000 * DAY), seconds_later=HOUR)
    assert hours(cluster) == [4, 4, 4]
    assert refunds_of(before, cluster.state) == []
    cluster.do(refund(10 * HOUR, 11 * HOUR, boot="third"))
    assert hours(cluster) == [2, 2, 2]


def test_only_this_months_part_is_taken_from_the_owners_total():
    cluster = training(start_utc=30 * DAY)
    cluster.do(refund(30 * DAY + HOUR, 32 * DAY), seconds_later=2 * DAY + 3 * HOUR)
    assert hours(cluster) == [8, 8, 6]


@pytest.mark.parametrize(("since_utc", "until_utc"), [(0, DAY), (DAY + 2 * HOUR, DAY + HOUR)])
def test_nothing_is_refunded_before_the_placement_or_by_a_clock_that_is_behind(since_utc, until_utc):
    cluster = training(start_utc=DAY)
    cluster.do(refund(since_utc, until_utc), seconds_later=3 * HOUR)
    assert (hours(cluster), cluster.kinds) == ([6, 6, 6], [])


def test_the_time_for_which_a_job_was_not_charged_is_not_refunded():
    cluster = running(level=SUPPORTED_LEVEL)
    cluster.do(cmd.CheckBudgets(), seconds_later=10 * HOUR)
    instance = cut_off(cluster)
    command = refund(10 * HOUR, 2 * DAY, node=instance.node)
    cluster.do(command, seconds_later=2 * DAY)
    come_back(cluster, instance)
    assert not is_refund_due(cluster.state, instance.node, command.downtime)
    assert cluster.job(JOB).gpu_time.hours_at(cluster.state.time_utc) == pytest.approx(10, abs=0.1)
