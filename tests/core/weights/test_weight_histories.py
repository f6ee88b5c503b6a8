"""Drive wants, transfers and eviction together through random losses of nodes and leaders."""

from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.disk.budget import Shortage, choose
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.ranks import Cost
from gpulayer.core.placement.plan import Planner
from gpulayer.core.weights.eviction import Needed, StoredSet, items_of
from gpulayer.core.weights.transfers import PER_NODE_MAX, Transfers
from gpulayer.core.weights.wants import Wants
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.batches import Batches
from tests.core.cluster.states import batch, service
from tests.suite import simulator_seeds

SIZE = 3
"""Of every set. A node receives one byte of each in a round, which takes a second."""


def model(number):
    return f"hf://org/m{number}@{'0' * 40}"


class World(Batches):
    """Nodes with one GPU each, and space for `sets_max` sets."""

    def __init__(self, count, sets_max):
        super().__init__(*[1] * count)
        self.sets_max, self.transfers, self.now, self.down = sets_max, Transfers(), 0.0, set()
        self.disks = {id: {} for id in self.state.nodes}
        """The received bytes of each set, oldest first."""
        self.wants = []

    def holders(self, reference):
        return [id for id, disk in self.disks.items() if disk.get(reference) == SIZE and id not in self.down]

    def live_jobs(self):
        return [job for job in self.state.jobs.values() if job.is_live]

    def kill(self, id):
        self.down.add(id)
        self.lose(self.state.nodes[id].name)

    def revive(self, id):
        self.down.remove(id)
        self.do(cmd.Reconcile(node=id, generation=1, found=()))

    def round(self):
        self.now += 1
        self.plan()
        transfers, closed_nodes = self.transfers, dict.fromkeys(self.down, "down")
        found = Wants(
            Planner(), self.state, closed_nodes, under_way=transfers.under_way(), failed=transfers.failed(self.now)
        )
        self.wants = [want for want in found.of(self.live_jobs()) if want.node not in self.down]
        holders = {want.reference: self.holders(want.reference) for want in self.wants}
        tasks = transfers.tasks(self.wants, holders, min(self.disks.keys() - self.down), self.now)
        self.check(tasks, holders)
        for id, own in tasks.items():
            for task in own:
                self.fetch(id, task, {each.want.reference for each in own})
        for id, node in self.state.nodes.items():
            keys = tuple(sorted(key_of(each) for each, done in self.disks[id].items() if done == SIZE))
            if keys != node.capabilities.weights:
                has = replace(node.capabilities, weights=keys)
                self.do(cmd.AdmitNode(node=id, name=node.name, advertise=node.advertise, capabilities=has))
        for copy in self.state.instances():
            for reference in self.state.jobs[copy.replica.job].spec.requirements.weights:
                assert self.disks[copy.node].get(reference) == SIZE, "a replica is without its weights"

    def check(self, tasks, holders):
        assert not tasks.keys() & self.down
        assert all(len(own) <= PER_NODE_MAX for own in tasks.values())
        for reference, having in holders.items():
            chain = {id: task for id, own in tasks.items() for task in own if task.want.reference == reference}
            downloaders = {id for id, task in chain.items() if task.may_download}
            assert len(downloaders) == bool(chain and not having), "one node downloads, and only if none has the set"
            fed = {*having, *downloaders}
            for _ in chain:
                fed |= {id for id, task in chain.items() if fed & set(task.sources)}
            assert fed >= chain.keys(), "a node copies from nodes that never get the set"

    def fetch(self, id, task, ordered):
        reference, disk = task.want.reference, self.disks[id]
        if reference not in disk and not self.make_room(id, task.want.is_required, ordered):
            self.transfers.fail(reference, id, Reason(code="disk_full"), self.now)
            return
        done = disk.setdefault(reference, 0)
        if task.may_download or any(self.disks[source].get(reference, 0) > done for source in task.sources):
            disk[reference] += 1
        self.transfers.reported(reference, id, disk[reference], SIZE, self.now)

    def make_room(self, id, is_required, ordered):
        disk, required = self.disks[id], {want.reference for want in self.wants if want.node == id and want.is_required}
        wanted = {each for job in self.live_jobs() for each in job.spec.requirements.weights}
        sets = [StoredSet(each, None, {each: Size(SIZE)}, 0.0) for each in disk if is_required or each not in ordered]
        items = items_of(sets, Needed(required=frozenset(required), wanted=frozenset(wanted)), ())
        shortage = Shortage(unit="bytes", amount=(len(disk) + 1 - self.sets_max) * SIZE)
        victims, is_enough = choose(items, [shortage], Cost.RESULT if is_required else Cost.UNUSED)
        for each in victims if is_enough else ():
            assert each.name not in (required if is_required else wanted), "needed weights are evicted"
            del disk[each.name]
        return is_enough

    def rounds(self, count):
        for _ in range(count):
            self.round()

    def end_batches(self):
        for copy in list(self.state.instances()):
            if (job := self.state.jobs[copy.replica.job]).spec.kind == "batch":
                self.end(job.name, copy.replica.index)


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=4, full=60))
def test_every_job_gets_its_weights_whichever_nodes_are_lost(seed):
    random = Random(seed)
    world = World(count := random.randint(3, 6), sets_max=random.randint(1, 3))
    world.start(service("web", gpus=1, weights=(model(0),)))
    for step in range(60):
        if random.random() < 0.25:
            world.start(batch(f"b{step}", gpus=1, weights=(model(random.randrange(6)),)))
        if random.random() < 0.2:
            id = random.choice(sorted(world.disks))
            if id in world.down:
                world.revive(id)
            elif len(world.down) < count - 1:
                world.kill(id)
        if random.random() < 0.05:
            world.transfers = Transfers()  # a new leader
        if random.random() < 0.3:
            world.end_batches()
        world.round()
    for id in sorted(world.down):
        world.revive(id)
    for _ in range(500):
        world.round()
        world.end_batches()
        if len(world.live_jobs()) == 1 and all(want.node in world.holders(want.reference) for want in world.wants):
            break
    else:
        pytest.fail(f"unfinished: {[job.name for job in world.live_jobs()]}, {world.transfers.progress}")
    world.round()
    assert world.running("web")


def test_a_node_without_space_for_a_spare_copy_makes_room_when_a_replica_needs_it():
    world = World(3, sets_max=1)
    world.start(service("a", gpus=1, replicas=3, weights=(model(0),)))
    world.rounds(10)
    world.do(cmd.ScaleJob(job="j-a", replicas=1))
    world.release()
    world.start(service("b", gpus=1, weights=(model(1),)))
    world.rounds(10)
    assert (len(world.running("b")), len(world.transfers.failed(world.now))) == (1, 2)
    world.do(cmd.ScaleJob(job="j-b", replicas=2))
    world.rounds(10)
    assert len(world.running("b")) == 2


def test_a_node_without_space_retries_when_a_job_releases_its_weights():
    world = World(1, sets_max=1)
    world.start(*(batch(f"b{number}", gpus=1, weights=(model(number),)) for number in range(2)))
    world.rounds(10)
    world.end("b0")
    world.rounds(10)
    assert world.running("b1")


@pytest.mark.parametrize("busy", ["n0", "n1", "n2"])
def test_a_replica_without_room_gets_its_weights_beside_those_that_have_room(busy):
    world = World(3, sets_max=1)
    world.start(batch("other", gpus=1, node=busy))
    world.start(batch("three", gpus=1, replicas=3, weights=(model(0),)))
    world.round()
    assert {want.node for want in world.wants} == world.disks.keys()
