"""Admit a request under its key's limits, and charge a model's tokens when it ends. No I/O."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from gpulayer.core.gateway.limits import Exceeded, Limiter, Meter
from gpulayer.core.gateway.traffic import ModelMeter
from gpulayer.gateway.replies import Refusal
from gpulayer.model.gateway import GatewayKey
from gpulayer.model.ids import JobId
from gpulayer.model.traffic import ModelTraffic
from gpulayer.model.units import format_duration

_REQUESTS = (
    b"X-Ratelimit-Limit-Requests: %d\r\nX-Ratelimit-Remaining-Requests: %d\r\nX-Ratelimit-Reset-Requests: %ds\r\n"
)
_TOKENS = _REQUESTS.replace(b"Requests", b"Tokens")


class Metering:
    def __init__(self, worker: str) -> None:
        self.limiter = Limiter(worker)
        self._models: dict[tuple[JobId, str], ModelMeter] = {}

    def admit(self, key: GatewayKey, now: float, *, uses_tokens: bool) -> Meter | None:
        """Count a request, and return its key's meter if it has limits. Raises Refusal."""
        meter = self.limiter.meters.get(key.id)
        if meter is None or (exceeded := meter.admit(now, time.time(), uses_tokens=uses_tokens)) is None:
            return meter
        raise _refusal(key, meter, exceeded, now)

    def check_any(self, keys: Sequence[GatewayKey], now: float, *, uses_tokens: bool) -> None:
        """Raise Refusal if `admit` would, whichever of a request's keys pays for it. Count nothing."""
        refusals = []
        for key in keys:
            meter = self.limiter.meters.get(key.id)
            if meter is None or (exceeded := meter.exceeded(now, time.time(), uses_tokens)) is None:
                return
            refusals.append(_refusal(key, meter, exceeded, now))
        if refusals:
            raise refusals[0]

    def charge(
        self, key: GatewayKey | None, job: JobId, model: str, tokens: tuple[int, int, int, bool], now: float
    ) -> ModelMeter:
        """Count the result of a Tally, and return the model's meter."""
        input, cached, output, is_estimate = tokens
        account = ("", "", model, job) if key is None else (key.id, key.rules.owner, model, job)
        self.limiter.count(account, input, cached, output, is_estimate, now)
        if (meter := self._models.get((job, model))) is None:
            meter = self._models[job, model] = ModelMeter()
        meter.input += input
        meter.cached += cached
        meter.output += output
        meter.estimates += is_estimate
        return meter

    def take_models(self) -> dict[JobId, dict[str, ModelTraffic]]:
        """Return the models' traffic since the previous call."""
        taken: dict[JobId, dict[str, ModelTraffic]] = {}
        meters: Mapping[tuple[JobId, str], ModelMeter] = self._models
        for (job, model), meter in meters.items():
            taken.setdefault(job, {})[model] = meter.traffic()
        self._models = {}
        return taken


def _refusal(key: GatewayKey, meter: Meter, exceeded: Exceeded, now: float) -> Refusal:
    limit, seconds, headers = getattr(meter.limits, exceeded.limit), exceeded.retry_seconds, limit_headers(meter, now)
    if exceeded.limit == "budget_tokens":
        text = f"this key has spent its budget of {limit} tokens per {meter.limits.budget_period}"
        hint = f"it is renewed in {format_duration(seconds)}; to raise it, use gpulayer token update {key.id}"
        # OpenAI's and Anthropic's clients would otherwise retry.
        return Refusal(429, "insufficient_quota", text, hint, seconds, headers + b"X-Should-Retry: false\r\n")
    text = f"this key has reached its limit of {limit} {exceeded.limit.replace('_', ' ')}"
    return Refusal(429, "rate_limit_exceeded", text, f"try again in {seconds}s", seconds, headers)


def limit_headers(meter: Meter, now: float) -> bytes:
    """Return OpenAI's headers for the key's rates: each limit, what is left, and when all of it is back."""
    headers = b""
    for bucket, lines in ((meter.requests, _REQUESTS), (meter.tokens, _TOKENS)):
        if bucket is not None:
            most, left = bucket.per_minute, bucket.left(now)
            headers += lines % (most, int(left) if left > 0 else 0, -int((left - most) * 60 // most))
    return headers
