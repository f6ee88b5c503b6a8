"""Copy a service's whole working directory from this node or another, in the way that a checkpoint is copied."""

import os
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import trio

from gpulayer.files.transfers.tree_reader import DIRECTORY_FLAGS, open_below
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.meter import Meter
from gpulayer.runtime.checkpoints.package_list import write_packages
from gpulayer.runtime.checkpoints.sources import Sources
from gpulayer.runtime.checkpoints.transfer import CheckpointOffer
from gpulayer.runtime.checkpoints.tree import NewTree
from gpulayer.runtime.storage.removal import remove_tree

_ENVIRONMENT_NAME = re.compile(r"(.*[-_])?(v?env|(mini)?conda)[-_.0-9]*")


async def copy_directory(
    sources: Sources, replica: ReplicaId, source: Directory, work: Path, owner: tuple[int, int] | None, meter: Meter
) -> Sequence[bytes]:
    """Replace `work`, in which at most a setup has run, by a durable copy. Return what the new `work` lacks.

    Raises Unusable and OSError. A later call continues with the files that have arrived.
    """
    key = str(AttemptId(replica, source.attempt))
    async with sources.store.arrivals.taken(key, meter) as arrival:
        sources = replace(sources, arrival=arrival, is_directory=True)
        tree = await trio.to_thread.run_sync(
            lambda: NewTree(work.with_name("checkpoint.new"), owner, is_directory=True)
        )

        async def fill() -> CheckpointOffer:
            async with sources.opened(
                replica, Saved(node=source.node, attempt=source.attempt), patience_seconds=0
            ) as opened:
                await opened.fill(tree, opened.offer.entries)
                return opened.offer

        try:
            offer = await sources.despite_interruptions(fill)
            await trio.to_thread.run_sync(write_packages, tree.path, source.attempt, offer.packages, owner)
            lacking = await trio.to_thread.run_sync(_install, tree, work, offer.skipped)
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(tree.close)
        with suppress(OSError):  # the sweep tries again
            await trio.to_thread.run_sync(arrival.remove)
    return lacking


def _install(tree: NewTree, work: Path, skipped: Sequence[bytes]) -> list[bytes]:
    tree.path.chmod(0o700)
    return replace_work(work, tree.move_to, skipped)


def replace_work(work: Path, move_to: Callable[[int, str], None], skipped: Sequence[bytes]) -> list[bytes]:
    """Put a tree in place, with the environments that the setup has built instead of the skipped ones.

    `move_to` gives the tree a name in an open directory. Returns the skipped paths that `work` still lacks.
    """
    fresh = work.with_name("checkpoint.old")
    remove_tree(fresh)
    with ExitStack() as stack:
        sandbox = _opened(stack, os.open(work.parent, DIRECTORY_FLAGS))
        work.rename(fresh)
        move_to(sandbox, work.name)
        tops = [_opened(stack, os.open(each, DIRECTORY_FLAGS)) for each in (fresh, work)]
        lacking = [path for path in skipped if not _carry_over(os.fsdecode(path), *tops)]
        for path in map(os.fsdecode, lacking):
            if path.endswith(("/pyvenv.cfg", "/conda-meta")):
                _set_remains_aside(path.rpartition("/")[0], tops[1])
    remove_tree(fresh)
    return lacking


def _set_remains_aside(environment: str, work: int) -> None:
    """Rename a `venv` that has only own files, such as pip's `src`. A start script would take it for the environment.

    Any other name, such as `thesis`, may be that of a project in which somebody has made an environment.
    """
    parent, _, name = environment.rpartition("/")
    if not _ENVIRONMENT_NAME.fullmatch(name) or {"", ".", ".."} & set(environment.split("/")):
        return
    with suppress(OSError, ValueError), ExitStack() as stack:
        directory = _opened(stack, open_below(work, parent))
        taken = os.listdir(directory)
        aside = next(each for number in count(1) if (each := f"{name}.saved-{number}") not in taken)
        os.rename(name, aside, src_dir_fd=directory, dst_dir_fd=directory)


def _carry_over(path: str, fresh: int, work: int) -> bool:
    """Move an entry to the same path in the other tree, without following a link that the setup may have made."""
    parent, _, name = path.rpartition("/")
    if {"", ".", ".."} & set(path.split("/")):
        return False
    with suppress(OSError, ValueError), ExitStack() as stack:
        source, target = (_opened(stack, open_below(top, parent)) for top in (fresh, work))
        os.rename(name, name, src_dir_fd=source, dst_dir_fd=target)
        return True
    return False


def _opened(stack: ExitStack, fd: int) -> int:
    stack.callback(os.close, fd)
    return fd
