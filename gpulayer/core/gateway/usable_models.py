"""Predict which model names a key opens, as a gateway's /v1/models would list them. Pure."""

from collections.abc import Sequence

from msgspec import Struct

from gpulayer.core.gateway.key_access import covers
from gpulayer.core.gateway.route_access import targets_of
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService, GatewayKey
from gpulayer.model.serving.model_route import ModelRoute, Resolver, Served


class Usable(Struct, frozen=True, kw_only=True):
    name: str
    route: ModelRoute | None
    services: tuple[ExposedService, ...]
    """Those of the cluster that may answer the key."""
    leaves_cluster: bool = False
    """A server outside the cluster may answer the key."""


def usable_models(key: GatewayKey, services: Sequence[ExposedService], routes: Sequence[ModelRoute]) -> list[Usable]:
    """Return the routes and then the models that a key may ask for. A route hides a model of its name."""
    by_job = {each.job: each for each in services}
    resolver = Resolver(routes, (Served(each.job, each.name, each.owner, each.models) for each in services))
    found = [usable for route in routes if (usable := _through_route(key, route, resolver, by_job))]
    for service in services:
        if service.is_public or covers(key, service):
            names = (model for model in service.models if model not in resolver.routes)
            found += (Usable(name=model, route=None, services=(service,)) for model in names)
    allowed = key.rules.limits.models
    return [each for each in found if not allowed or each.name in allowed]


def _through_route(
    key: GatewayKey, route: ModelRoute, resolver: Resolver, by_job: dict[JobId, ExposedService]
) -> Usable | None:
    """Return None if the key opens none of the route's targets. A target outside `by_job` is outside the cluster."""
    opened = [each for each in targets_of(resolver, route.name, by_job) if each.is_public or covers(key, each)]
    local = tuple(by_job[each.job] for each in opened if each.job in by_job)
    leaves_cluster = len(local) < len(opened) and not key.stays_inside
    if not local and not leaves_cluster:
        return None
    return Usable(name=route.name, route=route, services=local, leaves_cluster=leaves_cluster)
