"""Submit a request, and follow the job.

`submit_request`, which `submit` and `serve` use, by default stays *attached*: it follows a batch job to its end, and a
service until it is ready. If no daemon is found, the job runs *locally*, in the foreground (local_run.py).
"""

import os
from itertools import groupby
from typing import Literal
lazy from datetime import datetime

from msgspec.structs import replace

from gpulayer.cli.connection import Connection
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.gateway.urls import url_lines
from gpulayer.cli.jobs.preflight import warn_before_submit
from gpulayer.cli.render import note, note_hint, pairs, print_json, print_line, refusal_lines
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.internal import is_on_job_socket
from gpulayer.client.methods.calls import files_of
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client, Job
from gpulayer.model import ranges
from gpulayer.model.access.headers import AGENT_PREFIX
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.model.jobs.secret import variable_of
from gpulayer.model.jobs.services.exposure import GROUPS
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.queue import BLOCKED, NEVER_FITS, NO_CAPACITY, PREEMPTING, QUEUED
from gpulayer.model.units import counted, format_bytes
from gpulayer.system.host import IS_LINUX, needs_linux
lazy from gpulayer.cli.jobs.follow import FollowStart, left_running, until_ended, until_ready
lazy from gpulayer.cli.jobs.terminal_job import TerminalJob
lazy from gpulayer.cli.optional_calls import local_client, run_locally, wait_for_exit
lazy from gpulayer.cli.scheduling.outlook import outlook_lines
lazy from gpulayer.client.connecting.address import UnixSocket
lazy from gpulayer.client.connecting.discovery import find_address
lazy from gpulayer.client.connecting.http_common import login_hint
lazy from gpulayer.client.connecting.system_daemon import no_access
lazy from gpulayer.files.transfers.bundle_pack import PackedBundle
lazy from gpulayer.files.transfers.bundle_scan import largest_files, scan
lazy from gpulayer.wire.api.jobs import ReasonJson
lazy from gpulayer.wire.api.responses.explain import DryRunJson
lazy from gpulayer.wire.api.responses.job_actions import SubmittedJson


def submit_request(
    request: JobRequest,
    connection: Connection,
    client: Client | None,
    wait_seconds: float | None,
    *,
    detach: bool,
    json: bool,
    dry_run: bool = False,
    follow_start: FollowStart | None = None,
    begin: datetime | None = None,
) -> int:
    """Without a `client`, the job runs locally."""
    if client is None:
        return _submit_locally(request, connection, wait_seconds, dry_run=dry_run, json=json, follow_start=follow_start)
    client.on_upload = UploadPrinter()
    _check_workdir(request, is_local=client.is_local)
    warn_before_submit(request, client)
    if request.spec.reuse is not None and request.spec.kind == "batch":
        note(
            f"note: the next job or task with --reuse {request.spec.reuse} takes over this directory, with its results"
        )
    if dry_run:
        _check_bundle(request)
        return print_dry_run(client.dry_run(request), json=json)
    response = _send_request(client, request, begin)
    job = Job(client, response["id"], response["name"])
    if detach:
        code = print_detached(response, json=json)
        if request.spec.interactive:
            note(f"note: attach within 15m of its start, or it is stopped: gpulayer job attach {job.name}")
    elif is_on_job_socket(client):
        _print_warning(response.get("warning"))
        return wait_for_exit(job, wait_seconds)
    else:
        _announce(job, response, request.spec)
        if request.spec.interactive:
            return _follow_in_terminal(client, job, wait_seconds)
        if follow_start is not None:
            follow_start(client, job)
            return 0
        code = _follow(job, request, wait_seconds, json=json)
    if request.spec.is_exposed and begin is None:
        for line in url_lines(job, wait=True):
            note(line)
    return code


def _announce(job: Job, response: SubmittedJson, spec: JobSpec) -> None:
    """Print what the submission has to say before the job is followed."""
    if spec.kind == "batch" and not spec.interactive:
        # This command may be killed while the job goes on, and then nothing else would have named the job.
        note(f"gpulayer: submitted as {job.name} ({job.id})")
    print_notes(response)
    warning = response.get("warning")
    if warning and not spec.interactive and not _is_shown_while_waiting(warning, spec):
        _print_warning(warning)


def is_local(target: Literal["remote", "local"] | None, connection: Connection, *, detach: bool) -> bool:
    """Return whether the job runs here without a daemon. `Client.is_local` instead means a daemon on this host."""
    if target == "local" and not IS_LINUX:
        raise needs_linux("--target local")
    if target == "local" and connection.url:
        raise InvalidRequest("--url and --target local cannot be combined", hint="remove one of them")
    if target == "local" and detach:
        raise InvalidRequest(
            "--detach and --target local cannot be combined, because nothing would supervise the job",
            hint="start a daemon with `gpulayer up`, or remove one of the options",
        )
    if target == "local" and connection.token:
        raise InvalidRequest("--token and --target local cannot be combined", hint="remove one of them")
    is_agent = (connection.token or os.environ.get("GPULAYER_TOKEN", "")).strip().startswith(AGENT_PREFIX)
    if target == "local" and is_agent:
        raise InvalidRequest("a local run would bypass the limits of an agent's token", hint="remove --target local")
    if target == "local":
        return True
    if connection.finds_a_daemon() or target == "remote" or detach or is_agent:
        return False
    address = find_address(connection.url, connection.data_dir, os.environ)
    if isinstance(address, UnixSocket) and (refusal := no_access(address.path)):
        refusal.hint += "; --target local runs the job here without a daemon"
        raise refusal
    note(f"no daemon is running, so the job runs in the foreground; `gpulayer up` starts one{login_hint()}")
    return True


def _submit_locally(
    request: JobRequest,
    connection: Connection,
    wait_seconds: float | None,
    *,
    dry_run: bool,
    json: bool,
    follow_start: FollowStart | None,
) -> int:
    if request.spec.secrets:
        variable = variable_of(request.spec.secrets[0])
        raise InvalidRequest(
            "--secret needs a daemon, because a local run has no stored secrets",
            hint=f"start one with `gpulayer up`, or export {variable} and use --env {variable}",
        )
    if request.spec.uses:
        message = "--uses needs a daemon, because a local run has no services or models"
        raise InvalidRequest(message, hint="start one with `gpulayer up`, and start them there")
    _check_workdir(request, is_local=True)
    if request.spec.is_listed:
        if follow_start is None:
            note("note: a local run has no gateway, so the service is neither exposed nor autoscaled")
        request = replace(request, spec=_without_gateway(request.spec))
    if request.spec.reuse is not None:
        note("note: --reuse has no effect, because each local run has a new sandbox; --workdir shares files")
    for name in ("node", "on_nodes", "exclude_node", "singleton"):
        if (option := OPTIONS[name]).value_in(request.spec):
            note(f"note: --{option.cli} has no effect, because a local run uses this machine")
            request = replace(request, spec=replace(request.spec, **{name: option.default}))
    if dry_run:
        _check_bundle(request)
        with local_client(connection, needs_engine=request.spec.image is not None) as client:
            return print_dry_run(client.dry_run(request), json=json)
    return run_locally(connection, request, wait_seconds, json=json, follow_start=follow_start)


def _without_gateway(spec: JobSpec) -> JobSpec:
    """Reset the gateway and autoscaling options. The replica count is one that autoscaling would have allowed."""
    defaults = {name: each.default for name, each in OPTIONS.items() if each.group in GROUPS}
    replicas = min(max(spec.replicas, spec.min_replicas or 1), spec.max_replicas or REPLICAS_MAX)
    return replace(spec, replicas=replicas, **defaults)


def _send_request(client: Client, request: JobRequest, begin: datetime | None) -> SubmittedJson:
    try:
        return client.submit_document(request, begin=begin)
    except KeyboardInterrupt:
        raise Interrupted(
            f"interrupted before the daemon confirmed the job {request.spec.name}",
            hint="it may have been submitted; see gpulayer job list",
        ) from None


def print_detached(response: SubmittedJson, *, json: bool) -> int:
    if json:
        print_json(response)
    else:
        print_line(response["id"])
    _print_warning(response.get("warning"))
    print_notes(response)
    return 0


def print_idle_gpus(response: SubmittedJson) -> None:
    """Print the warning that reserved GPUs stay idle, which following a job does not show."""
    if (warning := response.get("warning")) and warning["code"] == QUEUED.code:
        _print_warning(warning)


def print_notes(response: SubmittedJson) -> None:
    for text in response["notes"]:
        note(f"note: {text}")


def _follow(job: Job, request: JobRequest, wait_seconds: float | None, *, json: bool) -> int:
    try:
        if request.spec.kind == "batch":
            tasks = ranges.count(request.spec.task_indices) or None
            return until_ended(job, wait_seconds, replicas=request.spec.replicas, tasks=tasks)
        until_ready(job, wait_seconds, restarts_forever=_restarts_forever(request), json=json)
        return 0
    except KeyboardInterrupt:
        # The job was accepted, but following it had not begun.
        raise left_running(job) from None


def _follow_in_terminal(client: Client, job: Job, wait_seconds: float | None) -> int:
    try:
        terminal = TerminalJob(client, job, is_new=True)  # its import takes a moment
    except KeyboardInterrupt:
        job.cancel()
        raise
    return terminal.follow(wait_seconds)


def _restarts_forever(request: JobRequest) -> bool:
    return request.spec.max_restarts is None and request.spec.restart == "always"


def _is_shown_while_waiting(warning: ReasonJson, spec: JobSpec) -> bool:
    """Return whether following the job shows this warning anyway."""
    if warning["code"] in (DEPENDENCY_FAILED.code, QUEUED.code):
        return False
    if warning["code"] == BLOCKED.code:
        return not (spec.dependencies or spec.singleton)  # a job has an outlook only once it is in the queue
    # The reason of a waiting rank does not tell that its gang or group lacks nodes, and so would wait forever.
    return not (spec.nodes and warning["code"] == NO_CAPACITY.code)


def _print_warning(reason: ReasonJson | None) -> None:
    """Print the response's warning, such as why the job cannot start until a user intervenes."""
    if reason:
        waits = (
            "" if reason["code"] in (NEVER_FITS.code, BLOCKED.code, DEPENDENCY_FAILED.code) else "the job is waiting: "
        )
        note(f"warning: {waits}{reason['text']}")
        note_hint(reason["hint"])


def _check_bundle(request: JobRequest) -> None:
    """Read the files as a submit would, and describe them. Raises InvalidRequest if a submit would refuse them."""
    if (source := files_of(request)) is None or source.script is not None:
        return
    entries = scan(source.directory)
    PackedBundle(source.directory, entries)
    files = sum(entry.kind != "directory" for entry in entries)
    size = sum(entry.size for entry in entries)
    largest = f"; largest: {largest_files(entries)}" if size else ""
    note(f"bundle: {counted(files, 'file')}, {format_bytes(size)}, not uploaded{largest}")


def print_dry_run(found: DryRunJson, *, json: bool) -> int:
    """Print a dry run. Returns 0 if the job fits, and otherwise 1, without an error message."""
    if json:
        print_json(found)
        _print_warning(found.get("warning"))
        return 0 if found["fits"] else 1
    for _, group in groupby(found["replicas"], key=lambda each: (each["node"], each["devices"], each["refusals"])):
        first, *others = group
        indexes = f"{first['index']}-{others[-1]['index']}" if others else first["index"]
        devices = ",".join(device["uuid"] for device in first["devices"])
        # A node on which the job would preempt is the one that it would get. The summary names the victims.
        cleared = next((each["node"] for each in first["refusals"] if each["code"] == PREEMPTING.code), None)
        print_line(pairs(replica=indexes, node=first["node"] or cleared or "none", devices=devices or None))
        for line in refusal_lines([] if cleared else first["refusals"]):
            print_line(f"  {line}")
    print_line(found["summary"])
    outlook = found["outlook"]
    if outlook is not None and outlook["start"] != "now":
        for line in outlook_lines(outlook):
            print_line(line)
    if (warning := found.get("warning")) and not (outlook and outlook["hint"]):
        note_hint(warning["hint"])
    return 0 if found["fits"] else 1


def _check_workdir(request: JobRequest, *, is_local: bool) -> None:
    if request.bundle is not None and not os.path.isdir(request.bundle.directory):
        raise InvalidRequest(
            f"bundle: {request.bundle.directory} is not a directory", hint="check the path", field="bundle"
        )
    workdir = request.spec.workdir
    if workdir is not None and is_local and request.spec.image is None and not os.path.isdir(workdir):
        what = "is not a directory" if os.path.exists(workdir) else "does not exist"
        raise InvalidRequest(f"workdir: {workdir} {what}", hint="create it, or omit --workdir to use a sandbox")
