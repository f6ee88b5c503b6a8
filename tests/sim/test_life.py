"""The scheduler's five properties hold in random lives that mix every kind of work (tests/sim/life)."""

from collections import Counter

import pytest

from tests import suite
from tests.sim.life import live
from tests.sim.life.oracle import PROPERTIES
from tests.sim.life.trace import trace


@pytest.mark.randomized
def test_the_five_properties_hold_while_traffic_flows():
    exercised = Counter()
    for seed in suite.simulator_seeds(gate=5, full=40):
        world, oracle = live(seed)
        assert not oracle.breaches, f"python -m tests.sim.life --seed {seed}\n{trace(world, oracle.breaches[0])}"
        exercised += oracle.exercised
    assert {name.partition(":")[0] for name in exercised} >= set(PROPERTIES)
