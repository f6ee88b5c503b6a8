"""Describe a service's canary: its URLs, and its requests beside those of the other replicas."""

from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
from gpulayer.model.units import counted
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.job_actions import ReplicaGroupJson

_URLS_MAX = 5


def canary_lines(job: Job, status: JobStatusJson) -> list[str]:
    """Return the lines for a service whose update is paused. An error does not fail the command."""
    gateway = status["gateway"]
    has_url = gateway is not None and gateway["http"]
    try:
        found = job.canary()
        urls = [job.url(index) for index in found["canary"]["replicas"][:_URLS_MAX]] if has_url else []
    except GpulayerError as error:
        return [f"canary: unknown ({error.message})"]
    lines = [f"canary: {_group_text(found['canary'])}", f"others: {_group_text(found['others'])}"]
    if found["missing"]:
        lines.append(f"  without the requests at {', '.join(found['missing'])}")
    return [*lines, *(f"canary url: {url}" for url in urls)]


def _group_text(group: ReplicaGroupJson) -> str:
    replicas = group["replicas"]
    text = f"replica{'s' if len(replicas) > 1 else ''} {', '.join(map(str, replicas))}" if replicas else "none"
    if group["median_seconds"] is None or group["p95_seconds"] is None:
        return text
    errors = f"{counted(group['errors'], 'error')} ({group['errors'] / group['requests']:.1%})"
    latency = f"median {group['median_seconds'] * 1000:.0f} ms, p95 {group['p95_seconds'] * 1000:.0f} ms"
    return f"{text}: {counted(group['requests'], 'request')}, {errors}, {latency}"
