"""Describe the files of a directory on Windows as a checkout on Linux would have them. Blocks.

Windows has no executable bit. Git for Windows also writes a link as a file that holds its target, and by default ends
lines with CRLF. Git's index says what a tracked file is; any other file is judged by its first bytes.
"""

import os

from gpulayer.files.transfers.git_tree import indexed_files
from gpulayer.model.trees.bundle import PATH_BYTES_MAX, BundleEntry
from gpulayer.system.files import looks_executable

# A converted file is read whole for each of its chunks.
CONVERTED_BYTES_MAX = 16 * 2**20
_SHELL_SUFFIXES = (".sh", ".bash", ".sbatch", ".slurm")
_FIRST_LINE_BYTES_MAX = 4096


class Converted(BundleEntry, frozen=True):
    """A file whose CRLF line endings are shipped as LF. `size` is the size after that."""


def with_line_feeds(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(CONVERTED_BYTES_MAX + 1).replace(b"\r\n", b"\n")


class WindowsCheckout:
    def __init__(self, root: str) -> None:
        self._root = root
        self._index = indexed_files(root)

    def entry(self, path: str, size: int) -> BundleEntry:
        """Describe a regular file by its relative path. Raises OSError."""
        whole = os.path.join(self._root, path)
        indexed = self._index.get(path)
        if indexed is not None and indexed.kind == "link":
            with open(whole, "rb") as file:
                return BundleEntry(path, "link", target=file.read(PATH_BYTES_MAX + 1).decode(errors="surrogateescape"))
        is_executable = looks_executable(whole) if indexed is None else indexed.kind == "executable"
        has_added_returns = indexed is not None and indexed.has_added_returns
        if size <= CONVERTED_BYTES_MAX and (has_added_returns or _is_script_with_returns(whole)):
            return Converted(path, "executable" if is_executable else "file", len(with_line_feeds(whole)))
        return BundleEntry(path, "executable" if is_executable else "file", size)


def _is_script_with_returns(path: str) -> bool:
    """Only the first line counts, because an installer may be a script that binary data follows."""
    with open(path, "rb") as file:
        line = file.readline(_FIRST_LINE_BYTES_MAX)
    return line.endswith(b"\r\n") and (line.startswith(b"#!") or path.endswith(_SHELL_SUFFIXES))
