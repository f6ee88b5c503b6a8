"""Peer addresses: an IP address and a port. Host names are resolved before an Address is created."""

import re
from ipaddress import ip_address

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest


class Address(Struct, frozen=True, order=True):
    """`10.0.0.5:7451`, `[fd00::5]:7451`. `host` is an IP address without brackets and without a scope."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_usable_elsewhere(self) -> bool:
        """Whether another host could reach it, which excludes loopback, link-local and unspecified addresses."""
        address = ip_address(self.host)
        return not (address.is_loopback or address.is_link_local or address.is_unspecified)


def shares_family(bind: str, host: str) -> bool:
    """Return whether a listener on `bind` accepts the address family of `host`. `::` accepts both."""
    return bind == "::" or (":" in bind) == (":" in host)


def split_host_port(text: str, default_port: int, what: str) -> tuple[str, int]:
    """Split `HOST`, `HOST:PORT`, `[V6]`, `[V6]:PORT` or a bare IPv6 address. Errors name the option `what`."""
    bracketed = re.fullmatch(r"\[([0-9A-Fa-f:.]+)\](?::(\d{1,5}))?", text)
    plain = re.fullmatch(r"([^\s:\[\]/@]{1,253})(?::(\d{1,5}))?", text)
    if match := bracketed or plain:
        host = match[1]
        port = int(match[2]) if match[2] else default_port
    else:
        host = text
        port = default_port
    if (bracketed or not plain) and not _is_address(host):
        raise InvalidRequest(
            f"{what}: {text!r:.300} is not HOST:PORT",
            hint="use a form such as 10.0.0.5:7451 or [fd00::5]:7451",
            field=what,
        )
    if not bracketed and not plain and text.endswith(f":{default_port}"):
        host = text.removesuffix(f":{default_port}")
        raise InvalidRequest(
            f"{what}: {text} is ambiguous, because its last part may be a port",
            hint=f"use [{host}]:{default_port}",
            field=what,
        )
    if not 1 <= port <= 65535:
        raise InvalidRequest(
            f"{what}: port {port} of {text!r:.300} is not between 1 and 65535", hint="the default is 7451", field=what
        )
    return host, port


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
