"""Give a service's instance the files of an archive, which are staged on this node (api/services/loads.py).

As in a move, the setup has run in a new directory by now, and only its environments are kept.
"""

import os
from contextlib import suppress
from pathlib import Path

import trio

from gpulayer.core.replica.messages import Order
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.jobs.files.directories import resumed_sandbox
from gpulayer.model.meter import Meter
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.service_files import FILES_UNAVAILABLE
from gpulayer.runtime.archives.staged import FILES, read_staged
from gpulayer.runtime.checkpoints.directories import replace_work
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.placed_files import UNCOPIED, is_placed, mark_placed, save_names
from gpulayer.runtime.process.sandbox.sandbox_account import give_tree
from gpulayer.runtime.storage.arrivals import load_key
from gpulayer.runtime.storage.own_files import note_first_ready

_LOADED = "loaded.done"


async def place_loaded_directory(context: AttemptContext, order: Order, notes: list[str]) -> Reason | None:
    """Return why the run cannot start, or None. Adds lines for the replica's log to `notes`. Raises OSError."""
    load = order.assignment.load
    restorer = context.sources.checkpoints
    if load is None or resumed_sandbox(load) is not None or restorer is None:
        return None
    if await trio.to_thread.run_sync(is_placed, context, _LOADED):
        return None
    async with restorer.store.arrivals.taken(load_key(context.id.replica, load), Meter()) as arrival:
        if not await trio.to_thread.run_sync(_install, context, arrival.path):
            return _unavailable(context, order)
        with suppress(OSError):  # the sweep tries again
            await trio.to_thread.run_sync(arrival.remove)
    notes.append("starting with the loaded files")
    return None


def _install(context: AttemptContext, place: Path) -> bool:
    """Return False if the files are not there."""
    if (staged := read_staged(place)) is None:
        return False
    manifest = staged.manifest
    # The files that arrive after this count as the service's work (runtime/storage/own_files.py).
    note_first_ready(context.directory)
    give_tree(place / FILES, context.runs_as.account)

    def move_to(sandbox: int, name: str) -> None:
        os.rename(place / FILES, name, dst_dir_fd=sandbox)

    work = context.directory / "work"
    environments = _lacking_environments(work, place / FILES) if manifest is None else manifest.environments
    lacking = replace_work(work, move_to, environments)
    save_names(context.directory, UNCOPIED, list(map(os.fsdecode, lacking)))
    # The present bundle is then applied as in an update from the one that the save has had.
    mark_placed(context, "bundle.done", (manifest and manifest.bundle) or "")
    mark_placed(context, "inputs.done")
    mark_placed(context, _LOADED)
    return True


def _lacking_environments(work: Path, loaded: Path) -> list[bytes]:
    """An archive from tar does not say what it has left out, so it gets what the setup has built at the top."""
    built = (each.name for each in work.iterdir() if is_environment(str(each)))
    return [os.fsencode(name) for name in built if not os.path.lexists(loaded / name)]


def _unavailable(context: AttemptContext, order: Order) -> Reason:
    name = f"{order.job_name}.{order.assignment.replica.index}"
    text = f"the files that were loaded for it are not on {context.node.name}"
    hint = f"repeat `gpulayer job files {name} --load`, or choose another directory with its --restore"
    return FILES_UNAVAILABLE.reason(text, hint=hint)
