"""Roll a service back from its page, in Chromium."""

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from tests.integration.programs import PYTHON
from tests.serving.trainings import written
from tests.ui.browser import sign_in
from tests.ui.steps import follow

LISTEN = "import os, signal, socket; s = socket.create_server(('', int(os.environ['PORT']))); signal.pause()"


@pytest.mark.full
def test_the_page_says_what_a_rollback_has_kept_and_restores_the_earlier_weights(page, make_daemon, tmp_path):
    daemon = make_daemon().start()
    old, new = ([str(written(tmp_path / name, {"w": name.encode()}))] for name in ("old", "new"))
    job = daemon.client().submit(gl.service([*PYTHON, "-c", LISTEN], name="web", weights=old, expose=True, public=True))
    first = job.spec()["weights"]
    for changes in ({"weights": new}, {"public": None, "private": True}):
        job.update(min_healthy=0, **changes)
        daemon.wait_job("web", lambda status: status["state"] == "running" and status["rollout"] is None)
    sign_in(page, daemon, "admin", "/jobs/web")
    dialog = page.get_by_role("dialog")

    def confirm(label, note):
        page.get_by_role("button", name=label, exact=True).click()
        dialog.get_by_role("button", name=label, exact=True).click()
        expect(dialog).to_contain_text(note)
        dialog.get_by_role("button", name="Close").click()

    confirm("Roll back", "to widen it, run gpulayer job update web --public --unset private")
    follow(page, "Revisions")
    confirm("Restore weights", "web returns to the weights of revision 1")
    assert (job.spec()["weights"], job.spec()["private"]) == (first, True)


@pytest.mark.full
def test_the_page_promotes_a_canary_and_names_the_target_of_a_rollback_that_it_offers_only_once(page, make_daemon):
    daemon = make_daemon().start()
    job = daemon.client().submit(gl.service([*PYTHON, "-c", LISTEN], name="web", replicas=2, spread="any"))
    job.endpoints(wait=30)
    job.update(env={"A": "1"}, canary=1, min_healthy=0)
    sign_in(page, daemon, "admin", "/jobs/web")
    dialog = page.get_by_role("dialog")
    expect(page.get_by_text("1 of 2 replicas at revision 2").first).to_be_visible(timeout=30_000)

    for label, title, revision in (("Promote", "revision 2 of web", 2), ("Roll back", "back to revision 1", 3)):
        page.get_by_role("button", name=label, exact=True).first.click()  # the rollout's panel repeats the button
        expect(dialog).to_contain_text(title)
        dialog.get_by_role("button", name=label, exact=True).click()
        daemon.wait_job("web", lambda each, wanted=revision: (each["state"], each["revision"]) == ("running", wanted))
    expect(page.get_by_role("button", name="Roll back", exact=True)).to_have_count(0)
    follow(page, "Revisions")
    expect(page.get_by_text("restores revision 1")).to_be_visible()
