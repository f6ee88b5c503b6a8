"""The files that gpulayer systemd writes, and the programs that it runs. No program is really run."""

import os

import pytest

from gpulayer.cli.commands import systemd
from gpulayer.wire.peer.join_token import JoinTokenText
from tests.cli.commands.scripted_shell import InTurn
from tests.eager import replace_everywhere

USER_UNIT = ".config/systemd/user/gpulayer.service"
USER_CONFIG = ".config/gpulayer/gpulayer.toml"


@pytest.fixture
def host(shell, monkeypatch):
    """Provide an ordinary user's host, whose /etc is in the test's directory."""
    for module in ("gpulayer.cli.commands.systemd", "gpulayer.cli.systemd_unit"):
        monkeypatch.setattr(f"{module}.own_command", lambda: ["/usr/local/bin/gpulayer"])
    monkeypatch.setattr(systemd, "UNIT_PATH", f"{shell.directory}/etc/gpulayer.service")
    monkeypatch.setattr(systemd, "CONFIG_PATH", f"{shell.directory}/etc/gpulayer.toml")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr("socket.gethostname", lambda: "gpu1")
    replace_everywhere(monkeypatch, "gpulayer.runtime.host.environments.is_wsl", lambda: False)
    replace_everywhere(monkeypatch, "gpulayer.runtime.host.environments.check_selinux", lambda program: [])
    replace_everywhere(
        monkeypatch, "gpulayer.cli.run.own_daemon.stop_own_daemon", lambda path: print(f"(stops a daemon in {path})")
    )
    replace_everywhere(monkeypatch, "gpulayer.node.startup.set_state_aside", lambda path: [f"(sets {path} aside)"])
    (shell.directory / "join.token").write_text(JoinTokenText(secret=bytes(32), pin="sha256:" + "0" * 64).text)
    (shell.directory / "join.token").chmod(0o600)
    return monkeypatch


def show(shell, *names):
    """Add the files to the transcript. Of a unit, only the lines that depend on the options are shown."""
    for name in names:
        path = shell.directory / name
        if not path.exists():
            shell.remark(f"{name} does not exist")
            continue
        lines = path.read_text().splitlines()
        if name.endswith(".service"):
            lines = [line for line in lines if line.startswith(("ExecStart=", "Environment=", "WantedBy="))]
        shell.remark(f"{name}, mode {path.stat().st_mode & 0o777:o}:", *(f"  {line}" for line in lines))


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def test_options_that_contradict_each_other_change_nothing(shell, host):
    for options in ("--now --print", "--abandon-state", "--user --run-as jobs", "--now", "--user --bind nowhere"):
        shell.run(f"systemd {options}")
    shell.run("systemd --user --now", {"! systemctl": (1, "Failed to connect\nto bus")})
    shell.run("systemd --user --now", {"! systemctl": FileNotFoundError("no systemctl")})
    shell.run("systemd --user --now --abandon-state", env={"GPULAYER_DATA_DIR": "/srv/other"})
    show(shell, USER_UNIT, USER_CONFIG)
    shell.assert_transcript()


def test_a_printed_unit_has_the_settings_as_arguments(shell, host):
    options = "--bind 0.0.0.0 --advertise 10.0.0.2 --join 10.0.0.1 --join 10.0.0.3 --name gpu2 --token-file join.token"
    shell.run(f"systemd --print {options} --run-as jobs --config my.toml", env={"GPULAYER_UNPACK_DIR": "/opt/unpack"})
    shell.run("systemd --print --user")
    shell.assert_transcript()


def test_a_second_installation_keeps_the_paths_and_the_other_settings(shell, host):
    shell.run("systemd --user")
    show(shell, USER_UNIT, USER_CONFIG)
    (shell.directory / "my.toml").write_text('# my notes\nname = "old"\n')
    (shell.directory / "my.toml").chmod(0o640)
    shell.run("systemd --user --data-dir data --config my.toml", env={"GPULAYER_UNPACK_DIR": "/opt/unpack"})
    show(shell, USER_UNIT, "my.toml")
    shell.run("systemd --user --name gpu2 --bind 0.0.0.0 --advertise 10.0.0.2 --join 10.0.0.1 --token-file join.token")
    show(shell, USER_UNIT, "my.toml", "join-token")
    shell.assert_transcript()


def test_a_users_unit_is_started_and_warns_of_what_ends_its_jobs(shell, host):
    shell.run("systemd --user --now --bind 0.0.0.0 --join 10.0.0.1 --token-file join.token")
    show(shell, ".config/gpulayer/join-token")
    (shell.directory / USER_CONFIG).unlink()
    shell.run("systemd --user --now --abandon-state", {"! loginctl": (1, "Access denied")})
    shell.run("systemd --user --now --abandon-state --data-dir data")
    for limit in ("2min", "30min"):
        shell.run("systemd --user", {"! systemctl show": (0, f"TimeoutStopUSec={limit}\n")}, f"the limit is {limit}")
    replace_everywhere(host, "gpulayer.runtime.host.environments.is_wsl", lambda: True)
    host.setattr(systemd, "own_command", lambda: ["/dev/shm/gpulayer"])
    shell.run("systemd --user", when="under WSL")
    shell.assert_transcript()


def test_a_daemon_that_does_not_start_gets_its_previous_files_back(shell, host):
    shell.script = {"! systemctl --user restart": (1, ""), "! journalctl": (0, "the port is in use\n")}
    shell.run("systemd --user --now --abandon-state", {"! systemctl --user is-active": (3, "inactive")})
    show(shell, USER_UNIT, USER_CONFIG)
    shell.run("systemd --user --name old")
    shell.run("systemd --user --now --name new --data-dir data")
    show(shell, USER_UNIT, USER_CONFIG)
    silent = {"! journalctl": InTurn((0, ""), (0, "status=203/EXEC\n")), "! systemctl --user start": (1, "")}
    shell.run("systemd --user --now", silent)
    shell.assert_transcript()


def test_the_system_unit_gets_an_account_for_its_jobs(shell, host):
    def known(*names):
        return lambda name: dict.fromkeys(names)[name]

    host.setattr(os, "geteuid", lambda: 0)
    replace_everywhere(host, "gpulayer.runtime.process.account_lookup.account_of", lambda user, settings: None)
    host.setattr("pwd.getpwnam", known("existing"))
    host.setattr("grp.getgrnam", known())
    shell.run("systemd")
    show(shell, "etc/gpulayer.service", "etc/gpulayer.toml")
    shell.run("systemd --now", {"! systemctl daemon-reload": (1, "not booted with systemd")})
    shell.run("systemd --now", {"! systemctl restart": (1, "")})
    shell.run("systemd --run-as jobs", {"! useradd": (1, "useradd: cannot lock\n/etc/passwd")})
    host.setattr("grp.getgrnam", known("video", "render"))
    shell.run("systemd --run-as jobs")
    shell.run("systemd --run-as existing --now")
    show(shell, "etc/gpulayer.toml")
    shell.assert_transcript()
