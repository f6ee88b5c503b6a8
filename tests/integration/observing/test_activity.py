"""The current GPU use and request rates of every node, as the leader reports them."""

import sys
import time
from urllib.parse import urlsplit

import pytest

import gpulayer as gl
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import get, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve

AN_HOUR_AHEAD = """\
import time
now = time.time
time.time = lambda: now() + 3600
from gpulayer.cli.app import main
raise SystemExit(main())
"""


@pytest.mark.full
@pytest.mark.production_timing
def test_every_leader_knows_the_activity_of_the_live_nodes_whatever_their_clocks(tmp_path):
    nvml, hosts = FakeNvml(tmp_path, gpus=1), Hosts(tmp_path, 4)
    worker = hosts.all.pop()
    worker.env |= nvml.env()
    worker.command = [sys.executable, "-c", AN_HOUR_AHEAD]
    worker.config_path.write_text('voter = "no"\n' + worker.config_path.read_text())

    def overview():
        return worker.call("GET", "/v1/overview")

    def use(daemon=worker):
        nodes = daemon.call("GET", "/v1/overview")["gpu_use"].values()
        return next((gpus[nvml.uuids[0]] for gpus in nodes if nvml.uuids[0] in gpus), {})

    try:
        token = hosts.start()[1].call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
        hosts.all.append(worker)
        worker.start("--join", f"127.0.0.1:{hosts[1].peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
        wait_for(lambda: use() == {"percent": 0, "memory_used_mib": 0, "idle_since_utc": None}, what=use)
        submitted_at = time.time()
        job = worker.client().submit(gl.service(serve(), gpus=1, expose=True, public=True))
        idle_since = wait_for(lambda: use().get("idle_since_utc"), what=use)
        assert submitted_at - 30 < idle_since < time.time() + 30

        # Nothing changes on the worker, so only a repeated report can inform the new leader.
        (first := hosts.leader()).kill9()
        leader = hosts.leader(other_than=first)
        assert wait_for(lambda: use().get("idle_since_utc"), what=use) == pytest.approx(idle_since, abs=30)

        nvml.use(0, 80, 2048)
        wait_for(lambda: use() == {"percent": 80, "memory_used_mib": 2048, "idle_since_utc": None}, what=use)
        job.endpoints(wait=60)
        url = urlsplit(job.url())
        wait_for(lambda: get(url.netloc, url.path) and job.id in overview()["requests"])
        wait_for(lambda: not overview()["requests"])

        worker.kill9()
        wait_for(lambda: not use(leader))
    finally:
        hosts.end()
