"""Health checks of a replica whose host is temporarily partitioned."""

import time

import pytest

pytestmark = [pytest.mark.full, pytest.mark.production_timing]

PARTITION_SECONDS = 5.0


def test_a_checked_replica_is_listed_again_after_a_partition_without_a_restart(make_cluster):
    cluster = make_cluster(3).start()
    node = cluster[3]
    job = cluster.serve_on(node, check={"path": "/health", "interval_seconds": 0.5})
    before = cluster[1].replica(job)

    cluster.lan.cut([node.host], [cluster[1].host, cluster[2].host])
    time.sleep(PARTITION_SECONDS)
    cluster.lan.heal()
    cluster.wait_for_one_view()

    expected = [(before["endpoint"], True)]
    for each in cluster.nodes:
        cluster.wait_for(lambda each=each: [(e["endpoint"], e["verified"]) for e in each.endpoints(job)] == expected)
    after = cluster[1].wait_replica(job, lambda replica: replica["state"] == "ready")
    assert (after["pid"], after["restarts"], after["check"]["stage"]) == (before["pid"], 0, "healthy")
