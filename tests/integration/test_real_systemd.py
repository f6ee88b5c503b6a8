"""Run the shipped unit under a real systemd, and check how restart, crash, stop and leave affect replicas.

systemd-nspawn boots this host's root file system with a private network and an in-memory overlay, and starts only the
units that the daemon needs. Needs root and systemd-nspawn.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

REPOSITORY = Path(__file__).parents[2]
PROGRAM = Path(sys.executable).parent / "gpulayer"

# Runs in the container after boot and writes its observations as JSON. The container's timeout bounds it.
DRILL = r"""
import json, subprocess, time
G = "GPULAYER"
seen = {}
def sh(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=60)
def active():
    return sh("systemctl", "is-active", "gpulayer").stdout.strip()
def wait_for(what, test):
    deadline = time.monotonic() + 90
    while not test():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited 90 s: {what}")
        time.sleep(0.1)
def pids():
    done = sh(G, "job", "status", "web", "--json")
    replicas = json.loads(done.stdout)["replicas"] if done.returncode == 0 else []
    return [each["pid"] for each in replicas if each["state"] == "ready"]
def alive(pid):
    return sh("test", "-d", f"/proc/{pid}").returncode == 0
try:
    wait_for("active", lambda: active() == "active")
    sh(G, "submit", "--service", "--name", "web", "--replicas", "2", "--spread", "any", "--",
       "sh", "-c", "exec python3 -m http.server $PORT --bind $HOST")
    seen["first"] = pids()
    seen["cgroup"] = open(f"/proc/{seen['first'][0]}/cgroup").read()
    sh("systemctl", "restart", "gpulayer")
    wait_for("ready after restart", lambda: len(pids()) == 2)
    seen["restart"] = pids()
    sh("systemctl", "kill", "-s", "KILL", "--kill-who=main", "gpulayer")
    wait_for("ready after a crash", lambda: len(pids()) == 2)
    seen["crash"] = pids()
    sh("systemctl", "stop", "gpulayer")
    seen["alive_while_stopped"] = [alive(pid) for pid in seen["first"]]
    sh("systemctl", "start", "gpulayer")
    wait_for("ready after stop and start", lambda: len(pids()) == 2)
    seen["stop_and_start"] = pids()
    seen["audit"] = sh(G, "audit").returncode
    seen["leave"] = sh(G, "leave", "--stop-all").returncode
    wait_for("inactive", lambda: active() == "inactive")
    time.sleep(2.5)  # longer than RestartSec: systemd must not bring it back
    seen["after_leave"] = active()
    seen["alive_after_leave"] = [alive(pid) for pid in seen["first"]]
except BaseException as error:
    seen["error"] = repr(error)
    seen["journal"] = sh("journalctl", "-u", "gpulayer", "--no-pager", "-n", "50").stdout
json.dump(seen, open("/opt/seen.json", "w"))
subprocess.run(["systemctl", "poweroff"])
"""
DRILL_UNIT = f"""[Unit]
Wants=gpulayer.service
After=gpulayer.service
[Service]
Type=oneshot
ExecStart={sys.executable} /opt/drill.py
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    if os.getuid() != 0 or not shutil.which("systemd-nspawn") or not Path("/lib/systemd/systemd").exists():
        pytest.skip("needs root, systemd and systemd-nspawn (packages systemd, systemd-container)")
    if not PROGRAM.exists():
        pytest.skip(f"gpulayer is not installed where Python is: there is no {PROGRAM}")
    with _this_host_again(tmp_path_factory.mktemp("systemd")) as root:
        # Hide any node that is installed on this host.
        for place in ("var/lib/gpulayer", "etc/gpulayer"):
            shutil.rmtree(root / place, ignore_errors=True)
        unit = _run([str(PROGRAM), "systemd", "--print"], 60)
        assert unit.returncode == 0, unit.stdout
        (root / "etc/systemd/system/gpulayer.service").write_text(unit.stdout)
        (root / "etc/systemd/system/drill.service").write_text(DRILL_UNIT)
        (root / "opt").mkdir(exist_ok=True)
        (root / "opt/drill.py").write_text(DRILL.replace("GPULAYER", str(PROGRAM)))
        places = {place for place in (str(REPOSITORY), sys.prefix, sys.base_prefix) if _is_hidden(place)}
        booted = _run(
            [
                *("systemd-nspawn", "--boot", "--directory", str(root), "--private-network"),
                *("--register=no", "--keep-unit", "--link-journal=no"),
                *(f"--bind-ro={place}" for place in sorted(places)),
                "systemd.unit=drill.service",
            ],
            300,
        )
        report = root / "opt/seen.json"
        assert report.exists(), f"the drill left no report: {booted.stdout[-2000:]}"
        return dict(json.loads(report.read_text()))


def _is_hidden(place: str) -> bool:
    """Return whether the path is on a file system other than the root, or under one that systemd-nspawn mounts."""
    return os.stat(place).st_dev != os.stat("/").st_dev or place.startswith("/tmp/")


@contextmanager
def _this_host_again(place: Path) -> Iterator[Path]:
    """Provide an overlay of the root file system whose changes are discarded afterwards."""
    changes, root = place / "changes", place / "root"
    for directory in (changes, root):
        directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "gpulayer-test", str(changes)], check=True)
    try:
        for name in ("upper", "work"):
            (changes / name).mkdir()
        layers = f"lowerdir=/,upperdir={changes}/upper,workdir={changes}/work"
        mounted = _run(["mount", "-t", "overlay", "gpulayer-test", "-o", layers, str(root)], 60)
        if mounted.returncode != 0:
            pytest.skip(f"the root of this host cannot be under an overlay: {mounted.stdout}")
        try:
            yield root
        finally:
            subprocess.run(["umount", "-l", str(root)], check=True)
    finally:
        subprocess.run(["umount", "-l", str(changes)], check=True)


def _run(words: list[str], seconds: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        words,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=seconds,
        check=False,
    )


def test_restart_crash_and_stop_leave_the_replicas_and_leave_ends_them(seen: dict[str, object]) -> None:
    assert "error" not in seen, str(seen.get("journal"))[-6000:]
    first = seen["first"]
    assert isinstance(first, list)
    assert len(first) == 2
    assert seen["restart"] == seen["crash"] == seen["stop_and_start"] == first
    assert seen["alive_while_stopped"] == [True, True]
    assert seen["audit"] == 0
    assert seen["leave"] == 0
    assert seen["after_leave"] == "inactive", "systemd must not restart it"
    assert seen["alive_after_leave"] == [False, False]


def test_each_replica_has_a_cgroup_of_its_own_below_the_unit(seen: dict[str, object]) -> None:
    assert "/system.slice/gpulayer.service/gpulayer-n-" in str(seen["cgroup"])
