"""The methods of `Client` for routes. cluster_calls.py has the rules."""

from collections.abc import Iterable, Mapping

from gpulayer.client.methods.calls import Call, array, path_of, post
from gpulayer.model.errors import InvalidRequest
lazy from gpulayer.model.serving.url_target import is_url
lazy from gpulayer.wire.api.responses.inference import RouteJson


def routes(self: object, job: str | None = None) -> Call[list[RouteJson]]:
    """Return the routes, or those that lead to a job: `name`, `targets`, `fallbacks`, and `services` with `traffic`."""
    return Call(path=path_of("/v1/routes", job=job), read=lambda response: array(response["routes"]))


def set_route(
    self: object,
    name: str,
    targets: str | Mapping[str, int],
    *,
    fallbacks: str | Iterable[str] = (),
    shared: bool = False,
    model: str | None = None,
    secret: str | None = None,
    ca: str | None = None,
    timeout_seconds: float | None = None,
) -> Call[RouteJson]:
    """Send the requests for the model `name` to a target, or to several by their weights.

    Each is a route, a served model, a service or a server's base URL; `NAME@OWNER` says whose. A target that the route
    already has keeps its owner. With `shared`, every user's own keys may use the route.

    For its URLs, `model` is the server's name for the model, `secret` names the secret with its key, `ca` is the PEM
    text of the certificates to trust, and `timeout_seconds` is how long the server may stay silent.

    Raises NotFound for an unknown target or secret, and Refused for a cycle or a name that two owners have.
    """
    weights = {targets: 1} if isinstance(targets, str) else targets
    others = [fallbacks] if isinstance(fallbacks, str) else list(fallbacks)
    weighted = [{"name": target, "weight": weight} for target, weight in weights.items()]
    body: dict[str, object] = {"name": name, "targets": weighted, "fallbacks": others}
    urls = [each for each in dict.fromkeys((*weights, *others)) if isinstance(each, str) and is_url(each)]
    given = {"model": model, "secret": secret, "ca": ca, "timeout_seconds": timeout_seconds}
    settings = {key: value for key, value in given.items() if value is not None}
    if settings and not urls:
        option = next(iter(settings)).removesuffix("_seconds")
        raise InvalidRequest(f"{option} applies to a URL, but the route has none", hint="remove it, or add the URL")
    if secret is not None and len(urls) > 1:
        hint = "give each URL a route of its own, and name those routes as the targets"
        raise InvalidRequest(f"the route has {len(urls)} URLs, and each would get the same key", hint=hint)
    if shared:
        body["shared"] = shared
    if urls:
        body["urls"] = [{"url": url, **settings} for url in urls]
    return post("/v1/routes", body)


def update_route(
    self: object,
    name: str,
    targets: str | Mapping[str, int] | None = None,
    *,
    fallbacks: str | Iterable[str] | None = None,
    shared: bool | None = None,
    model: str | None = None,
    secret: str | None = None,
    ca: str | None = None,
    timeout_seconds: float | None = None,
) -> Call[RouteJson]:
    """Change only the given arguments of `set_route`. `targets` and `fallbacks` each replace their whole list."""
    given = {"shared": shared, "model": model, "secret": secret, "ca": ca, "timeout_seconds": timeout_seconds}
    body: dict[str, object] = {key: value for key, value in given.items() if value is not None}
    if targets is not None:
        weights = {targets: 1} if isinstance(targets, str) else targets
        body["targets"] = [{"name": target, "weight": weight} for target, weight in weights.items()]
    if fallbacks is not None:
        body["fallbacks"] = [fallbacks] if isinstance(fallbacks, str) else list(fallbacks)
    return post("/v1/routes/update", {"name": name, **body})


def remove_route(self: object, name: str) -> Call[None]:
    """Remove a route. Raises NotFound, or Refused while another route needs it."""
    return Call(method="DELETE", path=path_of("/v1/routes", name=name), read=lambda response: None)
