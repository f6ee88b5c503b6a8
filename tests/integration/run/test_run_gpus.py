"""`gpulayer run` says when a job does not get the GPU that its user expects, or could never get one."""

import shlex
import subprocess
import sys
from contextlib import closing

import pytest

from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import wait_for
from tests.integration.running import UNTIL_GO, Project

RUN = shlex.join([sys.executable, "-m", "gpulayer", "run"])
shared = pytest.mark.shared_daemon


@shared
def test_an_overridden_choice_of_gpus_and_a_likely_mistake_are_named(project):
    code, _, errors = project.run("--gpus", "1", "sh", "-c", "CUDA_VISIBLE_DEVICES=0 true", env=chosen("3"))
    assert code == 0
    assert "this shell's CUDA_VISIBLE_DEVICES=3 does not apply" in errors
    assert "CUDA_VISIBLE_DEVICES=0 overrides" in errors


@shared
@pytest.mark.full
def test_a_choice_of_gpus_that_is_passed_on_applies(project):
    _, output, errors = project.run(
        "--env", "CUDA_VISIBLE_DEVICES", "printenv", "CUDA_VISIBLE_DEVICES", env=chosen("3")
    )
    assert (output, "does not apply" in errors, "=3 overrides" in errors) == (b"3\n", False, True)


def chosen(gpus):
    return {"CUDA_VISIBLE_DEVICES": gpus}


@pytest.mark.full
def test_the_attached_client_says_that_the_job_uses_another_gpu(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=2)
    with closing(Project(make_daemon(env=nvml.env()).start(), tmp_path / "project")) as project:
        with open(tmp_path / "errors", "w") as errors:
            client = project.start("run", "sh", "-c", f"echo $$ $GPULAYER_GPU_UUIDS > pid; {UNTIL_GO}", stderr=errors)
        pid, uuid = project.wait_file("pid").split()
        nvml.processes(1 - nvml.uuids.index(uuid), {int(pid): 500})
        wait_for(lambda: "which it does not hold" in (tmp_path / "errors").read_text())
        project.go()
        assert client.wait() == 0
        assert (tmp_path / "errors").read_text().count("which it does not hold") == 1


@shared
def test_inner_runs_borrow_the_gpu_of_their_parent_one_at_a_time(project):
    inner = f"{RUN} --env CODE=7 sh -c 'mkdir busy && sleep 0.3 && rmdir busy; echo $CUDA_VISIBLE_DEVICES; exit $CODE'"
    script = f"echo $CUDA_VISIBLE_DEVICES; {inner} & {inner}; code=$?; wait; exit $code"
    code, output, errors = project.run("--gpus", "2", "--wait", "15s", "--name", "outer", "sh", "-c", script)
    both, *borrowed = output.decode().split()
    assert (code, borrowed) == (7, [both.split(",")[0]] * 2)
    assert errors.count("borrows the GPU of the job outer") == 2
    assert "mkdir" not in errors


@shared
@pytest.mark.full
def test_an_inner_run_borrows_only_if_it_must_and_can(project):
    show = "printenv GPULAYER_JOB_NAME"
    assert project.run("sh", "-c", f"{RUN} --name inner {show}") == (0, b"inner\n", "")
    nested = project.run("--gpus", "2", "--wait", "15s", "--name", "outer", "sh", "-c", f"{RUN} {RUN} {show}")
    assert nested[:2] == (0, b"outer\n")
    code, _, errors = project.run("--gpus", "2", "sh", "-c", f"{RUN} --timeout 1h --wait 1s true")
    assert code == 124
    assert "cannot borrow its GPU because of --timeout" in errors


@shared
def test_a_pipe_between_two_runs_that_need_the_same_gpu_is_explained(project, tmp_path):
    line = f"{RUN} --gpus 2 sh -c '{UNTIL_GO}' | cat | {RUN} --gpus 2 sh -c '{UNTIL_GO}'"
    with open(tmp_path / "errors", "w") as errors:
        shell = subprocess.Popen(
            line, shell=True, cwd=project.directory, env=project.env, stdin=subprocess.DEVNULL, stderr=errors
        )
    try:
        wait_for(lambda: "another gpulayer run in the same pipe" in (tmp_path / "errors").read_text())
    finally:
        project.go()
        shell.wait(30)
