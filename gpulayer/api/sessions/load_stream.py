"""Receive the archive of a load (api/services/loads.py) on the node that will run the replica.

The client's frames are the archive as DATA, and then EOF.
"""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.sessions.copies import BUDGETED_BYTES_MIN
from gpulayer.api.sessions.copy_stream import CopyStream, in_thread
from gpulayer.core.disk.ranks import FOR_A_JOB, FOR_A_TRANSFER
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import ReplicaId
from gpulayer.model.jobs.replicas.session import Kind
from gpulayer.model.meter import Meter
from gpulayer.runtime.archives.staged import stage
from gpulayer.runtime.archives.tar_format import ArchiveReader
from gpulayer.runtime.storage.arrivals import load_key
from gpulayer.runtime.storage.room import space_of
from gpulayer.wire.api.fields import Json

_START_BYTES = 2**20


async def receive(node: NodeFacade, replica: ReplicaId, stream: CopyStream) -> Json:
    """Stage an archive, and return the `load` by which a restart of the replica names it."""
    arrivals = node.restorer.store.arrivals
    load = secrets.token_hex(8)

    def has_room(size: int) -> bool:
        # Asking the budget surveys the disk, so small files do that only when little is free.
        is_plainly_free = size <= BUDGETED_BYTES_MIN and space_of(arrival.path).free_bytes > size
        return is_plainly_free or node.restorer.store.has_room_to_restore(size, FOR_A_TRANSFER)

    def unpack() -> Json:
        pieces = _data_of(stream)
        try:
            arrival.prepare()
            staged = stage(ArchiveReader(pieces), arrival.path, has_room)
            for _ in pieces:  # tar pads an archive, and a client that fails meanwhile has not confirmed it
                pass
            # A node whose disk is low starts no replica, so the service would stop and stay down.
            if not node.restorer.store.has_room_to_restore(_START_BYTES, FOR_A_JOB):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except BaseException:
            with suppress(OSError):
                arrival.remove()
            raise
        arrivals.remove_other_loads(replica, load)
        return {
            "load": load,
            "replica": replica.index,
            "node": node.node_name,
            "files": staged.files,
            "bytes": staged.size_bytes,
        }

    async with arrivals.taken(load_key(replica, load), Meter()) as arrival:
        try:
            return await in_thread(unpack, abandon_on_cancel=False)
        except OSError as error:
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            why = "they would leave too little disk space to start the service" if is_full else error.strerror
            message = f"cannot store the files on {node.node_name}: {why}"
            hint = "free up disk space there; nothing was changed" if is_full else "nothing was changed"
            raise StorageFailed(message, hint=hint, code="disk_full" if is_full else None) from error


def _data_of(stream: CopyStream) -> Iterator[bytes]:
    for frame in chain.from_iterable(stream.batches()):
        if frame.kind == Kind.EOF:
            return
        if frame.kind == Kind.DATA:
            yield frame.payload
