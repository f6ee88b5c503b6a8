"""A worker follows the backlog that another service reports, with real daemons."""

import pytest

import gpulayer as gl
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.programs import HERE, PYTHON
from tests.integration.team import headers_of
from tests.integration.traffic import gateway_port

QUEUE = [*PYTHON, str(HERE / "task_queue.py")]
WORKER = ["--service", "--no-port", "--name", "worker", "--uses", "api", "--backlog", "api:/backlog"]
RANGE = ["--min-replicas", "0", "--max-replicas", "4"]


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start_api(node, *options):
    """Return a function that calls it."""
    ok(node, "submit", "--service", "--name", "api", "--expose", "--private", *options, "--", *QUEUE)
    headers = headers_of(node.call("POST", "/v1/tokens", {"role": "invoke"}))
    port = gateway_port(node)
    wait_for(lambda: request(port, "GET", "/s/api/done", None, headers).status == 200)
    return lambda path: request(port, "GET", f"/s/api{path}", None, headers).json


def load_of(node):
    """It is missing until the autoscaler has seen the job."""
    return node.job("worker")["autoscaling"]["load"] or {}


def wait_idle(node, seconds=60):
    wait_for(lambda: node.job("worker")["state"] == "idle", seconds, what=lambda: ok(node, "job", "status", "worker"))


def check_500_tasks(node, api, seconds=60):
    wait_idle(node, seconds)
    api("/add/500")
    wait_for(lambda: len(api("/done")) >= 500, what=lambda: ok(node, "job", "status", "worker"))
    wait_idle(node, seconds)
    assert sorted(api("/done")) == list(range(500))
    events = ok(node, "job", "events", "worker")
    assert all(text in events for text in ("the backlog is 500", "to 4", "the backlog is 0")), events


def test_500_tasks_wake_a_worker_are_done_once_and_it_returns_to_zero(daemon):
    api = start_api(daemon)
    ok(daemon, "submit", *WORKER, *RANGE, "--scale-down-after", "1s", "--", *QUEUE, "work")
    check_500_tasks(daemon, api)
    status = ok(daemon, "job", "status", "worker")
    assert "backlog: 0 tasks; needs 0 replicas" in status
    assert "until its backlog has a task" in status


@pytest.mark.full
def test_500_tasks_with_default_options_on_three_hosts(cluster):
    n1, n2, _ = cluster(3).all
    api = start_api(n1, "--node", n2.name)
    # The default delay is 5 minutes, and no test may take 10. So only the return to zero has the default.
    ok(n1, "submit", *WORKER, *RANGE, "--scale-down-after", "1s", "--", *QUEUE, "work")
    wait_idle(n1)
    ok(n1, "job", "update", "worker", "--unset", "scale-down-after")
    check_500_tasks(n1, api, seconds=420)


@pytest.mark.full
def test_an_unreadable_backlog_leaves_the_count_and_polls_do_not_keep_its_source(daemon):
    def problem():
        return load_of(daemon).get("backlog_problem") or ""

    api = start_api(daemon)
    api("/toggle")
    spec = gl.service(["sleep", "600"], name="worker", port=False, backlog="api:/backlog", max_replicas=4)
    worker = daemon.client().submit(spec)
    daemon.wait_ready("worker")
    worker.update(min_replicas=0, scale_down_after_seconds=1)
    wait_for(lambda: "status 500" in problem())
    assert "the backlog is unknown: api.0 answered with status 500" in ok(daemon, "job", "status", "worker")

    ok(daemon, "job", "update", "api", *RANGE, "--scale-down-after", "8s")
    wait_for(lambda: "api is scaled to zero" in problem())
    assert (daemon.job("api")["state"], daemon.replica("worker")["attempt"]) == ("idle", 1)
    assert "used by worker" in daemon.cli("job", "cancel", "api").stderr
    wait_for(lambda: "api has ended" in problem())
    ok(daemon, "job", "update", "worker", "--max-replicas", "3")
    assert daemon.replica("worker")["state"] == "ready"
    daemon.wait_ended("api")
    start_api(daemon)
    wait_idle(daemon)


@pytest.mark.full
def test_apply_takes_a_worker_with_its_source_and_does_not_prune_that_source(daemon):
    worker = """
        set = "app"
        [services.worker]
        command = ["sleep", "600"]
        port = false
        backlog = "api:/backlog"
        max-replicas = 2
    """
    file = daemon.home / "app.toml"
    file.write_text(f"{worker}\n[services.api]\ncommand = {QUEUE!r}\nexpose = true\n")
    ok(daemon, "apply", str(file))
    wait_for(lambda: load_of(daemon).get("backlog") == 0)
    ok(daemon, "apply", str(file))
    assert daemon.job("worker")["revision"] == 1
    file.write_text(worker)
    assert "there is no service api" in daemon.cli("apply", "--prune", str(file)).stderr

    ok(daemon, "job", "update", "worker", "--backlog", "api:/done")
    wait_for(lambda: "only a number" in (load_of(daemon).get("backlog_problem") or ""))
    ok(daemon, "job", "update", "worker", "--unset", "backlog", "--unset", "max-replicas")
    assert (daemon.job("worker")["autoscaling"], daemon.replica("worker")["attempt"]) == (None, 1)


def test_a_spread_that_keeps_a_service_below_its_maximum_is_announced(daemon, tmp_path):
    def notes(*arguments):
        done = daemon.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    waiting = ["--service", "--expose", "--detach", "--max-replicas", "4"]
    assert "only 1 of up to 4 replicas" in notes("submit", "--name", "worker", *waiting, "--", "sleep", "300")
    assert "only 1 of up to 6 replicas" in notes("job", "update", "worker", "--detach", "--max-replicas", "6")
    assert "own node" not in notes("job", "update", "worker", "--detach", "--max-replicas", "1")
    assert "own node" not in notes("submit", "--name", "shares", "--spread", "any", *waiting, "--", "sleep", "300")
    (file := tmp_path / "app.toml").write_text('[services.a]\ncommand = ["true"]\nexpose = true\nmax-replicas = 3')
    assert "only 1 of up to 3 replicas" in notes("apply", str(file), "--dry-run")
