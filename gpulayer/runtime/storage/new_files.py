"""Find where in its sandbox a job has written files, for a hint. Blocks, and in any doubt finds nothing."""

import os
import time
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path

from gpulayer.files.transfers.environments import is_environment
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.files.inputs import INPUTS_DIRECTORY
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.runtime.storage.chunk_store import ChunksMissing, ChunkStore

NAMES_MAX = 5
# A command waits for the search before it exits.
_SEARCH_SECONDS_MAX = 0.1
_TOP_ENTRIES_MAX = 2000


def names_with_new_files(sandbox: Path) -> list[str]:
    """Return entries of the working directory that are or contain a file which the bundle has not brought."""
    names = []
    # With --reuse or --checkpoint, the daemon has made it a link.
    work = os.path.realpath(sandbox / "work")
    with suppress(OSError, ValueError, ChunksMissing, GpulayerError), closing(TreeReader(work)) as reader:
        search = _Search(sandbox, reader)
        for name in search.newest_first():
            if name != INPUTS_DIRECTORY and search.has_new_file(name):
                names.append(name)
            if len(names) == NAMES_MAX:
                break
    return sorted(names)


class _Search:
    def __init__(self, sandbox: Path, reader: TreeReader) -> None:
        self._reader = reader
        self._data_dir = sandbox.parent.parent
        self._marker = holder_of(sandbox) / "bundle.done"
        self._unpacked_at_ns = self._marker.stat().st_mtime_ns if self._marker.exists() else 0
        # The thread's own time, so that a busy host gives the same answer.
        self._deadline = time.thread_time() + _SEARCH_SECONDS_MAX

    def newest_first(self) -> list[str]:
        """List the top directory so that a large bundle does not use up the time before the results are seen."""
        names = self._reader.names_in("")[:_TOP_ENTRIES_MAX]
        return sorted(names, key=lambda name: self._reader.entry(name).status.st_ctime_ns, reverse=True)

    def has_new_file(self, name: str) -> bool:
        pending = [name]
        while pending and time.thread_time() < self._deadline:
            path = pending.pop()
            kind, status, _ = self._reader.entry(path)
            if kind == "file" and self._is_new(path, status.st_ctime_ns):
                return True
            if kind == "directory" and not self._is_derived(path):
                pending += [f"{path}/{below}" for below in self._reader.names_in(path)]
        return False

    def _is_derived(self, directory: str) -> bool:
        return os.path.basename(directory) == "__pycache__" or is_environment(self._reader.whole_path(directory))

    def _is_new(self, path: str, changed_at_ns: int) -> bool:
        # The times of files advance in steps of some milliseconds, and a short job fits in one.
        if changed_at_ns == self._unpacked_at_ns:
            return path not in self._bundled_paths
        return changed_at_ns > self._unpacked_at_ns

    @cached_property
    def _bundled_paths(self) -> set[str]:
        digest, _, _ = self._marker.read_text().partition(" ")
        _, groups = ChunkStore(self._data_dir).manifest(digest)
        return {entry.path for group in groups for entry in group.entries}
