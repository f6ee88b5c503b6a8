"""A cluster state with a service that can be scaled."""

from typing import Any

from gpulayer.model.ids import JobId
from tests.core.cluster.states import Cluster, admit, service, submit

WEB = JobId("j-web")


def running(replicas: int, nodes: int = 4, **more: Any) -> Cluster:
    cluster = Cluster(*(admit(f"n{number}") for number in range(1, nodes + 1)))
    cluster.do(submit(service(replicas=replicas, **more)))
    cluster.plan()
    return cluster
