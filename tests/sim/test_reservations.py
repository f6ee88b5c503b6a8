"""What a plan writes to the log for the jobs that wait, at each feature level."""

import pytest

from gpulayer.core.cluster.commands import CommitPlan, SetQuota
from gpulayer.core.leader.core import ClosedNodesChanged
from gpulayer.core.leader.scheduling.plan_check import can_be_checked, difference
from gpulayer.core.placement.draft import Draft
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import batch, service
from tests.sim.pool import EPOCH_UTC, World, model

HOUR = 3600.0


class Recording(World):
    """Keeps each command with the state before it."""

    def __init__(self, *sizes, **options):
        self.log = []
        super().__init__(*sizes, **options)

    def do(self, command):
        self.log.append((self.state, command))
        return super().do(command)


def start(world, *specs, seconds=10.0, owner=""):
    for spec in specs:
        world.submit(spec, seconds, owner)
        world.run(30)


def placed_at(world, name):
    return [at for at, instance in world.placed if instance.replica.job == f"j-{name}"]


def mixed_hour(level):
    """Models swap, a service moves, a task is preempted and a large job reserves."""
    world = Recording(2, 2, level=level)
    start(world, batch("fixed", gpus=1, node="n1", timeout_seconds=HOUR), seconds=1000)
    start(world, batch("filler", gpus=1, node="n1"), seconds=40)
    start(world, service("web", gpus=1, models=("web",)))
    start(world, batch("wide", gpus=2), seconds=60)
    start(world, *(model(name, scale_down_after_seconds=HOUR) for name in "abc"))
    start(world, batch("sweep", gpus=1, completions=9, preemptible=True, priority=10), seconds=200)
    for number in range(20):
        world.after(45 * number, world.request, "abc"[number % 3])
    start(world, batch("urgent", gpus=2, priority=90), seconds=30)
    world.run(HOUR)
    assert {each.result for each in world.requests} == {"served"}
    assert all(world.job(name).outcome.result == "succeeded" for name in ("wide", "urgent"))
    return world


def test_another_node_repeats_each_plan_from_the_view_that_it_records():
    log = mixed_hour(SUPPORTED_LEVEL).log
    states = {state.index: state for state, _ in log}
    plans = [PlanMade(before=states[each.based_on], command=each) for _, each in log if isinstance(each, CommitPlan)]
    assert all(map(can_be_checked, plans))
    assert [difference(Planner(), each, placements_max=32) for each in plans] == [""] * len(plans)
    for command in (each.command for each in plans):
        yielding = {victim for clear in command.clearings for victim in clear.victims if victim.replica.job[2] in "abc"}
        assert yielding <= {offer.attempt for offer in command.view.offers}
    assert sum(bool(each.command.clearings) for each in plans) > 3


def test_traffic_alone_writes_no_plan():
    world = Recording(2)
    start(world, model("busy", scale_down_after_seconds=HOUR))
    start(world, batch("long", gpus=1, timeout_seconds=10 * HOUR), batch("large", gpus=2), seconds=9 * HOUR)
    world.run(600)
    before = len(world.log)
    for number in range(50):
        world.after(30 * number, world.request, "busy", 1 + number % 20)
    world.run(1500)
    assert world.job("large").reservation is not None
    assert not [command for _, command in world.log[before:] if isinstance(command, CommitPlan)]


def test_a_reservation_that_leaves_a_gpu_idle_is_announced_once_after_an_hour():
    world = World(2)
    start(world, batch("long", gpus=1), batch("large", gpus=2), seconds=9 * HOUR)
    world.run(HOUR - 60)
    assert not world.texts("job.waiting_long")
    world.change_leader()
    world.run(3 * HOUR)
    assert world.texts("job.waiting_long") == [
        "large has had room on n1 reserved for 1h, and part of it is idle; it waits for long"
    ]
    assert [event.job for event in world.events if event.kind == "job.in_the_way"] == ["j-long"]


def test_a_time_limit_counts_from_the_start_of_the_command():
    world = World(1)
    start(world, batch("late", gpus=1, timeout_seconds=1000), batch("next", gpus=1), seconds=HOUR)
    [instance] = world.instances.values()
    world._set_status(instance, state="starting", started_at_utc=EPOCH_UTC + 55)
    world.run(1)
    assert round(world.job("next").reservation.start_by_utc - EPOCH_UTC) == 55 + 1000 + 20


def test_a_job_above_its_owners_limit_gets_a_start_from_the_owners_own_time_limit():
    world = World(2, 2)
    world.do(SetQuota(owner="ann", gpus_milli=2000))
    start(world, batch("first", gpus=2, timeout_seconds=300), batch("second", gpus=1), seconds=299, owner="ann")
    start(world, batch("other", gpus=1, completions=99), seconds=HOUR, owner="bob")
    assert round(world.job("second").reservation.start_by_utc - EPOCH_UTC) == 320
    assert world.running() == ["first", "other", "other"]
    world.run(300)
    assert round(placed_at(world, "second")[0]) == 299


@pytest.mark.parametrize(("away_seconds", "is_kept"), [(5, True), (90, False)])
def test_a_gang_keeps_the_gpus_that_it_has_collected_while_a_node_is_briefly_away(away_seconds, is_kept):
    world = World(2, 2)
    start(world, batch("running", gpus=1, replicas=2, timeout_seconds=1000), seconds=900)
    start(world, batch("gang", gpus=2, nodes=2, replicas=2), batch("sweep", gpus=1, completions=99), seconds=HOUR)
    for reason, seconds in (("suspect", away_seconds), ("", 900)):
        world._step(ClosedNodesChanged(closed_nodes={"n-n1": reason, "n-n2": ""}), world._leader)
        world.run(seconds)
    assert (world.running() == ["gang", "gang"]) == is_kept


def test_a_gang_with_a_short_time_limit_fills_reserved_nodes():
    world = World(2, 2)
    start(world, batch("running", gpus=1, replicas=2, timeout_seconds=1000), seconds=990)
    start(world, batch("large", gpus=2, nodes=2, replicas=2), seconds=10, owner="ann")
    for name, limit in (("long", 2000), ("short", 500)):
        start(world, batch(name, gpus=1, nodes=2, replicas=2, timeout_seconds=limit), seconds=400, owner="bob")
    assert world.running() == ["running", "running", "short", "short"]
    world.run(1000)
    assert placed_at(world, "large")[0] < 1000 < placed_at(world, "long")[0]


def test_a_service_moves_aside_for_a_gang():
    world = World(2, 2, 1)
    start(world, batch("filler", gpus=1, node="n3"), seconds=40)
    start(
        world,
        service("web", gpus=1, expose=True, movable=True),
        batch("gang", gpus=2, nodes=2, replicas=2),
        seconds=10.0,
    )
    world.run(30)
    assert world.job("gang").outcome.result == "succeeded"
    assert world.job("web").replicas[0].assignment.node == "n-n3"


@pytest.mark.parametrize(("priority", "seconds"), [(60, 5), (50, 300)])
def test_a_scale_up_takes_an_unused_models_gpu(priority, seconds):
    world = World(2)
    start(world, model("unused", scale_down_after_seconds=HOUR))
    start(world, service("web", gpus=1, replicas=2, spread="any", priority=priority))
    world.run(400)
    first, second = placed_at(world, "web")
    assert seconds - 5 <= second - first < seconds + 5


@pytest.mark.parametrize(("left_seconds", "is_preempted"), [(60, False), (1000, True)])
def test_a_job_waits_for_a_time_limit_instead_of_preempting_but_not_for_long(left_seconds, is_preempted):
    world = World(1)
    world.submit(batch("old", gpus=1, priority=10, preemptible=True, timeout_seconds=10 * HOUR), 10 * HOUR - 1)
    world.run(10 * HOUR - left_seconds)
    start(world, batch("urgent", gpus=1), seconds=HOUR)
    world.run(60)
    assert (world.running(), bool(world.texts("replica.preempted"))) == (["urgent"], is_preempted)


@pytest.mark.full
@pytest.mark.parametrize(("task_seconds", "leaves_it_alone"), [(HOUR, True), (20, False)])
def test_a_sweep_stops_evicting_a_warm_model_whose_sessions_keep_destroying_its_tasks(task_seconds, leaves_it_alone):
    world = World(1)
    start(world, model("warm", keep_warm=True, scale_down_after_seconds=60))
    start(world, batch("sweep", gpus=1, completions=10_000, preemptible=True, priority=10), seconds=task_seconds)
    for number in range(12):
        world.after(600 * number, world.request, "warm")
    world.run(7000)
    assert (world.requests[-1].wait == 0) == leaves_it_alone
    world.run(6 * HOUR if leaves_it_alone else 0)
    assert world.running() == ["sweep"]


def test_a_queue_of_jobs_that_all_differ_is_skipped_but_the_one_that_fits_starts(monkeypatch):
    world = World(2, checks=False)
    start(world, batch("holder", gpus=1, memory_mib=60_000), seconds=HOUR)
    for number in range(200):
        world.submit(batch(f"q{number}", gpus=1, memory_mib=30_000 - number, preemptible=False), HOUR)
    world.submit(batch("tiny", gpus=0, memory_mib=1), HOUR)
    turns, add = [], Draft.add
    monkeypatch.setattr(Draft, "add", lambda draft, job, **more: (turns.append(job.name), add(draft, job, **more)))
    made = Planner().plan(world.state, {}, why_of=())
    assert [each.job for each in made.placements] == ["j-tiny"]
    assert len(turns) < 10
    world.submit(batch("fits", gpus=1, memory_mib=1000), HOUR)
    world.run(5)
    assert world.running() == ["fits", "holder", "tiny"]


def test_a_job_above_its_owners_whole_limit_reserves_nothing_behind_a_job_of_that_owner():
    """The other job's part of the limit counted as freed, although a preemptible job had not been charged for it."""
    world = World(2, 4)
    world.do(SetQuota(owner="ann", gpus_milli=2000))
    start(world, batch("running", gpus=1, node="n1"), seconds=HOUR, owner="ann")
    start(world, batch("urgent", gpus=2, node="n1", priority=90), owner="ann")
    start(world, batch("large", gpus=3, preemptible=True), owner="ann")
    assert world.job("urgent").reservation is not None
    assert world.job("large").reservation is None
    assert Explainer(world.planner).outlook(world.state, world.job("large"), {}).start == "never"


def test_a_later_job_does_not_use_up_the_surplus_that_a_reservation_counts_on():
    """The later job took the model's other replica, and the reserved one then had to stay as the minimum."""
    world = World(2, 2)
    start(
        world, service("web", gpus=1, node="n1"), batch("timed", gpus=1, node="n2", timeout_seconds=1000), seconds=990
    )
    start(world, model("chat", min_replicas=1, max_replicas=2, target_concurrency=1))
    for _ in range(4):
        world.request("chat", 200)
    for at in range(100, 2000, 100):
        for _ in range(2):
            world.after(at, world.request, "chat", 100)
    world.run(120)
    assert world.running() == ["chat", "chat", "timed", "web"]
    start(world, batch("large", gpus=2), batch("small", gpus=1), seconds=HOUR)
    promised_utc = world.job("large").reservation.start_by_utc
    world.run(promised_utc - EPOCH_UTC - world.now)
    assert "large" in world.running()


def test_a_group_whose_head_has_stopped_is_not_expected_to_drain():
    """Its other ranks were taken to be busy, and the job that waited for them looked for another place."""
    world = World(1, 1, stop_seconds=8)
    start(world, model("group", nodes=2))
    world.request("group")
    world.run(120)
    head, other = (replica.assignment for replica in world.job("group").replicas)
    world.submit(batch("next", gpus=1, priority=90, node=world.state.nodes[other.node].name))
    world.run(2)
    world._stopped(world.instances[head.id])
    (in_the_way,) = Explainer(world.planner).outlook(world.state, world.job("next"), {}).in_the_way
    assert in_the_way.gone_by_utc - EPOCH_UTC - world.now <= 20


def test_a_borrower_that_starts_on_another_node_of_the_reservation_is_still_a_borrower():
    """It claims room on one node of a gang's place, and the other node is free before that room is."""
    world = World(2, 2, stop_seconds=8)
    for name in ("second", "first"):
        start(world, model(name, gpus=2, scale_down_after_seconds=30))
        world.run(120)
    start(world, batch("running", gpus=2, timeout_seconds=HOUR), seconds=200, owner="bob")
    ends_at = placed_at(world, "running")[0] + 200
    start(world, batch("gang", gpus=2, nodes=2, replicas=2), seconds=10, owner="ann")
    world.run(ends_at - 40 - world.now)
    world.request("first")
    world.run(ends_at - 4 - world.now)
    world.request("second")
    world.run(1)
    (claim,) = world.job("second").claims
    assert claim.borrowed_from == "j-gang"
    world.run(5)
    instance = world.job("second").replicas[0].assignment
    assert instance.node != claim.node
    assert instance.borrowed_from == "j-gang"


@pytest.mark.parametrize("lending", ["n1", "n2"])
@pytest.mark.parametrize(
    "borrower",
    [
        pytest.param(batch("borrower", gpus=1, nodes=2, replicas=2, preemptible=True), id="gang"),
        pytest.param(service("borrower", gpus=1, nodes=2, preemptible=True), id="group"),
    ],
)
def test_a_job_that_borrows_on_one_of_its_nodes_is_recalled_whole(borrower, lending):
    world = World(2, 2)
    start(world, batch("running", gpus=1, node=lending, timeout_seconds=HOUR), seconds=300)
    start(world, batch("large", gpus=2, node=lending), seconds=10, owner="ann")
    start(world, borrower, seconds=HOUR if borrower.kind == "batch" else 10, owner="bob")
    lenders = {replica.assignment.borrowed_from for replica in world.job("borrower").replicas}
    assert lenders == {"j-large", None}
    world.run(300)
    assert placed_at(world, "large")
    assert placed_at(world, "large")[0] < 330


@pytest.mark.parametrize(
    ("borrower", "limit"),
    [
        pytest.param(batch("borrower", gpus=1, node="n2", preemptible=True), 2, id="one node"),
        pytest.param(
            batch("borrower", gpus=1, nodes=2, replicas=2, exclude_node=("n1",), preemptible=True), 3, id="gang"
        ),
    ],
)
def test_no_job_borrows_a_node_from_one_job_and_its_owners_limit_from_another(borrower, limit):
    world = World(2, 2, 1)
    world.do(SetQuota(owner="ann", gpus_milli=1000 * limit))
    start(world, batch("brief", gpus=1, node="n1"), seconds=300, owner="eve")
    start(world, batch("long", gpus=1, node="n2"), seconds=HOUR, owner="eve")
    start(world, batch("wide", gpus=2, node="n2"), owner="bob")
    start(world, batch("own", gpus=2, node="n1"), owner="ann")
    start(world, borrower, seconds=HOUR, owner="ann")
    world.run(200)
    assert placed_at(world, "own")
    assert placed_at(world, "own")[0] < 330


def test_a_job_becomes_overdue_behind_one_of_its_owner_that_can_never_start():
    world = World(1)
    [node] = world.state.nodes.values()
    most_cpus_milli = node.capabilities.cpus_milli - 1000
    start(world, service("web", gpus=0, cpus_milli=most_cpus_milli))
    start(world, batch("never", gpus=1, cpus_milli=most_cpus_milli), owner="ann")
    start(world, batch("running", gpus=1), batch("next", gpus=1), seconds=600, owner="ann")
    world.run(400)
    start(world, batch("later", gpus=1), seconds=HOUR, owner="bob")
    world.run(200)
    assert placed_at(world, "next")
    assert not placed_at(world, "later")


@pytest.mark.parametrize(("urgent", "is_drained"), [(model, True), (batch, False)])
def test_the_expected_start_includes_the_drain_of_a_preemptible_model(urgent, is_drained):
    world = Recording(1)
    start(world, model("chat", preemptible=True, scale_down_after_seconds=HOUR))
    world.request("chat", seconds=200)
    world.run(10)
    world.submit(urgent("urgent", gpus=1, priority=90))
    world.run(1)
    promised = world.job("urgent").reservation.start_by_utc - EPOCH_UTC
    world.run(600)
    assert placed_at(world, "urgent")[0] <= promised
    assert (promised > 200) == is_drained
