"""Convert exceptions to HTTP responses.

Any exception other than a GpulayerError is a bug. Its traceback goes to the log, and the client gets no details.
"""

import structlog
from starlette.responses import Response

from gpulayer import __version__
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied
from gpulayer.wire.api.errors import error_to_json, status_of
from gpulayer.wire.api.fields import dump

log = structlog.get_logger()

JSON = "application/json"
BINARY = "application/octet-stream"
# A node starts within seconds, but a full disk needs an operator.
RETRY_AFTER_SECONDS = {503: 1, 507: 10}


class NotAuthenticated(PermissionDenied):
    """The token is missing or unknown: status 401 instead of 403."""


class MethodNotAllowed(InvalidRequest):
    default_code = "method_not_allowed"

    def __init__(self, method: str, path: str, allowed: list[str]) -> None:
        super().__init__(f"{method} is not allowed on {path}", hint="use " + " or ".join(allowed))
        self.allowed = allowed


def error_response(error: GpulayerError) -> Response:
    status = 401 if isinstance(error, NotAuthenticated) else status_of(error)
    response = Response(dump(error_to_json(error)), status_code=status, media_type=JSON)
    # A newer client then knows that this node may be too old for the request.
    response.headers["Gpulayer-Version"] = __version__
    if isinstance(error, NotAuthenticated):
        response.headers["WWW-Authenticate"] = 'Bearer realm="gpulayer"'
    if isinstance(error, MethodNotAllowed):
        response.headers["Allow"] = ", ".join(error.allowed)
    if error.code == "no_leader":
        # Tells a forwarding node that the request had no effect.
        response.headers["X-Gpulayer-Leads"] = "no"
    if status in RETRY_AFTER_SECONDS:
        response.headers["Retry-After"] = str(RETRY_AFTER_SECONDS[status])
    return response


def bug_response(error: Exception, method: str, path: str) -> Response:
    """Log the traceback, and return a response without details."""
    log.error("api.request_failed", method=method, path=path, exc_info=error)
    message = f"internal error while handling {method} {path}"
    return error_response(
        GpulayerError(message, hint="the daemon's log has the traceback; please report it", code="internal")
    )


def no_such_path(path: str) -> NotFound:
    return NotFound(f"no such path: {path[:200]}", hint="GET /v1/openapi.json lists the paths")
