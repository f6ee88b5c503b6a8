"""Only a person promotes a canary, and a port opens only after a successful update (canary_life.py)."""

from collections import Counter

import pytest

from tests import suite
from tests.sim.canary_life import CanaryLife

# An invariant that nothing exercises would hold for any product.
SITUATIONS = {
    "an old replica was placed beside a canary",
    "a canary was promoted",
    "a port stayed closed during an update",
    "a port was open",
    *(f"{kind} beside a canary" for kind in ("replica.lost", "replica.yielded", "replica.kept", "job.parked")),
    *(f"{kind} beside a canary" for kind in ("replica.stop_requested", "replica.restart_requested")),
}


def lived(seed):
    life = CanaryLife(seed).live()
    assert not life.breaches, f"python -m tests.sim.canary_life {seed}"
    return life


def test_both_invariants_hold_in_lives_that_reach_every_situation():
    exercised = sum((lived(seed).exercised for seed in (1, 2, 3, 23)), Counter())
    assert {name for name in SITUATIONS if not exercised[name]} == set()


@pytest.mark.randomized
@pytest.mark.full
@pytest.mark.parametrize("seed", suite.simulator_seeds(gate=1, full=200))
def test_a_random_life(seed):
    lived(seed)
