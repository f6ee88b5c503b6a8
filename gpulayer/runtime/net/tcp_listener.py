"""Bind a listening TCP socket, with an error that names the owner of a port in use."""

import errno
import os
import socket
from pathlib import Path

from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.runtime.checks.listening_port import listening, owner_of


def listen_tcp(host: str, port: int, backlog: int, *, flag: str, v6_only: bool = False) -> socket.socket:
    """Return a non-blocking listener. `flag` is the option that chooses the port. Errors have the code `port_taken`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    bound = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        if v6_only and family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Allows binding over TIME_WAIT connections of an earlier daemon, but not over another listener.
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((host, port))
        bound.listen(backlog)
    except OSError as error:
        bound.close()
        hint = f"choose another port with {flag}"
        if error.errno == errno.EADDRINUSE:
            message = f"TCP port {port} on {host} is in use{_describe_owner(port)}"
            raise Refused(message, hint=port_in_use_hint(flag), code="port_taken") from error
        if error.errno == errno.EADDRNOTAVAIL:
            hint = "pass --bind one of this host's addresses (see ip address), or 0.0.0.0 for all of them"
        message = f"cannot listen on {host} port {port}: {os.strerror(error.errno or 0)}"
        raise GpulayerError(message, hint=hint, code="port_taken") from error
    return bound


def port_in_use_hint(flag: str) -> str:
    """Return the hint for a port in use. Its owner is often another node, which then has the other ports too."""
    own_ports = "--api-port 0 --peer-port 0 --gateway-port 0"
    return f"choose another port with {flag}; beside another gpulayer node, use {own_ports}"


def _describe_owner(port: int) -> str:
    """Describe the owner of a TCP port, as far as this user can see it."""
    try:
        found = [each for each in listening() if each.port == port]
        pids = owner_of(found[0].inode) if found else []
        if not pids:
            return f" by a process of uid {found[0].uid}" if found else ""
        return f" by pid {pids[0]} ({Path(f'/proc/{pids[0]}/comm').read_text().strip()})"
    except OSError:
        return ""
