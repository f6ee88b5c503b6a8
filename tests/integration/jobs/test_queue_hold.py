"""A queued batch job is held and released, and the list shows the queue."""

import sys

from tests.integration.daemon import wait_for
from tests.integration.sessions import GPU


def listed(daemon, key):
    return {job["name"]: job[key] for job in daemon.cli_json("job", "list", "--all")}


def test_a_held_job_lets_those_behind_it_go_first_and_starts_after_its_release(make_daemon, tmp_path):
    daemon = make_daemon(config=GPU).start()
    daemon.batch(["sh", "-c", "until test -e go; do sleep 0.05; done"], name="first", gpus=1, workdir=str(tmp_path))
    daemon.wait_replica("first", lambda replica: replica["started_at_utc"])
    for name in ("second", "third"):
        daemon.batch(["true"], name=name, gpus=1)
    held = daemon.cli("job", "hold", "second")
    assert (held.returncode, "gpulayer job release second" in held.stderr) == (0, True), held.stderr
    assert listed(daemon, "queue_position") == {"first": None, "second": None, "third": 1}

    heading, *_, first = daemon.cli("job", "list", "--wide").stdout.splitlines()
    cells = dict(zip(heading.split(), first.split(), strict=False))
    assert (cells["QUEUE"], cells["DURATION"][-1], cells["DIRECTORY"]) == ("-", "s", str(tmp_path))

    (tmp_path / "go").touch()
    client = daemon.client()
    wait_for(lambda: client.job("third").status()["state"] == "succeeded")
    assert client.job("second").status()["reason"]["code"] == "held"
    client.job("second").release()
    wait_for(lambda: client.job("second").status()["state"] == "succeeded")


def test_a_held_sweep_outlasts_a_restart_and_a_running_job_is_not_held(make_daemon):
    daemon = make_daemon(config=GPU).start()
    daemon.batch([sys.executable, "-c", "import time; time.sleep(300)"], name="first", gpus=1)
    daemon.wait_replica("first", lambda replica: replica["started_at_utc"])
    daemon.batch(["true"], name="sweep", gpus=1, completions=3)
    daemon.batch(["true"], name="unwanted", gpus=1)
    assert listed(daemon, "queue_position") == {"first": None, "sweep": 1, "unwanted": 2}
    assert daemon.client().job("unwanted").status()["outlook"]["position"] == 2
    commands = [("hold", "first"), ("hold", "sweep.1"), ("release", "sweep"), ("hold", "sweep"), ("hold", "unwanted")]
    assert [daemon.cli("job", *command).returncode for command in commands] == [5, 5, 5, 0, 0]
    assert "DURATION" not in daemon.cli("job", "list").stdout  # scripts split it by position

    daemon.restart9()
    for name in ("unwanted", "first"):
        assert daemon.cli("job", "cancel", name).returncode == 0
    wait_for(lambda: listed(daemon, "state") == {"first": "cancelled", "sweep": "waiting", "unwanted": "cancelled"})
    assert "gpulayer job release sweep" in daemon.cli("job", "status", "sweep").stdout
    assert daemon.cli("job", "release", "sweep").returncode == 0
    wait_for(lambda: listed(daemon, "state")["sweep"] == "succeeded")
