"""Print the table of `job list`, with the columns that tell these jobs apart."""

import os
import sys
import time
from collections.abc import Callable, Container, Sequence

from gpulayer.cli.jobs.arrays import progress_text
from gpulayer.cli.render import Row, ago, job_state, location, print_table, reason_sentence, reason_text
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.jobs import JobJson

# A shortened endpoint is useless, so WHERE is shortened only if it is wider than an IPv4 endpoint with a count.
_ENDPOINT_WIDTH = 25


def print_jobs(jobs: Sequence[JobJson], *, wide: bool) -> None:
    columns = _columns(jobs, wide=wide)
    cells_by_column = [map(cell_of, jobs) for cell_of in columns.values()]
    rows = [Row(cells) for cells in zip(*cells_by_column, strict=True)]
    print_table(
        tuple(columns),
        rows,
        names=_shortened_if_narrow(jobs, columns),
        optional=_hidden_if_narrow(jobs, columns),
        cuts_last=True,
        is_whole_elsewhere=True,
    )


def _columns(jobs: Sequence[JobJson], *, wide: bool) -> dict[str, Callable[[JobJson], str | int]]:
    """Scripts may split the piped table by position, so it gets newer columns only on request."""
    columns: dict[str, Callable[[JobJson], str | int]] = {
        "NAME": lambda job: job["name"],
        "ID": lambda job: job["id"],
        "KIND": lambda job: job["kind"],
        "STATE": job_state,
        "READY": _ready_cell,
        "RESTARTS": lambda job: job["restarts"],
        "GPUS": lambda job: f"{job['gpus']:g}" if job["gpus"] else "-",
        "AGE": lambda job: ago(job["submitted_at_utc"]),
    }
    owners = {job.get("owner") for job in jobs} - {None}
    if len(owners) > 1 or any(job.get("user_job") for job in jobs):
        columns["OWNER"] = lambda job: job.get("owner") or "-"
    for header, cell_of in (("QUEUE", _queue_cell), ("DURATION", _duration_cell), ("DIRECTORY", _directory_cell)):
        if wide or (sys.stdout.isatty() and any(map(cell_of, jobs))):
            columns[header] = _or_dash(cell_of)
    if (wide or sys.stdout.isatty()) and any(map(_agent_cell, jobs)):
        columns["AGENT"] = _or_dash(_agent_cell)
    columns["WHERE"] = _or_dash(location)
    columns["REASON"] = _reason_cell
    if _needs_commands(jobs):
        columns["COMMAND"] = lambda job: job["command_line"] or "-"
    return columns


def _needs_commands(jobs: Sequence[JobJson]) -> bool:
    """Ended jobs may share a name, and batch jobs often differ only in their arguments."""
    described = [job for job in jobs if job.get("command_line")]
    if any(job["state"] in ENDED_STATES for job in described):
        return True
    return sys.stdout.isatty() and sum(job["kind"] == "batch" for job in described) > 1


def _shortened_if_narrow(jobs: Sequence[JobJson], columns: Container[str]) -> list[str]:
    headers = ["NAME"]
    if any(len(location(job)) > _ENDPOINT_WIDTH for job in jobs):
        headers.append("WHERE")
    if "COMMAND" in columns:
        headers.append("REASON")
    if "DIRECTORY" in columns and sys.stdout.isatty():
        headers.append("DIRECTORY")
    return headers


def _hidden_if_narrow(jobs: Sequence[JobJson], columns: Container[str]) -> list[str]:
    """Return the columns in the order in which they give way."""
    has_unique_names = len({job["name"] for job in jobs}) == len(jobs)
    headers = ["ID"] if has_unique_names else []
    headers += ["KIND", "AGE", "GPUS", "RESTARTS", "OWNER", "AGENT"]
    if "COMMAND" in columns:
        headers += ["READY", "WHERE"]
    if sys.stdout.isatty():
        headers.append("DIRECTORY")
    # 80 columns have room for one of the two beside a command.
    if "QUEUE" in columns:
        headers.append("DURATION")
    return [header for header in headers if header in columns]


def _or_dash(cell_of: Callable[[JobJson], str]) -> Callable[[JobJson], str]:
    return lambda job: cell_of(job) or "-"


def _ready_cell(job: JobJson) -> str:
    return "-" if job["state"] in ENDED_STATES or job.get("tasks") else f"{job['ready']}/{job['replicas']}"


def _queue_cell(job: JobJson) -> str:
    return str(job["queue_position"] or "")


def _agent_cell(job: JobJson) -> str:
    return job.get("agent") or ""


def _duration_cell(job: JobJson) -> str:
    if (started_at_utc := job.get("started_at_utc")) is None:
        return ""
    return format_duration(max(0, round((job["ended_at_utc"] or time.time()) - started_at_utc)))


def _directory_cell(job: JobJson) -> str:
    directory = job.get("directory") or ""
    home = os.path.expanduser("~")
    is_shortened = sys.stdout.isatty() and f"{directory}/".startswith(f"{home}/")
    return f"~{directory.removeprefix(home)}" if is_shortened else directory


def _reason_cell(job: JobJson) -> str:
    reason = job["warning"] if job_state(job) == "crash-looping" else job["reason"] or job["warning"]
    # On a terminal, the code would leave no room for the text.
    text = reason_sentence(reason) if sys.stdout.isatty() else reason_text(reason)
    if tasks := job.get("tasks"):
        text = progress_text(tasks) + (f"; {text}" if text and job["state"] != "succeeded" else "")
    marks = [code.replace("_", " ") for code in job["warning_codes"]]
    return f"[{', '.join(marks)}] {text}".rstrip() if marks else text
