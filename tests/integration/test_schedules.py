"""`submit --cron`, `--begin` and the owners' limits, with real daemons."""

import time

import pytest

import gpulayer as gl
from tests.client.peers import port_of
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def as_user(node, name):
    token = node.call("POST", "/v1/tokens", {"role": "user", "user": name})["token"]
    return gl.connect(f"http://127.0.0.1:{port_of(node)}", token)


@pytest.mark.shared_daemon
def test_a_schedule_keeps_its_script_and_can_be_paused_and_run_now(daemon):
    (daemon.home / "report.sh").write_text("echo reported")
    times = ("--cron", "30 2 1 1 *", "--timezone", "Asia/Tokyo", "--begin", "2100-06-01")
    assert run(daemon, "submit", *times, "--name", "report", "--", "sh", "report.sh") == "report\n"
    assert "2101-01-01 02:30 JST" in run(daemon, "schedule", "list")
    assert "already has a schedule" in daemon.cli("submit", *times, "--name", "report", "--", "true").stderr
    assert daemon.cli_json("schedule", "pause", "report")["next_utc"] is None
    job = run(daemon, "schedule", "run", "report").strip()
    assert (daemon.wait_ended(job)["state"], daemon.output("report")) == ("succeeded", ["reported"])
    resumed = daemon.cli_json("schedule", "resume", "report")
    assert (resumed["last_state"], resumed["next_utc"] > 4e9) == ("succeeded", True)
    with pytest.raises(gl.PermissionDenied):
        as_user(daemon, "alice").run_schedule("report")
    run(daemon, "schedule", "remove", "report")
    assert daemon.client().schedules() == []
    for options, text in (
        (("--cron", "2 * *"), "five fields"),
        (("--cron", "@daily", "--service"), "a batch job"),
        (("--cron", "@daily", "--timezone", "Mars"), "is unknown"),
        (("--begin", "soon"), "is not a time"),
    ):
        assert text in daemon.cli("submit", *options, "--", "true").stderr


@pytest.mark.shared_daemon
def test_a_job_begins_at_its_time(daemon):
    late = run(daemon, "submit", "--begin", "2100-01-01T06:00Z", "--", "true").strip()
    at_utc = time.time() + 1
    job = daemon.client().submit(gl.batch(["date", "+%s.%N"]), begin="+1s").id
    daemon.wait_ended(job)
    assert float(daemon.output(job)[0]) >= at_utc
    assert daemon.job(late)["reason"]["text"] == "waiting until 2100-01-01 06:00 UTC"


@pytest.mark.shared_daemon
def test_a_user_without_gpus_cannot_take_every_cpu_or_the_highest_priority(daemon):
    run(daemon, "policy", "set", "--max-priority", "40", "--max-cpus", "0.5", "--max-timeout", "1h")
    shown = run(daemon, "policy", "set", "--owner", "bob", "--max-priority", "unlimited")
    assert shown.splitlines()[2:] == [
        "limits of everyone: max-priority 40, max-timeout 1h, max-cpus 0.5",
        "limits of owner bob: max-priority unlimited",
    ]
    alice, bob = as_user(daemon, "alice"), as_user(daemon, "bob")
    urgent = gl.batch(["true"], name="train", priority=100, labels={"nowhere": "1"})
    for ask in (alice.submit, alice.dry_run):
        with pytest.raises(gl.Refused, match="priority: 100 exceeds the limit of 40 for alice"):
            ask(urgent)
    own = [
        bob.submit_document(urgent),
        alice.submit_document(gl.batch(["true"], name="train", labels={"nowhere": "1"})),
    ]
    assert [each.job("train").id for each in (bob, alice)] == [each["id"] for each in own]
    last = [daemon.batch(["sleep", "300"], cpus=0.25) for _ in range(3)][-1]
    daemon.wait_job(last, lambda found: "the CPU limit of" in (found["reason"] or {}).get("text", ""))
    daemon.client().set_policy(limits=dict.fromkeys(("max_priority", "max_cpus", "max_timeout_seconds")))
    daemon.wait_replica(last, lambda each: each["pid"])


@pytest.mark.full
def test_each_minute_runs_once_through_a_change_of_leader(tmp_path):
    hosts = Hosts(tmp_path, 3)
    try:
        hosts.start().wait_for_members(voters=3)
        old, out = hosts.leader(), tmp_path / "runs"
        first = old.client().schedule(gl.batch(["sh", "-c", f"date +%s >> {out}"], name="tick"), "* * * * *")[
            "next_utc"
        ]
        time.sleep(max(0, first + 0.5 - time.time()))
        old.kill9()
        old.start()
        wait_for(lambda: out.exists() and len(out.read_text().split()) >= 2, 100)
        assert [(int(each) - first) // 60 for each in out.read_text().split()] == [0, 1]
    finally:
        hosts.end()
