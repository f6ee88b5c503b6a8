"""Options and argument parsers that several commands share."""

import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import Connection
from gpulayer.client.methods.calls import is_model_name
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.names.job_numbers import TASK_NUMBER, parse_number
from gpulayer.model.units import parse_duration
lazy from gpulayer.client.internal import request_json

JobName = Annotated[str, Parameter(help="A job's name, id, number or unique prefix.")]
JobOrReplica = Annotated[str, Parameter(help="A job's name, id, number or unique prefix; JOB.N for one replica.")]
NodeName = Annotated[str, Parameter(help="A node's name, id or unique prefix.")]
Json = Annotated[bool, Parameter(help="Print JSON.")]
JsonLines = Annotated[bool, Parameter(help="Print one JSON object per line.")]
Follow = Annotated[bool, Parameter(name=("--follow", "-f"))]
Detach = Annotated[bool, Parameter(help="Return immediately.")]
Wait = Annotated[
    str | None, Parameter(help="Wait up to this long, such as 5m. On a timeout, exit with 124; the change continues.")
]


def wait_seconds_of(wait: str | None, *, detach: bool) -> float | None:
    if detach and wait is not None:
        raise InvalidRequest("--wait and --detach cannot be combined", hint="remove one of them")
    return None if wait is None else parse_duration(wait, "wait")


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
    job, separator, index = _with_dot(text).rpartition(".")
    if separator and NAME_PATTERN.fullmatch(job) and index.isdecimal():
        raise InvalidRequest(
            f"{command} takes a job, but {text} is a replica",
            hint=f"for the whole job, use gpulayer job {command} {job}{otherwise and f'; {otherwise} {text}'}",
        )
    return text


def _with_dot(text: str) -> str:
    """Spell Slurm's NUMBER_I as NUMBER.I. Names and ids contain no underscore."""
    return text.replace("_", ".") if parse_number(text) else text


def _task_numbered(text: str, connection: Connection) -> tuple[str, int | None]:
    """Only the cluster knows whether a number is that of a task, as `%j` in an array's file names is."""
    client = connection.client()
    try:
        client.job(text)
    except GpulayerError as error:  # the command's own request reports any other error
        is_task = error.code == TASK_NUMBER
        for job in request_json(client, "GET", f"/v1/batches?state=all&numbers={text}")["jobs"] if is_task else ():
            return job["id"], int(text) - job["number"]
    return text, None


def job_and_replica(text: str, connection: Connection) -> tuple[str, int | None]:
    """Split `web.2` into the job and the index, which is None for `web`. Names and ids contain no dot."""
    if text.isdecimal() and parse_number(text):
        return _task_numbered(text, connection)
    job, separator, index = _with_dot(text).rpartition(".")
    if not separator or is_model_name(text):
        return text, None
    if not NAME_PATTERN.fullmatch(job) or not index.isdecimal():
        # A model's name can have dots, as in Qwen2.5-7B.
        with suppress(GpulayerError):
            return connection.client().job(text).id, None
    if not job or not index.isdecimal():
        raise InvalidRequest(f"{text!r} is not a valid replica name", hint="use JOB, or JOB.N with N starting at 0")
    return job, int(index)
