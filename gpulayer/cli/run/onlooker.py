"""Watch an attached job's status beside the relay of its streams, for the warnings that its user must see at once."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from gpulayer.cli.jobs.progress import BatchProgress
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
lazy from gpulayer.cli.run.pipelines import explain_pipe

# A short job costs no request, and a long one few.
FIRST_POLL_SECONDS = 1.0
POLL_SECONDS_MAX = 10.0


@contextmanager
def looking_on(job: Job, progress: BatchProgress) -> Iterator[None]:
    has_left = threading.Event()
    threading.Thread(target=_look_on, args=(job, progress, has_left), name="onlooker", daemon=True).start()
    try:
        yield
    finally:
        has_left.set()


def _look_on(job: Job, progress: BatchProgress, has_left: threading.Event) -> None:
    is_pipe_explained = False
    pause_seconds = FIRST_POLL_SECONDS
    while not has_left.wait(pause_seconds):
        pause_seconds = min(1.5 * pause_seconds, POLL_SECONDS_MAX)
        with suppress(GpulayerError, OSError):  # the relay reports an outage, and the terminal may have closed
            status = job.status()
            if status["state"] == "waiting" and not is_pipe_explained:
                is_pipe_explained = explain_pipe()
            progress.report_warnings(status)
