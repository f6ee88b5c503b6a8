"""Apply changes of the routes between model names."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import RemoveRoute, SetRoute
from gpulayer.core.cluster.gateway.exposure import catalog_overflow
from gpulayer.model import history
from gpulayer.model.serving.model_route import ROUTES_MAX, ModelRoute, Resolver, Served
from gpulayer.model.serving.url_target import URLS_MAX
from gpulayer.model.state.cluster import ClusterState

# The feature level of `ModelRoute.bindings`.


def resolver_of(state: ClusterState) -> Resolver:
    jobs = (job for job in state.job_table.active.values() if job.stopping is None)
    return Resolver(state.routes.values(), (Served(job.id, job.name, job.owner, job.spec.models) for job in jobs))


def set_route(state: ClusterState, command: SetRoute) -> Applied:
    route = command.route
    changed = replace(state, routes={**state.routes, route.name: route})
    if len(changed.routes) > ROUTES_MAX:
        hint = "remove unused ones with gpulayer route remove"
        return rejected(state, "refused", f"the cluster has {ROUTES_MAX} routes, which is the limit", hint)
    if not any(weight > 0 for _, weight in route.targets):
        return rejected(state, "invalid_request", "a route needs a target whose weight is above 0")
    if (obstacle := obstacle_to_urls(changed, route)) is not None:
        return Applied(state=state, result=obstacle)
    resolver = resolver_of(changed)
    for target in names_in(route):
        if resolver.is_missing(route.name, target):
            problem = f"no route, model or service is named {target}"
            if (job := state.live_job_named(target)) is not None:
                problem = f"job {target} is stopping" if job.spec.models else f"job {target} serves no model"
            hint = "serve the model first; gpulayer job list shows the services"
            field = "fallbacks" if target in route.fallbacks else "targets"
            return rejected(state, "not_found", problem, hint, field=field)
    resolver.leaves(route.name)
    if resolver.cycle:
        problem = f"the routes would form a cycle: {' -> '.join(resolver.cycle)}"
        return rejected(state, "refused", problem, "name a service as the target instead of its model")
    owners = {each.owner for name in names_in(route) if (each := resolver.service_of(route.name, name)) is not None}
    changed = replace(state, routes={**state.routes, route.name: replace(route, owners=tuple(sorted(owners)))})
    if (full := catalog_overflow(changed)) is not None:
        return Applied(state=state, result=full)
    text = f"route {route.name} set to " + ", ".join(f"{name} (weight {weight})" for name, weight in route.targets)
    text += f", then {', '.join(route.fallbacks)}" if route.fallbacks else ""
    text += "; shared with all users" if route.is_shared else ""
    if history.binds_routes(state) and (others := redirected_by(state, route.name)):
        text += f"; it also takes the place of the target {route.name} in {', '.join(others)}"
    event = event_of(state, "route.set", text, data=(("route", route.name),))
    return Applied(state=changed, result=Accepted(), events=(event,))


def obstacle_to_urls(state: ClusterState, route: ModelRoute) -> Rejected | None:
    """Return why a route's URLs cannot be used. `state` has the route already."""
    if sum(len(each.urls) for each in state.routes.values()) > URLS_MAX:
        message = f"the routes would have more than {URLS_MAX} URLs, which is the limit"
        return Rejected(code="refused", message=message, hint="give a URL its own route, and name that in the others")
    for target in route.urls:
        if target.secret and target.secret not in state.secrets.get(target.secret_owner, {}):
            # It is not quoted, because a key that was given by mistake can look like a name.
            message = f"{target.secret_owner} has no secret of the name that was given for {target.url}"
            hint = "store the key with gpulayer secret set NAME, and give that name; gpulayer secret list shows them"
            return Rejected(code="not_found", message=message, hint=hint)
    return None


def redirected_by(state: ClusterState, name: str) -> list[str]:
    """Return the routes that have a model or a service of this name as a target, and would follow a new route."""
    if name in state.routes:
        return []
    return sorted(other for other, route in state.routes.items() if name in names_in(route))


def remove_route(state: ClusterState, command: RemoveRoute) -> Applied:
    name = command.name
    if name not in state.routes:
        return rejected(state, "not_found", f"there is no route {name}", "see gpulayer route list")
    changed = replace(state, routes={key: route for key, route in state.routes.items() if key != name})
    resolver = resolver_of(changed)
    for other, route in sorted(changed.routes.items()):
        if name in names_in(route) and resolver.is_missing(other, name):
            return rejected(state, "refused", f"route {other} points to {name}", f"change or remove {other} first")
    event = event_of(state, "route.removed", f"route {name} removed", data=(("route", name),))
    return Applied(state=changed, result=Accepted(), events=(event,))


def names_in(route: ModelRoute) -> tuple[str, ...]:
    return (*(name for name, _ in route.targets), *route.fallbacks)
