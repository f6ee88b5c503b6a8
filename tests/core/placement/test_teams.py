"""The three rules on a team's host, what a change of a team leaves alone, and what waiting jobs are told."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner, obstacle, plan
from gpulayer.core.placement.room.entitlement import RESERVATIONS_MAX
from gpulayer.core.placement.room.making_room import SEARCHES_MAX
from tests.core.cluster.batches import gang
from tests.core.cluster.states import admit, batch, gpu, service
from tests.core.placement.shared_cluster import array
from tests.core.placement.team_lab import Lab
from tests.sim.pool import World, model

GUEST = {"preemptible": True, "priority": 90}


def test_a_guest_starts_only_preemptible_work_whatever_its_priority():
    lab = Lab(2, 1)
    lab.start("bob", array("firm", priority=100))
    assert lab.where("firm") == ["n2"]
    lab.start("bob", array("sweep", preemptible=True, priority=0))
    assert lab.where("sweep") == ["n1", "n1"]


def test_a_member_stops_a_guest_of_any_priority_which_is_told_for_whom_and_keeps_its_retries():
    lab = Lab(2)
    lab.start("bob", array("sweep", retries=1, **GUEST))
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert (lab.where("train"), lab.where("sweep")) == (["n1"], ["n1"])
    assert lab.stops == ["sweep.1 preempted by train of ann, whose team vision owns n1"]
    assert lab.job("j-sweep").replica(1).retries == 0


def test_a_freed_gpu_goes_to_a_member_before_a_guest_of_higher_priority():
    lab = Lab(1)
    lab.start("ann", array("own", priority=0))
    lab.submit("bob", array("sweep", **GUEST))
    for _ in range(3):
        lab.end(*lab.of("ann"))
        lab.plan()
    assert (lab.held, lab.stops) == ({"ann": 1}, [])


def test_work_takes_its_own_hosts_then_common_ones_and_then_borrowed_ones():
    lab = Lab(8, 1, 2)
    lab.give("n3", team="speech", members=("sam",))
    for number in range(4):
        lab.start("sam", batch(f"job{number}", gpus=1, preemptible=True))
    assert [lab.where(f"job{number}") for number in range(4)] == [["n3"], ["n3"], ["n2"], ["n1"]]


def test_a_gang_takes_its_own_hosts_first():
    lab = Lab(8, 8, 1, 1, owned=2)
    lab.start("ann", gang())
    assert lab.where("g") == ["n1", "n2"]


@pytest.mark.parametrize(("stateful", "node"), [(False, "n2"), (True, "n1")])
def test_a_free_common_gpu_comes_before_stopping_a_guest_except_for_a_new_stateful_service(stateful, node):
    lab = Lab(1, 1)
    lab.start("bob", batch("guest", gpus=1, node="n1", **GUEST))
    lab.start("ann", service("web", gpus=1, stateful=stateful))
    lab.plan()
    lab.settle()
    assert (lab.where("web"), len(lab.stops)) == ([node], stateful)


def test_a_new_stateful_service_takes_a_common_gpu_if_members_fill_its_own_host():
    lab = Lab(1, 1)
    lab.start("amy", batch("train", gpus=1))
    lab.start("ann", service("web", gpus=1, stateful=True))
    assert lab.where("web") == ["n2"]


def test_a_member_stops_her_guest_rather_than_borrow_or_stop_a_teammate():
    lab = Lab(2, 1)
    lab.give("n2", team="speech", members=("sam",))
    lab.start("bob", batch("guest", gpus=1, node="n1", stop_grace_seconds=600, **GUEST))
    lab.do(cmd.EndBlocks(), seconds_later=86400)
    lab.start("amy", batch("low", gpus=1, preemptible=True, priority=0))
    lab.start("ann", batch("train", gpus=1, preemptible=True))
    lab.plan()
    assert (lab.where("train"), lab.where("guest"), lab.where("low")) == ([], [], ["n1"])
    lab.settle()
    assert lab.where("train") == ["n1"]


def test_no_guest_is_stopped_unless_the_member_can_then_start():
    lab = Lab(2)
    lab.start("amy", batch("long", gpus=1))
    lab.start("bob", batch("guest", gpus=1, **GUEST))
    lab.submit("ann", batch("large", gpus=2))
    lab.settle()
    assert lab.stops == []
    lab.end(*lab.of("amy"))
    lab.settle()
    assert (lab.where("large"), len(lab.stops)) == (["n1"], 1)


def test_no_guest_is_stopped_for_a_member_above_her_quota():
    lab = Lab(2)
    lab.limit(ann=1)
    lab.start("bob", batch("guest", gpus=1, **GUEST))
    lab.submit("ann", array("own"))
    lab.settle()
    assert (lab.held, lab.stops) == ({"ann": 1, "bob": 1}, [])


def test_a_gang_stops_whole():
    lab = Lab(1, 1)
    lab.start("bob", gang(**GUEST))
    assert lab.where("g") == ["n1", "n2"]
    lab.start("ann", batch("train", gpus=1))
    assert lab.where("g") == []


def test_a_gang_keeps_the_common_and_the_borrowed_room_that_it_has_claimed():
    lab = Lab(1, 1)
    lab.start("eve", array("low", preemptible=True, priority=0))
    lab.submit("bob", gang(**GUEST))
    lab.settle()
    assert (lab.where("g"), len(lab.stops)) == (["n1", "n2"], 2)


def test_a_guest_never_stops_a_member_but_stops_a_lower_guest():
    lab = Lab(2)
    lab.start("ann", batch("own", gpus=1, preemptible=True, priority=0))
    lab.start("eve", batch("low", gpus=1, preemptible=True, priority=10))
    lab.submit("bob", array("sweep", **GUEST))
    lab.settle()
    assert lab.held == {"ann": 1, "bob": 1}


def test_a_guest_holds_back_no_room_by_a_reservation_or_a_claim():
    lab = Lab(2)
    lab.start("eve", batch("low", gpus=1, preemptible=True, priority=10))
    lab.start("amy", batch("timed", gpus=1, timeout_seconds=600))
    lab.start("bob", batch("large", gpus=2, **GUEST), batch("small", gpus=1, **GUEST))
    assert lab.job("j-large").reservation is None
    assert lab.job("j-small").claims
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert (lab.held, len(lab.stops)) == ({"ann": 1, "amy": 1}, 1)


def test_a_guest_that_has_stopped_its_owners_other_work_keeps_that_part_of_the_quota():
    lab = Lab(2, 1)
    lab.limit(bob=2)
    lab.start("bob", array("low", preemptible=True, priority=0))
    lab.start("bob", batch("large", gpus=2, **GUEST))
    assert lab.outlook("large").start == "unknown"
    lab.settle()
    assert (lab.where("large"), len(lab.stops)) == (["n1"], 2)


def test_a_guest_borrows_the_idle_part_of_a_members_reservation():
    lab = Lab(2)
    lab.start("amy", batch("timed", gpus=1, timeout_seconds=3600))
    lab.start("ann", batch("large", gpus=2, priority=0))
    lab.start("bob", batch("guest", gpus=1, **GUEST))
    assert [each.borrowed_from for each in lab.of("bob")] == ["j-large"]
    assert lab.outlook("large").start == "known"


def test_other_peoples_backlogs_leave_a_member_her_reservation():
    lab = Lab(2, *[1] * (2 * RESERVATIONS_MAX))
    lab.start("amy", batch("timed", gpus=1, timeout_seconds=3600))
    lab.start("bob", array("full", tasks=2 * RESERVATIONS_MAX, timeout_seconds=600))
    for number in range(SEARCHES_MAX + 8):
        lab.submit(f"user{number}", batch(f"job{number}", gpus=1, priority=90, timeout_seconds=600))
    lab.start("ann", batch("large", gpus=2))
    assert [room.node for room in lab.job("j-large").reservation.rooms] == ["n-n1"]


def test_a_member_waits_for_her_own_host_unless_a_common_one_has_a_known_time():
    for timeout_seconds, node in ((None, "n-n2"), (600, "n-n1")):
        lab = Lab(2, 2, owned=0)
        lab.give("n2")
        lab.start("amy", array("long", tasks=2))
        lab.start("bob", batch("other", gpus=1, timeout_seconds=timeout_seconds))
        lab.submit("ann", batch("large", gpus=2))
        lab.do(cmd.EndBlocks(), seconds_later=400)
        lab.plan()
        assert [room.node for room in lab.job("j-large").reservation.rooms] == [node]


@pytest.mark.parametrize(("grace", "limit"), [(10, None), (900, None), (86400, 900)])
def test_a_guest_gets_at_most_fifteen_minutes_to_stop(grace, limit):
    lab = Lab(1, 1)
    lab.start("bob", array("sweep", stop_grace_seconds=grace, **GUEST))
    assert {each.node: each.grace_seconds_max for each in lab.of("bob")} == {"n-n1": limit, "n-n2": None}
    lab.submit("ann", batch("train", gpus=1))
    outlook = lab.outlook("train")
    assert outlook.start == "known"
    assert min(grace, 900) <= outlook.start_by_utc - lab.state.time_utc <= 930


def test_a_guest_cannot_be_made_firm_while_it_runs():
    lab = Lab(2)
    lab.start("bob", batch("guest", gpus=1, **GUEST), service("web", gpus=1, **GUEST))
    web = lab.job("j-web")
    for command in (
        cmd.UpdateBatch(job="j-guest", parallelism=None, priority=90, preemptible=False),
        cmd.UpdateJob(job=web.id, spec=replace(web.spec, preemptible=False), revision=1),
    ):
        result = lab.do(command).result
        assert isinstance(result, Rejected)
        assert "runs on a host of the team vision" in result.message


@pytest.mark.parametrize(
    "change",
    [
        cmd.UpdateBatch(job="j-job", parallelism=None, priority=50, preemptible=False),
        cmd.SetTeam(name="speech", nodes=("n1",)),
    ],
)
def test_a_plan_from_before_a_change_places_no_firm_work_on_a_teams_host(change):
    lab = Lab(1)
    lab.submit("bob", batch("job", gpus=1, preemptible=True))
    command = as_command(plan(lab.state, {}))
    lab.do(change, command)
    assert command.placements
    assert lab.where("job") == []


def test_a_guest_who_joins_the_team_is_no_guest_any_more():
    lab = Lab(1)
    lab.start("bob", batch("job", gpus=1, preemptible=True))
    lab.give("n1", members=("ann", "bob"))
    lab.start("ann", batch("train", gpus=1))
    assert lab.stops == []


@pytest.mark.parametrize("is_member_before", [False, True])
def test_a_batch_job_that_is_already_there_may_finish(is_member_before):
    lab = Lab(1, owned=0)
    if is_member_before:
        lab.give("n1", members=("ann", "bob"))
    lab.start("bob", batch("old", gpus=1))
    lab.give("n1")
    lab.start("ann", batch("higher", gpus=1, priority=60))
    assert (lab.where("old"), lab.stops) == (["n1"], [])


def test_a_host_stays_its_teams_under_a_new_name():
    lab = Lab(1)
    lab.do(replace(admit("n1", gpu("g1-0")), name="renamed"))
    assert list(lab.state.team_hosts) == ["renamed"]


def test_an_existing_service_wakes_and_updates_on_a_host_that_was_given_away_and_gets_no_other():
    world = World(1, 1)
    world.submit(model("llm", scale_down_after_seconds=60), 5, "bob")
    world.run(300)
    assert world.running() == []
    host = world.placed[0][1].node
    world.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1", "n2")))
    request = world.request("llm")
    world.run(20)
    job = world.job("llm")
    world.do(cmd.UpdateJob(job=job.id, spec=replace(job.spec, argv=("/bin/v2",)), revision=job.revision))
    world.run(40)
    assert request.result == "served"
    assert {copy.node for _, copy in world.placed} == {host}
    assert world.placed[-1][1].revision == 2


def test_a_members_request_wakes_her_model_in_place_of_a_guests_busy_one():
    world = World(1)
    world.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1",)))
    world.submit(model("own", scale_down_after_seconds=60, priority=0), 5, "ann")
    world.run(300)
    world.submit(model("guest", **GUEST), 5, "bob")
    world.run(20)
    world.request("guest", 500)
    request = world.request("own")
    world.run(20)
    assert request.result == "served"
    world.request("guest")
    world.run(30)
    assert world.running() == ["own"]


def test_a_members_sweep_leaves_the_guest_that_runs_in_the_room_of_her_model():
    world = World(4)
    world.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1",)))
    world.submit(model("llm", gpus=1, scale_down_after_seconds=60), 5, "ann")
    world.run(20)
    world.request("llm")
    world.run(300)
    world.submit(array("guest", **GUEST), 5000, "bob")
    world.run(20)
    world.submit(array("own"), 5000, "ann")
    world.run(120)
    assert sorted(world.running()) == ["guest", "own", "own", "own"]
    assert sum(event.kind == "replica.preempted" for event in world.events) == 3


def test_the_advice_to_add_preemptible_starts_the_waiting_job():
    world = World(4)
    world.do(cmd.SetTeam(name="vision", members=("ann",), nodes=("n1",)))
    world.submit(batch("job", gpus=1), 100, "bob")
    world.run(10)
    reason = Explainer(Planner()).waiting_reasons(world.state, {})["j-job", 0]
    assert (reason.code, reason.text) == ("never_fits", "no node can run this job: n1 owned by the team vision")
    assert reason.hint == "4 GPUs of vision are idle; add --preemptible to borrow them"
    world.do(cmd.UpdateBatch(job="j-job", parallelism=None, priority=50, preemptible=True))
    world.run(1)
    assert world.running() == ["job"]


@pytest.mark.parametrize(
    ("spec", "is_advised"),
    [
        (batch("job", gpus=1), True),
        (batch("job", gpus=2), False),
        (batch("job", gpus=1, exclude_node=("n1",)), False),
        (batch("job", gpus=1, gpu_models=("*none*",)), False),
        (gang("job"), False),
        (service("job", gpus=1, stateful=True), False),
    ],
)
def test_idle_gpus_are_offered_only_to_a_job_that_could_borrow_them(spec, is_advised):
    lab = Lab(2, 2)
    lab.start("ann", batch("own", gpus=1))
    lab.start("eve", batch("full", gpus=2))
    lab.start("bob", spec)
    hint = lab.reason("job").hint
    assert (hint == "1 GPU of vision is idle; add --preemptible to borrow it") is is_advised
    assert is_advised or "--preemptible" not in hint


def test_a_job_over_its_quota_is_not_advised_to_borrow():
    lab = Lab(2, 1)
    lab.limit(bob=1)
    lab.start("bob", batch("first", gpus=1), batch("job", gpus=1))
    assert lab.reason("job").code == "quota"


def test_a_submission_that_no_host_allows_is_told_why():
    lab = Lab(2, 1)
    reason = obstacle(lab.state, batch("job", gpus=2), "bob")
    assert reason.code == "never_fits"
    assert "n1 owned by the team vision" in reason.text
    assert reason.hint.startswith("add --preemptible")
    assert "cannot borrow" in obstacle(lab.state, service("web", gpus=2, stateful=True), "bob").hint
    assert "n1 owned by the team vision" in obstacle(lab.state, gang(), "bob").text
    assert "vision" not in obstacle(lab.state, batch("job", gpus=4), "bob").text
    assert obstacle(lab.state, batch("job", gpus=2, preemptible=True), "bob") is None
    assert obstacle(lab.state, batch("job", gpus=2), "ann") is None


def test_what_fits_counts_a_teams_host_only_for_those_who_could_start_there():
    lab = Lab(2)
    lab.submit("bob", batch("other", gpus=8))
    new = replace(lab.job("j-other"), id="j-new")
    room = Explainer(Planner()).room
    assert room(lab.state, replace(new, spec=array("new", preemptible=True)), {}) == {"n1": 2}
    assert room(lab.state, replace(new, spec=array("new")), {})["n1"].team == "vision"


def test_a_member_stops_a_guest_whose_service_is_no_longer_preemptible():
    """A failed update is rolled back without asking, and may leave the guest running."""
    lab = Lab(1)
    lab.start("bob", service("web", gpus=1, preemptible=True))
    job = lab.job("j-web")
    rolled_back = replace(job, spec=replace(job.spec, preemptible=False))
    lab.state = replace(lab.state, jobs=lab.state.job_table.with_jobs([rolled_back]))
    lab.submit("ann", batch("train", gpus=1, priority=0))
    lab.settle()
    assert (lab.where("train"), lab.where("web")) == (["n1"], [])
