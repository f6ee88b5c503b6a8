"""A shutdown stops replicas in good order, and a success waits for the disk. tests/whole_host has real reboots."""

import shutil
import subprocess
import sys

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

SAVER = """
test -e ck/saved && exec cat ck/saved
trap 'echo "saved on TERM" >> ck/saved; exit 143' TERM
echo started
while :; do sleep 0.1; done
"""
# A sync of a file named `slow` lasts for as long as that file exists. One of a file named `broken` fails.
DISK = r"""
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
#include <sys/syscall.h>
int fsync(int fd) {
    char link[64], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0) return -1;
    if (strstr(path, "/work/broken")) return errno = EIO, -1;
    for (int left = 6000; left && strstr(path, "/work/slow") && !access(path, F_OK); left--) usleep(20000);
    return syscall(SYS_fsync, fd);
}
"""


def test_only_a_shutdown_stops_replicas_and_they_go_on_afterwards(make_daemon, tmp_path):
    (tmp_path / "systemctl").write_text(f"#!/bin/sh\ncat {tmp_path}/state\n")
    (tmp_path / "systemctl").chmod(0o755)
    (tmp_path / "state").write_text("running")
    (tmp_path / "code").mkdir()
    (tmp_path / "code/notes").write_text("original\n")
    daemon = make_daemon(env={"NOTIFY_SOCKET": str(tmp_path / "notify"), "PATH": f"{tmp_path}:/usr/bin:/bin"}).start()
    options = ("--service", "--no-port", "--name", "notebook", "--bundle", str(tmp_path / "code"))
    daemon.cli("submit", *options, "--", "sh", "-c", "echo edit >> notes; echo $(cat notes); exec sleep 300")
    saver, plain = daemon.batch(["sh", "-c", SAVER], checkpoint="ck"), daemon.batch(["sleep", "300"])
    wait_for(lambda: daemon.output(saver) and daemon.replica(plain)["pid"] and daemon.output("notebook"))
    pids = {daemon.replica(each)["pid"] for each in ("notebook", saver, plain)}

    daemon.stop()
    assert pids <= daemon.runs_on_host()
    daemon.start()
    (tmp_path / "state").write_text("stopping")
    assert daemon.stop() == 0
    assert not daemon.runs_on_host()

    (tmp_path / "state").write_text("running")
    (marker,) = daemon.data_dir.glob("sandboxes/*/bundle.done")
    marker.write_text(marker.read_text().split()[0] + " another-boot\n")
    daemon.start()
    assert daemon.wait_ended(plain)["reason"]["code"] == "interrupted"
    assert daemon.wait_ended(saver)["state"] == "succeeded"
    assert daemon.output(saver).count("saved on TERM") == 1
    assert f"job cp {saver}.0:. DIR --attempt 1" in daemon.cli("job", "status", saver).stdout
    assert "--attempt 1" in daemon.cli("job", "cp", f"{saver}:ck", str(tmp_path)).stderr
    wait_for(lambda: "original edit edit" in daemon.output("notebook"))
    assert daemon.job("notebook")["restarts"] == 0


@pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")
def test_a_success_waits_for_the_disk_but_its_gpu_does_not(make_daemon, tmp_path):
    library = str(tmp_path / "disk.so")
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=DISK, text=True, check=True)
    # Shims inherit no variable from their daemon, but they are started with its interpreter.
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nLD_PRELOAD={library} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    start = f"import runpy, sys; sys.executable = '{python}'; runpy.run_module('gpulayer', run_name='__main__')"
    daemon = make_daemon(config=ONE_GPU, command=[sys.executable, "-c", start]).start()
    slow, broken = (daemon.batch(["touch", name], gpus=1) for name in ("slow", "broken"))

    failure = daemon.wait_ended(broken)
    assert (failure["state"], failure["reason"]["code"]) == ("failed", "not_synced")
    daemon.restart9()
    assert daemon.wait_ended(daemon.batch(["true"], gpus=1))["state"] == "succeeded"
    assert daemon.job(slow)["state"] == "running"
    (daemon.data_dir / f"sandboxes/{slow}.0.1/work/slow").unlink()
    assert daemon.wait_ended(slow)["state"] == "succeeded"


@pytest.fixture
def hosts(tmp_path):
    (tmp_path / "systemctl").write_text("#!/bin/sh\necho stopping\n")
    (tmp_path / "systemctl").chmod(0o755)
    made = Hosts(tmp_path, 3)
    for each in made.all:
        each.env |= {"NOTIFY_SOCKET": str(tmp_path / "notify"), "PATH": f"{tmp_path}:/usr/bin:/bin"}
    try:
        yield made.start()
    finally:
        made.end()


@pytest.mark.full
@pytest.mark.parametrize("is_leader", [True, False])
def test_a_gang_and_a_notebook_outlast_the_reboot_of_one_host(hosts, is_leader):
    away = next(each for each in hosts.all if (each is hosts.leader()) == is_leader)
    other = next(each for each in hosts.all if each is not away)
    gang = other.batch(["sh", "-c", SAVER], checkpoint="ck", nodes=3)
    options = ("--service", "--no-port", "--name", "notebook", "--node", away.name, "--lost-after", "5s")
    other.cli("submit", *options, "--", "sh", "-c", "echo edit >> notes; echo $(cat notes); exec sleep 300")
    wait_for(lambda: other.output(gang).count("started") == 3 and other.output("notebook"))

    assert away.stop() == 0
    assert not away.runs_on_host()
    wait_for(lambda: "lost" in other.call("GET", f"/v1/nodes/{away.name}")["marks"])
    away.start()

    assert other.wait_ended(gang)["state"] == "succeeded"
    assert other.output(gang).count("saved on TERM") == 3
    wait_for(lambda: "edit edit" in other.output("notebook"), what=lambda: other.job("notebook"))
