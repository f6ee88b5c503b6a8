"""Describe how to call an exposed service."""

from collections.abc import Collection

from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.endpoints import UrlJson

# Other accounts of a replica's host may still reach its own port, so nothing is promised about all requests.
KEY_RULE = "requests to the gateway need a key"


def url_lines(job: Job, *, wait: bool) -> list[str]:
    """Return the lines that `submit` and `job status` print. A missing URL does not fail those commands."""
    try:
        found = job.url_document(wait=wait)
    except GpulayerError as error:
        return [f"url: unknown ({error.message}); see gpulayer job url {job.name}"]
    is_http = not found["url"].startswith("tcp://")
    lines = [f"url: {found['url']}"] if is_http else []
    if found["models"]:
        lines.append(f"models: {', '.join(found['models'])} at {found['base_url']}")
    if found["tcp"]:
        lines.append(f"tcp: {found['tcp']} (no authentication)")
    if is_http and not found["public"]:
        lines.append(f"{KEY_RULE}: gpulayer token create --role invoke --job {found['name']}")
    return lines + open_port_lines(found)


def open_port_lines(found: UrlJson | JobStatusJson) -> list[str]:
    reason = found.get("open_port")
    return [f"warning: {reason['text']}", f"hint: {reason['hint']}"] if reason else []


def lines_after_update(job: Job, changed: Collection[str]) -> list[str]:
    """Return what an update's author must know about the ways to the service."""
    try:
        return _lines_after_update(job, changed)
    except GpulayerError as error:  # the update has succeeded
        return [f"note: cannot check its ports ({error.message}); see gpulayer job status {job.name}"]


def _lines_after_update(job: Job, changed: Collection[str]) -> list[str]:
    status = job.status()
    has_new_address = not {"expose", "model", "expose_port"}.isdisjoint(changed)
    if not has_new_address:
        return open_port_lines(status)
    if status["gateway"] and status["rollout"]:
        return [f"note: a new URL or port opens when the update has succeeded; see gpulayer job url {status['name']}"]
    if status["gateway"]:
        return url_lines(job, wait=True)
    return []
