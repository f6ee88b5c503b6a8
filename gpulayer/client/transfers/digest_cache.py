"""Remember the digests of local weights, as Git's index does, in $XDG_CACHE_HOME/gpulayer/digests. Blocks."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from gpulayer.files.atomic import atomic_write
from gpulayer.files.weights.weight_scan import Hashed
from gpulayer.model.trees.weights import Reference, key_of
from gpulayer.system.files import PRIVATE_DIRECTORY_MODE
from gpulayer.system.host import home

DIRECTORIES_MAX = 100


class DigestCache:
    """The files of one reference. A cache that cannot be read or written only costs time."""

    def __init__(self, reference: Reference) -> None:
        caches = os.environ.get("XDG_CACHE_HOME") or os.path.join(home(os.environ), ".cache")
        self._path = Path(caches, "gpulayer", "digests", key_of(str(reference)))
        self.files: dict[str, Hashed] = {}
        with suppress(OSError, ValueError, msgspec.DecodeError):
            if _is_own(self._path):
                self.files = msgspec.msgpack.decode(self._path.read_bytes(), type=dict[str, Hashed])
        self._stored = dict(self.files)

    def save(self) -> None:
        with suppress(OSError, ValueError):
            # Under sudo, $HOME may be another account's, which root's files would get in the way of.
            if self.files == self._stored or not _is_own(next(each for each in self._path.parents if each.exists())):
                return
            self._path.parent.mkdir(PRIVATE_DIRECTORY_MODE, parents=True, exist_ok=True)
            atomic_write(self._path, msgspec.msgpack.encode(self.files))
            for each in sorted(self._path.parent.iterdir(), key=os.path.getmtime)[:-DIRECTORIES_MAX]:
                each.unlink()

    def forget(self) -> None:
        with suppress(OSError):
            self._path.unlink()


def _is_own(path: Path) -> bool:
    return sys.platform == "win32" or path.stat().st_uid == os.geteuid()
