"""The morning's table in Chromium."""

import json

from playwright.sync_api import expect

from tests.ui.browser import sign_in
from tests.ui.steps import follow, region


def test_trials_are_ranked_compared_and_exported(page, make_daemon):
    daemon = make_daemon().start()
    for name, loss in (("worse", 0.5), ("better", 1e-12)):
        command = ["sh", "-c", "printenv R > $GPULAYER_RESULT", "--lr", name, "<b>x</b>"]
        result = json.dumps({"val": {"loss": loss}, "<i>": "<img src=x>"})
        daemon.wait_ended(daemon.batch(command, name=name, env={"R": result}))
    daemon.client().set_policy(limits={"gpu_hours_per_month": 200})
    sign_in(page, daemon, "admin")
    follow(page, "Jobs")
    expect(page.get_by_text("200 of your 200 GPU-hours are left")).to_be_visible()
    follow(page, "Results")

    ranking = region(page, "Ranking")
    expect(ranking.get_by_role("link")).to_have_text(["better", "worse"])
    page.get_by_label("Order").select_option("Highest first")
    expect(ranking.get_by_role("link")).to_have_text(["worse", "better"])
    for name in ("worse", "better"):
        page.get_by_label(f"Compare {name}").check()
    expect(region(page, "Difference").locator("mark")).to_have_text(["worse", "better", "0.5", "1e-12"])
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    assert ",1e-12," in download.value.path().read_text().splitlines()[2]

    follow(page, "better")
    expect(region(page, "Result")).to_contain_text("<img src=x>")
