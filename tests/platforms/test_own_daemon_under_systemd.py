"""The daemon that `gpulayer run` starts in a terminal pane, under a real service manager of the user."""

import sys
from pathlib import Path

import pytest

from tests.integration.booted import run_booted

pytestmark = [pytest.mark.full, pytest.mark.root]

SCRIPT = r"""
sh("useradd", "--create-home", "--uid", "4321", "gpulayer-user")
sh("systemctl", "start", "dbus", "systemd-logind", check=True)
sh("systemctl", "start", "systemd-user-sessions", "user@4321", check=True)
user = {"user": 4321, "group": 4321, "cwd": "/home/gpulayer-user"}
user["env"] = {"HOME": user["cwd"], "XDG_RUNTIME_DIR": "/run/user/4321", "PATH": "/usr/bin:/bin"}
pane = ("systemd-run", "--user", "--scope", "--unit=pane")
def daemon():
    return open(user["cwd"] + "/.local/state/gpulayer/lock").read().strip()
def job_list():
    done = sh(G, "job", "list", **user)
    return [done.returncode, "again" in done.stderr and "started" in done.stderr]

done = sh(*pane, G, "run", "true", **user)
assert done.returncode == 0, done.stderr
first = daemon()
scope = open(f"/proc/{first}/cgroup").read().strip().rpartition("/")[2]
seen["properties"] = sorted(sh("systemctl", "--user", "show", "-pDescription,Delegate", scope, **user).stdout.split())
seen["policy"] = sh("systemctl", "--user", "show", "--value", "-pOOMPolicy", scope, **user).stdout.strip()
sh("systemctl", "--user", "stop", "pane.scope", **user)
seen["after_the_pane"] = job_list()

sh("systemctl", "stop", "user@4321", check=True)
wait_for("the end of the daemon", lambda: not alive(first))
seen["after_the_logout"] = job_list()
second = daemon()
sh("kill", second)
wait_for("the stop of the daemon", lambda: not alive(second))
seen["after_a_kill"] = job_list()
"""


def test_it_outlives_its_pane_and_returns_after_a_logout_but_not_after_a_kill(tmp_path):
    files = {"etc/systemd/system/user@.service.d/test.conf": b"[Service]\nEnvironment=XDG_RUNTIME_DIR=/run/user/%i\n"}
    seen = run_booted(tmp_path, Path(sys.executable).with_name("gpulayer"), SCRIPT, files)
    assert seen.pop("policy") in ("continue", "")  # an early systemd has no such property
    assert seen == {
        "properties": ["Delegate=yes", "Description=gpulayer"],
        "after_the_pane": [0, False],
        "after_the_logout": [0, True],
        "after_a_kill": [3, False],
    }
