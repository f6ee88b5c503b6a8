"""Run consensus through seeded histories of faults. The invariants are in world.py."""

import pytest

from tests.core.consensus.world import life
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=15, full=200))
def test_histories_of_chaos_lose_nothing_and_agree(seed: int) -> None:
    try:
        life(seed)
    except AssertionError as error:
        raise AssertionError(f"python -m tests.core.consensus.world --seed {seed}: {error}") from error
