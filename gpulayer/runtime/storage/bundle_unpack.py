"""Write a bundle's files into a sandbox's working directory. Blocks.

The tree is built beside the working directory and then moved in, so a failure leaves none of it in use. A job
with an account cannot reach the tree until then, and gets its files because it owns the working directory.
"""

import json
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from gpulayer.files.atomic import atomic_write
from gpulayer.files.transfers.tree_writer import TreeWriter
from gpulayer.model.trees.bundle import CHUNK_BYTES, Group, malformed
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.storage.removal import make_writable, remove_tree


def unpack(store: ChunkStore, digest: str, work: Path, check_cancelled: Callable[[], None] = lambda: None) -> None:
    """Raises ChunksMissing, InvalidRequest or OSError. Files in `work` that no bundle has brought are kept."""
    _, groups = store.manifest(digest)
    staged = work.with_name("bundle.new")
    remove_tree(staged)
    store.require_space(sum(group.size for group in groups))
    staged.mkdir(mode=0o700)
    try:
        writer = TreeWriter(str(staged), keeps_any_link=True)
        for group in groups:
            _write(group, _contents(store, group, check_cancelled), writer)
        work.mkdir(mode=0o700, exist_ok=True)
        if (owner := work.stat()).st_uid != os.geteuid():
            for group in groups:
                _give_to(owner, group, staged)
        if work.is_symlink():
            _remove_earlier(work.resolve(), {e.path: e.kind == "directory" for group in groups for e in group.entries})
        move_into(staged, work)
    finally:
        remove_tree(staged)


def _remove_earlier(work: Path, paths: dict[str, bool]) -> None:
    """Remove the previous bundle's entries that `paths` lacks from a reused directory, and record `paths` beside it.

    The values tell whether a path is a directory. One that still has files of a job stays.
    """
    record = work.with_name("bundle.paths")
    earlier: dict[str, bool] = {}
    with suppress(FileNotFoundError, ValueError):
        earlier = json.loads(record.read_bytes())
    for path in sorted(earlier.keys() - paths.keys(), reverse=True):
        remove_entry(work, path, is_directory=earlier[path])
    atomic_write(record, json.dumps(paths).encode())


def remove_entry(work: Path, path: str, *, is_directory: bool) -> None:
    """Remove a file, a link or an empty directory below `work`, if that is possible without following a link."""
    *parents, name = path.split("/")
    with suppress(OSError), ExitStack() as stack:
        entry = _opened(stack, work, parents) / name
        if is_directory:
            remove_tree(_opened(stack, entry, ()) / "__pycache__")  # it would keep a deleted package importable
            entry.rmdir()
        else:
            entry.unlink()


def _opened(stack: ExitStack, directory: Path, names: Iterable[str]) -> Path:
    """Return a path to `directory/names…` that leads through no link, and is valid until the stack closes."""
    for name in ("", *names):
        make_writable(directory / name)
        fd = os.open(directory / name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, fd)
        directory = Path(f"/proc/self/fd/{fd}")
    return directory


def _contents(store: ChunkStore, group: Group, check_cancelled: Callable[[], None]) -> Iterator[memoryview]:
    left = group.size
    for digest in group.chunks:
        check_cancelled()
        content = store.read(digest)
        if len(content) != min(left, CHUNK_BYTES):
            raise malformed(f"the content of {group.entries[0].path[:200]!r} does not have its stated size")
        left -= len(content)
        yield memoryview(content)


def _write(group: Group, contents: Iterator[memoryview], writer: TreeWriter) -> None:
    """Create a group's entries. `contents` has the bytes of its files, one after the other."""
    rest = memoryview(b"")
    for entry in group.entries:
        if entry.kind == "directory":
            writer.make_directory(entry.path, 0o755)
        elif entry.kind == "link":
            writer.make_link(entry.path, entry.target)
        else:
            fd = writer.create_file(entry.path, 0o755 if entry.kind == "executable" else 0o644)
            try:
                left = entry.size
                while left:
                    rest = rest or next(contents)
                    written = os.write(fd, rest[:left])
                    rest = rest[written:]
                    left = left - written
            finally:
                os.close(fd)


def _give_to(owner: os.stat_result, group: Group, root: Path) -> None:
    for entry in group.entries:
        os.lchown(f"{root}/{entry.path}", owner.st_uid, owner.st_gid)


def move_into(source: Path, work: Path) -> None:
    """Merge a tree into the working directory. A link there is replaced, never followed, even if it has just appeared.

    Each directory of the target is therefore held open, and reached through its descriptor.
    """
    levels: list[tuple[Path, int, list[str]]] = []

    def descend(new: Path, old: Path) -> None:
        make_writable(old)
        levels.append((new, os.open(old, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW), []))
        levels[-1][2].extend(os.listdir(new))

    try:
        descend(source, work.resolve())  # with --reuse, it is a link of the daemon's
        while levels:
            directory, fd, names = levels[-1]
            if not names:
                os.close(levels.pop()[1])
                continue
            new, old = directory / names[-1], Path(f"/proc/self/fd/{fd}", names.pop())
            if _is_directory(new) and _is_directory(old):
                descend(new, old)
                continue
            if _is_directory(old):
                remove_tree(old)
            else:
                old.unlink(missing_ok=True)
            new.rename(old)
    finally:
        for _, fd, _ in levels:
            os.close(fd)


def _is_directory(path: Path) -> bool:
    try:
        return stat.S_ISDIR(path.lstat().st_mode)
    except FileNotFoundError:
        return False
