"""The files of a stateful service outlive its end, until somebody deletes them on purpose."""

import json
import re
import shlex
import time

import pytest

DAY = 86400


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def submit(node):
    return ok(node, "submit", "--service", "--stateful", "--no-port", "--name", "db", "--", "sleep", "300")


def with_rows(node):
    submit(node)
    ok(node, "job", "exec", "db", "--", "sh", "-c", "echo mine > rows")
    return node.job("db")["id"]


def run_printed(node, text, words):
    """Run the command in `text` that has these words."""
    commands = re.findall(r"gpulayer ([^;`\n]+)", text)
    return ok(node, *shlex.split(next(each for each in commands if words in each)))


def test_a_cancelled_service_survives_a_prune_and_its_successor_loads_the_files(daemon):
    old = with_rows(daemon)
    cancelled = ok(daemon, "job", "cancel", "db", "--wait", "30s")
    assert "kept for 30 days" in cancelled.stderr
    assert daemon.job(old)["results"]["kept_until_utc"] == pytest.approx(time.time() + 30 * DAY, abs=600)
    assert old in ok(daemon, "job", "list", "--kept", "--json").stdout

    assert "stateful" in ok(daemon, "job", "prune", "--free").stderr
    # A clean-up script that names the service still succeeds, and still deletes its other jobs.
    batch = json.loads(ok(daemon, "submit", "--name", "report", "--detach", "--json", "--", "true").stdout)["id"]
    ok(daemon, "job", "wait", batch)
    by_name = ok(daemon, "job", "prune", "--free", "db", "report")
    assert by_name.stdout == f"{batch} report\n"
    assert f"job prune --free {old}" in by_name.stderr

    submitted = submit(daemon)
    assert ok(daemon, "job", "exec", "db", "--", "ls").stdout == ""
    run_printed(daemon, submitted.stderr, "--load")
    assert ok(daemon, "job", "exec", "db", "--", "cat", "rows").stdout == "mine\n"

    run_printed(daemon, cancelled.stderr, "prune")
    assert not list(daemon.data_dir.glob(f"sandboxes/{old}.*"))


def test_a_service_that_is_renamed_in_its_file_is_told_how_to_get_its_files(daemon):
    def apply(name):
        path = daemon.home / "cluster.toml"
        path.write_text(f'[services.{name}]\ncommand = ["sleep", "300"]\nstateful = true\nport = false\n')
        return ok(daemon, "apply", str(path), "--prune", "--wait", "1m").stderr

    apply("notes")
    ok(daemon, "job", "exec", "notes", "--", "sh", "-c", "echo mine > rows")
    run_printed(daemon, apply("wiki").replace("NAME", "wiki"), "--load")
    assert ok(daemon, "job", "exec", "wiki", "--", "cat", "rows").stdout == "mine\n"


def test_a_prune_counts_a_directory_once_although_several_attempts_have_worked_in_it(daemon):
    job = with_rows(daemon)
    ok(daemon, "job", "exec", "db", "--", "sh", "-c", "head -c 3M /dev/zero > data")
    for size in ("0", "1"):
        ok(daemon, "job", "scale", "db", size)
    ok(daemon, "job", "cancel", "db", "--wait", "30s")
    assert "freed 3." in ok(daemon, "job", "prune", "--free", job).stderr


def test_a_service_that_was_parked_before_its_cancel_can_be_loaded(daemon):
    with_rows(daemon)
    ok(daemon, "job", "scale", "db", "0")
    assert json.loads(ok(daemon, "job", "cancel", "db", "--json").stdout)["files_kept_days"] == 30
    run_printed(daemon, submit(daemon).stderr, "--load")
    assert ok(daemon, "job", "exec", "db", "--", "cat", "rows").stdout == "mine\n"
