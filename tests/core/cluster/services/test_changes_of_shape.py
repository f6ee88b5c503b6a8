"""Several rules combine the options of two revisions. Any two valid revisions must give them a valid specification."""

from itertools import product

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.commands import CreateCluster, EndRollout, UpdateJob
from gpulayer.core.cluster.services.rollbacks import with_access_in_force
from gpulayer.core.cluster.services.updates import interim_spec, runs_alike
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.jobs.services.check import HealthCheck
from gpulayer.model.jobs.services.earlier_specs import as_stateful_as
from gpulayer.model.scheduling import pool
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import CANCELLED, Cluster, admit, gpu, service, submit

FROM_ZERO = {"min_replicas": 0, "max_replicas": 2}
SHAPES = {
    "plain": service(),
    "no port": service(port=False),
    "public": service(expose=True, public=True, keep_prefix=True),
    "model": service(models=("m",), shared=True),
    "relayed port": service(expose_port=9000),
    "balanced by GPU": service(expose=True, gpus=1, balance="gpu"),
    "private from zero": service(private=True, hold_timeout_seconds=5.0, **FROM_ZERO),
    "warm": service(expose=True, gpus=1, keep_warm=True, **FROM_ZERO),
    "worker": service(port=False, backlog="queue:/backlog", **FROM_ZERO),
    "stateful": service(stateful=True),
    "reusing": service(reuse="env"),
    "checked": service(check=HealthCheck(path="/health")),
    "group": service(nodes=2),
}


def placed(spec, level=SUPPORTED_LEVEL):
    nodes = admit("n1", gpu("g1")), admit("n2", gpu("g2"))
    cluster = Cluster(CreateCluster(cluster_id="c-1", feature_level=level), *nodes)
    cluster.do(submit(service("queue", expose=True)), submit(spec))
    cluster.plan()
    return cluster


def update(cluster, spec):
    revision = cluster.job().revision
    return cluster.do(UpdateJob(job="j-web", spec=spec, revision=revision, is_patch=True, scales=True))


@pytest.mark.parametrize("first", SHAPES)
def test_a_service_can_change_to_any_shape_and_a_failure_takes_it_back(first):
    for second in SHAPES.values():
        cluster = placed(SHAPES[first])
        update(cluster, second)
        with_access_in_force(cluster.state, cluster.job())
        if cluster.job().rollout is not None:
            cluster.do(EndRollout(job="j-web", revision=2, failed=CANCELLED))
            assert runs_alike(cluster.job().spec, as_stateful_as(second, SHAPES[first]))


@pytest.mark.parametrize(("old", "new"), [("public", "no port"), ("balanced by GPU", "plain"), ("stateful", "reusing")])
def test_a_change_that_would_crash_a_voter_of_the_previous_release_waits_for_the_upgrade(old, new):
    assert isinstance(update(placed(SHAPES[old]), SHAPES[new]).result, Accepted)
    cluster = placed(SHAPES[old], OLDEST_LIVE_LEVEL)
    assert update(cluster, SHAPES[new]).result.code == "feature_level_too_low"
    assert cluster.job().revision == 1


def test_only_options_that_need_a_restart_make_two_revisions_run_differently():
    assert runs_alike(SHAPES["public"], SHAPES["stateful"])
    assert not runs_alike(SHAPES["public"], SHAPES["no port"])
    assert not runs_alike(SHAPES["balanced by GPU"], SHAPES["plain"])


def test_an_update_is_postponed_only_if_the_old_processes_can_have_its_other_options(monkeypatch):
    monkeypatch.setattr(pool, "measured_start", lambda job: 1.0)
    postponed = 0
    for old, new in product(filter(lambda spec: spec.is_autoscaled, SHAPES.values()), SHAPES.values()):
        cluster = placed(old)
        update(cluster, new)
        job = cluster.job()
        stopped = replace(job, replicas=tuple(replace(each, assignment=None, others=()) for each in job.replicas))
        if pool.may_postpone(cluster.state, stopped):
            assert runs_alike(interim_spec(stopped), old)
            postponed += 1
    assert postponed
