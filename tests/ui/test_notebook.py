"""Open a real JupyterLab in Chromium. Each daemon installs it from the package index."""

import os
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from tests.accounts import Accounts, UserOf, open_directory
from tests.hosts import network
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import GPULAYER, SECONDS_MAX, Daemon, wait_for
from tests.journeys.walk import DOCS
from tests.serving.serve_command import engine_in_wheel
from tests.ui.browser import CHROMIUM, DESKTOP, address_of, sign_in
from tests.ui.notebook_steps import (
    ask_for_notebook,
    downloaded_jupyterlab,
    open_notebook,
    run_cell,
    wait_for_jupyterlab,
)
from tests.ui.steps import act, region

pytestmark = pytest.mark.full
CADDY = os.environ.get("GPULAYER_TEST_CADDY", "caddy")
URL = "https://gpu.example.com"
COUNT_GPUS = "import os; print('GPUs:', len(os.environ['GPULAYER_GPU_UUIDS'].split(',')))"


@pytest.fixture
def tab(browser):
    with browser.new_context(viewport=DESKTOP, ignore_https_errors=True) as context:
        context.set_default_timeout(SECONDS_MAX * 1000)
        yield context.new_page()


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def install_a_package(tab, node, directory):
    engine_in_wheel(directory)
    output = run_cell(tab, f"%pip install --no-index -f {directory} chatty\n!pip show chatty")
    expect(output).to_contain_text(re.compile(r"Location: \S+/\.notebook-env/"))
    assert not list(node.data_dir.glob("weights/**/chatty.py"))


def test_a_user_waits_for_a_gpu_works_under_her_account_and_keeps_her_files(tab, stack):
    home = stack.enter_context(open_directory())
    accounts = Accounts(home / "accounts")
    accounts.add("Alice.B")
    node = Daemon(home / "node", command=accounts.command(), config=TWO_GPUS)
    stack.callback(node.end)
    node.start().wait_replica(node.batch(["sleep", "600"], name="train", gpus=2), lambda replica: replica["pid"])
    requested = []
    tab.on("request", lambda request: requested.append(request.url))

    sign_in(tab, node, "user", user="Alice.B")
    expect(tab.locator("a.gpu .owner")).to_have_text(["root", "root"])
    ask_for_notebook(tab)
    expect(region(tab, "Status")).to_contain_text("Waiting for a GPU")
    node.cancel("train")
    wait_for_jupyterlab(tab)
    expect(run_cell(tab, f"!whoami | tee notes\n{COUNT_GPUS}")).to_contain_text("Alice.B GPUs: 1")
    install_a_package(tab, node, home)

    opened = UserOf(node, "Alice.B").client().notebook_link()
    name = opened["name"]
    token = urlsplit(opened["link"]).fragment.partition("&")[2]
    assert token not in str([requested, node.output(name), node.call("GET", "/v1/events"), node.log_path.read_text()])
    assert tab.request.get(f"http://{node.wait_ready(name)[0]}/s/{name}/api/contents").status == 403
    assert "without encryption" not in str(node.output(name))

    tab.goto(address_of(node))
    open_notebook(tab, gpus=2)
    has_interpreter = "test -x `head -1 .notebook-env/bin/chatty | cut -c3-`"
    output = run_cell(tab, f"import chatty\n!{has_interpreter} && cat notes\n{COUNT_GPUS}")
    expect(output).to_contain_text("Alice.B GPUs: 2")

    tab.goto(f"{address_of(node)}/jobs/{name}")
    tab.get_by_role("main").get_by_role("link", name="Open or change it").click()
    act(tab, "Stop", f"gpulayer job scale {name} 0", within=tab.locator("main form"))
    expect(region(tab, "Status")).to_contain_text("Stopped; your files are kept")
    # Without a domain, the gateway asks for a click once services have several owners.
    node.submit(["sleep", "600"], name="other", expose=True)
    ask_for_notebook(tab)
    expect(tab.get_by_role("heading", name="Open Alice.B's notebook")).to_be_visible()
    tab.get_by_role("button", name="Open notebook").click()
    wait_for_jupyterlab(tab)
    expect(run_cell(tab, "!cat notes")).to_contain_text("Alice.B")


@pytest.mark.real_start
def test_the_commands_link_works_with_an_ordinary_users_daemon(tab, stack, tmp_path):
    home = tmp_path
    command = GPULAYER
    if os.geteuid() == 0:
        home = stack.enter_context(open_directory())
        shutil.chown(home, "nobody")
        # Keep the capability to read, because the interpreter may be in root's home directory.
        rights = ("--inh-caps", "-all,+dac_read_search", "--ambient-caps", "+dac_read_search")
        command = ("setpriv", "--reuid", "nobody", "--regid", "nogroup", "--clear-groups", *rights, *GPULAYER)
    config = f'{TWO_GPUS}\n[gateway]\ndomain = "gpu.localhost"\n'
    node = Daemon(home, command=command, config=config, env={"HOME": str(home), "TMPDIR": str(home)})
    stack.callback(node.end)

    done = node.start().cli("notebook", "--gpus", "1")
    assert done.returncode == 0, done.stderr
    tab.goto(done.stdout.strip())
    wait_for_jupyterlab(tab)
    assert urlsplit(tab.url).hostname.endswith(".gpu.localhost")
    install_a_package(tab, node, home)


@pytest.mark.parametrize("domain", ['domain = "gpu.example.com"', ""], ids=["domain", "no domain"])
def test_a_notebook_opens_behind_the_team_guides_caddy(browser, stack, domain):
    if reason := network.missing() or (not shutil.which(CADDY) and "caddy is not on PATH"):
        pytest.skip(reason)
    server, laptop = stack.enter_context(network.Lan(2)).hosts
    home = stack.enter_context(open_directory())
    config = f'[supervision]\nfallback_account = "nobody"\n[gateway]\npublic_url = "{URL}"\n{domain}\n'
    env = {"GPULAYER_GATEWAY_PORT": "7452"} | downloaded_jupyterlab(home / "wheels")
    node = Daemon(home / "node", command=server.inside(*GPULAYER), config=config, api_port=7450, env=env)
    stack.callback(node.end)
    node.start("--bind", "0.0.0.0")
    start_caddy(stack, laptop, home, node, server.address)

    program = home / "in-namespace"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(laptop.inside(CHROMIUM))} "$@"\n')
    program.chmod(0o700)
    flags = ["--host-resolver-rules=MAP *gpu.example.com 127.0.0.1", "--disable-quic", "--no-proxy-server"]
    hers = stack.enter_context(browser.browser_type.launch(executable_path=program, args=flags))
    tab = hers.new_page(ignore_https_errors=True)

    tab.goto(f"{URL}/ui")
    tab.get_by_label("API token").fill(UserOf(node, "carla").token)
    tab.keyboard.press("Enter")
    open_notebook(tab)
    assert urlsplit(tab.url).hostname == ("notebook-carla.gpu.example.com" if domain else server.address)
    expect(run_cell(tab, "6 * 7")).to_contain_text("42")


def start_caddy(stack, host, home, node, address):
    text = re.search(r"```caddyfile\n(.*?)```", (DOCS / "guides/team.md").read_text(), re.S)[1]
    text = text.replace("{\n", "{\nadmin off\nskip_install_trust\nocsp_stapling off\n", 1)
    text = text.replace("/etc/caddy/gpulayer-ca.pem", str(node.data_dir / "trust/ca.pem"))
    (home / "Caddyfile").write_text(re.sub(r"10\.0\.0\.\d", address, text))
    env = os.environ | {"XDG_DATA_HOME": str(home), "XDG_CONFIG_HOME": str(home), "no_proxy": "*"}
    caddy = stack.enter_context(subprocess.Popen(host.inside(CADDY, "run"), cwd=home, env=env))
    stack.callback(caddy.kill)
    probe = host.inside("curl", "-fsk", "--resolve", "gpu.example.com:443:127.0.0.1", f"{URL}/readyz")
    wait_for(lambda: subprocess.run(probe, env=env).returncode == 0)
