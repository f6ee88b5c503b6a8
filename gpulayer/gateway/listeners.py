"""Bind the gateway's TCP ports. The daemon binds a worker's own ports, and the worker those of plain TCP services."""

import socket

BACKLOG = 4096


def listen(host: str, port: int, *, is_shared: bool = False) -> socket.socket:
    """Return a listening socket. With `is_shared`, the kernel spreads connections over several. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
        sock.bind((host, port))
        sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
