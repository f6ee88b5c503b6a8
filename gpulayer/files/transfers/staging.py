"""The directory beside a copy's destination that holds its files until they are complete. Blocks.

    .gpulayer-copy-HASH/lock             is locked during a copy, and names the boot that wrote the files
    .gpulayer-copy-HASH/parts/ATTEMPT/   the `resumes_in` of a TreeReceiver

Nothing is synced, so the files of an earlier boot are dropped. If the name is locked, or is not a private directory of
this user, the copy leaves it alone and takes a random name, which never stays.
"""

import hashlib
import os
import re
import shutil
import stat
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Self

from gpulayer.files.transfers.held_files import STAGING_PREFIX
from gpulayer.files.transfers.tree_copy import explained
from gpulayer.files.transfers.tree_receiver import held_in
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.jobs.replicas.session import malformed
from gpulayer.system.boot import boot_id
from gpulayer.system.files import O_BINARY, O_NOFOLLOW, PRIVATE_DIRECTORY_MODE, is_link, is_private, lock
from gpulayer.system.host import IS_WINDOWS

KEPT_BYTES_MIN = 4 * 2**20
KEPT_FILES_MIN = 1000
POLL_SECONDS = 0.05


def is_worth_keeping(files: int, size: int) -> bool:
    return files >= KEPT_FILES_MIN or size >= KEPT_BYTES_MIN


def is_interruption(error: BaseException | None) -> bool:
    """Return whether repeating the copy may complete it, as after Ctrl-C or a lost connection."""
    return isinstance(error, Unreachable) or not isinstance(error, GpulayerError | None)


def kept_note(path: str) -> str:
    return f"the partial copy stays in {path}; repeat the copy to continue it, or delete that directory"


class Staging:
    """A context manager. If the directory stays after an exception, a note on that exception names it."""

    def __init__(self, parent: str, key: Sequence[str] | None, *, lock_seconds: float = 0) -> None:
        """A later copy with the same `key` continues this one."""
        self.is_unfinished = False
        """Set this to keep the files although there is no exception."""
        self.has_stayed = False
        self._lock_fd: int | None = None
        prefix = os.path.join(os.path.realpath(parent), STAGING_PREFIX)
        self.path = prefix + hashlib.blake2s(ascii(key).encode(), digest_size=6).hexdigest()
        if key is not None and (boot := boot_id()) is not None:
            self._claim(boot, time.monotonic() + lock_seconds)
        self.can_stay = self._lock_fd is not None
        if not self.can_stay:
            self.path = prefix + os.urandom(6).hex()
            with explained("write", parent):
                os.mkdir(self.path, PRIVATE_DIRECTORY_MODE)
        with suppress(OSError), open(f"{self.path}/.gitignore", "wb") as file:
            file.write(b"*\n")

    @property
    def _parts(self) -> str:
        return f"{self.path}/parts"

    def _claim(self, boot: bytes, deadline: float) -> None:
        while True:
            is_new = False
            try:
                with suppress(FileExistsError):
                    os.mkdir(self.path, PRIVATE_DIRECTORY_MODE)
                    is_new = True
                self._lock_fd = self._locked(boot)
            except BlockingIOError, FileNotFoundError:  # another copy has it, or has just removed it
                if time.monotonic() < deadline:
                    time.sleep(POLL_SECONDS)
                    continue
            except OSError:  # also on a file system without owners or locks
                if is_new:
                    shutil.rmtree(self.path, ignore_errors=True)
            return

    def _locked(self, boot: bytes) -> int:
        found = os.lstat(self.path)
        if is_link(found) or not stat.S_ISDIR(found.st_mode) or not is_private(found):
            raise PermissionError(self.path)
        fd = os.open(f"{self.path}/lock", os.O_RDWR | os.O_CREAT | O_NOFOLLOW | O_BINARY, 0o600)
        try:
            lock(fd)
            if not os.path.samestat(os.fstat(fd), os.lstat(f"{self.path}/lock")):
                raise FileNotFoundError(self.path)
            # On Windows the id is a small number, which another host of a shared directory may have too.
            mark = hashlib.blake2s(boot + os.environ.get("COMPUTERNAME", "").encode()).digest()
            if os.read(fd, len(mark)) != mark:
                with suppress(FileNotFoundError):
                    shutil.rmtree(self._parts)
                os.lseek(fd, 0, os.SEEK_SET)
                os.write(fd, mark)
        except BaseException:
            os.close(fd)
            raise
        return fd

    def of(self, attempt: str) -> str:
        """Return the directory for the tree of an attempt, which the other side may have named."""
        if not re.fullmatch(r"[a-z0-9-]{1,63}\.[0-9]{1,9}\.[0-9]{1,9}", attempt):
            raise malformed(f"{attempt!r:.80} is not an attempt")
        return f"{self._parts}/{attempt}"

    def held(self) -> Mapping[str, Mapping[str, int]]:
        """Return what has arrived, by attempt. No receiver may be open."""
        with explained("write", self.path):
            attempts = os.listdir(self._parts) if os.path.isdir(self._parts) else []
        return {attempt: held_in(f"{self._parts}/{attempt}") for attempt in attempts}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.has_stayed = self.can_stay and (self.is_unfinished or is_interruption(error)) and self._has_much()
        if self.has_stayed and error is not None:
            error.add_note(kept_note(self.path))
        if self._lock_fd is None:
            shutil.rmtree(self.path, ignore_errors=True)
        elif self.has_stayed:
            os.close(self._lock_fd)
        else:
            self._remove(self._lock_fd)

    def _has_much(self) -> bool:
        files = size = 0
        for parent, _, names in os.walk(self._parts):
            for name in names:
                files += 1
                with suppress(OSError):
                    size += os.lstat(f"{parent}/{name}").st_size
                if is_worth_keeping(files, size):
                    return True
        return False

    def _remove(self, lock_fd: int) -> None:
        """The lock goes last, so that the next copy loses no files."""
        shutil.rmtree(self._parts, ignore_errors=True)
        if IS_WINDOWS:  # an open file cannot be removed
            os.close(lock_fd)
        for name in (".gitignore", "lock"):
            with suppress(OSError):
                os.unlink(f"{self.path}/{name}")
        if not IS_WINDOWS:
            os.close(lock_fd)
        with suppress(OSError):
            os.rmdir(self.path)
