"""Convert errors to and from their HTTP status and JSON body. Pure."""

from collections.abc import Mapping

from gpulayer.model.errors import (
    BY_CODE,
    GpulayerError,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Refused,
    StorageFailed,
    Unreachable,
)

_STATUS_OF_CODE: dict[str, int] = {
    "invalid_request": 400,
    "permission_denied": 403,
    "not_found": 404,
    "method_not_allowed": 405,
    "request_timeout": 408,
    "refused": 409,
    "idempotency_conflict": 409,
    "too_large": 413,
    "unsupported_media_type": 415,
    "unreachable": 503,
    "storage_failed": 507,
    "disk_full": 507,
}
_STATUS_OF_KIND: tuple[tuple[type[GpulayerError], int], ...] = (
    (InvalidRequest, 400),
    (PermissionDenied, 403),
    (NotFound, 404),
    (Refused, 409),
    (Unreachable, 503),
    (StorageFailed, 507),
)
_KIND_OF_STATUS: dict[int, type[GpulayerError]] = {
    400: InvalidRequest,
    401: PermissionDenied,
    403: PermissionDenied,
    404: NotFound,
    405: InvalidRequest,
    408: InvalidRequest,
    409: Refused,
    413: InvalidRequest,
    415: InvalidRequest,
    431: InvalidRequest,
    502: Unreachable,
    503: Unreachable,
    504: Unreachable,
    507: StorageFailed,
}


def status_of(error: GpulayerError) -> int:
    """Return the HTTP status for an error, by its code or else by its class."""
    if error.code in _STATUS_OF_CODE:
        return _STATUS_OF_CODE[error.code]
    return next((status for kind, status in _STATUS_OF_KIND if isinstance(error, kind)), 500)


def error_to_json(error: GpulayerError) -> dict[str, str]:
    document = {"code": error.code, "message": error.message, "hint": error.hint}
    return document | {"field": error.field} if error.field else document


def error_from_json(document: object, status: int) -> GpulayerError:
    """Return the error in a response, which may come from a proxy. The code or else the status selects its class."""
    found = document if isinstance(document, Mapping) else {}
    code, message, hint, field = (
        value if isinstance(value := found.get(key), str) else "" for key in ("code", "message", "hint", "field")
    )
    if not message:
        message = f"the server responded with status {status}, and it is not gpulayer"
        hint = "check the host, the port (7450 unless --api-port sets another) and any proxy in between"
    kind = BY_CODE.get(code) or _KIND_OF_STATUS.get(status, GpulayerError)
    return kind(message, hint=hint, code=code or None, field=field or None)
