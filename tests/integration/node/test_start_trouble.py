"""A daemon waits for its disk and outlasts its terminal, and a failed start or a lost quorum is reported."""

import json
import os
import pty
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import closing

from tests.fakes.webhook import Receiver
from tests.forking.process import with_constants
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts, wait_until_caught_up


def with_setting(module, assignment):
    return with_constants(f"import gpulayer.{module} as it; it.{assignment}")


def test_doctor_says_why_the_daemon_has_failed_to_start(make_daemon):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        daemon = make_daemon(api_port=taken.getsockname()[1])
        assert daemon.spawn().wait(60) != 0
    done = daemon.cli("doctor", "--json")
    assert (done.returncode, str(daemon.api_port) in json.loads(done.stdout)["findings"][0]["text"]) == (1, True)


def test_no_cluster_is_founded_before_the_data_disk_is_mounted(make_daemon, tmp_path):
    fstab = tmp_path / "fstab"
    daemon = make_daemon(command=with_setting("runtime.storage.mounts", f"FSTAB = '{fstab}'"))
    fstab.write_text(f"/dev/sdb {daemon.home} ext4 nofail 0 2\n")
    daemon.spawn()
    wait_for(lambda: "is not mounted" in daemon.log_tail())
    assert not daemon.data_dir.exists()
    fstab.write_text("")
    wait_for(daemon.is_ready)


def test_a_daemon_in_the_background_outlasts_its_terminal(make_daemon):
    daemon = make_daemon()
    up = [sys.executable, "-m", "gpulayer", "up", "--api-port", "0", "--peer-port", "0"]
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir), "GPULAYER_CONFIG": str(daemon.config_path)}
    window, terminal = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    with subprocess.Popen(["setsid", "--ctty", "bash", "--norc", "-i"], env=env | {"HISTFILE": ""}, **streams):
        os.close(terminal)
        try:
            os.write(window, f"{shlex.join(up)} &\n".encode())
            wait_for(daemon.is_ready)
        finally:
            os.close(window)
    try:
        assert daemon.wait_ended(daemon.batch(["true"]))["state"] == "succeeded"
    finally:
        os.kill(int((daemon.data_dir / "lock").read_text()), signal.SIGKILL)


def test_the_host_that_is_left_notifies_the_lost_quorum_and_reports_no_secret(tmp_path):
    hosts = Hosts(tmp_path, 2)
    hosts[2].command = with_setting("node.worker.leaderless", "ALONE_SECONDS = 3.0")
    with closing(Receiver(200)) as receiver:
        try:
            hosts.start()[1].client().set_secret("URL", receiver.url)
            hosts[1].cli_json("notification", "set", "ops", "--webhook-secret", "URL", "--signing-secret", "URL")
            wait_until_caught_up(hosts[2])
            hosts[1].kill9()
            (notice,) = wait_for(lambda: receiver.events("cluster.no_leader"))
            assert "cannot reach n1" in notice["text"]
            done = hosts[2].cli("doctor", "--json")
            report = json.loads(done.stdout)
            assert (done.returncode, "s3cr3t" in done.stdout) == (1, False)
            assert "cluster.no_leader" in [each["event"] for each in report["recent_errors"]]
            assert report["versions"]["nodes"].keys() == {"n1", "n2"}
        finally:
            hosts.end()
