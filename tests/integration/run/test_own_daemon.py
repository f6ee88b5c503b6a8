"""`gpulayer run` starts a daemon only where no other one is meant."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from gpulayer.cli.run.own_daemon import stop_own_daemon
from tests.integration.daemon import SECONDS_MAX, Daemon
from tests.integration.running import Project
from tests.journeys.walk import FREE_PORTS, end_own_daemon, environment_of


@pytest.fixture
def project(tmp_path):
    daemon = Daemon(tmp_path)
    with closing(Project(daemon, tmp_path / "project")) as made:
        made.env = environment_of(daemon, tmp_path / "home") | FREE_PORTS | {"XDG_CONFIG_HOME": str(tmp_path)}
        yield made
    end_own_daemon(daemon)
    daemon.end()


def test_two_at_once_start_one_daemon_which_has_nothing_of_the_project(project):
    daemon = project.daemon
    venv = project.directory / "venv"
    (venv / "bin").mkdir(parents=True)
    (venv / "pyvenv.cfg").touch()
    env = {"PATH": f"{venv}/bin:/usr/bin:/bin", "VIRTUAL_ENV": str(venv), "CUDA_VISIBLE_DEVICES": "1", "HF_TOKEN": "t"}
    both = [project.start("run", "printenv", "VIRTUAL_ENV", env=env) for _ in range(2)]
    outputs, errors = zip(*(process.communicate(timeout=SECONDS_MAX) for process in both), strict=True)
    pid = daemon.client().daemon_pid()
    assert outputs == (f"{venv}\n".encode(),) * 2
    assert sorted(f"`kill {pid}`".encode() in text for text in errors) == [False, True]
    assert (daemon.data_dir / "epoch").read_text().strip() == "1"
    inherited = Path(f"/proc/{pid}/environ").read_text()
    assert [word for word in (str(venv), "CUDA_VISIBLE", "HF_TOKEN") if word in inherited] == []
    assert (os.readlink(f"/proc/{pid}/cwd"), os.getsid(pid)) == ("/", pid)

    # A power cut leaves the socket behind.
    end_own_daemon(daemon)
    assert project.run("true")[0] == 0
    assert len(daemon.call("GET", "/v1/jobs?state=all")["jobs"]) == 3

    # A unit takes the place of this daemon, but not of one from `gpulayer up`.
    stop_own_daemon(str(daemon.data_dir))
    daemon.start()
    stop_own_daemon(str(daemon.data_dir))
    assert daemon.is_ready()

    # That one had options, which a new daemon would lack.
    daemon.stop()
    code, _, errors = project.run("true")
    assert (code, "the same options" in errors, daemon.is_ready()) == (125, True, False)


@pytest.mark.parametrize(
    ("arguments", "env", "files", "hint"),
    [
        (["true"], {}, {"systemd/user/gpulayer.service": ""}, "systemctl --user start"),
        (["true"], {"GPULAYER_BIND": "0.0.0.0"}, {}, "configured for a cluster"),
        (["true"], {}, {"gpulayer.toml": 'join = ["127.0.0.1:1"]'}, "configured for a cluster"),
        (["true"], {}, {"data/cluster.json": "{}", "data/address": "192.0.2.1\n"}, "the same options"),
        (["true"], {"GPULAYER_URL": "unix:///nonexistent/gpulayer.sock"}, {}, "no daemon responds"),
        (["true"], {"GPULAYER_JOB_ID": "j-outer"}, {}, "inside a job"),
        (["--dry-run", "true"], {}, {}, "no daemon responds"),
        (["no-such-program"], {}, {}, "not found"),
    ],
)
def test_no_daemon_is_started_where_another_is_meant_or_none_is_needed(project, tmp_path, arguments, env, files, hint):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    code, _, errors = project.run(*arguments, env=env)
    assert (code != 0, hint in errors, (tmp_path / "data/lock").exists()) == (True, True, False), errors


def test_a_daemon_that_does_not_start_has_its_cause_shown(project):
    project.daemon.data_dir.mkdir(0o700)
    (project.daemon.data_dir / "log.db").touch()
    code, _, errors = project.run("true")
    assert (code, "has no node.json" in errors) == (125, True), errors
