"""Two models behind one route compete for GPUs, under the leader's real cores and the gateway's real hold."""

import random
from collections import Counter

import pytest

from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.gateway.load import LoadMeter
from gpulayer.gateway.context import Context
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.chooser_link import Dialer
from gpulayer.gateway.replicas.service import Call, Service
from gpulayer.model.serving.gateway import Route
from gpulayer.model.serving.model_route import Leaf, in_order
from tests.core.cluster.states import admit, gpu
from tests.sim.pool import World, model

LEAVES = Leaf("j-primary", "primary", 0.95), Leaf("j-canary", "canary", 0.05)


class PassedOver(Call):
    def can_go_elsewhere(self):
        return True

    def refuse(self, refusal):
        self.service.end(self)


class RoutedWorld(World):
    def __init__(self, gpus):
        super().__init__(gpus)
        self.draws = random.Random(1)
        self.loop = Loop(pytest.fail)
        for name in ("canary", "primary"):
            self.submit(model(name), seconds=10.0)
            self.run(30)

    def is_ready(self, job):
        return any(id.replica.job == job and each.status.state == "ready" for id, each in self.instances.items())

    def ask_route(self):
        drawn, other = in_order(LEAVES, self.draws.random())
        if self.is_ready(drawn.job) or not self.is_ready(other.job):
            return self.request(drawn.model, 2.0)
        self.pass_over(drawn.job)
        return self.request(other.model, 2.0)

    def pass_over(self, job):
        """Let a real service count a request for which another target is ready."""
        self.loop.now = self.now
        context = Context(
            loop=self.loop,
            seed=0,
            dialer=Dialer(self.loop),
            own_chooser=None,
            notify=pytest.fail,
            warn=pytest.fail,
            on_held=lambda: self.after(0, self._report),
            leaderless_since=None,
            has_daemon=True,
        )
        service = Service(context, Route(service=next(each for each in services_of(self.state) if each.job == job)))
        service.meter = self._meters.setdefault(job, LoadMeter(job, self.now))
        self._active[job] = self.now + 2.5
        service.begin(PassedOver(), is_for_model=True)

    def run_route(self, seconds, per_second):
        """Return how many requests each job has served."""
        made, until = [], self.now + seconds
        while self.now < until:
            made.append(self.ask_route())
            self.run(self.draws.expovariate(per_second))
        self.run(10)
        return Counter((each.job, each.result) for each in made)


@pytest.mark.parametrize("per_second", [5.0, 0.5])
def test_a_canary_never_evicts_the_primary_that_answers_for_it(per_second):
    world = RoutedWorld(gpus=1)
    assert world.running() == ["primary"]
    placements = len(world.placed)
    served = world.run_route(600, per_second)
    assert (served.keys(), world.placed[placements:]) == ({("j-primary", "served")}, [])


def test_a_canary_that_has_yielded_starts_as_soon_as_a_gpu_is_free():
    world = RoutedWorld(gpus=1)
    world.run_route(30, 5.0)
    world.do(admit("n2", gpu("g2-0")))
    served = world.run_route(120, 5.0)
    assert (world.running(), 10 < served["j-canary", "served"] < 50) == (["canary", "primary"], True)
