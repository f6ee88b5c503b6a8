"""The responses that the gateway makes itself: errors and the model list. pages.py has those for a browser."""

from collections.abc import Mapping
from http import HTTPStatus

import msgspec
from msgspec import Struct

RETRY_AFTER_SECONDS = 5
SIGN_IN_PATH = b"/.gpulayer/sign-in"
# Appended to a page's own URL. A link also works behind a proxy whose sandbox forbids forms.
SANDBOX_QUERY = b"?gpulayer-sandbox"

_OPENAI_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}


class Reply(Struct, frozen=True):
    status: int
    headers: bytes = b""
    body: bytes = b""

    def encoded(self, more_headers: bytes = b"", *, with_body: bool = True) -> bytes:
        return b"HTTP/1.1 %d %b\r\nContent-Length: %d\r\nCache-Control: no-store\r\n%b%b\r\n%b" % (
            self.status,
            HTTPStatus(self.status).phrase.encode(),
            len(self.body),
            self.headers,
            more_headers,
            self.body if with_body else b"",
        )


class Refusal(Exception):
    """The reason why a request is not relayed."""

    def __init__(
        self, status: int, code: str, message: str, hint: str = "", retry_seconds: int = 0, headers: bytes = b""
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.hint = hint
        self.retry_seconds = retry_seconds or RETRY_AFTER_SECONDS
        self.headers = headers

    @property
    def reason(self) -> str:
        """The text for a request's record. The messages about a client's mistakes may quote the request."""
        return self.message if self.status >= 500 or self.status == 429 else self.code

    @property
    def status_headers(self) -> bytes:
        """The headers that go with its status, whatever the body's format."""
        if self.status in (429, 503):
            return b"Retry-After: %d\r\n%b" % (self.retry_seconds, self.headers)
        return b"WWW-Authenticate: Bearer\r\n" if self.status == 401 else b""

    def reply(self, *, is_openai: bool = False) -> Reply:
        """Return the error in OpenAI's shape for a /v1/ path, and otherwise in that of gpulayer's API."""
        headers = self.status_headers
        if not is_openai:
            return json_reply({"code": self.code, "message": self.message, "hint": self.hint}, self.status, headers)
        error = {
            "message": f"{self.message}; {self.hint}" if self.hint else self.message,
            "type": _OPENAI_TYPES.get(self.status, "invalid_request_error" if self.status < 500 else "server_error"),
            "param": "model" if self.code.startswith("model_") else None,
            "code": self.code,
        }
        return json_reply({"error": error}, self.status, headers)


def json_reply(document: Mapping[str, object], status: int = 200, headers: bytes = b"") -> Reply:
    headers += b"Content-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n"
    return Reply(status, headers, msgspec.json.encode(document) + b"\n")


def shown(text: bytes | str) -> str:
    """Return a client's text for a message: shortened, quoted and printable."""
    return ascii(text[:128].decode("utf-8", "replace") if isinstance(text, bytes) else text[:128])
