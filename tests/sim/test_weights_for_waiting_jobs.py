"""Weights go to the place that a waiting job would take if every node had them."""

import pytest
from msgspec.structs import replace

from gpulayer.core.weights.wants import Wants
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.states import admit, batch, gpu, service
from tests.sim.life.world import EventfulWorld
from tests.sim.pool import model

FETCH_SECONDS = 60
# The reference decides which of several equal nodes gets the weights.
REFERENCES = [f"hf://team/model{number}@{'a' * 40}" for number in range(3)]


class Fetching(EventfulWorld):
    """Eight nodes in four racks, which fetch what the leader wants."""

    def __init__(self):
        super().__init__(tick_seconds=5, checks=False)
        self.admissions, self.asked = {}, set()
        for number in range(1, 9):
            gpus = (gpu(f"g{number}-{index}") for index in range(4))
            self.admissions[f"n-n{number}"] = admission = admit(f"n{number}", *gpus, rack=f"r{number % 4}")
            self.do(admission)

    def fetch(self):
        wants = Wants(self.planner, self.state, {}, under_way=self.asked, failed={})
        for want in wants.of(list(self.state.live_jobs())):
            if (want.reference, want.node) not in self.asked:
                self.asked.add((want.reference, want.node))
                admission = self.admissions[want.node]
                having = replace(admission.capabilities, weights=(key_of(want.reference),))
                self.after(FETCH_SECONDS, self.do, replace(admission, capabilities=having))
        self.after(10, self.fetch)

    def start_sweep(self):
        sweep = batch("sweep", gpus=1, completions=9000, timeout_seconds=400)
        self.submit(sweep, lambda index: 200 + index * 37 % 170, "ann")
        self.run(400)

    def replicas_started_within(self, seconds, spec):
        self.submit(spec, 100, "bob")
        self.fetch()
        self.run(seconds)
        return sum(instance.replica.job == f"j-{spec.name}" for _, instance in self.placed)


@pytest.mark.full
@pytest.mark.parametrize("reference", REFERENCES)
@pytest.mark.parametrize("is_full", [False, True])
def test_a_gang_for_one_rack_gets_its_weights_in_one_rack(reference, is_full):
    world = Fetching()
    if is_full:
        world.start_sweep()
    gang = batch("gang", gpus=4, nodes=2, replicas=2, same="rack", priority=90, weights=(reference,))
    assert world.replicas_started_within(500, gang) == 2


@pytest.mark.parametrize("reference", REFERENCES)
def test_a_job_does_not_wait_a_day_at_the_node_that_got_its_weights_first(reference):
    world = Fetching()
    for number in range(1, 7):
        world.submit(batch(f"long{number}", gpus=4, node=f"n{number}", timeout_seconds=86400), 80000, "eve")
    world.run(1)
    world.start_sweep()
    assert world.replicas_started_within(500, batch("train", gpus=4, priority=90, weights=(reference,))) == 1


def with_an_upload_on(node):
    world = Fetching()
    admission = world.admissions[node]
    world.do(replace(admission, capabilities=replace(admission.capabilities, weights=(key_of(REFERENCES[0]),))))
    return world


@pytest.mark.parametrize(("arrives", "nodes"), [(True, 2), (False, 1)])
def test_a_second_replica_waits_a_while_for_the_weights_to_reach_a_second_node(arrives, nodes):
    world = with_an_upload_on("n-n3")
    world.submit(service("llm", gpus=1, replicas=2, spread="any", weights=(REFERENCES[0],)), 10, "bob")
    if arrives:
        world.fetch()
    world.run(100 if arrives else 2000)
    assert (len(world.placed), len({instance.node for _, instance in world.placed})) == (2, nodes)


def test_the_room_of_a_sleeping_model_is_where_its_weights_are():
    world = with_an_upload_on("n-n3")
    world.submit(model("llm", 1, weights=(REFERENCES[0],)), 10, "bob")
    world.run(1000)
    world.submit(batch("sweep", gpus=1, completions=100), 9000, "ann")
    world.run(60)
    request = world.request("llm")
    world.run(60)
    assert request.result == "served"
