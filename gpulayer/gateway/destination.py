"""Where a request goes, and where it goes next if that fails."""

from __future__ import annotations

from msgspec import Struct

from gpulayer.gateway.service import Service


class Destination(Struct, frozen=True, gc=False):
    service: Service
    target: bytes
    """The request target for the replica."""
    prefix: bytes = b""
    """/s/NAME or /s/NAME.2, if the path named the service."""
    replica: int | None = None
    model: str | None = None
    others: tuple[Destination, ...] = ()
    """What to try next, in order."""
    preferred: int | None = None
    """The replica that made the stored response which the request names."""

    def is_check(self, method: bytes) -> bool:
        """Return whether the request is for the path of the service's health check, as from an uptime monitor."""
        path = self.service.spec.check_path
        return bool(path) and method in (b"GET", b"HEAD") and self.target.partition(b"?")[0] == path.encode()
