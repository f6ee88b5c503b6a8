"""Bind each target of a route to the owner whom an admin meant. Pure.

Anybody can take a free name for a model or a service, so a name alone must never decide who gets a route's requests.

- A target is bound once, when it is first written into the route. It keeps its binding for as long as it stays in the
  route, as a weighted target or as a fallback.
- A name that two owners have is refused. NAME@OWNER says which one is meant, and is also how a target changes hands.
- A binding follows a service that an admin gives to another owner.
- A target that names a route or a URL needs no binding, because only admins set routes.

The leader calls `bound` before it proposes SetRoute, so that an old entry of that command keeps its effect.
"""

from collections.abc import Collection

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.gateway.exposure import catalog_overflow
from gpulayer.core.cluster.gateway.model_routes import names_in, obstacle_to_urls, resolver_of
from gpulayer.model.serving.model_route import Binding, ModelRoute, Resolver, Served
from gpulayer.model.state.cluster import ClusterState, Job


def bound(state: ClusterState, wanted: ModelRoute) -> ModelRoute | Rejected:
    """Return the route to propose for an admin's request. SetRoute itself refuses a target that nobody has."""
    resolver = resolver_of(state)
    old = state.routes.get(wanted.name)
    kept = {} if old is None else {each.target: each for each in _bindings_of(resolver, old)}
    # Also here, so that a key which was given as a secret's name never enters the log.
    if (obstacle := obstacle_to_urls(replace(state, routes={**state.routes, wanted.name: wanted}), wanted)) is not None:
        return obstacle
    known_owners = {job.owner for job in state.jobs.values()}
    bindings = []
    for target in dict.fromkeys(names_in(wanted)):
        if wanted.url_of(target) is not None:
            continue
        found: Binding | Rejected | None = kept.get(target)
        if resolver.is_route(wanted.name, target):
            pass  # an earlier binding applies again when that route is removed
        elif old is not None and target in names_in(old):
            found = _lost(resolver, old, target) or found
        else:
            found = _first_binding(resolver, target, known_owners)
            if isinstance(found, Binding) and found.name == target:
                found = _changes_hands(wanted.name, found, kept.values()) or found
        if isinstance(found, Rejected):
            return found
        if found is not None:
            bindings.append(found)
    return _with_bindings(_with_proxies(state, wanted), bindings)


def with_bound_routes(state: ClusterState) -> ClusterState:
    """Bind the routes that have no bindings to the services that they lead to now."""
    resolver = resolver_of(state)
    routes = {name: _with_bindings(route, _bindings_of(resolver, route)) for name, route in state.routes.items()}
    changed = replace(state, routes=routes)
    return state if catalog_overflow(changed) is not None else changed


def with_routes_following(before: ClusterState, after: ClusterState, job: Job) -> ClusterState:
    """Bind the targets that have led to a job to its new owner. NAME@OWNER keeps its spelling, as files have it."""
    resolver = resolver_of(before)
    routes = dict(after.routes)
    for name, route in after.routes.items():
        old = _bindings_of(resolver, route)
        new = tuple(replace(each, owner=job.owner) if _leads_to(resolver, each, job) else each for each in old)
        if new != old:
            routes[name] = _with_bindings(route, new)
    return replace(after, routes=routes)


def _leads_to(resolver: Resolver, binding: Binding, job: Job) -> bool:
    service = resolver.bound_service(binding)
    return service is not None and service.job == job.id


def _with_proxies(state: ClusterState, wanted: ModelRoute) -> ModelRoute:
    """Let new URLs use the nodes' proxies. A URL that is reached directly stays so, as a proxy may not reach it."""
    direct = {each.url for route in state.routes.values() for each in route.urls if not each.uses_proxy}
    return replace(wanted, urls=tuple(replace(each, uses_proxy=each.url not in direct) for each in wanted.urls))


def _with_bindings(route: ModelRoute, bindings: Collection[Binding]) -> ModelRoute:
    return replace(route, bindings=tuple(bindings), owners=tuple(sorted({each.owner for each in bindings})))


def _binding(target: str, name: str, service: Served) -> Binding:
    return Binding(target=target, name=name, owner=service.owner, is_service=name not in service.models)


def _bindings_of(resolver: Resolver, route: ModelRoute) -> tuple[Binding, ...]:
    """Return a stored route's bindings. If it has none, derive them from its owners."""
    if route.bindings:
        return route.bindings
    found = []
    owners = route.owners or ()
    for target in dict.fromkeys(names_in(route)):
        if route.url_of(target) is not None:
            continue
        if allowed := [each for each in resolver.named(target) if each.owner in owners]:
            found.append(_binding(target, target, allowed[0]))
        elif len(owners) == 1 and not resolver.is_route(route.name, target):
            found.append(Binding(target=target, name=target, owner=owners[0], is_service=False))
    return tuple(found)


def _first_binding(resolver: Resolver, target: str, known_owners: Collection[str]) -> Binding | Rejected | None:
    """Bind a target that is new to its route. Return None if nobody has its name."""
    # The names of models and of owners may both contain an @. The name of a model cannot pose as NAME@OWNER.
    for at in (at for at, character in enumerate(target) if character == "@"):
        name = target[:at]
        owner = target[at + 1 :]
        if owner in known_owners:
            if own := [each for each in resolver.named(name) if each.owner == owner]:
                return _binding(target, name, own[0])
            hint = "serve the model first; gpulayer job list shows the services and their owners"
            return Rejected(code="not_found", message=f"{owner} has no model or service named {name}", hint=hint)
    found = resolver.named(target)
    if len({each.owner for each in found}) > 1:
        model, service = found
        return Rejected(
            code="refused",
            message=f"{target} is a service of {service.owner} and a model of {model.owner}'s service {model.name}",
            hint=f"write {target}@{service.owner} or {target}@{model.owner}",
        )
    return _binding(target, target, found[0]) if found else None


def _changes_hands(route: str, new: Binding, earlier: Collection[Binding]) -> Rejected | None:
    """Return a rejection if the route had this name as NAME@OWNER, and the bare name now means another owner."""
    owners = sorted({each.owner for each in earlier if each.name == new.name})
    if not owners or new.owner in owners:
        return None
    return Rejected(
        code="refused",
        message=f"route {route} leads to {new.name} of {owners[0]}, but that name now belongs to {new.owner}",
        hint=f"write {new.name}@{new.owner} to change the owner",
    )


def _lost(resolver: Resolver, route: ModelRoute, target: str) -> Rejected | None:
    """Return a rejection if a target is gone, and only another owner has its name now."""
    others = resolver.named(target)
    if not others or not resolver.is_missing(route.name, target):
        return None
    return Rejected(
        code="not_found",
        message=f"the target {target} of route {route.name} is gone, and that name now belongs to {others[0].owner}",
        hint=f"serve it again as its former owner, leave it out, or write {target}@{others[0].owner}",
    )
