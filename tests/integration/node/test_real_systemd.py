"""Run the shipped unit under a real systemd, and check how restart, crash, stop and leave affect replicas."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.booted import run_booted

pytestmark = pytest.mark.full

PROGRAM = Path(sys.executable).parent / "gpulayer"
DRILL = r"""
wait_for("active", lambda: active() == "active")
sh(G, "submit", "--service", "--name", "web", "--replicas", "2", "--spread", "any", "--expose", "--",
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
sh("systemctl", "enable", "gpulayer")
wait_for("the gateway", lambda: ":7452" in sh("ss", "-Hltn").stdout)
seen["leave"] = sh(G, "leave", "--stop-all").returncode
wait_for("inactive", lambda: active() == "inactive")
time.sleep(2.5)  # longer than RestartSec: systemd must not bring it back
seen["at_boot"] = sh("systemctl", "is-enabled", "gpulayer").stdout.strip()
seen["listening"] = sh("ss", "-Hltn").stdout
seen["after_leave"] = active()
seen["alive_after_leave"] = [alive(pid) for pid in seen["first"]]
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    if not PROGRAM.exists():
        pytest.skip(f"gpulayer is not installed where Python is: there is no {PROGRAM}")
    unit = subprocess.run([PROGRAM, "systemd", "--print"], capture_output=True, timeout=60, check=True).stdout
    return run_booted(tmp_path_factory.mktemp("systemd"), PROGRAM, DRILL, {"etc/systemd/system/gpulayer.service": unit})


def test_restart_crash_and_stop_leave_the_replicas_and_leave_ends_them(seen: dict[str, object]) -> None:
    first = seen["first"]
    assert isinstance(first, list)
    assert len(first) == 2
    assert seen["restart"] == seen["crash"] == seen["stop_and_start"] == first
    assert seen["alive_while_stopped"] == [True, True]
    assert seen["audit"] == 0
    assert seen["leave"] == 0
    assert seen["after_leave"] == "inactive", "systemd must not restart it"
    assert seen["alive_after_leave"] == [False, False]


def test_after_leave_nothing_listens_or_starts_at_boot(seen: dict[str, object]) -> None:
    assert (seen["listening"], seen["at_boot"]) == ("", "disabled")


def test_each_replica_has_a_cgroup_of_its_own_below_the_unit(seen: dict[str, object]) -> None:
    assert "/system.slice/gpulayer.service/gpulayer-n-" in str(seen["cgroup"])
