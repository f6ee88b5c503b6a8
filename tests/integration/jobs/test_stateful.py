"""Real daemons keep a service's files through maintenance, updates and moves."""

import shutil

import pytest

from tests.integration.daemon import wait_for

# The setup fails if it runs twice in one directory, unless the directory has come without its environment.
SETUP = "mkdir env && touch env/pyvenv.cfg && echo $PWD > env/path"
SERVICE = ["sh", "-c", "echo started >> starts; exec sleep 300"]


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def submit(node, *options):
    return ok(node, "submit", "--service", "--no-port", "--name", "nb", *options, "--", *SERVICE)


def run(node, line):
    return ok(node, "job", "exec", "nb", "--", "sh", "-c", line).stdout


def bundle(node, **files):
    directory = node.home / "code"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_text(content + "\n")
    return "--bundle", str(directory)


def ready_in(node, attempt):
    return node.wait_replica("nb", lambda each: (each["state"], each["attempt"]) == ("ready", attempt))


def test_a_plain_service_has_its_files_after_the_maintenance_of_its_only_host(daemon):
    submit(daemon, *bundle(daemon, app="1"), "--setup", SETUP)
    run(daemon, "echo mine > notebook; echo edited > app")
    ok(daemon, "node", "drain", "n1", "--deadline", "0s", "--wait")
    ok(daemon, "node", "uncordon", "n1")
    ready_in(daemon, 2)
    assert run(daemon, "cat notebook app; ls $(cat env/path)/env/path | wc -l").split() == ["mine", "edited", "1"]
    ok(daemon, "job", "cp", "nb:notebook", "copy")
    assert (daemon.home / "copy").read_text() == "mine\n"


def test_a_stateful_service_keeps_its_files_through_a_drain_an_update_and_a_move(cluster):
    n1 = cluster(2)[1]
    ok(n1, "node", "cordon", "n1")
    submit(n1, *bundle(n1, app="1", config="1", old="1"))
    ok(n1, "node", "uncordon", "n1")
    run(n1, "echo mine > notebook; echo edited > config; ln -s /data data; mkdir env; touch env/pyvenv.cfg")
    ok(n1, "job", "update", "nb", "--stateful")
    assert n1.replica("nb")["attempt"] == 1

    ok(n1, "node", "drain", "n2", "--wait")
    waiting = n1.replica("nb")
    assert (waiting["state"], "node uncordon n2" in waiting["reason"]["hint"]) == ("waiting", True)
    ok(n1, "node", "uncordon", "n2")
    assert ready_in(n1, 2)["node"] == "n2"

    updated = ok(n1, "job", "update", "nb", *bundle(n1, app="2", config="2"), "--min-healthy", "0s")
    assert "has not replaced 'config'" in updated.stderr
    assert run(n1, "cat notebook app config; ls old || echo gone").split() == ["mine", "2", "edited", "gone"]

    ok(n1, "job", "move", "nb", "n1")
    assert n1.replica("nb")["node"] == "n1"
    assert run(n1, "cat notebook app config; readlink data; wc -l < starts").split() == [
        "mine",
        "2",
        "edited",
        "/data",
        "4",
    ]
    assert "'env' stayed on n2" in ok(n1, "job", "logs", "nb").stdout + ok(n1, "job", "logs", "nb").stderr


@pytest.mark.full
def test_a_failed_update_returns_to_the_old_code_with_the_same_files(daemon):
    ok(
        daemon,
        "submit",
        "--service",
        "--no-port",
        "--name",
        "nb",
        "--stateful",
        *bundle(daemon, app="exec sleep 300"),
        "--",
        "sh",
        "app",
    )
    run(daemon, "echo mine > notebook")
    failed = daemon.cli("job", "update", "nb", *bundle(daemon, app="exit 3", extra="x"))
    assert (failed.returncode, "rolled back" in failed.stderr) == (1, True)
    daemon.wait_job("nb", lambda job: job["ready"] == 1 and job["rollout"] is None)
    assert run(daemon, "ls; cat notebook").split() == ["app", "notebook", "mine"]


@pytest.mark.full
def test_a_stateful_replica_whose_directory_is_gone_does_not_start_empty_until_it_is_told_to(daemon):
    submit(daemon, "--stateful")
    ok(daemon, "node", "drain", "n1", "--wait")
    shutil.rmtree(daemon.data_dir / "sandboxes" / f"{daemon.job('nb')['id']}.0.1")
    ok(daemon, "node", "uncordon", "n1")
    reason = daemon.wait_replica("nb", lambda each: (each["reason"] or {}).get("code") == "files_unavailable")["reason"]
    assert "gpulayer job move nb.0 --empty" in reason["hint"]
    wait_for(lambda: "files_unavailable" in str(daemon.cli_json("status")["problems"]))
    ok(daemon, "job", "move", "nb.0", "--empty")
    assert run(daemon, "cat starts") == "started\n"


@pytest.mark.full
def test_a_service_with_reuse_becomes_stateful_with_its_files_and_no_other_job_takes_them(daemon):
    submit(daemon, "--reuse", "key")
    run(daemon, "echo mine > notebook")
    ok(daemon, "job", "update", "nb", "--stateful", "--unset", "reuse", "--min-healthy", "0s")
    assert ok(daemon, "submit", "--reuse", "key", "--", "ls").stdout == ""
    assert run(daemon, "cat notebook") == "mine\n"


@pytest.mark.shared_daemon
def test_a_move_that_cannot_work_is_refused_before_anything_stops(daemon):
    submit(daemon)
    assert "job update nb --stateful" in daemon.cli("job", "move", "nb", "n1").stderr
    ok(daemon, "job", "update", "nb", "--stateful")
    codes = [daemon.cli("job", "move", *arguments).returncode for arguments in (["nb"], ["nb", "n9"], ["nb.4", "n1"])]
    assert codes == [2, 4, 4]
    assert "stays on n1" in ok(daemon, "job", "move", "nb", "n1").stderr
    assert daemon.replica("nb")["attempt"] == 1
