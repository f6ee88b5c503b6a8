"""Load a replica's directory from an archive or an ended job. Blocks. api/services/loads.py has the steps."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import TypedDict, cast

from gpulayer.client import validation
from gpulayer.client.connecting.session import Session
from gpulayer.client.methods.calls import get, job_path, post
from gpulayer.client.transfers.saved_directories import Download, Service
from gpulayer.client.transfers.transfer import OnTransfer, Transfer
from gpulayer.files.transfers.tree_copy import explained
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind, LoadedDirectory

OpenPath = Callable[[str, dict[str, object]], Session]
"""Opens a session of any job, given its path and its body."""


class _Staged(TypedDict):
    """The verified files that wait on a node until their replica starts with them."""

    load: str
    replica: int
    node: str
    files: int
    bytes: int


def load(
    service: Service,
    open_path: OpenPath,
    file: str | os.PathLike[str] | None,
    from_job: str | None,
    from_replica: int | None,
    replica: int | None,
    on_transfer: OnTransfer,
) -> LoadedDirectory:
    transfer = Transfer(on_transfer)
    download = Download(transfer)
    if file is not None and from_job is None:
        staged = _stage_file(service, replica, validation.path("file", file), transfer)
    elif file is None and from_job is not None:
        source = _ended_job(service, from_job)
        body: dict[str, object] = {"replica": replica if from_replica is None else from_replica}
        with closing(open_path(f"{job_path(source)}/save", body)) as session:
            staged = _stage(service, replica, download.pieces(session), transfer)
    else:
        raise InvalidRequest("a load needs exactly one source", hint="give either file or from_job")
    request = {"replica": staged["replica"], "node": staged["node"], "load": staged["load"]}
    restarted = service.call(post(f"{job_path(service.job.id)}/directories/load", request))
    return {
        "id": restarted["id"],
        "name": restarted["name"],
        "replica": restarted["replica"],
        "previous_attempt": restarted["previous_attempt"],
        "node": staged["node"],
        "files": staged["files"],
        "bytes": staged["bytes"],
        "left_out": download.left_out,
    }


def _ended_job(service: Service, name: str) -> str:
    """Return the job's id."""
    status = service.call(get(job_path(name)))
    if status["ended_at_utc"] is None:
        hint = (
            "name an ended job by its id, which gpulayer job list --all shows; "
            f"or first run gpulayer job files {status['name']} --save FILE"
        )
        raise Refused(f"{status['name']} has not ended, so its directory cannot be loaded", hint=hint)
    return str(status["id"])


def _stage_file(service: Service, replica: int | None, path: str, transfer: Transfer) -> _Staged:
    with explained("read", path), open(path, "rb") as archive:
        transfer.meter.total_bytes = os.fstat(archive.fileno()).st_size

        def pieces() -> Iterator[bytes]:
            for piece in iter(partial(archive.read, PAYLOAD_BYTES_MAX), b""):
                transfer.meter.add(len(piece))
                yield piece

        return _stage(service, replica, pieces(), transfer)


def _stage(service: Service, replica: int | None, pieces: Iterator[bytes], transfer: Transfer) -> _Staged:
    """Send an archive to its node, and return that node's result once it has verified the files."""
    is_all_sent = False
    with closing(service.open_session("stage", {"replica": replica})) as session:
        while session.result is None:
            while session.can_send and not is_all_sent:
                piece = next(pieces, None)
                is_all_sent = piece is None
                session.send(Frame(Kind.EOF) if piece is None else Frame(Kind.DATA, piece))
            transfer.poll(session)
        return cast(_Staged, session.result)
