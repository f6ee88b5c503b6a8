"""Copy a service's whole working directory from another node, over the link that carries checkpoints."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.directories import Directory
from gpulayer.model.jobs.replica import Saved
from gpulayer.model.meter import Meter
from gpulayer.runtime.checkpoints.sources import Sources
from gpulayer.runtime.checkpoints.transfer import CheckpointOffer
from gpulayer.runtime.checkpoints.tree import NewTree
from gpulayer.runtime.storage.removal import remove_tree


async def copy_directory(
    sources: Sources, replica: ReplicaId, source: Directory, work: Path, owner: tuple[int, int] | None, meter: Meter
) -> Sequence[bytes]:
    """Replace `work`, in which nothing has run, by a durable copy. Return the names of what was left out.

    Raises Unusable and OSError. A later call continues with the files that have arrived.
    """
    key = str(AttemptId(replica, source.attempt))
    async with sources.store.arrivals.taken(key, meter) as arrival:
        sources = replace(sources, arrival=arrival, is_directory=True)
        tree = await trio.to_thread.run_sync(
            lambda: NewTree(work.with_name("checkpoint.new"), owner, is_directory=True)
        )

        async def fill() -> CheckpointOffer:
            async with sources.opened(replica, Saved(node=source.node, attempt=source.attempt)) as opened:
                await opened.fill(tree, opened.offer.entries)
                return opened.offer

        try:
            offer = await sources.despite_interruptions(fill)
            await trio.to_thread.run_sync(_install, tree, work)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(tree.close)
        with suppress(OSError):  # the sweep tries again
            await trio.to_thread.run_sync(arrival.remove)
    return offer.skipped


def _install(tree: NewTree, work: Path) -> None:
    remove_tree(work)
    sandbox = os.open(work.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        tree.path.chmod(0o700)
        tree.move_to(sandbox, work.name)
    finally:
        os.close(sandbox)
