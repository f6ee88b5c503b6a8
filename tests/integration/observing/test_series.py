"""The series of jobs and nodes, from the drivers and gateways of real daemons."""

import time
from urllib.parse import urlsplit

import pytest
import trio

import gpulayer as gl
import gpulayer.aio
from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Answered, get, standing_still, wait_for
from tests.integration.gpus import SLEEP
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve


def wait_series(job, predicate):
    def matching():
        return series if predicate(series := job.series()) else None

    return wait_for(matching, what=lambda: job.series(seconds=60))


def test_series_have_one_value_per_step_and_reject_bad_requests(daemon):
    job = daemon.client().submit(gl.service(SLEEP, port=False))
    series = job.series()
    assert {len(values) for name, values in series.items() if isinstance(values, list) and name != "missing"} == {360}
    assert (series["step_seconds"], series["missing"]) == (10, [])
    assert 3600 < time.time() - series["start_utc"] < 3700
    assert len(job.series(seconds=11)["replicas"]) == 2

    async def of_node():
        async with gl.aio.connect(data_dir=str(daemon.data_dir)) as client:
            return await client.node_series("n1", seconds=30)

    assert len(trio.run(of_node)["cpu_percent"]) == 3
    for path, status in [
        ("/v1/jobs/nothing/series", 404),
        ("/v1/nodes/nowhere/series", 404),
        ("/v1/nodes/n1/series?seconds=0", 400),
        (f"/v1/jobs/{job.id}/series?seconds=3601", 400),
    ]:
        assert daemon.request("GET", path)[0] == status, path


@pytest.mark.full
def test_a_shared_gpu_reports_each_replicas_own_memory_and_a_hung_driver_a_gap(make_daemon, tmp_path):
    nvml, kfd = FakeNvml(tmp_path, gpus=1), FakeKfd(tmp_path)
    kfd.add()
    daemon = make_daemon(env=nvml.env() | kfd.env()).start()
    client = daemon.client()
    jobs = [daemon.submit(SLEEP, port=False, gpus=0.5, accelerator="cuda") for _ in range(2)]
    pids = [daemon.wait_replica(job, lambda replica: replica["pid"])["pid"] for job in jobs]
    nvml.processes(0, dict(zip(pids, (1000, 3000), strict=True)))
    nvml.use(0, 60, 4500)
    for job, mib in zip(jobs, (1000, 3000), strict=True):
        wait_series(client.job(job), lambda s, mib=mib: (s["gpu_percent"][-1], s["gpu_memory_mib"][-1]) == (60, mib))

    def latest():
        return [(gpu["gpu_percent"][-1], gpu["gpu_memory_mib"][-1]) for gpu in client.node_series("n1")["gpus"]]

    assert set(latest()) == {(60, 4500), (0, 10)}
    nvml.hang("nvmlDeviceGetUtilizationRates")
    wait_for(lambda: set(latest()) == {(None, None), (0, 10)}, what=latest)
    nvml.relent()


@pytest.mark.full
@pytest.mark.production_timing
def test_a_job_keeps_its_history_across_a_move_and_a_failover(tmp_path):
    hosts = Hosts(tmp_path, 3)
    try:
        hosts.start()
        leader = hosts.leader()
        first, second = (daemon for daemon in hosts.all if daemon is not leader)
        for daemon in (leader, second):
            leader.client().cordon(daemon.name)
        job = second.client().submit(gl.service(serve(), name="web", expose=True, public=True))
        job.endpoints(wait=60)
        url = urlsplit(job.url())

        def has_traffic(series):
            get(url.netloc, url.path)
            return series["requests_per_second"][-1] and series["ready_replicas"][-1] == 1

        before = wait_series(job, has_traffic)
        assert 0 < before["latency_p50_seconds"][-1] <= before["latency_p95_seconds"][-1]
        assert (before["errors_per_second"][-1], before["gpu_percent"][-1], before["missing"]) == (0, None, [])

        leader.client().uncordon(second.name)
        leader.client().drain(first.name)
        leader.wait_replica("web", lambda replica: (replica["node"], replica["state"]) == (second.name, "ready"))
        leader.kill9()
        hosts.leader(other_than=leader)
        # The new leader's steps are up to half a step apart from those of the old one.
        after = wait_series(job, lambda series: series["start_utc"] > before["start_utc"] + 6)
        then = round((before["start_utc"] - after["start_utc"]) / 10) + 359
        assert 1 in after["ready_replicas"][then - 1 : then + 2]
        assert any(after["requests_per_second"])
        assert after["missing"] == [leader.name]

        assert second.client().node_series(first.name)["memory_percent"][-1] > 0
        with standing_still({first.pid}):
            wait_for(lambda: second.call("GET", "/v1/status")["leader"] is None)
            assert second.client().node_series(second.name)["memory_percent"][-1] > 0
            with pytest.raises(Answered, match=f"history of {leader.name}"):
                second.call("GET", f"/v1/nodes/{leader.name}/series")
    finally:
        hosts.end()
