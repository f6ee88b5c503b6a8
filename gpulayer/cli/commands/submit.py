"""gpulayer submit: words, or a file, become a request; then the command stays with the job as was asked for."""

# Without `from __future__ import annotations`: cyclopts would have to evaluate the text of each annotation,
# which takes longer than the request itself.
import os
from typing import Annotated, Any, Literal

from cyclopts import Group, Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import Interrupted, SubmitFailed
from gpulayer.cli.job_file import with_file
from gpulayer.cli.job_options import add_job_options, given_keys, request_from_keys
from gpulayer.cli.preflight import forewarn
from gpulayer.cli.render import clean, note, pairs, say, say_json
from gpulayer.client.calls import Document
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.units import parse_duration

_SHOW = Group("Command", sort_key=40)


def submit(
    *command: str,
    service: bool = False,
    file: Annotated[str | None, Parameter(group=_SHOW)] = None,
    target: Annotated[Literal["remote", "local"] | None, Parameter(group=_SHOW)] = None,
    wait: Annotated[str | None, Parameter(group=_SHOW)] = None,
    detach: Annotated[bool, Parameter(group=_SHOW)] = False,
    dry_run: Annotated[bool, Parameter(group=_SHOW)] = False,
    json: Annotated[bool, Parameter(group=_SHOW)] = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Hand in a command: gpulayer submit [options] -- CMD ARG…

    A service's submit returns when every replica is ready and prints the job's id and one host:port per replica. A
    batch stays attached, shows its output, and returns at its end with its exit code (128+n for a signal, 125 where it
    has none). Ctrl-C leaves the job running, unless it runs here (--target local).

    Parameters
    ----------
    command
        The program and its arguments, as they are; no shell reads them.
    service
        Keep it running; left out, it is a batch and runs to its end.
    file
        Read the job from this TOML file: the options' names as keys, and `command`; options given here win.
    target
        remote hands it to a daemon; local runs it here, in the foreground, without one: Ctrl-C stops it (default:
        remote if a URL is given or a daemon's socket is there, else local).
    wait
        Wait no longer than this, e.g. 5m, to be ready (a batch: to end); exit code 124 after it, and the job goes on
        (with --target local it is stopped).
    detach
        Print the id and return.
    dry_run
        Say where it would go now, and why not elsewhere; submit nothing.
    json
        One JSON document.
    """
    asked = given_keys({**options, "command": command, "service": service})
    keys = asked if file is None else with_file(file, asked)
    is_attached_batch = not keys.get("service") and not detach and not dry_run
    try:
        if is_attached_batch and json:
            raise InvalidRequest("--json does not go with a batch that shows its output", hint="add --detach")
        if detach and wait is not None:
            raise InvalidRequest("--wait and --detach exclude each other", hint="leave out one of them")
        wait_seconds = None if wait is None else parse_duration(wait, "wait")
        request = request_from_keys(keys)
        if _is_for_here(target, connection, detach=detach):
            return _submit_here(request, connection, wait_seconds, dry_run=dry_run, json=json)
        client = connection.client()
        _check_workdir(request, is_local=client.is_local)
        forewarn(request.spec, client)
        if dry_run:
            return _say_dry_run(client.dry_run(request), json=json)
        answer = _submitted(client, request)
        job = Job(client, answer["id"], answer["name"])
        return _detach(job, answer, json=json) if detach else _stay(job, request, wait_seconds, json=json)
    except GpulayerError as error:
        raise SubmitFailed(error, is_attached_batch=is_attached_batch) from error


def _is_for_here(target: Literal["remote", "local"] | None, connection: Connection, *, detach: bool) -> bool:
    if target == "local" and connection.url:
        raise InvalidRequest("--url and --target local exclude each other", hint="leave out one of them")
    if target == "local" and detach:
        raise InvalidRequest(
            "--detach does not go with --target local: nobody would be there to look after the job",
            hint="start a daemon with `gpulayer up`, or leave out one of them",
        )
    if target == "local" and connection.token:
        raise InvalidRequest("--token and --target local exclude each other", hint="leave out one of them")
    if target == "local":
        return True
    if connection.names_a_daemon() or connection.wait_for_start() or target == "remote" or detach:
        return False
    from gpulayer.client.exchange import login_hint

    note(f"no daemon here: runs in the foreground; `gpulayer up` starts one{login_hint()}")
    return True


def _submit_here(
    request: JobRequest, connection: Connection, wait_seconds: float | None, *, dry_run: bool, json: bool
) -> int:
    from gpulayer.cli.local_run import asked_here, run_here

    _check_workdir(request, is_local=True)
    if dry_run:
        with asked_here(connection) as client:
            return _say_dry_run(client.dry_run(request), json=json)
    return run_here(connection, request, wait_seconds, json=json)


def _submitted(client: Client, request: JobRequest) -> Document:
    try:
        return client.submit_document(request)
    except KeyboardInterrupt:
        raise Interrupted(
            f"the daemon had not said yet whether it took the job {request.spec.name}",
            hint="if it did, it goes on: see gpulayer job list",
        ) from None


def _detach(job: Job, answer: Document, *, json: bool) -> int:
    if json:
        say_json(answer)
    else:
        say(answer["id"])
    _say_warning(answer.get("warning"))
    return 0


def _stay(job: Job, request: JobRequest, wait_seconds: float | None, *, json: bool) -> int:
    try:
        from gpulayer.cli.follow import until_ended, until_ready

        if request.spec.kind == "batch":
            return until_ended(job, wait_seconds, replicas=request.spec.replicas)
        until_ready(job, wait_seconds, is_restarted_for_ever=_is_restarted_for_ever(request), json=json)
        return 0
    except KeyboardInterrupt:
        # Before it was stayed with, but after it was accepted.
        from gpulayer.cli.follow import left_running

        raise left_running(job) from None


def _is_restarted_for_ever(request: JobRequest) -> bool:
    return request.spec.max_restarts is None and request.spec.restart == "always"


def _say_warning(reason: Document | None) -> None:
    """What will keep it waiting until a person does something; None: nothing."""
    if reason:
        waits = "" if reason["code"] == "never_fits" else "it waits: "
        note(f"warning: {waits}{clean(reason['text'])}")
        note(f"hint: {clean(reason['hint'])}")


def _say_dry_run(found: Document, *, json: bool) -> int:
    """Exit code 0 where it fits, else 1: the answer to a question, so no error is told."""
    if json:
        say_json(found)
        _say_warning(found.get("warning"))
        return 0 if found["fits"] else 1
    for replica in found["replicas"]:
        devices = ",".join(device["uuid"] for device in replica["devices"])
        say(pairs(replica=replica["index"], node=replica["node"] or "none", devices=devices or None))
        for refusal in replica["refusals"]:
            say(f"  not on {clean(refusal['node'])}: {refusal['code']}: {clean(refusal['text'])}")
    say(clean(found["summary"]))
    if found.get("warning"):
        note(f"hint: {clean(found['warning']['hint'])}")
    return 0 if found["fits"] else 1


def _check_workdir(request: JobRequest, *, is_local: bool) -> None:
    workdir = request.spec.workdir
    if workdir is not None and is_local and not os.path.isdir(workdir):
        what = "is not a directory" if os.path.exists(workdir) else "does not exist"
        raise InvalidRequest(f"workdir: {workdir} {what}", hint="make it first, or leave --workdir out for a sandbox")


add_job_options(submit)
