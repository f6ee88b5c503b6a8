"""The errors that users see, with one class for each case that a caller would handle differently.

api/http/problems.py renders them as HTTP responses, and cli/errors.py as text and exit codes. Expected outcomes, such
as a plan that finds no node, are values and not errors.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

# The code of a refusal after which a client repeats its request. The daemon has already waited.
STILL_LISTING = "hub_listing"


class GpulayerError(Exception):
    """The base class of every error that users see.

    `code` is stable and meant for programs. `field` names the invalid option or key, if there is one, and `parameters`
    holds values that the message mentions. `message` says what happened and `hint` what to do; both may be reworded.
    """

    default_code: ClassVar[str] = "failed"

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        code: str | None = None,
        field: str | None = None,
        parameters: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code or self.default_code
        self.field = field
        self.parameters = parameters or {}

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message


class InvalidRequest(GpulayerError):
    """An option, unit, request body or configuration key is invalid. Nothing was changed."""

    default_code = "invalid_request"


class NotFound(GpulayerError):
    """The job, replica, node or token does not exist."""

    default_code = "not_found"


class Refused(GpulayerError):
    """The request is valid but conflicts with the current state, such as a name in use or a job that has ended."""

    default_code = "refused"


class PermissionDenied(GpulayerError):
    """The token is missing or unknown, or its role does not allow the request."""

    default_code = "permission_denied"


class Unreachable(GpulayerError):
    """No node responds, or the cluster has no leader."""

    default_code = "unreachable"


class WaitTimeout(GpulayerError, TimeoutError):
    """The timeout expired. The job or operation continues."""

    default_code = "wait_timeout"


class StorageFailed(GpulayerError):
    """The disk is full, read-only or damaged, or holds data of an incompatible version."""

    default_code = "storage_failed"


class JobEnded(GpulayerError):
    """The job ended during a wait for something else.

    `state` is succeeded, failed, cancelled or lost. `reason` has the keys `code`, `text` and `hint`, or is None if the
    job succeeded or the reason is unknown.
    """

    default_code = "job_ended"

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        code: str | None = None,
        state: str = "",
        reason: Mapping[str, str] | None = None,
        **details: Any,
    ) -> None:
        super().__init__(message, hint=hint, code=code, **details)
        self.state = state
        self.reason = reason


BY_CODE: dict[str, type[GpulayerError]] = {
    kind.default_code: kind
    for kind in (
        GpulayerError,
        InvalidRequest,
        NotFound,
        Refused,
        PermissionDenied,
        Unreachable,
        WaitTimeout,
        StorageFailed,
        JobEnded,
    )
}


def escaped(text: str) -> str:
    """Escape control and bidirectional characters, so that untrusted text is safe on one terminal line."""
    return text if text.isprintable() else "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
