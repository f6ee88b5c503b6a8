"""Build a job for this shell's directory and variables, submit it, and follow it.

This is `gpulayer run`. For example, `gpulayer run python train.py` starts the user's own daemon if no daemon responds,
and asks which nodes see this directory. By default, the job gets one GPU, unless those nodes have no GPU or the models
in --uses need it. The command then stays *attached*, and relays the job's streams (follow.py).

*Keys* are the options by name, from the command line and the job file. A `Run` is the request together with what only
this command has, such as the streams. A *snapshot* is a copy of the project for the job to run in. Inside another job,
a command that could never start beside that job *borrows* its GPU instead of queueing (borrowing.py).
"""

import os
from collections.abc import Callable, Mapping
from typing import Any
lazy from datetime import UTC, datetime

from msgspec.structs import replace

from gpulayer.cli.connection import Connection
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.jobs.job_options import given_keys, request_from_keys
from gpulayer.cli.jobs.preflight import has_waiting_input, run_notes
from gpulayer.cli.jobs.submission import print_detached, print_dry_run, print_idle_gpus, print_notes
from gpulayer.cli.render import note
from gpulayer.cli.run.advice import OtherNodes, gpu_notes
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.internal import transport_of
from gpulayer.client.run import origin
from gpulayer.client.run.origin import Run
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import Unreachable
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.spec_rules import has_one_command
lazy from gpulayer.cli.run.borrowing import find_lender, run_borrowing
lazy from gpulayer.cli.run.default_gpu import models_need_the_gpu
lazy from gpulayer.cli.run.follow import follow
lazy from gpulayer.cli.run.logout import protect_job
lazy from gpulayer.cli.run.own_daemon import start_own_daemon
lazy from gpulayer.cli.run.streams import own_streams
lazy from gpulayer.client.times import utc_of
lazy from gpulayer.wire.api.origins import SurveyedNode


def launch(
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
    return models_need_the_gpu(client, with_gpu, _run_from(keys), nodes)


def _with_input(run: Run, *, is_attached: bool) -> Run:
    """Give the job this command's standard streams, or say that waiting input is not read."""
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
    return datetime.fromtimestamp(utc_of(keys["begin"], keys.get("timezone")), UTC)


def _find_nodes(client: Client, connection: Connection, wanted: Run, *, may_start_daemon: bool) -> list[SurveyedNode]:
    transport = transport_of(client)
    try:
        return origin.find_nodes(transport, wanted.request.spec)
    except Unreachable as error:
        if not may_start_daemon:
            raise
        start_own_daemon(client, connection, error)
    return origin.find_nodes(transport, wanted.request.spec)
