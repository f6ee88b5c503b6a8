"""Tell a client why no replica became ready while its request was held, and when to try again. No I/O."""

from gpulayer.gateway.http.replies import RETRY_AFTER_SECONDS, Refusal
from gpulayer.model.serving.gateway import Route
from gpulayer.model.units import format_duration

# While a service waits for room for an unknown time. The leader keeps it awake for 30 s after a refusal, so a client
# that retries after this long still counts as waiting.
UNKNOWN_WAIT_RETRY_SECONDS = 25


def timed_out(route: Route, waited: float, expected_wait: int | None, hint: str) -> Refusal:
    spec = route.service
    text = f"no replica of {spec.name} became ready within {format_duration(min(waited, spec.hold_seconds))}"
    if spec.is_behind_long_work:
        text = f"{spec.name} cannot start in time, because {spec.gpu_holders or 'batch work holds its GPUs'}"
    elif spec.gpu_holders:
        text += f", because {spec.gpu_holders}"
    if spec.gpu_holders:
        hint = f"try again when that work has ended, or use another model; to stop that work, {hint}"
    if spec.failed_start:
        text += f"; its last start failed: {spec.failed_start}"
    elif expected_wait is not None:
        text += f"; the expected wait is {format_duration(expected_wait)}"
    else:
        text += "; the expected wait is unknown"
    return Refusal(503, "no_ready_replica", text, hint, expected_wait or _retry_seconds(route))


def _retry_seconds(route: Route) -> int:
    spec = route.service
    # A service at zero gets an estimate once this request has woken it, and one that is starting may be ready soon.
    has_news_soon = spec.is_idle or route.is_starting or spec.ready_at_utc > 0
    waits_for_room = spec.is_autoscaled and not has_news_soon
    return UNKNOWN_WAIT_RETRY_SECONDS if waits_for_room else RETRY_AFTER_SECONDS
