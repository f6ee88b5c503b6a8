"""A server outside the cluster as the target of a route: its address, its model and the secret with its key."""

import re
from ipaddress import IPv6Address
from typing import NamedTuple
lazy from hashlib import blake2b

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.secret import Sealed

# These three bound the part of the gateways' catalog that URLs take.
URLS_MAX = 100
KEY_BYTES_MAX = 4096
CA_BYTES_MAX = 8192
# A model may think for minutes before its first token, and a response that is not streamed comes only at the end.
TIMEOUT_SECONDS = 300.0
TIMEOUT_SECONDS_MAX = 3600.0

_LABEL = r"[A-Za-z0-9_-]{1,63}"
_URL = re.compile(
    rf"(?P<scheme>https?)://(?P<authority>(?:(?P<name>{_LABEL}(?:\.{_LABEL})*\.?)|\[(?P<ipv6>[0-9A-Fa-f:.]+)\])"
    r"(?::(?P<port>[0-9]{1,5}))?)(?P<path>(?:/[A-Za-z0-9_.~%:+-]+)*)/?"
)
# Azure's older API needs this query. Any other might hold a key.
_API_VERSION = re.compile(r"api-version=[A-Za-z0-9.-]{1,24}")
URL_ID_PREFIX = "url-"
_OPERATIONS = ("/chat/completions", "/completions", "/embeddings", "/messages", "/responses")


class UrlTarget(Struct, frozen=True, kw_only=True):
    url: str
    """The base URL, as it is written among the route's targets or fallbacks."""
    model: str
    """The name by which the server knows the model."""
    secret: str = ""
    """The name of the secret that holds the server's key; empty if it needs none."""
    secret_owner: str = ""
    ca_pem: str = ""
    """The certificates to trust instead of the system's."""
    timeout_seconds: float = TIMEOUT_SECONDS
    """How long the server may stay silent."""
    key: Sealed | None = None
    """The secret's value. Only the gateways' catalog has it (node/gateway/url_keys.py)."""
    uses_proxy: bool = False
    """Whether a node's proxy applies. A target from an old record stays direct."""
    has_query: bool = False
    """Nothing reads it. Stored routes have it."""

    @property
    def id(self) -> JobId:
        """What stands for it wherever a service has its job's id. A new value of the secret does not change it."""
        identity = self.url, self.model, self.secret, self.secret_owner, self.ca_pem, float(self.timeout_seconds)
        return JobId(f"{URL_ID_PREFIX}{blake2b(ascii(identity).encode(), digest_size=8).hexdigest()}")

    @property
    def catalog_bytes(self) -> int:
        """The most that it takes in the catalog, whatever value its secret gets."""
        texts = self.url, self.model, self.secret, self.secret_owner, self.ca_pem
        return 200 + sum(len(each.encode()) for each in texts) + (KEY_BYTES_MAX if self.secret else 0)


class BaseUrl(NamedTuple):
    is_tls: bool
    host: str
    port: int
    authority: str
    """The host and any port, as in a Host header."""
    path: str
    """Without a final slash."""
    query: str = ""
    """With its question mark."""


def is_url(target: str) -> bool:
    return target.lower().startswith(("http://", "https://"))


def parsed_url(url: str) -> BaseUrl:
    """Raises InvalidRequest, which never quotes the URL: a mistaken one may hold a key."""
    url, mark, query = url.partition("?")
    if "@" in url or "#" in url or (mark and not _API_VERSION.fullmatch(query)):
        hint = "store the key with gpulayer secret set NAME, and give that name as the URL's secret"
        raise InvalidRequest(
            "a target's URL cannot have a user, a password, a fragment, or a query other than api-version", hint=hint
        )
    malformed = InvalidRequest("a target's URL is malformed", hint="use a base URL, such as https://api.example.com/v1")
    if (found := _URL.fullmatch(url)) is None:
        raise malformed
    is_tls = found["scheme"] == "https"
    port = int(found["port"] or (443 if is_tls else 80))
    try:
        host = found["name"] or str(IPv6Address(found["ipv6"]))
    except ValueError:
        raise malformed from None
    if not 0 < port < 65536:
        raise malformed
    if (operation := next((each for each in _OPERATIONS if found["path"].endswith(each)), None)) is not None:
        hint = f"leave out {operation}; the gateway adds the path of each request"
        raise InvalidRequest("a target's URL names one operation, and is not a base URL", hint=hint)
    return BaseUrl(is_tls, host, port, found["authority"], found["path"], mark + query)


def why_not_a_key(value: str) -> str:
    """Return why a secret's value cannot be sent in a header, or ""."""
    if len(value.encode()) > KEY_BYTES_MAX:
        return f"is longer than {KEY_BYTES_MAX} bytes"
    return "" if re.fullmatch(r"[!-~]+", value) else "has a space, a line break or a character outside ASCII"
