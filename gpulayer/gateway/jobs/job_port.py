"""Listen on loopback for this node's jobs with `--uses`. All workers share the port, also with their successors."""

import socket
from collections.abc import Callable
from typing import Any

from gpulayer.gateway.connection import Listener
from gpulayer.gateway.jobs.peer_account import keep_stamps
from gpulayer.gateway.listeners import listen
from gpulayer.gateway.loop import Loop
from gpulayer.model.jobs.replicas.replica import LOOPBACK


class JobPort:
    def __init__(self, loop: Loop, accept: Callable[[socket.socket, Any], None]) -> None:
        self.problem = ""
        self._loop = loop
        self._accept = accept
        self._port = 0
        self._listener: Listener | None = None

    @property
    def is_listening(self) -> bool:
        return self._listener is not None

    def accept_queued(self) -> None:
        if self._listener is not None:
            self._listener.accept_queued()

    def move_to(self, port: int) -> None:
        """With 0, stop listening."""
        if port != self._port and self._listener is not None:
            self._listener.stop()
            self._listener = None
        self._port = port
        self.bind()

    def bind(self) -> None:
        """Listen, unless that is done or not wanted."""
        self.problem = ""
        if self._port and self._listener is None:
            try:
                self._listener = Listener(self._loop, listen(LOOPBACK, self._port, is_shared=True), self._accept)
                keep_stamps(self._listener.sock)
            except OSError as error:
                self.problem = f"cannot listen on port {self._port} for jobs with --uses: {error.strerror}"
