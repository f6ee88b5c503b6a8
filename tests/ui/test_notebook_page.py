"""A student opens, stops and resumes her notebook in plain words. JupyterLab is a stand-in here."""

import re
import shutil
from contextlib import closing

import pytest
from playwright.sync_api import expect

import gpulayer
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.conftest import TWO_GPUS
from tests.integration.notebook_cluster import NotebookCluster
from tests.ui.axe import serious_findings
from tests.ui.browser import DESKTOP, address_of, sign_in
from tests.ui.steps import act, follow, region

NAME = "notebook-ann"
ENTRY_PAGE = f"**/s/{NAME}/static/open.html*"
JARGON = re.compile("gpulayer |replica|parked|stateful|job", re.IGNORECASE)


def assert_plain(page, state):
    expect(region(page, "Status")).to_contain_text(state)
    assert not JARGON.search(page.get_by_role("main").inner_text())


def test_a_student_waits_for_her_notebook_stops_it_and_resumes_it_with_one_click(browser, make_daemon, tmp_path):
    node = make_daemon(config=TWO_GPUS, env=stand_in_index(tmp_path)).start()
    node.batch(["sleep", "600"], name="train", gpus=2)
    # `page` would report the key in the fragment of the notebook's link.
    with browser.new_context(viewport=DESKTOP) as context:
        page = context.new_page()
        sign_in(page, node, "submit", "/notebook", user="ann")
        page.get_by_role("combobox", name="GPUs", exact=True).select_option(label="2 GPUs")
        page.get_by_role("button", name="Open notebook").click()
        assert_plain(page, "Place 1 of 1 in the queue")
        page.get_by_text("Details", exact=True).click()
        expect(page.get_by_text("0 of 2 GPUs free")).to_be_visible()
        node.cancel("train")
        page.wait_for_url(ENTRY_PAGE)
        bookmark = page.url

        page.goto(f"{address_of(node)}/notebook")
        assert_plain(page, "Running on n1 with 2 GPUs")
        act(page, "Stop", f"gpulayer job scale {NAME} 0", within=page.locator("main form"))
        assert_plain(page, "Stopped; your files are kept")

        page.goto(bookmark)
        expect(page.get_by_role("heading")).to_have_text("This notebook is stopped")
        page.get_by_role("link", name="Go to the web UI").click()
        assert_plain(page, "Stopped")

        page.goto(
            f"{address_of(node)}/jobs/{node.submit(['sleep', '600', '/notebook_server.py'], name='notebook-root')}"
        )
        expect(page.get_by_text("sleep 600").first).to_be_visible()  # a name alone makes no notebook
        page.goto(f"{address_of(node)}/jobs/{NAME}")
        expect(region(page, "Notebook")).to_contain_text("Ownerann")
        assert not JARGON.search(page.get_by_role("main").inner_text())
        follow(page, "Technical details")
        expect(page.get_by_text("notebook_server.py")).to_be_visible()

        follow(page, "Overview")
        expect(region(page, "Your notebook")).to_contain_text("Starts it with 2 GPUs")
        region(page, "Your notebook").get_by_role("button", name="Open notebook").click()
        page.wait_for_url(ENTRY_PAGE)
    assert len(node.replica(NAME)["devices"]) == 2


def test_a_notebook_whose_files_are_gone_starts_empty_only_by_its_button(browser, make_daemon, tmp_path):
    node = make_daemon(config=TWO_GPUS, env=stand_in_index(tmp_path)).start()
    with browser.new_context(viewport=DESKTOP) as context:
        page = context.new_page()
        sign_in(page, node, "submit", "/notebook", user="ann")
        page.get_by_role("button", name="Open notebook").click()
        page.wait_for_url(ENTRY_PAGE)
        page.goto(f"{address_of(node)}/notebook")
        assert_plain(page, "Running on n1")
        expect(page.get_by_role("button", name="Start empty")).to_have_count(0)

        shutil.rmtree(next(node.data_dir.glob("sandboxes/j-*/work")))
        node.cli("job", "restart", NAME)
        expect(region(page, "Status")).to_contain_text("Its files are missing")
        act(page, "Start empty", f"gpulayer job move {NAME} --empty", within=page.locator("main form"))
        assert_plain(page, "Running on n1")


@pytest.mark.full
def test_a_drain_names_the_notebook_that_it_stops_and_her_main_button_moves_it(browser, tmp_path):
    with closing(NotebookCluster(tmp_path)) as cluster, browser.new_context(viewport=DESKTOP) as context:
        page, admin = context.new_page(), context.new_page()

        def ann(node):
            return gpulayer.connect(node.url, token=sign_in(page, node, "submit", user="ann")["token"])

        node, name = cluster.start(ann)
        node.call("POST", "/v1/nodes/n2/uncordon", {})
        sign_in(admin, node, "admin", "/nodes/n1")
        admin.get_by_role("button", name="Drain").click()
        dialog = admin.get_by_role("dialog")
        expect(dialog.get_by_role("list", name="Stops and stays down")).to_contain_text(f"{name}.0 stops now")
        assert serious_findings(admin) == []
        dialog.get_by_role("button", name="Drain").click()

        for path in ("", "/notebook"):
            page.goto(address_of(node) + path)
            buttons = page.locator(".notebook-actions")
            expect(buttons.locator(".primary")).to_have_text("Move to n2 and open")
            expect(buttons.get_by_role("button", name="Stop")).to_be_visible()
            expect(page.get_by_text("cannot start")).to_have_count(0)
            assert serious_findings(page) == []
        buttons.locator(".primary").click()
        page.wait_for_url(ENTRY_PAGE)
        assert node.replica(name)["node"] == "n2"
