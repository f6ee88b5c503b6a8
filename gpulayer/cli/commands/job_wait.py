"""gpulayer job wait.

By default, the command waits for all the given jobs. With --any, it waits for the first live one to end, and so misses
a job that ends between two calls. The *cursor file* closes that gap: it records the ids of the jobs that were returned.
For example, if lr-1 and lr-2 have ended, two calls of `job wait --any --cursor-file seen.txt 'lr-*'` return one each.

`WaitingNews` and `TransferNews` report on stderr why a job has not started, and how far its transfers are.
"""

import math
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_warnings import warning_lines
from gpulayer.cli.jobs.set_aside import set_aside_lines
from gpulayer.cli.jobs.wait_cursor import record_returned, returned_jobs
from gpulayer.cli.jobs.waiting_news import WaitingNews
from gpulayer.cli.options import Json, whole_job
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.transfers.transfer_news import TransferNews
from gpulayer.client.methods.waits import ENDED_STATES, UntilEnded, ended, forgotten
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import InvalidRequest, JobEnded, NotFound, WaitTimeout
from gpulayer.model.jobs.names.name_patterns import is_pattern
from gpulayer.model.units import parse_duration
lazy from gpulayer.wire.api.jobs import JobFields, JobStatusJson

# A failure from this long before the call is named, although the call does not wait for that job.
_RECENT_SECONDS = 3600.0
_RECENT_JOBS_MAX = 200
_NAMES_SHOWN = 5


@Help(
    examples={
        "Wait for two jobs, for at most 2 hours.": "gpulayer job wait train eval --timeout 2h",
        "Print the name of the next trial that ends.": "gpulayer job wait --any --cursor-file seen.txt 'lr-*'",
        "Wait for all your batch jobs.": "gpulayer job wait --mine",
    },
    arguments="JOB…",
)
def job_wait(
    *job: str,
    any: bool = False,
    cursor_file: Annotated[str | None, Parameter(metavar="FILE")] = None,
    mine: bool = False,
    timeout: str | None = None,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Wait for one or more jobs to end.

    Exits with 0 if all succeeded, and otherwise with 1. --json prints the last status, or an array for several jobs,
    for a pattern and for --mine.

    Parameters
    ----------
    job
        One or more jobs. A pattern such as 'lr-*' stands for your own batch jobs that are live now.
    any
        Return when the first of the live jobs ends, and print its name. Exits with 4 if none is live.
    cursor_file
        With --any: also take the jobs that have ended, and record each one in this file, so that it is returned once.
    mine
        Wait for all your batch jobs that are live now.
    timeout
        Wait up to this long in total, such as 2h. Exits with 124 on a timeout, unless a job has failed.
    """
    seconds = math.inf if timeout is None else parse_duration(timeout, "timeout")
    names, patterns = _names_and_patterns(job, mine=mine)
    if cursor_file is not None and not any:
        raise InvalidRequest("--cursor-file requires --any", hint="add --any")
    client = connection.client()
    named = [client.job(name) for name in names]
    if cursor_file is not None:
        _wait_for_next(client, named, patterns, cursor_file, seconds, json=json)
        return

    matching = _live_batches(client, patterns)
    news = WaitingNews()
    for each in matching:
        news.report(each)
    if any and not named and not matching:
        _check_ended_matches(client, patterns, matching, must_exist=bool(job))
    if any:
        _wait_for_first(client, [*(handle.status() for handle in named), *matching], seconds, news, json=json)
        return

    if patterns:
        _check_ended_matches(client, patterns, matching, must_exist=bool(job))
    ids = {handle.id for handle in named}
    handles = [*named, *(Job(client, each["id"], each["name"]) for each in matching if each["id"] not in ids)]
    _wait_for_all(handles, seconds, news, json=json, is_single=len(names) == 1 and not patterns)


def _names_and_patterns(given: Sequence[str], *, mine: bool) -> tuple[list[str], list[str]]:
    """Divide the arguments into the names of single jobs, and patterns such as `lr-*`. --mine alone means `*`."""
    if not given and not mine:
        raise InvalidRequest("no job was given", hint="use gpulayer job wait JOB, or --mine for all your batch jobs")
    names = [whole_job(text, "wait") for text in given if not is_pattern(text)]
    if names and mine:
        raise InvalidRequest("--mine cannot be combined with names of jobs", hint="remove one of them")
    patterns = list(filter(is_pattern, given)) if given else ["*"]
    return names, patterns


def _live_batches(client: Client, patterns: Sequence[str]) -> list[JobFields]:
    """Oldest first."""
    return [job for job in reversed(client.jobs(names=patterns)) if job["kind"] == "batch"] if patterns else []


def _check_ended_matches(
    client: Client, patterns: Sequence[str], live: Sequence[JobFields], *, must_exist: bool
) -> None:
    """A trial may have crashed before the call, and a pattern may be mistyped. Neither may pass in silence."""
    earlier = client.newest_jobs(_RECENT_JOBS_MAX, "ended", names=patterns)["jobs"]
    if must_exist and not live and not earlier:
        raise _no_match(patterns)
    if not live:
        note("no batch job is left to wait for")
    latest: dict[str, JobFields] = {job["name"]: job for job in reversed(earlier)}
    latest |= {job["name"]: job for job in live}
    recent = (job for job in latest.values() if (job["ended_at_utc"] or 0.0) > time.time() - _RECENT_SECONDS)
    if failed := [job["name"] for job in recent if job["state"] in ("failed", "lost")]:
        more = f" and {len(failed) - _NAMES_SHOWN} more" if len(failed) > _NAMES_SHOWN else ""
        note(f"warning: these had failed before, and are not waited for: {', '.join(failed[-_NAMES_SHOWN:])}{more}")


def _wait_for_first(
    client: Client, jobs: Sequence[JobFields], seconds: float, news: WaitingNews, *, json: bool
) -> None:
    live = [job for job in jobs if job["state"] not in ENDED_STATES]
    if not live:
        raise NotFound("none of these jobs is live", hint="gpulayer job list --mine --all shows how they have ended")
    status = _print_first_end(client, live, seconds, news, json=json)
    if status["state"] != "succeeded":
        raise ended(status)


def _wait_for_next(
    client: Client, named: Sequence[Job], patterns: Sequence[str], cursor_file: str, seconds: float, *, json: bool
) -> None:
    """Report the earliest end that the cursor lacks."""
    returned = returned_jobs(cursor_file)
    jobs: list[JobFields] = [handle.status() for handle in named]
    if patterns:
        jobs += [job for job in reversed(client.jobs("all", names=patterns)) if job["kind"] == "batch"]
    if not jobs:
        raise _no_match(patterns)
    remaining = [job for job in jobs if job["id"] not in returned]
    if not remaining:
        hint = "gpulayer job list --mine --all shows how they have ended"
        raise NotFound("each of these jobs has ended, and was returned before", hint=hint)

    status = _print_first_end(client, remaining, seconds, WaitingNews(), json=json)
    # The name goes out first. If the command is killed in between, the job is then repeated instead of missed.
    sys.stdout.flush()
    record_returned(cursor_file, status["id"])
    if status["state"] != "succeeded":
        raise ended(status)


def _print_first_end(
    client: Client, jobs: Sequence[JobFields], seconds: float, news: WaitingNews, *, json: bool
) -> JobStatusJson:
    for job in jobs:
        news.report(job)
    status = client.wait_any([Job(client, job["id"], job["name"]) for job in jobs], seconds).status()
    if json:
        print_json(status)
    else:
        print_line(status["name"])
    _note_warnings(status)
    return status


def _no_match(patterns: Sequence[str]) -> NotFound:
    return NotFound(f"no batch job of yours matches {' '.join(patterns)}", hint="see gpulayer job list --mine --all")


def _note_warnings(status: JobStatusJson) -> None:
    for line in warning_lines(status):
        note(f"job {status['name']}: {line}")


def _wait_for_all(handles: Sequence[Job], seconds: float, news: WaitingNews, *, json: bool, is_single: bool) -> None:
    deadline = time.monotonic() + seconds
    statuses: list[JobStatusJson] = []
    failed: list[JobEnded] = []
    late: list[WaitTimeout] = []
    for handle in handles:
        until = UntilEnded(handle.name, seconds)
        try:
            status = _last_status(handle, max(0.0, deadline - time.monotonic()), news)
        except WaitTimeout:
            status = handle.status()
        statuses.append(status)
        _note_warnings(status)
        if not until.is_over(status):
            late.append(until.timeout())
        elif status["state"] != "succeeded":
            failed.append(ended(status))
            if len(failed) > 1 or handle is not handles[-1]:
                note(f"gpulayer: {failed[-1].message}")  # report it now, because the others may take hours
        elif not json:
            note(f"job {status['name']} succeeded")
            for line in set_aside_lines(status):
                note(line)
    if json:
        print_json(statuses[0] if is_single else statuses)
    for error in late if failed else late[1:]:
        note(f"gpulayer: {error.message}")
    if failed or late:
        raise [*failed, *late][0]


def _last_status(job: Job, seconds: float, news: WaitingNews) -> JobStatusJson:
    transfers = TransferNews()
    with closing(job.watch(seconds)) as statuses:
        for status in statuses:
            if status["state"] in ENDED_STATES:
                return status
            news.report(status)
            if line := transfers.of_job(status):
                note(line)
    raise forgotten(job.name)
