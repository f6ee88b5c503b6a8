"""Run the gossip simulator over a fixed number of seeds, each a different mixture of faults."""

from __future__ import annotations

import pytest

from tests.sim.scenarios import draw, play, shrink
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=2, full=12))
def test_what_was_promised_holds_under_any_mixture_of_faults(seed: int) -> None:
    plan = draw(seed)
    outcome = play(plan)
    if outcome.broken:
        few = ",".join(map(str, shrink(plan, tries=20)))
        raise AssertionError(f"python -m tests.sim --seed {seed} --only {few}\n{plan.told()}\n{outcome.broken}")
