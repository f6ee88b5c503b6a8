"""A crash-looping replica is held, debugged by hand, and released."""

import os
import signal
import subprocess

from tests.integration.daemon import SECONDS_MAX, read, wait_for
from tests.integration.sessions import GPU, STUBBORN, session_pids, start

CRASHES = ["sh", "-c", "test -e fixed && trap '' TERM && exec sleep 300"]


def open_session(daemon):
    session = start(daemon, "exec", "web", "--", *STUBBORN, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL)
    with session.stdout:
        assert session.stdout.readline() == b"started\n"
    return session


def is_held(replica):
    return replica["state"] == "unready" and replica["reason"]["code"] == "held"


def test_a_held_replica_is_fixed_by_hand_across_daemon_restarts(make_daemon, tmp_path):
    daemon = make_daemon(config=GPU).start()
    daemon.submit(CRASHES, name="web", port=False, gpus=1, stop_grace_seconds=0.1)
    daemon.wait_replica("web", lambda replica: replica["restarts"] >= 1)
    assert daemon.cli_json("job", "hold", "web")["replicas"] == [0]
    before = daemon.replica("web")
    assert "gpulayer job release web.0" in daemon.cli("job", "status", "web").stdout
    assert daemon.cli("job", "restart", "web").returncode == 5

    assert daemon.restart9().wait_replica("web", is_held)["next"] == "starts again when it is released"
    assert daemon.client().job("web").exec(["sh", "-c", "echo $CUDA_VISIBLE_DEVICES"]).stdout == b"GPU-a\n"
    daemon.kill9()
    for pid in daemon.shims_on_host():  # as after a reboot
        os.kill(pid, signal.SIGKILL)
    daemon.start().wait_replica("web", is_held)
    wait_for(daemon.shims_on_host)
    (tmp_path / "fixed").touch()
    assert daemon.cli("job", "cp", str(tmp_path / "fixed"), "web:.").returncode == 0

    session = open_session(daemon)
    assert daemon.cli("job", "release", "web").returncode == 0
    after = daemon.wait_replica("web", lambda replica: replica["state"] == "ready")
    assert (after["run"], after["restarts"]) == (before["run"] + 1, before["restarts"])
    assert (session.wait(SECONDS_MAX), session_pids(daemon)) == (125, [])
    assert daemon.cli("job", "release", "web").returncode == 5

    # This stop needs SIGKILL, after which the cgroup must still accept processes.
    cgroups = read(f"/proc/{after['pid']}/cgroup")
    daemon.client().job("web").hold(0)
    daemon.wait_replica("web", is_held)
    assert daemon.client().job("web").exec(["cat", "/proc/self/cgroup"]).stdout == cgroups
    session = open_session(daemon)
    assert daemon.cli("job", "cancel", "web", "--wait", "60s").returncode == 0
    assert session_pids(daemon) == []
    assert session.wait(SECONDS_MAX) == 125
    daemon.wait_nothing_left()
