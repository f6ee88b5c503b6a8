"""The home page of a student and of an admin, on a host whose two GPUs are held."""

import re

import pytest
from playwright.sync_api import expect

from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon
from tests.integration.local_cluster import SLEEP
from tests.integration.programs import sh
from tests.ui.axe import serious_findings
from tests.ui.browser import sign_in
from tests.ui.steps import CHAT_ENGINE, MARKUP, act, follow, region

LONG_NAME = "ablation-of-the-second-attention-layer"


def row_in(page, card, name):
    return region(page, card).get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))


@pytest.fixture
def lab():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        for name in ("ann", "bob"):
            accounts.add(name)
        driver = FakeNvml(home, gpus=3)
        daemon = Daemon(home / "node", command=accounts.command(), env=driver.env())
        try:
            yield daemon.start(), driver
        finally:
            daemon.end()
            driver.remove_locks()


@pytest.mark.root
def test_a_student_sees_her_own_things_and_only_the_problems_that_affect_her(page, lab):
    daemon, driver = lab
    ann, bob = UserOf(daemon, "ann"), UserOf(daemon, "bob")
    driver.fault(2, "lost")
    daemon.client().set_policy(limits={"gpu_hours_per_month": 200})
    daemon.wait_ready(daemon.submit(CHAT_ENGINE, name="llm", model="org/llm", env={"NOTES": "."}, shared=True))
    bob.submit(sh("exit 1"), "service", name="demo")
    daemon.wait_ended(ann.submit(sh(f"exit 3 # {MARKUP}"), name="yesterday"))
    daemon.wait_job("demo", lambda job: job["crash_looping"])
    problems = {each["code"] for each in daemon.call("GET", "/v1/overview")["problems"]}
    assert problems == {"gpu_fault", "crash_loop"}

    sign_in(page, daemon, "user", user="ann")
    expect(region(page, "GPU-hours")).to_contain_text("200 left")
    expect(region(page, "Free GPUs")).to_contain_text("2 of 3")
    expect(row_in(page, "Your jobs", "yesterday")).to_contain_text("failed")
    expect(region(page, "Your jobs")).to_contain_text("<img class=injected")
    expect(page.locator("main")).not_to_contain_text(re.compile("crash|leader|cgroup|Problems"))

    daemon.wait_replica(bob.submit(SLEEP, name="train", gpus=2, timeout_seconds=5430), lambda each: each["pid"])
    ann.submit(SLEEP, name="first", gpus=2)
    ann.submit(SLEEP, name="second", gpus=2)
    first = row_in(page, "Your jobs", "first")
    expect(first).to_contain_text(re.compile("Waiting for a GPU.*1st in the queue.*within 1h"))
    expect(row_in(page, "Your jobs", "second")).to_contain_text("2nd in the queue")
    expect(first.get_by_text("2 needed")).to_be_hidden()
    first.get_by_text("Waiting for a GPU").click()
    expect(first.get_by_text("2 needed")).to_be_visible()
    # The broken GPU now makes her wait longer.
    expect(region(page, "Problems that may affect you").get_by_role("listitem")).to_have_text([re.compile("GPU fault")])
    assert serious_findings(page) == []

    follow(page, "Chat with org/llm")
    expect(region(page, "Chat")).to_contain_text("org/llm")


def test_the_queue_has_the_schedulers_order_and_a_sweeps_task_can_be_stopped(page, make_daemon):
    daemon = make_daemon(config=TWO_GPUS).start()
    sweep = daemon.batch(SLEEP, name="sweep", gpus=1, completions=7)
    daemon.wait_job(sweep, lambda job: job["tasks"]["running"] == 2)
    token = daemon.call("POST", "/v1/tokens", {"role": "submit", "user": "ann"})["token"]
    body = {"kind": "batch", "name": LONG_NAME, "command": SLEEP, "gpus": 2}
    daemon.call("POST", "/v1/jobs", body, headers={"Authorization": f"Bearer {token}"})

    sign_in(page, daemon, "admin")
    # Ann holds no GPU, so her job goes before the older one.
    rows = region(page, "Queue").locator("tbody tr")
    expect(rows).to_have_text([re.compile(f"^1{LONG_NAME}.*ann"), re.compile("^2sweep.*5 tasks")])
    name = rows.first.get_by_role("link").first
    assert name.evaluate("(link) => link.scrollWidth <= link.clientWidth")
    page.emulate_media(color_scheme="dark")
    assert serious_findings(page) == []

    follow(page, "sweep")
    running = region(page, "Tasks in progress, and the latest failures").locator("tbody tr").first
    act(page, "Stop", f"gpulayer job stop {sweep}.0", within=running, confirm="Stop task")
    act(
        page,
        "Stop a task",
        f"gpulayer job stop {sweep}.6",
        value="6",
        within=region(page, "Tasks"),
        confirm="Stop task",
    )
    expect(page.locator(".tasks .cancelled")).to_have_count(2)
    assert daemon.job(sweep)["task_indices"]["cancelled"] == "0,6"
