"""A student without a budget, and an admin after her departure, in Chromium. JupyterLab is a stand-in."""

import pytest
from playwright.sync_api import expect

import gpulayer
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.conftest import TWO_GPUS
from tests.ui.browser import DESKTOP, sign_in
from tests.ui.notebook_steps import ask_for_notebook
from tests.ui.steps import act, region

pytestmark = pytest.mark.full
NAME = "notebook-ann"


@pytest.fixture
def node(make_daemon, tmp_path):
    node = make_daemon(config=TWO_GPUS, env=stand_in_index(tmp_path)).start()
    token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "ann"})["token"]
    gpulayer.connect(node.url, token=token).start_notebook(gpus=1)
    node.wait_ready(NAME)
    return node


def test_a_student_without_a_budget_opens_her_notebook_without_gpus(node, browser):
    node.client().job(NAME).scale(0)
    node.cli("policy", "set", "--owner", "ann", "--gpu-hours", "0/month")
    node.cli("cluster", "end-date", "ann", "+2d")
    # `page` would report the refused request as an error.
    with browser.new_context(viewport=DESKTOP) as context:
        tab = context.new_page()
        sign_in(tab, node, "submit", user="ann")
        expect(tab.get_by_text("A notebook with GPUs is stopped then")).to_be_visible()
        ask_for_notebook(tab)
        expect(tab.get_by_role("main").locator("form").get_by_role("alert")).to_contain_text("no GPU-hours left")
        with tab.expect_response("**/v1/notebook/link"):
            tab.get_by_role("button", name="Open without GPUs").click()
    assert node.replica(NAME)["devices"] == []


def test_a_refused_change_offers_no_button_that_would_end_the_running_kernels(node, browser):
    node.cli("policy", "set", "--owner", "ann", "--gpu-hours", "0/month")
    with browser.new_context(viewport=DESKTOP) as context:
        tab = context.new_page()
        sign_in(tab, node, "submit", user="ann")
        ask_for_notebook(tab, gpus=2)
        expect(tab.get_by_role("button", name="Open with the present GPUs")).to_be_visible()
        expect(tab.get_by_role("button", name="Open without GPUs")).to_be_hidden()


def test_an_admin_sees_the_notebook_of_a_suspended_student_and_stops_it(node, page):
    node.client().suspend_person("ann")
    sign_in(page, node, "admin", "/people", user="eve")
    notebooks = region(page, "Notebooks without an active owner")
    expect(notebooks).to_contain_text("live with 1 GPU")
    expect(notebooks).to_contain_text("B on n1")
    act(page, "Stop notebook", f"gpulayer job scale {NAME} 0", within=notebooks)
    expect(notebooks).to_contain_text("stopped")
