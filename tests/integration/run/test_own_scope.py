"""One's own daemon leaves the scope of a terminal pane, and its advice suits the host."""

import os
import shutil
import subprocess
from contextlib import closing

import pytest

from gpulayer.cli.run.own_scope import in_own_scope
from tests.integration.daemon import Daemon
from tests.integration.running import Project
from tests.journeys.walk import FREE_PORTS, end_own_daemon, environment_of

PANE = "0::/user.slice/user-1000.slice/user@1000.service/tmux-spawn-1.scope\n"
SESSION = "0::/user.slice/user-1000.slice/session-3.scope\n"
# It notes its options, refuses the one in $REFUSED, and replaces itself by the command, as systemd-run --scope does.
SYSTEMD_RUN = """#!/bin/sh
while [ "$1" != -- ]; do [ "$1" = "$REFUSED" ] && exit 1; export OPTIONS="$OPTIONS $1"; shift; done
shift
exec "$@"
"""


def test_under_wsl_no_unit_is_recommended(tmp_path):
    daemon = Daemon(tmp_path)
    with closing(Project(daemon, tmp_path / "project")) as project:
        project.env = environment_of(daemon, tmp_path / "home") | FREE_PORTS | {"XDG_CONFIG_HOME": str(tmp_path)}
        try:
            code, _, errors = project.run("true", env={"WSL_DISTRO_NAME": "Ubuntu"})
        finally:
            end_own_daemon(daemon)
            daemon.end()
    assert (code, "gpulayer systemd" in errors, "keeps WSL running" in errors) == (0, False, True), errors


@pytest.mark.parametrize(
    ("cgroup", "uid", "refused", "expected"),
    [
        (PANE, 1000, "", {"--scope", "--user", "--property=OOMPolicy=continue"}),
        (PANE, 1000, "--property=OOMPolicy=continue", {"--scope", "--user"}),  # before systemd 253
        (PANE, 0, "", {"--scope", "--property=OOMPolicy=continue"}),  # under sudo
        (PANE, 1000, "--scope", set()),
        (PANE, 1001, "", set()),  # under su
        (SESSION, 1000, "", set()),  # the user's manager would end it at the logout
        ("", 1000, "", set()),
    ],
)
def test_a_scope_is_used_only_where_it_works_and_shortens_no_life(tmp_path, cgroup, uid, refused, expected):
    (tmp_path / "systemd-run").write_text(SYSTEMD_RUN)
    (tmp_path / "systemd-run").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "REFUSED": refused}
    command = in_own_scope(["printenv", "OPTIONS"], environment, cgroup=cgroup, uid=uid)
    options = subprocess.run(command, env=environment, capture_output=True, text=True).stdout.split()
    assert {"--scope", "--user", "--property=OOMPolicy=continue"}.intersection(options) == expected


def test_the_command_stays_as_it_is_without_systemd_run_or_without_a_manager(tmp_path):
    assert in_own_scope(["true"], {"PATH": str(tmp_path)}, cgroup=PANE, uid=1000) == ["true"]
    if shutil.which("systemd-run"):
        environment = {"PATH": os.environ["PATH"], "XDG_RUNTIME_DIR": str(tmp_path)}
        assert in_own_scope(["true"], environment, cgroup=PANE, uid=1000) == ["true"]
