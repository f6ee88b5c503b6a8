"""Arrays, retries, dependencies and preemption, through the CLI and the Python client."""

import os
import pty
import re
import select
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import gpulayer as gl
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts

shared = pytest.mark.shared_daemon
full = pytest.mark.full


def run(daemon, line, code=0):
    done = daemon.cli(*shlex.split(line))
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@shared
def test_a_sweep_reports_its_failed_task_and_reruns_only_that_one(daemon, tmp_path):
    script = f"echo trial $GPULAYER_INDEX; test $GPULAYER_INDEX != 7 -o -e {tmp_path}/fixed || exit 9"
    said = run(daemon, f"submit --name sweep --gpus 1 --completions 50 -- sh -c '{script}'", code=9)
    assert "task 7 failed: exit code 9" in said
    assert "49/50 done, 1 failed" in said
    assert "49/50 done, 1 failed" in run(daemon, "job list --all")
    assert "  succeeded: 0-6,8-49\n  failed: 7\n" in run(daemon, "job status sweep")
    first = daemon.client().job("sweep")
    # The record of task 0 has been dropped by now.
    assert "trial 0\n" in run(daemon, "job logs sweep.0")
    (tmp_path / "fixed").touch()
    assert first.id in run(daemon, "job rerun sweep --failed")
    assert daemon.job("sweep")["task_indices"]["succeeded"] == "7"
    assert [line.text for line in first.logs(replica=49) if line.kind == "output"] == ["trial 49"]


@shared
def test_tasks_obey_a_changing_limit_and_yield_to_a_higher_priority(daemon):
    client = daemon.client()
    options = {"gpus": 1, "completions": 100_000, "parallelism": 1, "preemptible": True, "priority": 10}
    job = client.submit(gl.batch(["sleep", "300"], name="spare", **options))

    def wait_until_running(indices):
        daemon.wait_job(job.id, lambda status: status["task_indices"]["running"] == indices)

    wait_until_running("0")
    assert "changed: parallelism" in run(daemon, "job update spare --parallelism 5")
    assert "--preemptible and --timeout can change" in run(daemon, "job update spare --gpus 2", code=5)
    assert f"'{job.id}.*:out'" in run(daemon, "job cp spare:out .", code=2)
    wait_until_running("0-1")
    job.stop(0)
    wait_until_running("1-2")
    urgent = client.submit(gl.batch(["true"], name="urgent", gpus=1))
    assert urgent.wait(SECONDS_MAX)["state"] == "succeeded"
    assert "this job preempted spare.2" in urgent.explain()["replicas"][0]["why"]
    wait_until_running("1-2")
    explanation = run(daemon, "job explain spare.2")
    assert ("preempted once by urgent" in explanation, "room that is reserved" in explanation) == (True, False)
    tasks = {each["index"]: (each["attempt"], each["retries"]) for each in job.status(99_999)["replicas"]}
    assert tasks == {1: (1, 0), 2: (2, 0), 99_999: (0, 0)}


@shared
def test_dependents_follow_the_outcome_and_prune_removes_only_ended_jobs(daemon, tmp_path):
    client = daemon.client()
    script = f"until test -s {tmp_path}/code; do sleep 0.02; done; exit $(cat {tmp_path}/code)"
    first = client.submit(gl.batch(["sh", "-c", script], name="first"))
    second = client.submit(gl.batch(["true"], name="second", after=first))
    assert second.status()["reason"]["code"] == "dependency"
    for action in (first.rerun, lambda: client.prune(first)):
        with pytest.raises(gl.Refused, match="first has not ended"):
            action()
    (tmp_path / "code").write_text("3")
    reason = second.wait(SECONDS_MAX)["reason"]
    assert reason["code"] == "dependency_failed"
    assert "exit code 3" in reason["text"]
    (tmp_path / "code").write_text("0")
    first.rerun()
    assert second.rerun().wait(SECONDS_MAX)["state"] == "succeeded"
    assert client.prune([]) == client.prune("first", older_than=3600) == []
    assert run(daemon, "job prune first second --state failed").split()[:4] == [first.id, "first", second.id, "second"]
    with pytest.raises(gl.NotFound):
        first.status()
    assert client.job("first").status()["state"] == "succeeded"


@shared
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"completions": 0}, "completions: 0 is not between 1 and 100000"),
        ({"parallelism": 2}, "parallelism is for arrays"),
        ({"completions": 4, "replicas": 2}, "completions cannot be combined with replicas"),
        ({"completions": 4, "nodes": 2}, "completions cannot be combined with nodes"),
        ({"nodes": 2}, "the gang needs 2 nodes, but the cluster has 1"),
        ({"after": "absent"}, "after: job 'absent' not found"),
    ],
)
def test_bad_input_is_refused_at_submit(daemon, options, message):
    with pytest.raises(gl.GpulayerError, match=message):
        daemon.client().submit(gl.batch(["true"], **options))
    assert not daemon.client().jobs()


@shared
def test_an_attached_batch_shows_each_attempt(daemon):
    said = run(
        daemon, "submit --name flaky --retries 2 -- sh -c 'echo try $GPULAYER_ATTEMPT; test $GPULAYER_ATTEMPT = 2'"
    )
    assert "try 1\ntry 2\n" in said
    assert "retry 1 of 2 after: exit code 1" in said
    assert "--- attempt 2:" in run(daemon, "job logs flaky")
    assert "DIR --attempt 1\n" in run(daemon, "job status flaky")


@full
@shared
def test_limits_without_an_effect_are_pointed_out(daemon):
    said = run(daemon, "submit --detach --completions 2 --parallelism 3 --max-failures 4 --preemptible -- true")
    assert "--parallelism 3 is never reached" in said
    assert "--max-failures 4 is never reached" in said
    assert "only jobs with --priority above 50, and services with waiting requests, preempt this job" in said
    (daemon.home / "job.sh").write_text("#!/bin/sh\n#SBATCH --array=0-3\ntrue\n")
    assert "the #SBATCH lines of job.sh are ignored" in run(daemon, "submit --detach -- bash job.sh")


@full
@shared
def test_an_attempt_that_is_retried_is_not_reported_as_a_failed_task(daemon):
    """A status between the exit and the committed retry must not count the task as failed.

    Nothing can hold that state, so many tasks make it likely that a status falls into it.
    """
    options = "--completions 24 --parallelism 8 --retries 1"
    said = run(daemon, f"submit {options} -- sh -c 'sleep 0.3; test $GPULAYER_ATTEMPT = 2'")
    assert "24/24 done" in said
    assert "failed" not in said


@full
@shared
def test_a_terminal_gets_a_progress_bar(daemon, tmp_path):
    reader, writer = pty.openpty()
    script = f"until test $GPULAYER_INDEX = 0 -o -e {tmp_path}/go; do sleep 0.05; done"
    command = [*daemon.command, "submit", "--data-dir", str(daemon.data_dir), "--completions", "2", "sh", "-c", script]
    output = bytearray()

    def wait_until_shown(text):
        while text not in output:
            assert select.select([reader], [], [], SECONDS_MAX)[0], output
            output.extend(os.read(reader, 65536))

    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=writer, env=daemon.env) as client:
        try:
            wait_until_shown(b"[############------------] 1/2 done")
        finally:
            (tmp_path / "go").touch()
        wait_until_shown(b"2/2 done in")
    os.close(reader), os.close(writer)
    assert client.returncode == 0


@full
def test_a_local_array_shows_its_output(make_daemon):
    said = run(make_daemon(), "submit --target local --completions 2 -- sh -c 'echo task $GPULAYER_INDEX'")
    assert "[0] task 0\n[1] task 1\n" in said
    assert "--after needs a cluster" in run(make_daemon(), "submit --target local --after other -- true", code=125)


TRAIN = """
import os, pathlib, sys
os.write(1, b"rank %s\\n" % os.environb.get(b"RANK", b""))
once = pathlib.Path({marker!r})
if sys.argv[1:] == ["--seed", "7"] and len(list(once.iterdir())) < 2:
    (once / os.environ["GPULAYER_ATTEMPT"]).touch()
    sys.exit(1)
pathlib.Path("result.json").write_text(os.environ.get("GPULAYER_INDEX", ""))
"""


@full
def test_the_examples_of_the_batch_page_work(tmp_path):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    if shutil.which("torchrun", path=path) is None:
        pytest.skip("torch is not installed")
    hosts, source = Hosts(tmp_path, 2), tmp_path / "app"
    for node in hosts.all:
        gpu = '[[accelerators]]\nkind = "cuda"\nmodel = "A10"\nmemory = "24GiB"\nuuid = "GPU-{}-{}"\n'
        with node.config_path.open("a") as config:
            config.writelines("\n" + gpu.format(node.name, number) for number in range(8))
        node.env["PATH"] = path
    source.mkdir(), (tmp_path / "failures").mkdir()
    (source / "train.py").write_text(TRAIN.format(marker=str(tmp_path / "failures")))
    (source / "dinov2/train").mkdir(parents=True)
    (source / "dinov2/train/train.py").write_text("import os; assert 'MASTER_ADDR' not in os.environ")
    page = (Path(__file__).parents[3] / "docs/reference/batch.md").read_text()
    script = f'set -eu\ngpulayer() {{ {shlex.join(hosts[2].command)} "$@"; }}\n'
    for language, code in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        script += {"sh": code, "python": f"{sys.executable} <<'END'\n{code}END\n"}.get(language, "")
    try:
        hosts.start()
        wait_for(lambda: hosts[2].client().fits(gl.batch(["true"], gpus=8))["replicas"] == 2)
        options = {"env": hosts[2].env | {"GPULAYER_DATA_DIR": str(hosts[2].data_dir)}, "cwd": source, "timeout": 400}
        done = subprocess.run(["sh", "-c", script], stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    finally:
        hosts.end()
    assert done.returncode == 0, done.stdout + done.stderr
    assert "tasks: 19/20 done, 1 failed (retries_used=1)\n  succeeded: 0-6,8-19\n  failed: 7\n" in done.stdout
    assert (source / "results" / "6.json").read_text() == "6"
    assert {"reporting", "[1] rank 15", "running now", "5 2", "dependency_failed", "1"} <= set(done.stdout.splitlines())
    assert "this job preempted spare." in done.stdout
