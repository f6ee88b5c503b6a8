"""After `cluster restore`, a stateful service never starts in silence on a directory that it had left."""

import shutil

import pytest

from tests.integration.commands import run
from tests.integration.daemon import wait_for


def submit(node, name, host):
    """Start a stateful service on `host` that may later move to the other node."""
    other = {"n1": "n2", "n2": "n1"}[host]
    run(node, "node", "cordon", other)
    run(node, "submit", "--service", "--no-port", "--stateful", "--name", name, "--", "sleep", "300")
    run(node, "node", "uncordon", other)


def shell(node, name, line):
    done = node.cli("job", "exec", name, "--", "sh", "-c", line)
    assert done.returncode == 0, done.stderr
    return done.stdout


def restore_on_same_host(node, backup):
    """Follow docs/operate/recovery.md. The node's daemon has stopped."""
    old = node.data_dir.with_name("old")
    node.data_dir.rename(old)
    run(node, "cluster", "restore", backup, "--name", node.name)
    shutil.copytree(
        old / "sandboxes", node.data_dir / "sandboxes", symlinks=True, ignore=shutil.ignore_patterns("*.sock")
    )
    node.start()


def problems(node, code):
    return [each for each in node.call("GET", "/v1/status")["problems"] if each["code"] == code]


def moved_after_a_backup(cluster, backup):
    """Return both nodes, stopped. `db` has moved from n1 to n2 since the backup, and `late` is newer than it."""
    n1, n2 = cluster(2).all
    submit(n1, "db", "n1")
    shell(n1, "db", "echo monday > rows")
    run(n1, "cluster", "backup", backup)
    run(n1, "job", "move", "db", "n2")
    shell(n1, "db", "echo tuesday >> rows")
    submit(n1, "late", "n2")
    shell(n1, "late", "echo mine > notes")
    n2.kill9()
    n1.kill9()
    return n1, n2


def test_a_service_that_has_moved_since_the_backup_waits_for_a_choice(cluster, tmp_path):
    n1, n2 = moved_after_a_backup(cluster, backup := str(tmp_path / "backup"))
    restore_on_same_host(n1, backup)
    n1.wait_replica("db", lambda each: "waits for n2" in (each["reason"] or {}).get("text", ""))
    assert "n2" in problems(n1, "awaits_members")[0]["text"]

    n2.start()
    [problem] = wait_for(lambda: problems(n1, "newer_files"))
    assert "gpulayer job files db.0 --restore 2" in problem["hint"]
    assert (problem["severity"], n1.replica("db")["pid"]) == ("error", None)
    run(n1, "job", "files", "db.0", "--restore", "2")
    assert shell(n1, "db", "cat rows").split() == ["monday", "tuesday"]
    assert (n1.replica("db")["node"], problems(n1, "newer_files")) == ("n2", [])
    assert n1.replica("db")["attempt"] > 100

    [unknown] = problems(n1, "unknown_services")
    assert ("late" in unknown["text"], str(n2.data_dir / "sandboxes") in unknown["hint"]) == (True, True)


@pytest.mark.full
def test_the_owner_may_choose_the_directory_of_the_backup_without_waiting(cluster, tmp_path):
    n1, n2 = moved_after_a_backup(cluster, backup := str(tmp_path / "backup"))
    restore_on_same_host(n1, backup)
    n1.wait_replica("db", lambda each: "--restore 1" in (each["reason"] or {}).get("hint", ""))
    run(n1, "job", "files", "db.0", "--restore", "1")
    assert shell(n1, "db", "cat rows") == "monday\n"
    pid = n1.replica("db")["pid"]

    # The late report is a problem, and stops nothing. Neither does the choice that ends the problem.
    n2.start()
    [problem] = wait_for(lambda: problems(n1, "newer_files"))
    assert (problem["severity"], n1.replica("db")["pid"]) == ("warning", pid)
    run(n1, "job", "files", "db.0", "--restore", "1")
    assert (problems(n1, "newer_files"), n1.replica("db")["pid"]) == ([], pid)
    wait_for(lambda: n1.cli("job", "cp", "--attempt", "2", "db:rows", "-").stdout == "monday\ntuesday\n")


@pytest.mark.full
def test_a_service_that_has_only_restarted_in_its_directory_needs_no_choice(cluster, tmp_path):
    n1, n2 = cluster(2).all
    submit(n1, "db", "n2")
    submit(n1, "untouched", "n2")
    run(n1, "cluster", "backup", backup := str(tmp_path / "backup"))
    run(n1, "job", "update", "db", "--env", "A=1", "--min-healthy", "0s")
    shell(n1, "db", "echo tuesday > rows")
    pid = n1.replica("untouched")["pid"]
    n2.kill9()
    n1.kill9()
    n1.place(n1.home / "new")
    run(n1, "cluster", "restore", backup, "--name", "n1")
    n1.start()
    n2.start()
    n1.wait_replica("db", lambda each: each["state"] == "ready" and each["attempt"] != 2)
    assert (shell(n1, "db", "cat rows"), n1.replica("untouched")["pid"]) == ("tuesday\n", pid)
    assert problems(n1, "newer_files") == []


@pytest.mark.full
def test_a_service_that_was_resumed_since_the_backup_takes_its_directory_back(daemon, tmp_path):
    run(daemon, "submit", "--service", "--no-port", "--stateful", "--name", "db", "--", "sleep", "300")
    shell(daemon, "db", "echo monday > rows")
    run(daemon, "cluster", "backup", backup := str(tmp_path / "backup"))
    run(daemon, "job", "cancel", "db", "--wait", "30s")
    run(daemon, "job", "rerun", "db", "--resume")
    shell(daemon, "db", "echo tuesday >> rows")
    resumed = daemon.job("db")["id"]
    run(daemon, "job", "cancel", "db", "--wait", "30s")
    daemon.stop()

    restore_on_same_host(daemon, backup)
    daemon.wait_replica("db", lambda each: each["state"] == "ready")
    daemon.cli("job", "prune", "--free", resumed)
    assert shell(daemon, "db", "cat rows").split() == ["monday", "tuesday"]
