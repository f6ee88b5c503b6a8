"""An ASGI extension with which an authorised request takes its connection out of the event loop."""

from collections.abc import Callable
from typing import Protocol

from gpulayer.runtime.net.channels import Channel, SharedSocket

HAND_OVER = "gpulayer.hand_over"
"""The key of a HandOver in the scope. A peer's request has one only if it has CHANNEL_HEADER."""
CHANNEL_HEADER = ("x-gpulayer-channel", "1")
"""If a peer's request and its response both have this header, the link continues as a PeerChannel."""


class SocketChannel(Channel, Protocol):
    socket: SharedSocket


type HandOver = Callable[[], SocketChannel]
"""Is called right after the start of the response. Raises OSError."""
