"""What a person meets while she works in a real JupyterLab: deleting, installing, an idle timeout and a full node."""

import json
import re
import shutil
import socket
import threading
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urljoin

import pytest
from playwright.sync_api import expect

import gpulayer
from gpulayer.runtime.process.limit_groups import detect
from tests.compat.release import extract, upgrade
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.notebook_cluster import NotebookCluster
from tests.integration.running import Project
from tests.own_ports import free_port
from tests.serving.serve_command import engine_in_wheel
from tests.ui.browser import DESKTOP, address_of, sign_in
from tests.ui.notebook_steps import ask_for_notebook, run_cell, wait_for_jupyterlab
from tests.ui.steps import region

pytestmark = pytest.mark.full
WATCH_DIALOGS = """() => new MutationObserver((changes) => {
  const added = changes.flatMap((change) => [...change.addedNodes]);
  window.hasBlamedTheNetwork ||= added.some((node) => node.textContent.includes("Check your network connection"));
}).observe(document.body, { childList: true })"""


@pytest.fixture
def stack(tmp_path):
    """It closes before `tmp_path` is removed."""
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def tab(browser):
    with browser.new_context(viewport=DESKTOP) as context:
        context.set_default_timeout(SECONDS_MAX * 1000)
        yield context.new_page()


def start_proxy(stack, wheel):
    """Return the URL of a proxy that answers every request itself, with the wheel, if it gets a password."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.headers["Proxy-Authorization"] else 407)
            self.end_headers()
            self.wfile.write(wheel.read_bytes())

    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever).start()
    stack.callback(server.shutdown)
    return f"http://alice:password-of-the-proxy@127.0.0.1:{server.server_port}"


@pytest.mark.real_start
def test_a_jupyterlab_of_0_7_0_deletes_uses_the_proxy_and_explains_an_idle_timeout(tab, stack, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.use(0, 0)
    node = Daemon(tmp_path / "node", env=nvml.env() | {"XDG_DATA_HOME": str(tmp_path), "HOME": str(tmp_path)})
    stack.callback(node.end)
    extract("0.7.0").start(node)
    name = node.cli_json("notebook", "--gpus", "1")["name"]
    node.cli("job", "scale", name, "0")
    engine_in_wheel(tmp_path)
    (wheel,) = tmp_path.glob("chatty*.whl")
    node.env["http_proxy"] = start_proxy(stack, wheel)
    upgrade(node)
    tab.goto(node.cli_json("notebook")["link"])
    wait_for_jupyterlab(tab)

    # This socket does not listen, so only the proxy can answer for it.
    closed = stack.enter_context(socket.socket())
    closed.bind(("127.0.0.2", 0))
    install = f"%pip install --no-index --retries 0 http://127.0.0.2:{closed.getsockname()[1]}/{wheel.name}"
    output = run_cell(tab, f"!mkdir run1 && echo weights > run1/model.ckpt\n{install}")
    expect(output).to_contain_text("Successfully installed chatty")

    tab.locator(".jp-DirListing-item", has_text="run1").click(button="right")
    tab.get_by_role("menuitem", name=re.compile("^Delete")).click()
    tab.get_by_role("button", name="Delete", exact=True).click()
    wait_for(lambda: not list(tmp_path.rglob("model.ckpt")))

    tab.locator(".jp-Cell .cm-content").last.fill("import time; time.sleep(600)")
    tab.keyboard.press("Shift+Enter")
    tab.evaluate(WATCH_DIALOGS)
    node.client().set_policy(idle_timeout_seconds=1)
    notice = tab.locator("#gpulayer-notice")
    expect(notice).to_contain_text("its GPUs were unused for 1s")
    expect(notice).to_contain_text("gpulayer notebook")
    tab.wait_for_function("window.hasBlamedTheNetwork")
    expect(tab.get_by_text("Check your network connection")).to_be_hidden()

    node.client().set_policy(idle_timeout_seconds=0)
    assert node.cli("notebook").returncode == 0
    expect(notice).to_be_hidden()
    assert "password-of-the-proxy" not in str(node.output(name)) + node.log_path.read_text()


@pytest.mark.root
@pytest.mark.skipif("memory" not in detect("probe").usable, reason="needs a writable memory controller")
def test_a_kernel_that_is_killed_at_the_memory_policys_limit_is_explained(tab, stack, tmp_path):
    node = Daemon(tmp_path / "node", config='[resources]\nmemory = "1200MiB"\n', env={"HOME": str(tmp_path)})
    stack.callback(node.end)
    node.start().client().set_policy(limit_memory=True)
    notebook = node.cli_json("notebook", "--gpus", "0")
    tab.goto(notebook["link"])
    wait_for_jupyterlab(tab)
    run_cell(tab, "1")
    tab.locator(".jp-Cell .cm-content").last.fill("data = b'x' * 900 * 2**20")
    tab.keyboard.press("Shift+Enter")

    for part in ("600 MiB", "/dev/shm", f"gpulayer job update {notebook['name']} --memory SIZE"):
        expect(tab.locator(".jp-Dialog")).to_contain_text(part, timeout=SECONDS_MAX * 1000)
    replica = node.wait_replica(notebook["name"], lambda each: each["warning"])
    assert (replica["run"], replica["warning"]["code"]) == (1, "out_of_memory")


def test_one_button_moves_a_notebook_from_its_full_node(tab, stack, tmp_path):
    cluster = stack.enter_context(closing(NotebookCluster(tmp_path, is_real=True)))

    def alice(node):
        sign_in(tab, node, "submit", user="alice")
        token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "alice"})["token"]
        return gpulayer.connect(node.url, token=token)

    node, name = cluster.start(alice)
    engine_in_wheel(tmp_path)
    pip = ".notebook-env/bin/pip"
    assert node.cli("job", "exec", name, "--", pip, "install", "--no-index", "-f", tmp_path, "chatty").returncode == 0
    cluster.stop_it_and_fill_its_node()
    node.call("POST", "/v1/nodes/n2/uncordon", {})

    ask_for_notebook(tab)
    expect(region(tab, "Status")).to_contain_text("packages")
    tab.get_by_role("button", name="Move to n2").click()
    wait_for_jupyterlab(tab)
    output = run_cell(tab, f"%pip install --no-index -f {tmp_path} -r requirements-moved-1.txt")
    expect(output).to_contain_text("Successfully installed chatty")
    assert node.replica(name)["node"] == "n2"

    # A link without her token cannot change where the way home leads.
    tab.goto(urljoin(tab.url, f"/s/{name}/static/open.html?home=http://127.0.0.1:1/#wrong"))
    wait_for_jupyterlab(tab)
    home = tab.get_by_role("link", name="gpulayer home")
    expect(home).to_have_attribute("href", address_of(node))
    home.click()
    expect(region(tab, "Your notebook").get_by_role("button", name="Stop")).to_be_visible()


@pytest.mark.skipif(shutil.which("jupyter-lab") is None, reason=".ci/run full programs installs JupyterLab")
def test_the_advised_run_of_jupyter_lab_opens_in_the_project(tab, stack, tmp_path):
    node = Daemon(tmp_path / "node", config=ONE_GPU)
    stack.callback(node.end)
    project = stack.enter_context(closing(Project(node.start(), tmp_path / "project")))
    (project.directory / "myproject.py").write_text("import os\nGPU = os.environ['CUDA_VISIBLE_DEVICES']\n")
    settings = {"allow_root": True, "open_browser": False, "port": free_port()}
    (tmp_path / "jupyter_server_config.json").write_text(json.dumps({"ServerApp": settings}))
    env = {"JUPYTER_CONFIG_DIR": str(tmp_path), "JUPYTER_RUNTIME_DIR": str(tmp_path)}

    with open(printed := tmp_path / "printed", "w") as output:
        command = project.start("run", "jupyter", "lab", env=env, stderr=output)
    tab.goto(wait_for(lambda: re.search(r"http://127\S+token=\w{48}", printed.read_text()), what=printed.read_text)[0])
    wait_for_jupyterlab(tab)
    tab.locator(".jp-LauncherCard[data-category=Notebook]:visible").first.click()
    expect(tab.get_by_text("| Idle")).to_be_visible()
    tab.locator(".jp-Cell .cm-content").fill("import myproject; myproject.GPU")
    tab.keyboard.press("Shift+Enter")
    expect(tab.locator(".jp-OutputArea").first).to_contain_text(re.compile("'(0|GPU-a)'"))

    tab.get_by_role("menuitem", name="File").click()
    tab.get_by_role("menuitem", name="Shut Down", exact=True).click()
    tab.get_by_role("button", name="Shut Down", exact=True).click()
    assert command.wait(SECONDS_MAX) == 0
