"""Send a replica's directory as one archive. This runs on the node of the files.

A save's frames are an ENTRY for each path that is left out, a PLAN with the size of the files, and then the archive as
DATA. Only the result in END says that the archive is complete.

The files must not change meanwhile. For example, if the client has *held* db.0, its command stops first, and the
directory is saved *at rest*. With `save_or_release`, this node releases the hold if that client disconnects. A replica
that still runs is instead *paused* while its files are copied to a *spool*, a temporary file in its sandbox. It
continues before the archive is sent. api/jobs/sessions.py calls this module for `gpulayer job files --save`.
"""

import errno
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import ask_leader, own_request
from gpulayer.api.sessions.copy_stream import CopyStream, in_thread
from gpulayer.core.cluster.commands import HoldReplica
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.model.units import format_bytes
from gpulayer.runtime.archives.capture import Capture, estimated_bytes
from gpulayer.runtime.process.run_pause import PauseFailed
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.process.sandbox.placed_files import has_been_used, placed_bundle
from gpulayer.wire.api.fields import Json

log = structlog.get_logger()

# A hold reaches the node a moment after its commit, and the command then has its grace period.
STOP_SECONDS_MAX = 600.0
POLL_SECONDS = 0.02
RELEASE_SECONDS_MAX = 10.0
# A smaller copy is not worth the removal of any other file.
BUDGETED_BYTES_MIN = 2**20


class Source(NamedTuple):
    node: NodeFacade
    attempt: AttemptId
    name: str
    """Such as db.0."""

    @property
    def sandbox(self) -> Path:
        return self.node.replicas.supervisor.sandbox_path(self.attempt)

    @property
    def work(self) -> Path:
        return self.sandbox / "work"


async def require_whole(source: Source, workdir: str | None) -> None:
    """Refuse a replica that works outside its directory, because its archive would be no backup."""
    if workdir is None:
        return
    work, real = await in_thread(lambda: (source.work.resolve(), (source.work / workdir).resolve()))
    if not real.is_relative_to(work):
        message = f"{source.name} works in its --workdir, which a save would not contain"
        raise Refused(message, hint=f"back up {workdir} on {source.node.node_name} yourself, during gpulayer job hold")


async def save_or_release(source: Source, is_held: bool, stream: CopyStream) -> Json:
    """Save a replica that its client has held. The service must not stay down because that client has gone."""
    try:
        return await save(source, is_held, stream)
    except trio.Cancelled, Unreachable:
        with trio.move_on_after(RELEASE_SECONDS_MAX) as scope:
            scope.shield = True
            await _release(source.node, source.attempt.replica)
        raise


async def _release(node: NodeFacade, replica: ReplicaId) -> None:
    try:
        if node.cluster.leads:
            await node.cluster.propose(HoldReplica(job=replica.job, replica=replica.index, held=False))
            return
        head = own_request("POST", f"/v1/jobs/{replica.job}/release", msgspec.json.encode({"replica": replica.index}))
        await ask_leader(node, head, is_patient=True)
    except GpulayerError as error:
        log.warning("save.not_released", job=replica.job, replica=replica.index, reason=error.message)


async def save(source: Source, is_held: bool, stream: CopyStream) -> Json:
    """With `is_held`, the client has held the replica, whose command may still be stopping."""
    transfers = source.node.replicas.supervisor.sandboxes.transfers
    with ExitStack() as stack:
        await trio.to_thread.run_sync(stack.enter_context, transfers.holding([source.sandbox.name]))
        if not await in_thread(source.work.is_dir):
            hint = "it has not started, or its files were removed; see gpulayer job status"
            raise NotFound(f"the directory of {source.name} does not exist on {source.node.node_name}", hint=hint)
        # It may be about to get the files of a load. Its empty archive would replace a good one.
        if not await in_thread(partial(has_been_used, source.sandbox)):
            raise Refused(f"{source.name} has not run in its directory yet", hint="see gpulayer job status")
        if is_held:
            await _wait_until_stopped(source)
        try:
            users = await _attempts_in_directory(source)
            if running := _running_among(source, users):
                return await _save_paused(source, running, stream, stack)
            return await _save_at_rest(source, users, stream)
        except OSError as error:
            message = f"cannot read the directory of {source.name}: {error.strerror}"
            raise Refused(message, hint="save it again") from error


async def _attempts_in_directory(source: Source) -> dict[AttemptId, int]:
    """Return the attempts on this node that work in the directory, each with the number of its latest run."""
    replicas = source.node.replicas
    known = {*replicas.orders(), *replicas.supervisor.running()}
    attempts = [each for each in known if each.replica == source.attempt.replica]

    def in_same_directory() -> dict[AttemptId, int]:
        sandboxes = replicas.supervisor.sandboxes
        holder = holder_of(source.sandbox)
        users = (each for each in attempts if holder_of(sandboxes.path(each)) == holder)
        return {user: max((each.run for each in sandboxes.runs(user)), default=0) for user in users}

    return await in_thread(in_same_directory)


def _running_among(source: Source, users: Iterable[AttemptId]) -> AttemptId | None:
    running = source.node.replicas.supervisor.running()
    return next((each for each in users if each in running), None)


async def _wait_until_stopped(source: Source) -> None:
    with trio.move_on_after(STOP_SECONDS_MAX):
        while _running_among(source, await _attempts_in_directory(source)):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
        return
    message = f"{source.name} has not stopped within {STOP_SECONDS_MAX:g}s"
    raise Refused(message, hint=f"see gpulayer job status {source.name}")


async def _save_at_rest(source: Source, users: dict[AttemptId, int], stream: CopyStream) -> Json:
    bundle = await in_thread(partial(placed_bundle, source.sandbox))
    capture = await in_thread(partial(Capture, source.work, trio.from_thread.check_cancelled))
    await in_thread(partial(_send, capture, bundle, stream))
    if not (await _attempts_in_directory(source)).items() <= users.items():
        raise _needs_stop(source, "it has started during the copy")
    return _result(source, capture, paused_seconds=None)


async def _save_paused(source: Source, running: AttemptId, stream: CopyStream, stack: ExitStack) -> Json:
    where = source.node.replicas.supervisor.surroundings(running)
    if where is None or where.pause is None:
        raise _needs_stop(source, "it is starting or stopping")
    check = trio.from_thread.check_cancelled
    size = await in_thread(partial(estimated_bytes, source.work, check))
    no_space = f"{source.node.node_name} lacks the disk space for a copy of {format_bytes(size)}"
    if not await in_thread(partial(_has_room, source.node, size)):
        raise _needs_stop(source, no_space)
    bundle = await in_thread(partial(placed_bundle, source.sandbox))

    def copy(spool: int) -> Capture:
        capture = Capture(source.work, check)
        capture.copy_to(spool)
        return capture

    try:
        spool = await trio.to_thread.run_sync(partial(tempfile.TemporaryFile, dir=source.sandbox, buffering=0))
        stack.push(spool)
        began = trio.current_time()
        async with where.pause.paused():
            # The thread is not abandoned, because it writes to the spool's descriptor. The shim keeps the bound.
            capture = await in_thread(partial(copy, spool.fileno()), abandon_on_cancel=False)
    except PauseFailed as error:
        raise _needs_stop(source, str(error)) from error
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise _needs_stop(source, no_space) from error
        raise
    paused_seconds = trio.current_time() - began
    await in_thread(partial(_send, capture, bundle, stream), abandon_on_cancel=False)
    return _result(source, capture, paused_seconds)


def _needs_stop(source: Source, why: str) -> Refused:
    hint = f"to stop it for the copy, run gpulayer job files {source.name} --save FILE --stop"
    return Refused(f"{source.name} cannot be saved while it runs: {why}", hint=hint)


def _has_room(node: NodeFacade, size: int) -> bool:
    """Unlike an upload, a spool must leave the disk's reserve to the service, which goes on writing."""
    return size < BUDGETED_BYTES_MIN or node.restorer.store.has_room_for_spool(size)


def _send(capture: Capture, bundle: str | None, stream: CopyStream) -> None:
    for path, reason in capture.left_out:
        shown = os.fsencode(path).decode(errors="replace")
        stream.send([Frame.of(Kind.ENTRY, {"path": shown, "reason": reason})])
    stream.send([Frame.of(Kind.PLAN, {"bytes": capture.size_bytes})])
    for payload in _payloads(capture.archive(bundle)):
        stream.send([Frame(Kind.DATA, payload)])


def _payloads(pieces: Iterable[bytes]) -> Iterator[bytes]:
    pending = bytearray()
    for piece in pieces:
        pending += piece
        while len(pending) >= PAYLOAD_BYTES_MAX:
            yield bytes(pending[:PAYLOAD_BYTES_MAX])
            del pending[:PAYLOAD_BYTES_MAX]
    yield bytes(pending)


def _result(source: Source, capture: Capture, paused_seconds: float | None) -> Json:
    return {
        "replica": source.attempt.replica.index,
        "node": source.node.node_name,
        "files": sum(member.kind == "file" for member in capture.members),
        "bytes": capture.size_bytes,
        "paused_seconds": paused_seconds,
    }
