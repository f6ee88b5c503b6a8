"""Follow a model that runs in the foreground, and find such models from another terminal."""

import glob
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from gpulayer.cli.connection import Connection
from gpulayer.cli.render import note
from gpulayer.cli.serving.model_access import ModelAccess
from gpulayer.cli.serving.report import print_access
from gpulayer.cli.serving.start import ModelStart, StartFailed
from gpulayer.client.internal import connect_as_account
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.locations import SOCKET_NAME, default_data_dir
from gpulayer.model.serving.plan_record import PlanRecord, record_in
from gpulayer.system.files import O_NOFOLLOW
from gpulayer.system.host import needs_linux
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.models import ModelPlanJson

# The run's own directory, with its log, ends with the command.
_FAILURE_LOG = "serve-failure.log"


class LocalModel(NamedTuple):
    client: Client
    job: Job
    record: PlanRecord
    directory: str
    """The data directory of its private node."""


def local_models(connection: Connection) -> Iterator[LocalModel]:
    """Yield the models that `serve` commands of this user are running in the foreground."""
    if connection.url or sys.platform != "linux":
        return
    for socket in sorted(glob.glob(f"{glob.escape(_data_dir(connection))}/local/*/{SOCKET_NAME}")):
        directory = os.path.dirname(socket)
        found = []
        with suppress(GpulayerError):  # a killed run leaves its socket behind
            client = connect_as_account(directory)
            jobs = [Job(client, each["id"], each["name"]) for each in client.jobs() if each["state"] != "stopping"]
            found = [(job, record_in(job.spec()["env"])) for job in jobs]
        yield from (LocalModel(client, job, record, directory) for job, record in found if record is not None)


def access_of(status: JobStatusJson) -> ModelAccess:
    """A local run has no gateway, so requests go to the engine."""
    return ModelAccess(f"http://{next(each['endpoint'] for each in status['replicas'] if each['endpoint'])}/v1")


def follow(client: Client, job: Job, *, connection: Connection, plan: ModelPlanJson, json: bool) -> None:
    """Wait for the model of this command, and print how to call it."""
    try:
        status = ModelStart(client, job).until_ready(None)
    except StartFailed as failure:
        for line in failure.error_lines:
            note(f"  {line}")
        saved = _saved(failure, os.path.join(_data_dir(connection), _FAILURE_LOG))
        failure.hint = "; ".join(filter(None, (failure.hint, saved)))
        raise
    access = access_of(status)
    print_access(access, plan, status, f"{plan['model']} is ready at {access.base_url}; Ctrl-C stops it", json=json)
    if plan["task"] == "chat":
        data_dir = ["--data-dir", connection.data_dir] if connection.data_dir else []
        note(f"to talk to it, in another terminal: {shlex.join(['gpulayer', 'chat', plan['model'], *data_dir])}")
    for own in (each for each in local_models(connection) if each.job.id == job.id):
        note(f"to see its log: {shlex.join(['gpulayer', 'job', 'logs', '-f', job.name, '--data-dir', own.directory])}")


def show_if_running(connection: Connection, plan: ModelPlanJson, wait_seconds: float | None, *, json: bool) -> bool:
    """Print how to call the model if the same command runs in another terminal, and return whether it does.

    Raises Refused if another command runs it there, because only that command can stop it.
    """
    wanted = record_in(plan["spec"]["env"])
    running = next((each for each in local_models(connection) if each.record.model == plan["model"]), None)
    if running is None or wanted is None:
        return False
    if running.record.request != wanted.request:
        hint = "stop that one with Ctrl-C, or give this one another name with --model NAME"
        raise Refused(f"another serve command is running {plan['model']} with other options", hint=hint)
    status = ModelStart(running.client, running.job).until_ready(wait_seconds)
    access = access_of(status)
    print_access(access, plan, status, f"{plan['model']} is ready at {access.base_url}, in another command", json=json)
    return True


def _saved(failure: StartFailed, path: str) -> str:
    """Keep the output of a failed start, and return the hint that names the file."""
    if failure.output:
        with suppress(OSError), open(path, "w", errors="replace", opener=_private) as file:
            file.writelines(f"{line}\n" for line in failure.output)
            return f"its whole output is in {path}"
    return ""


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | O_NOFOLLOW, 0o600)


def _data_dir(connection: Connection) -> str:
    if sys.platform != "linux":
        raise needs_linux("a local run")
    return os.path.abspath(os.path.expanduser(connection.data_dir or default_data_dir(os.environ, os.getuid())))
