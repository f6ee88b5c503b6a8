"""gpulayer job files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.left_files import command_lines
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica
from gpulayer.cli.parameter import Parameter
from gpulayer.cli.render import Row, ago, note, print_json, print_table
from gpulayer.client.sync import Job
from gpulayer.model.units import format_bytes

if TYPE_CHECKING:
    from gpulayer.wire.api.directories import DirectoryJson


@Help(
    examples={
        "List the directories.": "gpulayer job files notebook",
        "Delete the files that attempt 1 has left.": "gpulayer job files notebook.0 --discard 1",
    }
)
def job_files(
    job: JobOrReplica,
    /,
    *,
    discard: Annotated[int | None, Parameter(metavar="ATTEMPT")] = None,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """List the current and the earlier working directories of a service's replicas.

    A replica that moves or is updated leaves its directory behind, unless the service is --stateful. If it has written
    files there, they stay while the service is live, and count against the owner's --max-kept.

    Parameters
    ----------
    discard
        Delete the files of this earlier directory. Its log stays, and so do files in a --workdir.
    """
    name, index = job_and_replica(job, connection)
    handle = connection.client().job(name)
    if discard is not None:
        _discard(handle, index, discard, json=json)
        return
    directories = handle.directories(index)
    if json:
        print_json(directories)
    elif not directories:
        note(f"{job} has no directory on any node")
    else:
        _print_directories(handle.name, directories)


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
