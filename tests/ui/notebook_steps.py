"""What a person does to open her notebook and to work in it.

Use a plain browser context: JupyterLab logs errors of its own, which `watched_page` would report.
"""

import re
import subprocess
import sys
from urllib.parse import urljoin

from playwright.sync_api import expect

from gpulayer.core.serving.environments import ENVIRONMENTS, JUPYTERLAB, packages_of
from gpulayer.runtime.host.pythons import choose_python
from tests.house.engine_locks import LOCKS
from tests.serving.serve_command import offline_index

# The first start on a node installs JupyterLab from the package index.
INSTALL_SECONDS = 240


def downloaded_jupyterlab(directory):
    """Fetch the real wheels, and return the variables with which a daemon in a closed network installs them."""
    pip = [sys.executable, "-m", "pip", "--python", choose_python().path]
    options = ["--quiet", "--only-binary", ":all:", "--dest", directory, "-c", LOCKS / ENVIRONMENTS[JUPYTERLAB].lock]
    subprocess.run(
        [*pip, "download", *options, *packages_of(JUPYTERLAB)], check=True, capture_output=True, timeout=INSTALL_SECONDS
    )
    return offline_index(directory)


def ask_for_notebook(page, gpus=None):
    """Fill in the form and send it. `page` is signed in to the web UI."""
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    page.goto(urljoin(page.url, "/ui/notebook"))
    if gpus is not None:
        page.get_by_role("combobox", name="GPUs", exact=True).select_option(str(gpus))
    page.get_by_role("button", name=re.compile("^(Open notebook|Restart and open)$")).click()


def wait_for_jupyterlab(page):
    expect(page.locator("#jp-main-dock-panel")).to_be_visible(timeout=INSTALL_SECONDS * 1000)
    expect(page.locator("#jupyterlab-splash")).to_be_hidden()


def open_notebook(page, gpus=None):
    """Go from the web UI to JupyterLab, in the same tab."""
    ask_for_notebook(page, gpus)
    wait_for_jupyterlab(page)


def run_cell(page, source):
    """Run code in a new notebook file, and return the locator of its output."""
    panels = page.locator(".jp-NotebookPanel")
    panel = panels.nth(panels.count())
    page.locator("#filebrowser [data-command='launcher:create']").first.click()
    page.locator(".jp-LauncherCard[data-category=Notebook]:visible").last.click()
    expect(panel.locator(".jp-Notebook-ExecutionIndicator[data-status=idle]")).to_be_visible()
    expect(page.get_by_text("Python 3 | Idle")).to_be_visible()
    panel.locator(".jp-Cell .cm-content").fill(source)
    page.keyboard.press("Shift+Enter")
    expect(panel.locator(".jp-InputPrompt").first).to_have_text("[1]:")
    # After a restart, JupyterLab would ask which kernel an unsaved file has.
    with page.expect_response(lambda response: response.request.method == "PUT" and "/contents/" in response.url):
        page.keyboard.press("Control+s")
        page.get_by_role("button", name=re.compile("^Rename")).click()
    return panel.locator(".jp-OutputArea").first
