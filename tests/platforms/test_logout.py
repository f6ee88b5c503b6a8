"""A job from `gpulayer run --detach` outlives its user's last logout, under a real systemd-logind."""

import sys
from pathlib import Path

import pytest

from tests.integration.booted import run_booted

pytestmark = [pytest.mark.full, pytest.mark.root]

PROGRAM = Path(sys.executable).with_name("gpulayer")
# It needs the file that its user has staged, and one of its own.
JOB = b"""
echo own > /dev/shm/$USER-own
touch started
until test -e go; do sleep 0.1; done
cat /dev/shm/$USER-staged /dev/shm/$USER-own > result
touch ended
"""
# The users whose names begin with `barred` may not linger.
RULE = b"""
polkit.addRule(function(action, subject) {
    if (action.id.indexOf("linger") >= 0 && subject.user.indexOf("barred") == 0) return polkit.Result.NO;
});
"""
FILES = {
    "opt/job.sh": JOB,
    "etc/polkit-1/rules.d/00-test.rules": RULE,
    "etc/systemd/logind.conf.d/test.conf": b"[Login]\nRemoveIPC=yes\nUserStopDelaySec=0\n",
}
# `runuser --login` opens a session through pam_systemd, as sshd does.
COMMON = r"""
import os, pwd
PANE = "systemd-run --user --scope --quiet"
sh("systemctl", "start", "dbus", "systemd-logind", "systemd-user-sessions", "polkit", check=True)
def log_in(user, line):
    done = sh("systemd-run", "--pipe", "--wait", "--quiet", "runuser", "--login", user, "--command", line)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stderr
def state_of(user):
    return sh("loginctl", "show-user", "--value", "-pState", user).stdout.strip()
def trial(user, terminal="", options="", until="test -e started"):
    sh("useradd", "--create-home", "--no-user-group", "--groups", "users", user, check=True)
    home = f"/home/{user}"
    run = f"{terminal} {G} run --detach --name train {options} sh /opt/job.sh"
    errors = log_in(user, f"echo staged > /dev/shm/$USER-staged; {run} && until {until}; do sleep 0.1; done")
    wait_for("the logout", lambda: state_of(user) not in ("active", "online"))
    # A user who logs out later shows when logind has had its turn.
    log_in("witness", "touch /dev/shm/witness")
    wait_for("logind's clean-up", lambda: not os.path.exists("/dev/shm/witness"))
    yield
    open(f"{home}/go", "w").close()
    def has_job():
        return sh("pgrep", "--uid", user, "--full", "^sh /opt/job.sh").returncode == 0
    wait_for("the job's start", lambda: os.path.exists(f"{home}/started"))
    wait_for("the job's end", lambda: not has_job())
    result = open(f"{home}/result").read().split() if os.path.exists(f"{home}/ended") else "killed"
    lingers = os.path.exists(f"/var/lib/systemd/linger/{user}")
    seen[user] = {"result": result, "lingers": lingers, "is_warned": "sudo loginctl enable-linger" in errors}
sh("useradd", "--create-home", "witness", check=True)
"""
OWN_DAEMON = r"""
list(trial("in-pane", PANE))
list(trial("over-ssh"))
list(trial("barred-in-pane", PANE))
open("/etc/systemd/logind.conf.d/kill.conf", "w").write("[Login]\nKillUserProcesses=yes\n")
sh("systemctl", "restart", "systemd-logind", check=True)
list(trial("killed-over-ssh"))
list(trial("barred-over-ssh"))
"""
ROOT_DAEMON = r"""
os.makedirs("/etc/gpulayer")
open("/etc/gpulayer/gpulayer.toml", "w").write('user_group = "users"\n')
done = sh(G, "systemd", "--now", "--run-as", "gpulayer-jobs")
assert done.returncode == 0, done.stderr
list(trial("running"))
list(trial("barred"))
sh(G, "node", "cordon", os.uname().nodename, check=True)
for _ in trial("queued", until="true"):
    sh(G, "node", "uncordon", os.uname().nodename, check=True)
"""
FINISHED = ["staged", "own"]


@pytest.fixture(autouse=True)
def _require_logins():
    if not (Path("/usr/lib/polkit-1/polkitd").exists() and list(Path("/usr/lib").glob("*/security/pam_systemd.so"))):
        pytest.skip("needs the packages polkitd and libpam-systemd")


def test_ones_own_daemon_outlives_the_logout_or_run_warns(tmp_path):
    assert run_booted(tmp_path, PROGRAM, COMMON + OWN_DAEMON, FILES) == {
        "in-pane": {"result": FINISHED, "lingers": True, "is_warned": False},
        "over-ssh": {"result": FINISHED, "lingers": False, "is_warned": False},
        "barred-in-pane": {"result": "killed", "lingers": False, "is_warned": True},
        "killed-over-ssh": {"result": FINISHED, "lingers": True, "is_warned": False},
        "barred-over-ssh": {"result": "killed", "lingers": False, "is_warned": True},
    }


def test_a_job_of_a_root_daemon_keeps_its_shared_memory(tmp_path):
    seen = run_booted(tmp_path, PROGRAM, COMMON + ROOT_DAEMON, FILES)
    results = {user: each["result"] for user, each in seen.items()}
    assert results == {"running": FINISHED, "barred": FINISHED, "queued": FINISHED}
