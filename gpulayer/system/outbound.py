"""Choose the proxy and the CAs of every call that leaves the cluster (docs/operate/proxy.md).

`env` is always a node's `[env]`, alone or merged into the process's environment, which it overrides. A proxy's URL may
hold a password, so no error quotes it. Most functions here block, on files or on a name lookup.
"""

import os
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
lazy import tempfile

lazy import certifi
lazy import httpx

from gpulayer.model.errors import Refused

# Behind a proxy, the resolver may never answer for a public name.
LOOKUP_SECONDS_MAX = 1.0
PROXY_VARIABLES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY")
VARIABLES = (*PROXY_VARIABLES, "SSL_CERT_FILE", "SSL_CERT_DIR")
# The OpenSSL of the single executable looks for its default file where most distributions have none.
_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem")
_CERTIFICATE = re.compile(rb"-----BEGIN (?:TRUSTED )?CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END [A-Z ]+-----")
_BUNDLE_BYTES_MAX = 2**23
_HINT = "correct it in the environment, or under [env] in the node's configuration"


@dataclass(frozen=True)
class Outbound:
    tls: ssl.SSLContext
    proxy: str = field(repr=False)
    """Empty for a direct connection."""
    proxy_tls: ssl.SSLContext | None = None
    """For an https:// proxy."""

    def httpx_options(self) -> dict[str, Any]:
        if self.proxy.startswith("socks") and find_spec("socksio") is None:
            hint = "set HTTPS_PROXY to an HTTP proxy, or add the server to NO_PROXY"
            raise Refused("a SOCKS proxy needs the Python package socksio", hint=hint)
        proxy = httpx.Proxy(self.proxy, ssl_context=self.proxy_tls) if self.proxy else None
        return {"verify": self.tls, "proxy": proxy, "trust_env": False}


def outbound(
    url: str,
    env: Mapping[str, str],
    ca_pem: str = "",
    *,
    is_direct: bool = False,
    read_authorities: Callable[[Mapping[str, str]], str] = lambda _env: "",
) -> Outbound:
    """Return how to reach `url`. `ca_pem` replaces all other CAs. Raises Refused, or ssl.SSLError for bad PEM.

    A process that may not read the host's files of CAs gets `host_authorities` through `read_authorities`.
    """
    settings = settings_of(env)

    def trusting_host() -> ssl.SSLContext:
        pem = read_authorities(env)
        return _with_defaults(pem) if pem else _trusting_host(settings)

    proxy = "" if is_direct else _proxy_for(url, settings)
    tls = _trusting_only(ca_pem) if ca_pem else trusting_host()
    proxy_tls = trusting_host() if proxy.startswith("https:") else None
    return Outbound(tls, proxy, proxy_tls)


def child_environment(env: Mapping[str, str], urls: Iterable[str], cleanup: ExitStack) -> dict[str, str]:
    """Return `env` with the variables that make another program follow the same rule for `urls`. Raises OSError."""
    settings = settings_of(env)
    exempt = settings.get("NO_PROXY", "")
    if exempt != "*" and any(settings.get(name) for name in PROXY_VARIABLES if name != "NO_PROXY"):
        direct = [_server_of(url)[0] for url in urls if _stays_direct(url, exempt)]
        settings["NO_PROXY"] = ",".join(filter(None, [exempt, "localhost", "127.0.0.1", *direct]))
    bundles = _bundles(settings)
    settings["SSL_CERT_FILE"] = bundles[0] if len(bundles) == 1 else _joined(bundles, cleanup)
    if os.environ.get("SSL_CERT_FILE") is None and len(bundles) == 1 and settings.get("SSL_CERT_DIR"):
        del settings["SSL_CERT_FILE"]  # httpx would ignore the directory
    lower_case = {name.lower(): settings[name] for name in PROXY_VARIABLES if name in settings}
    return {**env, **settings, **lower_case}


def settings_of(env: Mapping[str, str]) -> dict[str, str]:
    """Return the VARIABLES that are set. Within one source, a name in lower case wins, as in curl."""
    overrides = {name: value for name, value in env.items() if os.environ.get(name) != value}
    settings = {}
    for source in (os.environ, overrides):
        for name in (*VARIABLES, *map(str.lower, PROXY_VARIABLES)):
            if name in source:
                settings[name.upper()] = source[name].strip()
    return settings


# --- the proxy ---


def _proxy_for(url: str, settings: Mapping[str, str]) -> str:
    variable = "HTTPS_PROXY" if url.lower().startswith("https:") else "HTTP_PROXY"
    if not settings.get(variable):
        variable = "ALL_PROXY"
    proxy = settings.get(variable, "")
    if not proxy or _stays_direct(url, settings.get("NO_PROXY", "")):
        return ""
    if "://" not in proxy:
        proxy = f"http://{proxy}"
    if not _server_of(proxy)[0] or not proxy.startswith(("http://", "https://", "socks5://", "socks5h://")):
        raise Refused(f"{variable} is not a URL such as http://proxy.example.com:3128", hint=_HINT)
    return proxy


def _server_of(url: str) -> tuple[str, int]:
    """Return a URL's host and port. The host of a malformed URL is empty."""
    try:
        parts = urlsplit(url)
        default_port = 443 if parts.scheme == "https" else 80
        return (parts.hostname or "").rstrip("."), parts.port or default_port
    except ValueError:
        return "", 0


def _stays_direct(url: str, no_proxy: str) -> bool:
    host, port = _server_of(url)
    entries = no_proxy.lower().replace(",", " ").split()
    return not host or any(_exempts(entry, host, port) for entry in entries) or _is_private(host)


def _exempts(entry: str, host: str, port: int) -> bool:
    if entry == "*":
        return True
    entry = entry.rpartition("://")[2].removesuffix(f":{port}").strip("[]")
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry, strict=False)
    domain = entry.strip("*.")
    return host == domain or host.endswith(f".{domain}")


def _is_private(host: str) -> bool:
    """Return whether a host has addresses, none of which is on the internet."""
    with suppress(ValueError):
        return not ip_address(host).is_global
    if host == "localhost":
        return True
    addresses: list[str] = []

    def look_up() -> None:
        with suppress(OSError, ValueError):
            addresses.extend([str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)])

    thread = threading.Thread(target=look_up, daemon=True)
    thread.start()
    thread.join(LOOKUP_SECONDS_MAX)
    return bool(addresses) and not any(ip_address(each).is_global for each in addresses)


# --- the CAs ---


def host_authorities(env: Mapping[str, str]) -> str:
    """Return the certificates to trust as PEM, and nothing else that their files hold. Raises Refused."""
    settings = settings_of(env)
    found = []
    for bundle in _bundles(settings):
        if not (certificates := _certificates_in(Path(bundle))):
            raise _unloadable(bundle)
        found += certificates
    for directory in filter(None, settings.get("SSL_CERT_DIR", "").split(os.pathsep)):
        for hashed in sorted(Path(directory).glob("????????.[0-9]")):
            found += _certificates_in(hashed)
    return b"\n".join(dict.fromkeys(found)).decode()


def _certificates_in(path: Path) -> list[bytes]:
    with suppress(OSError), open(path, "rb") as file:
        return _CERTIFICATE.findall(file.read(_BUNDLE_BYTES_MAX))
    return []


def _unloadable(bundle: str) -> Refused:
    return Refused(f"SSL_CERT_FILE: cannot load PEM certificates from {bundle}", hint=_HINT)


def _bundles(settings: Mapping[str, str]) -> list[str]:
    """Return the host's file of CAs, and that of `[env]`, which may have only the company's."""
    of_host = _host_bundle()
    added = settings.get("SSL_CERT_FILE", "")
    # A file that is missing here may be meant for containers.
    return [of_host, added] if added != of_host and os.path.isfile(added) else [of_host]


def _host_bundle() -> str:
    for path in (os.environ.get("SSL_CERT_FILE"), *_SYSTEM_BUNDLES, ssl.get_default_verify_paths().cafile):
        if path and os.path.isfile(path):
            return path
    return certifi.where()


def _joined(bundles: Iterable[str], cleanup: ExitStack) -> str:
    joined = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gpulayer-ca-"))) / "bundle.pem"
    joined.write_bytes(b"\n".join(Path(each).read_bytes() for each in bundles))
    return str(joined)


def _trusting_only(ca_pem: str) -> ssl.SSLContext:
    context = _new_context()
    context.load_verify_locations(cadata=ca_pem)
    return context


@lru_cache(maxsize=1)
def _with_defaults(pem: str) -> ssl.SSLContext:
    context = _trusting_only(pem)
    context.load_default_certs()
    return context


def _trusting_host(settings: Mapping[str, str]) -> ssl.SSLContext:
    bundles = _bundles(settings)
    try:
        versions = tuple((path, os.stat(path).st_mtime_ns) for path in bundles)
        return _loaded(versions, settings.get("SSL_CERT_DIR", ""))
    except OSError:
        raise _unloadable(bundles[-1]) from None


@lru_cache(maxsize=2)
def _loaded(versions: tuple[tuple[str, int], ...], directory: str) -> ssl.SSLContext:
    """Loading takes up to 0.1 s, so a context is kept until one of its files changes."""
    context = _new_context()
    context.load_default_certs()
    for path, _ in versions:
        context.load_verify_locations(path)
    if directory:
        context.load_verify_locations(capath=directory)
    return context


def _new_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # which verifies the chain and the host's name
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is enough
    context.set_alpn_protocols(["http/1.1"])
    return context
