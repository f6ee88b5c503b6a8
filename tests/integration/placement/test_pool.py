"""Real daemons share too few GPUs between models and batch work."""

import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpulayer.core.gateway.websocket import CLOSE_FOR_RESTART
from tests.fakes.nvml import FakeNvml
from tests.gateway.harness import request
from tests.gateway.sockets import head, read_all, read_until
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import sh
from tests.integration.traffic import SERVER, Traffic, gateway_of, gateway_port
from tests.serving.models import llama_server

SLEEP = ["sleep", "600"]
FROM_ZERO = {"gpus": 1, "expose": True, "public": True, "min_replicas": 0, "max_replicas": 1}


def gpus(count):
    return f'[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = {count}\nuuid = "{{name}}"\n'


def events(daemon, job, kind):
    return [event["text"] for event in daemon.client().job(job).events() if event["kind"] == kind]


def wait_until_running(daemon, job):
    daemon.wait_job(job, lambda status: any(replica["pid"] for replica in status["replicas"]))


@pytest.mark.shared_daemon
def test_models_and_a_sweep_take_turns_and_no_request_fails(daemon):
    daemon.batch(SLEEP, name="sweep", gpus=2, completions=9, preemptible=True, priority=0)
    wait_until_running(daemon, "sweep")
    for name in ("a", "b"):
        daemon.submit(SERVER, name=name, max_wait_seconds=1, **FROM_ZERO | {"gpus": 2})
        port = gateway_port(daemon)
        wait_for(lambda name=name, port=port: request(port, "GET", f"/s/{name}/").status == 200)
    status = daemon.wait_job("a", lambda status: status["autoscaling"]["expected_wait_seconds"])
    assert (status["state"], status["reason"]["text"][:12]) == ("idle", "yielded to b")
    assert "a.0 yielded or moved for this job" in daemon.cli("job", "explain", "b").stdout
    with Traffic([port], "/s/a/") as first, Traffic([port], "/s/b/") as second:
        wait_for(
            lambda: sum("have waited" in each for job in "ab" for each in events(daemon, job, "replica.yielded")) > 1
        )
    assert (first.failures, second.failures) == ([], [])
    assert b'gpulayer_yields_total{job_name="a",to="b",cause="requests"}' in daemon.request("GET", "/metrics")[-1]
    assert daemon.job("sweep")["tasks"]["running"] == 0


@pytest.mark.shared_daemon
def test_a_warm_replica_gives_way_and_a_failed_start_stays_visible(daemon, tmp_path):
    command = [*sh(f'test -e {tmp_path}/broken && exit 3; exec "$@"'), "sh", *SERVER]
    options = {"keep_warm": True, "scale_down_after_seconds": 0.5, "hold_timeout_seconds": 0, "check": {"path": "/up"}}
    daemon.submit(command, name="warm", **FROM_ZERO | options)
    daemon.wait_job("warm", lambda status: status["autoscaling"]["spare_replicas"] == 1)
    assert daemon.wait_ended(daemon.batch(["true"], gpus=2, priority=0))["state"] == "succeeded"
    port = gateway_port(daemon)
    assert request(port, "GET", "/s/warm/up").json == {"state": "idle"}
    (tmp_path / "broken").touch()
    assert request(port, "GET", "/s/warm/").status == 503
    status = daemon.wait_job("warm", lambda status: status["state"] == "idle" and status["warning"])
    assert "its last start failed: exited with code 3" in status["reason"]["text"]
    wait_for(lambda: request(port, "GET", "/s/warm/up").status == 503)
    (tmp_path / "broken").unlink()
    wait_for(lambda: request(port, "GET", "/s/warm/").status == 200)
    daemon.wait_job("warm", lambda status: status["warning"] is None)


@pytest.mark.shared_daemon
def test_an_update_keeps_its_gpu_and_does_not_wait_for_a_silent_socket(daemon):
    daemon.submit(SERVER, name="web", gpus=1, expose=True, public=True)
    daemon.wait_ready("web")
    daemon.batch(SLEEP, name="queue", gpus=1, completions=9, priority=60)
    port = gateway_port(daemon)
    wait_for(lambda: request(port, "GET", "/s/web/").status == 200)
    with socket.create_connection(("127.0.0.1", port), timeout=SECONDS_MAX) as silent:
        silent.sendall(head("GET", "/s/web/ws", "Connection: Upgrade", "Upgrade: websocket"))
        read_until(silent, b"\r\n\r\n")
        daemon.call("POST", "/v1/jobs/web/update", {"changes": {"env": {"LABEL": "new"}}})
        assert read_all(silent) == CLOSE_FOR_RESTART
    assert request(port, "GET", "/s/web/").json["replica"] == "new0"


@pytest.mark.shared_daemon
def test_a_short_job_uses_a_reserved_gpu_and_waiting_jobs_get_an_estimate(daemon):
    daemon.batch(SLEEP, name="running", gpus=1, timeout_seconds=1000)
    wait_until_running(daemon, "running")
    daemon.batch(["true"], name="large", gpus=2, priority=60)
    daemon.batch(["true"], name="long", gpus=1, timeout_seconds=2000)
    assert daemon.wait_ended(daemon.batch(["true"], gpus=1, timeout_seconds=100))["state"] == "succeeded"
    large = daemon.job("large")
    assert large["expected_start_utc"] - large["submitted_at_utc"] == pytest.approx(1000, abs=100)
    assert "expected start: by " in daemon.cli("job", "status", "large").stdout
    assert daemon.job("long")["state"] == "waiting"


@pytest.mark.full
def test_submit_fails_if_the_first_start_yields_and_an_idle_timeout_can_be_updated(daemon):
    daemon.submit(SERVER, name="used", max_wait_seconds=0, **FROM_ZERO | {"gpus": 2})
    daemon.wait_ready("used")
    for value in ("2h", "0"):
        assert daemon.cli("job", "update", "used", "--idle-timeout", value).returncode == 0
    options = ("--service", "--name", "slow", "--gpus", "2", "--expose", "--min-replicas", "0", "--max-replicas", "1")
    with ThreadPoolExecutor(1) as client:
        submitted = client.submit(daemon.cli, "submit", *options, "--", *SLEEP)
        daemon.wait_job("used", lambda status: status["state"] == "idle")
        wait_until_running(daemon, "slow")
        assert request(gateway_port(daemon), "GET", "/s/used/").status == 200
    assert (submitted.result().returncode, "before it was ready" in submitted.result().stderr) == (1, True)


def test_the_policy_ends_a_job_whose_gpu_is_unused_and_weighs_past_use(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.use(0, 0)
    daemon = make_daemon(env=nvml.env()).start()
    assert daemon.cli("policy", "set", "--idle-timeout", "soon").returncode == 2
    changed = daemon.cli_json("policy", "set", "--idle-timeout", "1s", "--half-life", "10m")
    assert changed == daemon.client().policy()
    assert changed.items() >= {"half_life_seconds": 600, "idle_timeout_seconds": 1, "limits": {}, "owners": {}}.items()
    status = daemon.wait_ended(daemon.batch(SLEEP, name="idle", gpus=1))
    assert (status["state"], status["reason"]["code"]) == ("cancelled", "idle_timeout")
    assert len(events(daemon, "idle", "job.idle_warning")) == 1
    assert daemon.cli_json("quota", "list")[0]["past_gpus"] > 0


def test_a_service_moves_aside_for_a_large_job_without_a_failed_request(tmp_path):
    hosts = Hosts(tmp_path, 2)
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text() + gpus(2).format(name=node.name))
    try:
        first, second = hosts.start().all
        first.batch(SLEEP, name="fixed", gpus=1, node=first.name)
        filler = first.batch(SLEEP, gpus=1, node=first.name)
        wait_until_running(first, filler)
        first.submit(SERVER, name="web", gpus=1, expose=True, public=True, movable=True)
        first.wait_ready("web")
        first.cancel(filler)
        ports = [gateway_port(each) for each in hosts.all]
        wait_for(lambda: all(request(port, "GET", "/s/web/").status == 200 for port in ports))
        with Traffic(ports, "/s/web/", clients=1) as traffic:
            status = first.wait_ended(first.batch(["true"], name="large", gpus=2))
            traffic.wait_for_more()
        assert (traffic.failures, status["replicas"][0]["node"]) == ([], second.name)
        assert events(first, "web", "replica.moving") == [
            f"web.0: moving from {second.name} to {first.name}, so that large fits"
        ]
    finally:
        hosts.end()


@pytest.mark.full
def test_a_gateway_worker_that_hangs_is_replaced_with_a_warning(make_daemon):
    daemon = make_daemon().start()
    daemon.submit(SERVER, name="web", expose=True, public=True)
    port = gateway_port(daemon)
    (worker,) = daemon.gateway_workers()
    os.kill(worker, signal.SIGSTOP)
    wait_for(lambda: gateway_of(daemon).get("url") and gateway_of(daemon)["problems"], seconds=25)
    assert "stopped responding" in daemon.cli("status").stdout
    assert request(port, "GET", "/s/web/").status == 200


@pytest.mark.full
def test_the_next_model_waits_until_the_victims_memory_is_free(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env()).start()
    daemon.submit(SERVER, name="a", **FROM_ZERO)
    daemon.wait_ready("a")
    nvml.processes(0, {daemon.replica("a")["pid"]: 70_000})
    daemon.submit(SERVER, name="b", **FROM_ZERO)
    port = gateway_port(daemon)
    with ThreadPoolExecutor(1) as client:
        daemon.wait_replica("a", lambda replica: (replica["reason"] or {}).get("code") == "devices_not_clear")
        daemon.batch(SLEEP, gpus=1, priority=90)  # it must not take the room that is being freed for b
        held = client.submit(request, port, "GET", "/s/b/")
        assert daemon.job("b")["state"] == "waiting"
        nvml.processes(0, {})
        assert held.result().status == 200


@pytest.mark.full
@pytest.mark.production_timing
def test_models_keep_swapping_through_a_change_of_leader(tmp_path):
    hosts = Hosts(tmp_path, 3)
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text() + gpus(1).format(name=node.name))
    try:
        leader = hosts.start().leader()
        host, entry = (each for each in hosts.all if each is not leader)
        for name in "ab":
            entry.submit(SERVER, name=name, node=host.name, max_wait_seconds=1, **FROM_ZERO)
            port = gateway_port(entry)
            wait_for(lambda name=name, port=port: request(port, "GET", f"/s/{name}/").status == 200)
        with Traffic([port], "/s/a/") as first, Traffic([port], "/s/b/") as second:
            for step in range(6):
                if step == 2:
                    leader.kill9()
                first.wait_for_more(3), second.wait_for_more(3)
        assert (first.failures, second.failures) == ([], [])
    finally:
        hosts.end()


@pytest.mark.full
def test_three_real_models_share_one_gpu_with_a_sweep(make_daemon):
    openai = pytest.importorskip("openai", reason="install the dev-servers extra")
    server, daemon = llama_server(), make_daemon(config=gpus(1).format(name="only")).start()
    daemon.batch(SLEEP, name="sweep", gpus=1, completions=100, preemptible=True)
    wait_until_running(daemon, "sweep")
    names = ("one", "two", "three")
    for name in names:
        options = {"model": [name], "check": {"path": "/health"}, "scale_down_after_seconds": 5}
        daemon.submit(server.command(), name=name, **FROM_ZERO | options)
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{gateway_port(daemon)}/v1", api_key="none", max_retries=0)
    wait_for(lambda: len(client.models.list().data) == 3)
    for name in names * 2:
        question = [{"role": "user", "content": "What is the capital of France?"}]
        answer = client.chat.completions.create(model=name, messages=question, max_tokens=12, temperature=0)
        assert "Paris" in answer.choices[0].message.content
    daemon.wait_job("sweep", lambda status: status["tasks"]["running"] == 1)
    assert sum(len(events(daemon, name, "replica.yielded")) for name in names) >= 5
