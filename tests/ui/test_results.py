"""The morning's table in Chromium."""

import csv
import json
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.integration.running import Project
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


@pytest.mark.full
def test_an_evaluation_links_to_its_training_and_its_csv_follows_the_rules_of_the_command(page, make_daemon):
    daemon = make_daemon().start()
    result = json.dumps({"f1": 1, "a": "7b", "b": False, "c": "=1", "d": "007", "e": "mar-1", "f": "5 €"})
    train = daemon.batch(["true"], name="train")
    command = ["sh", "-c", "printenv R > $GPULAYER_RESULT"]
    daemon.wait_ended(daemon.batch(command, name="eval", after=[train], env={"R": result}))
    sign_in(page, daemon, "admin")
    follow(page, "Jobs")
    follow(page, "Results")

    expect(region(page, "Ranking").get_by_role("link")).to_have_text(["eval", "train", "train"])
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    of_page = next(csv.DictReader(download.value.path().read_text().splitlines()))
    of_command = next(csv.DictReader(daemon.cli("job", "list", "--all", "--csv").stdout.splitlines()))
    del of_page["gpu_hours"]  # JavaScript writes 0.0 as 0
    assert of_page.items() <= of_command.items()


@pytest.mark.full
def test_two_projects_are_told_apart(page, make_daemon, tmp_path):
    daemon = make_daemon().start()
    for name in ("bert", "gpt"):
        with closing(Project(daemon, tmp_path / name)) as project:
            project.run("--snapshot", "--name", name, "sh", "-c", """echo '{"f1": 1}' > $GPULAYER_RESULT""")
    ranking = ("job", "list", "--all", "--sort", "f1")
    assert "2 projects" in daemon.cli(*ranking).stderr
    of_gpt = daemon.cli(*ranking, "--json", "--directory", str(tmp_path / "gpt")).stdout
    assert [row["name"] for row in json.loads(of_gpt)] == ["gpt"]

    sign_in(page, daemon, "admin")
    follow(page, "Jobs")
    follow(page, "Results")
    page.get_by_label("Project").select_option(str(tmp_path / "gpt"))
    expect(region(page, "Ranking").get_by_role("link")).to_have_text(["gpt"])
