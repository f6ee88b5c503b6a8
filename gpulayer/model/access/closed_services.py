"""Decide which services only gateways may reach, on a cluster with the setting `gateway-only`. Pure.

Gateways reach such a service's replicas through the gateway of their node, over TLS. A served model also listens on
loopback. Any other service chooses its own address, so only a packet filter can close it.
"""

from __future__ import annotations

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.gateway import Catalog
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.state.cluster import ClusterState, Job


def needs_key(state: ClusterState, job: Job) -> bool:
    """Return whether the setting covers a job, whether or not it is on."""
    return _needs_key(_spec_of_service(state, job))


def is_closed(state: ClusterState, job: Job) -> bool:
    return state.policy.is_gateway_only and needs_key(state, job)


def starts_on_loopback(state: ClusterState, job: Job) -> bool:
    """Return whether the job's next instance is told to listen on loopback."""
    spec = _spec_of_service(state, job)
    if not is_closed(state, job) or not _is_served_model(spec):
        return False
    # The ranks of a group that an earlier release has planned find each other at the address on which they listen.
    return not spec.has_groups or any("GPULAYER_ADDRESS" in word for word in spec.argv)


def is_closed_on_node(catalog: Catalog, job: JobId, spec: JobSpec | None, *, is_on_loopback: bool) -> bool:
    """Return whether a node filters a job's ports. It must agree with the gateways, which follow the catalog."""
    if not catalog.is_gateway_only:
        return False
    for service in catalog.services:
        if job in (service.job, service.stand_in):
            return service.is_closed
    # An assignment may arrive before the catalog has its service, and outlasts that entry.
    return is_on_loopback or (spec is not None and _needs_key(spec))


def _needs_key(spec: JobSpec) -> bool:
    return spec.private or (_is_served_model(spec) and not spec.public)


def _is_served_model(spec: JobSpec) -> bool:
    return bool(spec.models) and engine_of(spec) is not None


def _spec_of_service(state: ClusterState, job: Job) -> JobSpec:
    """A stand-in has the access of its model."""
    return job.spec if job.stands_in_for is None else state.jobs.get(job.stands_in_for, job).spec
