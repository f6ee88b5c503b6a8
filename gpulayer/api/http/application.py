"""The ASGI application: who asks, may they, is there such a thing, how much do they send; then the handler of the noun.

All of that is judged by the header, before any body is read. One plain ASGI function does it (a layer of
BaseHTTPMiddleware costs more than a whole handler). Handlers raise GpulayerError; problems.py says it in HTTP.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import cache, partial
from ipaddress import ip_address
from typing import TypeAlias

import trio
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from gpulayer.api.http.auth import ADMIN, NODE, Caller, Tokens, caller_of, check_role, digest_in
from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.feature_gate import require_leader_support
from gpulayer.api.http.openapi import describe
from gpulayer.api.http.operations import Operation, operation, operations_in
from gpulayer.api.http.problems import MethodNotAllowed, answer_for, answer_for_bug, no_such_path
from gpulayer.api.http.request_context import (
    ASKED_BY_PEER,
    BODY,
    MOMENTS,
    REFUSED_LATER,
    Moments,
)
from gpulayer.api.http.to_leader import ELECTION_SECONDS, LOOKS_SECONDS, NoLeader, may_elect, pass_on
from gpulayer.api.routes import (
    audit,
    ca,
    cluster,
    endpoints,
    events,
    explain,
    internal,
    jobs,
    leave,
    liveness,
    logs,
    metrics,
    nodes,
    recovery,
    status,
    tokens,
    updates,
)
from gpulayer.model.errors import GpulayerError, InvalidRequest, StorageFailed, Unreachable
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Json, invalid, shown
from gpulayer.wire.peer.messages import RequestHead

# A megabyte at 35 kB/s; a client that is slower than that is not one of ours.
BODY_SECONDS_MAX = 30.0
# How much of a refused body is read away, so that the client, still sending, gets to read why.
DISCARDED_BYTES_MAX = 256 * 1024 * 1024
OPERATIONS = operations_in(
    liveness,
    ca,
    jobs,
    explain,
    updates,
    endpoints,
    logs,
    events,
    audit,
    status,
    cluster,
    recovery,
    leave,
    nodes,
    tokens,
    metrics,
    internal,
)
_PUBLIC_PATHS = frozenset(each.path for each in OPERATIONS if each.role == "public")

Authenticate: TypeAlias = Callable[[Scope, Headers], Awaitable[Caller | None]]
"""Returns the caller or raises. Returns None on a public path."""


@operation("GET", "/v1/openapi.json", role="read", served_by="any_node")
async def openapi(request: Request) -> Json:
    """Describe this API as an OpenAPI 3.1 document."""
    return openapi_document()


OPERATIONS += (openapi,)
CLIENT_OPERATIONS = tuple(each for each in OPERATIONS if each.role != "peer")


@cache
def openapi_document() -> Json:
    return describe(CLIENT_OPERATIONS)


def make_app(node: NodeFacade, *, trusted: bool, over_tls: bool = False) -> ASGIApp:
    """Return the application for clients.

    `trusted` is for the unix socket, where every caller is an admin. `over_tls` skips the Host header check, because
    a browser then verifies the name against the certificate.
    """
    return _Application(node, _at_socket if trusted else _AtTcp(node, over_tls=over_tls), CLIENT_OPERATIONS)


def make_peer_app(node: NodeFacade) -> ASGIApp:
    """Return the application for requests that other nodes send or forward."""
    return _Application(node, partial(_of_peer, node), OPERATIONS)


# --- authentication ---------------------------------------------------------------------------------------------------


async def _at_socket(scope: Scope, headers: Headers) -> Caller:
    return ADMIN


class _AtTcp:
    """At a TCP port a token says it."""

    def __init__(self, node: NodeFacade, *, over_tls: bool) -> None:
        self._tokens = Tokens(node)
        self._over_tls = over_tls

    async def __call__(self, scope: Scope, headers: Headers) -> Caller | None:
        if not self._over_tls:
            _check_host(headers.get("host", ""))
        if scope["path"] in _PUBLIC_PATHS:
            return None
        caller = await self._tokens.judge(digest_in(headers))
        scope[REFUSED_LATER] = partial(self._tokens.wait_until_refused, caller)
        return caller


async def _of_peer(node: NodeFacade, scope: Scope, headers: Headers) -> Caller:
    """Its certificate was judged by its link. A token it passes on is judged here, where the log is."""
    head: RequestHead = scope[ASKED_BY_PEER]
    if head.role == "node":
        return NODE
    if head.role == "admin":
        return ADMIN
    caller = caller_of(head.token_digest, node.state)
    scope[REFUSED_LATER] = partial(Tokens(node).wait_until_refused, caller)
    return caller


# --- routing --------------------------------------------------------------------------------------------------------


class _Application:
    """Every request comes through here; what it lets through goes straight to its route."""

    def __init__(self, node: NodeFacade, authenticate: Authenticate, operations: tuple[Operation, ...]) -> None:
        self._node = node
        self._authenticate = authenticate
        self._moments = Moments(node)
        self._operations = operations

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        has_started = False

        async def watched_send(message: Message) -> None:
            nonlocal has_started
            has_started = True
            await send(message)

        try:
            await self._answer(scope, receive, watched_send, lambda: has_started)
            if not has_started and ASKED_BY_PEER not in scope:  # a peer asks whoever leads next
                raise Unreachable(
                    f"the daemon of {self._node.node_name} stopped before it had answered",
                    hint="it may have done what was asked; look before you ask again",
                    code="no_answer",
                )
        except Exception as error:  # noqa: BLE001
            # The edge of one request. A stream that began is cut, so that its client knows that there is more.
            if isinstance(error, GpulayerError):
                answer = answer_for(error)
            else:
                answer = answer_for_bug(error, scope["method"], scope["path"])
            if not has_started:
                await _refuse(answer, scope, receive, send)

    async def _answer(self, scope: Scope, receive: Receive, send: Send, has_started: Callable[[], bool]) -> None:
        """Returns without a word where the daemon stops, or the client goes, meanwhile."""
        headers = Headers(scope=scope)
        caller = await self._authenticate(scope, headers)
        operation, scope["path_params"] = self._route(scope)
        check_role(caller, operation)
        if int(length := headers.get("content-length", "0")) > BODY_BYTES_MAX:
            raise _too_large(length)
        body = await _read_body(scope, receive)
        scope[MOMENTS], scope[BODY] = self._moments, body
        if operation.served_by == "any_node":
            await _respond(operation, scope, receive, send)
            return
        if operation.allows_stale and _takes_stale(scope) and self._node.has_log:
            await _respond(operation, scope, receive, _with_age(self._node.age_seconds, send))
            return
        assert caller is not None
        until = trio.current_time() + ELECTION_SECONDS
        while True:
            try:
                if await self._may_answer(operation, scope):
                    await _respond(operation, scope, receive, send)
                else:
                    require_leader_support(self._node, operation.id, body)
                    await self._pass_on(caller, scope, receive, send)
                return
            except Unreachable as error:
                # Who led when it was asked does not any more, and has done nothing; it may be this node's turn.
                if has_started() or error.code != "no_leader" or ASKED_BY_PEER in scope:
                    raise
                if trio.current_time() > until or not may_elect(self._node.table()):
                    if operation.served_by != "leader_if_any":
                        raise
                    await _respond(operation, scope, receive, send)
                    return
                await trio.sleep(LOOKS_SECONDS)

    async def _may_answer(self, operation: Operation, scope: Scope) -> bool:
        """Whether this node's copy of the log will do. A read waits until it is current, also where this node leads: it
        may have been replaced and not know it yet."""
        node, is_read = self._node, scope["method"] in ("GET", "HEAD")
        if not node.leads and not (node.has_log and operation.served_by == "log_replica"):
            return False
        if is_read:
            try:
                await node.read()
            except (Unreachable, StorageFailed):
                if ASKED_BY_PEER in scope:
                    raise
                return False
        return True

    async def _pass_on(self, caller: Caller, scope: Scope, receive: Receive, send: Send) -> None:
        if ASKED_BY_PEER in scope:
            raise NoLeader(
                f"{self._node.node_name} does not lead the cluster either, and a request is passed on once",
                hint="try again in a few seconds, when the node that was asked knows who leads",
            )
        # A token goes along by its digest; the role that goes without one is the socket's.
        role = "token" if caller.digest else "admin"
        await pass_on(self._node, scope, scope[BODY], receive, send, role=role, token_digest=caller.digest)

    def _route(self, scope: Scope) -> tuple[Operation, dict[str, str]]:
        """Return the request's operation and its path parameters."""
        method = "GET" if scope["method"] == "HEAD" else scope["method"]
        allowed: list[str] = []
        for each in self._operations:
            if (parameters := each.match(scope["path"])) is not None:
                if each.method == method:
                    return each, parameters
                allowed.append(each.method)
        if allowed:
            raise MethodNotAllowed(method[:20], scope["path"][:200], sorted(allowed))
        raise no_such_path(scope["path"])


async def _respond(operation: Operation, scope: Scope, receive: Receive, send: Send) -> None:
    response = await operation.respond(Request(scope, receive, send))
    await response(scope, receive, send)


def _takes_stale(scope: Scope) -> bool:
    """Whether `stale=ok` is among the parameters."""
    given = [word for word in scope["query_string"].split(b"&") if word.partition(b"=")[0] == b"stale"]
    if given not in ([], [b"stale=ok"]):
        raise invalid("stale", "the only accepted value is ok", "use stale=ok, or omit it for a linearizable read")
    return bool(given)


def _with_age(seconds: float, send: Send) -> Send:
    async def send_with_age(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], (b"age", str(math.ceil(seconds)).encode())]}
        await send(message)

    return send_with_age


def _check_host(host: str) -> None:
    """A web page can make a browser reach this node under the page's own name (DNS rebinding), and its requests carry
    that. Addresses cannot be rebound, only names."""
    name = host.rsplit(":", 1)[0] if not host.endswith("]") else host
    if name.lower() != "localhost" and not _is_address(name):
        raise InvalidRequest(
            f"this node is not called {shown(host)}",
            hint="use its IP address, or localhost, in the URL",
        )


def _is_address(name: str) -> bool:
    try:
        ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True


def _too_large(length: str) -> InvalidRequest:
    return InvalidRequest(
        f"the body has {length} bytes, {BODY_BYTES_MAX} at most",
        hint="put large values into a file and pass its path",
        code="too_large",
    )


async def _read_body(scope: Scope, receive: Receive) -> bytes:
    """The whole body, which is small; so `receive` has nothing left for the handlers but the end of the connection."""
    parts: list[bytes] = []
    size = 0
    with trio.move_on_after(BODY_SECONDS_MAX):
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise InvalidRequest("the connection ended within the body", hint="send all of it")
            part = message.get("body", b"")
            size += len(part)
            if size > BODY_BYTES_MAX:
                raise _too_large(f"more than {BODY_BYTES_MAX}")
            parts.append(part)
            if not message.get("more_body", False):
                body = b"".join(parts)
                if body:
                    _check_media_type(Headers(scope=scope).get("content-type", ""))
                return body
    raise InvalidRequest(
        f"the body did not arrive within {BODY_SECONDS_MAX:g} s", hint="send it again", code="request_timeout"
    )


def _check_media_type(content_type: str) -> None:
    """Also what keeps a form on a web page from being a request: a browser asks before it sends this type elsewhere."""
    media_type, _, parameters = content_type.partition(";")
    charset = parameters.strip().lower().removeprefix("charset=").strip('"')
    if media_type.strip().lower() != "application/json" or charset not in ("", "utf-8"):
        raise InvalidRequest(
            f"Content-Type {shown(content_type)} is not taken",
            hint="send Content-Type: application/json",
            code="unsupported_media_type",
        )


async def _refuse(response: Response, scope: Scope, receive: Receive, send: Send) -> None:
    """Answers while what the client still sends is read away: the server's queue for it is short, and an answer that
    waits behind a full one would never end."""
    if BODY in scope or not _has_body(Headers(scope=scope)):
        await response(scope, receive, send)
        return
    # What follows on this connection is the rest of the body.
    response.headers["Connection"] = "close"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_discard, receive)
        await response(scope, receive, send)
        nursery.cancel_scope.cancel()


def _has_body(headers: Headers) -> bool:
    return "transfer-encoding" in headers or headers.get("content-length", "0") != "0"


async def _discard(receive: Receive) -> None:
    left = DISCARDED_BYTES_MAX
    while left > 0:
        message = await receive()
        if message["type"] == "http.disconnect":
            return
        left -= len(message.get("body", b""))
