"""Follow the team guide with real Ollama, llama.cpp and Caddy, on a network that has no way out."""

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.hosts import network
from tests.integration.daemon import GPULAYER, Daemon, wait_for
from tests.journeys.walk import DOCS, SECONDS_MAX, blocks_of, environment_of
from tests.serving.models import llama_server
from tests.ui.browser import CHROMIUM, chromium
from tests.ui.notebook_steps import downloaded_jupyterlab, open_notebook, run_cell, wait_for_jupyterlab
from tests.ui.steps import act, add_person, choose, follow, last_answer, region, row_of, say

GUIDE = DOCS / "guides/team.md"
URL = "https://gpu.example.com"
CADDY = os.environ.get("GPULAYER_TEST_CADDY", "caddy")
CURL = "curl -sS --fail-with-body --max-time 60"
QUESTION = json.dumps({"model": "smollm2", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2})
GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'
TRAIN = "import os\nos.makedirs('runs', exist_ok=True)\nopen('runs/loss', 'w').write('0.25')\nprint('trained')\n"


def file_in_guide(language):
    return re.search(rf"```{language}\n(.*?)```", GUIDE.read_text(), re.S)[1]


class Machine:
    """A host with its own home directory, which resolves the guide's name and trusts Caddy's CA."""

    def __init__(self, host, name, directory, stack):
        self.host = host
        self._stack = stack
        self._files = {"/etc/hosts": directory / "hosts"}
        self.home = directory / name
        self.daemon = Daemon(
            self.home,
            name=name,
            command=host.inside(*GPULAYER),
            config=f'{GPU}[supervision]\nfallback_account = "nobody"\n',
            api_port=7450,
            peer_port=7451,
            env={"GPULAYER_GATEWAY_PORT": "7452"},
        )
        ca = str(directory / "proxy/caddy/pki/authorities/local/root.crt")
        self.env = environment_of(self.daemon, self.home, name)
        self.env |= {"SSL_CERT_FILE": ca, "CURL_CA_BUNDLE": ca, "no_proxy": "*", "OLLAMA_NO_CLOUD": "1"}
        self.env |= {"XDG_DATA_HOME": str(self.home), "XDG_CONFIG_HOME": str(self.home)}
        stack.callback(shutil.rmtree, self.daemon.data_dir / "weights", ignore_errors=True)
        stack.callback(shutil.rmtree, self.home / ".ollama", ignore_errors=True)
        stack.callback(self.daemon.end)
        stack.callback(lambda: self.daemon.is_running and self.daemon.kill9())

    def run(self, script):
        command = self.host.inside_with(self._files, "bash", "-ec", script)
        done = subprocess.run(
            command, env=self.env, cwd=self.home, input="", capture_output=True, text=True, timeout=SECONDS_MAX
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout.strip()

    def run_until_it_works(self, script):
        wait_for(lambda: self.run(f"if {script} >&2; then echo yes; fi"), what=lambda: self.run(script))

    def spawn(self, *command):
        with open(self.home / "server.log", "a") as log:
            process = subprocess.Popen(self.host.inside(*command), env=self.env, cwd=self.home, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)


@pytest.fixture
def machines(tmp_path):
    """Provide three nodes, and a fourth machine for Caddy and the colleague."""
    if reason := network.missing():
        pytest.skip(reason)
    if not (shutil.which("ollama") and shutil.which(CADDY)):
        pytest.skip("ollama or caddy is not on PATH")
    with network.Lan(4) as lan, ExitStack() as stack:
        (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{lan.hosts[3].address} gpu.example.com\n")
        names = ("gpu1", "gpu2", "gpu3", "proxy")
        made = [Machine(host, name, tmp_path, stack) for host, name in zip(lan.hosts, names, strict=True)]
        first = made[0].daemon.start("--bind", "0.0.0.0")
        secret = {"GPULAYER_JOIN_TOKEN": first.call("POST", "/v1/join-tokens", {"uses": 2})["token"]}
        for node in made[1:3]:
            node.daemon.start("--bind", "0.0.0.0", "--join", lan.hosts[0].address, env=secret)
        wait_for(lambda: len(first.by_leader()["voters"]) == 3)
        del made[3].env["GPULAYER_DATA_DIR"]
        yield made


def start_proxy(proxy, nodes, env=None):
    for node in nodes:
        node.daemon.stop()
        node.daemon.config_path.write_text(node.daemon.config_path.read_text() + file_in_guide("toml"))
        node.daemon.start("--bind", "0.0.0.0", env=env).by_leader()
    text = file_in_guide("caddyfile").replace("{\n", "{\nadmin off\nskip_install_trust\nocsp_stapling off\n", 1)
    assert "tls internal" in text
    text = text.replace("/etc/caddy/gpulayer-ca.pem", str(nodes[0].daemon.data_dir / "trust/ca.pem"))
    for number, node in enumerate(nodes, 5):
        text = text.replace(f"10.0.0.{number}", node.host.address)
    (proxy.home / "Caddyfile").write_text(text)
    proxy.spawn(CADDY, "run")


def ask(key):
    return f"{CURL} -i {URL}/v1/chat/completions -H 'Authorization: Bearer {key}' --json '{QUESTION}'"


@pytest.mark.full
def test_a_team_moves_from_ollama_to_one_address_that_survives_a_node(machines):
    *nodes, proxy = machines
    admin = nodes[0]
    # These daemons share the host's /etc, so they must not create accounts.
    serve, set_budget, invite, _create_accounts, connect_web_ui, show_usage, remove = (
        block.code for block in blocks_of(GUIDE)
    )
    admin.spawn("ollama", "serve")
    admin.run_until_it_works("ollama list")
    admin.run(f"echo FROM {llama_server().model} > Modelfile; ollama create smollm2")

    admin.run(f"{serve.strip()} --gpus 0 -- --threads 1 --ctx-size 2048")
    admin.daemon.wait_ready("llm")
    start_proxy(proxy, nodes)
    admin.run(set_budget + connect_web_ui)
    web_ui_key = admin.run("cat open-webui.key")
    login = f"GPULAYER_TOKEN={admin.run(invite)} gpulayer login {URL}"
    proxy.run_until_it_works(ask(web_ui_key))

    proxy.run(login)
    assert f"smollm2 at {URL}/v1" in proxy.run("gpulayer whoami")
    key = proxy.run("gpulayer token create --role invoke --label editor")
    proxy.run_until_it_works(ask(key))
    assert "content-security-policy: sandbox" in proxy.run(ask(key)).lower()
    allowance = json.loads(proxy.run(f"{CURL} {URL}/v1/key -H 'Authorization: Bearer {web_ui_key}'"))
    assert allowance["owner"] == "open-webui"
    assert allowance["budget_left"] > 5_000_000
    admin_token = admin.run("gpulayer token create --role admin")
    assert proxy.run(f"echo both | GPULAYER_TOKEN={admin_token} gpulayer job exec llm.0 -- cat") == "both"

    wait_for(lambda: sum(bool(node.daemon.runs_on_host()) for node in nodes) == 2)
    victim = next(node for node in nodes if node.daemon.runs_on_host())
    survivor = next(node for node in nodes if node is not victim)
    victim.host.power_off()
    for _ in range(12):
        began = time.monotonic()
        assert '"chat.completion"' in proxy.run(ask(key))
        print(f"answered in {time.monotonic() - began:.1f}s without {victim.daemon.name}")
        assert "<html" in proxy.run(f"{CURL} {URL}/ui")
    survivor.daemon.by_leader()
    proxy.run(f"gpulayer logout {URL}; {login}")
    wait_for(lambda: "alice" in survivor.run(show_usage))
    survivor.run(remove)
    wait_for(lambda: "401" in proxy.run(f"{ask(key)} | head -n 1"))


@pytest.fixture
def colleagues_browser(machines):
    """Provide a profile of Chromium on Caddy's machine."""
    if not (CHROMIUM and shutil.which("tensorboard")):
        pytest.skip("Chromium or TensorBoard is not on PATH")
    proxy = machines[-1]
    program = proxy.home / "in-namespace"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(proxy.host.inside(CHROMIUM))} "$@"\n')
    program.chmod(0o700)
    with chromium(str(program), "*gpu.example.com") as browser:
        yield browser.new_context(ignore_https_errors=True)


def commands_below(heading):
    block = GUIDE.read_text().partition(f"## {heading}")[2].split("```")[1]
    return re.findall(r"(?m)^\$ (.*)", block.replace("\\\n", ""))


def set_up_as_in_guide(machines):
    """Serve the model, start Caddy and set the limits. The model stays off the GPUs, which are only declared."""
    *nodes, laptop = machines
    serve, set_budget, *_ = (block.code for block in blocks_of(GUIDE))
    serve = re.sub(r"(?m)^.*ollama.*\n", "", serve).strip()
    start_proxy(laptop, nodes, downloaded_jupyterlab(laptop.home / "wheels"))
    nodes[0].run(f"FILE={llama_server().model}\n{serve} --gpus 0 -- --threads 1 --ctx-size 2048\n{set_budget}")
    nodes[0].daemon.wait_ready("llm")


def use_web_apps(browser, notebook_link):
    with browser.new_page() as page:
        page.goto(f"{URL}/s/board-alice/")
        expect(page.get_by_text("No dashboards are active")).to_be_visible()
        page.goto(notebook_link)
        wait_for_jupyterlab(page)
        expect(run_cell(page, "6 * 7")).to_contain_text("42")


@pytest.mark.full
def test_a_colleagues_whole_day_works_at_one_address(machines, colleagues_browser):
    *nodes, laptop = machines
    admin = nodes[0]
    train, fetch, board, show_url, notebook = commands_below("Run jobs and web apps")
    set_up_as_in_guide(machines)
    laptop.run(f"GPULAYER_TOKEN={admin.run('gpulayer token create --role user --user alice')} gpulayer login {URL}")
    (code := laptop.home / "code").mkdir()
    (code / "train.py").write_text(TRAIN)

    def work():
        shutil.rmtree(code / "runs", ignore_errors=True)
        (code / "data").write_bytes(os.urandom(8 * 2**20))
        assert "trained" in laptop.run(f"cd code; {train}; {fetch}")
        assert (code / "runs/loss").read_text() == "0.25"
        assert "trained" in laptop.run("gpulayer job logs --follow train")
        assert laptop.run("gpulayer chat smollm2 'Say hi.'")

    work()
    link = laptop.run(notebook)
    assert link.startswith("https://notebook-alice.gpu.example.com/")
    # TensorBoard is installed where only the daemon's account can read it, so it gets the role admin.
    token = admin.run("gpulayer token create --role admin --user alice")
    with_notebook = admin.daemon.replica("notebook-alice")["node"]
    admin.run(f"gpulayer node cordon {with_notebook}")  # a notebook would wait for its lost host
    laptop.run(f"cd code; export GPULAYER_TOKEN={token}; {board}")
    admin.run(f"gpulayer node uncordon {with_notebook}")
    assert laptop.run(show_url) == "https://board-alice.gpu.example.com/"
    with colleagues_browser.new_page() as page:
        page.goto(f"{URL}/s/board-alice/")
        assert page.url == "https://board-alice.gpu.example.com/"
        page.get_by_label("Key").fill(laptop.run("gpulayer token create --role invoke"))
        page.keyboard.press("Enter")
        expect(page).to_have_title("TensorBoard")
    use_web_apps(colleagues_browser, link)

    lost = admin.daemon.replica("board-alice")["node"]
    survivor = next(node.daemon for node in nodes if node.daemon.name != lost)
    next(node for node in nodes if node.daemon.name == lost).host.power_off()
    work()
    survivor.wait_replica("board-alice", lambda replica: replica["node"] not in (lost, None))
    survivor.wait_ready("board-alice")
    use_web_apps(colleagues_browser, link)


def enter(page, token):
    page.goto(f"{URL}/ui")
    page.get_by_label("API token").fill(token)
    page.keyboard.press("Enter")
    return page


@pytest.mark.full
def test_an_admin_takes_a_colleague_through_her_first_month_in_the_browser(machines, colleagues_browser):
    set_up_as_in_guide(machines)
    laptop = machines[-1]
    admins = colleagues_browser.browser.new_page(ignore_https_errors=True)
    follow(enter(admins, machines[0].run("gpulayer token create --role admin --user eve")), "People")
    message, token = add_person(admins, "alice", days=5, gpus=1)
    assert f"gpulayer login {URL}\n" in message

    notebook = enter(colleagues_browser.new_page(), token)
    expect(notebook.get_by_text("Your access ends on")).to_be_visible()
    open_notebook(notebook, gpus=1)
    expect(run_cell(notebook, "!echo kept | tee notes")).to_contain_text("kept")
    hers = enter(colleagues_browser.new_page(), token)
    follow(hers, "Playground")
    say(hers, "Say hi.")
    expect(last_answer(hers)).to_contain_text("tokens")
    key = laptop.run(f"GPULAYER_TOKEN={token} gpulayer login {URL} >&2; gpulayer token create --role invoke")
    assert '"chat.completion"' in laptop.run(ask(key))

    row = row_of(admins, "alice")
    day = time.strftime("%Y-%m-%d", time.localtime(time.time() + 180 * 86400))
    choose(row, "Extend")
    admins.get_by_label("New last day").fill(day)
    admins.get_by_role("dialog").get_by_role("button", name="Extend", exact=True).click()
    expect(admins.get_by_role("dialog")).to_be_hidden()
    expect(row).to_contain_text("active")
    about_key = json.loads(laptop.run(f"{CURL} {URL}/v1/key -H 'Authorization: Bearer {key}'"))
    assert about_key["expires_at_utc"] > time.time() + 89 * 86400

    act(admins, "Suspend", "gpulayer cluster suspend-person alice", menu_of=row)
    assert "suspended" in laptop.run(f"{ask(key)} || true")
    expect(hers.locator(".sign-in")).to_contain_text("access of alice is suspended")
    expect(notebook.get_by_text("Python 3 | Idle")).to_be_hidden()  # her kernel's WebSocket is cut
    assert notebook.reload().status == 401
    act(admins, "Restore", "gpulayer cluster restore-person alice", menu_of=row)
    assert '"chat.completion"' in laptop.run(ask(key))
    open_notebook(enter(hers, token))
    expect(run_cell(hers, "!cat notes")).to_contain_text("kept")

    act(admins, "Remove", "gpulayer cluster remove-person alice", menu_of=row)
    expect(region(admins, "What alice still has")).to_contain_text("notebook-alice")
    assert "401" in laptop.run(f"{ask(key)} | head -n 1")
    assert hers.reload().status == 401
