"""Estimate how long batch work without a time limit runs. An estimate chooses where to wait, and promises nothing."""

from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import Job

# Work of unknown length is assumed to run as long again as it has run, and at least this long.
GUESSED_SECONDS_MIN = 3600.0
SHORT_TASK_SECONDS = 1800.0


def task_seconds(job: Job) -> float:
    """Return how long an array's last successful task ran, or 0."""
    outcomes = (each.outcome for each in reversed(job.tasks.records)) if job.tasks is not None else ()
    exits = (each.exit for each in outcomes if each is not None and each.result == "succeeded")
    return next((each.uptime_seconds for each in exits if each is not None), 0.0)


def age_seconds(job: Job, instance: Assignment, now_utc: float) -> float:
    return max(0.0, now_utc - (instance.placed_at_utc or job.submitted_at_utc))


def measured_seconds_left(job: Job, instance: Assignment, now_utc: float) -> float | None:
    """Return how long a short task still runs if it is like the last one. None if it has run twice as long.

    A large job that reserved the GPUs of long tasks would keep small jobs from the only GPUs that become free.
    """
    usual = task_seconds(job)
    age = age_seconds(job, instance, now_utc)
    return abs(usual - age) if usual < SHORT_TASK_SECONDS and age < 2 * usual else None


def task_seconds_at_least(job: Job) -> int:
    """Round `task_seconds` down to a power of two, so that what is cached from it seldom changes."""
    seconds = task_seconds(job)
    return 1 << max(0, int(seconds).bit_length() - 1) if seconds else 0
