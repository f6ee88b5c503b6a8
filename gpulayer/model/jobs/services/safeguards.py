"""What keeps a bad release of a service from staying.

For example, `job update web --canary 1` makes revision 2. Its rollout carries `Safeguards`, which the API has chosen,
and passes three stages:

    first replica ──lasts 10 s──> canary ──job promote──> other replicas ──> probation ──ready for 10 minutes──> done

Until the last replica is replaced, one crash rolls the update back. The `Probation` outlasts the rollout, and takes
two. core/leader/services/release_watch.py observes the stages, and core/cluster/services/probation.py records them.
"""

from msgspec import Struct

from gpulayer.model.jobs.job import JobSpec

MIN_HEALTHY_SECONDS = 5.0
FIRST_HEALTHY_SECONDS = 10.0
# Without a port or a check, a replica is ready after a second, long before its imports have finished.
FIRST_HEALTHY_UNCHECKED_SECONDS = 60.0
# Kubernetes's 10 minutes are too short for large models.
START_TIMEOUT_SECONDS_MIN = 1800.0
START_TIMEOUT_STARTS = 3
PROBATION_SECONDS = 600.0
PROBATION_CRASHES = 2


class Safeguards(Struct, frozen=True, kw_only=True):
    first_healthy_seconds: float = 0.0
    """How long a new replica must stay ready, until the first one has done so."""
    start_timeout_seconds: float = START_TIMEOUT_SECONDS_MIN
    """For a revision without --start-timeout."""
    canary: int = 0
    """The update pauses after this many replicas; 0 if it does not pause, or has been promoted."""
    paused_at_utc: float | None = None
    canary_replicas: tuple[int, ...] = ()
    """The replicas that get the new revision before a promotion. Empty in an old log, where any replica may."""


class Probation(Struct, frozen=True, kw_only=True):
    revision: int
    """The latest revision that runs the watched release. An update that restarts nothing advances it."""
    back_to: int
    since_utc: float
    """The end of the rollout, or the latest crash."""
    crashes: tuple[str, ...] = ()
    """The runs that have crashed, so that neither a retry nor a new leader counts one again."""
    start_timeout_seconds: float = START_TIMEOUT_SECONDS_MIN
    """That of the rollout. A restart that takes longer counts as a crash."""
    proven: int | None = None
    """If `back_to` was itself on probation, the revision before it. A rollback resumes that probation."""


def default_safeguards(spec: JobSpec, min_healthy_seconds: float | None, start_seconds: float | None) -> Safeguards:
    """Return the safeguards of an update to `spec`. `start_seconds` is how long the old revision took to start."""
    is_checked = spec.port or spec.check is not None
    first = FIRST_HEALTHY_SECONDS if is_checked else FIRST_HEALTHY_UNCHECKED_SECONDS
    return Safeguards(
        first_healthy_seconds=first if min_healthy_seconds is None else 0.0,
        start_timeout_seconds=max(START_TIMEOUT_SECONDS_MIN, START_TIMEOUT_STARTS * (start_seconds or 0.0)),
    )
