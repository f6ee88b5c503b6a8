"""gpulayer job …: what one job is, says, does; and the list of them."""

from __future__ import annotations

import math
import re
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal

from cyclopts import Parameter
from msgspec.structs import asdict, replace

from gpulayer.cli.commands.status import say_events
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import job_and_replica, moment, whole_job
from gpulayer.cli.render import (
    Row,
    ago,
    clean,
    counted,
    exit_text,
    fitted_table,
    log_text,
    note,
    pairs,
    reason_sentence,
    reason_text,
    say,
    say_json,
    say_now,
    say_wrapped,
    utc,
)
from gpulayer.client.calls import Document
from gpulayer.client.logs import LogLine
from gpulayer.client.sync import Client, Job
from gpulayer.client.waits import ENDED_STATES, UntilEnded, ended
from gpulayer.model.errors import GpulayerError, InvalidRequest, JobEnded, NotFound, Unreachable, WaitTimeout
from gpulayer.model.units import format_duration, parse_duration

# What has ended again meanwhile is heard of no more.
HEARD_SECONDS_MAX = 3.0
_NUMBER = re.compile(r"[+-]?[0-9]{1,9}")
Follow = Annotated[bool, Parameter(name=("--follow", "-f"))]


def job_list(
    *,
    state: Literal["live", "ended", "all"] = "live",
    all: bool = False,
    stale: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Jobs, newest first.

    Parameters
    ----------
    state
        live, ended, or all (default live).
    all
        The same as --state all.
    stale
        As the node that is asked has them in its copy of the log, also while nobody leads.
    json
        One JSON document: an array.
    """
    found = connection.client().jobs("all" if all else state, stale)
    if json:
        say_json(found)
        return
    rows = [
        Row(
            (
                job["name"],
                job["id"],
                job["kind"],
                _shown_state(job),
                "-" if job["state"] in ENDED_STATES else f"{job['ready']}/{job['replicas']}",
                job["restarts"],
                f"{job['gpus']:g}" if job["gpus"] else "-",
                ago(job["submitted_at_utc"]),
                reason_text(job["warning"] if _is_crash_looping(job) else job["reason"] or job["warning"]),
            )
        )
        for job in found
    ]
    headers = ("NAME", "ID", "KIND", "STATE", "READY", "RESTARTS", "GPUS", "AGE", "REASON")
    fitted_table(headers, rows, names=("NAME",), is_whole_elsewhere=True)


def _is_crash_looping(job: Mapping[str, Any]) -> bool:
    # A 0.1.0 daemon does not report it.
    return bool(job.get("crash_looping")) and job["state"] != "updating"


def _shown_state(job: Mapping[str, Any]) -> str:
    return "crash-looping" if _is_crash_looping(job) else str(job["state"])


def job_status(job: str, /, *, json: bool = False, connection: Connection = LOCAL) -> None:
    """State, endpoints and reasons: one line per replica, and below it why it is not ready and how its last run ended.

    Parameters
    ----------
    job
        JOB, or JOB.N for one replica.
    json
        One JSON document.
    """
    name, index = job_and_replica(job)
    found = _job(connection.client(), name).status()
    count = sum(not replica["surplus"] for replica in found["replicas"])
    if index is not None:
        _check_replica(found, index)
        found["replicas"] = [replica for replica in found["replicas"] if replica["index"] == index]
    if json:
        say_json(found)
        return
    say_status(found, count)


def say_status(found: Mapping[str, Any], count: int) -> None:
    """The status of a job of `count` replicas as people read it."""
    say(
        pairs(
            job=found["name"],
            id=found["id"],
            kind=found["kind"],
            state=_shown_state(found),
            ready=None if found["state"] in ENDED_STATES else f"{found['ready']}/{count}",
            revision=found["revision"],
            restarts=found["restarts"],
        )
    )
    say(f"command: {clean(shlex.join(found['command']))}")
    ended_text = f", ended {ago(found['ended_at_utc'])} ago" if found["ended_at_utc"] else ""
    say(f"submitted: {utc(found['submitted_at_utc'])} ({ago(found['submitted_at_utc'])} ago{ended_text})")
    if back := found["rolled_back"]:
        say(f"went back: revision {back['revision']} has failed: {reason_text(back['reason'])}")
    told = None
    if count > 1 or not _is_same(found["reason"], found["replicas"][0]["reason"]):
        told = found["reason"]
        _say_reason(told, "")
    for alike in _grouped(found["replicas"]):
        _say_replica(alike[0], told, last=alike[-1]["index"])


def _is_same(reason: Mapping[str, Any] | None, of_replica: Mapping[str, Any] | None) -> bool:
    """Whether a job's reason is no more than that of its only replica, which is shown below."""
    return (reason or {}).get("code") == (of_replica or {}).get("code")


def _grouped(replicas: Iterable[Mapping[str, Any]]) -> list[list[Mapping[str, Any]]]:
    """Neighbours that never had a place, and all for the same reason, stand together; all others alone."""
    groups: list[list[Mapping[str, Any]]] = []
    for replica in replicas:
        before = groups[-1][-1] if groups else None
        is_alike = before is not None and replica == {**before, "index": replica["index"]}
        if is_alike and not replica["attempt"]:
            groups[-1].append(replica)
        else:
            groups.append([replica])
    return groups


def _say_replica(replica: Mapping[str, Any], told: Mapping[str, Any] | None, *, last: int) -> None:
    """`told`: the reason of the job, whose hint needs no repeating. `last`: up to which index others are like it."""
    devices = ",".join(
        device["uuid"] if device["share"] == 1 else f"{device['uuid']}:{device['share']:g}"
        for device in replica["devices"]
    )
    say(
        pairs(
            task=replica["index"] if last == replica["index"] else f"{replica['index']}-{last}",
            state=replica["state"],
            node=replica["node"],
            endpoint=replica["endpoint"],
            verified="no" if replica["endpoint_verified"] is False else None,
            restarts=replica["restarts"],
            attempt=replica["attempt"] or None,
            run=replica["run"] or None,
            pid=replica["pid"],
            devices=devices or None,
            up=ago(replica["started_at_utc"]) if replica["pid"] and replica["started_at_utc"] else None,
        )
    )
    _say_reason(replica["reason"], "  ", told)
    if replica["next"]:
        say(f"  next: {clean(replica['next'])}")
    if (check := replica.get("check")) and check["last"]:
        say(f"  check: {_check_text(check)}")
    if replica["last_exit"]:
        say(f"  last exit: {exit_text(replica['last_exit'])}")
    if replica["warning"]:
        say(f"  warning: {reason_text(replica['warning'])}")
    if replica["last_lines"]:
        say("  last lines of its log:")
        for line in replica["last_lines"]:
            say(f"    {clean(line)}")


def _check_text(check: Mapping[str, Any]) -> str:
    """`passed 2s ago: HTTP 200 in 3 ms: {"status":"ok"}`."""
    last = check["last"]
    text = f"{'passed' if last['passed'] else 'failed'} {ago(last['at_utc'] + last['latency_seconds'])} ago"
    if check["failures"]:
        text += f" ({check['failures']} in a row)"
    text += f": {last['summary']}"
    if last["status"] is not None:
        text += f" in {last['latency_seconds'] * 1000:.0f} ms"
    return clean(f"{text}: {last['output']}" if last["output"] else text)


def _say_reason(reason: Mapping[str, Any] | None, indent: str, told: Mapping[str, Any] | None = None) -> None:
    if reason:
        say(f"{indent}reason: {reason_text(reason)}")
        if reason["hint"] and not (told and told["hint"] == reason["hint"]):
            say(f"{indent}hint: {clean(reason['hint'])}")


def job_events(
    job: str,
    /,
    *,
    follow: Follow = False,
    since: str | None = None,
    offsets: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """What happened to a job.

    Parameters
    ----------
    follow
        Go on with what happens, until Ctrl-C.
    since
        Offset to go on behind, as --offsets and --json show them.
    offsets
        Begin each line with its offset.
    json
        One JSON document a line.
    """
    found = _job(connection.client(), whole_job(job, "events")).events(after=since, follow=follow)
    say_events(found, json=json, follow=follow, offsets=offsets)


def job_explain(job: str, /, *, then: bool = False, json: bool = False, connection: Connection = LOCAL) -> None:
    """Why each replica is where and how it is: where it could and could not run, node by node, and its history.

    Parameters
    ----------
    then
        Also what the nodes said when it was placed, as long as the log has that.
    json
        One JSON document.
    """
    name, index = job_and_replica(job)
    found = _job(connection.client(), name).explain(then)
    if index is not None:
        _check_replica(found, index)
    if json:
        say_json(found)
        return
    say_wrapped(pairs(job=found["name"], id=found["id"], state=found["state"]), indent="  ", first="")
    told = None
    if len(found["replicas"]) != 1 or not _is_same(found["reason"], found["replicas"][0]["reason"]):
        told = found["reason"]
        _say_reason(told, "")
    for replica in found["replicas"]:
        if index is None or replica["index"] == index:
            _say_explanation(replica, told, is_about_then=then)


def _say_explanation(replica: Mapping[str, Any], told: Mapping[str, Any] | None, *, is_about_then: bool) -> None:
    devices = ",".join(device["uuid"] for device in replica["devices"] or ())
    say(pairs(replica=replica["index"], state=replica["state"], node=replica["node"], devices=devices or None))
    _say_reason(replica["reason"], "  ", told)
    for why in replica["why"]:
        say(f"  {clean(why)}")
    if choice := replica["choice"]:
        others = ", ".join(f"{clean(other['node'])} ({other['price']:g} GPU)" for other in choice["next_best"])
        beside = f"next best: {others}" if others else "no other node could have taken it"
        say(f"  it was chosen since there it {clean(choice['text'])}; {beside}")
    if is_about_then and replica["then"] is None:
        say("  what other nodes said then is not in the log")
    for refusal in replica["then"] or ():
        say(f"  then not on {clean(refusal['node'])}: {refusal['code']}: {clean(refusal['text'])}")
    for refusal in replica["refusals"]:
        say(f"  not on {clean(refusal['node'])}: {refusal['code']}: {clean(refusal['text'])}")
    for entry in replica["history"]:
        say(f"  {format_duration(round(entry['ago_seconds'], 1))} ago: {clean(entry['text'])}")


def job_logs(
    job: str,
    /,
    *,
    follow: Follow = False,
    replica: int | None = None,
    previous: bool = False,
    run: int | None = None,
    since: str | None = None,
    tail: int | None = None,
    timestamps: Annotated[bool, Parameter(name=("--timestamps", "-t"))] = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """What the replicas of a job wrote, everything that is kept, prefixed with the replica where there are several.

    Lines that begin with --- are the supervisor's: starts, exits, restarts, and lines that were lost. While a service
    is updated the new copy of a replica writes beside the old one; `--- revision 3:` says whose lines follow.

    Parameters
    ----------
    job
        JOB, or JOB.N for one replica.
    follow
        Go on with what is written, until the job ends or Ctrl-C.
    replica
        Only of this one.
    previous
        Of every run that has ended, oldest first: all but the one that is on.
    run
        Only of this run of what runs now, as `gpulayer job status` and the lines about starts number them.
    since
        Not older than this, e.g. 15m, or 2026-01-31T12:00:00Z.
    tail
        Only the last so many lines of what runs now, or ran last.
    timestamps
        Begin each line with its time, in UTC.
    json
        One JSON document a line.
    """
    name, index = job_and_replica(job)
    if replica is not None and index is not None and replica != index:
        raise InvalidRequest(f"{job} and --replica {replica} name different replicas", hint="leave out one of them")
    chosen = index if replica is None else replica
    if tail is not None and tail < 0:
        raise InvalidRequest(f"tail: {tail} is not between 0 and {10**6}", hint="write --tail 100")
    if run is not None and run < 1:
        raise InvalidRequest(f"run: {run} is no run's number", hint="they are numbered from 1")
    if previous and run is not None:
        raise InvalidRequest("--previous and --run exclude each other", hint="leave out one of them")
    since_utc = None if since is None else moment("since", since)
    client = connection.client()
    status: Document | None = None
    try:
        asked = client.job(name)
        status = asked.status()
    except Unreachable as error:
        if error.code != "no_leader":
            raise
        # The node that is asked knows where the logs are of what it sees.
        note(f"{error.message}; these are the logs that are known here")
        asked = Job(client, name, name)
    if chosen is not None and status is not None:
        _check_replica(status, chosen)
    prefixed = chosen is None and (status is None or len(status["replicas"]) > 1)
    lines = asked.logs(follow=follow, replica=chosen, previous=previous, run=run, since=since_utc, tail=tail)
    line = None
    last: dict[int, LogLine] = {}
    for line in lines:
        if json:
            say_json(asdict(line), indent=None)
            continue
        at = f"{utc(line.at_utc)} " if timestamps else ""
        # The start of another copy says itself whose lines follow.
        before = last.get(line.replica, line)
        if before.attempt != line.attempt and line.kind != "run_started":
            (say_now if follow else say)(at + log_text(_whose(line, before), prefixed))
        last[line.replica] = line
        (say_now if follow else say)(at + log_text(line, prefixed))
    if line is None and run is not None:
        note(f"nothing is kept of a run {run} of {job}; gpulayer job status {name} has the newest")


def _whose(line: LogLine, before: LogLine) -> LogLine:
    """A line that says which copy of the replica writes from here on, as `tail -f` does of several files."""
    # One that is moved has two copies of the same revision.
    is_told_by_revision = line.revision is not None and line.revision != before.revision
    whose = f"revision {line.revision}" if is_told_by_revision else f"attempt {line.attempt}"
    return replace(line, kind="supervisor", text=f"{whose}:")


def job_endpoints(
    job: str,
    /,
    *,
    watch: bool = False,
    wait: str | None = None,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """host:port of each replica that is ready.

    Parameters
    ----------
    watch
        Print them again at every change (with a blank line between), until the job ends or Ctrl-C.
    wait
        Wait so long, e.g. 2m, for every replica to be ready (exit code 124 after it).
    json
        One JSON document: an array of objects. With --watch, one a line.
    """
    whole_job(job, "endpoints")
    ready: list[str] = []
    if wait is not None:
        asked = connection.client().job(job)
        ready = asked.endpoints(wait=parse_duration(wait, "wait"))
    else:
        asked = _job(connection.client(), job)
    if watch:
        for place, listed in enumerate(asked.watch_endpoints()):
            if json:
                say_json(listed, indent=None)
            else:
                say_now("\n".join(([""] if place else []) + [item["endpoint"] for item in listed]))
                _note_unverified(listed)
        return
    listed = _once_heard(asked, ready)
    if json:
        say_json(listed)
        return
    for item in listed:
        say(item["endpoint"])
    _note_unverified(listed)


def _once_heard(asked: Job, ready: Sequence[str]) -> list[Document]:
    """Where it serves. That all are ready is the leader's word; who lists them hears of each a moment later."""
    deadline = time.monotonic() + HEARD_SECONDS_MAX
    while True:
        listed = asked.endpoint_documents()
        if {item["endpoint"] for item in listed}.issuperset(ready) or time.monotonic() > deadline:
            return listed
        time.sleep(0.05)


def _note_unverified(listed: Sequence[Mapping[str, Any]]) -> None:
    for item in listed:
        if not item["verified"]:
            age = format_duration(max(1, round(item["age_seconds"])))
            note(f"{item['endpoint']} is not verified: {item['node']}, where it is, was heard last {age} ago")


def job_wait(*job: str, timeout: str | None = None, json: bool = False, connection: Connection = LOCAL) -> None:
    """Return when a job has ended, or all of several: exit code 0 if each succeeded, else 1 with the reason.

    Parameters
    ----------
    job
        JOB, one or more.
    timeout
        Wait no longer than this for all of them, e.g. 2h (exit code 124, unless one has failed).
    json
        Its last status, as one JSON document; for several jobs an array.
    """
    seconds = math.inf if timeout is None else parse_duration(timeout, "timeout")
    if not job:
        raise InvalidRequest("no job was named", hint="write gpulayer job wait JOB; gpulayer job list shows them")
    for name in job:
        whole_job(name, "wait")
    client = connection.client()
    handles = [client.job(name) for name in job]
    deadline = time.monotonic() + seconds
    statuses: list[Document] = []
    failed: list[JobEnded] = []
    late: list[WaitTimeout] = []
    for asked in handles:
        until = UntilEnded(asked.name, seconds)
        try:
            status = asked.wait(max(0.0, deadline - time.monotonic()))
        except WaitTimeout:
            status = asked.status()
        statuses.append(status)
        if not until.is_over(status):
            late.append(until.timeout())
        elif status["state"] != "succeeded":
            failed.append(ended(status))
            if len(failed) > 1 or asked is not handles[-1]:
                note(f"gpulayer: {failed[-1].message}")  # at once: others may take hours
        elif not json:
            note(f"job {status['name']} has succeeded")
    if json:
        say_json(statuses[0] if len(job) == 1 else statuses)
    for error in late if failed else late[1:]:
        note(f"gpulayer: {error.message}")
    if failed or late:
        raise [*failed, *late][0]


def job_restart(job: str, /, *, json: bool = False, connection: Connection = LOCAL) -> None:
    """Replace the processes of a job by new ones, on the nodes where they are, all at the same time.

    What has ended for good begins anew. One after the other, without an outage: gpulayer job update JOB --renew.

    Parameters
    ----------
    job
        JOB, or JOB.N for one replica.
    json
        One JSON document.
    """
    name, index = job_and_replica(job)
    asked = _job(connection.client(), name)
    if index is not None:
        _check_replica(asked.status(), index)
    answer = asked.restart(None if index is None else [index])
    if json:
        say_json(answer)
        return
    for sentence in answer.get("skipped", ()):
        note(f"left alone: {clean(sentence)}")
    which = ", ".join(str(replica) for replica in answer["replicas"])
    number = "replica" if len(answer["replicas"]) == 1 else "replicas"
    note(f"restarting {number} {which} of {answer['name']}; see: gpulayer job status {answer['name']}")


def job_scale(
    job: str,
    replicas: str,
    /,
    *,
    wait: str | None = None,
    detach: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Give a service more replicas, or fewer. Those that stay go on as they are; it returns when all are ready.

    Of those that are too many what is not ready goes first, then the highest index.

    Parameters
    ----------
    job
        JOB, a service.
    replicas
        So many from here on.
    wait
        Wait no longer than this, e.g. 5m, for all to be ready; exit code 124 after it, and the new ones go on waiting.
    detach
        Return at once.
    json
        One JSON document.
    """
    whole_job(job, "scale")
    if not _NUMBER.fullmatch(replicas):
        raise InvalidRequest(f"replicas: {replicas!r} is no number", hint=f"write gpulayer job scale {job} 3")
    wait_seconds = seconds_to_stay(wait, detach)
    asked = connection.client().job(job)
    before = asked.status()
    answer = asked.scale(_number_of_replicas(replicas, before))
    if answer["warning"]:
        note(f"warning: {reason_sentence(answer['warning'])}")
        note(f"hint: {clean(answer['warning']['hint'])}")
    told = f"{answer['name']} has {counted(answer['replicas'], 'replica')} from here on"
    stay(asked, before, answer, told, wait_seconds, detach=detach, json=json)


def _number_of_replicas(text: str, status: Document) -> int:
    """`+1` is refused: asked for twice, as after an answer that was lost, it would be two more."""
    number = int(text)
    if text[0] not in "+-":
        return number
    now = sum(not replica["surplus"] for replica in status["replicas"])
    raise InvalidRequest(
        f"{text} is no number of replicas: say how many there shall be; {status['name']} has {now} now",
        hint=f"gpulayer job scale {status['name']} {max(1, now + number)}",
    )


def job_stop(
    job: str,
    /,
    *,
    shrink: bool = False,
    wait: str | None = None,
    detach: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Stop one replica of a service. Another one takes its place, wherever there is room; the others go on.

    Parameters
    ----------
    job
        JOB.N, like web.1.
    shrink
        None takes its place: the service has one less from here on.
    wait
        Wait no longer than this, e.g. 5m, for all to be ready again; exit code 124 after it.
    detach
        Return at once.
    json
        One JSON document.
    """
    name, index = job_and_replica(job)
    if index is None:
        raise InvalidRequest(
            f"stop takes one replica, and {job} is a whole job",
            hint=f"write gpulayer job stop {job}.0; gpulayer job cancel {job} ends all of it",
        )
    wait_seconds = seconds_to_stay(wait, detach)
    asked = connection.client().job(name)
    before = asked.status()
    _check_replica(before, index)
    answer = asked.stop(index, shrink)
    then = f"it has {counted(answer['replicas'], 'replica')} from here on" if shrink else "another one takes its place"
    told = f"replica {index} of {answer['name']} is being stopped; {then}"
    stay(asked, before, answer, told, wait_seconds, detach=detach, json=json)


def seconds_to_stay(wait: str | None, detach: bool) -> float | None:
    if detach and wait is not None:
        raise InvalidRequest("--wait and --detach exclude each other", hint="leave out one of them")
    return None if wait is None else parse_duration(wait, "wait")


def stay(
    job: Job,
    before: Document,
    answer: Document,
    told: str,
    wait_seconds: float | None,
    *,
    detach: bool,
    json: bool,
    revision: int = 0,
) -> None:
    """Until what was asked for is so. `revision`: the one that every replica is to be of."""
    if detach and json:
        say_json(answer)
        return
    try:
        note(told)
        if not detach:
            from gpulayer.cli.follow import until_ready

            until_ready(job, wait_seconds, is_restarted_for_ever=False, json=json, before=before, revision=revision)
    except KeyboardInterrupt:
        # Before it was stayed with, but after it was accepted.
        from gpulayer.cli.follow import left_running

        raise left_running(job, before, revision) from None


def job_cancel(
    *job: str,
    wait: str | None = None,
    json: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Stop every replica of a job, or of several.

    Parameters
    ----------
    job
        JOB, one or more.
    wait
        Wait so long, e.g. 30s, until no process of it is left (exit code 124 after it).
    json
        One JSON document; for several jobs an array.
    """
    # Read before anything is done: neither a wrong duration nor a wrong name among others must cancel.
    wait_seconds = None if wait is None else parse_duration(wait, "wait")
    if not job:
        raise InvalidRequest("no job was named", hint="write gpulayer job cancel JOB; gpulayer job list shows them")
    for name in job:
        whole_job(name, "cancel", "for a new process of that replica alone: gpulayer job restart")
    client = connection.client()
    try:
        handles = [client.job(name) for name in job]
    except GpulayerError as error:
        if len(job) == 1:
            raise
        raise type(error)(f"{error.message}; nothing was cancelled", hint=error.hint, code=error.code) from error
    answers: dict[str, Document] = {}
    failed: list[GpulayerError] = []
    for asked in handles:
        try:
            answers[asked.id] = asked.cancel()
        except GpulayerError as error:
            failed.append(error)
    if wait_seconds is not None:
        deadline = time.monotonic() + wait_seconds
        for asked in handles:
            try:
                if asked.id in answers:
                    answers[asked.id] = asked.wait(max(0.0, deadline - time.monotonic()))
            except WaitTimeout as error:
                failed.insert(0, error)
    if json and (answers or len(job) > 1):
        say_json(next(iter(answers.values())) if len(job) == 1 else list(answers.values()))
    for answer in () if json else answers.values():
        note(f"job {answer['name']} is {answer['state']}")
    for other in failed[1:]:
        note(f"gpulayer: {other.message}")
    if failed:
        raise failed[0]


def _check_replica(status: Mapping[str, Any], index: int) -> None:
    if all(replica["index"] != index for replica in status["replicas"]):
        raise NotFound(f"job {status['name']} has no replica {index}", hint=f"see gpulayer job status {status['name']}")


def _job(client: Client, name: str) -> Job:
    """A handle without asking first whether it exists: the one request that follows says it."""
    return Job(client, name, name)
