"""The addresses of a daemon: a Unix socket, plain HTTP on loopback, or HTTPS with the CAs to trust."""

from __future__ import annotations

import ipaddress
from typing import ClassVar, TypeAlias

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest, PermissionDenied
from gpulayer.model.locations import API_PORT
from gpulayer.model.redaction import WithSecrets


class UnixSocket(Struct, frozen=True):
    path: str

    @property
    def is_local(self) -> bool:
        return True

    def __str__(self) -> str:
        return f"unix://{self.path}"


class Loopback(Struct, frozen=True):
    """Plain HTTP, and so loopback only: nothing crosses a network in clear text."""

    host: str
    port: int

    @property
    def is_local(self) -> bool:
        """A loopback port may be the end of a tunnel to another host, so it says nothing about whose files are
        meant.
        """
        return False

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"http://{host}:{self.port}"


class Trust(WithSecrets, frozen=True, kw_only=True):
    """A certificate authority that is believed, and the token for whoever shows a certificate of it."""

    secrets: ClassVar = (
        "ca_pem",
        "token",
    )

    cluster: str
    """Its id; empty where it is not known."""
    ca_pem: str
    token: str = ""


class Secure(Struct, frozen=True):
    """TLS. Any node of a cluster is as good as another: which host it is does not matter, who issued its certificate
    does."""

    endpoints: tuple[tuple[str, int], ...]
    """Host and port of nodes of one cluster; the first that answers is asked."""
    trusts: tuple[Trust, ...] = ()
    """One where the cluster is known; else those that it may be."""

    @property
    def is_local(self) -> bool:
        return False

    def __str__(self) -> str:
        host, port = self.endpoints[0]
        return https_url(host, port)


Address: TypeAlias = UnixSocket | Loopback | Secure


def https_url(host: str, port: int) -> str:
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def not_logged_in(address: Address) -> PermissionDenied:
    return PermissionDenied(
        f"you are not logged in to a cluster of {address}",
        hint=f"gpulayer login {address} (or $GPULAYER_CA_FILE, with the cluster's CA in PEM)",
        code="not_logged_in",
    )


def parse_url(url: str, what: str = "url") -> Address:
    """`unix:///path`, `http://127.0.0.1:7450` or `https://HOST:7450` (the port may be left out)."""
    if not isinstance(url, str):
        raise InvalidRequest(f"{what}: {url!r:.80} is not text", hint="write https://HOST:7450 or unix:///path")
    scheme, separator, rest = url.partition("://")
    if separator and scheme == "unix":
        if not rest.startswith("/"):
            raise InvalidRequest(
                f"{what}: {url!r} names no absolute path", hint="write it like unix:///path/gpulayer.sock"
            )
        return UnixSocket(rest)
    if separator and scheme == "http":
        host, port = _host_and_port(rest, url, what)
        if not _is_loopback(host):
            raise InvalidRequest(
                f"{what}: {url!r} would send the token over a network in clear text",
                hint=f"use {https_url(host, port)}: a daemon that other hosts can reach speaks TLS",
            )
        return Loopback("127.0.0.1" if host == "localhost" else host, port)
    if separator and scheme == "https":
        return Secure((_host_and_port(rest, url, what),))
    raise InvalidRequest(
        f"{what}: {url!r} is not a URL of a node",
        hint="write https://HOST:7450, http://127.0.0.1:7450 or unix:///path/gpulayer.sock",
    )


def _host_and_port(rest: str, url: str, what: str) -> tuple[str, int]:
    authority, _, path = rest.partition("/")
    host, port_text = authority, ""
    if authority.startswith("["):
        host, _, after = authority[1:].partition("]")
        port_text = after.removeprefix(":")
    elif ":" in authority:
        host, _, port_text = authority.rpartition(":")
    is_port = not port_text or (port_text.isdecimal() and 1 <= int(port_text[:6]) <= 65535)
    if not host or path or not is_port or "@" in host:
        raise InvalidRequest(f"{what}: {url!r} is not host and port", hint="write it like https://10.0.0.5:7450")
    return host, int(port_text) if port_text else API_PORT


def _is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
