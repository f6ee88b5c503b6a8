"""The page with each role, with the keyboard, from another site, and while nodes fail."""

import re
import signal
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from playwright.sync_api import expect

from tests.accounts import UserOf
from tests.fakes.nvml import FakeNvml, locks_of_fakes  # noqa: F401
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.programs import python, serve, sh
from tests.own_ports import free_port
from tests.ui.browser import address_of, relay, sign_in

pytestmark = pytest.mark.full


@pytest.fixture
def daemon(tmp_path):
    started = Daemon(tmp_path, api_port=free_port())
    try:
        yield started.start()
    finally:
        started.end()


@pytest.fixture
def hosts(tmp_path):
    cluster = Hosts(tmp_path, 3)
    try:
        yield cluster.start()
    finally:
        cluster.end()


@pytest.mark.parametrize(("role", "allowed"), [("read", set()), ("submit", {"Scale"}), ("admin", {"Scale", "Drain"})])
def test_actions_follow_the_role(page, daemon, role, allowed):
    daemon.submit(SLEEP, name="web", port=False, env={"KEY": "hidden-value"})
    sign_in(page, daemon, role, "/jobs/web/revisions")
    expect(page.locator("main")).to_contain_text("need the role submit" if role == "read" else "current")
    assert "hidden-value" not in page.content()
    for path, label in (("/jobs/web", "Scale"), ("/nodes/n1", "Drain")):
        page.goto(address_of(daemon) + path)
        expect(page.get_by_title(f"with the role {role}")).to_be_visible()
        expect(page.get_by_role("button", name=label)).to_be_enabled(enabled=label in allowed)
    expect(page.get_by_role("link", name="New job")).to_be_visible(visible=role != "read")


def test_a_user_gets_the_actions_of_their_own_jobs(page, daemon):
    daemon.submit(SLEEP, name="others", port=False)
    UserOf(daemon, "alice").submit(SLEEP, "service", name="own", labels={"nowhere": "1"})
    sign_in(page, daemon, "user", "/jobs?state=mine", user="alice")
    expect(page.locator("tbody tr")).to_have_text([re.compile("own.*alice")])
    for name in ("own", "others"):
        page.goto(f"{address_of(daemon)}/jobs/{name}")
        expect(page.get_by_title("as alice, with the role user")).to_be_visible()
        expect(page.get_by_role("banner")).to_contain_text("alice")
        expect(page.get_by_role("button", name="Scale")).to_be_enabled(enabled=name == "own")


def test_a_revoked_or_unsuitable_token_leads_back_to_the_sign_in(page, daemon):
    sign_in(page, daemon, "invoke")
    expect(page.get_by_role("alert").filter(has_text="role invoke")).to_be_visible()
    token = sign_in(page, daemon, "read")
    expect(page.get_by_text("No problems.")).to_be_visible()
    assert page.evaluate("localStorage.length") == 0
    daemon.request("DELETE", f"/v1/tokens/{token['id']}")
    expect(page.get_by_role("alert").filter(has_text="This token is unknown")).to_contain_text("Sign in again")
    assert page.evaluate("sessionStorage.length") == 0


def test_another_site_cannot_act_or_frame_the_page(browser, daemon):
    class Blank(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

    attack = """async (base) => {
        const path = `${base}/v1/nodes/n1/cordon`;
        await fetch(path, {method: "POST", mode: "no-cors", credentials: "include"}).catch(() => {});
        await fetch(path, {method: "POST", headers: {"Content-Type": "application/json"}, body: "{}"}).catch(() => {});
        const frame = Object.assign(document.createElement("iframe"), {src: `${base}/ui`});
        await new Promise((loaded) => { frame.onload = loaded; document.body.append(frame); });
    }"""
    with HTTPServer(("127.0.0.1", 0), Blank) as site, relay(daemon) as opened, browser.new_context() as context:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        page = context.new_page()
        page.goto(opened["link"])
        expect(page.get_by_text("No problems.")).to_be_visible()
        page.goto(f"http://127.0.0.1:{site.server_port}/")
        for url in (opened["url"], address_of(daemon)):
            page.evaluate(attack, url.removesuffix("/ui"))
        assert [frame.locator("#app").count() for frame in page.frames] == [0, 0, 0]
        site.shutdown()
    assert daemon.call("GET", "/v1/nodes/n1")["marks"] == []


def test_the_keyboard_reaches_an_action_and_keeps_its_focus_across_updates(page, daemon):
    def tab_to(name):
        for _ in range(40):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent") == name:
                return
        raise AssertionError(f"the Tab key does not reach {name}")

    daemon.submit(SLEEP, name="web", port=False, spread="any")
    sign_in(page, daemon, "submit")
    services = page.get_by_role("region", name="Services")
    expect(services).to_contain_text("running")
    tab_to("web")
    daemon.submit(SLEEP, name="newer", port=False)
    expect(services).to_contain_text("newer")
    page.keyboard.press("Enter")
    expect(page).to_have_title("web · gpulayer")
    tab_to("Scale")
    page.keyboard.press("Enter")
    expect(page.get_by_role("spinbutton")).to_be_focused()
    page.keyboard.press("ArrowUp")
    page.keyboard.press("Enter")
    daemon.wait_job("web", lambda job: job["ready"] == 2)
    expect(page.get_by_role("button", name="Scale")).to_be_focused()
    page.go_back()
    expect(page).to_have_title("Overview · gpulayer")


def test_the_theme_follows_the_system_until_it_is_switched(page, daemon):
    def background():
        return page.evaluate("getComputedStyle(document.body).backgroundColor")

    sign_in(page, daemon, "read")
    light = background()
    page.emulate_media(color_scheme="dark")
    assert background() != light
    page.get_by_role("button", name="Switch the theme").click()
    page.reload()
    expect(page.get_by_text("No problems.")).to_be_visible()
    assert background() == light


def test_a_flood_of_output_stays_bounded_and_searchable(page, daemon):
    source = "print('x' * 100_000); [print(f'\\x1b[31mline {n}\\x1b[0m') for n in range(15_000)]; print('1%\\r100%')"
    daemon.wait_ended(daemon.batch(python(source), name="noisy"))
    sign_in(page, daemon, "read", "/jobs/noisy/logs")
    expect(page.locator(".log .stdout .text").last).to_have_text("100%")
    expect(page.locator(".log .stdout .text").last).to_be_in_viewport()
    page.get_by_role("button", name="Load the last").click()
    page.get_by_label("Search the log").fill("line 77")
    expect(page.locator(".log .text").first).to_have_text("line 77")
    page.get_by_label("Search the log").fill("")
    expect(page.locator(".log > div")).to_have_count(1000)


def test_the_page_reports_a_dead_or_hung_node_and_resumes(page, daemon):
    counter = "import itertools, time\nfor n in itertools.count(): print(n, flush=True); time.sleep(0.1)"
    daemon.batch(python(counter), name="count")
    sign_in(page, daemon, "admin", "/jobs/count/logs")
    expect(page.locator(".log .stdout").first).to_be_visible()
    banner = page.locator(".banner")
    daemon.kill9()
    expect(banner).to_have_text(re.compile(r"The node at .* cannot be reached\. The data below is \d+s old"))
    daemon.start()
    expect(banner).to_be_empty()
    daemon.process.send_signal(signal.SIGSTOP)
    try:
        expect(banner).to_have_text(re.compile(r"respond.*The data below is \d+s old"))
    finally:
        daemon.process.send_signal(signal.SIGCONT)
    expect(banner).to_be_empty()
    expect(page.locator(".log .stdout .text").filter(has_text=daemon.output("count")[-1]).first).to_be_attached()
    numbers = [int(text) for text in page.locator(".log .stdout .text").all_inner_texts()]
    assert numbers == list(range(len(numbers)))


@pytest.mark.production_timing
def test_the_page_follows_a_failover_and_reports_a_lost_quorum(page, hosts):
    leader = hosts.leader()
    watched, third = (host for host in hosts.all if host is not leader)
    watched.wait_ready(watched.submit(SLEEP, name="web", port=False, node=watched.name))
    with relay(watched) as opened:
        page.goto(opened["link"])
        expect(page.locator(".totals")).to_contain_text(f"leader {leader.name}")
        leader.kill9()
        expect(page.get_by_role("region", name="Problems")).to_contain_text(f"unsupervised{leader.name}")
        expect(page.locator(".totals")).to_contain_text(re.compile(f"leader ({watched.name}|{third.name})"))
        third.kill9()
        expect(page.locator(".banner")).to_have_text(re.compile(r"lost quorum.*The list of jobs is up to \d+s old"))
        page.get_by_role("link", name="web").click()
        expect(page.get_by_role("region", name="Replicas")).to_contain_text("ready")
        page.get_by_role("button", name="Cancel job").click()
        page.get_by_role("dialog").get_by_role("button", name="Cancel job").click()
        expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("quorum")
        third.start()
        expect(page.locator(".banner")).to_be_empty()
        assert watched.job("web")["state"] == "running"


def test_use_requests_idle_gpus_and_faults_are_shown(page, tmp_path):
    driver = FakeNvml(tmp_path, gpus=3)
    daemon = Daemon(tmp_path / "node", env=driver.env())
    try:
        daemon.start()
        daemon.submit(serve(), name="busy", gpus=1, expose=True, public=True)
        daemon.submit(SLEEP, name="forgotten", gpus=1, port=False)
        held = {}
        for name in ("busy", "forgotten"):
            daemon.wait_ready(name)
            held[daemon.replica(name)["devices"][0]["uuid"]] = name
        for index, gpu in enumerate(driver.gpus):
            if held.get(gpu.uuid) == "busy":
                gpu.busy_percent, gpu.used_mib = 83, gpu.memory_mib // 2
            elif gpu.uuid not in held:
                driver.ecc_errors(index, 5)
        driver.write()
        sign_in(page, daemon, "read")
        owner = daemon.job("busy")["owner"]
        expect(page.locator("a.gpu").filter(has_text="busy")).to_have_text(f"busy{owner}use83%mem50%")
        expect(page.get_by_role("region", name="Problems")).to_contain_text("GPU fault")
        url = daemon.call("GET", "/v1/jobs/busy/url")["url"]

        def shows_requests():
            urllib.request.urlopen(url, timeout=30).close()
            return page.locator(".total").last.locator("b").inner_text() != "0"

        wait_for(shows_requests)
        expect(page.locator("a.gpu.idle")).to_contain_text(f"forgotten{owner}idle for 1m", timeout=120_000)
        expect(page.get_by_role("region", name="Notices")).to_contain_text("holds 1 GPU that has been idle")
        page.locator("a.gpu").filter(has_text="busy").click()
        expect(page.locator("figure").filter(has_text="GPU use").locator(".legend")).to_have_text("mean 83%")
        titles = ["Requests per second", "Latency", "Replicas", "GPU use", "GPU memory"]
        expect(page.locator("figure h3")).to_have_text(titles)
        expect(page.locator("figure").filter(has_text="Latency").locator("path").first).to_have_attribute(
            "d", re.compile("^M")
        )
    finally:
        daemon.end()


def test_a_laptop_reaches_the_page_over_tls_without_giving_the_browser_its_token(page, tmp_path):
    daemon = Daemon(tmp_path / "node", api_port=free_port())
    try:
        daemon.start("--bind", "0.0.0.0")
        token = daemon.call("POST", "/v1/tokens", {"role": "read"})
        url = f"https://127.0.0.1:{daemon.api_port}"
        # A saved login would also list the host's own address, so the CA and the token come from the environment.
        (tmp_path / "ca.pem").write_bytes(daemon.request("GET", "/v1/ca")[1])
        laptop = {"GPULAYER_URL": url, "GPULAYER_CA_FILE": str(tmp_path / "ca.pem"), "GPULAYER_TOKEN": token["token"]}
        with relay(daemon, env=laptop) as opened:
            page.goto(opened["link"])
            expect(page.get_by_title("with the role read")).to_have_text("Live")
            assert token["token"] not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")
            daemon.kill9()
            expect(page.locator(".banner")).to_contain_text(url)
            daemon.start("--bind", "0.0.0.0")
            expect(page.locator(".banner")).to_be_empty()
    finally:
        daemon.end()


def test_a_progress_bar_is_live_and_a_large_array_opens_on_a_failed_task(page, daemon, tmp_path):
    bar = f"printf 'load 1%%\\rload 50%%'; until [ -e {tmp_path}/go ]; do sleep 0.1; done; printf '\\rload 100%%\\n'"
    daemon.batch(sh(bar), name="bar")
    sign_in(page, daemon, "read", "/jobs/bar/logs")
    expect(page.locator(".log .stdout .text")).to_have_text(["load 50%"])
    (tmp_path / "go").touch()
    expect(page.locator(".log .stdout .text")).to_have_text(["load 100%"])
    task = sh("echo task $GPULAYER_INDEX; [ $GPULAYER_INDEX != 3 ]")
    daemon.wait_ended(daemon.batch(task, name="sweep", completions=500, max_failures=1))
    page.goto(address_of(daemon) + "/jobs/sweep/logs")
    expect(page.locator(".log .stdout .text")).to_have_text(["task 3"])
    page.get_by_role("link", name="Summary").click()
    expect(page.get_by_role("region", name="Tasks", exact=True)).to_contain_text("never started 496")


@pytest.mark.production_timing
def test_a_log_continues_at_the_next_leader_when_the_leader_hangs(page, hosts):
    leader = hosts.leader()
    watched = next(host for host in hosts.all if host is not leader)
    watched.batch(sh("while date; do sleep 0.2; done"), name="clock", node=watched.name)
    sign_in(page, watched, "read", "/jobs/clock/logs")
    expect(page.locator(".log .stdout").first).to_be_visible()
    leader.process.send_signal(signal.SIGSTOP)
    try:
        # The stream itself times out only after 45 s.
        with page.expect_request(re.compile("/logs.*after="), timeout=40_000):
            pass
        expect(page.locator(".log .stdout").nth(page.locator(".log .stdout").count() + 5)).to_be_attached()
    finally:
        leader.process.send_signal(signal.SIGCONT)


def test_a_group_shows_its_ranks_and_restarts_as_one(page, tmp_path):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    try:
        daemon = hosts.start()[1]
        daemon.submit(SLEEP, name="plain", port=False)
        job = daemon.submit(SLEEP, name="big", port=False, nodes=2, gpus=1)
        daemon.wait_job(job, lambda found: found["ready"] == 1)
        sign_in(page, daemon, "submit", "/jobs/plain")
        expect(page.get_by_role("columnheader")).to_contain_text(["Replica", "State"])
        expect(page.get_by_role("columnheader", name="Rank")).to_have_count(0)
        page.goto(f"{address_of(daemon)}/jobs/big")
        expect(page.get_by_role("columnheader").nth(1)).to_have_text("Rank")
        expect(page.locator("tbody tr td:nth-child(2)")).to_have_text(["0", "1"])
        page.locator("tbody tr").last.get_by_role("button", name="Restart").click()
        expect(page.get_by_role("dialog")).to_contain_text("Every rank of its group restarts")
        page.goto(f"{address_of(daemon)}/jobs")
        expect(page.locator("tbody tr").filter(has_text="big")).to_contain_text("2 \N{MULTIPLICATION SIGN} 1")
    finally:
        hosts.end()
