"""A plain service that cannot start in the directory that it has inherited tries a new one."""

import shlex
import sys

import pytest

pytestmark = pytest.mark.shared_daemon

SERVE = f"exec {shlex.quote(sys.executable)} -m http.server --bind $HOST $PORT"


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def submit(node, name, line, *options):
    ok(node, "submit", "--service", "--name", name, *options, "--", "sh", "-c", line)
    ok(node, "job", "exec", name, "--", "sh", "-c", "echo mine > notes")


def wait_for_attempt(node, name, attempt, state="ready"):
    return node.wait_replica(name, lambda each: (each["attempt"], each["state"]) == (attempt, state))


def test_a_service_serves_again_after_a_reboot_has_removed_what_its_setup_had_staged(daemon, tmp_path):
    staged = tmp_path / "model"
    setup = ("--setup", f"echo weights > {staged}")
    ok(daemon, "submit", "--service", "--name", "web", *setup, "--", "sh", "-c", f"cat {staged} && {SERVE}")
    submit(daemon, "wiki", f"cat {staged} && {SERVE}", "--setup", "true")
    ok(daemon, "node", "drain", "n1", "--deadline", "0s", "--wait")
    staged.unlink()
    ok(daemon, "node", "uncordon", "n1")

    warning = wait_for_attempt(daemon, "web", 3)["warning"]
    assert warning["code"] == "new_directory"
    assert "No such file" in ok(daemon, *shlex.split(warning["hint"].split("`")[1])[1:])
    wait_for_attempt(daemon, "wiki", 2)  # it has files of its own
    assert ok(daemon, "job", "exec", "wiki", "--", "cat", "notes") == "mine\n"


def leave_directory_as_advised(node, name):
    replica = node.wait_replica(name, lambda each: each["attempt"] == 2 and each["crash_looping"])
    commands = replica["warning"]["hint"].split("`")[1::2]
    assert f"gpulayer job hold {name}.0" in commands
    ok(node, *shlex.split(commands[-1])[1:], "--detach")


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--no-port",), ("--no-port", "--setup", "true"), ("--max-restarts", "9")])
def test_a_stale_lock_does_not_outlast_job_stop(daemon, options):
    name = f"locked-{len(options)}"
    submit(daemon, name, f"mkdir lock && {'exec sleep 600' if '--no-port' in options else SERVE}", *options)
    ok(daemon, "job", "stop", f"{name}.0", "--detach")
    leave_directory_as_advised(daemon, name)
    assert wait_for_attempt(daemon, name, 3)["warning"]["code"] == "new_directory"
    assert ok(daemon, "job", "cp", "--attempt", "1", f"{name}:notes", "-") == "mine\n"


@pytest.mark.full
def test_a_service_that_fails_in_a_new_directory_too_goes_back(daemon, tmp_path):
    broken = tmp_path / "broken"
    submit(daemon, "app", f"test ! -e {broken} && {SERVE}")
    broken.touch()
    ok(daemon, "job", "stop", "app.0", "--detach")
    leave_directory_as_advised(daemon, "app")
    replica = daemon.wait_replica("app", lambda each: each["attempt"] == 4 and each["restarts"] >= 3)
    assert "is back in that of attempt 1" in replica["warning"]["text"]
    assert [each["attempt"] for each in daemon.client().job("app").directories() if each["state"] == "current"] == [1]

    broken.unlink()
    wait_for_attempt(daemon, "app", 4)
    assert ok(daemon, "job", "exec", "app", "--", "cat", "notes") == "mine\n"
    assert "attempt 1" not in str(daemon.replica("app")["warning"])


@pytest.mark.full
def test_job_stop_gives_a_failing_replica_a_new_directory_at_once(daemon, tmp_path):
    # The second start in a directory fails, and the third hangs, so the leader never sees three failures.
    line = f"echo >> starts; case $(wc -l < starts) in 1) {SERVE};; 2) exit 1;; *) exec sleep 600;; esac"
    submit(daemon, "slow", line)
    ok(daemon, "job", "stop", "slow.0", "--detach")
    daemon.wait_replica("slow", lambda each: (each["attempt"], each["restarts"]) == (2, 1))
    ok(daemon, "job", "stop", "slow.0")
    assert wait_for_attempt(daemon, "slow", 3)["warning"]["code"] == "new_directory"
