"""Where a request goes, and where it goes next if that fails."""

from dataclasses import dataclass

from msgspec import Struct

from gpulayer.core.gateway.route_access import through_shared_route
from gpulayer.gateway.replicas.service import Service
from gpulayer.model.serving.gateway import ExposedService
from gpulayer.model.serving.model_route import Leaf


@dataclass(slots=True)
class ActiveRoute:
    """A route as it is now. The requests that follow it keep this object, and so see a change of who may use it."""

    leaves: tuple[Leaf, ...] = ()
    is_shared: bool = False
    name: str = ""

    def opened(self, spec: ExposedService) -> ExposedService:
        """Return a service that the route leads or has led to, as the keys of this route's requests see it."""
        return through_shared_route(spec) if self.is_shared else spec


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
    route: ActiveRoute | None = None
    """The route that has led here."""
    is_main: bool = False
    """It is its route's first target of the highest weight."""

    @property
    def access(self) -> ExposedService:
        """The service, for the question which keys open it."""
        return self.service.spec if self.route is None else self.route.opened(self.service.spec)

    def is_check(self, method: bytes) -> bool:
        """Return whether the request is for the path of the service's health check, as from an uptime monitor."""
        path = self.service.spec.check_path
        return bool(path) and method in (b"GET", b"HEAD") and self.target.partition(b"?")[0] == path.encode()
