"""Take each request for a URL to its server. To the rest of the worker, it is a service with one replica.

    begin ──> waiting for the server's addresses ──> at the server ──> end

Nothing here is held or queued, and every wait has a limit. The request's plan moves on after each refusal.
"""

import math
from functools import partial

from gpulayer.core.gateway import url_calls
from gpulayer.core.gateway.breaker import Breaker
from gpulayer.core.gateway.provider_errors import refuses_account
from gpulayer.core.gateway.route_access import service_for
from gpulayer.gateway.context import Context
from gpulayer.gateway.http.messages import RequestHead, ResponseHead
from gpulayer.gateway.http.replies import Refusal
from gpulayer.gateway.outside.lookup import Found, Lookup
from gpulayer.gateway.outside.url_pool import UrlPool
from gpulayer.gateway.replicas.service import Call, Service
from gpulayer.gateway.replicas.upstream import Pool
from gpulayer.model.serving.gateway import Route
from gpulayer.model.serving.url_target import TIMEOUT_SECONDS_MAX, UrlTarget, parsed_url
from gpulayer.model.units import format_duration
from gpulayer.system.outbound import outbound
from gpulayer.wire.gateway import UrlKey

CALLS_MAX = 1000
LOOKUP_SECONDS = 5.0
# Older addresses are used once more, while they are looked up again.
ADDRESS_SECONDS = 30.0
# Ends a response that trickles on for ever.
CALL_SECONDS_MAX = 2 * TIMEOUT_SECONDS_MAX
_HINT = "an admin can see its URL with gpulayer route list"


class UrlService(Service):
    is_url = True

    def __init__(self, context: Context, target: UrlTarget) -> None:
        self.target = target
        self.base = parsed_url(target.url)
        self.key = UrlKey()
        self.first_key_header = b""
        """The header to try first for the key, because the server has refused another."""
        self.calls: dict[Call, int] = {}
        """Each with the number of its connections that have failed."""
        self._pool = UrlPool(context.loop, self.base)
        self._breaker = Breaker()
        self._is_looking_up = False
        self._looked_up_at = -math.inf
        self._is_listed = True
        super().__init__(context, Route(service=service_for(target)))

    @property
    def name(self) -> str:
        return self.base.authority

    @property
    def has_replica(self) -> bool:
        is_usable = self._is_listed and not self.key.problem and len(self.calls) < CALLS_MAX
        return is_usable and self._breaker.is_available(self._loop.now, len(self.calls))

    @property
    def is_failing(self) -> bool:
        return not self.has_replica

    def set_listed(self, is_listed: bool) -> None:
        """Once no route has it, it takes no new call. Those at the server go on."""
        self._is_listed = is_listed

    def tick(self) -> None:
        now = self._loop.now
        for call in list(self.calls):
            heard_at = max(call.sent_at, call.active_at)
            if call.pool is None:
                if now - call.arrived_at >= LOOKUP_SECONDS:
                    self._give_up(call, 504, f"cannot be reached: its name did not resolve in {LOOKUP_SECONDS:.0f}s")
            elif now - heard_at >= self.target.timeout_seconds:
                self._give_up(call, 504, f"did not answer for {format_duration(self.target.timeout_seconds)}")
            elif now - call.sent_at >= CALL_SECONDS_MAX:
                call.refuse(self.failure(self._pool, 504, f"did not finish in {format_duration(CALL_SECONDS_MAX)}"))

    # --- calls ---

    def begin(self, call: Call, *, is_for_model: bool = False) -> None:
        call.service, call.arrived_at, call.pool = self, self._loop.now, None
        if (refusal := self._why_not_send(call)) is not None:
            return call.refuse(refusal)
        self.calls[call] = 0
        if not self._is_looking_up and self._loop.now - self._looked_up_at >= ADDRESS_SECONDS:
            try:
                self._look_up()
            except OSError as error:
                return call.refuse(Refusal(503, "gateway_overloaded", f"the gateway cannot connect: {error.strerror}"))
            self._is_looking_up = True
        return self.repeat(call) if self._pool.addresses else None

    def _why_not_send(self, call: Call) -> Refusal | None:
        if not self._is_listed:
            return self.failure(self._pool, 503, "is no longer a target of this route")
        if self.key.problem:
            return self.failure(self._pool, 503, f"has no usable key: {self.key.problem}")
        if len(self.calls) >= CALLS_MAX:
            return Refusal(429, "queue_full", f"{CALLS_MAX} requests are already at {self.base.authority}", "try again")
        if not self.has_replica and call.can_go_elsewhere():
            return self.failure(self._pool, 503, "has been failing")
        return None

    def _look_up(self) -> None:
        # An outage of the resolver must not send a private server's prompts to the proxy.
        is_direct = not self.target.uses_proxy or self._pool.is_private
        find_way = partial(
            outbound,
            self.target.url,
            self._context.env,
            self.target.ca_pem,
            is_direct=is_direct,
            read_authorities=self._context.authorities,
        )
        Lookup(self._loop, self.base, find_way, self._looked_up)

    def _looked_up(self, found: Found) -> None:
        if found.addresses and found.proxy != self._pool.proxy:
            self._pool.unlist()
            self._pool = UrlPool(self._loop, self.base, found.proxy)
        self._pool.take(found)
        self._is_looking_up = False
        self._looked_up_at = self._loop.now if self._pool.addresses else -math.inf
        for call in [each for each in self.calls if each.pool is None]:
            if not self._pool.addresses:
                self._give_up(call, 502, f"cannot be reached: {self._pool.problem}")
            elif call.may_proceed():
                self.repeat(call)

    def repeat(self, call: Call) -> None:
        call.pool, call.sent_at = self._pool, self._loop.now
        try:
            call.send_to(self._pool)
        except OSError as error:
            self.retry(call, self._pool, error)

    def retry(self, call: Call, pool: Pool, error: OSError | None = None) -> None:
        self.calls[call] += 1
        if self.calls[call] < len(self._pool.addresses):
            self.repeat(call)
        else:
            self._give_up(call, 502, f"cannot be reached: {self._pool.problem}")

    def end(self, call: Call, *, is_complete: bool = False) -> None:
        call.service = call.pool = None
        self.calls.pop(call, None)

    # --- the server's health ---

    def succeeded(self, pool: Pool) -> None:
        if self._breaker.succeeded(self._loop.now):
            self._context.notify("url_restored", url=self.target.url)

    def failed(self, pool: Pool, *, is_unreachable: bool = False) -> None:
        if self._breaker.failed(self._loop.now):
            self._context.notify("url_failing", url=self.target.url, reason="requests keep failing")

    def _give_up(self, call: Call, status: int, what: str) -> None:
        if self._breaker.failed(self._loop.now, silent_since=call.arrived_at):
            self._context.notify("url_failing", url=self.target.url, reason=what)
        call.refuse(self.failure(self._pool, status, what))

    def failure(self, pool: Pool, status: int, what: str) -> Refusal:
        return Refusal(status, "url_failed", f"the server {self.base.authority} {what}", _HINT)

    # --- messages ---

    def key_headers(self, request: RequestHead) -> list[bytes]:
        """Return the headers in which to try the key, in order."""
        known = url_calls.key_headers(self.base, url_calls.operation_of(request.method, request.target) or b"")
        return sorted(known, key=lambda each: each != self.first_key_header)

    def request_head(self, request: RequestHead, pool: Pool, key_header: bytes) -> bytes:
        operation = url_calls.operation_of(request.method, request.target)
        assert operation is not None, "no other request is routed to a URL"
        head = url_calls.request_head(self.base, operation, self.key.value, request.header, key_header)
        assert isinstance(pool, UrlPool)
        if pool.proxy is None or self.base.is_tls:
            return head
        return pool.proxy.forwarded_head(self.base, head)

    def why_unusable(self, response: ResponseHead, cause: str) -> str:
        """Return why the client must not get a response, or ""."""
        if 300 <= response.status < 400:
            return f"answered with a redirect ({response.status}), which the gateway does not follow"
        if refuses_account(response.status, cause):
            # Such a response often quotes a part of the key, and the client would take it for a fault of its own key.
            whose = f"the key in secret {self.target.secret}" if self.target.secret else "a request without a key"
            details = f"{response.status}, {cause}" if cause else response.status
            return f"refused {whose} ({details})"
        if response.header(b"content-encoding").lower() not in (b"", b"identity"):
            return "sent a compressed response without being asked to"
        return ""
