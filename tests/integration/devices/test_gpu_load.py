"""The GPU utilization of a service's replicas, from the driver to the endpoint list."""

from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import DaemonMaker
from tests.integration.gpus import held
from tests.integration.programs import serve


@pytest.mark.full
def test_only_a_service_that_balances_on_gpus_reports_their_load(make_daemon: DaemonMaker, tmp_path: Path) -> None:
    nvml = FakeNvml(tmp_path, gpus=3)
    daemon = make_daemon(env=nvml.env()).start()
    client = daemon.client()
    other = client.submit(gl.service(serve(), name="other", gpus=1))
    job = client.submit(gl.service(serve(), name="llm", gpus=1, replicas=2, spread="any", balance="gpu"))
    other.endpoints(wait=60)
    job.endpoints(wait=60)
    with closing(job.watch_endpoints()) as lists:
        for gpu in nvml.gpus:
            gpu.busy_percent = 88 if gpu.uuid == held(daemon, job.id) else 21
        nvml.write()
        for _ in range(10):
            if (percents := [each.get("gpu_percent") for each in next(lists)]) == [90, 20]:
                break
    assert percents == [90, 20]
    assert "gpu_percent" not in other.endpoint_documents()[0]
