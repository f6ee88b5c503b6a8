"""Run the programs of probes/ as ordinary jobs, wait a bounded time for them, and remove them afterwards."""

import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib.resources import files
from itertools import islice
from typing import Any

from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.client.requests import batch
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, PermissionDenied
from gpulayer.model.reasons.containers import PULLING
from gpulayer.wire.api.jobs import JobStatusJson

# The room was free a moment ago, so a job that waits longer has lost it to other work.
QUEUE_SECONDS_MAX = 5.0
PULL_SECONDS_MAX = 300.0
# The time that a job gets beyond its probe's own limit, and the time to end after it was killed.
SLACK_SECONDS = 10.0
POLL_SECONDS = 0.2
LINES_MAX = 10_000
NO_PYTHON = 86
# The daemon's interpreter may be closed to the job's account, and an image has its own.
_LAUNCH = f"""for python in "$GPULAYER_PYTHON" python3 python; do
"$python" -I -S -c 'import ctypes, sys; sys.exit(sys.version_info < (3, 8))' 2>/dev/null &&
exec "$python" -I -S -c "$@"
done; exit {NO_PYTHON}"""


@dataclass
class ProbeJob:
    job: Job | None
    """None if it was refused."""
    seconds: float
    problem: str = ""
    """Why it has no result: it was refused, found no room, or did not end."""
    status: JobStatusJson | None = None
    output: dict[int, list[str]] = field(default_factory=dict)
    """The lines of each replica's standard output."""
    submitted_at: float = field(default_factory=time.monotonic)
    running_at: float = field(default_factory=time.monotonic)
    """The last time at which it had not started yet."""

    @property
    def has_ended(self) -> bool:
        return self.status is not None and self.status["state"] in ENDED_STATES


class ProbeJobs:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._all = list[ProbeJob]()
        self._prefix = f"doctor-{secrets.token_hex(3)}"

    def submit(self, probe: str, arguments: Sequence[str], seconds: float, **options: Any) -> ProbeJob:
        """Submit a probe that ends by itself within `seconds`. It displaces no other job, and yields to any."""
        source = (files("gpulayer.probes") / f"{probe}.py").read_text()
        request = batch(
            ["/bin/sh", "-c", _LAUNCH, "doctor", source, *arguments],
            name=f"{self._prefix}-{len(self._all)}",
            priority=0,
            preemptible=True,
            timeout_seconds=seconds + SLACK_SECONDS,
            stop_signal="KILL",
            **options,
        )
        self._all.append(submitted := ProbeJob(None, seconds))
        try:
            response = self._client.submit_document(request)
            submitted.job = Job(self._client, response["id"], response["name"])
        except PermissionDenied:
            raise
        except GpulayerError as error:
            submitted.problem = error.message
        return submitted

    def wait(self, probes: Sequence[ProbeJob]) -> None:
        """Return once each has ended or has a problem."""
        while probes := [each for each in probes if not each.problem and not each.has_ended]:
            time.sleep(POLL_SECONDS)
            for each in probes:
                try:
                    _poll(each)
                except GpulayerError as error:
                    each.problem = error.message
                if each.problem:
                    _cancel(each)

    def clean_up(self) -> None:
        """Kill the jobs that remain, and remove all from the job list."""
        jobs = [each for each in self._all if each.job is not None]
        for each in jobs:
            _cancel(each)
        until = time.monotonic() + SLACK_SECONDS
        for each in jobs:
            assert each.job is not None
            with suppress(GpulayerError):  # a job on a lost node, or in a driver that hangs, ends later
                if not each.has_ended:
                    each.job.wait(max(POLL_SECONDS, until - time.monotonic()))
                self._client.prune(each.job.id)


@contextmanager
def probe_jobs(client: Client) -> Iterator[ProbeJobs]:
    jobs = ProbeJobs(client)
    try:
        yield jobs
    finally:
        jobs.clean_up()


def _poll(probe: ProbeJob) -> None:
    assert probe.job is not None
    probe.status = status = probe.job.status()
    now = time.monotonic()
    replicas = status["replicas"]
    if probe.has_ended:
        for line in islice(probe.job.logs(), LINES_MAX):
            if line.stream == "stdout":
                probe.output.setdefault(line.replica, []).append(line.text)
        return
    reasons = [reason for each in replicas if (reason := each["reason"])]
    if status["reason"]:
        why = status["reason"]["text"]
    elif reasons:
        why = reasons[0]["text"]
    else:
        why = status["state"]
    if any(reason["code"] == PULLING.code for reason in reasons):
        probe.running_at = now
        probe.problem = why if now > probe.submitted_at + PULL_SECONDS_MAX else ""
    elif any(each["state"] == "waiting" for each in replicas):
        probe.problem = why if now > probe.submitted_at + QUEUE_SECONDS_MAX else ""
    elif now > probe.running_at + probe.seconds + 2 * SLACK_SECONDS:
        probe.problem = f"its job did not end: {why}"


def _cancel(probe: ProbeJob) -> None:
    if probe.job is not None and not probe.has_ended:
        with suppress(GpulayerError):  # it has ended meanwhile
            probe.job.cancel()
