"""Real daemons save a service's directory while it writes, and load it again."""

import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
import trio

from gpulayer import aio
from tests.integration.daemon import wait_for
from tests.integration.stateful_db import IDLE, ok, run, submit
from tests.root import require_root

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


def test_a_save_that_is_killed_leaves_the_service_running_and_no_file(cluster):
    n1, n2 = cluster(2).all
    stops_slowly = "trap 'until [ -e go ]; do sleep 0.1; done; exit' TERM; echo started >> starts; sleep 300 & wait"
    submit(n1, ["sh", "-c", stops_slowly], "--node", "n2")
    (n1.home / "backups").mkdir()
    arguments = ("job", "files", "db", "--save", n1.home / "backups/db.tar", "--stop", "--data-dir", n1.data_dir)
    with subprocess.Popen([sys.executable, "-m", "gpulayer", *arguments]) as save:
        wait_for(lambda: "saved the replica's directory" in ok(n1, "job", "events", "db").stdout)
        save.kill()
    (starts,) = n2.data_dir.rglob("work/starts")
    starts.with_name("go").touch()
    wait_for(lambda: starts.read_text() == "started\n" * 2)
    assert not list((n1.home / "backups").iterdir())


def test_a_load_that_a_crash_has_cut_off_is_removed(daemon):
    submit(daemon, IDLE)
    partial = daemon.data_dir / f"sandboxes/.arriving/loads/{daemon.job('db')['id']}.0.load-0123456789abcdef"
    daemon.kill9()
    (partial / "files").mkdir(parents=True)
    daemon.start()
    wait_for(lambda: not partial.exists())


def bundle(node, **files):
    (directory := node.home / "code").mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(content + "\n")
    return "--bundle", str(directory)


def test_a_load_replaces_the_directory_and_applies_the_present_bundle(daemon):
    setup = "mkdir -p env && touch env/pyvenv.cfg"
    submit(daemon, IDLE, *bundle(daemon, app="1", config="1"), "--setup", setup)
    run(daemon, "echo saved > rows; echo edited > config")
    ok(daemon, "job", "files", "db", "--save", "db.tar", "--stop")
    ok(daemon, "job", "update", "db", *bundle(daemon, app="2", config="2"), "--min-healthy", "0s")
    run(daemon, "echo later > rows; touch log")
    pid = daemon.replica("db")["pid"]

    (daemon.home / "bad.tar").write_bytes((daemon.home / "db.tar").read_bytes().replace(b"saved\n", b"wrong\n"))
    refused = daemon.cli("job", "files", "db", "--load", "bad.tar")
    assert (refused.returncode, "checksum" in refused.stderr, daemon.replica("db")["pid"]) == (2, True, pid)

    assert "--attempt 1" in ok(daemon, "job", "files", "db", "--load", "db.tar").stderr
    found = run(daemon, "cat rows app config; ls env; ls log || echo absent").split()
    assert found == ["saved", "2", "edited", "pyvenv.cfg", "absent"]
    ok(daemon, "job", "cp", "--attempt", "1", "db:rows", "replaced")
    assert (daemon.home / "replaced").read_text() == "later\n"
    assert not list((daemon.data_dir / "sandboxes/.arriving/loads").iterdir())


def test_a_new_service_loads_the_directory_of_a_cancelled_one(cluster):
    n1, n2 = cluster(2).all
    submit(n1, IDLE, "--node", "n1")
    run(n1, "echo mine > rows")
    old = n1.job("db")["id"]
    assert "has not ended" in n1.cli("job", "files", "db", "--load", old).stderr
    n1.cancel(old)
    n1.wait_ended(old)
    submit(n1, IDLE, "--node", "n2")
    ok(n2, "job", "files", "db", "--load", old)
    assert run(n1, "cat rows") == "mine\n"
    ok(n1, "job", "cp", f"{old}:rows", "source")


@pytest.mark.full
def test_a_service_that_has_not_started_gets_the_files_at_its_start(daemon):
    (daemon.home / "rows").write_text("mine\n")
    subprocess.run(["tar", "-cf", "db.tar", "rows"], cwd=daemon.home, check=True)
    submit(daemon, ["sh", "-c", "cat rows > seen; exec sleep 300"], "--begin", "+15s", "--detach")
    ok(daemon, "job", "files", "db", "--load", "db.tar")
    daemon.wait_replica("db", lambda each: each["state"] == "ready")
    assert run(daemon, "cat seen") == "mine\n"


@pytest.mark.full
def test_a_parked_service_keeps_its_load_through_a_restart_of_the_daemon(daemon):
    submit(daemon, IDLE)
    run(daemon, "echo saved > rows")
    ok(daemon, "job", "scale", "db", "0")
    daemon.wait_nothing_left()
    ok(daemon, "job", "files", "db", "--save", "db.tar")
    assert "when db.0 is started" in ok(daemon, "job", "files", "db", "--load", "db.tar").stderr
    daemon.restart9()
    ok(daemon, "job", "scale", "db", "1")
    assert daemon.wait_replica("db", lambda each: each["state"] == "ready")["attempt"] == 2
    assert run(daemon, "cat rows") == "saved\n"
    assert "starting with the loaded files" in ok(daemon, "job", "logs", "db").stdout


@pytest.mark.full
def test_a_service_whose_host_has_died_is_loaded_on_another_node(cluster):
    n1, n2 = cluster(2).all
    ok(n1, "node", "cordon", "n1")
    submit(n1, IDLE)
    ok(n1, "node", "uncordon", "n1")
    run(n1, "echo saved > rows")
    ok(n1, "job", "files", "db", "--save", "db.tar", "--stop")
    n2.kill9()
    n2.kill_all_on_host()
    wait_for(lambda: any(each["state"] not in ("alive", "suspect") for each in n1.call("GET", "/v1/nodes")))
    ok(n1, "job", "files", "db", "--load", "db.tar")
    assert (n1.replica("db")["node"], run(n1, "cat rows")) == ("n1", "saved\n")


@pytest.mark.full
def test_the_async_client_saves_and_loads(daemon):
    submit(daemon, IDLE)
    run(daemon, "echo saved > rows")

    async def save_and_load():
        job = await aio.connect(f"unix://{daemon.socket}").job("db")
        saved = await job.save_directory(daemon.home / "db.tar", stop=True)
        return saved["files"], (await job.load_directory(daemon.home / "db.tar"))["previous_attempt"]

    assert trio.run(save_and_load) == (2, 1)
    daemon.wait_replica("db", lambda each: (each["attempt"], each["state"]) == (2, "ready"))
    assert run(daemon, "cat rows") == "saved\n"


@pytest.mark.full
@pytest.mark.root
def test_a_disk_without_room_for_a_copy_costs_the_service_nothing(make_daemon):
    require_root()
    node = make_daemon(config='[storage]\nfree_min = "8MiB"\n')
    node.data_dir.mkdir(mode=0o700)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m,mode=700", "tmpfs", node.data_dir], check=True)
    try:
        submit(node.start(), IDLE, "--disk", "64MiB")  # or the disk guard may stop the writer
        run(node, "head -c 60000000 /dev/urandom > large")
        refused = node.cli("job", "files", "db", "--save", "db.tar")
        assert (refused.returncode, "--stop" in refused.stderr) == (5, True)
        ok(node, "job", "files", "db", "--save", "db.tar", "--stop")
        pid = node.wait_replica("db", lambda each: each["state"] == "ready")["pid"]

        assert "nothing was changed" in node.cli("job", "files", "db", "--load", "db.tar").stderr
        assert (node.replica("db")["pid"], run(node, "wc -c < large")) == (pid, "60000000\n")
        assert not list((node.data_dir / "sandboxes/.arriving/loads").iterdir())
    finally:
        node.end()
        subprocess.run(["umount", "--lazy", node.data_dir], check=True)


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


def test_a_load_has_the_files_beside_an_environment_and_links_into_the_new_directory(daemon):
    submit(daemon, IDLE, "--setup", "mkdir -p thesis/bin; touch thesis/pyvenv.cfg; echo built > thesis/bin/python")
    run(daemon, "mkdir -p releases/1; ln -s $PWD/releases/1 current; ln -s $PWD releases/top")
    run(daemon, "echo mine > thesis/train.py; echo changed > thesis/bin/python")
    ok(daemon, "job", "files", "db", "--save", "db.tar", "--stop")
    assert [each.name for each in (unpacked(daemon, "db.tar") / "thesis").iterdir()] == ["train.py"]
    ok(daemon, "job", "files", "db", "--load", "db.tar")
    run(daemon, "echo a > current/a; echo b > releases/top/b")
    assert run(daemon, "cat thesis/train.py thesis/bin/python releases/1/a b").split() == ["mine", "built", "a", "b"]


@pytest.mark.parametrize("way", ["apply", pytest.param("update", marks=pytest.mark.full)])
def test_the_printed_command_takes_the_bundles_code_and_leaves_the_database(daemon, way):
    code = daemon.home / "my code"
    code.mkdir()
    description = daemon.home / "db.toml"
    command = 'command = ["sh", "-c", "cp app running; exec sleep 300"]'
    description.write_text(
        f'[services.db]\n{command}\nstateful = true\nport = false\nmin-healthy = 0\nbundle = "my code"\n'
    )
    for name in ("app", "rows"):
        (code / name).write_text("1")
    ok(daemon, "apply", str(description), "--wait", "60s")
    run(daemon, "printf restored > rows")
    ok(daemon, "job", "files", "db", "--save", "db.tar", "--stop")
    subprocess.run(["tar", "-cf", daemon.home / "mended.tar", "-C", unpacked(daemon, "db.tar"), "."], check=True)
    ok(daemon, "job", "files", "db", "--load", "mended.tar")

    (code / "app").write_text("2")
    if way == "apply":
        printed = ok(daemon, "apply", str(description), "--wait", "60s").stderr
        assert "every other change" in printed
    else:
        printed = ok(daemon, "job", "update", "db", "--bundle", str(code), "--min-healthy", "0s").stderr
    for each in re.search("run (gpulayer job cp .*db.0:app .*)", printed)[1].split(" && "):
        ok(daemon, *shlex.split(each)[1:])
    wait_for(lambda: daemon.cli("job", "exec", "db", "--", "cat", "running", "rows").stdout == "2restored")


@pytest.mark.root
def test_a_load_that_fits_but_would_leave_the_disk_low_is_refused_before_the_stop(make_daemon):
    require_root()
    node = make_daemon(config='[storage]\nfree_min = "32MiB"\n')
    node.data_dir.mkdir(mode=0o700)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m,mode=700", "tmpfs", node.data_dir], check=True)
    try:
        submit(node.start(), IDLE, "--disk", "40MiB")  # or the disk guard may stop the writer
        run(node, "head -c 36000000 /dev/urandom > large")
        ok(node, "job", "files", "db", "--save", "db.tar", "--stop")
        pid = node.wait_replica("db", lambda each: each["state"] == "ready")["pid"]
        assert "too little disk space" in node.cli("job", "files", "db", "--load", "db.tar").stderr
        assert node.replica("db")["pid"] == pid
    finally:
        node.end()
        subprocess.run(["umount", "--lazy", node.data_dir], check=True)


@pytest.mark.full
def test_an_archive_from_tar_gets_the_environment_that_the_setup_builds(daemon):
    submit(daemon, IDLE, "--setup", "python3 -m venv --without-pip .venv")
    (daemon.home / "rows").write_text("mine\n")
    subprocess.run(["tar", "-cf", "db.tar", "rows"], cwd=daemon.home, check=True)
    ok(daemon, "job", "files", "db", "--load", "db.tar")
    assert run(daemon, ".venv/bin/python -c 'print(open(\"rows\").read())'") == "mine\n\n"
