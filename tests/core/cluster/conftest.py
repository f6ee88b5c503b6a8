"""A state that the codec refuses can be in no daemon, so a test of it would show nothing."""

import pytest

from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode, encode_large
from tests.core.cluster.states import Cluster


@pytest.fixture(autouse=True)
def _pass_states_through_the_codec(monkeypatch):
    clusters, initialize = [], Cluster.__init__

    def noted(cluster, *commands):
        clusters.append(cluster)
        initialize(cluster, *commands)

    monkeypatch.setattr(Cluster, "__init__", noted)
    yield
    for cluster in clusters:
        blob = encode_large(cluster.state)
        assert decode(ClusterState, blob, bytes_max=len(blob)) == cluster.state
