"""The shim's own files in its attempt's directory, the *sandbox*.

    shim.lock    locked while a shim lives, so that there is only one
    shim.json    its pid and start time, by which a new daemon finds it
    shim.sock    its socket (channel.py)
    runs/ logs/  what outlasts the shim (run_records.py, log_writer.py)

A job or a user may delete any of these while the shim runs, so each except the lock can be created again.
"""

import fcntl
import json
import os
from typing import Any

from gpulayer.shim.channel import SOCKET_NAME

type Json = dict[str, Any]

_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class AlreadyRunning(Exception):
    """Another shim holds this directory's lock."""


class Sandbox:
    def __init__(self, path: str) -> None:
        """Open the directory, and lock it. Raises AlreadyRunning or OSError."""
        self.path = path
        self.fd = os.open(path, _DIRECTORY_FLAGS)
        self._lock_fd = os.open("shim.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=self.fd)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AlreadyRunning("a shim is already running in this directory") from None

    @property
    def is_locked(self) -> bool:
        return self._lock_fd >= 0

    def unlock(self) -> None:
        os.close(self._lock_fd)
        self._lock_fd = -1

    def open_directory(self, name: str) -> int:
        """Open a subdirectory, and create it if necessary. Raises OSError if the sandbox itself is gone."""
        try:
            os.mkdir(name, 0o700, dir_fd=self.fd)
        except FileExistsError:
            pass
        return os.open(name, _DIRECTORY_FLAGS, dir_fd=self.fd)

    def is_in_place(self, name: str, fd: int) -> bool:
        """Return whether the name still leads to the directory that was opened as `fd`."""
        try:
            return os.path.samestat(os.stat(name, dir_fd=self.fd), os.fstat(fd))
        except FileNotFoundError:
            return False

    def has_socket(self) -> bool:
        return os.path.exists(f"/proc/self/fd/{self.fd}/{SOCKET_NAME}")

    def publish(self, identity: Json) -> None:
        """Write shim.json, so that a reader sees all of it or none."""
        fd = os.open("shim.json.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600, dir_fd=self.fd)
        try:
            os.write(fd, json.dumps(identity).encode() + b"\n")
        finally:
            os.close(fd)
        os.rename("shim.json.new", "shim.json", src_dir_fd=self.fd, dst_dir_fd=self.fd)

    def unpublish(self) -> None:
        """Remove the socket and shim.json."""
        for name in (SOCKET_NAME, "shim.json"):
            try:
                os.unlink(name, dir_fd=self.fd)
            except OSError:
                pass  # already deleted
