"""List, read or write the files of one `job cp`. Blocks. For a job with an account, this module runs as a process.

A thread of the daemon would not do there: a job's symlink to /proc/self would lead it to the daemon's memory and
descriptors. The first line of standard input is the request. Standard output is a socket that carries the session's
frames in both directions, and the process's last frame is END, with the result or an error. A PLAN frame asks the
daemon for room, and a further line of input is the response.
"""

import hashlib  # noqa: F401  # held_files.py imports it late, when the account may be unable to read it
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec

from gpulayer.api.sessions.listing import list_directory
from gpulayer.files.jobs.changed_results import checked
from gpulayer.files.jobs.live_files import watched
from gpulayer.files.jobs.result_paths import find_result
from gpulayer.files.snapshots.task_frames import whole_frames
from gpulayer.files.transfers.resume_frames import batched, held_frames, packed, read_held
from gpulayer.files.transfers.staging import Staging
from gpulayer.files.transfers.tree_copy import Alias, frames_of, inside, name_of
from gpulayer.files.transfers.tree_receiver import TreeReceiver, directory_for
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, FrameReader, Kind
from gpulayer.model.jobs.run.job_end import JobEnd
from gpulayer.runtime.checkpoints.work_path import alias_of
from gpulayer.runtime.process.sandbox.sandbox_account import enter_sandbox

# The session that a client has lost may take this long to end here.
LOCK_SECONDS_MAX = 15.0


class CopyRequest(NamedTuple):
    action: Literal["list", "download", "upload"]
    sandbox: str
    root: str
    path: str
    exclude: Sequence[str]
    resume_key: str
    """Empty for a client that cannot continue a copy."""
    device: int
    """The file system of the sandboxes. Removing files there makes no room for a --workdir on another."""
    end: dict[str, Any] | None = None
    """A JobEnd in JSON, for a download from the workdir of a batch job."""
    running_service: str = ""
    """The replica's name, for a download from a service that is running."""


class CopyIo(NamedTuple):
    frames: Iterator[Frame]
    send: Callable[[Sequence[Frame]], None]
    has_room: Callable[[int], bool]


def serve_copy(request: CopyRequest, alias: Alias | None, io: CopyIo) -> dict[str, Any]:
    if request.action == "list":
        listing = list_directory(request.root, request.path, alias)
        io.send(listing.frames)
        return {"complete": listing.is_complete}
    if request.action == "upload":
        path = inside(request.root, request.path, alias)
        return _receive(request, _upload_destination(request, path, alias), io)
    end = msgspec.convert(request.end, JobEnd | None)
    source = find_result(request.root, request.path, alias, None if end is None else end.snapshot)
    held = read_held(io.frames).trees.get(Path(request.sandbox).name) if request.resume_key else None
    send = partial(frames_of, may_grow=True, exclude=request.exclude, alias=alias, held=held)
    with closing(whole_frames(send, source.real_path, name_of(request.path), request.exclude)) as tree:
        frames = checked(tree, end, source)
        if request.running_service:
            frames = watched(frames, source.real_path, request.running_service)
        for batch in batched(packed(frames) if held else frames):
            io.send(batch)
    return {}


def _upload_destination(request: CopyRequest, resolved: str, alias: Alias | None) -> str:
    """Return the path that an upload gets. If it names a link to a file, that is the link, and not the file."""
    if not os.path.isfile(resolved):
        return resolved
    parent, name = os.path.split(request.path.rstrip("/"))
    return os.path.join(inside(request.root, parent, alias), name)


def _receive(request: CopyRequest, destination: str, io: CopyIo) -> dict[str, Any]:
    written_as = os.path.join(request.root, request.path)
    parent = directory_for(destination, must_be_directory=request.path.endswith("/"), written_as=written_as)
    attempt = Path(request.sandbox).name
    key = (attempt, destination, request.resume_key) if request.resume_key else None
    with Staging(parent, key, lock_seconds=LOCK_SECONDS_MAX) as staging:
        if request.resume_key:
            kept_in = os.path.relpath(staging.path, os.path.realpath(request.root)) if staging.can_stay else ""
            io.send(list(held_frames(staging.held(), kept_in)))
        has_room = io.has_room if os.stat(parent).st_dev == request.device else None
        with closing(TreeReceiver(destination, resumes_in=staging.of(attempt), has_room=has_room)) as receiver:
            if not any(map(receiver.take, io.frames)):
                raise Unreachable("the copy is incomplete")
    return dict(receiver.result)


def main(request: CopyRequest) -> None:
    try:
        alias = alias_of(Path(request.sandbox))
        _become(request)
        result = serve_copy(request, alias, CopyIo(_input(), _write, _has_room))
    except GpulayerError as error:
        result = _failure(error)
    except Exception as error:  # noqa: BLE001
        # Nobody reads this process's standard error, and without END the user would only learn that it has died.
        text = f"the process that copied the files has failed: {type(error).__name__}: {error!s:.500}"
        result = _failure(Refused(text, hint="run gpulayer doctor on the replica's node"))
    _write([Frame.of(Kind.END, result)])


def _failure(error: GpulayerError) -> dict[str, Any]:
    return {"error": {"kind": error.default_code, "code": error.code, "text": error.message, "hint": error.hint}}


def _become(request: CopyRequest) -> None:
    try:
        enter_sandbox(Path(request.sandbox))
    except (OSError, ValueError) as error:
        text = f"cannot switch to the replica's account: {error}"
        raise Refused(text, hint="run gpulayer doctor on the replica's node") from error


def _input() -> Iterator[Frame]:
    reader = FrameReader()
    while data := os.read(1, PAYLOAD_BYTES_MAX):
        yield from reader.feed(data)


def _write(frames: Sequence[Frame]) -> None:
    try:
        sys.stdout.buffer.write(b"".join(frame.encoded() for frame in frames))
        sys.stdout.buffer.flush()
    except OSError as error:
        raise Unreachable("the session has ended") from error


def _has_room(size: int) -> bool:
    _write([Frame.of(Kind.PLAN, {"bytes": size})])
    return sys.stdin.readline() != "false\n"


if __name__ == "__main__":
    main(CopyRequest(*json.loads(sys.stdin.readline())))
