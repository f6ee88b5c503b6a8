"""The methods of `Client` for keys, their limits and token counts. cluster_calls.py has the rules."""

from collections.abc import Iterable
from typing import Literal

from gpulayer.client.methods.calls import Call, get, path_of, post, segment
lazy from gpulayer.wire.api.responses.access import ListedToken
lazy from gpulayer.wire.api.responses.allowance import AllowanceJson
lazy from gpulayer.wire.api.responses.inference import RecentRequestsJson, TokenUsageJson


def names_of(given: str | Iterable[str]) -> list[str]:
    return [given] if isinstance(given, str) else list(given)


def update_token(
    self: object,
    token_id: str,
    *,
    requests_per_minute: int | None = None,
    tokens_per_minute: int | None = None,
    concurrent_requests: int | None = None,
    budget_tokens: int | None = None,
    budget_period: Literal["day", "month"] | None = None,
    models: str | Iterable[str] | None = None,
    background: bool | None = None,
    label: str | None = None,
) -> Call[ListedToken]:
    """Change a gateway key's label or limits, and return the key as `tokens()` does. 0 or () removes a limit."""
    body = {
        "requests_per_minute": requests_per_minute,
        "tokens_per_minute": tokens_per_minute,
        "concurrent_requests": concurrent_requests,
        "budget_tokens": budget_tokens,
        "budget_period": budget_period,
        "models": None if models is None else names_of(models),
        "background": background,
        "label": label,
    }
    return post(f"/v1/tokens/{segment(token_id, 'token')}", body)


def extend_token(
    self: object, token_id: str, *, gpu_hours: float | None = None, lasts_seconds: float | None = None
) -> Call[ListedToken]:
    """Raise the limits of your agent's token. `gpu_hours` is the new total, and `lasts_seconds` counts from now."""
    body = {"gpu_hours": gpu_hours, "lasts_seconds": lasts_seconds}
    return post(f"/v1/tokens/{segment(token_id, 'token')}/extend", body)


def allowance(self: object) -> Call[AllowanceJson]:
    """Return the `models` that the caller's keys open, the caller's `limits`, and `budget_left`."""
    return get("/v1/allowance")


def token_usage(
    self: object,
    *,
    since_utc: float | None = None,
    until_utc: float | None = None,
    by: str | Iterable[str] = ("owner", "model"),
) -> Call[TokenUsageJson]:
    """Return the models' tokens (default: in the last 7 days): `rows`, and their `total`.

    `by` groups by `key`, `owner`, `model`, `hour` or `day`.
    """
    return get(path_of("/v1/usage/tokens", since_utc=since_utc, until_utc=until_utc, by=",".join(names_of(by))))


def recent_requests(
    self: object,
    *,
    match: str | None = None,
    since_utc: float | None = None,
    until_utc: float | None = None,
    limit: int = 100,
) -> Call[RecentRequestsJson]:
    """Return the gateways' newest `requests`, and the nodes that are `missing`. Only an admin gets those of others.

    `match` is a whole id, owner, key id, address, model or target, or an outcome such as `failed`.
    """
    return get(path_of("/v1/usage/requests", match=match, since_utc=since_utc, until_utc=until_utc, limit=limit))
