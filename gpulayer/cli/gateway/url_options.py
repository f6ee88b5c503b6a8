"""Read the CA file of a route's URL, for `route set` and for `apply`."""

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.url_target import CA_BYTES_MAX


def certificates_in(path: str) -> str:
    """Raises InvalidRequest."""
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            text = file.read(CA_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "the path is invalid"
        raise InvalidRequest(f"ca: cannot read {path!r:.200}: {reason}", hint="give a PEM file") from None
    if len(text) > CA_BYTES_MAX:
        hint = "give only the CA that has signed this server's certificate"
        raise InvalidRequest(f"ca: {path!r:.200} is larger than {CA_BYTES_MAX // 1024} KiB", hint=hint)
    return text
