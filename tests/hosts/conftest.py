"""Fixtures for clusters in network namespaces. Tests are skipped if namespaces cannot be created."""

from collections.abc import Callable, Iterator

import pytest

from tests.hosts.hosts import Cluster
from tests.hosts.network import missing

ClusterMaker = Callable[..., Cluster]


@pytest.fixture(scope="module")
def make_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterMaker]:
    """Provide a factory of clusters that are not started yet. They last for the module, because a start takes
    seconds."""
    if reason := missing():
        pytest.skip(reason)
    made: list[Cluster] = []

    def make(count: int, *, disk_mib: int | None = None) -> Cluster:
        cluster = Cluster(tmp_path_factory.mktemp("lan", numbered=True), count, disk_mib=disk_mib)
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.close()
