"""Keep the requests of one upload with one node, also behind a load balancer. Blocks."""

import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from gpulayer.client.connecting.transport import IdleConnections, Transport
from gpulayer.client.methods.calls import Call, SubmitRetries
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.trees.bundle import UPLOAD_NODE_HEADER, UPLOAD_NODE_LOST

_LOST_NODES_MAX = 3


class UploadNode:
    """The first node that responds takes the upload. Later requests name it, and other nodes relay them."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._headers: dict[str, str] = {}
        self._lost_nodes = 0

    def ask[T](self, state: Call[T], on_restart: Callable[[], None]) -> T:
        """Return the upload's state. If its node is lost, call `on_restart` and continue with another."""

        def read(document: Any) -> T:
            if not self._headers:
                self._headers = {UPLOAD_NODE_HEADER: document["node"]}
            return state.read(document)

        while True:
            try:
                return retried(lambda: self._transport.call(replace(state, headers=self._headers, read=read)))
            except Refused as error:
                if error.code != UPLOAD_NODE_LOST or self._lost_nodes >= _LOST_NODES_MAX:
                    raise
            self._lost_nodes += 1
            self._headers = {}
            on_restart()

    def call(self, call: Call[Any]) -> Any:
        return self._transport.call(replace(call, headers=self._headers))

    def send(self, path: str, content: bytes, idle: IdleConnections) -> None:
        self._transport.post_bytes(path, content, idle, self._headers)


def retried[T](request: Callable[[], T]) -> T:
    """Send an idempotent request, also across a restart of the daemon."""
    retries = SubmitRetries()
    while True:
        try:
            return request()
        except Unreachable as error:
            time.sleep(retries.pause_after(error))
