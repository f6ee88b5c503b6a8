"""A cluster state with an exposed service."""

from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    RaiseFeatureLevel,
    UpdateJob,
)
from gpulayer.model.ids import JobId, NodeId
from tests.core.cluster.states import Cluster, admit, service, submit

WEB = JobId("j-web")


def running(**options: Any) -> Cluster:
    cluster = Cluster(
        admit("n1"),
        RaiseFeatureLevel(level=1, nodes=frozenset({NodeId("n-n1")})),
        submit(service(spread="any", **options)),
    )
    cluster.plan()
    return cluster


def update(cluster: Cluster, job: str = WEB, **changes: Any) -> UpdateJob:
    found = cluster.job(job)
    return UpdateJob(job=found.id, spec=replace(found.spec, **changes), revision=found.revision)
