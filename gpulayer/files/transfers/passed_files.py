"""Pass an open file from a client to the daemon on its host, which then copies or clones it. Only for Linux. Blocks.

The client listens on an abstract socket, and sends the daemon a secret through the API. The socket's name, which every
account can list, is a hash of that secret. The daemon opens no path, and so reads only what the client could read.
"""

import errno
import hashlib
import hmac
import os
import socket
import stat
import struct
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from gpulayer.files.weights.weight_scan import stamp_of

SECRET_BYTES = 32
SILENCE_SECONDS_MAX = 5.0
_STAMP_BYTES_MAX = 200
_CREDENTIALS = struct.Struct("iII")


class PassedFile(NamedTuple):
    fd: int
    trusted_stamp: str
    """The file's stamp when the client hashed it. Empty unless the client's account could write the store anyway."""

    @property
    def has_stated_digest(self) -> bool:
        return stamp_of(os.fstat(self.fd)) == self.trusted_stamp


def _address(secret: bytes) -> str:
    return f"\0gpulayer-file-{hashlib.sha256(secret).hexdigest()}"


if sys.platform == "linux":

    @contextmanager
    def offered(fd: int, stamp: str) -> Iterator[bytes]:
        """Yield the secret for which the file is passed. Raises OSError."""
        secret = os.urandom(SECRET_BYTES)

        def answer() -> None:
            with suppress(OSError):  # the listener has been shut down
                while True:
                    with listener.accept()[0] as asker, suppress(OSError):
                        asker.settimeout(SILENCE_SECONDS_MAX)
                        if hmac.compare_digest(asker.recv(SECRET_BYTES), secret):
                            socket.send_fds(asker, [f"{stamp}\n".encode()], [fd])

        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(_address(secret))
            listener.listen()
            thread = threading.Thread(target=answer, daemon=True)
            thread.start()
            try:
                yield secret
            finally:
                listener.shutdown(socket.SHUT_RDWR)
                thread.join(SILENCE_SECONDS_MAX)

    def take_file(secret: bytes) -> PassedFile:
        """The caller closes it. Raises OSError."""
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(SILENCE_SECONDS_MAX)
            client.connect(_address(secret))
            client.sendall(secret)
            _, uid, _ = _CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
            stamp, fds, _, _ = socket.recv_fds(client, _STAMP_BYTES_MAX, 1)
        try:
            if len(fds) != 1 or not stat.S_ISREG(os.fstat(fds[0]).st_mode):
                raise OSError(errno.EINVAL, "the client has passed no regular file")
            is_trusted = uid in (0, os.geteuid())
            return PassedFile(os.dup(fds[0]), stamp.decode(errors="replace").strip() if is_trusted else "")
        finally:
            for fd in fds:
                os.close(fd)
