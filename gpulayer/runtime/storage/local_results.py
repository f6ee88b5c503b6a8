"""Keep the files that local runs have written, and list them for the disk budget. Blocks.

    <data-dir>/local-results/NAME-RUN/INDEX/             the working directory of a replica's last attempt
    <data-dir>/local-results/NAME-RUN/INDEX.attempt-N/   that of an earlier one
    <data-dir>/local-results/.NAME-RUN.kept              an unprinted notice (optional/local/private_node.py)

RUN is the name of the run's private directory. In any doubt, a directory counts as changed, and stays.
"""

import os
import re
import time
from contextlib import closing, suppress
from pathlib import Path

from gpulayer.core.disk.items import Item, Size
from gpulayer.files.atomic import sync_directory
from gpulayer.files.transfers.environments import is_environment
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.locations import LOCAL_RESULTS_NAME
from gpulayer.runtime.checkpoints.work_path import move_back_abandoned
from gpulayer.runtime.process.sandbox.sandbox_usage import MEASURE_AGAIN_SECONDS
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.storage.chunk_store import ChunksMissing, ChunkStore
from gpulayer.runtime.storage.removal import freed_by_removing, make_writable

# Python's, and those of a served model (core/serving/model_job.py).
_OF_AN_ENVIRONMENT = (
    *("bin", "lib", "lib64", "include", "share", "etc", "man", "pyvenv.cfg", "conda-meta"),
    *(".gitignore", ".lock", "CACHEDIR.TAG"),
)
_CACHES = ("__pycache__", ".modules", ".hub")
_NAME = re.compile(rf"(?:{NAME_PATTERN.pattern})-[0-9a-f]{{8}}")


def keep_results(run: Path) -> None:
    """Move the working directories with new or changed files out of an ended run. Idempotent; raises OSError."""
    root = run.parent.parent / LOCAL_RESULTS_NAME
    move_back_abandoned(run, is_live=lambda name: False)
    sandboxes = Sandboxes(run)
    attempts = sandboxes.attempts()
    last_attempts = {attempt.replica: attempt for attempt in attempts}
    destinations = set()
    for attempt in attempts:
        # With --reuse or --checkpoint, it is a link to another place in the run's directory.
        work = Path(os.path.realpath(sandboxes.work(attempt)))
        if not work.is_relative_to(run.resolve()) or not work.is_dir():
            continue
        if not sandboxes.runs(attempt) or not _has_changed(run, sandboxes.path(attempt), work):
            continue
        job_name = (sandboxes.read_attempt(attempt) or {}).get("job_name", "job")
        destination = root / f"{job_name}-{run.name}"
        root.mkdir(mode=0o700, exist_ok=True)
        destination.mkdir(mode=0o700, exist_ok=True)
        destinations.add(destination)
        name = str(attempt.replica.index)
        if attempt != last_attempts[attempt.replica]:
            name += f".attempt-{attempt.attempt}"
        make_writable(work)
        work.rename(destination / name)
        with suppress(OSError):  # the disk may be full
            destination.with_name(f".{destination.name}.kept").touch()
    for destination in destinations:
        for directory in (destination, root, root.parent):
            sync_directory(directory)


def _has_changed(run: Path, sandbox: Path, work: Path) -> bool:
    marker = sandbox / "bundle.done"
    try:
        if not marker.exists():
            return _has_other_files(work, {}, 0)
        digest, _, _ = marker.read_text().partition(" ")
        _, groups = ChunkStore(run).manifest(digest)
        sizes = {entry.path: entry.size for group in groups for entry in group.entries}
        return _has_other_files(work, sizes, marker.stat().st_mtime_ns)
    except OSError, ValueError, ChunksMissing, GpulayerError:
        return True


def _has_other_files(work: Path, bundled_sizes: dict[str, int], unpacked_at_ns: int) -> bool:
    """Return whether a file is not as the bundle has brought it. Caches and virtual environments do not count."""
    with closing(TreeReader(str(work))) as reader:
        pending = reader.names_in("")
        while pending:
            path = pending.pop()
            kind, status, _ = reader.entry(path)
            if kind == "special":
                continue
            if kind == "directory":
                if os.path.basename(path) not in _CACHES:
                    skipped = _OF_AN_ENVIRONMENT if is_environment(reader.whole_path(path)) else ()
                    pending += [f"{path}/{name}" for name in reader.names_in(path) if name not in skipped]
                continue
            # A program can set the time of modification, but not that of the last change.
            if path not in bundled_sizes or status.st_ctime_ns > unpacked_at_ns:
                return True
            if kind == "file" and status.st_size != bundled_sizes[path]:
                return True
    return False


class LocalResults:
    """Only one thread at a time may call the methods. Directories with other names are left alone."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._sizes: dict[str, Size] = {}
        self._measured_at = time.monotonic()

    def items(self) -> list[Item]:
        if time.monotonic() - self._measured_at > MEASURE_AGAIN_SECONDS:
            self._sizes.clear()
            self._measured_at = time.monotonic()
        items = []
        remedy = f"remove the directories that you no longer need from {self.root} on {{node}}"
        with suppress(OSError), os.scandir(self.root) as entries:
            for entry in entries:
                if _NAME.fullmatch(entry.name) and entry.is_dir(follow_symlinks=False):
                    size = self._sizes.get(entry.name) or self._measure(entry.name)
                    items.append(Item(store="local_results", name=entry.name, kind="result", size=size, remedy=remedy))
        return items

    def _measure(self, name: str) -> Size:
        self._sizes[name] = Size(*freed_by_removing([self.root / name]))
        return self._sizes[name]
