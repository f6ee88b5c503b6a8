"""Find the gateway keys in a request, check them, and keep them from replicas. No I/O.

A key is recognized by its prefix, so an application's own Authorization header and cookies pass through.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256

from gpulayer.gateway.messages import RequestHead
from gpulayer.gateway.replies import Refusal
from gpulayer.model.gateway import ExposedService, GatewayKey

PREFIX = b"gpl_"
COOKIE = b"gpulayer_key"
COOKIE_SECONDS = 30 * 86400
# A browser sends one cookie for each path that matches.
COOKIES_MAX = 4
ALL_SERVICES = ""
_KEY = re.compile(PREFIX + rb"[\w-]{16}")


class Grant:
    """What the keys of one request allow."""

    __slots__ = ("is_explicit", "is_presented", "keys", "services")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        """The valid keys."""
        self.services: list[str] = []
        self.is_presented = False
        """The request has a key, valid or not."""
        self.is_explicit = False
        """A valid key is in a header, which a browser never adds by itself."""

    def allows(self, service: ExposedService) -> bool:
        return service.is_public or ALL_SERVICES in self.services or service.name in self.services

    def refusal(self, name: str = "") -> Refusal:
        create = f"create one with gpulayer token create --role invoke{f' --job {name}' if name else ''}"
        if self.services:
            return Refusal(403, "permission_denied", f"this key is not valid for {name}", create)
        if self.is_presented:
            return Refusal(401, "invalid_api_key", "this key is unknown, revoked or not of the invoke role", create)
        return Refusal(401, "missing_api_key", "this request needs a key in Authorization: Bearer KEY", create)


class Keys:
    def __init__(self, keys: Iterable[GatewayKey] = ()) -> None:
        self._services = {key.digest: key.service for key in keys}
        self._verified: dict[bytes, str] = {}
        """The valid keys that were presented, which saves hashing them again."""

    def service_of(self, key: bytes) -> str | None:
        """Return the service that a key may call, ALL_SERVICES, or None for an unknown key."""
        service = self._verified.get(key)
        if service is None and (service := self._services.get(sha256(key).hexdigest())) is not None:
            self._verified[key] = service
        return service

    def take(self, head: RequestHead) -> Grant:
        """Check a request's keys, and put its other credentials among the headers that are passed on."""
        grant, fields = Grant(), head.fields
        for name in (b"authorization", b"x-api-key", b"x-gpulayer-key"):
            if (value := fields.get(name)) is None:
                continue
            if PREFIX in value and (key := value.split()[-1]).startswith(PREFIX):
                grant.is_explicit |= self._check(key, grant)
            elif name != b"x-gpulayer-key":
                head.passed += b"%b: %b\r\n" % (name.title(), value)
        if (value := fields.get(b"cookie")) is not None:
            cookies = [cookie.strip() for cookie in value.split(b";")]
            if others := [cookie for cookie in cookies if not cookie.startswith(COOKIE + b"=")]:
                head.passed += b"Cookie: %b\r\n" % b"; ".join(others)
            if is_same_origin(head):
                for cookie in [cookie for cookie in cookies if cookie.startswith(COOKIE + b"=")][:COOKIES_MAX]:
                    self._check(cookie[len(COOKIE) + 1 :], grant)
        if PREFIX in head.passed:
            head.passed = b"".join(line for line in head.passed.splitlines(keepends=True) if not _KEY.search(line))
        return grant

    def recheck(self, grant: Grant) -> None:
        """Remove from an earlier grant what its revoked keys allowed."""
        keys, grant.keys, grant.services = grant.keys, [], []
        for key in keys:
            self._check(key, grant)

    def _check(self, key: bytes, grant: Grant) -> bool:
        grant.is_presented = True
        service = self.service_of(key)
        if service is not None:
            grant.keys.append(key)
            grant.services.append(service)
        return service is not None


def is_same_origin(head: RequestHead) -> bool:
    """Return false if a page of another origin made the request. Such a page must not use a visitor's cookie."""
    origin = head.fields.get(b"origin")
    site = head.header(b"sec-fetch-site")
    if site == b"same-origin":  # also right behind a proxy that has changed the Host header
        return True
    if origin is None:  # browsers omit it for a GET that loads an image or a script
        return site not in (b"same-site", b"cross-site") or head.header(b"sec-fetch-mode") == b"navigate"
    return origin.partition(b"://")[2].lower() == head.fields.get(b"host", b"").lower()


def cookie_header(key: bytes, path: bytes, *, is_secure: bool) -> bytes:
    flags = b"HttpOnly; SameSite=Lax; Secure" if is_secure else b"HttpOnly; SameSite=Lax"
    return b"Set-Cookie: %b=%b; Path=%b; Max-Age=%d; %b\r\n" % (COOKIE, key, path, COOKIE_SECONDS, flags)
