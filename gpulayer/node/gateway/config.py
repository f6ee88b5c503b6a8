"""Validate the `[gateway]` table of the configuration."""

import re
from collections.abc import Mapping
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any

from msgspec import Struct

from gpulayer.gateway.certificates import context_for_clients
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.locations import GATEWAY_PORT
from gpulayer.model.units import parse_count
from gpulayer.runtime.pki import x509

KEYS: Mapping[str, Any] = {
    "port": int,
    "workers": int,
    "domain": str,
    "tls": str,
    "tls_cert": str,
    "tls_key": str,
    "public_url": str,
}
WORKERS_MAX = 64
_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
# A service's name, of up to 63 characters, must fit in front of it.
_DOMAIN = re.compile(rf"(?=.{{1,189}}\Z)(?=.*[a-z]){_LABEL}(\.{_LABEL})*")
_PUBLIC_URL = re.compile(
    rf"(?=.{{1,200}}\Z)https?://({_LABEL}(\.{_LABEL})*|\[(?P<ipv6>[0-9a-f:.]+)\])(:(?P<port>[1-9][0-9]{{0,4}}))?"
)


class GatewayConfig(Struct, frozen=True, kw_only=True):
    port: int = GATEWAY_PORT
    """0: any free port."""
    workers: int = 1
    domain: str = ""
    public_url: str = ""
    """The address that users are given, such as a reverse proxy's."""
    is_plain: bool = False
    """Plain HTTP also beyond loopback."""
    certificate: tuple[str, str] | None = None
    """The paths of a certificate chain and its key, to use instead of the node's."""

    @property
    def proxy_url(self) -> str:
        """`public_url`, unless it names the gateway's own port, or is not safe for tokens."""
        is_proxy = self.public_url.startswith("https:") and not self.public_url.endswith(f":{self.port}")
        return self.public_url if is_proxy else ""

    def certified_host(self, address: str, node_name: str) -> str:
        """Return the host for this gateway's URLs: its address, unless its own certificate has only other names."""
        if self.certificate is None or self.public_url:  # a proxy connects to the address, and verifies its own name
            return address
        try:
            names = x509.names_of(Path(self.certificate[0]).read_text(errors="replace"))
        except OSError, InvalidRequest:
            return address
        if address in names:
            return address
        if f"*.{self.domain}" in names:
            return f"{node_name}.{self.domain}"
        exact = [name for name in names if _DOMAIN.fullmatch(name)]
        # Several nodes may share one certificate.
        return min(exact, key=lambda name: name.partition(".")[0] != node_name, default=address)

    def certificate_problem(self) -> str:
        """Return why the configured certificate cannot be used, if it cannot. This does not stop the daemon."""
        if self.certificate is None:
            return ""
        try:
            context_for_clients(*self.certificate)
        except OSError as error:
            return (
                f"cannot use gateway.tls_cert {self.certificate[0]} with gateway.tls_key {self.certificate[1]}: "
                f"{error.strerror}; they must be a PEM certificate chain and its unencrypted key"
            )
        return ""


def gateway_config(table: Mapping[str, Any], port: str | int | None) -> GatewayConfig:
    """`port` comes from a flag or the environment, and overrides the table's. Raises InvalidRequest."""
    domain = table.get("domain", "").lower().rstrip(".")
    tls = table.get("tls", "auto")
    if domain and not _DOMAIN.fullmatch(domain):
        hint = 'use a name without a scheme, port or wildcard, such as "gpu.example.com"'
        raise InvalidRequest(f"gateway.domain: {domain!r:.200} is not a DNS name", hint=hint)
    if tls not in ("auto", "off"):
        raise InvalidRequest(f"gateway.tls: unknown value {tls!r:.80}", hint="use auto or off")
    paths = {key: table[key] for key in ("tls_cert", "tls_key") if key in table}
    if len(paths) == 1:
        raise InvalidRequest("gateway.tls_cert and gateway.tls_key need each other", hint="set both or neither")
    if paths and tls == "off":
        raise InvalidRequest('gateway.tls_cert cannot be used with tls = "off"', hint="remove one of them")
    for key, path in paths.items():
        if not path.startswith("/") or not path.isprintable():
            hint = "use a path such as /etc/gpulayer/gateway.pem"
            raise InvalidRequest(f"gateway.{key}: {path!r:.200} is not an absolute path", hint=hint)
    return GatewayConfig(
        port=parse_count(
            table.get("port", GATEWAY_PORT) if port is None else port, "gateway.port", least=0, most=65535
        ),
        workers=parse_count(table.get("workers", 1), "gateway.workers", least=1, most=WORKERS_MAX),
        domain=domain,
        public_url=_public_url(table.get("public_url", "")),
        is_plain=tls == "off",
        certificate=(paths["tls_cert"], paths["tls_key"]) if paths else None,
    )


def _public_url(text: str) -> str:
    url = text.lower().removesuffix("/")
    if text and not _is_origin(url):
        # The value is left out, because a URL may contain a password.
        raise InvalidRequest(
            "gateway.public_url must have a scheme, a valid host, an optional port and no path",
            hint='use a URL such as "https://llm.example.com", without /v1',
        )
    return url


def _is_origin(url: str) -> bool:
    match = _PUBLIC_URL.fullmatch(url)
    if match is None or int(match["port"] or 0) > 65535:
        return False
    try:
        IPv6Address(match["ipv6"] or "::")
    except ValueError:
        return False
    return True
