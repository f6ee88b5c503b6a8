"""Predict which model names a key opens, as a gateway's /v1/models would list them. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from gpulayer.core.gateway.key_access import covers
from gpulayer.core.gateway.route_access import targets_of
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
    found = []
    for route in routes:
        opened = [each for each in targets_of(resolver, route.name, by_job) if each.is_public or covers(key, each)]
        if key.stays_inside:
            opened = [each for each in opened if each.job in by_job]
        if opened:
            local = tuple(by_job[each.job] for each in opened if each.job in by_job)
            found.append(Usable(name=route.name, route=route, services=local, leaves_cluster=len(local) < len(opened)))
    for service in services:
        if service.is_public or covers(key, service):
            names = (model for model in service.models if model not in resolver.routes)
            found += (Usable(name=model, route=None, services=(service,)) for model in names)
    allowed = key.rules.limits.models
    return [each for each in found if not allowed or each.name in allowed]
