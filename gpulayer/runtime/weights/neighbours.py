"""Take weights and environments from the other store of a data directory, instead of fetching them again.

A daemon has `weights/`, and runs without one have `local-weights/`, because a store must have one writer. Both are on
one disk as a rule, so files are shared as hard links. All functions block.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from gpulayer.runtime.storage.removal import remove_tree

_STORES = ("weights", "local-weights")
# A script is far smaller. A compiled program is not rewritten.
_SCRIPT_BYTES_MAX = 2**20


def neighbours_of(root: Path) -> list[Path]:
    """Return the other stores in the data directory of the store at `root` that only this user can have written."""
    # A local run that finds `local-weights/` in use has a store in `local/RUN/`.
    data_dirs = [root.parent, *([root.parents[2]] if root.parent.parent.name == "local" else [])]
    stores = (directory / name for directory in data_dirs for name in _STORES)
    return [each for each in stores if each != root and _is_own(each)]


def _is_own(store: Path) -> bool:
    try:
        found = store.stat()
    except OSError:
        return False
    return found.st_uid == os.geteuid() and not found.st_mode & 0o022


def clone_environment(root: Path, key: str, check_cancelled: Callable[[], None]) -> bool:
    """Copy an environment that a neighbour has installed into the store at `root`, and return whether one had it."""
    target = root / "sets" / key
    for source in (store / "sets" / key for store in neighbours_of(root)):
        # A store writes this file after the installation, and removes it before the files.
        manifest = Path(f"{source}.json")
        try:
            if manifest.exists():
                remove_tree(target)
                _clone(source, target, check_cancelled)
                if manifest.exists():
                    return True
        except OSError:
            continue  # an installation replaces what is left
    return False


def _clone(source: Path, target: Path, check_cancelled: Callable[[], None]) -> None:
    """An environment has its own path in its scripts, its links and pyvenv.cfg. Python corrects it in bytecode."""
    # uv resolves links in some of these, and `weights/` may be a link to another disk.
    old_paths = sorted({os.fsencode(source), os.fsencode(source.resolve())}, key=len, reverse=True)

    def moved(content: bytes) -> bytes:
        old = next((each for each in old_paths if each in content), None)
        return content if old is None else content.replace(old, os.fsencode(target))

    def copy_directory(old: Path, new: Path) -> None:
        check_cancelled()
        new.mkdir()
        new.chmod(0o755)  # for jobs of any account, whatever the umask
        for entry in os.scandir(old):
            if entry.is_symlink():
                os.symlink(moved(os.fsencode(os.readlink(entry))), os.fsencode(new / entry.name))
            elif entry.is_dir():
                copy_directory(old / entry.name, new / entry.name)
            elif (old.name == "bin" or entry.name == "pyvenv.cfg") and (text := _text_of(Path(entry))) is not None:
                (new / entry.name).write_bytes(_with_usable_shebang(moved(text)))
                shutil.copymode(entry, new / entry.name)
            else:
                _link_or_copy(Path(entry), new / entry.name)

    copy_directory(source, target)


def _text_of(path: Path) -> bytes | None:
    content = path.read_bytes() if path.stat().st_size <= _SCRIPT_BYTES_MAX else b"\0"
    return None if b"\0" in content else content


def _with_usable_shebang(script: bytes) -> bytes:
    """Older kernels cut a first line at 127 bytes. uv starts a script through the shell then, and so does this."""
    first, newline, rest = script.partition(b"\n")
    if len(first) <= 127 or not first.startswith(b"#!/") or b"python" not in first or b"'" in first:
        return script
    return b"#!/bin/sh\n'''exec' '" + first[2:] + b"' \"$0\" \"$@\"\n' '''" + newline + rest


def _link_or_copy(old: Path, new: Path) -> None:
    try:
        os.link(old, new)
    except OSError:  # another disk
        shutil.copy2(old, new)
