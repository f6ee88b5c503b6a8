"""Build a job for this shell's directory and variables, submit it, and follow it. Does not import cyclopts.

This is `gpulayer run`. For example, `gpulayer run python train.py` starts the user's own daemon if no daemon responds,
and asks which nodes see this directory. By default, the job gets one GPU, unless those nodes have no GPU or the models
in --uses need it. The command then stays *attached*, and relays the job's streams (follow.py).

*Keys* are the options by name, from the command line and the job file. A `Run` is the request together with what only
this command has, such as the streams. A *snapshot* is a copy of the project for the job to run in. Inside another job,
a command that could never start beside that job *borrows* its GPU instead of queueing (borrowing.py).
"""

# No `from __future__ import annotations`: both parsers would evaluate each annotation as text, which is slow.
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from gpulayer.cli.connection import Connection
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.jobs.job_options import given_keys, request_from_keys
from gpulayer.cli.jobs.preflight import has_waiting_input, run_notes
from gpulayer.cli.jobs.submission import print_detached, print_dry_run, print_idle_gpus, print_notes, wait_seconds_of
from gpulayer.cli.render import note, note_hint
from gpulayer.cli.run.advice import OtherNodes, advise, gpu_notes
from gpulayer.cli.run.options import ONLY_FOR_SUBMIT, only_for_submit
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client import origin
from gpulayer.client.internal import transport_of
from gpulayer.client.origin import Run
from gpulayer.client.programs import NOT_EXECUTABLE, NOT_FOUND
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, InvalidRequest, Unreachable
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.spec_rules import has_one_command

if TYPE_CHECKING:
    from datetime import datetime

    from gpulayer.wire.api.origins import SurveyedNode

# As in a shell.
_EXIT_CODES = {NOT_EXECUTABLE: 126, NOT_FOUND: 127}


def run(
    *command: str,
    begin: str | None = None,
    timezone: str | None = None,
    file: str | None = None,
    snapshot: bool = False,
    no_snapshot: bool = False,
    private_copy: bool = False,
    link: tuple[str, ...] = (),
    outputs: tuple[str, ...] = (),
    copy_output: tuple[str, ...] = (),
    same_code: bool = False,
    current_code: bool = False,
    resume: bool = False,
    wait: str | None = None,
    detach: bool = False,
    dry_run: bool = False,
    json: bool = False,
    connection: Connection,
    **options: Any,
) -> int:
    """Run a command as your shell would, once a GPU is free.

    It has your directory, variables, input and output, and its exit code is the command's; 125 means that gpulayer has
    failed. Ctrl-C sends it SIGINT, and cancels a sweep or a job that is still queued. A closed terminal leaves it
    running. It uses another node only if that node sees this directory. Without a daemon, one is started.

    Parameters
    ----------
    command
        The program and its arguments. The options of run end at its first word.
    begin
        Queue the job at this time, such as 22:00, 2027-03-01T06:00 or +2h. Implies --detach.
    timezone
        The time zone of --begin, such as Europe/Berlin. Default: this machine's.
    file
        Read the job from a TOML file, whose keys are the option names and `command`. Options given here override it.
    snapshot
        The same as --private-copy.
    no_snapshot
        Run it in this directory, although pyproject.toml or --after asks for a snapshot.
    private_copy
        Run it in its own copy of the project, a snapshot, which later edits do not affect. Its outputs appear there.
    link
        Share this file or directory with the snapshot, for reading and writing, as in --link data. Repeatable.
    outputs
        Start with this directory empty in the snapshot, as in --outputs 'out*'. Repeatable.
    copy_output
        Start with a private copy of this output directory, in order to resume from it. Repeatable.
    same_code
        Run it in the frozen code of the job that --after names, so that an evaluation fits that job's weights.
    current_code
        Run the files as they are when it starts. Otherwise, an edit of its code holds the job until job release.
    resume
        Continue from the saves in --checkpoint, although a job with another command or other code has made them.
    wait
        Wait up to this long, such as 5m, for the job to end. On a timeout, exit with 124 and leave it running.
    detach
        Queue the job, print its id and return.
    dry_run
        Show where the job would be placed and why other nodes refuse it, without submitting.
    json
        Print JSON, with --detach or --dry-run.
    """
    typed = given_keys({**options, "command": command, "begin": begin, "timezone": timezone})
    keys = typed
    if file is not None:
        from gpulayer.cli.jobs.job_file import with_file

        keys = with_file(file, typed, takes_times=True)
    _check(keys)
    if "begin" in keys and wait is not None:
        hint = "remove it; gpulayer job wait waits for a job"
        raise InvalidRequest("--wait cannot be used with a later start", hint=hint)
    wait_seconds = wait_seconds_of(wait, detach=detach)
    is_attached = not (detach or dry_run or "begin" in keys)
    if is_attached and json:
        raise InvalidRequest("--json cannot be used with the command's own output", hint="add --detach")
    if snapshot and no_snapshot:
        raise InvalidRequest("--snapshot and --no-snapshot contradict each other", hint="remove one of them")
    chosen = snapshot if snapshot or no_snapshot else None

    def with_snapshot(wanted: Run) -> Run:
        wanted = origin.with_snapshot_options(wanted, chosen, private_copy, link, outputs, same_code, copy_output)
        return origin.with_consent(wanted, current_code=current_code, resume=resume)

    try:
        return _run(keys, connection, wait_seconds, with_snapshot, is_attached=is_attached, dry_run=dry_run, json=json)
    except GpulayerError as error:
        if error.code in _EXIT_CODES:
            note(f"gpulayer: {error.message}")
            note_hint(error.hint)
            return _EXIT_CODES[error.code]
        advise(error, typed | given_keys({"file": file, "detach": detach}), has_gpus_key="gpus" in keys)
        raise


def _check(keys: Mapping[str, Any]) -> None:
    for key in sorted(keys.keys() & ONLY_FOR_SUBMIT):  # from a job file
        if keys[key]:
            raise only_for_submit(key)
    if not "".join(keys.get("command", ())[:1]):
        raise InvalidRequest("no command was given", hint="name one, as in: gpulayer run python train.py")
    if "timezone" in keys and "begin" not in keys:
        raise InvalidRequest("timezone has no effect by itself", hint="add --begin", field="timezone")
    for word in keys["command"]:
        directory, _, number = word.rpartition("=")[2].rpartition("/")
        if directory in ("/dev/fd", "/proc/self/fd") and number.isdecimal() and number not in ("0", "1", "2"):
            message = f"{directory}/{number} is open only in this shell; the job gets just the three standard streams"
            raise InvalidRequest(message, hint="put <(…) into the job, as in: gpulayer run bash -c 'CMD <(…)'")
    variable, equals, _ = keys["command"][0].partition("=")
    if equals and variable.isidentifier():
        hint = f"put it first, as in: {variable}=… gpulayer run python train.py"
        raise InvalidRequest(f"the command starts with the variable {variable}", hint=hint)


def _run(
    keys: Mapping[str, Any],
    connection: Connection,
    wait_seconds: float | None,
    with_snapshot: Callable[[Run], Run],
    *,
    is_attached: bool,
    dry_run: bool,
    json: bool,
) -> int:
    origin.require_linux()
    from gpulayer.cli.run.follow import follow
    from gpulayer.cli.run.logout import protect_job

    # 1. Validate everything before a daemon is started.
    begin = _begin_of(keys)
    wants_any_gpu = "gpus" not in keys and keys.get("accelerator") != "cpu"
    wanted = _run_from({**keys, "gpus": "1"} if wants_any_gpu else keys)
    snapshot = with_snapshot(wanted).snapshot

    # 2. Find the nodes, which decide whether there is a GPU.
    client = connection.client()
    nodes = _find_nodes(client, connection, wanted, may_start_daemon=not dry_run)
    if wants_any_gpu and not wanted.request.spec.requirements.selects_gpus:
        if not any(node["has_gpus"] for node in nodes if node["lacks"] is None):
            wanted = _run_from(keys)
        elif _models_need_the_gpu(client, wanted, keys, nodes):
            note("note: the job gets no GPU, because none would be left beside its models")
            wanted = _run_from(keys)
            wants_any_gpu = False
    spec = wanted.request.spec
    noted = _with_forced_gpus(wanted)
    for text in (*gpu_notes(noted, nodes, wants_any_gpu=wants_any_gpu), *run_notes(noted, client)):
        note(f"note: {text}")
    if dry_run:
        return print_dry_run(origin.dry_run(transport_of(client), wanted, nodes), json=json)

    if is_attached and "GPULAYER_JOB_ID" in os.environ:
        from gpulayer.cli.run.borrowing import find_lender, run_borrowing

        others_given = given_keys({"snapshot": snapshot, "wait": wait_seconds})
        if lender := find_lender(client, spec, nodes, [*keys, *others_given]):
            return run_borrowing(lender, spec)

    # 3. Submit, and follow.
    protect_job(client, connection)
    wanted = _with_input(wanted, is_attached=is_attached)
    others = OtherNodes(client, wanted.request, nodes)
    others.report_free_gpus()
    try:
        response = origin.submit(transport_of(client), with_snapshot(wanted), nodes, begin, UploadPrinter(), note)
    except KeyboardInterrupt:
        message = f"interrupted before the daemon confirmed the job {spec.name}"
        raise Interrupted(message, hint="it may have been submitted; see gpulayer job list") from None
    job = Job(client, response["id"], response["name"])
    if is_attached:
        print_idle_gpus(response)
        print_notes(response)
        return follow(client, job, wanted, wait_seconds, while_queued=others.report_free_gpus)
    print_detached(response, json=json)
    if not json:
        note(f"queued as {job.name}; see its output with: gpulayer job logs -f {job.name}")
    return 0


def _models_need_the_gpu(client: Client, with_gpu: Run, keys: Mapping[str, Any], nodes: list[SurveyedNode]) -> bool:
    if not with_gpu.request.spec.uses:
        return False
    from gpulayer.cli.run.default_gpu import models_need_the_gpu

    return models_need_the_gpu(client, with_gpu, _run_from(keys), nodes)


def _with_input(run: Run, *, is_attached: bool) -> Run:
    """Give the job this command's standard streams, or say that waiting input is not read."""
    from gpulayer.cli.run.streams import own_streams

    spec = run.request.spec
    if is_attached and has_one_command(spec):
        return run._replace(streams=own_streams())
    if not spec.interactive and has_waiting_input():
        note("note: a sweep or a detached job gets no standard input; for a file, use sh -c 'CMD < FILE'")
    return run


def _run_from(keys: Mapping[str, Any]) -> Run:
    # `--env NAME` takes a value of the shell, which must not be stored with the job either.
    forced = [text for text in keys.get("env", ()) if text.isascii() and text in os.environ]
    stored = [text for text in keys.get("env", ()) if text not in forced]
    request = request_from_keys({"workdir": os.getcwd(), **keys, "env": stored, "checkpoint": None})
    return Run(origin.with_project_defaults(request), keys.get("checkpoint"), forced_variables=forced)


def _with_forced_gpus(wanted: Run) -> JobSpec:
    """Return the specification as `submit --env CUDA_VISIBLE_DEVICES` would have it, so that the notes are the same."""
    spec = wanted.request.spec
    forced = {name: os.environ[name] for name in wanted.forced_variables if name == "CUDA_VISIBLE_DEVICES"}
    return replace(spec, env=tuple(sorted({**forced, **dict(spec.env)}.items()))) if forced else spec


def _begin_of(keys: Mapping[str, Any]) -> datetime | None:
    if "begin" not in keys:
        return None
    from datetime import UTC, datetime

    from gpulayer.client.times import utc_of

    return datetime.fromtimestamp(utc_of(keys["begin"], keys.get("timezone")), UTC)


def _find_nodes(client: Client, connection: Connection, wanted: Run, *, may_start_daemon: bool) -> list[SurveyedNode]:
    transport = transport_of(client)
    try:
        return origin.find_nodes(transport, wanted.request.spec)
    except Unreachable as error:
        if not may_start_daemon:
            raise
        from gpulayer.cli.run.own_daemon import start_own_daemon

        start_own_daemon(client, connection, error)
    return origin.find_nodes(transport, wanted.request.spec)
