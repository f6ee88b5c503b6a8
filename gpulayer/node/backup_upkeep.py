"""Write whole backups while this node leads, and keep the newest ones.

The files' names are the only record, so leaders that share a directory also share its schedule.
"""

import os
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.nodes.whole_backup import WholeBackup
from gpulayer.core.cluster.commands import Announce
from gpulayer.core.cluster.monitoring.troubles import BACKUP_TROUBLE, is_announced
from gpulayer.files.atomic import NewFile, remove_abandoned
from gpulayer.model.errors import GpulayerError
from gpulayer.node.backup_config import BackupConfig
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

POLL_SECONDS = 1.0
RETRY_SECONDS = 3600.0
# For one operation on the directory, which may be a mount that hangs.
IO_SECONDS_MAX = 600.0
_TIME = "%Y%m%dT%H%M%SZ"


async def keep_backing_up(node: NodeFacade, config: BackupConfig, note_problem: Callable[[str], None]) -> None:
    due_at = 0.0
    while True:
        await next_tick(POLL_SECONDS)
        if not node.cluster.leads or trio.current_time() < due_at:
            continue
        try:
            pause, problem = await _if_due(node, config)
        except (GpulayerError, OSError, trio.TooSlowError) as error:
            why = error.message if isinstance(error, GpulayerError) else str(error) or "the directory does not respond"
            pause = min(config.every_seconds, RETRY_SECONDS)
            problem = f"failed: {why}"
        due_at = trio.current_time() + pause
        if problem is None:
            continue
        note_problem(problem)
        if problem:
            log.warning("backup.failed", reason=problem)
            with suppress(GpulayerError):
                await node.cluster.propose(
                    Announce(kind="backup.failed", text=f"the backup on {node.node_name} {problem}")
                )


async def _if_due(node: NodeFacade, config: BackupConfig) -> tuple[float, str | None]:
    """Return the seconds until the next backup, and what this one lacks, or None if no backup was due."""
    prefix = f"gpulayer-{node.cluster.state.cluster_id}-"
    now_utc = time.time()
    await _io(partial(_remove_leftovers, config.directory, prefix))
    # A file from the future was written while a clock was wrong. It neither delays nor displaces any other.
    older = [each for each in await _io(partial(_listed, config.directory, prefix)) if each[0] <= now_utc + 60]
    if older and (left := older[-1][0] + config.every_seconds - now_utc) > 0:
        return left, None
    path = config.directory / f"{prefix}{datetime.fromtimestamp(now_utc, UTC):{_TIME}}.tar"
    made = WholeBackup(node)
    await _write(made, path)
    log.info("backup.written", path=str(path))
    missing = made.summary["missing"]
    # An older backup may be the last place that has a missing bundle, so twice as many are kept.
    for _, old in older[: max(0, len(older) + 1 - config.keep * (2 if missing else 1))]:
        await _io(partial(old.unlink, missing_ok=True))
    if not missing and is_announced(node.cluster.state, BACKUP_TROUBLE):
        with suppress(GpulayerError):  # the next backup tries again
            text = f"the backup on {node.node_name} has succeeded again"
            await node.cluster.propose(Announce(kind="backup.recovered", text=text))
    return 0.0, f"lacks the bundle of {', '.join(missing[:10])}, which no reachable node has" if missing else ""


def _listed(directory: Path, prefix: str) -> list[tuple[float, Path]]:
    """The directory is not created, because its absence may mean that a mount is missing."""
    found = []
    for name in os.listdir(directory):
        with suppress(ValueError):
            found.append(
                (datetime.strptime(name, f"{prefix}{_TIME}.tar").replace(tzinfo=UTC).timestamp(), directory / name)
            )
    return sorted(found)


def _remove_leftovers(directory: Path, prefix: str) -> None:
    """Remove the parts of backups whose writers were killed. Some are named *.part."""
    remove_abandoned(directory)
    for part in directory.glob(f".{prefix}*.part"):
        with suppress(OSError):
            part.unlink()


async def _write(made: WholeBackup, path: Path) -> None:
    new = await _io(partial(NewFile, path))
    try:
        async with aclosing(made.pieces()) as pieces:
            async for piece in pieces:
                await _io(partial(new.file.write, piece))
        failpoint("backup.before_commit")
        await _io(new.commit)
    finally:
        with trio.move_on_after(POLL_SECONDS, shield=True):
            await _io(new.close)


async def _io[T](work: Callable[[], T]) -> T:
    with trio.fail_after(IO_SECONDS_MAX):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
