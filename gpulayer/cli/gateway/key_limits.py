"""The options for the limits of a gateway key, and their description."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Literal, TypedDict

from cyclopts import Parameter

from gpulayer.cli.render import utc
from gpulayer.cli.scheduling.limit_options import parse_amount
from gpulayer.model.errors import InvalidRequest
lazy from gpulayer.wire.api.limits import LimitsJson
lazy from gpulayer.wire.api.responses.access import AgentJson, ListedToken
lazy from gpulayer.wire.api.responses.allowance import AllowanceJson


class GivenLimits(TypedDict, total=False):
    requests_per_minute: int
    tokens_per_minute: int
    concurrent_requests: int
    budget_tokens: int
    budget_period: Literal["day", "month"]
    models: list[str]
    background: bool


@Parameter(name="*", group="Limits of a key")
@dataclass(frozen=True, kw_only=True)
class LimitOptions:
    rpm: str | None = None
    """Requests per minute. 0 removes the limit, as for the next three."""
    tpm: str | None = None
    """Input and output tokens per minute, such as 50k."""
    concurrency: str | None = None
    """Requests at the same time."""
    budget: str | None = None
    """Tokens per UTC day or month, such as 2M/day or 50M/month."""
    model: Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)] = ()
    """Allow only this model or route. Repeat it for more, or give '' for all."""
    background: bool | None = None
    """Use only capacity that other keys leave, and start no replica."""

    def given(self) -> GivenLimits:
        limits: GivenLimits = {}
        if self.rpm is not None:
            limits["requests_per_minute"] = parse_amount("--rpm", self.rpm)
        if self.tpm is not None:
            limits["tokens_per_minute"] = parse_amount("--tpm", self.tpm)
        if self.concurrency is not None:
            limits["concurrent_requests"] = parse_amount("--concurrency", self.concurrency)
        if self.budget is not None:
            tokens, _, period = self.budget.partition("/")
            limits["budget_tokens"] = parse_amount("--budget", tokens)
            if period in ("day", "month"):
                limits["budget_period"] = "day" if period == "day" else "month"
            elif period or limits["budget_tokens"]:
                raise InvalidRequest(
                    f"--budget {self.budget:.40} needs /day or /month", hint="use, for example, 2M/day"
                )
        if self.model:
            limits["models"] = [] if self.model == ("",) else list(self.model)
        if self.background is not None:
            limits["background"] = self.background
        return limits


NO_LIMITS = LimitOptions()


def limits_text(token: ListedToken) -> str:
    if not (limits := token["limits"]):
        return ""
    return _text(limits, token["tokens_today"] if limits["budget_period"] == "day" else token["tokens_this_month"])


def allowance_lines(allowance: AllowanceJson, authority_path: Callable[[], str]) -> list[str]:
    """Return the models that the caller's keys open, and the limits of those keys together."""
    lines = []
    limits = allowance["limits"]
    if names := [model["name"] for model in allowance["models"]]:
        lines.append(f"models: {', '.join(names)}" + (f" at {allowance['base_url']}" if allowance["base_url"] else ""))
        if allowance["needs_cluster_ca"]:
            lines.append(f"clients must trust the cluster's CA: {authority_path()}")
    if limits is not None:
        spent = allowance["tokens_today"] if limits["budget_period"] == "day" else allowance["tokens_this_month"]
        lines.append(f"limits of all your keys: {_text(limits, spent)}" + (" used" if limits["budget_tokens"] else ""))
    if (left := allowance.get("outside_budget_left")) is not None:
        lines.append(f"left for providers outside the cluster this month: {left} tokens")
    if agent := allowance.get("agent"):
        lines.append(f"this token: {agent_text(agent)}")
    if budget := allowance.get("gpu_budget"):
        left_text = f"{_hours(budget['gpu_hours_left'])} of {budget['gpu_hours']:.10g} left"
        warning = "; new work waits when they are spent" if budget["low"] else ""
        lines.append(f"GPU-hours of {allowance['name']}: {left_text} until {utc(budget['renews_at_utc'])}{warning}")
    return lines


def agent_text(agent: AgentJson) -> str:
    if agent["gpu_hours_left"] is None:
        hours = f"{_hours(agent['gpu_hours_used'])} GPU-hours used, without a limit"
    else:
        hours = f"{_hours(agent['gpu_hours_left'])} of {agent['gpu_hours']:.10g} GPU-hours left"
    return f"{hours}; secrets: {', '.join(agent['secrets']) or 'none'}"


def _hours(hours: float) -> str:
    return f"{round(hours, 3 if hours < 10 else 1):.10g}"


def _text(limits: LimitsJson, spent: int | None) -> str:
    parts = (
        limits["requests_per_minute"] and f"{limits['requests_per_minute']} requests/min",
        limits["tokens_per_minute"] and f"{limits['tokens_per_minute']} tokens/min",
        limits["concurrent_requests"] and f"{limits['concurrent_requests']} at a time",
        limits["budget_tokens"] and f"{spent} of {limits['budget_tokens']} tokens/{limits['budget_period']}",
        limits["models"] and f"models {' '.join(limits['models'])}",
        limits["background"] and "background",
    )
    return ", ".join(str(part) for part in parts if part)
