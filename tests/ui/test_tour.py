"""Use every view and action in Chromium, on three real nodes, with markup in every string that a user can supply."""

import json
import re
import shlex
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.fakes.hub import FakeHub, chat_model
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve, sh
from tests.ui.browser import relay
from tests.ui.steps import MARKUP, act, assert_shows_markup_as_text, follow, region

WEIGHTS_CARD = "Weights and programs on the nodes"
CONFIG = f"""
[labels]
note = {json.dumps(MARKUP)}

[[accelerators]]
kind = "cuda"
model = {json.dumps("A100 " + MARKUP)}
memory = "40GiB"
count = 2
"""


@pytest.fixture
def hub():
    with closing(FakeHub()) as hub:
        yield hub


@pytest.fixture
def hosts(tmp_path, hub):
    # The label keeps the nodes from installing the engine.
    cluster = Hosts(tmp_path, 3, config=CONFIG.replace("[labels]", '[labels]\nvllm = "installed"'))
    for each in cluster.all:
        each.env |= hub.env(each.home / "hf")
    try:
        yield cluster.start()
    finally:
        cluster.end()


def submit_service(page, node):
    follow(page, "New job")
    page.get_by_label("Service: kept running").check()
    page.get_by_label("Command", exact=True).fill(f"exec {shlex.join(serve('--say', MARKUP))}")
    expect(region(page, "Preview")).to_contain_text("--name serve ")
    page.get_by_label("Name", exact=True).fill(MARKUP)
    expect(page.get_by_role("alert").filter(has_text="img class=injected")).to_be_visible()
    page.get_by_label("Name", exact=True).fill("web")
    page.get_by_label("GPUs", exact=True).fill("3")
    expect(region(page, "Preview")).to_contain_text("would wait")
    page.get_by_label("GPUs", exact=True).fill("1")
    page.get_by_text("More options").click()
    page.get_by_label("Memory in GiB").fill("0.25")
    page.get_by_label("Health check path").fill("/")
    page.get_by_label("Expose at the gateway").check()
    page.get_by_label("Replicas may share a node").check()
    page.get_by_label("Environment").fill(f"NOTE={MARKUP}")
    expect(region(page, "Preview")).to_contain_text("Fits now")
    command = shlex.split(region(page, "Preview").locator(".copyable code").text_content())
    assert node.call("GET", "/v1/jobs")["jobs"] == []
    page.get_by_role("button", name="Submit job").click()
    expect(page.get_by_role("heading", name="web", level=1)).to_be_visible()

    # The equivalent command must describe the same job.
    command[command.index("web")] = "twin"
    assert node.cli("submit", "--detach", *command[2:]).returncode == 0
    web, twin = (node.call("GET", f"/v1/jobs/{name}/spec") | {"name": ""} for name in ("web", "twin"))
    assert web == twin
    assert web["env"] == {"NOTE": MARKUP}
    node.cancel("twin")


def visit_service(page, node):
    replicas = region(page, "Replicas")
    expect(replicas).to_contain_text("passing")
    expect(page.get_by_role("link", name="/s/web/")).to_be_visible()
    expect(page.locator("figure").filter(has_text="No data")).to_have_count(0)
    act(page, "Scale", "gpulayer job scale web 2", value="2")
    expect(replicas.get_by_text("ready", exact=True)).to_have_count(2)

    follow(page, "Jobs")
    page.get_by_role("searchbox").fill(node.replica("web", 1)["node"])
    expect(page).to_have_url(re.compile(r"\?q=n\d$"))
    follow(page, "web")
    pids = [replica["pid"] for replica in node.job("web")["replicas"]]
    act(page, "Restart", "gpulayer job restart web.1", within=replicas.get_by_role("row").last)
    node.wait_replica("web", lambda replica: replica["state"] == "ready" and replica["pid"] != pids[1], 1)
    assert node.replica("web")["pid"] == pids[0]
    act(page, "Restart", "gpulayer job restart web")
    node.wait_replica("web", lambda replica: replica["state"] == "ready" and replica["pid"] != pids[0])

    follow(page, "Logs")
    assert_shows_markup_as_text(page, page.get_by_role("log"))
    page.keyboard.press("/")
    page.keyboard.type("ONERROR=alert(1)")
    expect(page.locator("mark").first).to_have_text("onerror=alert(1)")
    expect(page.locator(".log .supervisor")).to_have_count(0)
    follow(page, "Events")
    expect(region(page, "Events")).to_contain_text("replica.ready")
    follow(page, "Placement")
    expect(region(page, "Replica 1").get_by_role("row").filter(has_text="chosen")).to_contain_text(
        node.replica("web", 1)["node"]
    )

    follow(page, "Summary")
    node.call("POST", "/v1/jobs/web/update", {"changes": {"command": ["sleep", "300"]}})
    expect(region(page, "Rollout of revision 2")).to_contain_text("r1 → r2")
    act(page, "Roll back", "gpulayer job rollback web")
    follow(page, "Revisions")
    expect(region(page, "Revisions").get_by_role("row")).to_have_count(4)
    assert node.call("GET", "/v1/jobs/web/spec")["command"][0] == "sh"


def visit_overview_and_batches(page, node):
    follow(page, "Overview")
    failing = sh(f"echo {shlex.quote(MARKUP)}; [ $GPULAYER_INDEX != 2 ]")
    node.batch(failing, name="sweep", completions=4, parallelism=4, checkpoint="saves")
    node.batch(["true"], name="picky", gpus=1, labels={"note": f"other {MARKUP}"})
    node.batch([f"/missing/{MARKUP}"], name="broken")
    expect(region(page, "GPUs").locator("a.gpu")).to_have_count(6)
    expect(region(page, "GPUs").locator("a.gpu.held").first).to_have_text(re.compile("^web"))
    for name in ("GPUs", "Queue", "Notices"):
        assert_shows_markup_as_text(page, region(page, name))

    follow(page, "Jobs")
    page.get_by_role("link", name=re.compile("^Ended")).click()
    follow(page, "sweep")
    expect(page.locator(".tasks .succeeded")).to_have_count(3)
    assert_shows_markup_as_text(page, page.locator("pre"))
    page.locator(".tasks .failed").click()
    expect(page).to_have_url(re.compile(r"/logs\?replica=2$"))
    expect(page.locator(".log .stdout .replica")).to_have_text(["2"])
    act(page, "Rerun unfinished tasks", f"gpulayer job rerun {node.job('sweep')['id']} --failed")
    expect(page.locator(".tasks .task")).to_have_count(1)
    act(page, "Resume", f"gpulayer job rerun {node.wait_ended('sweep')['id']} --resume")

    follow(page, "Jobs")
    follow(page, "picky")
    follow(page, "Placement")
    assert_shows_markup_as_text(page, region(page, "Replica 0").get_by_role("table"))
    page.get_by_role("button", name="Cancel job").click()
    expect(page.get_by_role("button", name="Close")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert node.job("picky")["state"] == "waiting"
    act(page, "Cancel job", "gpulayer job cancel picky")
    expect(page.locator(".heading")).to_contain_text("cancelled")


def visit_nodes_and_cluster(page, node):
    name = node.replica("web")["node"]
    node.call("POST", f"/v1/nodes/{name}/block", {"gpu": node.replica("web")["devices"][0]["uuid"], "reason": MARKUP})
    follow(page, "Nodes")
    assert_shows_markup_as_text(page, page.get_by_role("table"))
    follow(page, name)
    assert_shows_markup_as_text(page, page.locator(".notice", has_text="injected").first)
    expect(region(page, "Replicas")).to_contain_text("web.0")
    expect(region(page, "Replicas")).to_contain_text(node.job("web")["owner"])
    expect(page.locator("figure h3").last).to_have_text("Host")
    act(page, "Cordon", f"gpulayer node cordon {name}")
    expect(page.locator(".heading")).to_contain_text("cordoned")
    act(page, "Drain", f"gpulayer node drain {name} --deadline 0m", value="0")
    expect(region(page, "Replicas")).to_contain_text("Nothing runs here")
    act(page, "Uncordon", f"gpulayer node uncordon {name}")
    wait_for(lambda: "drained" not in node.call("GET", f"/v1/nodes/{name}")["marks"])

    follow(page, "Cluster")
    expect(region(page, "Voters and standbys").get_by_text("voter", exact=True)).to_have_count(2)
    expect(region(page, "Versions")).to_contain_text("n1 n2 n3")
    node.client().set_policy(limits={"max_gpus": 12, "max_memory_mib": 2**20}, owner="constructor")
    expect(region(page, "Limits of owners")).to_contain_text(re.compile(r"constructor\s*12\s*1\s*TiB"))


def serve_model(page, hub):
    hub.add("org/tiny", chat_model(2**21, architectures=[MARKUP]))
    follow(page, "Models")
    suggestion = region(page, "Serve a model").get_by_role("button", name="Qwen/Qwen3-8B")
    assert_shows_markup_as_text(page, suggestion)  # it names the GPU
    suggestion.click()
    expect(region(page, "Serve a model")).to_contain_text("has no model Qwen/Qwen3-8B")
    for name, expected in (("org/absent", "has no model org/absent"), ("org/tiny", "KV cache")):
        page.get_by_label("Model", exact=True).fill(name)
        page.get_by_role("button", name="Plan").click()
        expect(region(page, "Serve a model")).to_contain_text(expected)
    assert_shows_markup_as_text(page, region(page, "Serve a model"))
    hub.pause_at = 2**20
    page.get_by_role("button", name="Serve").click()
    expect(page.get_by_role("heading", name="tiny")).to_be_visible()
    expect(region(page, "Progress").locator("[aria-current]")).to_contain_text(re.compile("Get the files.*50%"))
    act(page, "Share", "gpulayer job update tiny --shared")
    act(page, "Unshare", "gpulayer job update tiny --unset shared")
    for view, name in (("Playground", "Chat"), ("Models", "Served models")):
        follow(page, view)
        expect(region(page, name)).to_contain_text("org/tiny")
    for view, name in (("Keys", "Your token budget"), ("Token usage", "Tokens"), ("Served", WEIGHTS_CARD)):
        follow(page, view)
        expect(region(page, name)).to_be_visible()
    expect(region(page, WEIGHTS_CARD)).to_contain_text("50%")
    page.get_by_label("Model", exact=True).fill("https://huggingface.co/org/tiny/tree/main")
    page.get_by_role("button", name="Plan").click()
    expect(page.get_by_role("button", name="Open tiny")).to_be_visible()
    page.get_by_text("More options").click()
    page.get_by_label("GPUs per replica").fill("0.5")
    page.get_by_role("button", name="Plan").click()
    page.get_by_role("button", name="Update tiny").click()
    expect(page.get_by_role("heading", name="tiny")).to_be_visible()
    follow(page, "Models")


def test_every_view_and_action(page, hosts, hub):
    follower = next(host for host in hosts.all if host is not hosts.leader())
    with relay(follower) as opened:
        page.goto(opened["link"])
        expect(page.get_by_text("No job is waiting.")).to_be_visible()
        assert page.url == opened["url"]
        submit_service(page, follower)
        visit_service(page, follower)
        visit_overview_and_batches(page, follower)
        visit_nodes_and_cluster(page, follower)
        serve_model(page, hub)
