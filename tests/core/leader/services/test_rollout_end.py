"""When an update ends, after its last replica has been replaced."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.services.rollout import UNLISTING_SECONDS, Rollouts
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import Cluster, admit, service, submit

WEB = "j-web"
NOW = 100.0


@pytest.mark.parametrize(("old_stops", "seconds"), [(True, 0.01), (False, UNLISTING_SECONDS)])
def test_an_update_ends_when_the_old_instance_is_unlisted_or_its_node_has_had_enough_time(old_stops, seconds):
    cluster = Cluster(admit("n1"), submit(service()))
    cluster.plan()
    cluster.do(cmd.UpdateJob(job=WEB, spec=replace(cluster.job().spec, argv=("new",)), revision=1))
    cluster.do(cmd.ReplaceReplicas(job=WEB, revision=2, replicas=(0,), stops_first=False))
    cluster.plan()
    old, new = sorted(cluster.job().replica(0).instances, key=lambda each: each.attempt)
    cluster.do(cmd.KeepInstance(job=WEB, replica=0, attempt=new.attempt))
    readiness = Readiness()
    readiness.observe(new.node, [old.id, new.id], 0.0)
    rollouts = Rollouts(readiness, fits_instead=lambda *_: True, fits_beside=lambda *_: True)
    rollouts.follow(ClusterState(), cluster.state)
    assert rollouts.due(cluster.state, NOW) == []

    if old_stops:
        readiness.observe(new.node, [new.id], NOW)
    assert rollouts.due(cluster.state, NOW + seconds) == [cmd.EndRollout(job=WEB, revision=2)]
