"""The options for the limits of a gateway key, and their description."""

from __future__ import annotations

import re
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Literal, TypedDict

from cyclopts import Parameter

from gpulayer.model.errors import InvalidRequest

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.access import ListedToken

_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9}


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
            limits["requests_per_minute"] = _count("--rpm", self.rpm)
        if self.tpm is not None:
            limits["tokens_per_minute"] = _count("--tpm", self.tpm)
        if self.concurrency is not None:
            limits["concurrent_requests"] = _count("--concurrency", self.concurrency)
        if self.budget is not None:
            tokens, _, period = self.budget.partition("/")
            limits["budget_tokens"] = _count("--budget", tokens)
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


def _count(option: str, text: str) -> int:
    found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9}(?=[kmbg]))?)([kmbg]?)", text.strip().lower())
    value = Decimal(found[1]) * _FACTORS[found[2]] if found else None
    if value is None or value % 1:
        problem = "cannot be negative" if text.startswith("-") else "is not a whole number"
        raise InvalidRequest(
            f"{option} {text:.40} {problem}", hint="use a number such as 60, 50k or 2M, or 0 for no limit"
        )
    return int(value)


def limits_text(token: ListedToken) -> str:
    if not (limits := token.get("limits")):  # absent from the responses of earlier releases
        return ""
    spent = token["tokens_today"] if limits["budget_period"] == "day" else token["tokens_this_month"]
    parts = (
        limits["requests_per_minute"] and f"{limits['requests_per_minute']} requests/min",
        limits["tokens_per_minute"] and f"{limits['tokens_per_minute']} tokens/min",
        limits["concurrent_requests"] and f"{limits['concurrent_requests']} at a time",
        limits["budget_tokens"] and f"{spent} of {limits['budget_tokens']} tokens/{limits['budget_period']}",
        limits["models"] and f"models {' '.join(limits['models'])}",
        limits["background"] and "background",
    )
    return ", ".join(str(part) for part in parts if part)
