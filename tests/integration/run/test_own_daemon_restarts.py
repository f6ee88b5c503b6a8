"""One's own daemon returns after a crash or a reboot, but not after a deliberate stop or an upgrade."""

import os
import re
import shlex
import signal
from contextlib import closing

import pytest

from gpulayer import __version__
from gpulayer.cli.connection import Connection
from tests.compat.release import extract
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for
from tests.integration.running import Project
from tests.journeys.walk import FREE_PORTS, end_own_daemon, environment_of
from tests.own_ports import free_port
from tests.suite import gate_runs_only

AGAIN = "started your own daemon again"


@pytest.fixture
def project(tmp_path):
    """A project whose `run` has started a daemon. Its systemctl reports the content of the file `host-state`."""
    daemon = Daemon(tmp_path)
    systemctl = tmp_path / "bin/systemctl"
    systemctl.parent.mkdir()
    systemctl.write_text(f"#!/bin/sh\ncat {tmp_path}/host-state\n")
    systemctl.chmod(0o755)
    (tmp_path / "host-state").write_text("running\n")
    with closing(Project(daemon, tmp_path / "project")) as made:
        made.env = environment_of(daemon, tmp_path / "home") | FREE_PORTS | {"XDG_CONFIG_HOME": str(tmp_path)}
        made.env["PATH"] = f"{systemctl.parent}:{made.env['PATH']}"
        assert made.run("--name", "first", "echo", "hello")[0] == 0
        yield made
    end_own_daemon(daemon)
    daemon.end()


def call(project, *arguments, env=None):
    process = project.start(*arguments, env=env or {})
    output, errors = process.communicate(timeout=SECONDS_MAX)
    return process.returncode, output.decode(), errors.decode()


def pid_of(project):
    return Connection(data_dir=str(project.daemon.data_dir)).starting_daemon()


def terminate(project):
    os.kill(pid_of(project), signal.SIGTERM)
    wait_for(lambda: pid_of(project) is None)


def test_a_crashed_daemon_is_started_again_and_a_stopped_one_is_not(project):
    end_own_daemon(project.daemon)
    assert (call(project, "status")[0], pid_of(project)) == (3, None)
    code, output, errors = call(project, "job", "logs", "first")
    assert (code, "hello" in output, AGAIN in errors) == (0, True, True), errors

    terminate(project)
    code, _, errors = call(project, "job", "list")
    assert (code, "gpulayer up --restart" in errors, pid_of(project)) == (3, True, None), errors


def with_tool(project, tmp_path):
    """Return the variables of a shell that has the program `tool`, and those of cron, which has not."""
    tool = tmp_path / "bin/tool"
    tool.write_text("#!/bin/sh\n")
    tool.chmod(0o755)
    return {"PATH": project.env["PATH"]}, {"PATH": os.defpath}


def finds_tool(project):
    return call(project, "submit", "--target", "remote", "tool")[0] == 0


@pytest.mark.parametrize("command", gate_runs_only(["job list", "run true"], "job list"))
def test_a_restart_from_cron_keeps_the_variables_of_the_shell(project, tmp_path, command):
    _, of_cron = with_tool(project, tmp_path)
    end_own_daemon(project.daemon)
    assert call(project, *command.split(), env=of_cron)[0] == 0
    assert finds_tool(project)
    assert (project.daemon.data_dir / "own-daemon-variables").stat().st_mode & 0o777 == 0o600


def test_a_failed_submit_and_doctor_name_the_variables_that_the_daemon_has_kept_from_long_ago(project, tmp_path):
    tool = tmp_path / "new/tool"
    tool.parent.mkdir()
    tool.write_text("#!/bin/sh\n")
    tool.chmod(0o755)
    assert "up --restart" not in call(project, "doctor")[1]
    project.env |= {"PATH": f"{tool.parent}:{project.env['PATH']}", "ALL_PROXY": "http://me:secret@127.0.0.1:9"}
    end_own_daemon(project.daemon)
    assert "ALL_PROXY, PATH" in call(project, "job", "list")[2]

    code, _, errors = call(project, "submit", "--target", "remote", "tool")
    report = call(project, "doctor")[1]
    assert (code != 0, "ALL_PROXY, PATH" in errors, "ALL_PROXY, PATH" in report) == (True, True, True), errors
    assert "secret" not in errors + report
    advice = re.search("`gpulayer (up --restart.*?)`", errors)[1]
    assert call(project, *shlex.split(advice))[0] == 0
    assert finds_tool(project)
    assert "up --restart" not in call(project, "doctor")[1]


@pytest.mark.full
def test_an_explicit_restart_records_the_current_variables(project, tmp_path):
    of_shell, of_cron = with_tool(project, tmp_path)
    end_own_daemon(project.daemon)
    assert call(project, "up", "--restart", env=of_cron)[0] == 0
    end_own_daemon(project.daemon)
    assert call(project, "job", "list", env=of_shell)[0] == 0
    assert not finds_tool(project)

    variables = project.daemon.data_dir / "own-daemon-variables"
    end_own_daemon(project.daemon)
    variables.write_text("[damaged")
    assert finds_tool(project)
    terminate(project)
    assert not variables.exists()  # a proxy's address may have a password


@pytest.mark.full
@pytest.mark.parametrize(
    "command", [("job", "list"), ("chat", "llm", "hi"), ("serve", "hf://org/model", "--wait", "1s"), ("submit", "true")]
)
def test_the_signal_of_a_shutdown_is_no_deliberate_stop(project, tmp_path, command):
    (tmp_path / "host-state").write_text("stopping\n")
    terminate(project)
    errors = call(project, *command, env={"HF_ENDPOINT": f"http://127.0.0.1:{free_port()}"})[2]
    assert (AGAIN in errors, project.daemon.is_ready()) == (True, True), errors


@pytest.mark.full
def test_commands_that_only_report_start_nothing_and_two_others_start_one_daemon(project):
    end_own_daemon(project.daemon)
    for command in (["doctor"], ["run", "--dry-run", "true"], ["submit", "--target", "local", "true"]):
        call(project, *command)
        assert pid_of(project) is None, command
    assert (call(project, "job", "list", env={"GPULAYER_JOB_ID": "j-outer"})[0], pid_of(project)) == (3, None)
    both = [project.start("job", "list") for _ in range(2)]
    errors = [process.communicate(timeout=SECONDS_MAX)[1].decode() for process in both]
    assert ([process.returncode for process in both], sum(AGAIN in text for text in errors)) == ([0, 0], 1), errors


def test_only_an_explicit_restart_replaces_the_daemon_of_another_release(project):
    record = project.daemon.data_dir / "own-daemon"
    end_own_daemon(project.daemon)
    record.write_text(record.read_text().replace(__version__, "0.6.9"))
    code, _, errors = call(project, "job", "list")
    assert (code, "0.6.9" in errors, "gpulayer up --restart" in errors, pid_of(project)) == (3, True, True, None)

    assert call(project, "up", "--restart")[0] == 0
    before = pid_of(project)
    script = "until test -e go; do sleep 0.1; done"
    assert project.run("--detach", "--name", "long", "sh", "-c", script)[0] == 0
    assert (call(project, "up", "--restart", "--bind", "127.0.0.1")[0], pid_of(project)) == (2, before)
    assert call(project, "up", "--restart")[0] == 0
    assert pid_of(project) not in (None, before)
    (project.directory / "go").touch()
    assert call(project, "job", "wait", "long")[0] == 0


@pytest.mark.full
def test_a_daemon_from_up_is_neither_replaced_nor_started_again(project):
    end_own_daemon(project.daemon)
    project.daemon.start()
    before = pid_of(project)
    assert (call(project, "up", "--restart")[0], pid_of(project)) == (5, before)
    project.daemon.kill9()
    assert (call(project, "job", "list")[0], pid_of(project)) == (3, None)


@pytest.mark.full
def test_the_running_daemon_of_the_last_release_is_upgraded_by_the_command_that_is_named(project, tmp_path):
    terminate(project)
    project.daemon.data_dir.rename(tmp_path / "unused")
    released = {"PYTHONPATH": str(extract("0.6.0").directory)}
    assert project.run("true", env=released)[0] == 0
    before = pid_of(project)
    code, _, errors = call(project, "job", "list")
    assert (code, "0.6.0; `gpulayer up --restart`" in errors, pid_of(project)) == (0, True, before), errors

    assert call(project, "up", "--restart")[0] == 0
    assert call(project, "job", "list")[::2] == (0, "")
    assert project.daemon.client().status()["version"] == __version__
