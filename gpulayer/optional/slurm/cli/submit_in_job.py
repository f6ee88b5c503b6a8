"""Wait for a batch through the submitting job's own socket, which shows other jobs' states but not their output."""

import math
import time

from gpulayer.cli.errors import NO_JOB_EXIT_CODE
from gpulayer.cli.render import note
from gpulayer.client.sync import Job
from gpulayer.model.errors import NotFound, Unreachable, WaitTimeout
from gpulayer.runners.slurm_job import daemon
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.records import Record, load

POLL_SECONDS_MIN = 0.1
POLL_SECONDS_MAX = 2.0


def wait_for_exit(job: Job, wait_seconds: float | None) -> int:
    """Return the job's exit code, or the highest of an array's."""
    note(f"note: a job cannot read another job's output; from outside, see gpulayer job logs {job.id}")
    deadline = math.inf if wait_seconds is None else time.monotonic() + wait_seconds
    pause = POLL_SECONDS_MIN
    while True:
        records = _load(job)
        if not any(record.is_live for record in records):
            return max(map(_exit_code, records))
        if time.monotonic() >= deadline:
            raise WaitTimeout(f"{job.name} has not ended yet, and keeps running", hint="use a longer --wait")
        time.sleep(pause)
        pause = min(pause * 1.5, POLL_SECONDS_MAX)


def _load(job: Job) -> list[Record]:
    hint = f"from outside, see gpulayer job status {job.id}"
    try:
        records = load(daemon.request, [job.id])
    except CommandError as error:
        raise Unreachable(f"cannot wait for {job.name}: {error}", hint=hint) from error
    if not records:
        raise NotFound(f"the cluster no longer lists {job.name}", hint=hint)
    return records


def _exit_code(record: Record) -> int:
    if record.state == "COMPLETED":
        return 0
    if record.part["signal"]:
        return 128 + int(record.part["signal"])
    return int(record.part["exit_code"] or NO_JOB_EXIT_CODE)
