"""Each shipped alert fires and stays silent when it should, according to `promtool test rules`.

A case has one sample a minute. Series are written in promtool's notation: `1x9` is ten ones, `0+5x9` counts in fives.
"""

import json
import re

import pytest

from tests.monitoring.prometheus import SHIPPED, promtool

RULES = SHIPPED / "alerts.yml"


def on(node, name, **labels):
    """Return a series as Prometheus stores it after scraping `node`."""
    labels = {"job": "gpulayer", "cluster": "c", "node": node, "instance": f"{node}:7450"} | labels
    pairs = ",".join(f'{key}="{value}"' for key, value in labels.items())
    return f"{name if name == 'up' else f'gpulayer_{name}'}{{{pairs}}}"


def service(ready, wanted, node="n1"):
    return {
        on(node, "service_replicas_ready", job_name="llm"): ready,
        on(node, "service_replicas_wanted", job_name="llm"): wanted,
    }


def voters(responding, of):
    return {on("n1", "voters_responding"): f"{responding}x60", on("n1", "voters"): f"{of}x60"}


def member(up, cordoned="0x60"):
    return {on("n1", "member_up", member="n2"): up, on("n1", "member_cordoned", member="n2"): cordoned}


def commits(fast, slow):
    counts = {"0.5": fast, "1.0": fast + slow, "+Inf": fast + slow}
    return {on("n1", "commit_duration_seconds_bucket", le=le): f"0+{count}x60" for le, count in counts.items()}


def idle_gpu(seconds, queued):
    return {
        on("n2", "replica_gpu_utilization_ratio", gpu="g", job_name="llm", replica="0"): "0x60",
        on("n2", "gpu_idle_seconds", gpu="g", model="H100"): seconds,
        on("n1", "queue_jobs"): f"{queued}x60",
    }


def requests(errors, total, node="n1"):
    return {
        on(node, "gateway_errors_total", job_name="llm", cause="gateway"): f"0+{errors}x60",
        on(node, "gateway_requests_total", job_name="llm", code="5xx"): f"0+{errors}x60",
        on(node, "gateway_requests_total", job_name="llm", code="2xx"): f"0+{total - errors}x60",
    }


def restarts(values, cause="signal", node="n1"):
    return {on(node, "restarts_total", job_name="llm", cause=cause): values}


UP = {on("n1", "up"): "1x60", on("n2", "up"): "1x60"}
N2, LLM = {"cluster": "c", "node": "n2"}, {"cluster": "c", "job_name": "llm"}
OTHER_LEADER = {on("n9", "leader", cluster="other"): "1x60"}
# Alert -> (its labels, the cases in which it fires at minute 60, those in which it has never fired by then).
CASES = {
    "NoLeader": (
        {"cluster": "c"},
        [UP | {on("n1", "leader"): "1x55 0x4"} | OTHER_LEADER, {on("n1", "up"): "0x60"}],
        [UP | {on("n1", "leader"): "1x29 0x30", on("n2", "leader"): "0x30 1x29"}],
    ),
    "NoTargets": ({"job": "gpulayer"}, [{on("n1", "up", job="other"): "1x60"}], [UP]),
    "QuorumAtRisk": ({"cluster": "c"}, [voters(2, 3), voters(3, 5)], [voters(1, 1), voters(3, 3), voters(4, 5)]),
    "StorageFailed": (N2, [{on("n2", "storage_failed"): "0x59 1"}], [{on("n2", "storage_failed"): "0x60"}]),
    "SlowCommits": ({"cluster": "c"}, [commits(5, 5)], [commits(99, 1), commits(0, 0)]),
    "NodeDown": (
        {"cluster": "c", "member": "n2"},
        [member("1x50 0x9")],
        [member("1x20 0x3 1x35"), member("0x60", cordoned="1x60")],
    ),
    "NodeFlapping": (
        {"cluster": "c", "member": "n2"},
        [member("1x60") | {on("n1", "member_flapping", member="n2"): "0x58 1x1"}],
        [
            member("1x60") | {on("n1", "member_flapping", member="n2"): "0x60"},
            member("1x60", cordoned="1x60") | {on("n1", "member_flapping", member="n2"): "1x60"},
        ],
    ),
    "ScrapeFailing": (
        N2,
        [member("1x60") | {on("n2", "up"): "0x60"}],
        [member("1x60") | UP, member("0x60") | {on("n2", "up"): "0x60"}],
    ),
    "DiskLow": (N2, [{on("n2", "disk_low"): "1x60"}], [{on("n2", "disk_low"): "1x2 0x57"}]),
    "GpuUnhealthy": (
        N2 | {"gpu": "g"},
        [{on("n2", "gpu_healthy", gpu="g"): "1x50 0x9"}],
        [{on("n2", "gpu_healthy", gpu="g"): "0x2 1x57"}],
    ),
    "GpuHeldButIdle": (N2 | LLM, [idle_gpu("3000+60x60", 1)], [idle_gpu("3000+60x60", 0), idle_gpu("0+59x60", 1)]),
    "ServiceDown": (
        LLM,
        # In the second case, the leader changes five minutes before the end.
        [service("0x60", "2x60"), service("2x47 0x6 stale", "2x54 stale") | service("_x56 0x4", "_x56 2x4", "n2")],
        [service("0x60", "0x60"), service("0x8 1x51", "1x60"), service("1x60", "2x60")],
    ),
    "ServiceLost": (LLM, [{on("n1", "service_lost", job_name="llm"): "_x59 1x1"}], [service("0x60", "0x60")]),
    "ServiceDegraded": (
        LLM,
        [service("1x60", "2x60")],
        [service("2x60", "2x60"), service("0x60", "2x60"), service("1x20 2x39", "2x60")],
    ),
    "ServiceRestarting": (
        LLM,
        [restarts("0x50 3x9") | restarts("0x50 3x9", "unhealthy", "n2")],
        [restarts("0x50 2x9"), restarts("0+1x60", "requested"), restarts("100x30 0x29")],
    ),
    "QueueStuck": (
        {"cluster": "c"},
        [{on("n1", "queue_oldest_wait_seconds"): "20000+60x60"}],
        [{on("n1", "queue_oldest_wait_seconds"): "0+60x60"}],
    ),
    "RequestsFailing": (
        LLM,
        [requests(10, 100), requests(2, 2)],
        [requests(4, 100), requests(0.5, 1), requests(0, 0), requests(10, 10) | requests(0, 1000, "n2")],
    ),
    "GatewayProblem": (
        N2,
        [
            {on("n2", "gateway_problems"): "1x60"},
            {on("n2", "gateway_rejected_total", reason="too_many_connections"): "0+9x60"},
        ],
        [{on("n2", "gateway_problems"): "0x60", on("n2", "gateway_rejected_total", reason="not_found"): "0+9x60"}],
    ),
}


def test_every_alert_has_cases():
    alerts = re.findall(r"- alert: Gpulayer(\w+)", RULES.read_text())
    assert alerts == list(CASES)


@pytest.mark.full
@pytest.mark.parametrize("alert", CASES)
def test_an_alert_fires_only_when_it_should(alert, tmp_path):
    labels, firing, silent = CASES[alert]
    fired = f'ALERTS{{alertname="Gpulayer{alert}", alertstate="firing"}}'

    def case(series, expression, samples):
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [{"expr": expression, "eval_time": "60m", "exp_samples": samples}],
        }

    expected = {"labels": "{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "}", "value": 1}
    tests = [case(series, f"sum without (alertname, alertstate, severity) ({fired})", [expected]) for series in firing]
    tests += [case(series, f"count_over_time({fired}[2h])", []) for series in silent]
    path = tmp_path / "test.yml"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    promtool("test", "rules", path)
