"""What the owner of a job sees, and is charged, after the job has died together with its daemon."""

import os
import re
import signal
import time

import pytest

from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.power import cut_power
from tests.integration.programs import sh


def seconds_in_usage(daemon):
    return {row["job"]: row["gpu_hours"] * 3600 for row in daemon.call("GET", "/v1/usage")["rows"]}


def test_the_time_without_power_is_refunded_but_not_that_without_a_daemon(make_daemon):
    daemon = make_daemon(config=TWO_GPUS).start()
    submitted = time.time()
    daemon.batch(SLEEP, name="train", gpus=1)
    daemon.submit(SLEEP, name="web", gpus=1, port=False)
    daemon.wait_ready("train")
    daemon.wait_ready("web")
    running = time.time()
    daemon.kill9()
    restarted = time.time()
    daemon.start().wait_ready("train")

    cut_power(daemon)
    cut = time.time()
    time.sleep(1)  # the weekend
    booted = time.time()
    train = daemon.start().wait_ended("train")
    usage = seconds_in_usage(daemon)
    with_power = (cut - submitted) + (time.time() - booted)

    assert restarted - running <= train["gpu_hours"] * 3600 <= with_power
    assert usage["train"] == pytest.approx(train["gpu_hours"] * 3600, abs=0.02)
    assert usage["web"] <= with_power
    assert seconds_in_usage(daemon.restart9())["train"] == pytest.approx(usage["train"], abs=0.02)


@pytest.mark.production_timing
def test_a_retry_that_waits_for_a_dead_daemon_starts_on_request(tmp_path):
    hosts = Hosts(tmp_path, 2)
    try:
        leader, worker = hosts.start().all
        leader.call("POST", "/v1/nodes/n1/cordon")
        script = sh("echo started >> attempts; test $GPULAYER_ATTEMPT = 2 || exec sleep 600")
        leader.batch(script, name="train", workdir=str(tmp_path), retries=1)
        wait_for((tmp_path / "attempts").exists)
        leader.wait_ready("train")
        leader.call("POST", "/v1/nodes/n1/uncordon")
        assert leader.cli("job", "restart", "train").returncode == 5  # it is known to be running

        cut_power(worker)  # on loopback, the host still answers
        status = leader.wait_job("train", lambda status: status["ready"] == 0)
        assert status["replicas"][0]["reason"]["code"] == "node_unsupervised"
        shown = " ".join(leader.cli("job", "status", "train").stdout.split())
        assert "unknown" in shown

        (command,) = set(re.findall(r"`gpulayer (job restart [^`]*)`", shown))
        done = leader.cli(*command.split())
        assert done.returncode == 0, done.stderr
        assert leader.wait_ended("train")["state"] == "succeeded"
        assert (tmp_path / "attempts").read_text() == "started\n" * 2
    finally:
        hosts.end()


@pytest.mark.full
@pytest.mark.production_timing
def test_a_requested_retry_runs_if_the_daemon_returns_while_it_is_queued(tmp_path):
    hosts = Hosts(tmp_path, 2)
    try:
        leader, worker = hosts.start().all
        leader.call("POST", "/v1/nodes/n1/cordon")  # as on a full cluster, the retry finds no other node
        script = sh("echo $$ >> attempts; test $GPULAYER_ATTEMPT = 2 || exec sleep 600")
        leader.batch(script, name="train", workdir=str(tmp_path), retries=1)
        leader.wait_ready("train")
        wait_for(lambda: (tmp_path / "attempts").read_text())

        worker.kill9()
        os.kill(int((tmp_path / "attempts").read_text()), signal.SIGKILL)
        leader.wait_job("train", lambda status: status["ready"] == 0)
        assert leader.cli("job", "restart", "train").returncode == 0
        repeated = leader.cli("job", "restart", "train")

        worker.start()
        assert leader.wait_ended("train")["state"] == "succeeded"
        assert "no retry of it waits" in repeated.stderr
    finally:
        hosts.end()
