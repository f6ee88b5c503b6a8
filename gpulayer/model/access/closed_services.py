"""Decide which services only gateways may reach. Pure.

Who may call a service decides which setting closes it: `gateway-only` covers models and private services, and
`close-exposed` every service that needs a key. Gateways reach a closed replica through the gateway of its node.

A served model always listens on loopback. A user's own command may behave differently there, so it gets loopback as
$HOST only on a node without a packet filter. It may also ignore $HOST: core/views/open_replicas.py has the outcome.
"""

from __future__ import annotations

import re

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.gateway import Catalog
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.features import level_of


def needs_key(spec: JobSpec) -> bool:
    """Return whether the gateway asks for a key."""
    return (spec.expose or bool(spec.models)) and not spec.public


def is_covered_by_gateway_only(spec: JobSpec) -> bool:
    return spec.private or (bool(spec.models) and not spec.public)


def is_covered_by_close_exposed(spec: JobSpec) -> bool:
    return needs_key(spec) and spec.expose_port is None


def closes_by_access(state: ClusterState) -> bool:
    """Return `Job.closes_by_access` for a service that is submitted or updated now."""
    return state.feature_level >= level_of("Job.closes_by_access")


def is_closed(state: ClusterState, job: Job) -> bool:
    service = service_of(state, job)
    spec = service.spec
    if state.policy.closes_exposed and is_covered_by_close_exposed(spec):
        return True
    # 0.6.0 left the other models open, and programs may rely on that until the owner's next update.
    is_due = service.closes_by_access or spec.private or _is_served_model(spec)
    return state.policy.is_gateway_only and is_covered_by_gateway_only(spec) and is_due


def starts_on_loopback(state: ClusterState, job: Job) -> bool:
    """Return whether the job's next instance must listen on loopback."""
    spec = service_of(state, job).spec
    return is_closed(state, job) and _is_served_model(spec) and not _ranks_meet_at_host(spec)


def may_use_loopback(state: ClusterState, job: Job) -> bool:
    """Return whether the job's next instance gets loopback as $HOST if its node cannot filter the port."""
    service = service_of(state, job)
    if not service.closes_by_access or _is_served_model(service.spec):
        return False
    return is_closed(state, job) and not keeps_address(state, service.spec) and not step_before_loopback(service.spec)


def keeps_address(state: ClusterState, spec: JobSpec) -> bool:
    """Under `gateway-only` alone, a private app keeps the $HOST that 0.6.0 gave it. It might fail on loopback."""
    return not spec.models and not state.policy.closes_exposed


def step_before_loopback(spec: JobSpec) -> str:
    """Return what the owner must change before the command works on loopback, or an empty string."""
    if _ranks_meet_at_host(spec):
        return "make its ranks meet at $GPULAYER_ADDRESS"
    command = " ".join(spec.argv)
    # On loopback, Jupyter answers 403 unless the Host header is local, and a gateway passes on the client's.
    if re.search(r"jupyter[ -]?(lab|notebook|server)", command) and "allow_remote_access" not in command:
        return "give Jupyter --ServerApp.allow_remote_access=True"
    return ""


def is_closed_on_node(catalog: Catalog, job: JobId, spec: JobSpec | None, *, is_on_loopback: bool) -> bool:
    """Return whether a node filters a job's ports. It must agree with the gateways, which follow the catalog."""
    if not catalog.closes_ports:
        return False
    for service in catalog.services:
        if job in (service.job, service.stand_in):
            return service.is_closed
    # An assignment may arrive before the catalog has its service, and outlasts that entry.
    if is_on_loopback or spec is None:
        return is_on_loopback
    if catalog.closes_exposed and is_covered_by_close_exposed(spec):
        return True
    return catalog.is_gateway_only and is_covered_by_gateway_only(spec)


def service_of(state: ClusterState, job: Job) -> Job:
    """A stand-in has the access of its model."""
    return job if job.stands_in_for is None else state.jobs.get(job.stands_in_for, job)


def _is_served_model(spec: JobSpec) -> bool:
    return bool(spec.models) and engine_of(spec) is not None


def _ranks_meet_at_host(spec: JobSpec) -> bool:
    """Return whether a group's ranks may look for each other at the address on which they listen."""
    return spec.has_groups and not any("GPULAYER_ADDRESS" in word for word in spec.argv)
