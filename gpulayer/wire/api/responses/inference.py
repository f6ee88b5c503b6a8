"""The responses about token counts, routes and the playground."""

from typing import Annotated, NotRequired, TypedDict

from gpulayer.model.serving.request_record import RequestOutcome
from gpulayer.wire.api.schema import Count, Utc, doc


class TokenCounts(TypedDict):
    requests: Count
    input_tokens: Annotated[Count, doc("Including the cached ones.")]
    cached_tokens: Count
    output_tokens: Count
    estimated_requests: Annotated[Count, doc("The requests whose tokens the gateway had to estimate.")]
    gpu_hours: Annotated[float | None, doc("Each service's GPU time, divided by tokens. Null by hour or day.")]
    gpu_hours_per_million_tokens: Annotated[float | None, doc("Of input and output together.")]


class TokenRow(TokenCounts):
    key: Annotated[str | None, doc("The key's id. Null unless grouped by it, like the others; empty without a key.")]
    label: Annotated[str | None, doc("The key's label, if it still exists and the caller may list it.")]
    owner: Annotated[str | None, doc("The key's owner.")]
    model: Annotated[str | None, doc("The model that has answered, and not the name of a route.")]
    since_utc: Annotated[Utc | None, doc("The start of the hour or the day.")]


class TokenUsageJson(TypedDict):
    since_utc: Annotated[Utc, doc("The window, widened to the hours or days in which counts are kept.")]
    until_utc: Utc
    columns: Annotated[list[str], doc("The keys by which the rows are grouped.")]
    rows: Annotated[list[TokenRow], doc("The largest first.")]
    total: TokenCounts


class RequestMove(TypedDict):
    target: str
    reason: str


class RecentRequest(TypedDict):
    id: Annotated[str, doc("As in the X-Request-Id header.")]
    ended_at_utc: Utc
    node: Annotated[str, doc("The node whose gateway has received it.")]
    outcome: RequestOutcome
    status: Annotated[int | None, doc("Null if the client has left before the response.")]
    owner: str | None
    key: Annotated[str | None, doc("The key's id.")]
    address: NotRequired[Annotated[str | None, doc("The IP address of the caller, or of its proxy.")]]
    forwarded_for: NotRequired[Annotated[str | None, doc("The last address in X-Forwarded-For. It is not verified.")]]
    model: Annotated[str | None, doc("The route or the model that it has named.")]
    target: Annotated[str | None, doc("The last service, or the host of the last URL.")]
    replica: int | None
    held_seconds: Annotated[float, doc("How long it has waited at the gateway for a replica or a slot.")]
    first_token_seconds: Annotated[float | None, doc("From its arrival to the first byte of the answer.")]
    seconds: float
    input_tokens: Count | None
    cached_tokens: Count | None
    output_tokens: Count | None
    is_estimate: bool
    reason: Annotated[str | None, doc("Why it has failed or was refused.")]
    finish_reason: NotRequired[Annotated[str | None, doc("Why the model has stopped, such as stop or length.")]]
    moves: Annotated[list[RequestMove], doc("The targets that it has left, in order.")]


class RecentRequestsJson(TypedDict):
    requests: Annotated[list[RecentRequest], doc("The newest first.")]
    missing: Annotated[list[str], doc("The nodes that have not responded, or whose version keeps no records.")]


class RouteTarget(TypedDict):
    name: str
    weight: Count


class RecentTraffic(TypedDict):
    seconds: float
    requests: Count
    errors: Annotated[Count, doc("Including the failed attempts that went on to another target.")]
    latency_p50_seconds: float | None
    latency_p95_seconds: float | None
    first_byte_p50_seconds: float | None


class RouteService(TypedDict):
    job_id: str
    job: str
    owner: NotRequired[str]
    model: str
    share: Annotated[float, doc("Of the route's requests. 0 for a fallback.")]
    traffic: Annotated[RecentTraffic | None, doc("All recent requests of the service, also those not for this route.")]


class RouteUrl(TypedDict):
    url: str
    model: Annotated[str, doc("The name by which the server knows the model.")]
    share: Annotated[float, doc("Of the route's requests. 0 for a fallback.")]
    secret: Annotated[str | None, doc("The name of the secret that holds the server's key.")]
    owner: Annotated[str | None, doc("The owner of that secret.")]
    has_own_ca: Annotated[bool, doc("Its certificate is checked against a given CA, instead of the system's.")]
    timeout_seconds: float
    traffic: NotRequired[RecentTraffic | None]


class RouteUrlSettings(TypedDict):
    url: str
    model: str
    secret: NotRequired[Annotated[str, doc("As NAME@OWNER.")]]
    ca: NotRequired[str]
    timeout_seconds: NotRequired[float]


class RouteJson(TypedDict):
    name: str
    targets: list[RouteTarget]
    fallbacks: list[str]
    services: Annotated[list[RouteService], doc("The services to which it leads now.")]
    missing: Annotated[list[str], doc("The targets and fallbacks that no longer exist, and are skipped.")]
    shared: NotRequired[Annotated[bool, doc("Every user's own keys open its targets, except private services.")]]
    leaves_cluster: NotRequired[Annotated[bool, doc("It can send a prompt to a URL, also through another route.")]]
    urls: NotRequired[Annotated[list[RouteUrl], doc("The servers outside the cluster to which it leads now.")]]
    url_settings: NotRequired[
        Annotated[list[RouteUrlSettings], doc("In an admin's list: the `urls` with which to set the route again.")]
    ]
    notes: NotRequired[Annotated[list[str], doc("When it is set: consequences that may be unexpected.")]]
    warning: NotRequired[Annotated[str, doc("The options that a replacement has dropped, and how to restore them.")]]
    redirected: NotRequired[
        Annotated[list[str], doc("When it is created: the routes with a target of its name, which now follow it.")]
    ]


class RoutesJson(TypedDict):
    routes: list[RouteJson]
