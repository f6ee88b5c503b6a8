"""The limits on the number of series hold on a real daemon. tests/core/metrics has the sweeps of 10,000."""

import pytest

from gpulayer.api.metrics.leader import SERVICES_MAX
from gpulayer.model.serving.gateway import EXPOSED_MAX
from tests.fakes.nvml import FakeNvml
from tests.gateway.harness import request
from tests.integration.daemon import ENDED, wait_for
from tests.integration.traffic import gateway_port
from tests.monitoring.scrape import Scrape, wait_for_sum

pytestmark = pytest.mark.full


def test_a_sweep_of_short_jobs_and_array_tasks_names_none_of_them(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=2)
    daemon = make_daemon(env=nvml.env()).start()
    wait_for_sum(daemon, 0, "gpu_utilization_ratio")
    jobs = [daemon.batch(["sleep", "0.1"], gpus=0.25, completions=60)]
    jobs += [daemon.batch(["sleep", "0.1"], gpus=0.25) for _ in range(40)]
    seen = set()

    def has_ended():
        seen.update(Scrape(daemon).series())
        return all(daemon.job(job)["state"] in ENDED for job in jobs)

    wait_for(has_ended, seconds=240)
    assert {dict(labels).get("job_name") for _, labels in seen} == {None, "_other"}
    assert 1 <= sum(name.startswith("gpulayer_replica_gpu") for name, _ in seen) <= 2 * len(nvml.gpus)
    assert Scrape(daemon).sum("jobs_ended_total", result="succeeded") == len(jobs)


def test_the_most_services_have_the_documented_number_of_series(make_daemon):
    daemon = make_daemon().start()
    wait_for(lambda: any(each.name == "gpulayer_disk_free_bytes" for each in Scrape(daemon).samples))
    assert len(Scrape(daemon).samples) == pytest.approx(105, abs=5)
    for number in range(SERVICES_MAX + 5):
        exposure = {"expose": True, "public": True, "hold_timeout_seconds": 0} if number < EXPOSED_MAX else {}
        daemon.submit(["true"], name=f"s-{number}", gpus=1, **exposure)
    port = gateway_port(daemon)
    for number in range(EXPOSED_MAX):
        wait_for(lambda number=number: request(port, "GET", f"/s/s-{number}/", None, {}).status == 503)
    wait_for_sum(daemon, EXPOSED_MAX, "gateway_errors_total")
    scrape = Scrape(daemon)
    assert sum("job_name" in each.labels for each in scrape.samples) == 52 * EXPOSED_MAX + 3 * (SERVICES_MAX + 1)
    assert scrape.sum("service_replicas_wanted", job_name="_other") == 5
    assert scrape.sum("service_replicas_wanted", job_name="s-0") == 1
    daemon.kill9()  # an orderly end would cancel every job
