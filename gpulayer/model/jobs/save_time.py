"""How long a stopping job with a checkpoint may go on writing its save, beyond its grace period.

    Job.save_seconds_max              decided at its submission; 0 if it has only its grace period
    Assignment.planned_save_seconds   what plans allow for after a timeout or a recall; less in reserved room
    Assignment.grace_seconds_max      a cut by a forced cancel, a deadline, a promised start or a waking model

The shim decides whether a run is saving (shim/saves.py).
"""

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec

SAVE_SECONDS_MAX = 900.0
# A save may pause this long between two files. Rank 0 of a gang also waits for the shards of the other ranks.
PAUSE_SECONDS, GANG_PAUSE_SECONDS = 30.0, 120.0


def save_seconds_max(spec: JobSpec, max_stop_grace: float | None) -> float:
    """Return the time for a new job's save. Every request has a grace period, so only its value shows a choice."""
    if not spec.can_resume or spec.stop_grace_seconds != OPTIONS["stop_grace_seconds"].default:
        return 0.0
    seconds = min(SAVE_SECONDS_MAX, max_stop_grace or SAVE_SECONDS_MAX)
    return seconds if seconds > spec.stop_grace_seconds else 0.0


def extra_seconds(spec: JobSpec, save_seconds: float) -> float:
    """Return how much a save of this length adds to `spec.stop_seconds`."""
    return max(0.0, save_seconds - spec.stop_grace_seconds)
