"""Work that was on a host before a team got it keeps what it held, and never gets more. bob is not a member."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.model.scheduling.guests import hosting_teams
from tests.core.cluster.states import admit, batch, gpu, service
from tests.core.placement.shared_cluster import run_leader
from tests.core.placement.team_lab import Lab
from tests.sim.pool import World, model


def given_away(*specs, sizes=(2,)):
    lab = Lab(*sizes, owned=0)
    lab.start("bob", *specs)
    lab.give("n1")
    return lab


def update(lab, name, *, gpus=None, **changes):
    job = lab.job(f"j-{name}")
    needs = job.spec.requirements if gpus is None else replace(job.spec.requirements, gpus_milli=1000 * gpus)
    spec = replace(job.spec, argv=(f"/bin/v{job.revision + 1}",), requirements=needs, **changes)
    assert not isinstance(lab.do(cmd.UpdateJob(job=job.id, spec=spec, revision=job.revision)).result, Rejected)


def run(lab):
    for _ in run_leader(lab, 40):
        pass


def revisions(lab):
    return [each.revision for each in lab.of("bob")]


@pytest.mark.parametrize("stateful", [False, True])
def test_a_service_without_a_gpu_gets_none_by_an_update_and_goes_on_serving(stateful):
    lab = given_away(service("board", gpus=0, stateful=stateful))
    update(lab, "board", gpus=2)
    run(lab)
    assert (revisions(lab), lab.held) == ([1], {})
    lab.start("ann", batch("train", gpus=2))
    assert lab.held == {"ann": 2}


@pytest.mark.parametrize("stateful", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
def test_a_service_keeps_its_gpu_through_an_update(stateful, is_full):
    lab = given_away(service("web", gpus=1, stateful=stateful))
    if is_full:
        lab.start("ann", batch("first", gpus=1))
    update(lab, "web")
    run(lab)
    assert revisions(lab) == [2]
    lab.start("ann", batch("train", gpus=2, priority=90))
    run(lab)
    assert (revisions(lab), lab.stops) == ([2], [])


def test_the_second_instance_of_an_update_is_a_guest_for_as_long_as_the_first_runs():
    lab = given_away(service("web", gpus=1))
    update(lab, "web")
    next(None for _ in run_leader(lab) if len(revisions(lab)) == 2)
    assert [each.guest_of for each in lab.of("bob")] == ["", "vision"]
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert (lab.held, revisions(lab)) == ({"ann": 1, "bob": 1}, [1])


def test_further_replicas_are_guests():
    lab = given_away(service("web", gpus=1, spread="any"), sizes=(3,))
    lab.do(cmd.ScaleJob(job="j-web", replicas=3))
    lab.settle()
    assert lab.held == {"bob": 3}
    lab.submit("ann", batch("two", gpus=2), batch("third", gpus=1))
    lab.settle()
    assert lab.held == {"ann": 2, "bob": 1}


def test_the_advice_to_add_preemptible_lets_a_service_grow_as_a_guest():
    lab = given_away(service("board", gpus=0))
    update(lab, "board", gpus=2, preemptible=True)
    run(lab)
    assert lab.held == {"bob": 2}
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert lab.held == {"ann": 1}


@pytest.mark.parametrize(("stateful", "held"), [(False, {}), (True, {"bob": 1})])
@pytest.mark.parametrize("stops_first", [False, True])
def test_only_a_stateful_service_keeps_its_gpu_while_it_is_stopped(stateful, held, stops_first):
    lab = Lab(1, owned=0)
    lab.start("bob", service("web", gpus=1, stateful=stateful))
    if not stops_first:
        lab.give("n1")
    lab.do(cmd.ParkJob(job="j-web"))
    lab.release_stopped()
    lab.give("n1")
    lab.do(cmd.ScaleJob(job="j-web", replicas=1))
    lab.settle()
    assert lab.held == held


def test_a_service_keeps_its_size_when_the_host_changes_hands_again_or_is_renamed():
    lab = given_away(service("web", gpus=1, spread="any"))
    lab.do(cmd.ScaleJob(job="j-web", replicas=2))
    lab.settle()
    lab.give("n1", team="speech", members=("sam",))
    lab.do(replace(admit("n1", gpu("g1-0"), gpu("g1-1")), name="renamed"))
    assert [each.guest_of for each in lab.of("bob")] == ["", "speech"]


@pytest.mark.parametrize("earlier", [None, ("bob",), ("sam",)])
@pytest.mark.parametrize("kind", [batch, service])
def test_preemptible_work_is_a_guest_at_once_whoever_owned_the_host(earlier, kind):
    lab = Lab(1, owned=0)
    if earlier:
        lab.give("n1", team="speech", members=earlier)
    lab.start("bob", kind("old", gpus=1, preemptible=True, priority=90, stop_grace_seconds=3600))
    lab.give("n1")
    assert lab.of("bob")[0].grace_seconds_max == 900
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert lab.stops == ["old.0 preempted by train of ann, whose team vision owns n1"]


def test_a_guest_gets_its_whole_grace_back_with_the_host():
    lab = given_away(batch("old", gpus=1, preemptible=True, stop_grace_seconds=3600))
    lab.give()
    assert (lab.of("bob")[0].guest_of, lab.of("bob")[0].grace_seconds_max) == ("", None)


def test_a_batch_job_finishes_unless_it_is_made_preemptible():
    lab = given_away(batch("old", gpus=2))
    lab.start("ann", batch("train", gpus=1))
    assert lab.stops == []
    lab.do(cmd.UpdateBatch(job="j-old", parallelism=None, priority=50, preemptible=True))
    lab.settle()
    assert lab.held == {"ann": 1}


@pytest.mark.parametrize("is_asleep", [False, True])
def test_no_gpu_is_kept_for_a_sleeping_model_which_wakes_as_a_guest(is_asleep):
    world = World(2)
    world.submit(model("llm", scale_down_after_seconds=60, priority=90, shared=True), 5, "bob")
    world.run(10)
    world.request("llm")
    world.run(300 if is_asleep else 5)
    world.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1",)))
    assert hosting_teams(world.state, world.job("llm")) == []
    world.run(300)
    world.submit(batch("first", gpus=1), 100, "ann")
    world.submit(batch("second", gpus=1), 100, "ann")
    world.run(5)
    assert world.running() == ["first", "second"]

    world.run(200)
    request = world.request("llm")
    world.run(20)
    assert request.result == "served"
    world.request("llm", 500)
    world.submit(batch("train", gpus=2, priority=0), 100, "ann")
    world.run(60)
    assert world.running() == ["train"]


def test_the_upgrade_records_what_earlier_work_holds():
    lab = Lab(3, owned=0)
    level = lab.state.feature_level
    lab.state = replace(lab.state, feature_level=8)
    lab.start("bob", service("web", gpus=1, spread="any"), batch("old", gpus=1, preemptible=True))
    lab.give("n1")
    assert {each.guest_of for each in lab.of("bob")} == {""}
    lab.do(cmd.RaiseFeatureLevel(level=level, nodes=members_of(lab.state)))
    lab.do(cmd.ScaleJob(job="j-web", replicas=2))
    lab.settle()
    lab.submit("ann", batch("train", gpus=2))
    lab.settle()
    assert lab.held == {"ann": 2, "bob": 1}


@pytest.mark.parametrize("order", [("ann", "bob"), ("bob", "ann")])
@pytest.mark.parametrize("is_one_plan", [False, True])
def test_a_guests_share_and_a_members_get_different_gpus(order, is_one_plan):
    lab = Lab(2)
    for owner in order:
        (lab.submit if is_one_plan else lab.start)(owner, batch(owner, gpus=0.5, preemptible=True))
    lab.plan()
    lab.start("eve", batch("eve", gpus=0.5, preemptible=True))
    gpus = {owner: lab.of(owner)[0].devices[0].uuid for owner in ("ann", "bob", "eve")}
    assert gpus["ann"] != gpus["bob"] == gpus["eve"]


@pytest.mark.parametrize("order", [("ann", "bob"), ("bob", "ann")])
def test_a_guest_waits_rather_than_share_a_members_gpu(order):
    lab = Lab(1)
    for owner in order:
        lab.submit(owner, batch(owner, gpus=0.5, preemptible=True))
        lab.settle()
    assert lab.held == {"ann": 0.5}
    assert "a guest and a member never share a GPU" in lab.reason("bob").text


def test_a_service_that_was_preemptible_at_the_change_keeps_nothing():
    lab = given_away(service("web", gpus=1, preemptible=True))
    job = lab.job("j-web")
    result = lab.do(cmd.UpdateJob(job=job.id, spec=replace(job.spec, preemptible=False), revision=1)).result
    assert "must stay preemptible" in result.message


def test_a_stateful_service_that_has_outgrown_its_host_is_told_the_way_back():
    lab = given_away(service("nb", gpus=1, stateful=True))
    update(lab, "nb", gpus=2)
    lab.do(cmd.ParkJob(job="j-nb"))
    lab.release_stopped()
    lab.do(cmd.ScaleJob(job="j-nb", replicas=1))
    lab.settle()
    assert "gpulayer job rollback nb" in lab.reason("nb").hint
