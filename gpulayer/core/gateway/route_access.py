"""Describe a route's targets as services, so that key_access.py decides which keys open them. Pure."""

from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService
from gpulayer.model.serving.model_route import Resolver
from gpulayer.model.serving.url_target import UrlTarget


def service_for(target: UrlTarget) -> ExposedService:
    """It has no owner, and a name that no job can have. So only an admin's key for all services opens it."""
    return ExposedService(job=target.id, name=target.url, models=(target.model,))


def through_shared_route(service: ExposedService) -> ExposedService:
    return service if service.is_private else replace(service, is_for_all_users=True)


def targets_of(resolver: Resolver, name: str, services: Mapping[JobId, ExposedService]) -> list[ExposedService]:
    """Return a route's services and URLs, as the keys of the requests for that route see them."""
    found = [services[leaf.job] if leaf.url is None else service_for(leaf.url) for leaf in resolver.all_leaves(name)]
    return list(map(through_shared_route, found)) if resolver.routes[name].is_shared else found
