"""Autoscaling on simulated hosts whose leaders and gateways change."""

from random import Random

import pytest

from gpulayer.core.cluster.commands import ParkJob, ScaleJob
from gpulayer.core.consensus.messages import TransferWanted
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.wire.peer.messages import LoadReported
from tests.core.cluster.states import service
from tests.sim.workloads import at_work, be_well, commit, job_of, runs

WEB = JobId("j-web")
DELAY_SECONDS = 20.0


class Scenario:
    """Three hosts and an autoscaled service. Each host's gateway has `streams` open, and loses some of its reports."""

    def __init__(self, seed: int, replicas: int) -> None:
        scaling = {"min_replicas": 0, "max_replicas": 3, "scale_down_after_seconds": DELAY_SECONDS}
        spec = service(replicas=replicas, gpus=1, expose=True, target_concurrency=3, **scaling)
        self.working, self.random = at_work(seed, 3, spec), Random(seed)
        self.streams: int | None = 0
        """None if no gateway reports."""
        self.sizes = [replicas]

    def run(self, seconds: int) -> None:
        working = self.working
        for _ in range(seconds):
            led = working.leading()
            for process, obeying in working.obeying.items():
                if led is not None and not process.has_ended and self.streams is not None:
                    load = ServiceLoad(job=WEB, seconds=1.0, in_flight=self.streams, request_seconds=self.streams)
                    if self.random.random() > 0.1:
                        obeying.send(led.host.disk.node, LoadReported(worker=0, loads=(load,)))
            working.run(1.0)
            if working.leading() is not None and job_of(working, "web").size != self.sizes[-1]:
                self.sizes.append(job_of(working, "web").size)

    def change_leaders(self, times: int) -> None:
        """Replace the leader after less than the scale-down delay each time, by a transfer or a daemon restart."""
        working = self.working
        for _ in range(times):
            old = working.leading()
            assert old is not None
            if self.random.random() < 0.5:
                old.put(TransferWanted(id=working.next_id()))
            else:
                working.kill(old.host)
                self.run(2)
                working.start(old.host)
            self.run(self.random.randint(8, 14))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 6))])
def test_the_count_follows_the_load_without_flapping_while_leaders_change(seed: int) -> None:
    scenario = Scenario(seed, replicas=1)
    scenario.streams = 2
    scenario.change_leaders(3)
    assert scenario.sizes == [1, 2]
    scenario.streams = 0
    scenario.change_leaders(5)
    assert (scenario.sizes, runs(scenario.working, "web")) == ([1, 2, 0], {})
    scenario.streams = 1
    scenario.change_leaders(1)
    assert scenario.sizes == [1, 2, 0, 1]
    be_well(scenario.working, 10.0)


@pytest.mark.full
def test_an_idle_service_reaches_zero_although_no_gateway_reports_and_leaders_change() -> None:
    scenario = Scenario(1, replicas=2)
    scenario.streams = None
    scenario.change_leaders(4)
    assert scenario.sizes == [2], "silent gateways may have open streams"
    scenario.change_leaders(7)
    assert scenario.sizes == [2, 0]


@pytest.mark.full
def test_requests_and_new_leaders_do_not_resume_a_parked_service() -> None:
    scenario = Scenario(1, replicas=2)
    commit(scenario.working, ParkJob(job=WEB))
    scenario.streams = 1
    scenario.change_leaders(2)
    assert (scenario.sizes, runs(scenario.working, "web")) == ([2, 0], {})
    be_well(scenario.working, 10.0)
    commit(scenario.working, ScaleJob(job=WEB, replicas=1))
    scenario.run(5)
    assert len(runs(scenario.working, "web")) == 1
