"""Decide which services a gateway key opens. The gateway enforces this, and the API predicts it. Pure."""

from __future__ import annotations

from gpulayer.model.serving.gateway import ExposedService, GatewayKey


def covers(key: GatewayKey, service: ExposedService) -> bool:
    """Return whether a key opens a service that is not public."""
    if key.rules.scope == "own_models":
        return bool(service.models) and key.rules.owner == service.owner != ""
    if key.service and key.service != service.name:
        return False
    return service.is_for_all_users or _opens_unshared(key, service)


def may_manage(key: GatewayKey, service: ExposedService) -> bool:
    """Return whether a key opens the management paths of a service. Sharing a service never shares these."""
    return key.rules.manages and covers(key, service) and _opens_unshared(key, service)


def _opens_unshared(key: GatewayKey, service: ExposedService) -> bool:
    if service.is_private or key.rules.is_own_only:
        return key.rules.owner == service.owner != ""
    return True
