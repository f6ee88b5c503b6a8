"""Random histories of arrays, gangs, dependencies and preemption, with nodes that report late, twice or never."""

import pytest

from gpulayer.core.placement.plan import plan
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.histories import History
from tests.suite import simulator_seeds


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=10, full=200))
def test_any_history_keeps_the_invariants_and_every_batch_job_ends(seed):
    history = History(seed)
    for _ in range(300):
        history.step()
    restored = decode(ClusterState, encode(history.state))
    assert restored == history.state
    assert plan(restored, {}) == plan(history.state, {})
    history.finish()
