"""The routes to a daemon: each address with its headers and the CA to trust there.

Pure. The transports try the routes in order, starting with the one that worked last.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import ClassVar
lazy import ssl

from gpulayer.client.connecting.address import Address, Secure, Trust, not_logged_in
from gpulayer.client.connecting.http_common import CONNECT_SECONDS_MAX, request_headers
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied
from gpulayer.model.redaction import WithSecrets

# A host that is off never refuses a connection. A second allows for three round trips around the world.
FIRST_TRY_SECONDS = 1.0


class Route(WithSecrets, frozen=True, dict=True):
    """One route. `trust` is None for a local address, which needs no certificate."""

    secrets: ClassVar = ("headers",)

    address: Address
    """The address of a single node."""
    headers: dict[str, str]
    trust: Trust | None = None

    @property
    def endpoint(self) -> tuple[str, int]:
        """The host and port of a Secure address."""
        assert isinstance(self.address, Secure)
        return self.address.endpoints[0]

    @property
    def is_proxy(self) -> bool:
        return self.trust is not None and self.trust.proxy_url == str(self.address)

    @cached_property
    def context(self) -> ssl.SSLContext:
        """A TLS context that trusts only this CA, for any host name. A proxy is verified as a browser would."""
        if self.is_proxy:
            return ssl.create_default_context()
        assert self.trust is not None
        context = node_context()
        try:
            context.load_verify_locations(cadata=self.trust.ca_pem)
        except (ssl.SSLError, ValueError) as error:
            raise InvalidRequest(
                f"the CA for {self.address} is not a PEM certificate",
                hint="check $GPULAYER_CA_FILE, or log in again: gpulayer login URL",
            ) from error
        return context


class Routes:
    """The routes for one address. It remembers only which to try first, so threads may share it."""

    def __init__(self, address: Address, token: str | None) -> None:
        self.address = address
        self._routes = list(_routes_to(address, token))
        self._first = self._routes[0] if self._routes else None

    def __iter__(self) -> Iterator[tuple[Route, float]]:
        """Yield each route with its connect timeout.

        Several routes are tried twice, briefly at first, so that a slow one does not delay the others.
        """
        first = self._first
        if first is None:
            raise not_logged_in(self.address)
        routes = [first, *(route for route in self._routes if route is not first)]
        if len(routes) == 1:
            yield first, CONNECT_SECONDS_MAX
            return
        for seconds in (FIRST_TRY_SECONDS, CONNECT_SECONDS_MAX - FIRST_TRY_SECONDS):
            yield from ((route, seconds) for route in routes)

    @property
    def token(self) -> str:
        """The token of the route that has worked last, whether it is from an option, a variable or a login."""
        return "" if self._first is None else self._first.headers.get("Authorization", "").removeprefix("Bearer ")

    def mark_working(self, route: Route) -> None:
        self._first = route

    def best_error(self, errors: list[GpulayerError]) -> GpulayerError:
        """Choose the error to report when all routes have failed, preferring one from a node that was reached."""
        refused = [error for error in errors if isinstance(error, PermissionDenied)]
        found = (refused or errors)[0]
        others = len({route.address for route in self._routes}) - 1
        if others and not refused:
            found.message += f", or at {others} other {'node' if others == 1 else 'nodes'} of that cluster"
        return found


def node_context() -> ssl.SSLContext:
    """Return a TLS context for a node, under any host name. It trusts no CA until the caller loads one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    return context


def _routes_to(address: Address, token: str | None) -> Iterator[Route]:
    if not isinstance(address, Secure):
        yield Route(address, request_headers(address, token))
        return
    for endpoint in address.endpoints:
        for trust in address.trusts:
            one = Secure((endpoint,), (trust,))
            yield Route(one, request_headers(one, token or trust.token or None), trust)


def wrong_authority(route: Route) -> PermissionDenied:
    """Return the error for a certificate from another CA. Nothing, and in particular no token, was sent."""
    if route.is_proxy:
        return PermissionDenied(
            f"this machine does not trust the certificate of the proxy at {route.address}",
            hint="check its name and expiry; for a private CA, set $SSL_CERT_FILE",
            code="wrong_authority",
        )
    cluster = route.trust.cluster if route.trust is not None else ""
    what = (
        f"cluster {cluster}, which you are logged in to" if cluster else "the cluster whose CA is in $GPULAYER_CA_FILE"
    )
    return PermissionDenied(
        f"the server at {route.address} is not a node of {what}",
        hint=(
            f"if it belongs to another cluster, or its CA was replaced, run gpulayer login {route.address}; "
            "otherwise the connection may be intercepted"
        ),
        code="wrong_authority",
    )
