"""Merge changes into a route, and say what a replacement of the route has dropped. Pure."""

import shlex
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.serving.model_route import TARGETS_MAX, ModelRoute
from gpulayer.model.serving.url_target import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX, UrlTarget, is_url
from gpulayer.wire.api.description import RouteRequestBody, TargetBody, UrlSettingsBody, route_to_json
from gpulayer.wire.api.limits import ModelName
from gpulayer.wire.api.schema import doc


class RouteUpdateBody(Struct, frozen=True, omit_defaults=True):
    name: ModelName
    targets: Annotated[tuple[TargetBody, ...], Meta(min_length=1, max_length=TARGETS_MAX)] | None = None
    fallbacks: Annotated[tuple[ModelName, ...], Meta(min_length=0, max_length=TARGETS_MAX)] | None = None
    shared: bool | None = None
    model: Annotated[ModelName | None, doc("For its URLs: the server's name for the model.")] = None
    secret: Annotated[str | None, doc("For its only URL: the secret that holds the server's key.")] = None
    ca: Annotated[str | None, doc("For its URLs: the certificates to trust, in PEM.")] = None
    timeout_seconds: Annotated[
        Annotated[float, Meta(ge=1, le=TIMEOUT_SECONDS_MAX)] | None,
        doc("For its URLs: how long the server may stay silent."),
    ] = None

    def applied_to(self, old: ModelRoute | None) -> RouteRequestBody:
        """A new URL inherits nothing, so a key never goes to another server. Raises InvalidRequest or NotFound."""
        if old is None and self.targets is None:
            raise NotFound(f"no route is named {self.name}", hint="give it a target, or see gpulayer route list")
        changes = msgspec.to_builtins(self)
        settings = {key: changes.pop(key) for key in ("model", "secret", "ca", "timeout_seconds") if key in changes}
        route = ({} if old is None else route_to_json(old)) | changes
        known = {each["url"]: each for each in route.get("urls", ())}
        names = [*(target["name"] for target in route["targets"]), *route.get("fallbacks", ())]
        urls = [name for name in dict.fromkeys(names) if is_url(name)]
        if settings and not urls:
            option = next(iter(settings)).removesuffix("_seconds")
            raise InvalidRequest(f"{option} applies to a URL, but the route has none", hint="remove it, or add the URL")
        if "secret" in settings and len(urls) > 1:
            hint = "give each URL a route of its own, and name those routes as the targets"
            raise InvalidRequest(f"the route has {len(urls)} URLs, and each would get the same key", hint=hint)
        route["urls"] = [known.get(url, {"url": url}) | settings for url in urls if settings or url in known]
        try:
            return msgspec.convert(route, RouteRequestBody)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"route: {error}", hint="see gpulayer route set --help") from None


def warning_of_dropped(old: ModelRoute, new: RouteRequestBody) -> str | None:
    """Return the options that `new` omits, and the command that restores them."""
    targets = [target.name for target in new.targets]
    lost_fallbacks = [] if new.fallbacks else [name for name in old.fallbacks if name not in targets]
    options = [["--fallback", name] for name in lost_fallbacks]
    if old.is_shared and not new.shared:
        options.append(["--shared"])
    urls = [name for name in dict.fromkeys((*targets, *new.fallbacks, *lost_fallbacks)) if is_url(name)]
    given = {settings.url: settings for settings in new.urls}
    of_urls = []
    for target in old.urls:
        if target.url in urls:
            of_urls += _dropped_of_url(old.name, target, given.get(target.url, UrlSettingsBody(target.url)))
    if not options and not of_urls:
        return None
    text = f"{old.name} has lost {', '.join(dict.fromkeys(option[0] for option in options + of_urls))}"
    if of_urls and len(urls) > 1:  # the command would give each URL the same settings
        return f"{text}; restore the settings of each URL on the web page, or with gpulayer apply"
    words = [word for option in options + of_urls for word in option]
    return f"{text}; to restore that: {shlex.join(['gpulayer', 'route', 'set', old.name, '--update', *words])}"


def _dropped_of_url(route: str, old: UrlTarget, new: UrlSettingsBody) -> list[list[str]]:
    options = []
    if old.model != route and new.model is None:
        options.append(["--model", old.model])
    if old.secret and new.secret is None:
        options.append(["--secret", f"{old.secret}@{old.secret_owner}"])
    if old.ca_pem and new.ca is None:
        options.append(["--ca", "FILE"])
    if old.timeout_seconds != TIMEOUT_SECONDS and new.timeout_seconds == TIMEOUT_SECONDS:
        options.append(["--timeout", f"{old.timeout_seconds:g}s"])
    return options
