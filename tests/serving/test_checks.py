"""Health checks with a real daemon: slow loads, thresholds, changed checks, commands and daemon restarts."""

import json
import time

import pytest

import gpulayer as gl
from tests.integration.daemon import Daemon, is_alive, wait_for
from tests.integration.programs import sh
from tests.serving.models import PROMPT, ask, complete, fifo, listed, stand_in

FAST = {"path": "/health", "interval_seconds": 0.1}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Daemon(tmp_path_factory.mktemp("checks") / "n1").start()
    yield node
    node.end()


@pytest.fixture
def server(tmp_path):
    return stand_in(tmp_path)


@pytest.fixture
def submit(node):
    jobs = []

    def submit(command, **spec):
        jobs.append(node.submit(command, **spec))
        return jobs[-1]

    yield submit
    for job in jobs:
        node.request("POST", f"/v1/jobs/{job}/cancel")


def in_state(state):
    return lambda replica: replica["state"] == state


def last_result(replica):
    return (replica["check"] or {}).get("last") or {}


def events(node, job):
    return [json.loads(line) for line in node.cli("job", "events", job, "--json").stdout.splitlines()]


def test_failures_during_a_slow_load_are_not_counted(node, submit, server, tmp_path):
    model = fifo(tmp_path / "slow")
    job = submit(server.command(model), check=FAST | {"unready_after": 1, "restart_after": 1})
    times = set()

    def has_failed_often(replica):
        times.add(last_result(replica).get("at_utc"))
        return len(times) > 6

    loading = node.wait_replica(job, has_failed_often)
    assert (loading["state"], loading["run"], loading["check"]["failures"]) == ("starting", 1, 0)
    assert loading["reason"]["code"] == "check_pending"
    assert "HTTP 503" in loading["reason"]["text"]
    assert "Loading model" in last_result(loading)["output"]
    assert listed(node, job) == []

    model.write_text("slow")
    ready = node.wait_replica(job, in_state("ready"))
    assert (ready["run"], complete(ready["endpoint"])) == (1, "hello from slow")


@pytest.mark.full
def test_a_deep_check_catches_an_engine_that_hangs_behind_a_passing_health_path(node, submit, server):
    check = gl.Check(
        "/v1/chat/completions",
        body=PROMPT,
        headers={"Authorization": "Bearer ${API_KEY}"},
        interval_seconds=0.1,
        timeout_seconds=0.5,
        restart_after=4,
    )
    body = gl.service(server.command(), check=check, env={"API_KEY": "s3cret-key"}).body()
    job = submit(body.pop("command"), **body)
    (endpoint,) = node.wait_ready(job)
    request = ask(endpoint, "/seen")[1][-1]
    assert (request["method"], request["body"]) == ("POST", PROMPT)
    assert request["headers"]["Authorization"] == "Bearer s3cret-key"
    assert request["headers"]["Content-Type"] == "application/json"

    ask(endpoint, "/set/wedged")
    again = node.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["run"] > 1)
    assert complete(again["endpoint"])
    kinds = [event["kind"] for event in events(node, job)]
    assert kinds.index("replica.unready") < kinds.index("replica.stopping")
    assert "s3cret-key" not in node.log_path.read_text()


def test_a_replica_is_listed_again_when_it_passes_and_status_shows_the_latest_result(node, submit, server):
    job = submit(server.command(), check=FAST | {"restart_after": 0})
    first = node.wait_replica(job, in_state("ready"))
    node.wait_replica(job, lambda replica: last_result(replica)["at_utc"] > last_result(first)["at_utc"])
    ask(first["endpoint"], "/set/error")
    node.wait_replica(job, lambda replica: replica["check"]["failures"] > 10)
    assert listed(node, job) == []
    shown = node.cli("job", "status", job).stdout
    assert "state=degraded" in shown
    assert "check: failed" in shown
    assert "--- not ready: GET /health is failing: HTTP 500" in node.cli("job", "logs", job).stdout
    assert "HTTP 500 in " in shown
    assert "engine is dead" in shown
    ask(first["endpoint"], "/set/ok")
    assert node.wait_replica(job, in_state("ready"))["pid"] == first["pid"]


@pytest.mark.full
def test_checks_restart_one_replica_at_a_time(node, submit, server):
    job = submit(server.command(), replicas=3, spread="any", check=FAST | {"unready_after": 1, "restart_after": 2})
    endpoints = node.wait_ready(job)
    server.model.unlink()
    fifo(server.model)
    for endpoint in endpoints:
        ask(endpoint, "/set/error")

    def runs(status):
        return sorted(replica["run"] for replica in status["replicas"])

    waiting = node.wait_job(job, lambda status: runs(status)[-1] == 2)
    others = [replica["index"] for replica in waiting["replicas"] if replica["run"] == 1]
    for index in others:
        replica = node.wait_replica(job, lambda replica: replica["check"]["failures"] > 30, index)
        assert "recovering" in replica["next"]
    assert runs(node.job(job)) == [1, 1, 2]

    with open(server.model, "w") as loading:
        server.model.unlink()
        server.model.write_text("fixed")
        loading.write("fixed")
    node.wait_job(job, lambda status: status["ready"] == 3 and runs(status) == [2, 2, 2])


def test_changing_the_check_restarts_nothing_and_a_wrong_check_is_rolled_back(node, submit, server):
    job = submit(server.command())
    before = node.wait_replica(job, in_state("ready"))
    wait_for(lambda: ask(before["endpoint"], "/health")[0] == 200)

    done = node.cli("job", "update", job, "--check", "/v1/health", "--check-interval", "0.1s")
    assert done.returncode == 0, done.stderr
    assert node.replica(job)["check"]["stage"] == "healthy"

    assert "BROKEN" in node.cli("job", "update", job, "--", "sh", "-c", "echo BROKEN; exit 2").stderr
    node.wait_job(job, lambda status: status["state"] == "running")
    done = node.cli("job", "update", job, "--check", "/helth")
    assert "BROKEN" not in done.stderr
    assert done.returncode == 1
    assert "GET /helth: HTTP 404" in done.stderr
    node.wait_job(job, lambda status: status["state"] == "running")
    check = node.call("GET", f"/v1/jobs/{job}/spec")["check"]
    assert (check["path"], check["interval_seconds"]) == ("/v1/health", 0.1)

    assert node.cli("job", "update", job, "--unset", "check").returncode == 0
    after = node.wait_replica(job, lambda replica: replica["check"] is None)
    assert (after["pid"], after["ready_since_utc"]) == (before["pid"], before["ready_since_utc"])


def test_correcting_the_check_of_a_starting_service_makes_it_ready(node, submit, server):
    job = submit(server.command(), check={"path": "/helth"})
    before = node.wait_replica(job, lambda replica: last_result(replica).get("status") == 404)
    done = node.cli("job", "update", job, "--check", "/health")
    assert done.returncode == 0, done.stderr
    assert node.replica(job)["pid"] == before["pid"]


def test_a_command_checks_a_service_without_a_port_in_its_environment(node, submit, tmp_path):
    check = {"command": 'echo "$GPULAYER_REPLICA $WORD"; test -e ready', "interval_seconds": 0.1, "restart_after": 0}
    job = submit(["sleep", "300"], port=False, workdir=str(tmp_path), env={"WORD": "hi"}, check=check)
    waiting = node.wait_replica(
        job, lambda replica: last_result(replica).get("at_utc", 0) > 1.5 + (replica["started_at_utc"] or 0)
    )
    assert waiting["state"] == "starting"
    assert (last_result(waiting)["summary"], last_result(waiting)["output"]) == ("exit code 1", "0 hi")
    (tmp_path / "ready").touch()
    node.wait_replica(job, in_state("ready"))
    (tmp_path / "ready").unlink()
    node.wait_replica(job, in_state("unready"))


def test_a_replica_is_not_checked_while_it_stops(node, submit, tmp_path):
    check = {"command": "echo >> checks", "interval_seconds": 0.1}
    script = "trap 'touch stopping' TERM; touch trapped; until test -e may-exit; do sleep 0.05; done"
    job = submit(sh(script), port=False, workdir=str(tmp_path), check=check, stop_grace_seconds=600)
    node.wait_ready(job)
    wait_for((tmp_path / "trapped").exists)
    node.cancel(job)
    wait_for((tmp_path / "stopping").exists)
    count = (tmp_path / "checks").stat().st_size
    time.sleep(1)  # ten intervals
    assert (tmp_path / "checks").stat().st_size <= count + 1
    (tmp_path / "may-exit").touch()
    node.wait_ended(job)


@pytest.mark.full
def test_a_daemon_restart_keeps_each_replica_listed_or_unlisted(make_daemon, server, tmp_path):
    node = make_daemon().start()
    # Once `hang` exists, this check does not finish, so only the saved stage can list the replica.
    check = {"command": "test -e hang || exit 0; echo $$ > pid; exec sleep 300", "interval_seconds": 0.1}
    healthy = node.submit(server.command(), workdir=str(tmp_path), check=check | {"timeout_seconds": 600})
    loading = node.submit(server.command(fifo(tmp_path / "slow")), check=FAST)
    failing = node.submit(server.command(), check=FAST | {"restart_after": 0})
    endpoints = node.wait_ready(healthy)
    ask(node.wait_ready(failing)[0], "/set/error")
    node.wait_replica(failing, in_state("unready"))
    node.wait_replica(loading, lambda replica: last_result(replica).get("status") == 503)
    for job, stage in ((healthy, '"healthy"'), (failing, '"unhealthy"')):
        saved = node.data_dir / "sandboxes" / f"{job}.0.1" / "check.json"
        wait_for(lambda saved=saved, stage=stage: saved.exists() and stage in saved.read_text())
    (tmp_path / "hang").touch()
    check_pid = int(wait_for(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text()))
    assert node.differences() == []

    node.restart9()
    wait_for(lambda: not is_alive(check_pid))
    assert node.wait_ready(healthy) == endpoints
    assert listed(node, loading) == listed(node, failing) == []
    node.wait_replica(failing, lambda replica: replica["state"] == "unready" and replica["check"]["failures"] > 0)
    assert node.wait_replica(loading, lambda replica: last_result(replica).get("status") == 503)["state"] == "starting"
