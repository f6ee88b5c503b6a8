"""Say what a new key opens, and explain whatever it names but does not open. Pure."""

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.gateway.catalog import model_routes_of, services_of
from gpulayer.core.gateway.key_access import covers
from gpulayer.core.gateway.usable_models import usable_models
from gpulayer.model.access.keys import KeyRules, Limits
from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.model.state.cluster import ClusterState


class Reach(Struct, frozen=True):
    models: tuple[str, ...]
    notes: tuple[str, ...]


def reach_of(state: ClusterState, service: str, rules: KeyRules) -> Reach:
    """`service` is the only one that the key may call, or empty."""
    key = GatewayKey(digest="", service=service, rules=rules)
    services = services_of(state)
    models = _names(rules, service, state)
    known = {*state.routes, *(model for each in services for model in each.models)}
    notes = []
    if service and all(each.name != service for each in services):
        advice = f"; for the route or model of that name, use --model {service}" if service in known else ""
        notes.append(f"no exposed service is named {service} yet{advice}")
    for name in rules.limits.models:
        if name not in known:
            choices = ", ".join(_names(replace(rules, limits=Limits()), service, state))
            notes.append(f"no model or route is named {name} yet" + (f"; there is {choices:.400}" if choices else ""))
        elif name not in models:
            notes.append(f"this key does not open {name}, which is {_why_closed(key)}")
    # A key that is limited to models cannot call a service without any.
    opens_service = not rules.limits.models and any(each.is_http and covers(key, each) for each in services)
    if not models and not opens_service:
        remedy = "; an owner or an admin can share a model with gpulayer job update NAME --shared"
        sharing_helps = rules.is_own_only if rules.scope is None else rules.scope == "shared_models"
        notes.append("this key opens nothing yet" + (remedy if sharing_helps and not notes else ""))
    return Reach(models, tuple(notes))


def _names(rules: KeyRules, service: str, state: ClusterState) -> tuple[str, ...]:
    key = GatewayKey(digest="", service=service, rules=rules)
    return tuple(each.name for each in usable_models(key, services_of(state), model_routes_of(state)))


def _why_closed(key: GatewayKey) -> str:
    if key.rules.scope == "own_models":
        return f"not a model of {key.rules.owner}"
    if key.service:
        return f"not served by {key.service}"
    return "not shared" if key.rules.is_own_only or key.rules.scope else "private"
