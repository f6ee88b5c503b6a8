"""What the web UI and `gpulayer status` say while a node is dead, drained, or cut off from the network."""

import re
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from playwright.sync_api import expect

from tests.hosts.conftest import make_cluster  # noqa: F401
from tests.integration.daemon import GPULAYER, end_process, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import SERVER
from tests.ui.axe import serious_findings
from tests.ui.browser import relay
from tests.ui.steps import CHAT_ENGINE, act, follow, region


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    started = Hosts(tmp_path_factory.mktemp("outages"), 2)
    try:
        yield started.start()
    finally:
        started.end()


def problems_of(daemon):
    return [problem["text"] for problem in daemon.call("GET", "/v1/status")["problems"]]


def status_of(daemon):
    return " ".join(daemon.cli("status").stdout.split())


def service_row(page, name):
    return region(page, "Services").get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))


def test_a_drain_that_leaves_a_replica_nowhere_to_go_is_a_problem(hosts, page):
    first = hosts[1]
    first.wait_ready(first.submit(SERVER, name="pinned", node="n2"))
    with relay(first) as served:
        page.goto(served["link"])
        expect(page.get_by_text("No problems.")).to_be_visible()
        follow(page, "n2")
        act(page, "Drain", "gpulayer node drain n2 --deadline 90m", value="90")
        expect(page.get_by_text("The drain's deadline is")).to_contain_text(re.compile(r"in 1h \d+m"))
        assert serious_findings(page) == []
        follow(page, "Overview")
        expect(region(page, "Problems")).to_contain_text("pinned.0 cannot leave n2, which is draining")
        assert "is stopped at the deadline, in 1h" in status_of(first)

        first.call("POST", "/v1/nodes/n2/drain", {"deadline_seconds": 0})
        expect(region(page, "Problems")).to_contain_text("pinned has no ready replica: n2 is drained")
        assert problems_of(first) == ["pinned has no ready replica: n2 is drained, and no other node has room"]
        assert serious_findings(page) == []

        # The hint has the button, and not the command.
        expect(region(page, "Problems")).not_to_contain_text("gpulayer node uncordon")
        act(page, "Uncordon", "gpulayer node uncordon n2", within=region(page, "Problems"))
        expect(page.get_by_text("No problems.")).to_be_visible()
    first.cancel("pinned")


def test_the_replicas_that_died_with_their_daemon_are_not_ready(hosts, page, tmp_path):
    first, second = hosts.all
    options = {"node": "n2", "lost_after_seconds": 3600}
    first.wait_ready(first.submit(SERVER, name="web", **options))
    first.wait_ready(first.submit(CHAT_ENGINE, name="llm", model="org/llm", env={"NOTES": str(tmp_path)}, **options))
    wait_for(lambda: second.gateway_workers() and first.call("GET", "/v1/nodes/n2")["gateway"])
    with relay(first) as served:
        page.goto(served["link"])
        second.kill9()
        expect(region(page, "Problems")).to_contain_text("n2 is unsupervised")
        expect(service_row(page, "web")).to_contain_text("1 / 1")  # it outlives its daemon

        for worker in second.gateway_workers():
            end_process(worker)
        wait_for(lambda: not second.kill_all_on_host())
        expect(region(page, "Problems")).to_contain_text("llm, web cannot be reached there")
        expect(region(page, "Problems").get_by_role("listitem")).to_have_count(1)
        for name in ("llm", "web"):
            expect(service_row(page, name)).to_contain_text(re.compile(r"degraded.*0 / 1"))
        assert "llm, web cannot be reached there" in status_of(first)
        assert first.replica("llm")["state"] == "unready"
        follow(page, "n2")
        expect(region(page, "Replicas").locator(".badge")).to_have_text(["unready", "unready"])

        second.start()
        follow(page, "Overview")
        expect(page.get_by_text("No problems.")).to_be_visible()
        expect(service_row(page, "llm")).to_contain_text(re.compile(r"running.*1 / 1"))


@pytest.mark.full
def test_a_gateway_blames_no_firewall_for_a_replica_that_died_with_its_daemon(hosts):
    first, second = hosts.all
    job = first.submit(SERVER, name="open", node="n2", expose=True, public=True, lost_after_seconds=3600)
    first.wait_ready(job)
    url = first.call("GET", f"/v1/jobs/{job}/url")["url"]
    urlopen(url).close()
    second.kill9()
    wait_for(lambda: not second.kill_all_on_host())
    with pytest.raises(HTTPError) as raised:
        urlopen(url)
    with raised.value as refusal:
        assert b"the daemon of its node is down" in refusal.read()
    assert "firewall" not in status_of(first)
    second.start()


@pytest.mark.full
def test_a_host_loses_its_network_and_returns(make_cluster, page):  # noqa: F811
    cluster = make_cluster(3).start()
    first, second, third = cluster.nodes
    cluster.wait_for(lambda: len(first.call("GET", "/v1/cluster")["voters"]) == 3)
    # The leader stays in the majority, so that the page has it all along.
    cut_off = second if first.call("GET", "/v1/cluster")["leader"] == third.name else third
    name = cut_off.name
    cluster.serve_on(cut_off, name="web")
    training = first.batch(["sleep", "600"], name="train", node=name)
    first.wait_ready(training)
    pid = first.replica(training)["pid"]

    # The relay needs no network, because it reaches the daemon through a file.
    with relay(first, command=GPULAYER) as served:
        page.goto(served["link"])
        expect(page.get_by_text("No problems.")).to_be_visible()
        tile = region(page, "GPUs").locator(".node").filter(has=page.get_by_role("link", name=name, exact=True))

        cluster.lan.cut([cut_off.host], [each.host for each in cluster.nodes if each is not cut_off])
        # The suspicion lasts only a few seconds, which a busy machine may not draw.
        expect(tile.locator(".badge").first).to_have_text(re.compile("suspect|silent"))
        expect(region(page, "Problems")).to_contain_text(f"{name} is silent")
        expect(region(page, "Problems")).to_contain_text("web has no ready replica")
        expect(service_row(page, "web")).to_contain_text("0 / 1")
        expect(tile.locator(".badge")).to_have_text(["silent", "lost"])
        expect(region(page, "Problems")).not_to_contain_text("firewall of its host")
        assert serious_findings(page) == []

        follow(page, name)
        replicas = region(page, "Replicas").get_by_role("row")
        expect(replicas.filter(has_text="web.0").locator(".badge")).to_have_text("unready")
        expect(replicas.filter(has_text="train.0").locator(".badge")).to_have_text("last seen running")
        assert serious_findings(page) == []
        follow(page, "train.0")
        expect(page.locator("main")).to_contain_text("the replica goes on if the node returns")

        cluster.lan.heal()
        follow(page, "Overview")
        expect(page.get_by_text("No problems.")).to_be_visible()
        expect(tile.locator(".badge")).to_have_count(0)
        expect(service_row(page, "web")).to_contain_text(re.compile(r"running.*1 / 1"))
        assert first.wait_replica(training, lambda replica: replica["state"] == "ready")
        assert first.replica(training)["pid"] == pid
