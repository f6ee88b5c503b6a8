"""Slurm's commands for a user's PATH, and the sbatch of a running job (docs/reference/slurm-commands.md).

The scripts of slurm_path.py call `gpulayer --slurm-command NAME`. All but sbatch are the code that a job has too
(runners/slurm_job/).
"""

import os
import sys
import time
from functools import cache, partial
from importlib import import_module
from typing import Any

from gpulayer.cli import errors
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.client.internal import request_json
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.optional.slurm.cli.slurm_path import NAMES
from gpulayer.runners.slurm_job import daemon, version
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.records import Record, Request, load
from gpulayer.runners.slurm_job.sbatch import NOT_SUBMITTED
lazy from gpulayer.optional.slurm.cli import command as sbatch

POLL_SECONDS = (0.1, 2.0)


def run(name: str, arguments: list[str]) -> int:
    """Run one of the commands outside a job."""
    if arguments in version.ARGUMENTS:
        print(version.TEXT)
        return 0
    if name == "sbatch":
        return _sbatch(arguments, LOCAL)
    if name == "srun":
        hint = "use sbatch, or gpulayer submit -- COMMAND; for a shell, gpulayer submit -it -- bash"
        raise InvalidRequest("under gpulayer, srun works only inside a job", hint=hint)
    if name in ("sacctmgr", "sshare"):
        # Snakemake accepts a workflow's account if both list nothing. It must not ask a real Slurm on this host.
        print(f"{name}: gpulayer has no Slurm accounts, and sbatch accepts any --account", file=sys.stderr)
        is_listing = name == "sshare" or "list" in arguments or "show" in arguments
        return 0 if is_listing else 1
    if name not in NAMES:
        raise InvalidRequest(f"{name!r:.80} is not one of Slurm's commands", hint=f"use one of {', '.join(NAMES)}")
    command = getattr(import_module(f"gpulayer.runners.slurm_job.{name}"), name)
    try:
        return int(command(arguments, _request))
    except CommandError as error:
        print(f"{name}: error: {error}", file=sys.stderr)
        return 1
    except SystemExit:  # after --help
        return 0


def sbatch_in_job(arguments: list[str]) -> int:
    """Submit through the job's socket, as runners/slurm_job/sbatch.py asks."""
    codes: list[int] = []
    os.environ.pop("GPULAYER_TOKEN", None)

    def submit() -> int:
        codes.append(_sbatch(arguments, Connection(url=f"unix://{os.environ['GPULAYER_JOB_SOCKET']}"), in_job=True))
        return 0

    errors.guarded(["sbatch"], submit)
    return codes[0] if codes else NOT_SUBMITTED


def _sbatch(arguments: list[str], connection: Connection, *, in_job: bool = False) -> int:
    """Behave as Slurm's sbatch: use the current directory, print the number, and wait without output."""
    if arguments in (["--help"], ["-h"], ["--usage"]):
        print("Usage: sbatch [OPTION…] SCRIPT ARG…\nThis is gpulayer's sbatch; see gpulayer sbatch --help.")
        return 0
    # In a job, this request also outlasts a restart of the daemon, which the upload would not.
    is_shared = not in_job or _own_record(daemon.request).job["workdir"] is not None
    manner = sbatch.Manner(is_shared=is_shared, exports_all=True, ships_ignored=in_job)
    submitted = sbatch.submit(arguments, connection, manner)
    if submitted is None:
        return 0
    if "parsable" in submitted.options or "quiet" not in submitted.options:
        prefix = "" if "parsable" in submitted.options else "Submitted batch job "
        print(f"{prefix}{submitted.number}", flush=True)
    if "wait" not in submitted.options:
        return 0
    return _wait(daemon.request if in_job else partial(_request, client=submitted.client), submitted.number)


def _own_record(request: Request) -> Record:
    try:
        return load(request, [os.environ["GPULAYER_JOB_NUMBER"]])[0]
    except CommandError as error:
        raise GpulayerError(str(error)) from error


def _wait(request: Request, number: int) -> int:
    """Return the job's exit code, or the highest of an array's."""
    pause = POLL_SECONDS[0]
    try:
        records = load(request, [str(number)])
        while any(each.is_live for each in records):
            time.sleep(pause)
            pause, records = min(pause * 1.5, POLL_SECONDS[1]), load(request, [str(number)])
    except CommandError as error:
        raise GpulayerError(f"cannot wait for job {number}: {error}") from error
    return max((each.part["exit_code"] or int(each.state != "COMPLETED") for each in records), default=1)


def _request(method: str, path: str, body: object = None, *, client: Client | None = None) -> Any:
    try:
        return request_json(client or _client(), method, path, body)
    except GpulayerError as error:
        raise daemon.Refusal(
            0, error.code, f"{error.message}; {error.hint}" if error.hint else error.message
        ) from error


@cache
def _client() -> Client:
    return LOCAL.client()
