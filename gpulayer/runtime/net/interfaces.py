"""Find the network interface that has an address, by asking the kernel (rtnetlink(7))."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from ipaddress import ip_address

_RTM_NEWADDR, _RTM_GETADDR = 20, 22
_DUMP_REQUEST = 0x301
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
# An nlmsghdr and an ifaddrmsg: length, type, flags, address family and interface index.
_HEAD = struct.Struct("=IHH8xB3xI")
# The kernel sends at most 32 KiB of a dump at a time.
_READ_BYTES = 65536


def interface_with(host: str) -> str | None:
    """Return the name of the interface that has this IP address, or None if that cannot be found."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as netlink:
        address = ip_address(host)
        family, kind = (socket.AF_INET, _IFA_LOCAL) if address.version == 4 else (socket.AF_INET6, _IFA_ADDRESS)
        attribute = struct.pack("=HH", 4 + len(address.packed), kind) + address.packed
        netlink.setblocking(False)  # the kernel responds within the call
        netlink.send(_HEAD.pack(_HEAD.size, _RTM_GETADDR, _DUMP_REQUEST, family, 0))
        rest = netlink.recv(_READ_BYTES)
        while len(rest) >= _HEAD.size:
            length, message_type, _, _, index = _HEAD.unpack_from(rest)
            if message_type != _RTM_NEWADDR:
                break
            if attribute in rest[_HEAD.size : length]:
                return socket.if_indextoname(index)
            rest = rest[length:] or netlink.recv(_READ_BYTES)
    return None
