"""Options and argument parsers that several commands share."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Annotated

from gpulayer.cli.parameter import Parameter
from gpulayer.client.calls import is_model_name
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.units import parse_duration

JobName = Annotated[str, Parameter(help="A job's name, id or unique prefix.")]
JobOrReplica = Annotated[str, Parameter(help="A job's name, id or unique prefix; JOB.N for one replica.")]
NodeName = Annotated[str, Parameter(help="A node's name, id or unique prefix.")]
Json = Annotated[bool, Parameter(help="Print JSON.")]
JsonLines = Annotated[bool, Parameter(help="Print one JSON object per line.")]
Follow = Annotated[bool, Parameter(name=("--follow", "-f"))]
Detach = Annotated[bool, Parameter(help="Return immediately.")]
Wait = Annotated[
    str | None, Parameter(help="Wait up to this long, such as 5m. On a timeout, exit with 124; the change continues.")
]


def parse_time(what: str, text: str) -> float:
    """Parse a time as UTC seconds: an age such as `15m`, or ISO 8601, which defaults to UTC."""
    if ":" not in text:  # 12:00:00 could be an age or a time of day
        with suppress(InvalidRequest):
            return time.time() - parse_duration(text, what)
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidRequest(
            f"{what}: {text!r} is not a time", hint="use an age such as 15m, or a time such as 2026-01-31T12:00:00Z"
        ) from None
    return (at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp()


def whole_job(text: str, command: str, otherwise: str = "") -> str:
    """Return `text`, unless it names a replica (`web.2`), which `command` does not accept."""
    job, separator, index = text.rpartition(".")
    if separator and job and index.isdecimal() and not is_model_name(text):
        raise InvalidRequest(
            f"{command} takes a job, but {text} is a replica",
            hint=f"use gpulayer job {command} {job}{otherwise and f'; {otherwise} {text}'}",
        )
    return text


def job_and_replica(text: str) -> tuple[str, int | None]:
    """Split `web.2` into the job and the index, which is None for `web`. Names and ids contain no dot."""
    job, separator, index = text.rpartition(".")
    if not separator or is_model_name(text):
        return text, None
    if not job or not index.isdecimal():
        raise InvalidRequest(f"{text!r} is not a valid replica name", hint="use JOB, or JOB.N with N starting at 0")
    return job, int(index)


@contextmanager
def needing_current_version(feature: str) -> Iterator[None]:
    """Explain the 404 of a daemon that is too old for a request whose path names no object."""
    try:
        yield
    except NotFound:
        message = f"this node or the leader runs a version of gpulayer without {feature}"
        raise NotFound(message, hint="upgrade it; gpulayer cluster status shows the versions") from None
