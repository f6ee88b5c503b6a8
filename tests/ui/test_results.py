"""The morning's table in Chromium."""

import csv
import json
import shlex
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from playwright.sync_api import expect

from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import Daemon
from tests.integration.running import AS_ACCOUNT, Project
from tests.ui.browser import sign_in
from tests.ui.steps import MARKUP, assert_shows_markup_as_text, follow, region

# The rows are made in the browser, because Playwright needs a minute to pass 100,000 of them.
ANSWER_WITH_SCORES = """text => {
    const [row, scores] = JSON.parse(text);
    const rows = scores.map((x, task) => ({ ...row, task, result: { x }, final: true }));
    const real = fetch;
    window.fetch = (path, options) =>
        path.startsWith("/v1/reported-results") ? Response.json({ rows, next: null }) : real(path, options);
}"""


def train(daemon, directory, name, result, *options):
    """Run a job in a project, whose script has the result in it."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "train.sh").write_text(f"echo {shlex.quote(json.dumps(result))} > $GPULAYER_RESULT\n")
    with closing(Project(daemon, directory)) as project:
        code, _, errors = project.run(*options, "--name", name, "sh", "train.sh")
    assert code == 0, errors


def options_of(page, label):
    return page.get_by_label(label, exact=True).locator("option")


def exported(page):
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    return download.value.path().read_text()


def assert_never_shows(page, *texts):
    shown = page.content() + exported(page)
    assert [text for text in texts if text in shown] == []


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
    expect(region(page, "Score over time")).to_contain_text("The lowest val.loss is 1e-12, from better")
    page.get_by_label("Higher is better").check()
    expect(region(page, "Score over time")).to_contain_text("The highest val.loss is 0.5, from worse")
    expect(ranking.get_by_role("link")).to_have_text(["worse", "better"])
    for name in ("worse", "better"):
        page.get_by_label(f"Compare {name}").check()
    expect(region(page, "Difference").locator("mark")).to_have_text(["0.5", "1e-12", "worse", "better"])
    expect(region(page, "Difference")).to_contain_text("there is no snapshot of worse or better")
    expect(region(page, "Difference").locator(".copyable")).to_have_count(0)
    assert ",1e-12," in exported(page).splitlines()[2]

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

    page.get_by_role("button", name="Show 1 run without f1").click()
    expect(region(page, "Ranking").get_by_role("link")).to_have_text(["eval", "train", "train"])
    of_page = next(csv.DictReader(exported(page).splitlines()))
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


def test_two_runs_of_a_project_are_picked_in_the_plot_and_their_command_works(page, make_daemon, tmp_path):
    daemon = make_daemon().start()
    gpt, other_gpt = tmp_path / "new" / "gpt", tmp_path / MARKUP / "gpt"
    for accuracy in (0.4242, 0.9):
        train(daemon, gpt, "trial", {"accuracy": accuracy}, "--snapshot")
    train(daemon, other_gpt, "other", {MARKUP: -1})
    sign_in(page, daemon, "read", "/results")
    expect(options_of(page, "Project")).to_have_text(["All projects", f"{MARKUP}/gpt", "new/gpt"])
    expect(options_of(page, "Score")).to_have_text([MARKUP, "accuracy"])
    page.get_by_label("Score", exact=True).select_option(MARKUP)
    assert_shows_markup_as_text(page, region(page, "Score over time"))

    page.get_by_label("Project").select_option(str(gpt))
    expect(options_of(page, "Score")).to_have_text(["accuracy"])
    expect(page.get_by_label("Higher is better")).to_be_checked()
    expect(region(page, "Score over time")).to_contain_text("When the run ended")
    plot = page.get_by_role("application")
    # The later and better run is in the upper right corner.
    box = plot.bounding_box()
    plot.click(position={"x": 0.96 * box["width"], "y": 0.04 * box["height"]})
    expect(plot).to_contain_text("trial: 0.9, rank 1")
    page.keyboard.press("ArrowLeft")
    page.keyboard.press("Enter")
    printed = region(page, "Difference").locator(".copyable code").inner_text()
    done = daemon.cli(*shlex.split(printed)[1:])
    assert done.returncode == 0, done.stderr
    assert """-echo '{"accuracy": 0.4242}'""" in done.stdout
    assert """+echo '{"accuracy": 0.9}'""" in done.stdout

    page.get_by_role("button", name="Sign out").click()
    sign_in(page, daemon, "user", "/results", user="bob")
    expect(page.get_by_text("No job that you can see has reported a score")).to_be_visible()
    assert "gpt" not in page.content()


def test_each_task_of_a_sweep_has_its_own_end(make_daemon):
    daemon = make_daemon().start()
    command = ["sh", "-c", "echo {} > $GPULAYER_RESULT"]
    ended = daemon.wait_ended(daemon.batch(command, completions=2, parallelism=1, name="sweep"))
    daemon.batch(["true"], name="waits", gpus=1)
    waits, first, second = daemon.call("GET", "/v1/reported-results?state=all")["rows"]
    assert waits["ended_at_utc"] is None
    assert ended["submitted_at_utc"] < first["ended_at_utc"] < second["ended_at_utc"]


@pytest.mark.full
def test_a_task_whose_end_is_forgotten_is_plotted_and_compared_with_another_run(page, make_daemon, tmp_path):
    daemon = make_daemon().start()
    train(daemon, tmp_path / "gpt", "base", {"loss": 1}, "--snapshot")
    train(daemon, tmp_path / "gpt", "grid", {"loss": 2}, "--snapshot", "--detach", "--completions", "34")
    grid = daemon.wait_ended("grid")["id"]
    sign_in(page, daemon, "read", f"/results?job={grid}")
    expect(region(page, "Score over time")).to_contain_text("2 runs without a recorded end")
    page.get_by_role("button", name="Show all jobs").click()
    for name in ("base", "grid.0"):
        page.get_by_label(f"Compare {name}").check()
    printed = region(page, "Difference").locator(".copyable code").inner_text()
    assert """+echo '{"loss": 1}'""" in daemon.cli(*shlex.split(printed)[1:]).stdout


@pytest.mark.full
@pytest.mark.root
def test_each_of_two_users_sees_only_her_own_scores_and_projects(page):
    scores = {"alice": 0.424242, "bob": 0.737373}
    with ExitStack() as stack:
        home = stack.enter_context(open_directory())
        accounts = Accounts(home / "accounts")
        users = [accounts.add(name) for name in scores]
        daemon = Daemon(home / "node", command=accounts.command())
        stack.callback(daemon.end)
        daemon.start()
        for user in users:
            as_user = [*AS_ACCOUNT, f"--reuid={user.uid}", f"--regid={user.gid}"]
            token = UserOf(daemon, user.name).token
            env = {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token, "USER": user.name, "PATH": "/usr/bin:/bin"}
            project = user.home / f"{user.name}-thesis"
            subprocess.run([*as_user, "mkdir", project], check=True)
            result = json.dumps({f"{user.name}_loss": scores[user.name]})
            script = f"echo '{result}' > $GPULAYER_RESULT"
            run = [sys.executable, "-m", "gpulayer", "run", "--name", f"{user.name}-trial", "sh", "-c", script]
            subprocess.run([*as_user, *run], cwd=project, env=env, input=b"", check=True)

        for name, other in (("alice", "bob"), ("bob", "alice")):
            sign_in(page, daemon, "user", "/results", user=name)
            expect(region(page, "Score over time")).to_contain_text(f"{name}_loss is {scores[name]}")
            expect(options_of(page, "Project")).to_have_text(["All projects", f"{name}-thesis"])
            assert page.locator(".scatter .dots").get_attribute("d").count("M") == 1
            assert_never_shows(page, str(scores[other]), f"{other}_loss", f"{other}-thesis", f"{other}-trial")
            page.get_by_role("button", name="Sign out").click()


@pytest.mark.full
def test_the_plot_takes_any_scores_and_many_rows(page, make_daemon):
    daemon = make_daemon().start()
    daemon.wait_ended(daemon.batch(["true"], name="grid"))
    (real,) = daemon.call("GET", "/v1/reported-results?state=all")["rows"]
    sign_in(page, daemon, "read")
    expect(page.get_by_role("link", name="Jobs", exact=True).first).to_be_visible()
    results = f"{page.url}/results"
    card = region(page, "Score over time")

    def show(scores, row=real):
        page.goto(results)
        expect(page.get_by_text("has reported a score yet")).to_be_visible()
        page.evaluate(ANSWER_WITH_SCORES, json.dumps([row, list(scores)]))
        page.get_by_role("button", name="Refresh").click()
        expect(card).to_be_visible()
        assert not [word for word in ("NaN", "Infinity", "undefined") if word in card.inner_html()]

    for scores in ([0], [-3, -3], [1.7e308, -1.7e308], [5e-324, 0], [1, 1 + 2**-52], [-1, None, "text"]):
        show(scores)
    expect(card).to_contain_text("Not shown: 2 runs without this score")

    show([0.01, 0.1, 1e9])
    page.get_by_label("Logarithmic scale").check()
    expect(card.locator(".y span")).to_have_text(["1", "1000", "1e6", "1e9"])

    show([1], real | {"ended_at_utc": None})
    expect(card).to_contain_text("1 run without a recorded end")
    show([1], real | {"ended_at_utc": None, "state": "running"})
    expect(card).to_contain_text("1 unfinished run")

    show(range(100_000, 0, -1))
    expect(card).to_contain_text("The lowest x is 1, from grid.99999")
    assert card.locator(".dots").get_attribute("d").count("M") < 100
