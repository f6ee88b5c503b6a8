"""Find the network interface that has an address by asking the kernel (rtnetlink(7)), and decide if NCCL gets it."""

import socket
import struct
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

_RTM_NEWADDR = 20
_RTM_GETADDR = 22
_DUMP_REQUEST = 0x301
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
# An nlmsghdr and an ifaddrmsg: length, type, flags, address family and interface index.
_HEAD = struct.Struct("=IHH8xB3xI")
# The kernel sends at most 32 KiB of a dump at a time.
_READ_BYTES = 65536


class GangInterface(NamedTuple):
    name: str
    suits_nccl: bool


def gang_interface(host: str, root: Path = Path("/")) -> GangInterface | None:
    """Return the interface with the node's address, on which the ranks of a gang certainly reach each other.

    Without a setting, NCCL takes the first `ib*` interface, or else the first that is not Docker's, which may be any
    bridge. Its choice is kept if the host configures NCCL, has IPoIB, or has a faster network card.
    """
    if (name := interface_with(host)) is None:
        return None
    cards = {each.parent.name: _speed(each.parent) for each in root.glob("sys/class/net/*/device")}
    own = _speed(root / "sys/class/net" / name)
    # NCCL sends its data over RDMA if there is any, and then uses the interface only to start.
    needs_speed = not any("ACTIVE" in _text(each) for each in root.glob("sys/class/infiniband/*/ports/*/state"))
    has_better = any(
        speed and other != name and (other.startswith("ib") or (needs_speed and speed > own))
        for other, speed in cards.items()
    )
    return GangInterface(name, not has_better and "NCCL_SOCKET_IFNAME" not in _text(root / "etc/nccl.conf"))


def _speed(interface: Path) -> int:
    """Return the speed in Mbit/s, or 0 if the interface is down or does not report one."""
    text = _text(interface / "speed").strip()
    return int(text) if text.isdecimal() else 0


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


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
