"""Real Slurm and gpulayer, each on three hosts in network namespaces."""

from contextlib import closing

import pytest

from tests.hosts import network
from tests.real_slurm import slurm as real
from tests.real_slurm.cluster import started_cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if reason := network.missing():
        pytest.skip(reason)
    with started_cluster(tmp_path_factory.mktemp("ours"), 3) as made:
        yield made


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    if reason := network.missing() if real.is_here() else "slurm-wlm is not installed":
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("slurm")
    with closing(network.Lan(3)) as lan, closing(real.Slurm(directory, lan.hosts, 2, cpus=4)) as made:
        made.start()
        yield made
