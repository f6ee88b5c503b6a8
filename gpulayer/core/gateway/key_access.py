"""Decide which services a gateway key opens. The gateway enforces this, and the API predicts it. Pure."""

from gpulayer.model.jobs.services.used_models import UsedModel
from gpulayer.model.serving.gateway import ExposedService, GatewayKey


def covers(key: GatewayKey, service: ExposedService) -> bool:
    """Return whether a key opens a service that is not public."""
    if key.rules.scope == "own_models":
        is_own = key.rules.owner == service.owner != ""
        return bool(service.models) and (is_own or (service.is_for_all_users and service.job in key.rules.given_away))
    if key.rules.scope == "shared_models":
        return bool(service.models) and service.is_for_all_users
    if key.used_models:
        if all(used.job != service.job for used in key.used_models):
            return False
    elif key.service and (key.service != service.name or has_changed_owner(key, service)):
        return False
    return service.is_for_all_users or _opens_unshared(key, service)


def names_for_job(used: UsedModel, service: ExposedService) -> dict[str, str]:
    """Return the names by which a job may ask one of its services, each with the name that the engine knows."""
    names = {model: model for model in service.models}
    if service.models and used.name in (service.name, service.job):
        names.setdefault(used.name, service.models[0])
    return names


def has_changed_owner(key: GatewayKey, service: ExposedService) -> bool:
    """Return whether a service has taken the name of another owner's, for which the key was created."""
    return key.service == service.name and key.rules.bound_owner not in (None, service.owner)


def may_manage(key: GatewayKey, service: ExposedService) -> bool:
    """Return whether a key opens the management paths of a service. Sharing a service never shares these."""
    return key.rules.manages and covers(key, service) and _opens_unshared(key, service)


def _opens_unshared(key: GatewayKey, service: ExposedService) -> bool:
    if service.is_private or key.rules.is_own_only or key.rules.given_away:
        return key.rules.owner == service.owner != ""
    return True
