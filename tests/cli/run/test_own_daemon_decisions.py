"""When a command starts, restarts or revives the user's own daemon, and what it says. No process is started."""

import fcntl
import os
from types import SimpleNamespace

import pytest

from gpulayer import __version__
from gpulayer.cli.connection import Connection
from gpulayer.cli.run import logout, own_daemon, own_scope, revival
from gpulayer.client.connecting.address import UnixSocket
from gpulayer.model.errors import Unreachable
from gpulayer.model.locations import API_PORT, GATEWAY_PORT, OWN_LOG_NAME, PEER_PORT
from tests.cli import transcripts
from tests.cli.transcripts import InTurn
from tests.eager import replace_everywhere

shown = transcripts.shown

UID = 1000


class Patched:
    """A module with some of its names replaced."""

    def __init__(self, module, **replaced):
        self._module = module
        vars(self).update(replaced)

    def __getattr__(self, name):
        return getattr(self._module, name)


def general(text, tmp_path):
    return text.replace(str(tmp_path), "TMP").replace(__version__, "VERSION")


@pytest.fixture
def host(shown, monkeypatch, tmp_path):
    """Return a function that sets up a host, and returns a client for it. `pids` are the lock's holders in turn."""
    data_dir = tmp_path / "data"
    unit = tmp_path / "gpulayer.service"

    def set_up(*, pids=(None,), ready=(True,), exit_code=None, environ=None, is_own=True, busy=(), wsl=False, **config):
        def spawn(data_dir, variables):
            shown.remark(f"-> starts a daemon with {variables}")
            (data_dir / OWN_LOG_NAME).write_text("one\ntwo\nthree\nfour\n")
            return SimpleNamespace(pid=77, poll=lambda: exit_code)

        usual = {"data_dir": data_dir, "seeds": (), "bind": "127.0.0.1", "api_port": API_PORT, "peer_port": PEER_PORT}
        settings = SimpleNamespace(gateway=SimpleNamespace(port=GATEWAY_PORT), **usual | config)
        address = UnixSocket(str(data_dir / "api.sock"))
        client = SimpleNamespace(ready=InTurn(*ready), _transport=SimpleNamespace(address=address))
        variables = {"XDG_CONFIG_HOME": str(tmp_path), "HF_TOKEN": "secret"} | (environ or {})
        kill = shown.handle(kill=None).kill
        monkeypatch.setattr(own_daemon, "os", Patched(os, environ=variables, kill=lambda pid, n: kill(pid, n.name)))
        monkeypatch.setattr(Connection, "starting_daemon", staticmethod(InTurn(*pids)))
        replaced = {
            "UNIT_PATH": str(unit),
            "_spawn": spawn,
            "_config": lambda connection, variables: settings,
            "_is_free": lambda port: port not in busy,
            "connect_as_account": lambda data_dir: client,
            "is_own_daemon": lambda pid, data_dir: is_own,
            "is_wsl": lambda: wsl,
            "no_access": lambda path: None,
            "recorded_variables": lambda data_dir: None,
            "record_variables": lambda data_dir, variables: shown.remark("-> records its variables"),
        }
        for name, value in replaced.items():
            monkeypatch.setattr(own_daemon, name, value)
        return client

    return set_up


def test_a_daemon_is_started_only_if_nothing_suggests_another(shown, host, tmp_path):
    def start(title, *, url=None, uid=UID, **options):
        client = host(**options)
        own_daemon.os.geteuid = lambda: uid
        with shown.case(title):
            own_daemon.start_own_daemon(client, Connection(url=url), Unreachable("no daemon", hint="the usual hint"))

    start("a workstation", ready=[False, True])
    start("root", uid=0)
    start("WSL", wsl=True)
    start("a colleague has the API's port", busy=[API_PORT])
    start("a colleague has the peers' port", busy=[PEER_PORT], peer_port=7000)
    start("its own API port", busy=[API_PORT], api_port=7000)
    start("--url", url="https://gpu1")
    start("GPULAYER_URL", environ={"GPULAYER_URL": "https://gpu1"})
    start("inside a job", environ={"GPULAYER_JOB_ID": "j-1"})
    start("another data directory", data_dir=tmp_path / "other")
    start("seeds", seeds=["gpu1"])
    start("another address", bind="10.0.0.1")
    start("another command is starting it", pids=[55], ready=[False, True])
    start("another command overtakes this one", pids=[None, 55])
    start("that daemon exits", pids=[55, None], ready=[False])
    start("the new daemon exits", ready=[False], exit_code=1)
    start("the new daemon hangs", ready=[False])
    (tmp_path / "gpulayer.service").touch()
    start("a system unit")
    (tmp_path / "systemd/user").mkdir(parents=True)
    (tmp_path / "systemd/user/gpulayer.service").touch()
    start("a user's unit")
    assert general(shown.text, tmp_path) == shown.snapshot


def test_only_the_users_own_daemon_is_restarted_or_revived(shown, host, monkeypatch, tmp_path):
    def restart(title, **options):
        host(wsl=True, **options)
        with shown.case(title):
            own_daemon.restart_own_daemon(None)

    def revive(title, recorded=None, **options):
        host(**options)
        monkeypatch.setattr(own_daemon, "recorded_variables", lambda data_dir: recorded)
        with shown.case(title):
            own_daemon.revive_own_daemon(Connection(), tmp_path / "data")

    restart("none runs")
    restart("its own daemon", pids=[55, 55, 55, None])
    restart("it does not stop", pids=[55])
    restart("another daemon", pids=[55], is_own=False)
    restart("a cluster's host", seeds=["gpu1"])
    restart("inside a job", environ={"GPULAYER_JOB_ID": "j-1"})
    revive("after gpulayer leave", ready=[False, True])
    (tmp_path / "data/cluster.json").touch()
    revive("it responds")
    revive("the host has joined a cluster", ready=[False, True], seeds=["gpu1"])
    revive("after a reboot", {"LANG": "C", "PYTHONPATH": "/old"}, ready=[False, True])
    assert general(shown.text, tmp_path) == shown.snapshot


def test_a_command_revives_its_daemon_only_as_the_same_release(shown, monkeypatch, tmp_path):
    def check(pid, recorded, *, may_start=True, remark=""):
        replace_everywhere(monkeypatch, "gpulayer.files.own_daemon_record.recorded_version", lambda data_dir: recorded)
        with shown.case(f"{pid=} {recorded=} {may_start=}{remark}"):
            revival.check_own_daemon(SimpleNamespace(starting_daemon=lambda: pid), may_start=may_start)

    monkeypatch.setattr(revival, "own_directory", lambda connection: tmp_path)
    monkeypatch.setattr(revival, "upgrade_advice", lambda connection: "upgrade it")
    replace_everywhere(
        monkeypatch,
        "gpulayer.cli.run.own_daemon.revive_own_daemon",
        lambda connection, data_dir: shown.remark("-> revives it"),
    )
    for pid in (None, 55):
        for recorded in (None, "0.0.1", __version__):
            check(pid, recorded)
    check(None, __version__, may_start=False)
    with open(tmp_path / OWN_LOG_NAME, "w") as log:
        check(55, __version__, remark=", with a log")
        fcntl.flock(log, fcntl.LOCK_EX)
        check(55, __version__, remark=", while another command starts it")
        check(55, __version__, may_start=False, remark=", while another command starts it")
    assert general(shown.text, tmp_path) == shown.snapshot


def test_a_logout_that_would_end_the_job_is_prevented_or_warned_of(shown, monkeypatch):
    monkeypatch.setattr(logout, "os", SimpleNamespace(environ={}, geteuid=lambda: UID))
    client = SimpleNamespace(_transport=SimpleNamespace(address=UnixSocket("/d/api.sock")))
    for threat in (None, "session", "manager", "shared_memory"):
        for lingering in ("on", "allowed", "forbidden"):
            monkeypatch.setattr(logout, "threat_of_logout", lambda uid, cgroup, answer=threat: answer)
            monkeypatch.setattr(logout, "lingers", lambda uid, answer=lingering == "on": answer)
            monkeypatch.setattr(logout, "enable_lingering", lambda uid, answer=lingering == "allowed": answer)
            with shown.case(f"the threat is {threat}, and lingering is {lingering}"):
                shown.remark(f"a new daemon leaves its session: {logout.prepare_own_daemon('')}")
                logout.protect_job(client, SimpleNamespace(starting_daemon=lambda: None))
    with shown.case("lingering is forbidden, but the daemon is root's"):
        client._transport.address = UnixSocket("/")
        logout.protect_job(client, SimpleNamespace(starting_daemon=lambda: None))
    assert shown.text == shown.snapshot


def test_a_daemon_leaves_the_scope_of_a_pane_if_a_trial_succeeds(shown, monkeypatch):
    pane = "0::/user.slice/user@1000.service/tmux.scope"
    cases = [
        (pane, UID, "up", [True], False),
        (pane, 0, "up", [False, True], False),
        (pane, UID, "up", [False], False),
        (pane, UID + 1, "up", [True], False),
        (pane, UID, "$up", [True], False),
        ("0::/session-1.scope", UID, "up", [True], False),
        ("0::/session-1.scope", UID, "up", [True], True),
    ]
    for cgroup, uid, word, trials, leaves in cases:
        monkeypatch.setattr(own_scope, "_succeeds", InTurn(*trials))
        with shown.case(f"{cgroup} {uid=} {trials=} {leaves=}"):
            shown.remark(" ".join(own_scope.in_own_scope([word], {}, cgroup=cgroup, uid=uid, leaves_session=leaves)))
    assert shown.text == shown.snapshot
