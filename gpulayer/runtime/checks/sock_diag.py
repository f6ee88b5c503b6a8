"""Dump the kernel's table of TCP sockets, through sock_diag(7) or from /proc."""

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator

ESTABLISHED = 1
SYN_RECV = 3
CLOSE_WAIT = 8
LISTEN = 10

_SOCK_DIAG_BY_FAMILY = 20
_NETLINK_SOCK_DIAG = 4
_NLM_F_REQUEST_DUMP = 0x301
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_REQUEST = struct.Struct("=IHHIIBBBBI2s46x")  # nlmsghdr, and inet_diag_req_v2 up to the local port
_MESSAGE_HEADER = struct.Struct("=IHHII")
_SOCKET_BYTES = 72  # struct inet_diag_msg
_RESPONSE_BYTES_MAX = 64 * 1024


def dump(states: Iterable[int], *, port: int = 0, extension: int = 0) -> list[bytes]:
    """Return an inet_diag_msg, followed by its attributes, for each socket in these states. Raises OSError.

    `port` selects a local port, and `extension` an optional attribute.
    """
    mask = sum(1 << state for state in states)
    extensions = 1 << (extension - 1) if extension else 0
    found: list[bytes] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(1.0)
        for sequence, family in enumerate((socket.AF_INET, socket.AF_INET6), start=1):
            header = (_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST_DUMP, sequence, 0)
            netlink.send(
                _REQUEST.pack(*header, family, socket.IPPROTO_TCP, extensions, 0, mask, port.to_bytes(2, "big"))
            )
            while not _take_response(netlink.recv(_RESPONSE_BYTES_MAX), sequence, found):
                pass
    return [message for message in found if port in (0, local_port(message))]


def _take_response(response: bytes, sequence: int, found: list[bytes]) -> bool:
    """Append the sockets in one netlink response to `found`. Return True at the end of the dump."""
    at = 0
    while at + _MESSAGE_HEADER.size <= len(response):
        size, kind, _, answers, _ = _MESSAGE_HEADER.unpack_from(response, at)
        if size < _MESSAGE_HEADER.size:
            raise OSError(errno.EBADMSG, "sock_diag: invalid message length")
        if answers == sequence:
            if kind == _NLMSG_DONE:
                return True
            if kind == _NLMSG_ERROR:
                code = -struct.unpack_from("=i", response, at + _MESSAGE_HEADER.size)[0]
                if code == errno.ENOENT:
                    return True  # a kernel without IPv6
                raise OSError(code, f"sock_diag: {os.strerror(code)}")
            found.append(response[at + _MESSAGE_HEADER.size : at + size])
        at += (size + 3) & ~3
    return False


def local_port(message: bytes) -> int:
    return int.from_bytes(message[4:6], "big")


def attribute(message: bytes, wanted: int) -> bytes:
    """Return the value of one of a socket's attributes, or b"" if the kernel did not send it."""
    at = _SOCKET_BYTES
    while at + 4 <= len(message):
        size, kind = struct.unpack_from("=HH", message, at)
        if kind == wanted:
            return message[at + 4 : at + size]
        at += (max(size, 4) + 3) & ~3
    return b""


def proc_rows(states: Iterable[int]) -> Iterator[tuple[socket.AddressFamily, list[str]]]:
    """Yield the family and the columns of each socket in these states from /proc/net. Raises OSError."""
    wanted = {f"{state:02X}" for state in states}
    for path, family in (("/proc/net/tcp", socket.AF_INET), ("/proc/net/tcp6", socket.AF_INET6)):
        try:
            with open(path) as table:
                lines = table.readlines()[1:]
        except FileNotFoundError:
            continue  # a kernel without IPv6
        yield from ((family, columns) for columns in map(str.split, lines) if columns[3] in wanted)
