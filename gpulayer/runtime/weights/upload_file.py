"""Write one file of an upload, and learn its digest on the way. Blocks, and raises OSError."""

import hashlib
import os
import time
from pathlib import Path

from gpulayer.files.transfers.large_files import FLUSH_BYTES, Appender
from gpulayer.files.transfers.passed_files import take_file
from gpulayer.model.errors import Refused
from gpulayer.model.trees.weights import File, Pack
from gpulayer.runtime.weights.pack_store import SYNC_BYTES

# One request copies for this long, so that the client can show the progress.
COPY_SECONDS = 0.3
_READ_BYTES = 2**20


class UploadFile:
    def __init__(self, file: File, path: Path) -> None:
        self.file = file
        self.path = path
        with open(path, "ab") as content:
            self.received = content.tell()
        self._hasher = hashlib.sha256()
        self._hashed = 0
        self._trusted = 0
        """How many bytes were copied, unread, from a file that a trusted client had hashed."""

    @property
    def digest(self) -> str | None:
        """None if the file has to be read, as after a restart of the daemon."""
        if self.received != self.file.size:
            return None
        if self._hashed == self.received:
            return self._hasher.hexdigest()
        return self.file.digest if self._trusted == self.received else None

    def write(self, content: bytes) -> None:
        with open(self.path, "r+b") as file:
            file.seek(self.received)
            file.write(content)
            if self.received // SYNC_BYTES != file.tell() // SYNC_BYTES:
                os.fdatasync(file.fileno())
        if self._hashed == self.received and not isinstance(self.file, Pack):  # its files are hashed when unpacked
            self._hasher.update(content)
            self._hashed += len(content)
        self.received += len(content)

    def copy(self, secret: bytes, *, may_trust: bool) -> None:
        """Add the next part from a client on this host."""
        try:
            source = take_file(secret)
        except OSError as error:
            raise Refused(
                f"no client on this host has passed the file: {error.strerror or error}", hint="send its bytes"
            ) from error
        deadline = time.monotonic() + COPY_SECONDS
        try:
            is_trusted = may_trust and self._trusted == self.received and source.has_stated_digest
            while self.received < self.file.size and time.monotonic() < deadline:
                if is_trusted:
                    self._clone(source.fd)
                elif piece := os.pread(source.fd, min(_READ_BYTES, self.file.size - self.received), self.received):
                    self.write(piece)
                else:
                    raise Refused(f"{self.file.path} changed during the upload", hint="retry")
            if is_trusted and source.has_stated_digest:
                self._trusted = self.received
        finally:
            os.close(source.fd)

    def _clone(self, source: int) -> None:
        end = min(self.received + FLUSH_BYTES, self.file.size)
        with open(self.path, "r+b", buffering=0) as file:
            Appender(file.fileno(), file.seek(self.received)).copy(source, end, lambda _: None)
        self.received = end
