"""The responses that the gateway makes itself: errors, the model list and the sign-in page."""

from __future__ import annotations

import html
from base64 import b64encode
from collections.abc import Mapping
from hashlib import sha256
from http import HTTPStatus

import msgspec
from msgspec import Struct

RETRY_AFTER_SECONDS = 5
SIGN_IN_PATH = b"/.gpulayer/sign-in"
# Appended to a page's own URL. A link also works behind a proxy whose sandbox forbids forms.
SANDBOX_QUERY = b"?gpulayer-sandbox"

_OPENAI_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}
_PAGE_START = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>{name}: sign in</title>
<body style="font: 16px system-ui; max-width: 34em; margin: 15vh auto; padding: 0 1em">
<h1>{name}</h1>
"""
_OTHER_OWNER = """<p>This browser is signed in to another owner's service at this address.
Open {name} in a private window, or close those pages and delete this site's data.</p>
<p>To lift this limit, an administrator sets <code>gateway.domain</code>.</p></body></html>
"""
_PUBLIC_FORM = """<p>This public service belongs to {owner}. Open it if you trust that owner. At this address, you will
then need a private window for the services of other people, including your own.</p>
<form method="post" action="{action}"><input type="hidden" name="next" value="{target}">
<button>Open</button> <a href="{target}{query}">View in a sandbox</a></form>
<p>In the sandbox, static pages work, and most applications do not.
To remove this step, an administrator sets <code>gateway.domain</code>.</p></body></html>
"""
_SIGN_IN_FORM = """<p>{message}</p>
<form method="post" action="{action}" data-submit="{submit}"><input type="hidden" name="next" value="{target}">
<label>Key <input type="password" name="key" size="40" required autofocus></label> <button>Sign in</button></form>
<p>Its owner or an administrator creates a key with <code>gpulayer token create --role invoke --job {name}</code>.</p>
<script>{script}</script></body></html>
"""
# The cluster's web page passes a key in the URL's fragment, which a browser sends to no server. What follows an
# & is for the service's own page, such as a notebook's token: the redirect after the sign-in keeps the form's fragment.
_SIGN_IN_SCRIPT = """
const key = location.hash.match(/^#(gpl_[\\w-]+)(?:&(\\w+))?$/);
if (key) {
  history.replaceState(null, "", location.pathname + location.search);
  document.forms[0].key.value = key[1];
  if (key[2]) document.forms[0].action += "#" + key[2];
  if (document.forms[0].dataset.submit === "auto") document.forms[0].submit();
}
"""
_PAGE_HEADERS = (
    b"Content-Type: text/html; charset=utf-8\r\n"
    b"Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; "
    b"frame-ancestors 'none'; script-src 'sha256-%b'\r\n" % b64encode(sha256(_SIGN_IN_SCRIPT.encode()).digest())
)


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

    def reply(self, *, is_openai: bool = False) -> Reply:
        """Return the error in OpenAI's shape for a /v1/ path, and otherwise in that of gpulayer's API."""
        headers = b"WWW-Authenticate: Bearer\r\n" if self.status == 401 else b""
        if self.status in (429, 503):
            headers = b"Retry-After: %d\r\n%b" % (self.retry_seconds, self.headers)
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


def sign_in_page(
    name: str, target: bytes, message: str = "This service needs a key.", *, needs_click: bool = False
) -> Reply:
    """Return a form that stores a key in a cookie and then opens `target`."""
    values = {"name": name, "target": target.decode("latin-1"), "message": message, "action": SIGN_IN_PATH.decode()}
    values["submit"] = "click" if needs_click else "auto"
    page = (_PAGE_START + _SIGN_IN_FORM).format(
        script=_SIGN_IN_SCRIPT, **{key: html.escape(value) for key, value in values.items()}
    )
    return Reply(401, _PAGE_HEADERS + b"WWW-Authenticate: Bearer\r\n", page.encode())


def public_page(name: str, owner: str, target: bytes) -> Reply:
    """Return a form that opens a public service without a key, inside or outside the sandbox."""
    values = {"name": name, "owner": owner, "target": target.decode("latin-1"), "action": SIGN_IN_PATH.decode()}
    values["query"] = SANDBOX_QUERY.decode()
    page = (_PAGE_START + _PUBLIC_FORM).format(**{key: html.escape(value) for key, value in values.items()})
    return Reply(200, _PAGE_HEADERS, page.encode())


def other_owner_page(name: str) -> Reply:
    """Return the page that explains why this browser cannot sign in to a service."""
    return Reply(403, _PAGE_HEADERS, (_PAGE_START + _OTHER_OWNER).format(name=html.escape(name)).encode())


def shown(text: bytes | str) -> str:
    """Return a client's text for a message: shortened, quoted and printable."""
    return ascii(text[:128].decode("utf-8", "replace") if isinstance(text, bytes) else text[:128])
