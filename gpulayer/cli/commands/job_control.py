"""gpulayer job restart, scale, stop and cancel.

`stop` ends one replica or task, and `cancel` ends whole jobs. By default, `scale` and `stop` wait until the service is
ready again (`follow_change`, which other commands that change a service use too). `restart` and `cancel` return at the
commit.

A *group* is one replica of a service that spans several nodes, and a status lists each of its *ranks* as a replica.
`WrittenFiles` lists the replicas' files before a change, so that the command can say which of them stay behind.
"""

import math
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import batched

from gpulayer.cli.access.classes import existing_owners
from gpulayer.cli.commands.jobs import check_replica, replica_count
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.handles import job_handle
from gpulayer.cli.jobs.left_files import WrittenFiles
from gpulayer.cli.options import Detach, JobName, JobOrReplica, Json, Wait, job_and_replica, wait_seconds_of, whole_job
from gpulayer.cli.render import note, note_hint, print_json, reason_sentence
from gpulayer.client.internal import request_json
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.client.sync import Client, Job
from gpulayer.files.people_list import is_class
from gpulayer.model.errors import (
    GpulayerError,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    WaitTimeout,
)
from gpulayer.model.jobs.names.name_patterns import is_pattern
from gpulayer.model.reasons.nodes import NODE_AWAY_REASONS
from gpulayer.model.units import counted, format_duration, parse_duration
lazy from gpulayer.cli.jobs.follow import left_running, until_ready
lazy from gpulayer.wire.api.jobs import JobStatusJson, Named
lazy from gpulayer.wire.api.responses.job_actions import CancelledJson

_NUMBER = re.compile(r"[+-]?[0-9]{1,9}")
# Above this many jobs, `job cancel --owner` reports progress and counts, instead of a line for each job.
_JOBS_NAMED_MAX = 20
_JOBS_PER_REQUEST = 1000
_PROGRESS_SECONDS = 2.0


@Help(
    examples={
        "Restart every replica.": "gpulayer job restart web",
        "Restart one.": "gpulayer job restart web.1",
    }
)
def job_restart(job: JobOrReplica, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Restart all replicas of a service at once, or one replica, on their current nodes.

    Replicas that have ended permanently start again too. For a rolling restart, use gpulayer job update JOB --renew.

    If the retry of a batch job waits for a node whose daemon is down, this command starts that retry now.
    """
    name, index = job_and_replica(job, connection)
    handle = job_handle(connection.client(), name)
    status = handle.status()
    if index is not None:
        check_replica(status, index)
    response = handle.restart(None if index is None else [index])
    if json:
        print_json(response)
        return
    for sentence in response.get("skipped", ()):
        note(f"skipped: {sentence}")
    which = ", ".join(str(replica) for replica in response["replicas"])
    number = "replica" if len(response["replicas"]) == 1 else "replicas"
    what = f"{number} {which} of {response['name']}"
    if group := _group_of(status, index or 0):
        what = f"{counted(len(response['replicas']), 'group')} of {response['name']}" if index is None else group
    note(f"restarting {what}; see: gpulayer job status {response['name']}")


def _group_of(status: JobStatusJson, index: int) -> str | None:
    """Describe the group that a rank belongs to, or return None if the job has no groups."""
    size = 1 + max((each.get("rank") or 0 for each in status["replicas"]), default=0)
    if status["kind"] != "service" or size == 1:
        return None
    first = index - index % size
    return f"the group of {status['name']}.{first} to {status['name']}.{first + size - 1}"


@Help(
    examples={
        "Run three replicas.": "gpulayer job scale web 3",
        "Free its GPUs, but keep the service.": "gpulayer job scale web 0",
        "Return without waiting.": "gpulayer job scale web 8 --detach",
    }
)
def job_scale(
    job: JobName,
    replicas: str,
    /,
    *,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Change a service's number of replicas, and wait until all are ready.

    Replicas that stay are not touched. Scaling down stops unready replicas first, then the highest indexes.
    An autoscaled service accepts only 0 or a number within its range, and autoscaling continues from that number.

    Parameters
    ----------
    replicas
        The new number of replicas. 0 parks the service: it frees its GPUs and stays live until it is scaled again.
    """
    whole_job(job, "scale")
    if not _NUMBER.fullmatch(replicas):
        raise InvalidRequest(f"replicas: {replicas!r} is not a number", hint=f"for example: gpulayer job scale {job} 3")
    wait_seconds = wait_seconds_of(wait, detach=detach)
    handle = connection.client().job(job)
    before = handle.status()
    number = _number_of_replicas(replicas, before)
    # Usually the highest indexes go.
    highest = sorted((each["index"] for each in before["replicas"]), reverse=True)
    keeps_files = number >= replica_count(before) or (number == 0 and handle.spec().get("stateful"))
    written = WrittenFiles(handle, before, [] if keeps_files else highest)
    response = handle.scale(number)
    written.note_left(response["stopped"])
    if response["warning"]:
        note(f"warning: {reason_sentence(response['warning'])}")
        note_hint(response["warning"]["hint"])
    summary = f"scaling {response['name']} to {counted(response['replicas'], 'replica')}"
    if not response["replicas"]:
        name = response["name"]
        summary = f"parking {name}, so no request starts it; resume it with: gpulayer job scale {name} N"
    follow_change(handle, before, response, summary, wait_seconds, detach=detach, json=json)


def _number_of_replicas(text: str, status: JobStatusJson) -> int:
    """Parse the number. A relative one such as `+1` is refused, because a retry would apply it twice."""
    number = int(text)
    if text[0] not in "+-":
        return number
    now = replica_count(status)
    raise InvalidRequest(
        f"{text} is a relative number, but scale takes the total; {status['name']} has {now} now",
        hint=f"gpulayer job scale {status['name']} {max(1, now + number)}",
    )


@Help(
    examples={
        "Replace a replica.": "gpulayer job stop web.1",
        "Remove it instead.": "gpulayer job stop web.1 --shrink",
        "Cancel one task of a sweep.": "gpulayer job stop sweep.17",
    }
)
def job_stop(
    job: str,
    /,
    *,
    shrink: bool = False,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Stop one replica of a service and wait for its replacement, or cancel one task of an array.

    Parameters
    ----------
    job
        The replica, as JOB.N.
    shrink
        Do not replace it, so that the service has one replica less.
    """
    name, index = job_and_replica(job, connection)
    if index is None:
        raise InvalidRequest(
            f"stop takes a replica, but {job} is a job",
            hint=f"use gpulayer job stop {job}.0, or gpulayer job cancel {job} to end the whole job",
        )
    wait_seconds = wait_seconds_of(wait, detach=detach)
    handle = connection.client().job(name)
    before = handle.status()
    check_replica(before, index)
    written = WrittenFiles(handle, before, [index])
    response = handle.stop(index, shrink)
    if before["tasks"]:
        print_json(response) if json else note(f"cancelling task {index} of {response['name']}; the other tasks go on")
        return
    if shrink:
        written.note_left([index])
    else:
        written.note_left_if_moved(index)
    then = f"the service shrinks to {counted(response['replicas'], 'replica')}" if shrink else "it will be replaced"
    what = _group_of(before, index) or f"{response['name']}.{index}"
    summary = f"stopping {what}; {then}"
    follow_change(handle, before, response, summary, wait_seconds, detach=detach, json=json)


def follow_change(
    job: Job,
    before: JobStatusJson,
    response: Named,
    summary: str,
    wait_seconds: float | None,
    *,
    detach: bool,
    json: bool,
    revision: int = 0,
    more: Mapping[str, object] | None = None,
) -> None:
    """Print `summary`, then follow the change unless `detach` is set. An update must reach `revision`.

    With `json`, the keys of `more` are added to the final status.
    """
    if detach and json:
        print_json(response)
        return
    try:
        note(summary)
        if not detach:
            until_ready(
                job, wait_seconds, restarts_forever=False, json=json, before=before, revision=revision, more=more
            )
    except KeyboardInterrupt:
        # The change was accepted, but following it had not begun.
        raise left_running(job, before, revision) from None


@Help(
    examples={
        "Cancel a job, and your jobs that match a pattern.": "gpulayer job cancel train 'lr-*'",
        "Cancel two, and wait until their processes are gone.": "gpulayer job cancel web embed --wait 30s",
        "Cancel all jobs of an owner.": "gpulayer job cancel --owner alice",
    },
    arguments="JOB…",
)
def job_cancel(
    *job: str,
    owner: str | None = None,
    wait: str | None = None,
    force: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Stop all replicas of one or more jobs permanently.

    --json prints one object, or an array for several jobs or a pattern. If a named job has ended already, the others
    are still cancelled, and the exit code is 5. A stateful service's files are kept for 30 days.

    Parameters
    ----------
    job
        One or more jobs. A pattern such as 'lr-*' stands for your own live jobs.
    owner
        Instead of naming jobs: cancel all live jobs of this owner, or of several as alice,bob, team:NAME or @FILE,
        and pause their schedules.
    wait
        Wait up to this long, such as 30s, until no process is left. Exits with 124 on a timeout.
    force
        Kill the processes at once, without --pre-stop or --stop-grace, also if the job is already stopping.
    """
    # Validate everything first, so that one bad argument cancels nothing.
    wait_seconds = None if wait is None else parse_duration(wait, "wait")
    _check_jobs_to_cancel(job, owner)
    client = connection.client()
    if owner is None:
        cancelled, failed = _cancel_given(client, job, force=force)
    else:
        cancelled, failed = [], []
        for name in existing_owners(client, owner) if is_class([owner]) else [owner]:
            own, errors = _cancel_of_owner(client, name, force=force)
            cancelled += own
            failed += errors
    responses: dict[str, CancelledJson | JobStatusJson] = {each["id"]: each for each in cancelled}
    if wait_seconds is not None:
        deadline = time.monotonic() + wait_seconds
        # JSON has the whole status of each job, also of one that has ended at once.
        awaited = [each for each in cancelled if json or each["state"] not in ENDED_STATES]
        for each in awaited:
            handle = Job(client, each["id"], each["name"])
            try:
                responses[each["id"]] = handle.wait(max(0.0, deadline - time.monotonic()))
            except WaitTimeout:
                failed.insert(0, _still_stopping(handle, wait_seconds, force=force))
    results = list(responses.values())
    if not json:
        _note_states(results, owner)
        _note_kept_files(cancelled)
        for each in (each for each in cancelled if "used_by" in each):
            again = f"gpulayer job rerun {each['name']}" + (" --resume" if "files_kept_days" in each else "")
            note(f"warning: {each['name']} is used by {', '.join(each['used_by'])}; to restore that: {again}")
    elif len(job) != 1 or is_pattern(job[0]):
        print_json(results)
    elif results:
        print_json(results[0])
    for other in failed[1:]:
        note(f"gpulayer: {other.message}")
    if failed:
        raise failed[0]


def _check_jobs_to_cancel(names: Sequence[str], owner: str | None) -> None:
    if names and owner is not None:
        raise InvalidRequest("--owner cannot be combined with names of jobs", hint="use the id of another owner's job")
    if not names and owner is None:
        raise InvalidRequest("no job was given", hint="use gpulayer job cancel JOB; gpulayer job list shows the jobs")
    for name in names:
        whole_job(name, "cancel", "to stop only that replica or task: gpulayer job stop")


def _note_states(jobs: Sequence[CancelledJson | JobStatusJson], owner: str | None) -> None:
    """Report each job's state, or only the counts if an owner has many jobs."""
    if owner is not None and len(jobs) > _JOBS_NAMED_MAX:
        states = Counter(job["state"] for job in jobs)
        counts = ", ".join(f"{count:,} {state}" for state, count in states.most_common())
        note(f"{len(jobs):,} jobs of {owner}: {counts}")
        return
    for job in jobs:
        note(f"job {job['name']} is {job['state']}")


def _note_kept_files(jobs: Sequence[CancelledJson]) -> None:
    stateful = [job for job in jobs if "files_kept_days" in job]
    for job in stateful[:_JOBS_NAMED_MAX]:
        note(f"to start {job['name']} again with its files: gpulayer job rerun {job['name']} --resume")
        note(
            f"the files of {job['name']} are kept for {job['files_kept_days']} days; "
            f"to delete them: gpulayer job prune --free {job['id']}"
        )
    if others := stateful[_JOBS_NAMED_MAX:]:
        note(f"so are those of {counted(len(others), 'more stateful service')}; see gpulayer job list --kept")


def _still_stopping(job: Job, wait_seconds: float, *, force: bool) -> WaitTimeout:
    """Return the error for a cancellation that has outlasted --wait. --force cannot help if a node is unreachable."""
    message = f"job {job.name} is still stopping after {format_duration(wait_seconds)}"
    see_status = f"see gpulayer job status {job.name}"
    try:
        replicas = job.status()["replicas"]
    except GpulayerError:
        replicas = []  # the timeout is the error to report
    for replica in replicas:
        warning = replica["warning"]
        if replica["state"] == "stopping" and warning is not None and warning["code"] in NODE_AWAY_REASONS:
            hint = f"the cancellation continues, and {job.name}.{replica['index']} {replica['next']}; {see_status}"
            return WaitTimeout(f"{message}, because {warning['text']}", hint=hint)
    or_force = "" if force else ", or add --force to kill it"
    return WaitTimeout(message, hint=f"the cancellation continues; {see_status}{or_force}")


def _cancel_given(
    client: Client, texts: Sequence[str], *, force: bool
) -> tuple[list[CancelledJson], list[GpulayerError]]:
    names = [text for text in texts if not is_pattern(text)]
    named = _found(client, names)
    ids = {handle.id for handle in named}
    matching = [handle for handle in _matching(client, list(filter(is_pattern, texts))) if handle.id not in ids]
    cancelled, failed = _cancel_each(client, named, names, force=force)
    more, errors = _cancel_together(client, matching, force=force)
    return cancelled + more, failed + errors


def _matching(client: Client, patterns: Sequence[str]) -> list[Job]:
    """Newest first, so that no job fails because one that it waits for was cancelled."""
    if not patterns:
        return []
    for pattern in patterns:
        # After a typing error, the jobs that were meant would go on.
        if pattern != "*" and not client.newest_jobs(1, "all", names=pattern)["jobs"]:
            raise NotFound(f"no job of yours matches {pattern}; nothing was cancelled", hint="see gpulayer job list")
    jobs = client.jobs(names=patterns)
    if not jobs:
        note(f"no live job of yours matches {' '.join(patterns)}")
    return [Job(client, job["id"], job["name"]) for job in jobs]


def _found(client: Client, names: Sequence[str]) -> list[Job]:
    try:
        return [client.job(name) for name in names]
    except GpulayerError as error:
        if len(names) == 1:
            raise
        raise type(error)(f"{error.message}; nothing was cancelled", hint=error.hint, code=error.code) from error


def _cancel_together(
    client: Client, handles: Sequence[Job], *, force: bool
) -> tuple[list[CancelledJson], list[GpulayerError]]:
    """Cancel jobs with one request for each thousand. One that has ended meanwhile is left out."""
    cancelled: list[CancelledJson] = []
    try:
        for part in batched(handles, _JOBS_PER_REQUEST, strict=False):
            body = {"owner": client.whoami()["name"], "jobs": [each.id for each in part], "force": force}
            cancelled += request_json(client, "POST", "/v1/cancel", body)["jobs"]
    except GpulayerError as error:
        return cancelled, [error]
    return cancelled, []


def _cancel_each(
    client: Client,
    handles: Sequence[Job],
    given: Collection[str] = (),
    *,
    force: bool,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> tuple[list[CancelledJson], list[GpulayerError]]:
    """Cancel jobs with one request each. `given` are the names or ids that the user wrote."""
    cancelled: list[CancelledJson] = []
    failed: list[GpulayerError] = []
    for handle in handles:
        try:
            # The daemon refuses a name that several other owners use.
            asked = job_handle(client, handle.name) if handle.name in given and handle.id not in given else handle
            cancelled.append(asked.cancel(force=force))
        except GpulayerError as error:
            failed.append(error)
        progress(len(cancelled), len(handles))
    return cancelled, failed


def _cancel_of_owner(client: Client, owner: str, *, force: bool) -> tuple[list[CancelledJson], list[GpulayerError]]:
    """Pause an owner's schedules, and cancel their live jobs, newest first, so that none fails for a dependency."""
    is_agent = client.whoami()["role"] == "agent"
    for each in () if is_agent else client.schedules():
        if each["owner"] == owner and not each["paused"]:
            client.pause_schedule(each["name"], owner=owner)
            note(f"paused the schedule {each['name']}")
    noted_at = -math.inf

    def progress(done: int, total: int) -> None:
        nonlocal noted_at
        if total > _JOBS_NAMED_MAX and done < total and time.monotonic() >= noted_at + _PROGRESS_SECONDS:
            noted_at = time.monotonic()
            note(f"cancelling the jobs of {owner}: {done:,} of {total:,}")

    failed: list[GpulayerError] = []
    try:
        cancelled = client.cancel_jobs(owner, force=force, progress=progress)
    except PermissionDenied:
        # A user may cancel only some of these jobs.
        handles = [Job(client, each["id"], each["name"]) for each in client.jobs(owner=owner)]
        cancelled, failed = _cancel_each(client, handles, force=force, progress=progress)
    if not cancelled and not failed:
        note(f"{owner} has no live jobs")
    return cancelled, failed
