"""Count how many runs of an attempt in a row have ended badly, to detect crash loops and unsuitable nodes."""

from gpulayer.model.jobs.replicas.replica import STEADY_SECONDS, Streaks
from gpulayer.model.reasons.exits import EXIT_NONZERO
from gpulayer.model.reasons.health import UNHEALTHY

# A server may open its port and then exit because a second port or a file is unavailable.
START_SECONDS = 10.0
# A run that served this long before its check failed does not suggest a problem with the node.
HEALTHY_SECONDS = 600.0


def after_run(before: Streaks, *, code: str, failed: bool, ready_seconds: float | None) -> Streaks:
    """Return the counts after one more run. `code` is why it ended; `ready_seconds` is None if it was never ready."""
    lasted = ready_seconds or 0.0
    is_failed_start = failed and (ready_seconds is None or (code == EXIT_NONZERO.code and lasted < START_SECONDS))
    unhealthy_before = before.unhealthy if lasted < HEALTHY_SECONDS else 0
    return Streaks(
        short_runs=before.short_runs + 1 if lasted < STEADY_SECONDS else 0,
        failed_starts=before.failed_starts + 1 if is_failed_start else 0,
        unhealthy=unhealthy_before + 1 if code == UNHEALTHY.code else unhealthy_before,
    )
