"""Routes, which are model names that stand for other models, and the services and URLs that they lead to."""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from gpulayer.model.ids import JobId
from gpulayer.model.serving.url_target import UrlTarget

# Also bounds the recursion through a chain of routes.
ROUTES_MAX = 200
TARGETS_MAX = 8
WEIGHT_MAX = 1_000_000


class Binding(Struct, frozen=True, kw_only=True):
    """What a target meant when an admin named it (core/cluster/gateway/route_bindings.py)."""

    target: str
    """As it is written in the route: NAME or NAME@OWNER."""
    name: str
    owner: str
    is_service: bool
    """The name was that of a service, which therefore comes before the owner's model of that name."""


class ModelRoute(Struct, frozen=True, kw_only=True):
    """A target is one of `urls`, or else the name of another route, a served model or a service that has models."""

    name: str
    targets: tuple[tuple[str, int], ...]
    """Each with its weight."""
    fallbacks: tuple[str, ...] = ()
    owners: tuple[str, ...] | None = None
    """The owners of its services when it was set. Without `bindings`, each target may lead to any of them."""
    bindings: tuple[Binding, ...] = ()
    """If there are any, a target without a binding leads only to a route."""
    is_shared: bool = False
    """Every user's own keys open its targets through this route, except private services."""
    urls: tuple[UrlTarget, ...] = ()

    def binding_of(self, target: str) -> Binding | None:
        return next((each for each in self.bindings if each.target == target), None)

    def url_of(self, target: str) -> UrlTarget | None:
        return next((each for each in self.urls if each.url == target), None)


class Served(Struct, frozen=True):
    job: JobId
    name: str
    owner: str
    models: tuple[str, ...]


class Leaf(Struct, frozen=True):
    job: JobId
    model: str
    """The name by which the service knows the model."""
    share: float
    """Of the route's requests. 0 for a fallback."""
    url: UrlTarget | None = None
    """Set for a server outside the cluster. `job` is then its id."""


class Resolver:
    """Takes linear time for each route, whatever the routes are."""

    def __init__(self, routes: Iterable[ModelRoute], services: Iterable[Served]) -> None:
        self.routes: Mapping[str, ModelRoute] = {route.name: route for route in routes}
        self.cycle: tuple[str, ...] = ()
        """The names along a cycle that `leaves` has met."""
        self._by_name = {each.name: each for each in services if each.models}
        self._by_model = {model: each for each in self._by_name.values() for model in each.models}
        self._leaves: dict[str, tuple[Leaf, ...]] = {}
        self._path: list[str] = []

    def is_missing(self, route: str, target: str) -> bool:
        is_url = self.routes[route].url_of(target) is not None
        return not is_url and not self.is_route(route, target) and self.service_of(route, target) is None

    def service_of(self, route: str, target: str) -> Served | None:
        """Return the service that a target names, unless it names a route or a URL."""
        stored = self.routes[route]
        if self.is_route(route, target) or stored.url_of(target) is not None:
            return None
        if not stored.bindings:
            allowed = (each for each in self.named(target) if stored.owners is None or each.owner in stored.owners)
            return next(allowed, None)
        if (binding := stored.binding_of(target)) is None:
            return None
        return self.bound_service(binding)

    def bound_service(self, binding: Binding) -> Served | None:
        own = [each for each in self.named(binding.name) if each.owner == binding.owner]
        return next(reversed(own) if binding.is_service else iter(own), None)

    def named(self, name: str) -> list[Served]:
        """Return the service that has a model of this name, and then the service of this name, of any owner."""
        return [each for each in (self._by_model.get(name), self._by_name.get(name)) if each is not None]

    def leaves(self, name: str) -> tuple[Leaf, ...]:
        """Return the leaves of a route that are services of the cluster."""
        return tuple(leaf for leaf in self.all_leaves(name) if leaf.url is None)

    def all_leaves(self, name: str) -> tuple[Leaf, ...]:
        """Return the weighted targets of a route, and then its fallbacks. Those that are gone are left out."""
        if name in self._path:
            self.cycle = (*self._path[self._path.index(name) :], name)
            return ()
        if name not in self._leaves:
            route = self.routes[name]
            shares = dict[tuple[JobId, str], float]()
            self._path.append(name)
            # A target with the weight 0 gets nothing, but may still be part of a cycle.
            weighted = [(self._resolve(name, target), weight) for target, weight in route.targets]
            found = [each for each in weighted if each[1]] + [
                (self._resolve(name, each), 0) for each in route.fallbacks
            ]
            self._path.pop()
            for leaves, weight in found:
                for leaf in leaves:
                    shares[leaf.job, leaf.model] = shares.get((leaf.job, leaf.model), 0.0) + weight * leaf.share
            total = sum(shares.values())
            urls = {leaf.job: leaf.url for leaves, _ in found for leaf in leaves}
            ordered = sorted(shares.items(), key=lambda item: not item[1])
            self._leaves[name] = tuple(
                Leaf(job, model, share / total if total else float(at == 0), urls[job])
                for at, ((job, model), share) in enumerate(ordered)
            )
        return self._leaves[name]

    def leaves_cluster(self, name: str) -> bool:
        """Return whether a request for a route can go to a server outside the cluster."""
        return any(leaf.url is not None for leaf in self.all_leaves(name))

    def is_route(self, route: str, target: str) -> bool:
        """Within a route, its own name means the model that it hides."""
        return target != route and target in self.routes

    def _resolve(self, route: str, target: str) -> tuple[Leaf, ...]:
        if (url := self.routes[route].url_of(target)) is not None:
            return (Leaf(url.id, url.model, 1.0, url),)
        if self.is_route(route, target):
            return self.all_leaves(target)
        if (service := self.service_of(route, target)) is None:
            return ()
        binding = self.routes[route].binding_of(target)
        name = target if binding is None else binding.name
        model = next((each for each in (name, route) if each in service.models), service.models[0])
        return (Leaf(service.job, model, 1.0),)


def in_order(leaves: Sequence[Leaf], draw: float) -> list[Leaf]:
    """Return the leaves in the order in which a request tries them. `draw` is a random number from 0 to 1."""
    left = draw * sum(leaf.share for leaf in leaves)
    for leaf in leaves:
        if (left := left - leaf.share) < 0:
            return [leaf, *(other for other in leaves if other is not leaf)]
    return list(leaves)
