"""Which jobs must leave room for models, and which may stay on a host that a team has got."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import CreateCluster, ScaleJob
from gpulayer.model.scheduling.guests import kept_hosts_of
from gpulayer.model.scheduling.kept_size import KeptSize
from gpulayer.model.scheduling.pool import leaves_room_for_models
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import Cluster, admit, batch, service, submit


def cluster_with(*commands):
    return Cluster(CreateCluster(cluster_id="c-1", feature_level=SUPPORTED_LEVEL), admit("n1"), admit("n2"), *commands)


@pytest.mark.parametrize(
    ("spec", "at_first", "after_its_start"),
    [
        (service(), True, False),
        (service(expose=True, min_replicas=0, max_replicas=1), False, False),
        (batch("web"), True, True),
        (batch("web", preemptible=True), False, False),
    ],
    ids=["service", "service from zero", "batch", "preemptible batch"],
)
def test_only_new_work_that_no_model_could_stop_leaves_room_for_models(spec, at_first, after_its_start):
    cluster = cluster_with(submit(spec))
    assert leaves_room_for_models(cluster.job()) is at_first
    cluster.plan()
    assert leaves_room_for_models(cluster.job()) is after_its_start


def test_a_service_keeps_its_host_only_for_its_own_owner_and_its_size():
    cluster = cluster_with(submit(service(gpus=1), owner="ann"))
    size = KeptSize.needed_by(service(gpus=1).requirements)
    kept = replace(cluster.job(), kept_hosts=("n1",), kept_sizes={"n1": size})
    state = replace(cluster.state, jobs=cluster.state.job_table.with_jobs([kept]))
    assert kept_hosts_of(state, service(gpus=1), "ann") == ("n1",)
    assert kept_hosts_of(state, service(gpus=2), "ann") == ()
    assert kept_hosts_of(state, service(gpus=1), "bob") == ()
    assert kept_hosts_of(state, batch("web", gpus=1), "ann") == ()


def test_the_wanted_ranks_are_those_of_the_groups_that_stay():
    cluster = cluster_with(submit(service(nodes=2, replicas=2)))
    cluster.plan()
    cluster.do(ScaleJob(job="j-web", replicas=1))
    assert [rank.index for rank in cluster.job().wanted_ranks] == [0, 1]
