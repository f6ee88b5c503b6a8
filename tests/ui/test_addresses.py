"""A choice survives tabs, links, a reload and Back, and a list of jobs does not hide that it is cut."""

import json
import re
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from playwright.sync_api import expect

from gpulayer.api.overview_builder import ENDED_MAX, WAITING_MAX
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon, wait_for
from tests.integration.programs import sh
from tests.ui.axe import serious_findings
from tests.ui.browser import address_of, sign_in
from tests.ui.steps import MARKUP, assert_shows_markup_as_text, follow, region

OTHERS = 300
# Task 3 has the highest accuracy and the lowest loss. Task 0, which a job's page shows by default, is the worst.
SWEEP = """i=$GPULAYER_INDEX
echo "output of $i"
mkdir out; echo "weights of $i" > out/model.bin
echo "{\\"lr\\": 0.0$((i + 1)), \\"accuracy\\": 0.$((i + 5)), \\"val_loss\\": 0.$((9 - i))}" > $GPULAYER_RESULT
"""


@pytest.fixture(scope="module")
def busy(tmp_path_factory):
    """A node on which ann's sweep has ended, and after it more jobs of another person than the overview has."""
    assert OTHERS > ENDED_MAX
    node = Daemon(tmp_path_factory.mktemp("busy"))
    try:
        node.start()
        token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "ann"})["token"]
        body = {"kind": "batch", "name": "lrsweep", "command": sh(SWEEP), "completions": 4, "parallelism": 4}
        node.wait_ended(call_with(token, node, "/v1/jobs", body)["id"])
        for number in range(OTHERS):
            # The node has no GPU, so the job costs no process.
            node.cancel(node.batch(["true"], name=f"other-{number}", gpus=1))
        wait_for(lambda: not node.call("GET", "/v1/jobs")["jobs"])
        yield node
    finally:
        node.end()


def call_with(token, node, path, body=None):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = Request(node.url + path, body and json.dumps(body).encode(), headers)
    with build_opener(ProxyHandler({})).open(request) as response:
        return json.load(response)


def tab(page, name):
    return page.locator("main .tabs").get_by_role("link", name=re.compile(f"^{name}"))


def test_a_sweeps_best_task_is_found_among_300_other_jobs_and_its_file_is_downloaded(page, busy):
    sign_in(page, busy, "submit", user="ann")
    follow(page, "Jobs")
    expect(tab(page, "Ended")).to_have_text(f"Ended {OTHERS + 1}")
    tab(page, "Mine").click()
    expect(page.locator("td.job a")).to_have_text(["lrsweep"])
    tab(page, "Ended").click()
    page.get_by_role("searchbox").fill("LRsw")
    expect(page.locator("td.job a")).to_have_text(["lrsweep"])
    follow(page, "lrsweep")
    follow(page, "Compare results")

    ranking = region(page, "Ranking")
    expect(ranking).to_contain_text("highest accuracy first")
    expect(ranking.get_by_role("row").nth(1)).to_contain_text(re.compile(r"lrsweep\.3.*lr 0\.04"))
    page.get_by_label("Score", exact=True).select_option("val_loss")
    expect(region(page, "Score over time")).to_contain_text("The lowest val_loss is 0.6, from lrsweep.3")
    ranking.get_by_role("link").first.click()

    expect(region(page, "Result of task 3")).to_contain_text("0.04")
    expect(region(page, "End of the output")).to_contain_text("output of 3")
    follow(page, "Logs")
    expect(page.locator(".log .stdout .text")).to_have_text(["output of 3"])
    follow(page, "Events")
    follow(page, "Files")
    follow(page, "out/")
    page.reload()
    with page.expect_download() as started:
        page.get_by_role("button", name="Download model.bin").click()
    assert Path(started.value.path()).read_bytes() == b"weights of 3\n"
    expect(region(page, "Files")).to_contain_text(re.compile(r"gpulayer job cp \S+\.3:out"))


@pytest.mark.full
def test_a_typed_task_stays_in_every_tab_until_it_is_cleared(page, busy):
    sign_in(page, busy, "admin", f"/jobs/{sweep_of(busy)}/logs")
    expect(page.locator(".log .stdout")).to_have_count(4)
    page.get_by_label("Task", exact=True).press_sequentially("2")
    expect(page.locator(".log .stdout .text")).to_have_text(["output of 2"])
    for name in ("Files", "Events", "Placement", "Summary", "Logs"):
        follow(page, name)
        expect(tab(page, name)).to_have_attribute("aria-current", "page")
        expect(page.locator(".heading")).to_contain_text("task 2")
        expect(page.get_by_text("Loading…")).to_have_count(0)
        assert not serious_findings(page)
    follow(page, "Events")
    expect(page.locator("td[data-label=Replica]", has_text="2").first).to_be_visible()
    expect(page.locator("td[data-label=Replica]", has_text=re.compile("[013]"))).to_have_count(0)
    follow(page, "Show all tasks")
    expect(page.locator("td[data-label=Replica]", has_text="3").first).to_be_visible()


def sweep_of(node):
    return node.call("GET", "/v1/jobs?state=all&owner=ann")["jobs"][0]["id"]


@pytest.mark.full
def test_each_score_keeps_its_direction_and_back_restores_the_comparison(page, busy):
    # A link of this form has one direction for the whole page.
    sign_in(page, busy, "admin", "/results?sort=lr&descending=yes")
    ranking = region(page, "Ranking")
    score = page.get_by_label("Score", exact=True)
    expect(ranking).to_contain_text("highest lr first")
    score.select_option("val_loss")
    expect(ranking).to_contain_text("lowest val_loss first")
    page.get_by_label("Higher is better").check()
    score.select_option("accuracy")
    page.get_by_label("Lower is better").check()
    expect(ranking).to_contain_text("lowest accuracy first")
    score.select_option("val_loss")
    expect(ranking).to_contain_text("highest val_loss first")

    for name in ("lrsweep.0", "lrsweep.2"):
        page.get_by_label(f"Compare {name}").check()
    page.get_by_role("button", name=f"Show {OTHERS} runs without val_loss").click()
    page.get_by_role("button", name="Show more").click()
    follow(page, "other-100")
    expect(page.get_by_role("heading", name="other-100")).to_be_visible()
    page.go_back()
    expect(ranking.get_by_role("link", name="other-100", exact=True)).to_be_visible()
    page.reload()
    expect(region(page, "Difference")).to_contain_text(re.compile(r"lrsweep\.0.*lrsweep\.2"))
    expect(ranking).to_contain_text("highest val_loss first")
    page.get_by_role("searchbox").fill("lrsweep")
    expect(ranking.get_by_role("link")).to_have_count(4)
    assert not serious_findings(page)


@pytest.mark.full
def test_the_ended_jobs_are_paged_to_the_last_and_a_failed_search_is_no_empty_list(page, busy):
    sign_in(page, busy, "read", "/jobs?state=ended")
    page.get_by_role("button", name="Show more (201 left)").click()
    page.get_by_role("button", name="Show more (1 left)").click()
    expect(page.locator("td.job a").last).to_have_text("lrsweep")
    page.get_by_role("searchbox").fill("other-29")
    expect(page.locator("td.job a")).to_have_count(11)
    assert not serious_findings(page)

    page.route("**/v1/jobs?*", lambda route: route.abort())
    page.get_by_role("searchbox").fill("lrsweep")
    expect(page.locator("main").get_by_role("alert")).to_contain_text("cannot be reached")
    expect(page.locator("td.job a")).to_have_count(0)
    expect(page.get_by_text("No job matches")).to_have_count(0)


@pytest.mark.full
def test_a_search_reaches_the_end_of_a_queue_that_the_overview_omits(page, make_daemon):
    node = make_daemon().start()
    for number in range(WAITING_MAX + 2):
        node.batch(["true"], name=f"queued-{number}", gpus=1)
    sign_in(page, node, "admin", "/jobs")
    expect(page.get_by_text("Up to 2 jobs at the end of the queue")).to_be_visible()
    page.get_by_role("searchbox").fill(f"queued-{WAITING_MAX + 1}")
    expect(page.locator("td.job a")).to_have_text([f"queued-{WAITING_MAX + 1}"])
    expect(page.get_by_text("cannot be listed")).to_have_count(0)


def test_a_search_finds_only_what_the_caller_may_see(busy):
    def found(text, token):
        return [job["name"] for job in call_with(token, busy, f"/v1/jobs?state=all&limit=1&match={text}")["jobs"]]

    reader = busy.call("POST", "/v1/tokens", {"role": "read"})["token"]
    student = busy.call("POST", "/v1/tokens", {"role": "user", "user": "bob"})["token"]
    for text in ("lrsweep", "ANN", "succeeded", sweep_of(busy)):
        assert found(text, reader) == found(text, student) == ["lrsweep"]
    assert found("model.bin", reader) == ["lrsweep"]
    assert found("model.bin", student) == []


def test_the_form_says_where_a_job_starts_and_back_restores_it_only_for_its_author(page, make_daemon, tmp_path):
    node = make_daemon().start()
    project = tmp_path / MARKUP
    project.mkdir()
    (project / "thesis.sh").write_text("echo written with $PASSWORD")
    sign_in(page, node, "submit", "/submit", user="ann")
    command = page.get_by_label("Command", exact=True)
    command.fill("sh thesis.sh")
    expect(page.locator("form")).to_contain_text("starts in an empty directory")
    page.get_by_label("Time limit in hours").fill("1.5")
    page.get_by_text("More options").click()
    page.get_by_label("Environment").fill("PASSWORD=hunter2")
    page.get_by_role("button", name="Submit job").click()
    expect(region(page, "End of the output")).to_contain_text("thesis.sh")

    page.go_back()
    expect(command).to_have_value("sh thesis.sh")
    expect(page.get_by_label("Environment")).to_be_visible()
    assert "hunter2" not in page.evaluate(
        "JSON.stringify([location.href, history.state, sessionStorage, localStorage])"
    )
    page.get_by_label("Working directory").fill(str(project))
    assert_shows_markup_as_text(page, page.locator("form .hint").first)
    expect(region(page, "Preview").locator(".copyable code")).to_contain_text("--timeout 5400s")
    assert not serious_findings(page)
    page.get_by_role("button", name="Submit job").click()
    expect(region(page, "End of the output")).to_contain_text("written with hunter2")
    assert node.call("GET", f"/v1/jobs/{page.url.rpartition('/')[2]}/spec")["timeout_seconds"] == 5400

    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("API token").fill(node.call("POST", "/v1/tokens", {"role": "submit", "user": "ann"})["token"])
    page.keyboard.press("Enter")
    expect(page.locator(".caller")).to_be_visible()
    page.go_back()
    expect(page).to_have_url(f"{address_of(node)}/submit")
    expect(command).to_have_value("")


@pytest.mark.full
def test_a_gpu_leads_to_its_running_task_and_a_window_of_usage_keeps_its_grouping(page, make_daemon):
    node = make_daemon(config=TWO_GPUS).start()
    script = 'echo "output of $GPULAYER_INDEX"; [ $GPULAYER_INDEX = 0 ] || sleep 600'
    job = node.batch(sh(script), name="sweep", gpus=1, completions=2)
    node.wait_job(job, lambda status: status["tasks"]["succeeded"] == 1 and status["tasks"]["running"] == 1)
    sign_in(page, node, "admin")
    expect(page.locator("a.gpu.held")).to_have_count(1)
    page.locator("a.gpu.held").click()
    expect(page.locator(".heading")).to_contain_text("task 1")
    page.get_by_label("Task", exact=True).clear()
    expect(page.get_by_role("link", name="Show all tasks")).to_have_count(0)
    page.get_by_label("Task", exact=True).fill("0")
    expect(region(page, "End of the output")).to_contain_text("output of 0")

    page.goto(f"{address_of(node)}/models/usage?by=model&q=llm")
    page.get_by_role("navigation", name="Window").get_by_role("link").last.click()
    expect(page).to_have_url(re.compile("usage-month"))
    expect(page.get_by_label("Group")).to_have_value("model")
    expect(page.get_by_role("searchbox")).to_have_value("llm")


@pytest.mark.full
def test_back_restores_the_form_that_serves_a_model(page, busy):
    page.route("**/v1/model-suggestions", lambda route: route.abort())
    sign_in(page, busy, "admin", "/models")
    page.get_by_text("More options").click()
    page.get_by_label("Engine arguments").fill("--max-model-len 4096")
    follow(page, "Nodes")
    expect(page.get_by_role("heading", name="Nodes", level=1)).to_be_visible()
    page.go_back()
    expect(page.get_by_role("textbox", name="Engine arguments")).to_have_value("--max-model-len 4096")
