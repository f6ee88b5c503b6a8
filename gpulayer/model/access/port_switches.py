"""The rules of the two switches that close ports in old logs. Pure.

Nothing sets the switches any more. Old logs replay with these rules, and an open revision keeps the $HOST that they
give it. closed_services.py has today's rules, which close all that these do.
"""

from gpulayer.model import history
from gpulayer.model.access import closed_services as today
from gpulayer.model.state.cluster import ClusterState, Job


def closes_by_access(state: ClusterState) -> bool:
    """Return `Job.closes_by_access` for a service that is submitted or updated now."""
    return history.closes_ports_by_access(state)


def is_closed_by_switch(state: ClusterState, job: Job) -> bool:
    service = today.service_of(state, job)
    spec = service.spec
    if state.policy.closes_exposed and today.needs_key(spec) and spec.expose_port is None:
        return True
    is_due = service.closes_by_access or today.is_served_model(spec)
    return state.policy.is_gateway_only and (spec.private or (bool(spec.models) and not spec.public and is_due))


def starts_on_loopback(state: ClusterState, job: Job) -> bool:
    spec = today.service_of(state, job).spec
    return is_closed_by_switch(state, job) and today.is_served_model(spec) and not today.ranks_meet_at_host(spec)


def may_use_loopback(state: ClusterState, job: Job) -> bool:
    service = today.service_of(state, job)
    spec = service.spec
    if not service.closes_by_access or today.is_served_model(spec) or today.step_before_loopback(spec):
        return False
    return is_closed_by_switch(state, job) and (bool(spec.models) or state.policy.closes_exposed)
