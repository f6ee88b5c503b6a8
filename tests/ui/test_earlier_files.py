"""Cancel a notebook, get its files back with one click, and give them away. JupyterLab is a stand-in here."""

import pytest
from playwright.sync_api import expect

import gpulayer
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.commands import run
from tests.integration.daemon import SECONDS_MAX
from tests.ui import axe
from tests.ui.browser import DESKTOP, address_of, sign_in
from tests.ui.steps import act

pytestmark = pytest.mark.full


def test_a_cancelled_notebooks_files_come_back_with_one_click(browser, make_daemon, tmp_path):
    node = make_daemon(env=stand_in_index(tmp_path)).start()
    old = node.cli_json("notebook")
    name = old["name"]
    run(node, "job", "exec", name, "--", "sh", "-c", "echo work > notes")
    bob = node.call("POST", "/v1/tokens", {"role": "submit", "user": "bob"})

    with browser.new_context(viewport=DESKTOP) as context:
        context.set_default_timeout(SECONDS_MAX * 1000)
        page = context.new_page()
        sign_in(page, node, "admin", f"/jobs/{name}/details", user=node.job(name)["owner"])
        act(page, "Cancel job", f"gpulayer job cancel {name}")
        expect(page.get_by_role("status")).to_contain_text("kept for 30 days")
        expect(page.get_by_text("kept until").first).to_be_visible()

        page.goto(f"{address_of(node)}/notebook")
        with page.expect_request("**/v1/notebook/link"):
            page.get_by_role("button", name="Open with the earlier files").click()
        assert run(node, "job", "exec", name, "--", "cat", "notes") == "work\n"

        page = context.new_page()
        sign_in(page, node, "admin", f"/jobs/{old['id']}")
        page.get_by_role("button", name="Hand over files").click()
        expect(page.get_by_role("list", name="These change hands:")).to_contain_text("notes")
        expect(page.get_by_role("dialog")).to_contain_text("values of --env change hands")
        assert not axe.SCRIPT.exists() or axe.serious_findings(page) == []
        page.get_by_label("New owner").fill("bob")
        page.get_by_role("button", name="Give", exact=True).click()
        expect(page.get_by_text("kept until released")).to_be_visible()
        assert node.job(old["id"])["owner"] == "bob"

        page = context.new_page()
        sign_in(page, node, "submit", f"/jobs/{old['id']}", user="bob")
        page.get_by_role("button", name="Copy into my notebook").click()
        expect(page.get_by_role("button", name="Rerun")).to_have_count(0)
        expect(page.get_by_text("job rerun")).to_have_count(0)
        dialog = page.get_by_role("dialog")
        copy = dialog.get_by_role("button", name="Copy into my notebook")
        copy.click()
        expect(dialog).to_contain_text("no notebook yet")
        assert not axe.SCRIPT.exists() or axe.serious_findings(page) == []

        own = gpulayer.connect(node.url, token=bob["token"]).start_notebook()["id"]
        node.wait_job(own, lambda status: status["ready"])
        run(node, "job", "exec", own, "--", "sh", "-c", "echo mine > notes")
        copy.click()
        expect(dialog).to_be_hidden()
        assert run(node, "job", "exec", own, "--", "cat", "notes", f"from-{name}/notes") == "mine\nwork\n"
        page.get_by_role("button", name="Copy into my notebook").click()
        copy.click()
        expect(dialog).to_contain_text(f"already has from-{name}")
