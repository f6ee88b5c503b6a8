"""gpulayer job cp.

The arguments select one of three transfers, which the client's `Job` carries out:

    job cp train:out .              download from one replica                   copy_from
    job cp config.toml web.1:.      upload to one replica                       copy_to
    job cp 'sweep.*:out' results    collect from every task that has succeeded  collect

An *attempt* is a replica's stay on one node. Each has its own directory, so a retry leaves the earlier files behind.
"""

import os
import re
import time
from contextlib import suppress
from typing import Annotated, Self

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.handles import job_with_its_owner_noted, run_with_task
from gpulayer.cli.options import Json, job_and_replica
from gpulayer.cli.progress_bar import ProgressBar
from gpulayer.cli.render import note, print_json
from gpulayer.client.sync import Job
from gpulayer.files.transfers.tree_copy import is_excluded, name_of
from gpulayer.files.transfers.tree_stream import is_standard_output
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound
from gpulayer.model.jobs.replicas.session import Copied, CopyProgress
from gpulayer.model.trees.ways import COPY, left_out_text
from gpulayer.model.units import counted
from gpulayer.system.files import with_slashes
from gpulayer.system.host import IS_WINDOWS

LINE_SECONDS_MIN, LINE_SECONDS_MAX = 5.0, 30.0
_REMOTE = re.compile(r"([^/:.][^/:]*):(.*)", re.DOTALL)


@Help(
    examples={
        "Copy a directory from a job.": "gpulayer job cp train:checkpoints .",
        "Collect one file from every task of a sweep.": "gpulayer job cp 'sweep.*:result.json' results",
        "Copy a file into a replica.": "gpulayer job cp config.toml web.1:config.toml",
    }
)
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
) -> int:
    """Copy a file or a directory from or to a replica, also after the job has ended.

    One side is JOB[.N]:PATH, with PATH relative to the replica's working directory. If the destination is a directory,
    the source is copied into it, and DIR/. copies only a directory's contents. A copy that fails changes nothing.

    'JOB.*:PATH' collects every task that has succeeded into DESTINATION/INDEX/, and exits with 1 if any is missing.
    Copy any other task as JOB.N:PATH. Repeat any interrupted copy to continue it.

    Parameters
    ----------
    source
        Such as train:checkpoints, or a local path. Write ./NAME for a local name with a colon.
    destination
        Such as . or web.1:config.toml, or - to write one file to standard output.
    exclude
        Skip the names or relative paths that match, such as '*.tmp'. Repeatable. Virtual environments are skipped too.
    overwrite
        Replace local files that differ. Not needed for a log that has grown, or an older file that DESTINATION names.
    attempt
        Copy from an earlier attempt of the replica, such as one that was preempted or updated.
    """
    remote, is_download = _remote_side(source, destination)
    target = remote[1]
    path = remote[2] or "."
    is_printed = is_download and is_standard_output(destination)
    if is_printed and json:
        raise InvalidRequest("--json and the copied file cannot both go to standard output", hint="remove --json")
    if target.endswith(".*"):
        if attempt is not None or not is_download:
            raise InvalidRequest("JOB.* can only be a source, and takes no --attempt", hint="name one task: JOB.N")
        job = job_with_its_owner_noted(connection.client(), target.removesuffix(".*"))
        return _collect(job, path, destination, exclude, overwrite=overwrite, json=json)

    name, replica = job_and_replica(target, connection)
    if attempt is not None and not is_download:
        raise InvalidRequest("--attempt is only for copying from a replica", hint="remove it")
    client = connection.client()
    try:
        job = job_with_its_owner_noted(client, name)
    except NotFound:
        if not (is_download and name.startswith("j-")):
            raise
        job = Job(client, name, name)  # the nodes may still have the files of a job that is no longer listed
    if is_download:
        if replica is not None:
            job = run_with_task(client, job, replica)
        if attempt is None and not json:
            _note_state(job, replica)
        with CopyBar() as progress:
            copied = job.copy_from(
                path,
                destination,
                replica=replica,
                attempt=attempt,
                exclude=exclude,
                overwrite=overwrite,
                on_transfer=None if is_printed else progress.show,
            )
    else:
        with CopyBar() as progress:
            copied = job.copy_to(source, path, replica=replica, exclude=exclude, on_transfer=progress.show)
    _report(copied, exclude, json=json, is_printed=is_printed)
    return 0


def _remote_side(source: str, destination: str) -> tuple[re.Match[str], bool]:
    """Return the argument that is JOB[.N]:PATH, and whether that is the source."""
    match _as_remote(source), _as_remote(destination):
        case re.Match() as remote, None:
            return remote, True
        case None, re.Match() as remote:
            return remote, False
    raise InvalidRequest(
        "exactly one of the source and the destination must be JOB[.N]:PATH",
        hint="for example: gpulayer job cp train:model.pt .",
    )


def _report(copied: Copied, exclude: tuple[str, ...], *, json: bool, is_printed: bool) -> None:
    for text in copied.get("warnings", ()):
        note(f"warning: {text}")
    if json:
        print_json(copied)
    elif not is_printed:
        note(f"copied {counted(copied['files'], 'file')}, {copied['bytes']:,} bytes")
        _note_skipped(copied["skipped"], exclude, top_names=1)


class CopyBar:
    """Shows a bar on a terminal, and occasional lines elsewhere. After a failure, it names the files that stay."""

    def __init__(self) -> None:
        self._bar = ProgressBar()
        self._started_at = time.monotonic()
        self._due_at = self._started_at + (0.2 if self._bar.is_terminal else LINE_SECONDS_MIN)
        self._subject = "copying"

    def count_tasks(self, done: int, total: int) -> None:
        self._subject = f"collected {done} of {counted(total, 'task')}"

    def show(self, progress: CopyProgress) -> None:
        now = time.monotonic()
        text = f"{self._subject}: {progress['text']}"
        fraction = progress["done_bytes"] / progress["total_bytes"] if progress["total_bytes"] else None
        if now >= self._due_at and not self._bar.show(fraction, text):
            note(text)
            self._due_at = now + min(LINE_SECONDS_MAX, now - self._started_at)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._bar.clear()
        for text in getattr(error, "__notes__", ()):
            note(text)


def _note_state(job: Job, index: int | None) -> None:
    """Say if a batch job has failed, and where the files are that it wrote before it was interrupted or retried."""
    with suppress(GpulayerError):  # the copy reports its own errors
        found = job.status(index)
        if found["kind"] == "batch" and found["state"] == "failed" and not found["tasks"]:
            note(f"warning: {found['name']} ({found['id']}) has failed, so its files may be incomplete")
        for each in found["replicas"]:
            if found["kind"] == "batch" and each["index"] == (index or 0) and (last := each["attempt"]) > 1:
                note(f"this is attempt {last}; for the files of an earlier one, add --attempt {last - 1}")


def _as_remote(argument: str) -> re.Match[str] | None:
    r"""On Windows, C:\data and C:/data are local, and C:data is in a job named C."""
    spelled = with_slashes(argument)
    drive, below = os.path.splitdrive(spelled)
    return None if drive and below.startswith("/") else _REMOTE.fullmatch(spelled)


def _note_skipped(paths: list[str], exclude: tuple[str, ...], *, top_names: int) -> None:
    """Name what --exclude has left out, and then the rest. Patterns do not see the first `top_names` of a path."""
    excluded = [path for path in paths if is_excluded(path.split("/", top_names)[-1], exclude)]
    if excluded:
        note(f"excluded {_listed(excluded)}")
    if others := [path for path in paths if path not in excluded]:
        note(left_out_text(COPY._replace(inner_links="left out") if IS_WINDOWS else COPY, others))


def _listed(paths: list[str]) -> str:
    return ", ".join(sorted(paths)[:5]) + (" and more" if len(paths) > 5 else "")


def _collect(job: Job, path: str, destination: str, exclude: tuple[str, ...], *, overwrite: bool, json: bool) -> int:
    with CopyBar() as progress:
        found = job.collect(
            path,
            destination,
            exclude=exclude,
            overwrite=overwrite,
            on_progress=progress.count_tasks,
            on_transfer=progress.show,
        )
    for text in found.get("warnings", ()):
        note(f"warning: {text}")
    if json:
        print_json(found)
        return int(bool(found["missing"]))
    present = f"; {found['present']} already there" if found["present"] else ""
    size = f"{counted(found['files'], 'file')}, {found['bytes']:,} bytes"
    note(f"copied {found['copied']} of {counted(found['tasks'], 'task')} ({size}){present}")
    # A path starts with the task's index, and then with the source's name unless only its contents were copied.
    _note_skipped(found["skipped"], exclude, top_names=1 if name_of(with_slashes(path)) == "." else 2)
    for id, tasks in found["jobs"].items() if list(found["jobs"]) != [job.id] else ():
        note(f"from {id}: {tasks}")
    for each in found["missing"]:
        note(f"missing {each['tasks']}: {each['reason']}")
    return int(bool(found["missing"]))
