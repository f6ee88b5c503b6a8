"""gpulayer job logs."""

import sys
from collections.abc import Iterable
from contextlib import closing
from typing import Annotated, Any

from cyclopts import Parameter
from msgspec.structs import asdict, replace

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.handles import run_with_task
from gpulayer.cli.jobs.log_printer import LogPrinter
from gpulayer.cli.jobs.waiting_news import WaitingNews
from gpulayer.cli.options import Follow, JobOrReplica, JsonLines, job_and_replica, parse_time
from gpulayer.cli.render import note, print_json
from gpulayer.client.methods.logs import LogLine
from gpulayer.client.methods.waits import ENDED_STATES
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import InvalidRequest, NotFound, Unreachable
lazy from gpulayer.wire.api.jobs import JobStatusJson


@Help(
    examples={
        "Show a job's output.": "gpulayer job logs train",
        "Follow one replica, from its last 100 lines.": "gpulayer job logs web.0 -f --tail 100",
        "Show the runs that have ended.": "gpulayer job logs web --previous",
    }
)
def job_logs(
    job: JobOrReplica,
    /,
    *,
    follow: Follow = False,
    replica: int | None = None,
    previous: bool = False,
    run: int | None = None,
    since: str | None = None,
    tail: int | None = None,
    timestamps: Annotated[bool, Parameter(name=("--timestamps", "-t"))] = False,
    json: JsonLines = False,
    connection: Connection = LOCAL,
) -> None:
    """Show the retained output of a job's replicas.

    With several replicas, each line starts with its replica's index. Lines that start with --- are the shim's notes
    about starts, exits and lost lines. During an update, `--- revision 3:` shows whose lines follow. If some
    output cannot be read, the exit code is 3 for an unreachable node and 4 for a pruned log.

    Parameters
    ----------
    follow
        Keep printing new lines until the job ends or Ctrl-C.
    replica
        Show only this replica.
    previous
        Show only the runs that have ended, oldest first.
    run
        Show only this run of the current attempt, as numbered by `gpulayer job status`.
    since
        Show only lines since this time, such as 15m or 2026-01-31T12:00:00Z.
    tail
        Start with this many last lines of the current or last attempt. Except with --json, a progress bar among them is
        one line, in its last state.
    timestamps
        Start each line with its time in UTC.
    """
    name, index = job_and_replica(job, connection)
    chosen = _chosen_replica(job, index, replica)
    _check_selection(previous=previous, run=run, tail=tail)
    since_utc = None if since is None else parse_time("since", since)
    handle, status = _find(connection.client(), name, chosen)
    is_unstarted = False
    has_ended = False
    if status is not None:
        is_unstarted = _has_not_started(status, chosen)
        has_ended = status["state"] in ENDED_STATES
    if is_unstarted and follow and not has_ended:
        note(f"{job} has not started yet; waiting for its output")
    if status is not None and follow:
        WaitingNews().report(status)

    which: dict[str, Any] = {"replica": chosen, "previous": previous, "run": run, "since": since_utc, "tail": tail}
    if not json:
        which |= {"unfinished": follow, "as_shown": bool(tail)}
    lines = handle.logs(follow=follow, **which)
    prefixed = chosen is None and _may_have_several_replicas(status)
    headers = _Headers(is_batch=status is not None and status["kind"] == "batch")
    gaps = _Gaps(is_following=follow)
    with closing(LogPrinter(sys.stdout, prefixed=prefixed, timestamps=timestamps, flushes=follow)) as printer:
        has_output = _print_lines(lines, printer, headers, gaps, json=json)

    if not has_output:
        if is_unstarted and has_ended:
            note(f"{job} has ended without starting, so it has no output; gpulayer job status {name} shows why")
        elif is_unstarted and not follow:
            note(f"{job} has not started, so it has no output yet; gpulayer job status {name} shows why")
        elif run is not None:
            note(f"no output of run {run} of {job} is retained; gpulayer job status {name} shows the current run")
    gaps.raise_if_any(name)


def _chosen_replica(job: str, index: int | None, replica: int | None) -> int | None:
    """Return the replica that JOB.INDEX or --replica names."""
    if replica is None:
        return index
    if index not in (None, replica):
        raise InvalidRequest(f"{job} and --replica {replica} name different replicas", hint="remove one of them")
    return replica


def _print_lines(lines: Iterable[LogLine], printer: LogPrinter, headers: _Headers, gaps: _Gaps, *, json: bool) -> bool:
    """Print the lines, and return whether there were any."""
    has_output = False
    for line in lines:
        has_output = True
        gaps.observe(line)
        if json:
            print_json(asdict(line), indent=None)
        elif not line.unavailable:
            if (header := headers.before(line)) is not None:
                printer.show(header)
            printer.show(line)
    return has_output


def _check_selection(*, previous: bool, run: int | None, tail: int | None) -> None:
    if tail is not None and tail < 0:
        raise InvalidRequest(f"tail: {tail} is not between 0 and {10**6}", hint="for example: --tail 100")
    if run is not None and run < 1:
        raise InvalidRequest(f"run: {run} is not a run number", hint="runs are numbered from 1")
    if previous and run is not None:
        raise InvalidRequest("--previous and --run cannot be combined", hint="remove one of them")


def _find(client: Client, name: str, index: int | None) -> tuple[Job, JobStatusJson | None]:
    """Return the job and its status. The status is None if the cluster has no leader."""
    try:
        handle = client.job(name)
        status = handle.status()
        if index is not None and status["tasks"] and (run := run_with_task(client, handle, index)) is not handle:
            return run, run.status()
        return handle, status
    except Unreachable as error:
        if error.code != "no_leader":
            raise
        # Without a leader, the node can still serve the logs of the replicas that it knows.
        note(f"{error.message}; showing the logs that this node knows of")
        return Job(client, name, name), None


def _may_have_several_replicas(status: JobStatusJson | None) -> bool:
    return status is None or len(status["replicas"]) > 1 or bool(status["tasks"])


def _has_not_started(status: JobStatusJson, chosen: int | None) -> bool:
    """Return whether the chosen replica, or else every replica, has never been placed."""
    if tasks := status["tasks"]:
        # The status of an array lists only some of its tasks.
        if tasks["waiting"] == tasks["total"] and not any(each["attempt"] for each in status["replicas"]):
            return True
        if chosen is None:
            return False
    replicas = [each for each in status["replicas"] if chosen in (None, each["index"])]
    return bool(replicas) and all(each["attempt"] == 0 for each in replicas)


class _Gaps:
    """The logs that could not be read, each with the line that says why."""

    def __init__(self, *, is_following: bool) -> None:
        self._is_following = is_following
        self._by_attempt: dict[tuple[int, int], LogLine] = {}

    def observe(self, line: LogLine) -> None:
        # Any later line of an attempt shows that its node has returned.
        self._by_attempt.pop((line.replica, line.attempt), None)
        if line.unavailable:
            self._by_attempt[line.replica, line.attempt] = line
        if self._is_following and line.unavailable == "unreachable":
            note(f"{line.text}; waiting for the node")

    def raise_if_any(self, job: str) -> None:
        """Report every gap. An unreachable node comes last, so that it decides the exit code."""
        if not self._by_attempt:
            return
        *others, last = sorted(self._by_attempt.values(), key=lambda gap: gap.unavailable == "unreachable")
        for gap in others:
            note(f"gpulayer: {gap.text}")
        if last.unavailable == "unreachable":
            raise Unreachable(last.text, hint="output is stored on the replica's node; see gpulayer node list")
        raise NotFound(last.text, hint=f"gpulayer job status {job} still shows how the job ended")


class _Headers:
    """Marks each change of a replica's instance, as `tail -f` marks a change of file."""

    def __init__(self, *, is_batch: bool) -> None:
        self._is_batch = is_batch
        self._last_line: dict[int, LogLine] = {}
        self._replicas_with_header: set[int] = set()

    def before(self, line: LogLine) -> LogLine | None:
        """Return the header to print before `line`, if it needs one."""
        if line.unfinished_at is not None:
            return None  # a preview may not be printed at all
        last = self._last_line.get(line.replica, line)
        self._last_line[line.replica] = line
        if last.attempt == line.attempt:
            return None
        # A run's start line shows whose lines follow, but must not appear under another instance's header.
        if line.kind == "run_started" and line.replica not in self._replicas_with_header and not self._is_batch:
            return None
        self._replicas_with_header.add(line.replica)
        # The two instances of a replica that is being moved have the same revision.
        revisions_differ = line.revision is not None and line.revision != last.revision
        whose = f"revision {line.revision}" if revisions_differ else f"attempt {line.attempt}"
        return replace(line, kind="supervisor", text=f"{whose}:")
