"""A job from `gpulayer run` lasts as long as the processes that its command has left are computing."""

import shlex
import time
from contextlib import closing

import pytest

from gpulayer.core.agent.notebooks import SETTLE_SECONDS
from gpulayer.shim.background import IDLE_SECONDS_MAX
from tests.compat.release import extract, upgrade
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import ENDED, wait_for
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
# Like `aws s3 sync`, it computes for a moment. Each round adds a line to the file `uploads`.
UPLOAD = shlex.join([*PYTHON, "import time\nwhile time.process_time() < 0.3: pass\nprint('uploaded')"])
WITH_UPLOADS = f"while :; do {UPLOAD} >> uploads; sleep 8; done & echo $! > pid; echo trained >> trainings"


def wait_for_background(daemon, job):
    wait_for(lambda: (daemon.replica(job)["reason"] or {}).get("code") == "background_work")


def wait_for_uploads(project, count):
    wait_for(lambda: project.wait_file("uploads").count("\n") >= count)


def time_out(project, job):
    assert project.cli("job", "update", job, "--timeout", "5s", "--detach")[0] == 0


def assert_succeeded_once_with_a_warning(project, job):
    assert project.daemon.job(job)["state"] == "succeeded"
    assert (project.directory / "trainings").read_text() == "trained\n"
    assert project.daemon.job(job)["warning_codes"] == ["background_stopped"]
    code, _, errors = project.cli("job", "wait", job)
    assert (code, "may be incomplete" in errors) == (0, True)


def test_an_upload_loop_does_not_turn_a_success_into_a_timeout(project):
    job = project.queue("--timeout", "1h", "--retries", "1", "sh", "-c", WITH_UPLOADS)
    waiting = project.queue("--after", job, "true")
    wait_for_uploads(project, 2)
    time_out(project, job)
    project.daemon.wait_ended(job)
    assert_succeeded_once_with_a_warning(project, job)

    later = project.queue("--after", waiting, "true")
    unrelated = project.queue("sh", "-c", "sleep 0.2 &")
    codes = [project.daemon.wait_ended(each)["warning_codes"] for each in (waiting, later, unrelated)]
    assert codes == [["background_stopped"], ["background_stopped"], []]


@pytest.mark.full
def test_work_that_never_computes_is_stopped_with_a_warning_that_only_its_followers_inherit(project, daemon):
    sweep = project.queue("--completions", "2", "sh", "-c", "if [ $GPULAYER_INDEX = 1 ]; then sleep 300 & fi")
    name = daemon.job(sweep)["name"]
    each = project.queue("--completions", "2", "--after-each", name, "true")
    followers = [project.queue("--after", f"{name}.{task}", "true") for task in (0, 1)]
    assert [daemon.wait_ended(job)["warning_codes"] for job in followers] == [[], ["background_stopped"]]
    assert [warning["replicas"] for warning in daemon.wait_ended(each)["warnings"]] == ["1"]


@pytest.mark.full
def test_an_upload_loop_keeps_the_gpu_for_only_five_minutes(project, daemon):
    job = project.queue("sh", "-c", WITH_UPLOADS)
    wait_for(lambda: daemon.job(job)["state"] in ENDED, 400)
    assert_succeeded_once_with_a_warning(project, job)


@pytest.mark.full
def test_a_preemption_requeues_a_job_whose_background_work_mostly_sleeps(project, daemon):
    job = project.queue("--gpus", "2", "--preemptible", "sh", "-c", WITH_UPLOADS)
    wait_for_uploads(project, 2)
    assert project.run("--priority", "90", "true")[0] == 0
    wait_for(lambda: project.wait_file("trainings") == "trained\n" * 2 or daemon.job(job)["state"] in ENDED)
    status = daemon.job(job)
    assert (status["state"] in ENDED, status["warning_codes"]) == (False, [])
    daemon.cli("job", "cancel", job)
    daemon.wait_ended(job)


@pytest.mark.full
def test_a_timeout_stays_one_if_a_sleeping_process_has_the_gpu_open(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env()).start()
    with closing(Project(daemon, tmp_path / "project")) as project:
        job = project.queue("sh", "-c", WITH_UPLOADS)
        nvml.processes(0, {int(project.wait_file("pid")): 1000})
        wait_for_uploads(project, 3)
        time_out(project, job)
        daemon.wait_replica(job, lambda replica: (replica["reason"] or {}).get("code") == "timeout")
        nvml.processes(0, {})
        assert daemon.wait_ended(job)["state"] == "failed"


@pytest.mark.full
def test_background_work_under_a_shim_of_0_7_finishes_after_an_upgrade(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    release = extract("0.7.0")
    daemon = release.start(make_daemon(env=nvml.env()))
    with closing(Project(daemon, tmp_path / "project")) as project:
        job = project.queue("sh", "-c", f"{IN_BACKGROUND} echo $! > pid")
        nvml.processes(0, {int(project.wait_file("pid")): 1000})
        wait_for_background(daemon, job)
        wait_for_background(upgrade(daemon), job)
        time.sleep(SETTLE_SECONDS + 5)  # the daemon reports the open GPU, in a request that this shim does not know
        assert release.runs_shims_of(daemon)
        nvml.processes(0, {})
        project.go()
        assert daemon.wait_ended(job)["state"] == "succeeded"
        assert (project.directory / "result").read_text() == "trained\n"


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
