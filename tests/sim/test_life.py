"""The scheduler's five properties hold in random lives that mix every kind of work (tests/sim/life)."""

import pytest

from tests import suite
from tests.sim.life import live
from tests.sim.life.trace import trace

# Each is reached in most lives. A property that nothing exercises would hold for any planner.
SITUATIONS = {
    "no waste: a need waited without room",
    "no waste: idle room was kept for another need",
    "progress: a kept place was taken",
    "progress: the head of the queue started",
    "priority: kept room was lent",
    "priority: later work kept clear of a kept place",
    "no churn: a need started after a stop",
    "no churn: two needs stopped each other",
    "truth: an expected start was met",
    "truth: never was said",
}
TEAM_SITUATIONS = {
    "teams: a member stopped a guest",
    "teams: that guest had a higher priority",
    "teams: work started on a host that is own",
    "teams: work started on a host that is common",
    "teams: work started on a host that is borrowed",
    "teams: earlier work kept its size",
    "teams: earlier work started as a guest",
}
TEAM_SEED = 8


def test_the_five_properties_hold_while_traffic_flows():
    world, oracle = live(1)
    assert not oracle.breaches, f"python -m tests.sim.life --seed 1\n{trace(world, oracle.breaches[0])}"
    assert {name for name in SITUATIONS if not oracle.exercised[name]} == set()


@pytest.mark.randomized
@pytest.mark.full
@pytest.mark.parametrize("seed", suite.simulator_seeds(gate=1, full=24))
def test_a_random_life(seed):
    world, oracle = live(seed)
    assert not oracle.breaches, f"python -m tests.sim.life --seed {seed}\n{trace(world, oracle.breaches[0])}"


def test_the_rules_of_teams_hold_while_traffic_flows():
    world, oracle = live(TEAM_SEED, has_teams=True)
    assert not oracle.breaches, (
        f"python -m tests.sim.life --teams --seed {TEAM_SEED}\n{trace(world, oracle.breaches[0])}"
    )
    assert {name for name in TEAM_SITUATIONS if not oracle.exercised[name]} == set()


@pytest.mark.randomized
@pytest.mark.full
@pytest.mark.parametrize("seed", suite.simulator_seeds(gate=1, full=24))
def test_a_random_life_with_teams(seed):
    world, oracle = live(seed, has_teams=True)
    assert not oracle.breaches, f"python -m tests.sim.life --teams --seed {seed}\n{trace(world, oracle.breaches[0])}"


@pytest.mark.full
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(83, id="a loan of an owner's limit runs out while its borrower waits"),
        pytest.param(210, id="a rank that has two releases hides a service from an exclusive job"),
        pytest.param(235, id="a claimant is placed beside the devices that it has claimed"),
        pytest.param(687488307, id="a gang keeps a free GPU in place of its claimed one"),
        pytest.param(646954491, id="one plan makes a claim and a reservation behind it"),
        pytest.param(415883795, id="a borrower starts on another node of its lender's place"),
        pytest.param(900039, id="a gang borrows on only one of its nodes"),
        pytest.param(910031, id="one plan places a service's first replica and reserves for its second"),
        pytest.param(910034, id="a service's minimum is a replica that is between two nodes"),
        pytest.param(910040, id="a reservation waits for its owner's limits while a younger one takes its rooms"),
        pytest.param(920057, id="a reservation inherits the CPUs that the one ahead of it frees"),
        pytest.param(920067, id="a reservation inherits the GPUs of a service that it may not stop"),
        pytest.param(921059, id="a woken service needs a node from one lender and its owner's limit from another"),
    ],
)
def test_a_rare_life(seed):
    world, oracle = live(seed)
    assert not oracle.breaches, trace(world, oracle.breaches[0])


@pytest.mark.full
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(74, id="another job stops the replica that frees the owner's limit"),
        pytest.param(83, id="a model runs beside its own room"),
        pytest.param(182, id="a move makes room while a team's host is idle"),
        pytest.param(192, id="preemptible work starts in the room for models"),
        pytest.param(196, id="a preemptible model yields, and finishes its requests"),
        pytest.param(1014, id="one plan reserves beside a claim on the same owner's limit"),
    ],
)
def test_a_rare_life_with_teams(seed):
    world, oracle = live(seed, has_teams=True)
    assert not oracle.breaches, trace(world, oracle.breaches[0])
