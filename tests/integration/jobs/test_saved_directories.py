"""Real daemons save a service's directory while it writes."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.integration.daemon import wait_for

# It acknowledges a row by appending a byte to the file `acknowledged`.
WRITER = """
import os, sqlite3, sys
db = sqlite3.connect("db.sqlite", isolation_level=None)
db.execute(f"pragma journal_mode={sys.argv[1]}")
db.execute("create table if not exists rows (content blob)")
with open("acknowledged", "ab", buffering=0) as acknowledged:
    while True:
        db.execute("insert into rows values (?)", (os.urandom(500),))
        acknowledged.write(b".")
"""
IDLE = ["sh", "-c", "echo started >> starts; exec sleep 300"]


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def submit(node, command, *options):
    return ok(node, "submit", "--service", "--stateful", "--no-port", "--name", "db", *options, "--", *command)


def run(node, line):
    return ok(node, "job", "exec", "db", "--", "sh", "-c", line).stdout


def unpacked(node, archive):
    directory = node.home / f"{archive}.files"
    directory.mkdir()
    done = subprocess.run(["tar", "-xpf", node.home / archive, "-C", directory], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    return directory


def skip_without_freezer(done):
    if "has no cgroup" in done.stderr:
        pytest.skip("this account cannot create cgroups")
    assert done.returncode == 0, done.stderr


def test_a_database_is_saved_while_it_writes(daemon):
    submit(daemon, [sys.executable, "-c", WRITER, "wal"])
    run(daemon, "mkdir empty env; touch env/pyvenv.cfg; mkfifo pipe; ln -s /data link; chmod 750 empty")
    wait_for(lambda: int(run(daemon, "cat acknowledged | wc -c")))
    pid = daemon.replica("db")["pid"]
    assert "job files db.0 --save FILE" in daemon.cli("job", "cp", "db:.", "copy").stderr

    saved = daemon.cli("job", "files", "db", "--save", "db.tar")
    skip_without_freezer(saved)
    assert "left out 'env': an environment\nleft out 'pipe'" in saved.stderr
    files = unpacked(daemon, "db.tar")
    with closing(sqlite3.connect(files / "db.sqlite")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        rows = db.execute("select count(*) from rows").fetchone()[0]
    assert rows - (files / "acknowledged").stat().st_size in (0, 1)
    assert ((files / "empty").stat().st_mode & 0o777, str((files / "link").readlink())) == (0o750, "/data")
    wait_for(lambda: int(run(daemon, "cat acknowledged | wc -c")) > rows)
    assert daemon.replica("db")["pid"] == pid


def test_a_service_that_cannot_be_paused_is_stopped_only_on_request(make_daemon):
    node = make_daemon(config='[supervision]\ncgroups = "off"\n').start()
    submit(node, IDLE)
    (node.home / "db.tar").write_text("last night")
    refused = node.cli("job", "files", "db", "--save", "db.tar")
    assert (refused.returncode, "--save FILE --stop" in refused.stderr) == (5, True)
    assert (run(node, "wc -l < starts"), (node.home / "db.tar").read_text()) == ("1\n", "last night")

    ok(node, "job", "files", "db", "--save", "db.tar", "--stop")
    assert (unpacked(node, "db.tar") / "starts").read_text() == "started\n"
    wait_for(lambda: node.cli("job", "exec", "db", "--", "cat", "starts").stdout == "started\n" * 2)

    ok(node, "job", "hold", "db")
    ok(node, "job", "files", "db", "--save", "held.tar", "--stop")
    assert node.replica("db")["reason"]["code"] == "held"


@pytest.mark.full
def test_a_workdir_is_refused(daemon):
    submit(daemon, IDLE, "--workdir", str(daemon.home))
    refused = daemon.cli("job", "files", "db", "--save", "db.tar")
    assert (refused.returncode, "would not contain" in refused.stderr) == (5, True)
    assert not list(daemon.home.glob("*db.tar*"))


@pytest.mark.full
def test_health_checks_do_not_count_during_a_pause(daemon):
    check = ("--check-command", "true", "--check-interval", "0.1s", "--check-timeout", "0.2s", "--unready-after", "1")
    submit(daemon, IDLE, *check)
    run(daemon, "mkdir many; cd many; seq 40000 | xargs touch")
    pid = daemon.replica("db")["pid"]
    skip_without_freezer(daemon.cli("job", "files", "db", "--save", "db.tar"))
    assert (daemon.replica("db")["state"], daemon.replica("db")["pid"]) == ("ready", pid)
    assert "unready" not in ok(daemon, "job", "events", "db", "--json").stdout
