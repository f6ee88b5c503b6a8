"""The JSON of schedules, destinations, routes and limits: in their own requests, and in a cluster's description."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta, Struct

from gpulayer.model.access.owners import OWNER_PATTERN, USER_PATTERN
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import checked_name
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import SECRET_NAME_PATTERN
from gpulayer.model.scheduling.owner_limits import LIFTED, LIMITS
from gpulayer.model.scheduling.team import HOSTS_MAX, MEMBERS_MAX
from gpulayer.model.serving.model_route import TARGETS_MAX, WEIGHT_MAX, ModelRoute
from gpulayer.model.serving.url_target import (
    CA_BYTES_MAX,
    TIMEOUT_SECONDS,
    TIMEOUT_SECONDS_MAX,
    UrlTarget,
    is_url,
    parsed_url,
)
from gpulayer.model.state.notification import KINDS, TROUBLE, Destination, Format
from gpulayer.model.units import DURATION_MAX, MILLI
from gpulayer.wire.api.fields import Fields, Json, invalid
from gpulayer.wire.api.job_spec import spec_to_json
from gpulayer.wire.api.limits import ModelName
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.schema import doc

SECTIONS = ("limits", "quotas", "teams", "notifications", "services", "schedules", "routes")
"""The parts of a description that have named objects, in the order in which they are applied."""
LABEL = re.compile(r"[!-~]{1,256}")
SetName: TypeAlias = Annotated[
    str,
    Meta(pattern="^[A-Za-z0-9_.-]{1,63}$"),
    doc("The name under which the cluster remembers what this description has created."),
    hint("use 1 to 63 letters, digits, dots, hyphens and underscores"),
]
# The year 2200.
Utc: TypeAlias = Annotated[float, Meta(ge=0, le=7_258_118_400)]
Owner: TypeAlias = Annotated[str, Meta(pattern=f"^{OWNER_PATTERN.pattern}$"), hint("use a user's name, such as alice")]
_User: TypeAlias = Annotated[str, Meta(pattern=f"^{USER_PATTERN.pattern}$"), hint("use a user's name, such as alice")]
_Text: TypeAlias = Annotated[str, Meta(max_length=200)]
_URL = re.compile(r"https?://[^\s/?#@\x00-\x1f]+([/?][!-~]*)?")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\r\n]+-----END CERTIFICATE-----")


class ScheduleRequestBody(Struct, frozen=True):
    spec: Annotated[dict[str, Any], doc("The batch job, as in POST /v1/jobs. Its name is the schedule's.")]
    cron: Annotated[_Text, doc("Minute, hour, day, month and weekday; or a name such as @hourly or @daily.")]
    timezone: Annotated[_Text, doc("An IANA name, such as Europe/Berlin.")] = "UTC"
    begin_utc: Annotated[Utc, doc("No earlier time is due.")] = 0.0


class Whose(Struct, frozen=True):
    """The owner that a description names, for one job or for all. A job of a `user` also runs under their account."""

    owner: Owner | None = None
    user: _User | None = None


class DescribedSchedule(ScheduleRequestBody, frozen=True):
    owner: Owner | None = None
    user: _User | None = None
    paused: bool | None = None


class DescribedService(Struct, frozen=True):
    spec: dict[str, Any]
    owner: Owner | None = None
    user: _User | None = None
    paused: bool | None = None
    min_healthy_seconds: Annotated[float, Meta(ge=0, le=DURATION_MAX)] | None = None
    """As in an update. The cluster does not store it."""
    plan_request: _Text = ""
    """For a model: as POST /v1/apply/plans has returned it."""
    declaration: _Text = ""
    """For a model: a digest of what the user wrote."""


class DescribedTeam(Struct, frozen=True):
    """None keeps a list."""

    members: Annotated[tuple[_Text, ...], Meta(min_length=0, max_length=MEMBERS_MAX)] | None = None
    nodes: Annotated[tuple[_Text, ...], Meta(min_length=0, max_length=HOSTS_MAX)] | None = None


class DestinationRequestBody(Struct, frozen=True):
    webhook: Annotated[Annotated[str, Meta(max_length=2000)] | None, doc("Where to post. Every admin can read it.")] = (
        None
    )
    webhook_secret: Annotated[
        _Text | None, doc("Instead of `webhook`: the name of the caller's secret that holds it.")
    ] = None
    format: Format = "json"
    signing_secret: Annotated[_Text | None, doc("The name of the secret that signs requests. Required for json.")] = (
        None
    )
    events: Annotated[
        Annotated[tuple[Literal[KINDS], ...], Meta(min_length=0, max_length=50)] | None,  # type: ignore[valid-type]
        doc("The kinds to send from the whole cluster. Default: those that mean trouble."),
    ] = None

    def named(self, name: str, owner: str) -> Destination:
        """Raises InvalidRequest, which never quotes the URL."""
        if (self.webhook is None) == (self.webhook_secret is None):
            raise invalid(
                "webhook", "give either it, or the secret that holds it", "a URL of Slack belongs in a secret"
            )
        if self.webhook is not None and not _URL.fullmatch(self.webhook):
            raise invalid("webhook", "is not an http or https URL without a password", "keep such a URL in a secret")
        if self.format == "json" and not self.signing_secret:
            advice = "store a random text with gpulayer secret set NAME, and give that name"
            raise invalid("signing_secret", "is required for the format json", advice)
        return Destination(
            name=checked_name(name),
            format=self.format,
            webhook=self.webhook or "",
            webhook_secret=self.webhook_secret or "",
            signing_secret=self.signing_secret or "",
            owner=owner,
            events=TROUBLE if self.events is None else tuple(each for each in KINDS if each in self.events),
        )


class DescribedDestination(DestinationRequestBody, frozen=True):
    owner: Owner | None = None


class TargetBody(Struct, frozen=True):
    name: Annotated[
        ModelName, doc("A route, a served model, a service that has models, or a URL. NAME@OWNER selects by owner.")
    ]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX), hint("use a whole number from 0 on, such as a percentage")] = 1


class UrlSettingsBody(Struct, frozen=True):
    url: Annotated[ModelName, doc("One of the route's targets or fallbacks: the base URL of a server.")]
    model: Annotated[ModelName | None, doc("The server's name for the model. Default: the route's name.")] = None
    secret: Annotated[
        _Text | None, doc("The secret that holds the server's key: NAME for one of the caller, or NAME@OWNER.")
    ] = None
    ca: Annotated[
        Annotated[str, Meta(max_length=CA_BYTES_MAX)] | None,
        doc("The certificates to trust instead of the system's, in PEM."),
    ] = None
    timeout_seconds: Annotated[
        float, Meta(ge=1, le=TIMEOUT_SECONDS_MAX), doc("How long the server may stay silent.")
    ] = TIMEOUT_SECONDS

    def target(self, route: str, caller: str, old: UrlTarget | None) -> UrlTarget:
        """`old` is what the route has for this URL. A secret of the same name keeps its owner."""
        base = parsed_url(self.url)
        secret, _, owner = (self.secret or "").partition("@")
        if self.secret is not None and not re.fullmatch(SECRET_NAME_PATTERN, secret):
            raise invalid("secret", "is not the name of a secret", "store the key with gpulayer secret set NAME")
        if secret and not owner:
            owner = old.secret_owner if old is not None and old.secret == secret else caller
        # Only the certificates, so that a file which also has a private key is not stored whole.
        ca_pem = "".join(f"{each}\n" for each in _CERTIFICATE.findall(self.ca or ""))
        if self.ca is not None and not ca_pem:
            raise invalid("ca", "has no certificate", "give the certificate of the server's CA, in PEM")
        if ca_pem and not base.is_tls:
            raise invalid("ca", "has no effect on an http:// URL", "use https://")
        return UrlTarget(
            url=self.url,
            model=self.model or route,
            secret=secret,
            secret_owner=owner,
            ca_pem=ca_pem,
            has_query=bool(base.query),
            timeout_seconds=self.timeout_seconds,
        )


class RouteRequestBody(Struct, frozen=True):
    name: Annotated[ModelName, doc("The model that clients ask for.")]
    targets: Annotated[tuple[TargetBody, ...], Meta(min_length=1, max_length=TARGETS_MAX)]
    fallbacks: Annotated[tuple[ModelName, ...], Meta(min_length=0, max_length=TARGETS_MAX)] = ()

    shared: Annotated[bool, doc("Let every user's own keys open its targets, except private services.")] = False
    urls: Annotated[
        tuple[UrlSettingsBody, ...], Meta(min_length=0, max_length=2 * TARGETS_MAX), doc("The settings of its URLs.")
    ] = ()

    def route(self, caller: str, old: ModelRoute | None) -> ModelRoute:
        """`old` is the route that it replaces. Raises InvalidRequest."""
        targets = tuple((each.name, each.weight) for each in self.targets)
        urls = [each for each in dict.fromkeys((*dict(targets), *self.fallbacks)) if is_url(each)]
        settings = {each.url: each for each in self.urls}
        if len(settings) < len(self.urls) or not settings.keys() <= set(urls):
            raise invalid("urls", "has a URL twice, or one that is no target", "add it to the targets or the fallbacks")
        # Before routes had URLs, this could only be the name of a served model. It keeps that meaning.
        local = () if old is None else [each for each in (*dict(old.targets), *old.fallbacks) if not old.url_of(each)]
        bodies = [settings.get(url) or UrlSettingsBody(url) for url in urls if url in settings or url not in local]
        found = tuple(each.target(self.name, caller, None if old is None else old.url_of(each.url)) for each in bodies)
        return ModelRoute(name=self.name, targets=targets, fallbacks=self.fallbacks, is_shared=self.shared, urls=found)


def route_to_json(route: ModelRoute) -> Json:
    """Return a route as a description has it, without its defaults."""
    urls = [
        {"url": each.url, "model": each.model}
        | ({"secret": f"{each.secret}@{each.secret_owner}"} if each.secret else {})
        | ({"ca": each.ca_pem} if each.ca_pem else {})
        | ({"timeout_seconds": each.timeout_seconds} if each.timeout_seconds != TIMEOUT_SECONDS else {})
        for each in route.urls
    ]
    targets = [{"name": name, "weight": weight} for name, weight in route.targets]
    found: Json = {"targets": targets, "fallbacks": list(route.fallbacks), "shared": route.is_shared, "urls": urls}
    return {key: value for key, value in found.items() if value}


def limits_from_json(document: object) -> dict[str, float | None]:
    """Read limits. Null removes one, and "unlimited" exempts an owner from the one for everyone."""
    fields = Fields(document, tuple(LIMITS), "limits")
    found = dict[str, float | None]()
    for key, limit in LIMITS.items():
        if not fields.given(key):
            found |= {key: None} if fields.has(key) else {}
        elif fields.raw(key) == "unlimited":
            found[key] = LIFTED
        elif limit.kind in ("count", "size", "amount"):
            found[key] = float(fields.whole(key, int(limit.least), int(limit.most)))
        elif limit.kind == "gpus":
            found[key] = round(fields.number(key, limit.least, limit.most) * MILLI) / MILLI
        else:
            found[key] = float(fields.number(key, limit.least, limit.most))
    return found


def limits_to_json(limits: Mapping[str, float]) -> dict[str, float | str]:
    return {key: _limit_to_json(limits[key]) for key in LIMITS if key in limits}


def _limit_to_json(value: float) -> float | str:
    if value == LIFTED:
        return "unlimited"
    is_whole = value == int(value)
    return int(value) if is_whole else value


def short_json(spec: JobSpec) -> Json:
    """Return a specification without the keys that have their defaults."""
    kind = spec.kind
    return spec_to_json(spec, [each for each in OPTIONS.values() if each.value_in(spec) != each.default_for(kind)])


def checked_label(label: str) -> str:
    if not LABEL.fullmatch(label):
        raise InvalidRequest(f"{label!r:.80} is not a valid name", hint="use 1 to 256 ASCII characters, without spaces")
    return label
