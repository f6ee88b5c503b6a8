"""A script waits, cancels and reads failures without polling, and without parsing prose."""

import json
import sys
import time
from contextlib import closing

import pytest

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.running import Project
from tests.integration.team import Colleague

pytestmark = [pytest.mark.shared_daemon, pytest.mark.filterwarnings("ignore::gpulayer.JobWaits")]
SLEEP = ["sleep", "600"]


@pytest.fixture
def project(daemon, tmp_path):
    with closing(Project(daemon, tmp_path)) as made:
        yield made


def test_a_wait_takes_the_callers_live_batch_jobs_and_says_why_they_wait(daemon, project):
    Colleague(daemon, "bob", "submit").client.submit(gl.batch(SLEEP, name="lr-bob"))
    daemon.submit(SLEEP, name="lr-service", port=False)
    blocker = daemon.batch(SLEEP, gpus=2)
    daemon.wait_ended(daemon.batch(["false"], name="lr-early"))
    slow = daemon.batch(SLEEP, name="lr-slow")
    daemon.batch(["sh", "-c", "echo 'torch.OutOfMemoryError: CUDA out of memory.'; exit 1"], name="lr-big", gpus=1)

    first = project.start("job", "wait", "--any", "lr-*")
    every = project.start("job", "wait", "--mine", "--json")
    for waiter in (first, every):
        assert b"job lr-big is waiting: " in waiter.stderr.readline()
    assert b"had failed before, and are not waited for: lr-early" in every.stderr.readline()
    daemon.cancel(blocker)
    assert (first.stdout.read(), first.wait()) == (b"lr-big\n", 1)
    with pytest.raises(gl.WaitTimeout):
        daemon.client().wait_any([daemon.client().job(slow)], timeout=0.1)
    daemon.cancel(slow)

    statuses = json.loads(every.stdout.read())
    assert [each["failure"] for each in statuses] == [None, None, "gpu_out_of_memory"]
    assert (statuses[2]["reason"]["code"], every.wait()) == ("exit_nonzero", 1)
    assert project.cli("job", "wait", "--any", "lr-*")[:2] == (4, b"")
    assert project.cli("job", "wait", "rl-*")[0] == 4


def test_cancel_goes_on_after_an_ended_job_and_a_pattern_takes_only_the_callers_own(daemon):
    bobs = Colleague(daemon, "bob", "submit").client.submit(gl.batch(SLEEP, name="c-bob"))
    daemon.wait_ended(daemon.batch(["true"], name="b"))
    since = time.time()
    jobs = [daemon.batch(SLEEP, name=name) for name in ("a", "c-1")]
    assert [each["name"] for each in daemon.client().jobs("all", since=since)] == ["c-1", "a"]
    assert daemon.cli("job", "cancel", "a", "d-*").returncode == 4

    done = daemon.cli("job", "cancel", "b", "a", "c-*")
    assert done.returncode == 5
    assert "job b has already ended" in done.stderr
    assert [daemon.wait_ended(job)["state"] for job in jobs] == ["cancelled"] * 2
    assert bobs.status()["ended_at_utc"] is None


def test_a_submit_names_its_job_first_and_a_repeat_says_that_it_still_runs(daemon, project):
    killed = project.start("submit", "--", *SLEEP)
    assert killed.stderr.readline().startswith(b"gpulayer: submitted as sleep (j-")
    killed.kill()
    daemon.wait_ready("sleep")
    assert "the same command is still running as sleep" in project.cli("submit", "--detach", "--", *SLEEP)[2]
    assert daemon.client().submit_document(gl.batch(["sleep", "601"]))["notes"] == []


def test_a_tail_shows_a_progress_bar_as_a_terminal_does(daemon, project):
    bar = "".join(f"\r{step:5} {'█' * 20}" for step in range(10_000))
    (project.directory / "text").write_text("".join(f"line {n}\n" for n in range(30)) + bar + "\ndone\r\n")
    job = daemon.batch(["cat", str(project.directory / "text")])
    daemon.wait_ended(job)
    lines = project.cli("job", "logs", job, "--tail", "5")[1].decode().split("\n")
    assert lines[:4] == ["line 28", "line 29", f" 9999 {'█' * 20}", "done\r"]
    assert bar.encode() in project.cli("job", "logs", job)[1]


def test_a_spent_budget_holds_back_new_work_until_it_is_raised(daemon):
    alice = Colleague(daemon, "alice", "submit")
    daemon.cli_json("policy", "set", "--owner", "alice", "--gpu-hours", "0.0002/month")
    running = alice.client.submit(gl.batch(SLEEP, gpus=1))
    wait_for(lambda: any(event["kind"] == "gpu_hours.spent" for event in alice.client.events()))

    submitted = alice.client.submit_document(gl.batch([sys.executable, "-c", ""], gpus=1))
    assert submitted["warning"]["code"] == "gpu_hours_spent"
    assert daemon.wait_ended(daemon.batch(["true"], gpus=1))["state"] == "succeeded"
    status = daemon.job(submitted["id"])
    assert status["state"] == "waiting"
    assert time.strftime("%Y-%m-01", time.gmtime(status["budget_renews_at_utc"])) in status["reason"]["text"]
    assert running.status()["state"] == "running"
    assert "0 of 0.0002 left" in alice.cli("whoami").stdout

    daemon.cancel(running.id)
    daemon.wait_ended(running.id)
    used = alice.client.allowance()["gpu_budget"]["gpu_hours_used"]
    [row] = [row for row in daemon.call("GET", "/v1/usage?by=owner")["rows"] if row["owner"] == "alice"]
    assert used == pytest.approx(row["gpu_hours"], abs=2e-6)
    alice.client.job(submitted["id"]).hold()
    daemon.client().set_policy(owner="alice", limits={"gpu_hours_per_month": used * 1.1})
    assert "over 80%" in alice.client.submit_document(gl.batch(["true"], gpus=1), begin="+1h")["notes"][0]
    alice.client.job(submitted["id"]).release()
    assert daemon.wait_ended(submitted["id"])["state"] == "succeeded"


def test_a_replacement_names_its_predecessor_and_not_limits_that_nobody_has_set(daemon):
    job = daemon.client().job(daemon.submit(["sh", "-c", "trap '' TERM; echo up; sleep 600"], name="slow", port=False))
    wait_for(lambda: daemon.output(job.id))
    job.stop(0)
    outlook = wait_for(lambda: job.status()["outlook"])
    job.cancel(force=True)
    assert [(each["name"], each["how"]) for each in outlook["in_the_way"]] == [("slow", "stopping")]
    assert "limits" not in outlook["text"]


def test_a_job_with_a_month_of_grace_is_stopped_in_order(daemon):
    job = daemon.batch(["sh", "-c", "trap 'exit 7' TERM; echo up; sleep 600 & wait"], stop_grace_seconds=30 * 86400)
    wait_for(lambda: daemon.output(job))
    daemon.cancel(job)
    assert daemon.wait_ended(job)["replicas"][0]["last_exit"]["code"] == 7


def test_a_loop_with_a_cursor_gets_each_job_once_also_if_it_has_ended_between_two_calls(daemon, tmp_path):
    def wait(*options, file="seen"):
        done = daemon.cli("job", "wait", "--any", "--cursor-file", str(tmp_path / file), "seen-*", *options)
        return done.returncode, done.stdout

    last = daemon.batch(["sleep", "600"], name="seen-last")
    for name, command in (("seen-good", "true"), ("seen-bad", "false")):
        daemon.wait_ended(daemon.batch([command], name=name))
    assert [wait(), wait(), wait("--timeout", "0.1s")] == [(0, "seen-good\n"), (1, "seen-bad\n"), (124, "")]
    daemon.cancel(last)
    assert [wait(), wait()] == [(1, "seen-last\n"), (4, "")]

    (tmp_path / "train.py").write_text("import torch\n")
    assert wait(file="train.py") == (2, "")
    assert (tmp_path / "train.py").read_text() == "import torch\n"
