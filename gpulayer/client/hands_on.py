"""Run a command in a replica, and copy files from and to it. These block; client/aio.py runs them in a thread."""

from __future__ import annotations

import os
import posixpath
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Literal, TypeAlias, cast

from gpulayer.client import validation
from gpulayer.client.exec_result import ExecResult
from gpulayer.client.session import Session
from gpulayer.client.waits import seconds_at_most
from gpulayer.files.collection import CollectionReceiver
from gpulayer.files.tree_copy import frames_of, name_of
from gpulayer.files.tree_receiver import TreeReceiver
from gpulayer.model.errors import Refused, WaitTimeout
from gpulayer.model.jobs.session import PAYLOAD_BYTES_MAX, Collected, Copied, Frame, Kind, malformed
from gpulayer.system.files import with_slashes
from gpulayer.wire.options.arguments import texts

OUTPUT_BYTES_MAX = 256 * 2**20

Opener: TypeAlias = Callable[[str, Mapping[str, object]], Session]
"""Opens a session of one job, given the last part of its path and its body."""
Path: TypeAlias = str | os.PathLike[str]


def execute(
    open_session: Opener, command: Sequence[Path], replica: int | None, input: bytes | str, timeout: float | None
) -> ExecResult:
    arguments = validation.arguments_of(command)
    seconds = seconds_at_most(timeout)
    if not isinstance(input, bytes | str):
        raise validation.wrong("input", input, "bytes or a string", 'use a value such as input=b"yes"')
    left = memoryview(input.encode() if isinstance(input, str) else input)
    deadline = None if seconds is None else time.monotonic() + seconds
    output = {Kind.DATA: bytearray(), Kind.STDERR: bytearray()}
    with closing(open_session("exec", {"command": arguments, "replica": replica})) as session:
        has_input = True
        while session.result is None:
            while has_input and session.can_send:
                has_input = bool(left)
                session.send(Frame(Kind.DATA, bytes(left[:PAYLOAD_BYTES_MAX])) if left else Frame(Kind.EOF))
                left = left[PAYLOAD_BYTES_MAX:]
            if deadline is not None and time.monotonic() >= deadline:
                raise WaitTimeout(
                    f"{arguments[0]} did not end within {seconds:g}s, and was stopped", hint="raise timeout"
                )
            for frame in session.poll(seconds=None if deadline is None else max(0, deadline - time.monotonic()))[0]:
                output[frame.kind] += frame.payload
            if sum(map(len, output.values())) > OUTPUT_BYTES_MAX:
                hint = "write it to a file and use copy_from"
                raise Refused(f"the output of {arguments[0]} exceeds {OUTPUT_BYTES_MAX // 2**20} MiB", hint=hint)
    return ExecResult(session.result["exit_code"], bytes(output[Kind.DATA]), bytes(output[Kind.STDERR]))


def copy_from(
    open_session: Opener,
    path: Path,
    destination: Path,
    replica: int | None,
    attempt: int | None,
    exclude: str | Iterable[str],
    overwrite: bool,
) -> Copied:
    remote = _remote(path)
    local = validation.path("destination", destination)
    body = {"path": remote, "replica": replica, "attempt": attempt, "exclude": _patterns(exclude)}
    protect: Literal["none", "newer", "all"]
    if overwrite:
        protect = "none"
    elif posixpath.normpath(remote) == ".":
        # The working directory holds the code as it was submitted, with the time at which it was unpacked.
        protect = "all"
    else:
        protect = "newer"
    receiver = TreeReceiver(
        local,
        must_be_directory=with_slashes(local).endswith("/"),
        name=name_of(remote),
        protect=protect,
    )
    is_complete = False
    with closing(receiver), closing(open_session("download", body)) as session:
        while session.result is None:
            for frame in session.poll()[0]:
                is_complete = receiver.take(frame)
    if not is_complete:
        raise malformed("the copy ended early")
    return receiver.result


def collect(
    open_session: Opener,
    path: Path,
    destination: Path,
    exclude: str | Iterable[str],
    overwrite: bool,
    report: Callable[[int, int], None] | None,
) -> Collected:
    remote = _remote(path)
    local = validation.path("destination", destination)
    patterns = _patterns(exclude)
    with closing(CollectionReceiver(local, remote, patterns, overwrite=overwrite, report=report)) as receiver:
        present = [{"job": job, "tasks": tasks} for job, tasks in receiver.present().items()]
        with closing(open_session("collect", {"path": remote, "exclude": patterns, "present": present})) as session:
            while session.result is None:
                for frame in session.poll()[0]:
                    receiver.take(frame)
    return receiver.result


def copy_to(
    open_session: Opener, source: Path, path: Path, replica: int | None, exclude: str | Iterable[str]
) -> Copied:
    local = validation.path("source", source)
    remote = _remote(path)
    name = name_of(with_slashes(os.path.splitdrive(local)[1]))
    with closing(frames_of(local, name, may_grow=False, exclude=_patterns(exclude))) as frames:
        frame = next(frames, None)  # a missing source fails before anything is sent
        with closing(open_session("upload", {"path": remote, "replica": replica})) as session:
            while session.result is None:
                while frame is not None and session.can_send:
                    session.send(frame)
                    frame = next(frames, None)
                session.poll()
    return cast(Copied, session.result)


def _remote(path: Path) -> str:
    return with_slashes(validation.path("path", path))


def _patterns(exclude: str | Iterable[str]) -> tuple[str, ...]:
    return texts("exclude", exclude, "a pattern", '"*.tmp"')
