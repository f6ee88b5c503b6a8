"""Describe how to call an exposed service."""

from __future__ import annotations

from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError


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
        lines.append(f"requests need a key: gpulayer token create --role invoke --job {found['name']}")
    return lines
