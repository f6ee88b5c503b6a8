"""Replicas that keep failing move to another node, and a crash loop is reported as one."""

import json
import time

import pytest

from gpulayer.core.leader.jobs.duplicate_replicas import KNOWN_SECONDS
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve, sh
from tests.serving.models import ask, fifo, stand_in
from tests.wording import pin


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        yield hosts.start()
    finally:
        hosts.end()


def event_kinds(node, job):
    return [json.loads(line)["kind"] for line in node.cli("job", "events", job, "--json").stdout.splitlines()]


@pytest.mark.full
def test_a_service_that_fails_on_one_node_moves_after_three_starts(hosts, tmp_path):
    # It fails on whichever node it is placed first.
    script = 'test -e bad || echo $GPULAYER_NODE > bad; test $GPULAYER_NODE = $(cat bad) && exit 1; exec "$@"'
    job = hosts[1].submit([*sh(script), "sh", *serve()], workdir=str(tmp_path))
    replica = hosts[1].wait_replica(job, lambda replica: replica["state"] == "ready")
    assert replica["node"] != (tmp_path / "bad").read_text().strip()
    assert (replica["attempt"], replica["crash_looping"]) == (2, False)
    assert replica["restarts"] >= 3
    assert "starts in a row failed" in hosts[1].cli("job", "events", job).stdout
    hosts[1].cancel(job)


@pytest.mark.full
def test_a_batch_that_was_never_executed_tries_another_node_and_errors_name_the_node(hosts, tmp_path):
    # The sandboxes of a node are two levels above a run's working directory, and only n2 has the program there.
    hosts[1].call("POST", "/v1/nodes/n2/cordon")
    first = hosts[1].wait_ended(hosts[1].batch(["../../../program"]))
    assert (first["state"], first["replicas"][0]["attempt"]) == ("failed", 1)
    assert "(on n1)" in first["reason"]["text"]
    assert "on n1" in first["reason"]["hint"]
    hosts[1].call("POST", "/v1/nodes/n2/uncordon")

    nowhere = hosts[1].wait_ended(hosts[1].batch(["../../../program"]))
    assert (nowhere["state"], nowhere["replicas"][0]["attempt"]) == ("failed", 2)

    # The planner is deterministic, so the next batch goes to the same two nodes in the same order.
    second = next(node for node in hosts.all if node.name == nowhere["replicas"][0]["node"])
    program = second.data_dir / "program"
    program.write_text(f"#!/bin/sh\necho ran on $GPULAYER_NODE | tee -a {tmp_path}/ran\n")
    program.chmod(0o755)
    done = hosts[1].cli("submit", "--", "../../../program")
    assert (done.returncode, done.stdout) == (0, f"ran on {second.name}\n"), done.stderr
    assert (tmp_path / "ran").read_text() == f"ran on {second.name}\n"


@pytest.mark.full
def test_a_batch_that_was_executed_is_not_tried_again(hosts):
    status = hosts[1].wait_ended(hosts[1].batch(sh("exit 127")))
    assert (status["state"], status["replicas"][0]["attempt"]) == ("failed", 1)


def test_a_failing_check_unlists_then_restarts_then_moves_a_replica(hosts, tmp_path):
    node = hosts[1]
    check = {"path": "/health", "interval_seconds": 0.1, "unready_after": 3, "restart_after": 6}
    job = node.submit(stand_in(tmp_path).command(), check=check)
    for run in (1, 2, 3):
        replica = node.wait_replica(job, lambda each, run=run: (each["state"], each["run"]) == ("ready", run))
        assert replica["attempt"] == 1
        ask(replica["endpoint"], "/set/error")
    moved = node.wait_replica(job, lambda each: (each["state"], each["attempt"]) == ("ready", 2))
    assert moved["node"] != replica["node"]
    stages = ("replica.unready", "replica.backing_off", "replica.relocated")
    wait_for(lambda: event_kinds(node, job).count("replica.unready") == 3)
    seen = [kind for kind in event_kinds(node, job) if kind in stages]
    assert [seen.count(kind) for kind in stages] == [3, 2, 1]
    assert sorted(stages, key=seen.index) == list(stages)
    node.cancel(job)


@pytest.mark.full
def test_a_drain_waits_for_the_check_of_the_new_instance(hosts, tmp_path):
    node, server = hosts[1], stand_in(tmp_path)
    job = node.submit(server.command(), check={"path": "/health"})
    old = node.wait_replica(job, lambda replica: replica["state"] == "ready")
    other = next(each for each in hosts.all if each.name != old["node"])
    server.model.unlink()
    fifo(server.model)
    node.call("POST", f"/v1/nodes/{old['node']}/drain")
    try:
        # The new instance listens, and answers 503 for longer than a drain waits for a ready one.
        saved = other.data_dir / "sandboxes" / f"{job}.0.2" / "check.json"
        wait_for(saved.exists)
        time.sleep(KNOWN_SECONDS + 1)
        assert node.replica(job)["endpoint"] == old["endpoint"]
        server.model.write_text("loaded")
        node.wait_replica(job, lambda replica: (replica["state"], replica["node"]) == ("ready", other.name))
    finally:
        node.call("POST", f"/v1/nodes/{old['node']}/uncordon")
        node.cancel(job)


@pytest.mark.full
def test_a_crash_loop_is_shown_also_while_the_latest_run_is_ready(make_daemon, tmp_path):
    node = make_daemon().start()
    script = 'echo >> runs; test $(wc -l < runs) -le 3 && exit 7; exec "$@"'
    job = node.submit([*sh(script), "sh", *serve()], name="flaky", workdir=str(tmp_path))
    status = node.wait_job(job, lambda status: status["state"] == "running")
    assert status["crash_looping"]
    assert status["warning"]["code"] == "crash_loop"
    pin(status["warning"]["text"])
    assert node.cli("job", "list").stdout.splitlines()[1].split()[3] == "crash-looping"
    assert "state=crash-looping" in node.cli("job", "status", job).stdout
