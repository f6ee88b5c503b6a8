"""A real Prometheus discovers and scrapes a real cluster with the shipped configuration, and serves the dashboard."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.fakes.nvml import FakeNvml
from tests.gateway.harness import request
from tests.integration.daemon import end_process, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import gateway_port
from tests.monitoring.prometheus import ROOT, Prometheus, program, promtool
from tests.monitoring.scrape import Scrape

pytestmark = pytest.mark.full

DASHBOARD = json.loads((ROOT / "deploy" / "grafana" / "gpulayer.json").read_text())
SERVER = [sys.executable, "-S", str(Path(__file__).with_name("metrics_server.py"))]
DECLARED = {"ports": 2, "env": {"PROMETHEUS_PATH": "/own/metrics", "PROMETHEUS_PORT_OFFSET": "1"}}


@pytest.fixture
def hosts(tmp_path):
    """Provide three nodes on loopback. Each has a GPU that is 80 % busy."""
    program("prometheus")
    hosts = Hosts(tmp_path, 3)
    for daemon in hosts.all:
        nvml = FakeNvml(daemon.home, gpus=1)
        nvml.use(0, 80, used_mib=100)
        daemon.env |= nvml.env()
    try:
        yield hosts.start()
    finally:
        hosts.end()


def assert_all_are_scraped_and_no_replica_gets_the_token(prometheus):
    prometheus.wait_for('sum(up{job="gpulayer"}) == 3 and sum(up{job="gpulayer-replicas"}) == 3')
    own = prometheus.query('scrapes_with_credentials_total{job_name="llm"}')
    assert sorted((labels["node"], value) for labels, value in own) == [("n1", 0), ("n2", 0), ("n3", 0)]


def expanded(query, values):
    return re.sub(r"\$(\w+)", lambda found: values[found[1]], query)


def variables_of(prometheus):
    """Run the variables' queries as Grafana does, and return each one's options."""
    options = {"__rate_interval": ["1m"]}
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            query = expanded(variable["query"], {name: values[0] for name, values in options.items()})
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", query).groups()
            options[variable["name"]] = prometheus.api(f"label/{label}/values", **{"match[]": selector})
    return options


def test_every_dashboard_query_returns_data_and_facts_count_once(hosts, tmp_path):
    first = hosts[1]
    url = "http://" + hosts[2].client().prometheus_targets()[1]["targets"][0]
    with Prometheus(tmp_path / "prometheus", first, url) as prometheus:
        check = {"path": "/", "interval_seconds": 0.5}
        job = first.submit(SERVER, name="llm", gpus=1, replicas=3, model="m", public=True, check=check, **DECLARED)
        first.wait_ready(job)
        assert_all_are_scraped_and_no_replica_gets_the_token(prometheus)
        first.wait_ended(first.batch(["true"]))
        first.batch(["true"], gpus=1)
        end_process(first.replica(job)["pid"])
        first.wait_replica(job, lambda replica: replica["restarts"] == 1 and replica["state"] == "ready")
        ports, sent = [gateway_port(each) for each in hosts.all], []

        def has_data(query):
            for port in ports:
                sent.extend(request(port, "GET", path, None, {}).status for path in ("/s/llm/fail", "/s/llm/", "/s/x/"))
                sent.append(request(port, "POST", "/v1/completions", {"model": "m"}, {}).status)
            return prometheus.query(query)

        options = variables_of(prometheus)
        assert options["cluster"] == [hosts.status()["cluster_id"]]
        assert (options["node"], options["job_name"]) == (["n1", "n2", "n3"], ["llm"])
        one = {name: values[0] for name, values in options.items()} | {"node": first.replica(job)["node"]}
        everything = one | {each["name"]: each["allValue"] for each in DASHBOARD["templating"]["list"][2:]}
        panels = {panel["title"]: panel["targets"] for panel in DASHBOARD["panels"] if panel["type"] != "row"}
        for values in (everything, one):
            for query in (expanded(target["expr"], values) for targets in panels.values() for target in targets):
                wait_for(lambda query=query: has_data(query), what=query)

        for title, wanted in {
            "Leaders": 1,
            "Nodes up": 3,
            "GPUs by state": 3,
            "Queued jobs": 1,
            "Live jobs": 2,
        }.items():
            prometheus.wait_for(f"sum({expanded(panels[title][0]['expr'], everything)}) == {wanted}")
        for name, wanted in {
            "gateway_requests_total": len(sent) - sent.count(404),
            "gateway_errors_total": sent.count(500),
            "gateway_rejected_total": sent.count(404),
            'restarts_total{cause="signal"}': 1,
            "jobs_ended_total": 1,
            "queue_wait_seconds_count": 2,
            "service_replicas_ready": 3,
            "replica_gpu_memory_used_bytes": 300 * 2**20,
            "replica_gpu_utilization_ratio == bool 0.8": 3,
        }.items():
            prometheus.wait_for(f"sum(gpulayer_{name}) == {wanted}")
        rules = [rule for group in prometheus.api("rules")["groups"] for rule in group["rules"]]
        assert {(rule["health"], rule["state"] == "firing") for rule in rules} == {("ok", False)}
    for daemon in hosts.all:
        scrape = Scrape(daemon)
        scrape.assert_well_formed()
        promtool("check", "metrics", stdin=scrape.body)


@pytest.mark.production_timing
def test_prometheus_verifies_each_nodes_certificate_and_keeps_scraping_without_a_quorum(make_cluster, tmp_path):
    program("prometheus")
    cluster = make_cluster(4).start(3)
    first, outside = cluster[1], cluster[4].host
    first.wait_ready(first.submit(SERVER, name="llm", replicas=3, **DECLARED))
    wait_for(lambda: len(first.by_leader()["voters"]) == 3)
    with Prometheus(tmp_path / "prometheus", first, cluster[3].url, outside.inside) as prometheus:
        assert_all_are_scraped_and_no_replica_gets_the_token(prometheus)
        urls = {each["scrapeUrl"] for each in prometheus.api("targets")["activeTargets"]}
        assert urls > {f"{node.url}/metrics" for node in cluster.nodes[:3]}

        for node in cluster.nodes[:2]:
            node.kill9()
        prometheus.wait_for('ALERTS{alertname="GpulayerNoLeader"}')
        # This needs new discovery results, and scrapes after the node's record of the token has expired.
        prometheus.wait_for('count(up{job="gpulayer-replicas"}) == 1')
        prometheus.wait_for('count_over_time(ALERTS{alertname="GpulayerNoLeader"}[1m]) > 15')
        assert prometheus.query('up{job="gpulayer"} == 1')[0][0]["node"] == "n3"
