"""--memory-limit, --cpu-limit and --pids-limit, enforced by this host's real cgroups."""

import os
import signal
import sys

import pytest

from gpulayer.runtime.process.limit_groups import detect
from tests.bounds import bounded
from tests.integration.daemon import Daemon, wait_for

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(bool(detect("probe").unenforced), reason="needs writable memory, cpu and pids controllers"),
]

HOG = [sys.executable, "-c", "data = b'x' * 400 * 2**20"]
FORKS = """
import os, time
count = 0
try:
    while count < 50:
        os.fork() or time.sleep(60)
        count += 1
except BlockingIOError:
    print(count)
"""
SPIN = "import time\nend = time.monotonic() + 2\nwhile time.monotonic() < end: pass\nprint(time.process_time())"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("limits")).start()
    yield daemon
    daemon.end()


def groups_of(job):
    homes = {os.path.dirname(each.base.path) for each in detect("probe").usable.values()}
    return [path for home in homes for path, _, _ in os.walk(home) if job in path]


@pytest.mark.parametrize("command", [HOG, ["sh", "-c", '"$@"; exit 3', "sh", *HOG]], ids=["main", "child"])
def test_an_out_of_memory_kill_is_reported_with_the_peak(node, command):
    status = node.wait_ended(job := node.batch(command, memory_limit_mib=64))
    assert (status["state"], status["reason"]["code"]) == ("failed", "out_of_memory")
    assert "limit 64MiB" in status["reason"]["text"]
    assert status["replicas"][0]["last_exit"]["oom_peak_mib"] in (0, 63, 64, 65)  # 0 before Linux 5.19
    wait_for(lambda: not groups_of(job))


@pytest.mark.full
def test_a_reservation_limits_nothing_and_another_kill_is_not_blamed_on_memory(node):
    assert node.wait_ended(node.batch(HOG, memory_mib=64))["state"] == "succeeded"
    killed = node.wait_ended(node.batch(["sh", "-c", "kill -9 $$"], memory_limit_mib=64))
    assert killed["reason"]["code"] == "signal"


@bounded
def test_a_setup_command_is_limited_too(node):
    status = node.wait_ended(node.batch(["true"], setup="tail /dev/zero", memory_limit_mib=32))
    assert status["reason"]["code"] == "setup_failed"
    assert "ran out of memory" in status["reason"]["text"]


def test_the_process_limit_refuses_a_fork(node):
    node.wait_ended(job := node.batch([sys.executable, "-c", FORKS], pids_limit=5))
    assert node.output(job) == ["4"]


def test_the_cpu_limit_throttles(node):
    node.wait_ended(job := node.batch([sys.executable, "-c", SPIN], cpu_limit=0.1))
    assert float(node.output(job)[0]) < 0.6


@bounded
@pytest.mark.full
def test_limits_hold_for_later_runs_and_sessions_and_after_a_daemon_restart(node):
    script = "test -e ran && exec sleep 600; touch ran; tail /dev/zero"
    job = node.submit(["sh", "-c", script], port=False, memory_limit_mib=48)
    replica = node.wait_replica(job, lambda each: each["run"] == 2 and each["pid"])
    assert replica["last_exit"]["oom_peak_mib"] is not None
    node.restart9()
    node.wait_replica(job, lambda each: each["pid"] == replica["pid"])
    os.kill(replica["pid"], signal.SIGKILL)
    replica = node.wait_replica(job, lambda each: each["run"] == 3 and each["pid"])
    assert replica["last_exit"]["oom_peak_mib"] is None
    assert node.cli("job", "exec", job, "--", *HOG).returncode == 128 + signal.SIGKILL
    assert groups_of(job)
    node.cancel(job)
    node.wait_ended(job)
    wait_for(lambda: not groups_of(job))


@pytest.mark.full
def test_a_node_that_cannot_enforce_a_limit_does_not_take_the_job(tmp_path):
    daemon = Daemon(tmp_path, config='[supervision]\ncgroups = "off"\n').start()
    try:
        status = daemon.job(daemon.batch(["true"], pids_limit=10))
        assert status["state"] == "waiting"
        assert "cgroups are disabled in the configuration" in status["reason"]["text"]
    finally:
        daemon.end()
