"""Ask the kernel which account owns the other end of a connection on loopback.

sock_diag(7) names the account only while the peer's socket is open. For a peer that has already closed it, the account
is read from a *stamp* in the connection's SYN, which runtime/process/port_filter.py writes if the daemon is root.
"""

import socket
import struct
from contextlib import suppress

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL = 0xFFFFFFFF
# nlmsghdr, and inet_diag_req_v2 with the ports, the addresses and no cookie.
_REQUEST = struct.Struct("=IHHIIBBBBI2s2s16s16s4xII")
# The kind in nlmsghdr, and from inet_diag_msg the remote port, the uid and the inode.
_RESPONSE = struct.Struct("=4xH10x6x2s56xII")
_TCP_SAVE_SYN = 27
_TCP_SAVED_SYN = 28


def keep_stamps(listener: socket.socket) -> None:
    with suppress(OSError):  # a sandbox's kernel may lack the option
        listener.setsockopt(socket.IPPROTO_TCP, _TCP_SAVE_SYN, 1)


def uid_of_peer(sock: socket.socket, address: tuple[str, int]) -> int | None:
    """Return None if the peer has closed its socket, which the kernel then shows as root's. Raises OSError."""
    own_host, own_port = sock.getsockname()
    ports = address[1].to_bytes(2), own_port.to_bytes(2)
    hosts = socket.inet_aton(address[0]), socket.inet_aton(own_host)
    header = (_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_SOCK_DIAG) as netlink:
        netlink.send(_REQUEST.pack(*header, socket.AF_INET, socket.IPPROTO_TCP, 0, 0, _ALL, *ports, *hosts, _ALL, _ALL))
        response = netlink.recv(4096)  # the kernel has answered within `send`
    kind, remote_port, uid, inode = _RESPONSE.unpack_from(response.ljust(_RESPONSE.size))
    # If the connection is gone, the kernel reports an error, or a listener that has the peer's port.
    is_found = kind == _SOCK_DIAG_BY_FAMILY and remote_port == ports[1] and inode != 0
    return int(uid) if is_found else None


def stamped_uid(sock: socket.socket, address: tuple[str, int]) -> int | None:
    """The stamp is the uid plus 1, as the acknowledgment number. The kernel sends 0 there, whatever a program asks."""
    if address[0] != sock.getsockname()[0]:
        return None  # with route_localnet, another host can reach this port, and could write its own stamp
    with suppress(OSError):
        if syn := sock.getsockopt(socket.IPPROTO_TCP, _TCP_SAVED_SYN, 256):  # the IP and TCP headers
            tcp_header = syn[(syn[0] & 0x0F) * 4 :]
            if stamp := int.from_bytes(tcp_header[8:12]):
                return stamp - 1
    return None
