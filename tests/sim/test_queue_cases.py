"""Small clusters on which work once waited for ever, or the wrong instance was stopped."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import UpdateJob
from gpulayer.core.placement.plan import Planner
from tests.core.cluster.states import batch, service
from tests.sim.life.world import EventfulWorld
from tests.sim.pool import model

HOUR = 3600.0
OVERDUE_SECONDS = 300.0


def sweep(**options):
    return batch("sweep", gpus=1, completions=1000, **options)


def staggered(index):
    """Return the length of a sweep's task. Tasks end one at a time, within ten minutes."""
    return 600.0 - 70 * (index % 8)


def register(world, *specs, owner=""):
    """Submit the services, and let each have its first start."""
    for spec in specs:
        world.submit(spec, 10.0, owner)
        world.run(25)


def first_start(world, name):
    return min((at for at, copy in world.placed if copy.replica.job == f"j-{name}"), default=None)


def request_every(world, seconds, name, *, until):
    for step in range(int(until / seconds)):
        world.after(step * seconds, world.request, name, 0.5)


def update(world, name):
    job = world.job(name)
    world.do(UpdateJob(job=job.id, spec=replace(job.spec, argv=("/bin/new",)), revision=job.revision))


def gang_beside_a_permanent_service():
    world = EventfulWorld(4, 4)
    register(world, service("web", gpus=1))
    world.submit(batch("gang", gpus=4, nodes=2, replicas=2), HOUR, "ann")
    world.run(2 * OVERDUE_SECONDS)
    return world


def test_nothing_is_reserved_for_a_gang_that_a_permanent_service_keeps_out():
    world = gang_beside_a_permanent_service()
    world.submit(sweep(), HOUR, "bob")
    world.run(5)
    assert world.running() == ["sweep"] * 7 + ["web"]


def test_the_owner_of_a_gang_that_can_never_start_learns_which_service_is_in_the_way():
    world = gang_beside_a_permanent_service()
    outlook = world.outlook(world.job("gang"))
    assert (outlook.start, outlook.is_reserved) == ("never", False)
    assert [(each.job, each.how) for each in outlook.in_the_way] == [("j-web", "stays")]
    assert Planner().obstacle(world.state, world.job("gang").spec, "ann").code == "blocked"


def test_a_large_job_reserves_the_node_whose_work_ends():
    world = EventfulWorld(4, 4)
    register(world, service("web", gpus=1, move=False))
    world.submit(batch("filler", gpus=3), 1.0)
    world.submit(sweep(), staggered, "bob")
    world.run(10)
    world.submit(batch("large", gpus=4, priority=90), HOUR, "ann")
    world.run(610)
    assert world.running() == ["large", "sweep", "sweep", "sweep", "web"]


@pytest.mark.parametrize("owner", ["ann", "bob"])
def test_a_woken_model_collects_the_gpus_of_a_sweep_as_they_become_free(owner, monkeypatch):
    monkeypatch.setattr("gpulayer.model.scheduling.pool.IN_USE_SECONDS", 0.0)  # no room is kept for it
    world = EventfulWorld(4)
    register(world, model("large", gpus=2, scale_down_after_seconds=1), owner=owner)
    world.submit(sweep(), staggered, "bob")
    world.run(60)
    assert world.running() == ["sweep"] * 4
    request = world.request("large")
    world.run(600)
    assert request.result == "served"


def test_a_model_keeps_its_place_when_its_clients_give_up_before_the_sweeps_tasks_end():
    world = EventfulWorld(2)
    register(world, model("large", gpus=2, scale_down_after_seconds=1, hold_timeout_seconds=60), owner="ann")
    world.submit(sweep(), lambda index: HOUR - 1700 * (index % 2), "bob")
    world.run(60)
    request_every(world, 800, "large", until=1.2 * HOUR)
    world.run(HOUR)
    assert max(at for at, copy in world.placed if copy.replica.job == "j-large") > 0.9 * HOUR


@pytest.mark.full
@pytest.mark.parametrize("shape", [{"gpus": 1}, {"gpus": 1, "nodes": 2, "replicas": 2}], ids=["task", "gang"])
@pytest.mark.parametrize(("priority", "earliest", "latest"), [(100, 0, 5), (50, OVERDUE_SECONDS, OVERDUE_SECONDS + 30)])
def test_rarely_used_models_yield_to_a_higher_priority_at_once_and_to_their_own_later(
    shape, priority, earliest, latest
):
    world = EventfulWorld(1, 1)
    register(world, model("a", keep_warm=True), model("b", keep_warm=True))
    for name in ("a", "b"):
        request_every(world, 200, name, until=HOUR)
    world.run(250)
    submitted_at = world.now
    world.submit(batch("job", priority=priority, **shape), 60.0, "ann")
    world.run(latest)
    assert first_start(world, "job") is not None
    assert first_start(world, "job") >= submitted_at + earliest
    world.run(HOUR)
    assert {each.result for each in world.requests} == {"served"}


def test_an_unused_model_yields_while_its_update_waits_for_room():
    world = EventfulWorld(2)
    register(world, model("other"), model("updated", scale_down_after_seconds=HOUR))
    register(world, service("web", gpus=1))
    world.run(400)
    assert world.running() == ["updated", "web"]
    job = world.job("updated")
    larger = replace(job.spec, requirements=replace(job.spec.requirements, gpus_milli=2000))
    world.do(UpdateJob(job=job.id, spec=larger, revision=job.revision))
    world.run(30)
    request = world.request("other")
    world.run(60)
    assert request.result == "served"


def test_an_unused_model_yields_while_its_update_never_gets_ready():
    world = EventfulWorld(2)
    register(world, model("other", gpus=2), model("updated", scale_down_after_seconds=HOUR))
    world.seconds["j-updated"] = 100 * HOUR
    update(world, "updated")
    world.run(30)
    assert world.running() == ["updated", "updated"]
    request = world.request("other")
    world.run(120)
    assert request.result == "served"


def test_an_update_makes_an_unused_model_yield_and_serves_throughout():
    world = EventfulWorld(2)
    register(world, service("web", gpus=1, expose=True), model("unused", scale_down_after_seconds=HOUR))
    request_every(world, 1, "web", until=60)
    update(world, "web")
    world.run(70)
    assert (world.job("web").rollout, world.running()) == (None, ["web"])
    assert {(each.result, each.wait) for each in world.requests} == {("served", 0)}


def test_a_drain_stops_an_unneeded_warm_replica_that_has_nowhere_to_go():
    world = EventfulWorld(1, 1)
    register(world, model("warm", keep_warm=True, scale_down_after_seconds=60), service("web", gpus=1))
    world.run(120)
    assert world.job("warm").scaling.spare == 1
    world.drain(world.job("warm").replicas[0].assignment.node)
    world.run(30)
    assert world.running() == ["web"]


def test_a_woken_model_asks_an_idle_one_before_it_kills_a_task_of_lower_priority():
    world = EventfulWorld(2)
    register(world, model("woken", scale_down_after_seconds=1), model("idle", scale_down_after_seconds=2 * HOUR))
    world.submit(sweep(preemptible=True, priority=10), HOUR)
    world.run(HOUR / 2)
    request = world.request("woken")
    world.run(20)
    assert (request.result, world.running()) == ("served", ["sweep", "woken"])


@pytest.mark.parametrize(("task_priority", "victim"), [(10, "task"), (20, "gang")])
def test_a_small_model_stops_a_task_rather_than_a_gang_unless_the_task_would_then_stop_the_gang(task_priority, victim):
    world = EventfulWorld(2, 2, 1)
    register(world, model("small", gpus=0.5, scale_down_after_seconds=1))
    world.submit(batch("gang", gpus=2, nodes=2, replicas=2, preemptible=True, priority=10), 2 * HOUR)
    world.run(1)
    world.submit(batch("task", gpus=1, preemptible=True, priority=task_priority), 2 * HOUR)
    world.run(HOUR / 2)
    request = world.request("small")
    world.run(20)
    victims = {text.partition(".")[0] for text in world.texts("replica.preempted")}
    assert (request.result, victims) == ("served", {victim})


def test_a_task_that_has_just_saved_a_checkpoint_is_stopped_before_one_that_would_start_over():
    world = EventfulWorld(1, 1)
    register(world, model("woken", scale_down_after_seconds=1))
    world.submit(batch("saves", gpus=1, preemptible=True, checkpoint="state", checkpoint_every_seconds=60), 2 * HOUR)
    world.run(HOUR / 2)
    world.submit(batch("forgets", gpus=1, preemptible=True), 2 * HOUR)
    world.run(HOUR / 4)
    world.request("woken")
    world.run(20)
    assert world.running() == ["forgets", "woken"]
