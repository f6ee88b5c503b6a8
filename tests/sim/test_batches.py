"""Arrays, gangs, dependencies and preemption under seeded faults. consensus_invariants.py lists the invariants."""

import pytest

from tests.sim.consensus_run import life
from tests.sim.users import BatchUsers
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=1, full=12))
def test_batch_jobs_keep_their_invariants_under_faults_and_all_end(seed):
    try:
        life(seed, users=BatchUsers)
    except AssertionError as error:
        raise AssertionError(f"python -m tests.sim.consensus_run --batches --seed {seed}: {error}") from error
