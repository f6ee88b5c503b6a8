"""Apply a new bundle to a directory in which a service has worked, without overwriting what it has changed. Blocks.

Each path is compared in three trees: the old bundle, the new bundle and the directory. For example:

    path         old bundle   new bundle   directory   result
    app.py       v1           v2           v1          v2
    old.py       v1           -            v1          removed
    demo.ipynb   v1           v1           edited      stays
    config.json  v1           v2           edited      stays, and is reported
    notes.txt    -            v1           v1          stays, and remains the service's own

The last row needs a record. Otherwise a rollback would take that file for the bundle's, and remove it.

A merge that was interrupted can be repeated. No process of the service runs meanwhile, and no link is followed.
"""

import hashlib
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from gpulayer.files.atomic import atomic_write
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.runtime.storage.bundle_unpack import move_into, remove_entry
from gpulayer.runtime.storage.removal import remove_tree


class _Content(NamedTuple):
    kind: str
    digest: str = ""
    """Of a file's bytes, or of a link's target."""


_DIRECTORY = _Content("directory")
_UNREADABLE = _Content("unreadable")


class _Record(Struct):
    bundle: str = ""
    """The bundle of the latest merge."""
    own: dict[bytes, _Content] = {}
    """What the service had written before a bundle brought the same."""


def merge(old: Path, new: Path, work: Path, record_path: Path, bundle: str) -> list[str]:
    """Move the changes from `old` to `new` into `work`, and return the paths that stay as they are. Raises OSError.

    `bundle` is the digest of `new`, and `record_path` a file that lasts as long as `work`.
    """
    with ExitStack() as stack:
        readers = (stack.enter_context(closing(TreeReader(str(each)))) for each in (old, new, work))
        in_old, in_new, in_work = readers
        before = dict(_contents(in_old, ""))
        after = dict(_contents(in_new, ""))
        own = _own_files(before, after, in_work, record_path, bundle)
        _remove_obsolete({path: each for path, each in before.items() if path not in own}, after, in_work, work)

        kept = []
        for path, wanted in after.items():
            if not os.path.lexists(new / path):
                continue  # it was left out with its directory
            is_same_file = wanted == before.get(path) and wanted != _DIRECTORY
            if is_same_file and (old / path).lstat().st_mode == (new / path).lstat().st_mode:
                _discard(new / path)  # whatever the service has done to it stands, also a removal
            elif _would_lose_work(_content(in_work, path), None if path in own else before.get(path), wanted):
                _discard(new / path)
                kept.append(path)
    move_into(new, work)
    return kept


def _own_files(
    before: dict[str, _Content], after: dict[str, _Content], in_work: TreeReader, record_path: Path, bundle: str
) -> set[str]:
    """Return the service's own files among those that a bundle has too, and record them for later merges."""
    record = _Record()
    with suppress(FileNotFoundError, msgspec.DecodeError):
        record = msgspec.msgpack.decode(record_path.read_bytes(), type=_Record)
    candidates = [(os.fsdecode(path), content) for path, content in record.own.items()]
    if record.bundle != bundle:  # a repeated merge would find the files that it has itself written
        candidates += [(path, each) for path, each in after.items() if each not in (before.get(path), _DIRECTORY)]
    own = {os.fsencode(path): content for path, content in candidates if _content(in_work, path) == content}
    atomic_write(record_path, msgspec.msgpack.encode(_Record(bundle, own)))
    return set(map(os.fsdecode, own))


def _remove_obsolete(before: dict[str, _Content], after: dict[str, _Content], in_work: TreeReader, work: Path) -> None:
    """Remove what only the old bundle has, from the bottom up. A directory that has other files stays."""
    for path, content in reversed(before.items()):
        is_obsolete = path not in after or (after[path] == _DIRECTORY) != (content == _DIRECTORY)
        if is_obsolete and _content(in_work, path) == content:
            remove_entry(work, path, is_directory=content == _DIRECTORY)


def _would_lose_work(present: _Content | None, before: _Content | None, wanted: _Content) -> bool:
    if present in (None, wanted):
        return False
    # A directory that has outlasted `_remove_obsolete` has files of the service.
    return present == _DIRECTORY or present != before


def _contents(reader: TreeReader, directory: str) -> Iterator[tuple[str, _Content]]:
    """Yield each entry, a directory before its contents."""
    for name in reader.names_in(directory):
        path = f"{directory}/{name}" if directory else name
        if (content := _content(reader, path)) is not None:
            yield path, content
        if content == _DIRECTORY:
            yield from _contents(reader, path)


def _content(reader: TreeReader, path: str) -> _Content | None:
    try:
        kind, _, target = reader.entry(path)
        if kind != "file":
            return _Content(kind, target and hashlib.sha256(os.fsencode(target)).hexdigest())
        with open(reader.open_file(path), "rb") as file:
            return _Content(kind, hashlib.file_digest(file, "sha256").hexdigest())
    except FileNotFoundError:
        return None
    except OSError:
        return _UNREADABLE


def _discard(path: Path) -> None:
    with suppress(IsADirectoryError):
        path.unlink()
    remove_tree(path)
