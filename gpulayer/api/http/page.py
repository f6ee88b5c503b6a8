"""Serve the web page's files. They hold no data, so they need no token; the page then calls the API with one."""

import hashlib
from functools import cache
from pathlib import Path

from starlette.datastructures import Headers
from starlette.responses import RedirectResponse, Response
from starlette.types import Scope

from gpulayer.api.http.problems import MethodNotAllowed, no_such_path

FILES = Path(__file__).parents[2] / "ui"
_STATIC = "/ui/static/"
_MEDIA_TYPES = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
    ".LICENSE": "text/plain",
}
_POLICY = (
    *("default-src 'none'", "script-src 'self'", "style-src 'self'", "img-src 'self'", "connect-src 'self'"),
    *("base-uri 'none'", "form-action 'none'", "frame-ancestors 'none'"),
    # The browser then refuses to parse any string as HTML.
    *("require-trusted-types-for 'script'", "trusted-types 'none'"),
)
_HEADERS = {
    "Content-Security-Policy": "; ".join(_POLICY),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


def is_page_request(scope: Scope, headers: Headers) -> bool:
    path: str = scope["path"]
    return path == "/ui" or path.startswith("/ui/") or (path == "/" and "text/html" in headers.get("accept", ""))


def page_response(scope: Scope, headers: Headers) -> Response:
    """Return a static file. Every other path below /ui is a view of the page."""
    path: str = scope["path"]
    if scope["method"] not in ("GET", "HEAD"):
        raise MethodNotAllowed(scope["method"][:20], path[:200], ["GET"])
    if path == "/":
        return RedirectResponse("/ui")
    name = path.removeprefix(_STATIC) if path.startswith(_STATIC) else "index.html"
    if name not in _files():
        raise no_such_path(path)
    content, tag = _files()[name]
    if headers.get("if-none-match") == tag:
        return Response(status_code=304, headers={**_HEADERS, "ETag": tag})
    return Response(content, media_type=_MEDIA_TYPES[Path(name).suffix], headers={**_HEADERS, "ETag": tag})


@cache
def _files() -> dict[str, tuple[bytes, str]]:
    """Read all files at once, so that an upgrade on disk cannot mix two versions. Returns contents and ETags."""
    found = {str(path.relative_to(FILES)): path for path in FILES.rglob("*") if path.suffix in _MEDIA_TYPES}
    contents = {name: path.read_bytes() for name, path in found.items()}
    return {name: (content, f'"{hashlib.sha256(content).hexdigest()[:20]}"') for name, content in contents.items()}
