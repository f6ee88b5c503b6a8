"""Read where a service serves its own Prometheus metrics, which it declares with two environment variables."""

import re

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.job import JobSpec

PATH_VARIABLE = "PROMETHEUS_PATH"
OFFSET_VARIABLE = "PROMETHEUS_PORT_OFFSET"
# Gossip carries the path to every node. Prometheus would escape a query or a percent sign.
_PATH = re.compile(r"/[\w./:@+~-]{0,127}", re.ASCII)


class MetricsPath(Struct, frozen=True, kw_only=True):
    path: str
    port_offset: int = 0
    """Added to $PORT."""


def metrics_path_of(spec: JobSpec) -> MetricsPath | None:
    """Return None if the job declares no metrics. Raises InvalidRequest, which must not keep a job from running."""
    env = dict(spec.env)
    path = env.get(PATH_VARIABLE)
    offset = env.get(OFFSET_VARIABLE, "0")
    if not path:
        return None
    if spec.kind != "service" or not spec.port:
        raise InvalidRequest(f"{PATH_VARIABLE} needs a service with a port", hint="remove it")
    if not _PATH.fullmatch(path):
        hint = "use a path such as /metrics, without a query and of at most 128 characters"
        raise InvalidRequest(f"{PATH_VARIABLE} is not a URL path", hint=hint)
    # Any other port may belong to another job.
    if not re.fullmatch(r"[0-9]{1,2}", offset) or int(offset) >= spec.ports:
        hint = f"use a number from 0 to {spec.ports - 1}, or reserve more with --ports"
        raise InvalidRequest(f"{OFFSET_VARIABLE} is not one of the reserved ports", hint=hint)
    return MetricsPath(path=path, port_offset=int(offset))


def valid_metrics_path(spec: JobSpec) -> MetricsPath | None:
    """Return None also for an invalid declaration, about which `gpulayer submit` has warned."""
    try:
        return metrics_path_of(spec) if spec.env else None
    except InvalidRequest:
        return None
