"""An update never starts a service without the files that it has written, unless its owner has said so."""

import os
import signal

import pytest

from tests.integration.stateful_db import ok, run

pytestmark = pytest.mark.shared_daemon
SERVER = "mkdir -p logs; echo built > startup; exec python3 -m http.server --bind $HOST $PORT"
UPDATE = ("job", "update", "db", "--min-healthy", "0s", "--env")


@pytest.mark.parametrize("option", ["--stateful", pytest.param("--movable", marks=pytest.mark.full)])
def test_an_update_is_refused_until_it_says_whether_the_files_matter(daemon, option):
    ok(daemon, "submit", "--service", "--name", "db", "--", "sh", "-c", SERVER)
    run(daemon, "mkdir .cache; touch .cache/a logs/today server.log")
    ok(daemon, *UPDATE, "X=1")

    run(daemon, "echo mine > rows")
    refused = daemon.cli(*UPDATE, "X=2")
    assert (refused.returncode, "has written: rows" in refused.stderr, option in refused.stderr) == (5, True, True)
    ok(daemon, "job", "update", "db", "--priority", "60")
    ok(daemon, *UPDATE, "X=2", option)
    ok(daemon, *UPDATE, "X=3")
    assert run(daemon, "cat rows || true") == ("mine\n" if option == "--stateful" else "")


@pytest.mark.full
def test_apply_is_refused_too_and_a_rollback_is_not(daemon, tmp_path):
    table = f'[services.db]\ncommand = ["sh", "-c", "{SERVER}"]\n'
    (file := tmp_path / "set.toml").write_text(table)
    ok(daemon, "apply", "--wait", str(file))
    ok(daemon, *UPDATE, "X=1")
    run(daemon, "echo mine > rows")
    assert "has written: rows" in daemon.cli("apply", str(file)).stderr
    ok(daemon, "job", "rollback", "db", "--min-healthy", "0s")


@pytest.mark.full
def test_a_service_that_cannot_start_in_its_directory_is_renewed(daemon):
    ok(daemon, "submit", "--service", "--name", "db", "--", "sh", "-c", f"test ! -e damaged || exit 1; {SERVER}")
    run(daemon, "touch damaged")
    assert daemon.cli("job", "update", "db", "--renew").returncode == 5
    os.kill(daemon.replica("db")["pid"], signal.SIGKILL)
    daemon.wait_replica("db", lambda each: each["state"] == "backing_off")
    assert "stay behind" in ok(daemon, "job", "update", "db", "--renew", "--min-healthy", "0s").stderr
