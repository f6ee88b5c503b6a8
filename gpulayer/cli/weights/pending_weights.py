"""Wait until a service has the weights that it takes from another job."""

import time

from gpulayer.cli.jobs.job_warnings import doubt_lines
from gpulayer.cli.render import note
from gpulayer.cli.weights.weight_sources import source_lines
from gpulayer.client.methods.waits import ENDED_STATES, ended
from gpulayer.client.sync import Job
from gpulayer.model.errors import JobEnded, WaitTimeout


def wait_for_weights(job: Job, wait_seconds: float | None) -> float | None:
    """Return what is left of `wait_seconds`. Raises JobEnded or WaitTimeout."""
    began = time.monotonic()
    shown = ""
    try:
        for status in job.watch(wait_seconds):
            if status["state"] in ENDED_STATES:
                raise ended(status)
            if dropped := status["dropped_update"]:
                message = f"{job.name} stays at revision {status['revision']}, because {dropped['text']}"
                raise JobEnded(message, hint=dropped["hint"], state=status["state"])
            if (pending := status["pending_weights"]) is None:
                for line in (*source_lines(status), *doubt_lines(status)):
                    note(line)
                break
            if pending["text"] != shown:
                shown = pending["text"]
                note(f"{job.name}: {shown}")
    except WaitTimeout:
        hint = f"it continues without this command; see gpulayer job status {job.name}"
        raise WaitTimeout(f"{job.name} does not have its weights yet: {shown}", hint=hint) from None
    return None if wait_seconds is None else max(0.0, wait_seconds - (time.monotonic() - began))
