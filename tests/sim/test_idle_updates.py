"""A model that is updated at zero replicas answers from its old revision until the new one has been ready."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import ParkJob, ScaleJob, UpdateJob
from gpulayer.core.gateway.catalog import services_of
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.states import admit, batch, gpu
from tests.sim.pool import World, model

HOUR = 3600
OLD, NEW = (f"hf://team/tuned@{digit * 40}" for digit in "12")


def at_zero(gpus=1, **options):
    world = World(2, **options)
    world.submit(model("chat", gpus=gpus, shared=True, scale_down_after_seconds=5))
    world.run(120)
    assert world.job("chat").is_idle
    return world


def resize(world, gpus, **changes):
    job = world.job("chat")
    spec = replace(job.spec, requirements=replace(job.spec.requirements, gpus_milli=1000 * gpus), **changes)
    world.do(UpdateJob(job=job.id, spec=spec, revision=job.revision))


def sizes(world):
    return [len(copy.devices) for _, copy in world.placed if copy.replica.job == "j-chat"][1:]


def ask(world, times=1):
    for _ in range(times):
        request = world.request("chat")
        world.run(60)
        assert request.result == "served"


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("tasks", [None, "preemptible", "lasting"])
def test_callers_get_answers_until_the_new_revision_has_room(is_started, tasks):
    world = at_zero()
    world.submit(batch("train", gpus=1), 200)
    world.run(1)
    if tasks == "preemptible":
        world.submit(batch("sweep", gpus=1, completions=2, preemptible=True), 100)
    elif tasks == "lasting":
        world.submit(batch("sweep", gpus=1, completions=2), 100)
    world.run(10)
    resize(world, 2, shared=False, private=True)

    def check():
        assert world.job("chat").spec.private
        assert not any(each.is_behind_long_work for each in services_of(world.state))

    world.on_state = check
    if is_started:
        world.do(ScaleJob(job="j-chat", replicas=1))
    ask(world, 2)
    world.change_leader()
    ask(world, 7)
    assert (sizes(world)[:2], set(sizes(world)[1:]), world.job("chat").revisions.open_rollout) == ([1, 2], {2}, None)


def test_a_revision_with_room_starts_directly_and_only_on_request():
    world = at_zero()
    resize(world, 2)
    world.run(60)
    assert not sizes(world)
    ask(world)
    assert (sizes(world), world.job("chat").revision, world.job("chat").revisions.open_rollout) == ([2], 2, None)


def test_a_revision_that_fails_at_its_first_wake_is_rolled_back_but_stays_private():
    world = at_zero()
    for number in range(12):
        resize(world, 2, shared=False, private=True, priority=number)
    world.after(2, lambda: world.fail(*world.instances.values()))
    ask(world)
    assert (sizes(world), world.job("chat").spec.private) == ([2, 1], True)


def test_the_old_revision_returns_after_it_has_yielded():
    world = at_zero()
    world.submit(batch("train", gpus=1), HOUR)
    world.run(1)
    resize(world, 2)
    ask(world)
    world.submit(batch("urgent", gpus=1, priority=90), 60)
    world.run(200)
    ask(world)
    assert (sizes(world), world.job("chat").spec.requirements.gpus_milli) == ([1, 1], 2000)


@pytest.mark.parametrize(("action", "gpus"), [("wait", 2), ("park", 2), ("take back", 1)])
def test_an_update_is_remembered_while_neither_revision_has_room(action, gpus):
    world = at_zero()
    world.submit(batch("train", gpus=2), 600)
    world.run(1)
    resize(world, 2)
    world.request("chat")
    world.run(400)
    job = world.job("chat")
    assert (job.revision, job.revisions.intended_spec.requirements.gpus_milli) == (3, 2000)
    if action == "park":
        world.do(ParkJob(job=job.id))
        world.do(ScaleJob(job=job.id, replicas=1))
    elif action == "take back":
        world.do(UpdateJob(job=job.id, spec=job.spec, revision=job.revision))
    world.run(400)
    ask(world)
    assert (sizes(world)[-1], world.job("chat").revisions.open_rollout) == (gpus, None)


@pytest.mark.parametrize(("old", "new", "level"), [(2, 1, 5), (1, 1, 5), (1, 2, 4)])
def test_no_update_is_postponed_for_a_revision_that_is_no_easier_to_place_or_beside_older_nodes(old, new, level):
    world = at_zero(old, level=level)
    world.submit(batch("train", gpus=2), 600)
    world.run(1)
    resize(world, new, env=(("A", "1"),))
    world.request("chat")
    world.run(60)
    assert world.job("chat").revision == 2


@pytest.mark.parametrize(("arrival_seconds", "loaded"), [(0, [NEW]), (10, [OLD, NEW]), (HOUR, [OLD])])
def test_a_retrained_model_gets_the_next_gpu_of_a_sweep_whenever_its_weights_arrive(arrival_seconds, loaded):
    def store(*references):
        node = admit("n1", gpu("g1"))
        world.do(replace(node, capabilities=replace(node.capabilities, weights=tuple(map(key_of, references)))))

    world = World()
    store(OLD)
    world.submit(model("chat", weights=(OLD,), scale_down_after_seconds=5))
    world.run(120)
    world.submit(batch("sweep", gpus=1, completions=100), 35)
    world.run(1)
    job = world.job("chat")
    retrained = replace(job.spec, requirements=replace(job.spec.requirements, weights=(NEW,)))
    world.do(UpdateJob(job=job.id, spec=retrained, revision=job.revision))
    world.after(arrival_seconds, store, OLD, NEW)

    ask(world)
    revisions = [copy.revision for _, copy in world.placed if copy.replica.job == job.id][1:]
    assert [world.job("chat").spec_of(each).requirements.weights[0] for each in revisions] == loaded


def test_a_postponed_update_resumes_where_only_the_new_revision_has_room():
    world = World(1, 1)
    world.submit(model("chat", node="n1", scale_down_after_seconds=5))
    world.run(120)
    world.submit(batch("long", gpus=1, node="n1"), HOUR)
    world.submit(batch("short", gpus=1, node="n2"), 30)
    world.run(1)
    resize(world, 1, node="n2")
    ask(world)
    assert (world.job("chat").revision, world.placed[-1][1].node) == (4, "n-n2")
