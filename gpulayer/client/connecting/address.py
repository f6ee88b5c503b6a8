"""The addresses of a daemon: a Unix socket, plain HTTP on loopback, or HTTPS with the CAs to trust."""

from typing import ClassVar, TypeAlias
lazy import ipaddress

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest, PermissionDenied
from gpulayer.model.locations import API_PORT
from gpulayer.model.redaction import WithSecrets
from gpulayer.system.host import IS_WINDOWS, needs_linux

HTTPS_PORT = 443


class UnixSocket(Struct, frozen=True):
    path: str

    @property
    def is_local(self) -> bool:
        return True

    def __str__(self) -> str:
        return f"unix://{self.path}"


class Loopback(Struct, frozen=True):
    """Plain HTTP, which is allowed on loopback only."""

    host: str
    port: int

    @property
    def is_local(self) -> bool:
        """False, because a loopback port may be a tunnel to another host."""
        return False

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"http://{host}:{self.port}"


class Trust(WithSecrets, frozen=True, kw_only=True):
    """A trusted certificate authority, and the token to send to servers that it has certified."""

    secrets: ClassVar = ("ca_pem", "token")

    cluster: str
    """The cluster id; empty if it is unknown."""
    ca_pem: str
    token: str = ""
    proxy_url: str = ""
    """A reverse proxy of the cluster. At this address only, the system's CAs and the host name are verified instead."""


class Secure(Struct, frozen=True):
    """TLS to any node of a cluster. The certificate's issuer is verified, and its host name is not."""

    endpoints: tuple[tuple[str, int], ...]
    """The host and port of nodes of one cluster. The first that responds is used."""
    trusts: tuple[Trust, ...] = ()
    """One if the cluster is known, and otherwise all candidates."""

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
        f"you are not logged in to the cluster at {address}",
        hint=f"run gpulayer login {address}, or set $GPULAYER_CA_FILE to the cluster's CA certificate",
        code="not_logged_in",
    )


def parse_url(url: str, what: str = "url") -> Address:
    """Parse `unix:///path`, `http://127.0.0.1:7450` or `https://HOST:7450`. The port is optional."""
    if not isinstance(url, str):
        raise InvalidRequest(f"{what}: {url!r:.80} is not a string", hint="use https://HOST:7450 or unix:///path")
    scheme, separator, rest = url.partition("://")
    if separator and scheme == "unix":
        if IS_WINDOWS:
            raise needs_linux(f"{what}: a Unix socket")
        if not rest.startswith("/"):
            raise InvalidRequest(
                f"{what}: {url!r} does not have an absolute path", hint="use a URL such as unix:///path/gpulayer.sock"
            )
        return UnixSocket(rest)
    if separator and scheme == "http":
        host, port = _host_and_port(rest, url, what)
        if not is_loopback(host):
            raise InvalidRequest(
                f"{what}: {url!r} would send the token over a network in clear text",
                hint=f"use {https_url(host, port)}; beyond loopback, daemons accept only TLS",
            )
        return Loopback("127.0.0.1" if host == "localhost" else host, port)
    if separator and scheme == "https":
        return Secure((_host_and_port(rest, url, what),))
    raise InvalidRequest(
        f"{what}: {url!r} is not a node's URL",
        hint="use https://HOST:7450, http://127.0.0.1:7450 or unix:///path/gpulayer.sock",
    )


def behind_proxy(url: str, address: Secure) -> Secure | None:
    """Return what else a URL without a port can mean: a reverse proxy on the port of HTTPS. `address` is its parse."""
    host, _ = address.endpoints[0]
    authority = url.removeprefix("https://").removesuffix("/")
    if authority not in (host, f"[{host}]"):
        return None
    return Secure(((host, HTTPS_PORT),))


def _host_and_port(rest: str, url: str, what: str) -> tuple[str, int]:
    authority, _, path = rest.partition("/")
    host = authority
    port_text = ""
    if authority.startswith("["):
        host, _, after = authority[1:].partition("]")
        port_text = after.removeprefix(":")
    elif ":" in authority:
        host, _, port_text = authority.rpartition(":")
    is_port = not port_text or (port_text.isdecimal() and 1 <= int(port_text[:6]) <= 65535)
    if not host or path or not is_port or "@" in host:
        raise InvalidRequest(
            f"{what}: {url!r} does not have a valid host and port", hint="use a URL such as https://10.0.0.5:7450"
        )
    return host, int(port_text) if port_text else API_PORT


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
