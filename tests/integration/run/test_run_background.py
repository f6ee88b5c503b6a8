"""A job from `gpulayer run` lasts as long as the processes that its command has left are computing."""

import shlex
import time
from contextlib import closing

import pytest

from gpulayer.shim.background import IDLE_SECONDS_MAX
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import wait_for
from tests.integration.running import PYTHON, UNTIL_GO, Project

pytestmark = pytest.mark.shared_daemon

# Computes until the file `go` exists, and then writes more than a client's window to the job's own output.
TRAINING = """
import os, sys
while not os.path.exists("go"):
    pass
sys.stderr.write(("x" * 999 + "\\n") * 3000)
print("trained")
"""
IN_BACKGROUND = f"nohup {shlex.join([*PYTHON, TRAINING])} > result &"


def wait_for_background(daemon, job):
    wait_for(lambda: (daemon.replica(job)["reason"] or {}).get("code") == "background_work")


def test_the_client_returns_and_the_job_lasts_until_its_background_work_is_done(project, daemon):
    code, output, errors = project.run("--name", "all", "sh", "-c", f"{IN_BACKGROUND} echo started")
    assert (code, output, "job all goes on" in errors) == (0, b"started\n", True)
    wait_for_background(daemon, "all")
    assert "still computing" in daemon.cli("job", "status", "all").stdout
    project.go()
    assert daemon.wait_ended("all")["state"] == "succeeded"
    assert (project.directory / "result").read_text() == "trained\n"


@pytest.mark.full
def test_a_terminal_gets_its_prompt_back_and_cancel_stops_the_work(project, daemon):
    (project.directory / "all.sh").write_text(IN_BACKGROUND)
    screen = project.screen("$GL run --name shown sh all.sh")
    screen.expect("job shown goes on")
    assert screen.exit_code() == 0
    again = project.screen("$GL job attach shown")
    again.expect("job shown goes on")
    daemon.cli("job", "cancel", "shown")
    assert daemon.wait_ended("shown")["state"] == "cancelled"


@pytest.mark.full
def test_a_timeout_ends_background_work_and_is_no_success(project, daemon):
    project.queue("--name", "late", "--timeout", "3s", "sh", "-c", IN_BACKGROUND)
    status = daemon.wait_ended("late")
    assert (status["state"], status["replicas"][0]["reason"]["code"]) == ("failed", "timeout")


@pytest.mark.full
def test_a_command_that_fails_takes_its_background_work_with_it(project):
    code, _, errors = project.run("sh", "-c", f"{IN_BACKGROUND} exit 3")
    assert (code, "stopping what the command has left" in errors) == (3, True)


@pytest.mark.full
def test_submit_ends_with_its_command(project, daemon):
    job = daemon.batch(["sh", "-c", IN_BACKGROUND])
    assert daemon.wait_ended(job)["state"] == "succeeded"
    assert "in the background" in daemon.cli("job", "status", job).stdout


@pytest.mark.full
def test_work_on_the_gpu_alone_outlasts_a_daemon_and_ends_after_an_idle_minute(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env()).start()
    with closing(Project(daemon, tmp_path / "project")) as project:
        job = project.queue("sh", "-c", f"sleep 300 & echo $! > pid; {UNTIL_GO}")
        nvml.processes(0, {int(project.wait_file("pid")): 1000})
        nvml.use(0, 90, 1000)
        project.go()
        wait_for_background(daemon, job)
        daemon.kill9()
        wait_for_background(daemon.start(), job)
        nvml.processes(0, {})
        nvml.use(0, 0)
        time.sleep(IDLE_SECONDS_MAX - 10)
        assert daemon.replica(job)["state"] == "ready"
        assert daemon.wait_ended(job)["state"] == "succeeded"
        assert "in the background (sleep)" in daemon.cli("job", "status", job).stdout
