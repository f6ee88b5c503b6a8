"""What a logout would do to a user's jobs, by logind's settings. tests/platforms/test_logout.py asks a real logind."""

import os

import pytest

from gpulayer.cli.connection import Connection
from gpulayer.cli.run import logout
from gpulayer.client.internal import connect_as_account
from gpulayer.runtime.host import logind

UID = 4321
PANE = f"0::/user.slice/user-{UID}.slice/user@{UID}.service/app.slice/run-1.scope\n"
SESSION = f"0::/user.slice/user-{UID}.slice/session-3.scope\n"
DEFAULTS = "KillUserProcesses=no\nRemoveIPC=yes\n"
KILLING = "KillUserProcesses=yes\nRemoveIPC=yes\n"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Provide a loginctl that shows the file `settings`, and lets the user linger unless the file `barred` exists."""
    script = f"""#!/bin/sh
cd {tmp_path}
if [ "$2" = show-user ]; then cat settings; else test ! -e barred && touch lingers; fi
"""
    (tmp_path / "loginctl").write_text(script)
    (tmp_path / "loginctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr(logind, "USERS_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(logind, "LINGER_DIRECTORY", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize(
    ("settings", "cgroup", "lingers", "threat"),
    [
        (DEFAULTS, PANE, False, "manager"),
        (DEFAULTS, PANE, True, None),
        (DEFAULTS, SESSION, False, None),
        (KILLING, SESSION, True, "session"),
        (KILLING + f"KillExcludeUsers=root {UID}\n", SESSION, False, None),
        (KILLING + "KillOnlyUsers=guest\n", SESSION, False, None),
        (DEFAULTS + f"KillOnlyUsers={UID}\n", SESSION, False, "session"),
        (DEFAULTS, "", False, "shared_memory"),
        (DEFAULTS, "", True, None),
        ("RemoveIPC=no\n", "", False, None),
        (None, PANE, False, None),  # logind does not answer
    ],
)
def test_the_threat_depends_on_where_the_daemon_is(host, settings, cgroup, lingers, threat):
    if settings is not None:
        (host / "settings").write_text(settings)
    if lingers:
        (host / str(UID)).touch()
    assert logind.threat_of_logout(UID, cgroup) == threat


def test_root_and_system_accounts_keep_their_shared_memory(host):
    (host / "settings").write_text(KILLING)
    assert [logind.threat_of_logout(uid, "") for uid in (0, 999, UID)] == [None, None, "shared_memory"]


@pytest.mark.parametrize("is_barred", [False, True])
def test_run_enables_lingering_or_warns(host, monkeypatch, capsys, is_barred):
    (host / "settings").write_text(DEFAULTS)
    if is_barred:
        (host / "barred").touch()
    client = connect_as_account(str(host))
    monkeypatch.setattr(os, "geteuid", lambda: UID)
    logout.protect_job(client, Connection(data_dir=str(host)))
    is_warned = f"sudo loginctl enable-linger {UID}" in capsys.readouterr().err
    assert ((host / "lingers").exists(), is_warned) == (not is_barred, is_barred)
