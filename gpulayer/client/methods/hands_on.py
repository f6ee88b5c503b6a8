"""Run a command in a replica, and copy files from and to it. These block; client/aio.py runs them in a thread."""

import os
import posixpath
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial

from gpulayer.client import validation
from gpulayer.client.connecting.session import Session
from gpulayer.client.methods.exec_result import ExecResult
from gpulayer.client.methods.waits import seconds_at_most
from gpulayer.client.transfers.copy_upload import Upload
from gpulayer.client.transfers.transfer import OnTransfer, Opener, Transfer
from gpulayer.files.transfers.collection import CollectionReceiver
from gpulayer.files.transfers.resume_frames import held_frames
from gpulayer.files.transfers.staging import Staging, kept_note
from gpulayer.files.transfers.tree_copy import name_of
from gpulayer.files.transfers.tree_receiver import TreeReceiver, directory_for
from gpulayer.files.transfers.tree_stream import STANDARD_OUTPUT, StreamReceiver, is_stream_destination, not_one_file
from gpulayer.model.errors import Refused, Unreachable, WaitTimeout
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Collected, Copied, Frame, Kind, malformed
from gpulayer.model.meter import Meter
from gpulayer.system.files import with_slashes
from gpulayer.wire.options.arguments import texts

OUTPUT_BYTES_MAX = 256 * 2**20

type Path = str | os.PathLike[str]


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
    on_transfer: OnTransfer,
) -> Copied:
    remote = _remote(path)
    local = _local(destination)
    body = {"path": remote, "replica": replica, "attempt": attempt, "exclude": _patterns(exclude)}
    transfer = Transfer(on_transfer)
    if is_stream_destination(local):
        transfer.may_repeat = False  # another session would write the first bytes again
        with closing(StreamReceiver(local, transfer.meter)) as stream:
            return transfer.run(lambda: open_session("download", body), partial(_take_all, stream, transfer))
    parent = directory_for(local, must_be_directory=with_slashes(local).endswith("/"))
    staging: Staging | None = None

    def receive(session: Session) -> Copied:
        nonlocal staging
        resumes_in = None
        if session.source:
            key = session.source, posixpath.normpath(remote), os.path.realpath(local)
            staging = staging or stack.enter_context(Staging(parent, key))
            resumes_in = staging.of(session.source)
            # Further sessions read the same files, even if the replica has started again.
            body["replica"], body["attempt"] = map(int, session.source.split(".")[1:])
            _send_held(session, staging)
        transfer.meter.become(Meter())
        tree = TreeReceiver(
            local, name=name_of(remote), overwrite=overwrite, resumes_in=resumes_in, meter=transfer.meter
        )
        with closing(tree):
            return _take_all(tree, transfer, session)

    with ExitStack() as stack:
        return transfer.run(lambda: open_session("download", body, "1"), receive)


def _take_all(receiver: TreeReceiver | StreamReceiver, transfer: Transfer, session: Session) -> Copied:
    if not any(map(receiver.take, transfer.frames(session))):
        raise malformed("the copy ended early")
    with suppress(Unreachable):  # the files are in place; END only says that the node has released the sandbox
        while session.result is None:
            session.poll()
    return receiver.result


def _send_held(session: Session, staging: Staging) -> None:
    for frame in held_frames(staging.held()):
        session.send(frame)


def collect(
    open_session: Opener,
    path: Path,
    destination: Path,
    exclude: str | Iterable[str],
    overwrite: bool,
    report: Callable[[int, int], None] | None,
    on_transfer: OnTransfer,
) -> Collected:
    remote = _remote(path)
    local = _local(destination)
    if is_stream_destination(local):
        raise not_one_file(local)
    patterns = _patterns(exclude)
    transfer = Transfer(on_transfer)
    receiver = CollectionReceiver(local, remote, patterns, overwrite=overwrite, report=report, meter=transfer.meter)

    def connect() -> Session:
        present = [{"job": job, "tasks": tasks} for job, tasks in receiver.present().items()]
        return open_session("collect", {"path": remote, "exclude": patterns, "present": present}, "1")

    def receive(session: Session) -> None:
        receiver.staging = staging if session.source else None
        if session.source:
            _send_held(session, staging)
        try:
            for frame in transfer.frames(session):
                receiver.take(frame)
        finally:
            receiver.abandon()
        if receiver.is_cut:
            raise _HolderLost("a node that has results does not respond")

    with closing(receiver), Staging(local, ("collect", posixpath.normpath(remote))) as staging:
        with suppress(_HolderLost):
            transfer.run(connect, receive)
        staging.is_unfinished = receiver.has_unreachable
    result = receiver.result
    if staging.has_stayed and result["missing"]:
        result["missing"][-1]["reason"] += f"; {kept_note(staging.path)}"
    return result


class _HolderLost(Unreachable):
    """A node broke off during a collection. If it stays away, its tasks are reported as missing."""


def copy_to(
    open_session: Opener,
    source: Path,
    path: Path,
    replica: int | None,
    exclude: str | Iterable[str],
    on_transfer: OnTransfer,
) -> Copied:
    upload = Upload(validation.path("source", source), _remote(path), _patterns(exclude), Transfer(on_transfer))
    return upload.run(open_session, replica)


def _local(destination: Path) -> str:
    path = validation.path("destination", destination)
    # Only the string means standard output, because pathlib shortens ./- to -.
    return f"./{path}" if path == STANDARD_OUTPUT and not isinstance(destination, str) else path


def _remote(path: Path) -> str:
    return with_slashes(validation.path("path", path))


def _patterns(exclude: str | Iterable[str]) -> tuple[str, ...]:
    return texts("exclude", exclude, "a pattern", '"*.tmp"')
