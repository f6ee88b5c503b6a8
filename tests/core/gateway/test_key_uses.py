"""The last use of a key travels from a worker to the replicated state, in few entries."""

import pytest

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.gateway.token_counts import RETENTION_DAYS, WORKER_HOURS, last_use_of_key
from gpulayer.core.gateway.limits import Limiter
from gpulayer.core.gateway.shared_limits import SharedLimits
from gpulayer.model.access.keys import Batch, KeyRules, Limits
from tests.core.cluster.states import Cluster


def with_keys(level=6):
    keys = (cmd.CreateToken(token=f"t-{each}", role="invoke", digest=each * 64) for each in "ab")
    return Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=level), *keys)


def test_an_hour_in_a_web_app_costs_twelve_entries():
    cluster, worker, leader = with_keys(6), Limiter("w"), SharedLimits()
    first = cluster.state.index
    for now in range(3600):
        worker.key_uses.note(["t-a"], now, now)
        if report := worker.report(now):
            leader.receive(cluster.state, "n", report, now)
            command = cmd.CountTokens(batches=leader.to_commit(cluster.state))
            cluster.do(command, seconds_later=now - cluster.state.time_utc)
            for _, update in leader.updates(cluster.state, now):
                worker.update(update, now)
    assert cluster.state.index - first == 12
    assert [last_use_of_key(cluster.state, id) for id in ("t-a", "t-b")] == [3300, None]


def test_a_wrong_clock_a_late_report_and_a_revoked_key_leave_no_trace():
    cluster = with_keys()
    batches = Batch("ahead", 1, {}, {"t-a": 1e12}), Batch("late", 1, {}, {"t-a": 1.0, "t-gone": 1.0})
    cluster.do(cmd.CountTokens(batches=batches))
    assert cluster.state.token_ledger.used_at_utc == {"t-a": cluster.state.time_utc}


def test_a_key_from_before_the_upgrade_shows_the_day_of_its_last_tokens():
    cluster = with_keys(5)
    batch = Batch("w", 1, {("t-a", "", "m", "j"): (1, 1, 0, 1, 0)})
    cluster.do(cmd.CountTokens(batches=(batch,)), seconds_later=100_000)
    assert last_use_of_key(cluster.state, "t-a") == 86400


def test_a_spent_budget_is_announced_once():
    rules = KeyRules(owner="ann", limits=Limits(budget_tokens=10))
    cluster = with_keys()
    cluster.do(cmd.CreateToken(token="t-c", role="invoke", digest="c" * 64, rules=rules))
    rows = {("t-c", "ann", "m", "j"): (1, 5, 0, 0, 0)}
    counted = [cluster.do(cmd.CountTokens(batches=(Batch("w", number, rows),))) for number in (1, 2, 3)]
    assert [[event.kind for event in each.events] for each in counted] == [[], ["key.budget_spent"], []]


@pytest.mark.parametrize(("hours", "workers"), [(WORKER_HOURS, ["new", "old"]), (WORKER_HOURS + 1, ["new"])])
def test_a_worker_is_forgotten_after_a_week_of_silence(hours, workers):
    cluster = with_keys()
    cluster.do(cmd.CountTokens(batches=(Batch("old", 1, {}),)))
    cluster.do(cmd.CountTokens(batches=(Batch("new", 1, {}),)), seconds_later=hours * 3600)
    assert sorted(cluster.state.token_ledger.workers) == workers


@pytest.mark.parametrize(("level", "labels"), [(8, {}), (9, {"t-c": "laptop"})])
def test_the_label_of_a_key_stays_for_as_long_as_its_rows(level, labels):
    cluster = with_keys(level)
    cluster.do(cmd.CreateToken(token="t-c", role="invoke", digest="c" * 64, label="laptop"))
    cluster.do(cmd.CountTokens(batches=(Batch("w", 1, {("t-c", "", "m", "j"): (1, 1, 0, 1, 0)}),)))
    cluster.do(cmd.RevokeToken(token="t-c"))
    cluster.do(cmd.CountTokens(batches=()), seconds_later=3600)
    assert cluster.state.token_ledger.labels == labels
    for _ in range(2):
        cluster.do(cmd.CountTokens(batches=()), seconds_later=(RETENTION_DAYS + 2) * 86400)
    assert cluster.state.token_ledger.labels == {}
