"""Admit a request under the limits of its key and the key's owner, and charge a model's tokens when it ends. No I/O."""

import time
from collections.abc import Mapping, Sequence

from gpulayer.core.gateway.limits import Bucket, Exceeded, KeyMeters, Limiter
from gpulayer.core.gateway.traffic import ModelMeter
from gpulayer.gateway.http.replies import Refusal
from gpulayer.model.ids import JobId
from gpulayer.model.scheduling.owner_limits import LIMITS, OUTSIDE_BUDGET
from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.model.serving.traffic import ModelTraffic
from gpulayer.model.units import format_duration

_REQUESTS = (
    b"X-Ratelimit-Limit-Requests: %d\r\nX-Ratelimit-Remaining-Requests: %d\r\nX-Ratelimit-Reset-Requests: %ds\r\n"
)
_TOKENS = _REQUESTS.replace(b"Requests", b"Tokens")


class Metering:
    def __init__(self, worker: str) -> None:
        self.limiter = Limiter(worker)
        self._models: dict[tuple[JobId, str], ModelMeter] = {}

    def admit(self, key: GatewayKey, now: float, *, is_model: bool, uses_tokens: bool) -> KeyMeters | None:
        """Count a request, and return its meters if any limit applies. Raises Refusal."""
        meters = (self.limiter.of_key if is_model else self.limiter.of_key_for_apps).get(key.id)
        if meters is None or (exceeded := meters.admit(now, time.time(), uses_tokens=uses_tokens)) is None:
            return meters
        raise _refusal(key, meters, exceeded, now)

    def recheck(self, key: GatewayKey, admitted: KeyMeters | None, now: float) -> None:
        """Raise Refusal if the tokens have run out while an admitted request for a model has waited."""
        # A limit may have been set or removed meanwhile.
        meters = self.limiter.of_key.get(key.id)
        if meters is not None and (exceeded := meters.out_of_tokens(now, time.time())) is not None:
            raise _refusal(key, meters, exceeded, now)

    def why_not_outside(self, key: GatewayKey, now: float) -> Refusal | None:
        """Return the refusal for a request to a URL, if the key's owner has spent the budget for those."""
        owner = key.rules.owner
        if key.stays_inside:
            text = "this model is outside the cluster, and the outside budget of this key's owner is 0"
            return Refusal(403, "permission_denied", text, "use one of the cluster's own models")
        meter = self.limiter.outside_of(owner)
        if meter is None or (exceeded := meter.out_of_tokens(now, time.time())) is None:
            return None
        budget = meter.limits.tokens_per_month
        text = f"the keys of {owner} have spent their budget of {budget} tokens per month outside the cluster"
        hint = (
            f"the cluster's own models still answer; it is renewed in {format_duration(exceeded.retry_seconds)}; "
            f"an admin can raise it: gpulayer policy set --owner {owner} --outside-budget TOKENS"
        )
        return Refusal(429, "insufficient_quota", text, hint, exceeded.retry_seconds, b"X-Should-Retry: false\r\n")

    def check_any(self, keys: Sequence[GatewayKey], now: float, *, is_model: bool, uses_tokens: bool) -> None:
        """Raise Refusal if `admit` would, whichever of a request's keys pays for it. Count nothing."""
        refusals = []
        for key in keys:
            meters = (self.limiter.of_key if is_model else self.limiter.of_key_for_apps).get(key.id)
            if meters is None or (exceeded := meters.exceeded(now, time.time(), uses_tokens)) is None:
                return
            refusals.append(_refusal(key, meters, exceeded, now))
        if refusals:
            raise refusals[0]

    def allowance(self, key: GatewayKey, now: float) -> dict[str, object]:
        """Return what a key's holder has left: each limit that applies, and the least of the budgets."""
        of_key = self.limiter.of_key.get(key.id)
        meters = () if of_key is None else of_key.meters
        now_utc = time.time()
        budgets = [budget for meter in meters if (budget := meter.budget(now_utc)) is not None]
        tightest = min(budgets, key=lambda budget: (budget.left, -budget.renews_at_utc), default=None)
        limits = [
            {"of": "owner" if meter.owner else "key", "name": name, "limit": most, "left": max(0, int(left))}
            for meter in meters
            for name, most, left in meter.remaining(now, now_utc)
        ]
        outside = self.limiter.outside_of(key.rules.owner)
        if outside is not None and (budget := outside.budget(now_utc)) is not None:
            limits.append({"of": "owner", "name": OUTSIDE_BUDGET, "limit": budget.tokens, "left": budget.left})
        return {
            "id": key.id,
            "owner": key.rules.owner or None,
            "expires_at_utc": key.expires_at_utc,
            "budget_left": None if tightest is None else tightest.left,
            "budget_renews_at_utc": None if tightest is None else tightest.renews_at_utc,
            "limits": limits,
        }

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
        if is_estimate:
            meter.estimates += 1
        return meter

    def take_models(self) -> dict[JobId, dict[str, ModelTraffic]]:
        """Return the models' traffic since the previous call."""
        taken: dict[JobId, dict[str, ModelTraffic]] = {}
        meters: Mapping[tuple[JobId, str], ModelMeter] = self._models
        for (job, model), meter in meters.items():
            taken.setdefault(job, {})[model] = meter.traffic()
        self._models = {}
        return taken


def _refusal(key: GatewayKey, meters: KeyMeters, exceeded: Exceeded, now: float) -> Refusal:
    owner = exceeded.meter.owner
    seconds = exceeded.retry_seconds
    headers = limit_headers(meters, now)
    limit = f"{getattr(exceeded.meter.limits, exceeded.limit)} {exceeded.limit.replace('_', ' ')}"
    if exceeded.limit not in ("tokens_per_day", "tokens_per_month"):
        text = f"the keys of {owner} have reached their" if owner else "this key has reached its"
        return Refusal(
            429, "rate_limit_exceeded", f"{text} limit of {limit}", f"try again in {seconds}s", seconds, headers
        )
    if owner:
        text = f"the keys of {owner} have spent their budget of {limit}"
        remedy = f"an admin can raise it: gpulayer policy set --owner {owner} --{LIMITS[exceeded.limit].option} TOKENS"
    else:
        text = f"this key has spent its budget of {limit}"
        remedy = f"to raise it, use gpulayer token update {key.id}"
    hint = f"it is renewed in {format_duration(seconds)}; {remedy}"
    # OpenAI's and Anthropic's clients would otherwise retry.
    return Refusal(429, "insufficient_quota", text, hint, seconds, headers + b"X-Should-Retry: false\r\n")


def limit_headers(meters: KeyMeters, now: float) -> bytes:
    """Return OpenAI's headers for the rates that have the least left: the limit, the rest, and when all is back."""
    first = meters.meters[0]
    last = meters.meters[-1]
    requests = first.requests
    tokens = first.tokens
    if last is not first:
        requests = _emptier(requests, last.requests, now)
        tokens = _emptier(tokens, last.tokens, now)
    headers = b""
    for bucket, lines in ((requests, _REQUESTS), (tokens, _TOKENS)):
        if bucket is not None:
            most = bucket.per_minute
            left = bucket.left(now)
            headers += lines % (most, int(left) if left > 0 else 0, -int((left - most) * 60 // most))
    return headers


def _emptier(first: Bucket | None, second: Bucket | None, now: float) -> Bucket | None:
    if first is None or second is None:
        return first or second
    return first if first.left(now) <= second.left(now) else second
