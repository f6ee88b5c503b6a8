"""Find the address that other hosts see for this one, from the routing table and without sending a packet.

Connecting a UDP socket makes the kernel choose its source address (connect(2), udp(7)).
"""

import errno
import socket
from ipaddress import ip_address

from gpulayer.model.nodes.address import Address, shares_family

# Documentation addresses (RFC 5737, RFC 3849), which only the default route matches.
_SOMEWHERE = (Address("192.0.2.1", 9), Address("2001:db8::1", 9))


def source_towards(there: Address) -> str | None:
    """Return this host's source address towards `there`, or None if there is no route."""
    family = socket.AF_INET6 if ip_address(there.host).version == 6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.connect((there.host, there.port))
            host: str = sock.getsockname()[0]
    except OSError:
        return None
    return str(ip_address(host.partition("%")[0]))


def is_local_address(host: str) -> bool:
    """Return whether this host currently has the address, by trying to bind it."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.bind((host, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def default_source(bind: str = "::") -> str | None:
    """Return the default route's source address for a daemon bound to `bind`, preferring IPv4.

    Return None if there is no default route, or if other hosts could not use its source address.
    """
    for somewhere in _SOMEWHERE:
        host = source_towards(somewhere) if shares_family(bind, somewhere.host) else None
        if host is not None and Address(host, 1).is_usable_elsewhere:
            return host
    return None
