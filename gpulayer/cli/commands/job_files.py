"""gpulayer job files."""

import os
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.commands.job_control import follow_change
from gpulayer.cli.commands.job_copy import CopyBar
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.kept_files import has_lost_files
from gpulayer.cli.jobs.left_files import command_lines
from gpulayer.cli.options import Detach, JobOrReplica, Json, Wait, job_and_replica, wait_seconds_of
from gpulayer.cli.render import Row, ago, note, print_json, print_table
from gpulayer.client.sync import Job
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.reasons.queue import DEFERRED
from gpulayer.model.units import counted, format_bytes
lazy from gpulayer.model.jobs.replicas.session import LeftOut
lazy from gpulayer.wire.api.directories import DirectoryJson


@Help(
    examples={
        "Back up the directory.": "gpulayer job files notebook --save notebook.tar",
        "Replace the directory by that backup.": "gpulayer job files notebook --load notebook.tar",
        "Put back the files of attempt 1.": "gpulayer job files notebook.0 --restore 1",
    }
)
def job_files(
    job: JobOrReplica,
    /,
    *,
    restore: Annotated[int | None, Parameter(metavar="ATTEMPT")] = None,
    discard: Annotated[int | None, Parameter(metavar="ATTEMPT")] = None,
    save: Annotated[str | None, Parameter(metavar="FILE")] = None,
    stop: Annotated[bool, Parameter(negative=())] = False,
    load: Annotated[str | None, Parameter(metavar="FILE_OR_JOB")] = None,
    wait: Wait = None,
    detach: Detach = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """List the current and the earlier working directories of a service's replicas.

    A replica that moves or is updated leaves its directory behind, unless the service is --stateful. If it has written
    files there, they stay until you discard them, or the cluster's retention period ends.

    Parameters
    ----------
    restore
        Restart the replica with this earlier directory. Nothing is merged: its present directory is left behind.
    discard
        Delete the files of this earlier directory. Its log stays, and so do files in a --workdir.
    save
        Write the directory, as it is at one moment, to this tar archive. The replica is paused briefly.
    stop
        With --save: stop the replica until the archive is complete, instead of pausing it.
    load
        Restart the replica with the files of this archive, or of this ended job. Nothing is merged: its present
        directory is left behind.
    """
    actions = {"--restore": restore, "--discard": discard, "--save": save, "--load": load}
    chosen = [option for option, value in actions.items() if value is not None]
    if len(chosen) > 1:
        raise InvalidRequest(f"{chosen[0]} and {chosen[1]} cannot be combined", hint="remove one of them")
    if stop and save is None:
        raise InvalidRequest("--stop needs --save", hint="add --save FILE")
    name, index = job_and_replica(job, connection)
    wait_seconds = wait_seconds_of(wait, detach=detach)
    handle = connection.client().job(name)
    if restore is not None:
        _restore(handle, index, restore, wait_seconds, detach=detach, json=json)
        return
    if discard is not None:
        _discard(handle, index, discard, json=json)
        return
    if save is not None:
        _save(handle, index, save, stop=stop, json=json)
        return
    if load is not None:
        _load(handle, index, load, connection, wait_seconds, detach=detach, json=json)
        return
    directories = handle.directories(index)
    if json:
        print_json(directories)
    elif not directories:
        note(f"{job} has no directory on any node")
    else:
        _print_directories(handle.name, directories)


def _restore(job: Job, index: int | None, attempt: int, wait: float | None, *, detach: bool, json: bool) -> None:
    before = job.status()
    # After a cluster's restore, naming the current directory is a choice, and restarts nothing.
    is_current = any((each["attempt"], each["state"]) == (attempt, "current") for each in job.directories(index))
    response = job.restore_directory(attempt, index)
    replica = f"{job.name}.{response['replica']}"
    _note_previous(replica, response["previous_attempt"])
    action = f"{replica} goes on" if is_current else f"restarting {replica}"
    summary = f"{action} with the files of attempt {attempt}"
    follow_change(job, before, response, summary, wait, detach=detach, json=json)


def _discard(job: Job, index: int | None, attempt: int, *, json: bool) -> None:
    response = job.discard_directory(attempt, index)
    if json:
        print_json(response)
        return
    directory = response["directory"]
    files = f"the files of attempt {attempt} of {job.name}.{directory['replica']}"
    if response["is_deleted"]:
        note(f"deleted {files} on {directory['node']}")
    else:
        note(f"discarded {files}; {directory['node']} deletes them as soon as it can")


def _save(job: Job, index: int | None, file: str, *, stop: bool, json: bool) -> None:
    with CopyBar() as bar:
        saved = job.save_directory(file, replica=index, stop=stop, on_transfer=bar.show)
    if json:
        print_json(saved)
        return
    _note_left_out(saved["left_out"])
    pause = "" if saved["paused_seconds"] is None else f"; it was paused for {saved['paused_seconds']:.2f}s"
    size = f"{counted(saved['files'], 'file')} ({format_bytes(saved['bytes'])})"
    note(f"saved {size} of {job.name}.{saved['replica']} to {file}{pause}")


def _load(
    job: Job, index: int | None, source: str, connection: Connection, wait: float | None, *, detach: bool, json: bool
) -> None:
    before = job.status()
    with CopyBar() as bar:
        if _names_file(source):
            loaded = job.load_directory(source, replica=index, on_transfer=bar.show)
        else:
            name, of_source = job_and_replica(source, connection)
            loaded = job.load_directory(from_job=name, from_replica=of_source, replica=index, on_transfer=bar.show)
    replica = f"{job.name}.{loaded['replica']}"
    _note_left_out(loaded["left_out"])
    if not has_lost_files(before, loaded["replica"]):
        _note_previous(replica, loaded["previous_attempt"])
    size = f"{counted(loaded['files'], 'file')} ({format_bytes(loaded['bytes'])})"
    summary = f"{replica} starts on {loaded['node']} with the {size} of {source}"
    # A parked or deferred service is not going to be ready soon.
    is_started_later = not before["replicas"] or (before["reason"] or {"code": ""})["code"] == DEFERRED.code
    if is_started_later:
        summary = f"when {replica} is started, it gets the {size} of {source}, on {loaded['node']}"
    follow_change(job, before, loaded, summary, wait, detach=detach or is_started_later, json=json)


def _names_file(source: str) -> bool:
    """A missing `backup.tar` must be reported as a missing file, and not as an unknown job."""
    return os.path.isfile(source) or os.path.basename(source) != source or ".tar" in source


def _note_previous(replica: str, attempt: int | None) -> None:
    if attempt is not None:
        command = f"gpulayer job cp --attempt {attempt} {replica}:. DIR"
        note(f"note: the files that {replica} has now stay behind; copy them with: {command}")


def _note_left_out(paths: list[LeftOut]) -> None:
    for each in paths:
        note(f"left out {each['path']!r}: {each['reason']}")


def _print_directories(name: str, directories: list[DirectoryJson]) -> None:
    rows = [
        [
            f"{name}.{each['replica']}",
            str(each["attempt"]),
            each["node"],
            str(each["revision"]),
            format_bytes(each["bytes"]) if each["bytes"] else "-",
            f"{ago(each['left_at_utc'])} ago" if each["left_at_utc"] else "-",
            each["state"],
        ]
        for each in directories
    ]
    print_table(
        ("REPLICA", "ATTEMPT", "NODE", "REVISION", "SIZE", "LEFT", "STATE"),
        list(map(Row, rows)),
        names=("REPLICA", "NODE"),
    )
    # The commands differ only in their numbers, so one example is enough.
    if earlier := next((each for each in directories if each["state"] != "current"), None):
        note(f"for attempt {earlier['attempt']} of {name}.{earlier['replica']}:")
        for line in command_lines(earlier):
            note(f"  {line}")
