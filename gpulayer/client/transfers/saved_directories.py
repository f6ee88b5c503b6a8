"""Save a replica's directory to a file. Blocks. api/sessions/saves.py has the frames."""

import os
from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from gpulayer.client import validation
from gpulayer.client.connecting.session import Session
from gpulayer.client.methods import job_calls
from gpulayer.client.methods.calls import Call
from gpulayer.client.methods.job_calls import Handle
from gpulayer.client.transfers.transfer import OnTransfer, Opener, Transfer
from gpulayer.files.atomic import NewFile
from gpulayer.files.transfers.tree_copy import explained
from gpulayer.model.errors import InvalidRequest, Unreachable
from gpulayer.model.jobs.replicas.session import Kind, LeftOut, SavedDirectory
from gpulayer.model.reasons.commands import HELD


class Service(NamedTuple):
    """The blocking ways to reach one job."""

    job: Handle
    call: Callable[[Call[Any]], Any]
    open_session: Opener


class Download:
    """The archive of a session `save`."""

    def __init__(self, transfer: Transfer) -> None:
        self.left_out: list[LeftOut] = []
        self._transfer = transfer

    def pieces(self, session: Session) -> Generator[bytes]:
        """Yield the archive. It is complete only if this ends without an error."""
        meter = self._transfer.meter
        for frame in self._transfer.frames(session):
            if frame.kind == Kind.ENTRY:
                path, reason = frame.fields(path=str, reason=str)
                self.left_out.append({"path": path, "reason": reason})
            elif frame.kind == Kind.PLAN:
                meter.total_bytes = frame.fields(bytes=int)[0]
            else:
                meter.add(len(frame.payload))
                meter.total_bytes = max(meter.total_bytes, meter.done_bytes)  # the plan lacks the headers
                yield frame.payload


def save(
    service: Service, file: str | os.PathLike[str], replica: int | None, stop: bool, on_transfer: OnTransfer
) -> SavedDirectory:
    path = validation.path("file", file)
    if path == "-" or path.endswith(("/", os.sep)) or (os.path.exists(path) and not os.path.isfile(path)):
        raise InvalidRequest(f"{path!r} is not a regular file", hint="name the archive, such as backup.tar")
    if replica is None:
        _require_one_replica(service)
    target = Path(os.path.realpath(path))
    download = Download(Transfer(on_transfer))
    # The file is opened first, so that a wrong path stops nothing.
    with explained("write", path), NewFile(target) as archive:
        held = _hold(service, replica) if stop else None
        try:
            body = {"replica": replica if held is None else held, "is_held": stop, "releases": held is not None}
            with closing(service.open_session("save", body)) as session:
                archive.file.writelines(download.pieces(session))
        finally:
            if held is not None:
                _release(service, held)
        archive.commit(replaces=True)
    assert session.result is not None
    return {
        "replica": session.result["replica"],
        "node": session.result["node"],
        "files": session.result["files"],
        "bytes": session.result["bytes"],
        "paused_seconds": session.result["paused_seconds"],
        "left_out": download.left_out,
    }


def _require_one_replica(service: Service) -> None:
    """An archive of one replica must not pass for a backup of them all."""
    status = service.call(job_calls.status(service.job))
    indices = {each["index"] for each in status["replicas"]}
    if len(indices) > 1:
        hint = f"save each to its own file, by a name such as {status['name']}.{min(indices)}"
        raise InvalidRequest(f"{status['name']} has several replicas", hint=hint)


def _hold(service: Service, index: int | None) -> int | None:
    """Hold the replica, and return its index. Return None if it is not on a node, or if its user holds it already."""
    replicas = service.call(job_calls.status(service.job))["replicas"]
    placed = (each for each in replicas if each["state"] not in ("waiting", "ended"))
    replica = next((each for each in placed if index in (None, each["index"])), None)
    if replica is None or (replica["reason"] or {}).get("code") == HELD.code:
        return None
    service.call(job_calls.hold(service.job, replica["index"]))
    return int(replica["index"])


def _release(service: Service, index: int) -> None:
    try:
        service.call(job_calls.release(service.job, index))
    except Unreachable as error:
        hint = f"once the daemon responds, run gpulayer job release {service.job.id}.{index}"
        raise Unreachable(f"the replica may still be stopped for the save: {error.message}", hint=hint) from error
