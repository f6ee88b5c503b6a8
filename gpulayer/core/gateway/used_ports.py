"""Decide where the loopback ports of a node's jobs with `--uses` lead. Pure.

A job has one port for each service that it uses. The port stays the same while the job is on the node, but what it
leads to follows the catalog: the service may be cancelled, submitted again, or closed to the job's owner.
"""

import math
from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.gateway.key_access import covers
from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.serving.gateway import Catalog, ExposedService, GatewayKey


def port_name(job: JobId, used: UsedService) -> str:
    return f"{job} {used.kind} {used.name} {used.owner}"


def wanted_ports(orders: Iterable[Order]) -> dict[str, tuple[Order, UsedService]]:
    """Return the ports by name. They last as long as the assignment, which ends after the job's processes.

    A known outcome takes nothing away: a worker that is scaled down has one while it still finishes its task.
    """
    return {
        port_name(order.assignment.replica.job, used): (order, used)
        for order in orders
        for used in order.spec.used_services
        if used.has_port
    }


def destination_of(used: UsedService, catalog: Catalog, key: GatewayKey | None, now_utc: float) -> JobId | None:
    """Return the service to which a port leads. `key` has the rights of the job's owner."""
    service = next((each for each in catalog.services if used.is_meant(each.owner, each.name, each.models)), None)
    if service is None or key is None or not _may_connect(key, service, now_utc):
        return None
    # An engine's management paths and token counts need a key.
    return None if service.has_models else service.job


def _may_connect(key: GatewayKey, service: ExposedService, now_utc: float) -> bool:
    # An application must not lose its own database because its owner has not signed in for a while.
    if key.rules.owner == service.owner or service.is_public:
        return True
    return now_utc < (key.expires_at_utc or math.inf) and covers(replace(key, service=""), service)
