"""All that a worker needs from its host after its start. On a root daemon, this needs root (gateway/privileges.py)."""

import errno
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Protocol

from gpulayer.gateway.listeners import listen
from gpulayer.wire.gateway import WorkerSettings

PEM_BYTES_MAX = 2**20


class Host(Protocol):
    def certificate_files(self) -> dict[str, bytes]:
        """Return the content of each certificate and key that the settings name, by its path. Raises OSError."""

    def authorities(self, env: Mapping[str, str]) -> str:
        """Return the CAs to trust for URLs, or nothing if the worker can read their files itself. Raises Refused."""

    def listen(self, port: int, *, is_shared: bool) -> socket.socket:
        """Return a listening socket for a plain TCP port. Raises OSError."""

    def is_abandoned(self) -> bool:
        """Return whether the control socket was deleted, or the data directory replaced, as in a restore."""


class DirectHost:
    def __init__(self, settings: WorkerSettings, control_name: str) -> None:
        """The working directory holds the control socket."""
        self._settings = settings
        self._control_name = control_name
        self._data_dir = os.path.dirname(os.getcwd())

    def certificate_files(self) -> dict[str, bytes]:
        contents = {}
        for path in (*(self._settings.certificate or ()), *(self._settings.trust or ())):
            with open(path, "rb") as file:
                contents[path] = file.read(PEM_BYTES_MAX)
        return contents

    def authorities(self, env: Mapping[str, str]) -> str:
        return ""

    def listen(self, port: int, *, is_shared: bool) -> socket.socket:
        if any(low <= port <= high for low, high in self._settings.reserved_ports):
            raise OSError(errno.EADDRINUSE, "this node reserves it")
        sock = listen(self._settings.bind, port, is_shared=is_shared)
        # Only now, or this socket could have joined another program's. The next worker then shares the port.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        return sock

    def is_abandoned(self) -> bool:
        with suppress(OSError):
            if not os.path.samefile(self._data_dir, os.pardir):
                return True
        return not os.path.exists(self._control_name)
