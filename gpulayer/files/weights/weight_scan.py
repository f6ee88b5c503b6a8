"""List and hash the files of a local directory of weights. Blocks, and raises InvalidRequest."""

import glob
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import BinaryIO, NamedTuple
from urllib.parse import quote, unquote
lazy import hashlib

from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.job_paths import has_short_form
from gpulayer.model.trees.weights import PACKED_FILES_MAX, File, Reference, parse_reference, validate_files
from gpulayer.system.files import LITTER, is_link, with_slashes

# Their contents are no part of a model or a data set, and .git would double its size.
_SKIPPED = (".git", ".cache")
_READ_BYTES = 2**20


def reference_of(text: str, base: str = "") -> str:
    """Return a reference as it is, and a path, which may end with #PATTERN,…, as a file:// reference."""
    if "://" in text or not text:
        return str(parse_reference(text))
    is_whole = "#" not in text or "\0" in text or os.path.exists(os.path.join(base, os.path.expanduser(text)))
    given, _, patterns = (text, "", "") if is_whole else text.rpartition("#")
    path = os.path.abspath(os.path.join(base, given if "\0" in given else os.path.expanduser(given)))
    if os.path.isfile(path):
        path, patterns = os.path.dirname(path), glob.escape(os.path.basename(path)).replace(",", "?")
    path = "/" + with_slashes(path).removeprefix("/")  # a drive follows a slash, as in file:///C:/models
    return str(parse_reference(f"file://{quote(os.fsencode(path))}{patterns and f'#{patterns}'}"))


def means_job_path(text: str, base: str = "") -> bool:
    """Return whether a text is JOB:PATH. A local file of that name wins."""
    if not has_short_form(text):
        return False
    return not any(os.path.lexists(os.path.join(base, path)) for path in (text, text.rsplit("#", 1)[0]))


def directory_of(reference: Reference) -> str:
    path = unquote(reference.name, errors="surrogateescape")
    has_drive = os.path.splitdrive(path[1:])[0].endswith(":")
    return path[1:] if has_drive else path


def sizes_in(reference: Reference, on_left_out: Callable[[str], None] = lambda _: None) -> dict[str, int]:
    """Return the size of each selected file. Links are followed, as a snapshot of a hub's cache has them."""
    root = directory_of(reference)
    sizes = dict[str, int]()
    if "\0" in root or not os.path.isdir(root):
        hint = "check the path, or name a model of a hub as hf://ORG/NAME"
        problem = "is not a directory" if "\0" in root or os.path.lexists(root) else "does not exist"
        raise InvalidRequest(f"weights: {root!r:.200} {problem}", hint=hint, field="weights")

    def fail(error: OSError) -> None:
        raise error

    with readable():
        for parent, directories, names in os.walk(root, onerror=fail, followlinks=True):
            prefix = with_slashes(os.path.join(parent, "")[len(os.path.join(root, "")) :])
            if prefix and not directories and not names and reference.selects(prefix):
                on_left_out(prefix)
            # The directory of a single file may be a whole home directory.
            wanted = (name for name in directories if reference.may_select_below(prefix + name))
            directories[:] = sorted(
                name
                for name in wanted
                if name not in _SKIPPED and not name.startswith(STAGING_PREFIX) and not _leads_back(root, parent, name)
            )
            for name in sorted(set(names) - set(LITTER)):
                if not reference.selects(prefix + name):
                    continue
                if stat.S_ISREG((found := os.stat(f"{parent}/{name}")).st_mode):
                    sizes[prefix + name] = found.st_size
                else:
                    on_left_out(prefix + name)
            if len(sizes) > PACKED_FILES_MAX:
                break
    validate_files([File(path, 0, "0" * 64) for path in sizes], root)
    return sizes


def _leads_back(root: str, parent: str, name: str) -> bool:
    """Return whether a link names a directory that contains one on the way to it, which would never end."""
    if not is_link(os.lstat(path := os.path.join(parent, name))):
        return False
    target = os.path.join(os.path.realpath(path), "")
    parts = os.path.relpath(parent, root).split(os.sep)
    above = (os.path.realpath(os.path.join(root, *parts[:count])) for count in range(len(parts) + 1))
    return any(os.path.join(each, "").startswith(target) for each in above)


@contextmanager
def opened(reference: Reference, path: str, offset: int = 0) -> Iterator[BinaryIO]:
    with readable(), open(os.path.join(directory_of(reference), path), "rb") as file:
        file.seek(offset)
        yield file


class Hashed(NamedTuple):
    stamp: str
    digest: str


def stamp_of(found: os.stat_result) -> str:
    """Return a text that every change of a file changes, even one that restores its modification time."""
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


def hashed(
    reference: Reference, paths: Iterable[str], known: dict[str, Hashed], on_read: Callable[[int], None]
) -> list[File]:
    """Read the files that have changed since they became `known`, and update that."""
    root = directory_of(reference)
    buffer = memoryview(bytearray(_READ_BYTES))
    files = []
    with readable():
        for path in paths:
            # NFS refreshes a file's attributes only when it is opened.
            with open(f"{root}/{path}", "rb", buffering=0) as file:
                before = os.fstat(file.fileno())
                if path in known and known[path].stamp == stamp_of(before):
                    on_read(before.st_size)
                    files.append(File(path, before.st_size, known[path].digest))
                    continue
                known.pop(path, None)
                is_at_rest = _is_at_rest(before)
                hasher = hashlib.sha256()
                size = 0
                while count := file.readinto(buffer):
                    hasher.update(buffer[:count])
                    size += count
                    on_read(count)
            files.append(File(path, size, hasher.hexdigest()))
            if is_at_rest:
                known[path] = Hashed(stamp_of(before), files[-1].digest)
    return files


def _is_at_rest(found: os.stat_result) -> bool:
    """Return whether the next change will get another time. Some file systems count in steps of two seconds."""
    step_ns = 5 * 10**7 if found.st_mtime_ns % 10**9 else 2 * 10**9
    return time.time_ns() > max(found.st_mtime_ns, found.st_ctime_ns) + step_ns


@contextmanager
def readable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        fix = "restore the file or its link's target" if isinstance(error, FileNotFoundError) else "fix its permissions"
        hint = f"{fix}, or leave it out with #!PATTERN"
        raise InvalidRequest(f"weights: cannot read {error.filename}: {error.strerror}", hint=hint) from error
