"""Install the single executable under a real systemd: join a cluster, upgrade, and run as an ordinary user."""

import pytest

from tests.integration.booted import run_booted
from tests.platforms.tools import as_another_version

pytestmark = pytest.mark.full

DRILL = r"""
import os
def result(done):
    return [done.returncode, done.stdout + done.stderr]
def main_program():
    return os.readlink(f"/proc/{sh('systemctl', 'show', '--value', '-pMainPID', 'gpulayer').stdout.strip()}/exe")
def join_token():
    done = sh(G, "token", "create", "--join", "--json", "--advertise", "127.0.0.1", "--data-dir", "/opt/seed")
    return json.loads(done.stdout)
sh("install", "/opt/first", G)
seed = subprocess.Popen([G, "up", "--data-dir", "/opt/seed", "--name", "seed", "--api-port", "0", "--peer-port", "0"])
wait_for("the seed", lambda: sh(G, "status", "--data-dir", "/opt/seed").returncode == 0)

revoked, token = join_token(), join_token()
sh(G, "token", "revoke", revoked["id"], "--data-dir", "/opt/seed")
install = [G, "systemd", "--now", "--bind", "127.0.0.1", "--join", token["seed"], "--name", "gpu1"]
install += ["--run-as", "gpulayer-jobs"]
seen["refused"] = result(sh(*install, "--token-file", "/dev/stdin", input=revoked["token"]))
seen["after_refusal"] = [active(), os.listdir("/etc/gpulayer"), sh("systemctl", "cat", "gpulayer").returncode]
seen["alone"] = result(sh(G, "systemd", "--now"))
seen["other_cluster"] = result(sh(*install, "--token-file", "/dev/stdin", input=token["token"]))
install.append("--abandon-state")
seen["installed"] = result(sh(*install, "--token-file", "/dev/stdin", input=token["token"]))
seen["enabled"] = sh("systemctl", "is-enabled", "gpulayer").stdout.strip()
seen["files"] = os.listdir("/etc/gpulayer")
seen["nodes"] = sorted(node["name"] for node in json.loads(sh(G, "node", "list", "--json").stdout))
seen["doctor"] = json.loads(sh(G, "doctor", "--json").stdout)["findings"]

sh(G, "node", "cordon", "seed")
seen["job"] = sh(G, "submit", "--target", "remote", "--name", "who", "--", "sh", "-c", "id -un; echo $HOME").stdout
seen["copy"] = result(sh(G, "job", "cp", "who:.", "/opt/copied"))
sh(G, "submit", "--service", "--name", "web", "--", "sh", "-c", "exec python3 -m http.server $PORT --bind $HOST")
seen["before"] = [pids(), main_program()]
seen["copied"] = result(sh("cp", "/opt/second", G))
seen["upgraded"] = result(sh(G, "systemd", "--now"))
wait_for("ready after the upgrade", pids)
seen["after"] = [pids(), main_program()]
seen["misconfigured"] = result(sh(G, "systemd", "--now", "--bind", "192.0.2.1"))
wait_for("ready after the failed change", pids)
seen["restored"] = [pids(), "192.0.2.1" in open("/etc/gpulayer/gpulayer.toml").read()]
seen["audit"] = sh(G, "audit").returncode
sh("systemctl", "stop", "gpulayer")
seed.terminate()

sh("useradd", "--create-home", "--uid", "4321", "gpulayer-user")
sh("systemctl", "start", "dbus.socket", "dbus.service", "systemd-logind", check=True)
sh("systemctl", "start", "systemd-user-sessions", "user@4321", check=True)
user = {"user": 4321, "group": 4321, "cwd": "/"}
user["env"] = {"HOME": "/home/gpulayer-user", "XDG_RUNTIME_DIR": "/run/user/4321", "PATH": "/usr/bin:/bin"}
seen["user"] = result(sh(G, "systemd", "--user", "--now", **user))
seen["user_job"] = sh(G, "submit", "--target", "remote", "--", "id", "-u", **user).stdout
seen["user_unpacked"] = os.stat("/home/gpulayer-user/.local/share/gpulayer-runtime").st_uid
"""


@pytest.fixture(scope="module")
def seen(executable, tmp_path_factory):
    place = tmp_path_factory.mktemp("systemd")
    files = {
        "opt/first": executable.read_bytes(),
        "opt/second": as_another_version(executable, place / "2").read_bytes(),
    }
    # pam_systemd, which may not be installed, would set this.
    files["etc/systemd/system/user@.service.d/test.conf"] = b"[Service]\nEnvironment=XDG_RUNTIME_DIR=/run/user/%i\n"
    return run_booted(place, "/usr/local/bin/gpulayer", DRILL, files)


def test_a_host_that_has_run_alone_joins_only_with_abandon_state(seen):
    assert "jobs will run as root" in seen["alone"][1]
    assert seen["other_cluster"][0] == 1
    assert "--abandon-state" in seen["other_cluster"][1]
    assert "/var/lib/gpulayer/abandoned-" in seen["installed"][1]
    assert "jobs will run as root" not in seen["installed"][1]


def test_a_failed_start_shows_the_cause_and_leaves_the_unit_off(seen):
    code, output = seen["refused"]
    assert code == 1
    assert "token" in output
    assert seen["after_refusal"][0] in ("inactive", "failed")
    assert seen["after_refusal"][1:] == [[], 1]


def test_one_command_adds_the_host_to_a_cluster(seen):
    assert seen["installed"][0] == 0, seen["installed"]
    assert (seen["enabled"], seen["nodes"], seen["files"]) == ("enabled", ["gpu1", "seed"], ["gpulayer.toml"])
    statuses = {(each["check"], each["status"]) for each in seen["doctor"]}
    assert {("daemon", "ok"), ("cgroups", "ok"), ("network", "ok"), ("clock", "ok")} <= statuses, seen["doctor"]


def test_replacing_the_file_upgrades_the_daemon_and_keeps_the_replica(seen):
    assert (seen["copied"][0], seen["upgraded"][0], seen["audit"]) == (0, 0, 0), seen
    assert seen["before"][0] == seen["after"][0] != []
    assert seen["before"][1] != seen["after"][1]


def test_a_setting_that_stops_the_daemon_is_taken_back(seen):
    assert seen["misconfigured"][0] == 1
    assert "192.0.2.1" in seen["misconfigured"][1]
    assert seen["restored"] == [seen["before"][0], False]


def test_an_ordinary_user_installs_a_user_unit(seen):
    assert seen["user"][0] == 0, seen["user"]
    assert (seen["user_job"], seen["user_unpacked"]) == ("4321\n", 4321)


def test_run_as_creates_the_account_that_jobs_and_copies_use(seen) -> None:
    assert seen["job"].split() == ["gpulayer-jobs", "/var/lib/gpulayer-jobs-home"]
    assert seen["copy"][0] == 0, seen["copy"]
