"""Apply core/gateway/web_origins.py to requests, and choose the redirect or the page that a browser gets. No I/O."""

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from gpulayer.core.gateway import web_origins
from gpulayer.core.gateway.web_origins import origin_owner
from gpulayer.gateway.http import pages
from gpulayer.gateway.http.messages import RequestHead, ResponseHead
from gpulayer.gateway.http.replies import SANDBOX_QUERY, Refusal, Reply
from gpulayer.gateway.routing.destination import Destination
from gpulayer.gateway.routing.keys import Grant, cookie_header
from gpulayer.model.serving.gateway import ExposedService

_LOOPBACK = re.compile(rb"(?:localhost|127\.[\d.]+|\[::1\])(?::\d+)?")
_PORT = re.compile(rb":\d{1,5}\Z")


class Browsers:
    def __init__(self, domain: str, public_url: str) -> None:
        self.separates_owners = False
        self._domain = domain
        self._public_url = urlsplit(public_url.encode())
        self._ui_url = ""
        self._owners_with_sign_in: set[str] = set()
        self._hosts_by_owner: dict[str, list[str]] = {}

    def update(self, services: Sequence[ExposedService], ui_origin: str) -> None:
        # Behind a proxy, `ui_origin` may be a node's own address, which visitors can neither reach nor need to know.
        is_reachable = not self._public_url.netloc or urlsplit(ui_origin.encode()).netloc == self._public_url.netloc
        self._ui_url = f"{ui_origin}/ui" if ui_origin and is_reachable else ""
        self.separates_owners = web_origins.needs_separation(services)
        self._owners_with_sign_in = {origin_owner(each) for each in services if not each.is_public}
        self._hosts_by_owner = {}
        for each in services:
            self._hosts_by_owner.setdefault(origin_owner(each), []).append(f"{each.name}.{self._domain}")

    def redirect(self, head: RequestHead, destination: Destination) -> Reply | None:
        """Return the redirect for a browser that opens /s/NAME/ of a service that has its own host name."""
        if not self._domain or destination.replica is not None or not (wants_page(head) and _is_browser(head)):
            return None
        host = head.fields.get(b"host", b"")
        if _LOOPBACK.fullmatch(host):  # through an SSH tunnel, the domain may be out of reach
            return None
        scheme = self._public_url.scheme + b":" if self._public_url.scheme else b""
        port = _PORT.search(self._public_url.netloc or host)
        own_host = f"{destination.service.spec.name}.{self._domain}".encode() + (port[0] if port else b"")
        return Reply(307, b"Location: %b//%b%b\r\n" % (scheme, own_host, destination.target))

    def separate(self, head: RequestHead, grant: Grant, destination: Destination) -> None:
        """Drop the cookies' keys that another owner's page may have sent, and choose the response's policy."""
        spec = destination.service.spec
        owner = origin_owner(spec)
        if not destination.prefix:  # its own host name or port
            is_signed_in = grant.in_cookies and not spec.is_public
            hosts = self._hosts_by_owner.get(owner, ()) if self._domain else ()
            grant.page_policy = web_origins.framed_only_by(hosts) if is_signed_in else b""
            return
        if spec.is_public and self._owners_with_sign_in == {owner}:
            grant.page_policy = b""
        elif spec.is_public and grant.claims and not self.is_taken(grant, destination):
            grant.page_policy = web_origins.framed_only_by()
        if grant.in_cookies and not grant.claims and _is_script(head):
            return
        for secret in grant.in_cookies:
            is_claimed = web_origins.claim(destination.prefix, owner, secret) in grant.claims
            if is_claimed and not self.is_taken(grant, destination):
                grant.page_policy = web_origins.framed_only_by()
            else:
                grant.drop(secret)

    def offer_choice(self, head: RequestHead, grant: Grant, destination: Destination) -> Reply | None:
        """Let a browser that has signed in to nothing choose whether a public page runs in the sandbox."""
        if destination.prefix and head.target.endswith(SANDBOX_QUERY):
            seconds = web_origins.SANDBOX_COOKIE_SECONDS
            cookie = cookie_header(web_origins.SANDBOX_COOKIE, destination.prefix, is_secure=False, seconds=seconds)
            return Reply(303, b"Location: %b\r\n%b" % (head.target.removesuffix(SANDBOX_QUERY), cookie))
        if grant.page_policy is not None or grant.claims or not _is_navigation(head):
            return None
        has_chosen = web_origins.SANDBOX_COOKIE in head.header(b"cookie")
        return None if has_chosen else self.sign_in_page(grant, destination, head.target)

    def is_taken(self, grant: Grant, destination: Destination) -> bool:
        """Return whether, in this browser, the destination's origin belongs to another owner."""
        owner = origin_owner(destination.service.spec)
        return self._is_shared(destination) and web_origins.is_claimed_by_another(grant.claims, owner)

    def sign_in_page(self, grant: Grant, destination: Destination, target: bytes) -> Reply:
        """Return the sign-in form, or the page that takes its place."""
        spec = destination.service.spec
        if self.is_taken(grant, destination):
            return pages.other_owner_page(spec)
        is_shared = self._is_shared(destination)
        if is_shared and spec.is_public:
            return pages.public_page(spec, target)
        return pages.sign_in_page(spec, target, self._ui_url, is_shared=is_shared)

    def to_web_ui(self) -> Reply:
        """Return the redirect behind JupyterLab's link to the web UI. Raises Refusal."""
        if not self._ui_url:
            raise Refusal(404, "not_found", "this gateway does not know the web UI's address", "ask your admin for it")
        return Reply(303, b"Location: %b\r\n" % self._ui_url.encode())

    def wrong_key_page(self, destination: Destination, target: bytes) -> Reply:
        is_shared = self._is_shared(destination)
        return pages.sign_in_page(destination.service.spec, target, self._ui_url, is_shared=is_shared, has_failed=True)

    def waiting_page(self, head: RequestHead, destination: Destination) -> Reply | None:
        """Answer a tab that opens a waiting notebook. Holding its request would leave the tab blank for minutes."""
        service = destination.service
        is_waiting = not (service.has_replica or service.route.is_starting or service.spec.is_parked)
        return pages.waiting_page(self._ui_url) if is_waiting and _is_navigation(head) else None

    def refusal_reply(self, head: RequestHead, refusal: Refusal, destination: Destination | None) -> Reply:
        """Return a refusal as a page for a browser's tab, and as JSON for every other client."""
        is_openai = head.target.startswith(b"/v1/")
        if is_openai or not _is_navigation(head):
            return refusal.reply(is_openai=is_openai)
        return pages.refusal_page(refusal, None if destination is None else destination.service.spec, self._ui_url)

    def _is_shared(self, destination: Destination) -> bool:
        return self.separates_owners and bool(destination.prefix)


def confine(request: RequestHead, response: ResponseHead, grant: Grant) -> bytes:
    """Return the policy header for a replica's response, and remove the headers that would escape a sandbox."""
    if grant.page_policy is not None:
        return grant.page_policy
    if _is_browser(request):
        response.passed = web_origins.ORIGIN_WIDE_HEADERS.sub(b"", response.passed)
    return web_origins.SANDBOX


def wants_page(head: RequestHead) -> bool:
    return head.method == b"GET" and b"text/html" in head.header(b"accept")


def _is_navigation(head: RequestHead) -> bool:
    """Return whether a browser loads a tab's page. Over plain HTTP, a frame's request looks the same."""
    if not wants_page(head):
        return False
    purpose = head.header(b"sec-fetch-dest")
    return purpose == b"document" if purpose else bool(head.header(b"upgrade-insecure-requests"))


def _is_script(head: RequestHead) -> bool:
    """Some browsers let a page replace User-Agent, but they still send Accept-Language."""
    return not _is_browser(head) and b"accept-language:" not in head.passed.lower()


def _is_browser(head: RequestHead) -> bool:
    """A page can neither set nor remove Sec-Fetch-Site, but browsers omit that header over plain HTTP."""
    lines = head.passed.lower()
    return lines.find(b"sec-fetch-site:") >= 0 or lines.find(b"user-agent: mozilla/") >= 0
