"""gpulayer job cp."""

from __future__ import annotations

import re
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import Json, job_and_replica
from gpulayer.cli.render import note, print_json
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import counted

_REMOTE = re.compile(r"([^/:.][^/:]*):(.*)", re.DOTALL)


def job_cp(
    source: str,
    destination: str,
    /,
    *,
    exclude: Annotated[tuple[str, ...], Parameter(metavar="PATTERN")] = (),
    overwrite: bool = False,
    attempt: Annotated[int | None, Parameter(metavar="N")] = None,
    recursive: Annotated[bool, Parameter(name="-r", show=False)] = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Copy a file or a directory from or to a replica, also after the job has ended.

    One side is JOB[.N]:PATH, with PATH relative to the replica's working directory. If the destination is a directory,
    the source is copied into it, and DIR/. copies only a directory's contents. A copy that fails changes nothing.

    Parameters
    ----------
    source
        Such as train:checkpoints, or a local path. Write ./NAME for a local name with a colon.
    destination
        Such as . or web.1:config.toml.
    exclude
        Skip the names or relative paths that match, such as '*.tmp'. Repeatable. Virtual environments are skipped too.
    overwrite
        Let a directory from the replica replace local files that differ from it.
    attempt
        Copy from an earlier attempt of the replica, such as one that an update has replaced.
    """
    remote_source, remote_destination = _REMOTE.fullmatch(source), _REMOTE.fullmatch(destination)
    remote = remote_source or remote_destination
    if remote is None or (remote_source and remote_destination):
        raise InvalidRequest(
            "exactly one of the source and the destination must be JOB[.N]:PATH",
            hint="for example: gpulayer job cp train:model.pt .",
        )
    (name, replica), path = job_and_replica(remote[1]), remote[2] or "."
    if attempt is not None and not remote_source:
        raise InvalidRequest("--attempt is only for copying from a replica", hint="remove it")
    job = connection.client().job(name)
    if remote_source:
        copied = job.copy_from(
            path, destination, replica=replica, attempt=attempt, exclude=exclude, overwrite=overwrite
        )
    else:
        copied = job.copy_to(source, path, replica=replica, exclude=exclude)
    if json:
        print_json(copied)
    else:
        note(f"copied {counted(copied['files'], 'file')}, {copied['bytes']:,} bytes")
        if skipped := copied["skipped"]:
            note(f"skipped {', '.join(skipped[:5])}{' and more' if len(skipped) > 5 else ''}")
