"""A request wakes a model: its victim stops once no gateway can reach it, and its weights are read meanwhile."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import gpulayer as gl
from tests import page_cache
from tests.forking.process import with_constants
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import sh
from tests.integration.traffic import SERVER, gateway_port

FROM_ZERO = {"gpus": 1, "public": True, "min_replicas": 0, "max_replicas": 1}
ONE_GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'
# With this daemon, a yield that depends on the settling time outlasts every wait of a test.
NEVER_SETTLES = "import gpulayer.core.replica.drain as drain; drain.YIELD_SETTLE_SECONDS = 3600.0"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("wakes"), 2, config=ONE_GPU)
    hosts[2].command = with_constants(NEVER_SETTLES)
    try:
        yield hosts.start()
    finally:
        hosts.end()


def listed(port):
    return {each["id"]: each["gpulayer"] for each in request(port, "GET", "/v1/models").json["data"]}


def test_a_victim_stops_when_every_gateway_has_unlisted_it_and_the_wake_is_shown(hosts, tmp_path):
    leader, gate = hosts[1], tmp_path / "gate"
    gate.touch()
    command = [*sh(f'until test -e {gate}; do sleep 0.02; done; exec "$@"'), "sh", *SERVER]
    for name in "ab":
        leader.wait_ready(leader.submit(command, name=name, model=[name], node="n2", **FROM_ZERO))
        port, _ = gateway_port(leader), gateway_port(hosts[2])
        wait_for(lambda name=name, port=port: request(port, "GET", f"/s/{name}/").status == 200)
    wait_for(lambda: listed(port)["a"]["start_seconds"])
    assert {name: each["state"] for name, each in listed(port).items()} == {"a": "stopped", "b": "ready"}

    gate.unlink()
    (worker,), victim = hosts[2].gateway_workers(), leader.replica("b")["pid"]
    with ThreadPoolExecutor() as pool:
        os.kill(worker, signal.SIGSTOP)
        try:
            chat = pool.submit(leader.cli, "chat", "a", "Hello")
            leader.wait_job("b", lambda status: status["state"] == "idle")
            time.sleep(0.5)
            assert os.path.exists(f"/proc/{victim}"), "it was stopped while a gateway could still send to it"
            assert listed(port)["a"]["state"] == "loading"
        finally:
            os.kill(worker, signal.SIGCONT)
            gate.touch()
        assert "a is stopped; it starts in " in chat.result().stderr

    wake = leader.wait_job("a", lambda status: status["autoscaling"]["last_wake"])["autoscaling"]["last_wake"]
    phases = [wake[f"{each}_seconds"] for each in ("queue", "stop", "prepare", "command")]
    assert (wake["stop_seconds"] > 0.4, min(phases) >= 0, sum(phases)) == (True, True, pytest.approx(wake["seconds"]))
    assert "for other jobs to stop" in leader.cli("job", "status", "a").stdout


@pytest.mark.full
def test_weights_are_read_while_the_victim_stops_and_while_the_command_starts(hosts, tmp_path):
    leader, client = hosts[1], hosts[1].client()
    (weights := tmp_path / "weights").mkdir()
    (weights / "model.bin").write_bytes(os.urandom(20 * 2**20))
    options = {"gpus": 1, "node": "n1", "weights": [str(weights)]}
    client.submit(gl.batch(["true"], **options)).wait()
    (stored,) = leader.data_dir.glob("weights/sets/*/model.bin")
    if not wait_for(lambda: [page_cache.evict(stored)])[0]:
        pytest.skip("this file system keeps its files in the page cache")

    slow_to_stop = gl.batch(
        sh("trap '' TERM; echo; exec sleep 600"),
        gpus=1,
        node="n1",
        preemptible=True,
        priority=0,
        stop_grace_seconds=600,
    )
    victim = client.submit(slow_to_stop)
    wait_for(lambda: leader.output(victim.id))
    model = client.submit(gl.batch(["sleep", "600"], **options))
    wait_for(lambda: page_cache.cached_part(stored) == 1)
    assert model.status()["state"] == "waiting"

    wait_for(lambda: page_cache.evict(stored))
    victim.cancel(force=True)
    wait_for(lambda: page_cache.cached_part(stored) == 1)
