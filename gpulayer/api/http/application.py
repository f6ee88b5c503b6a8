"""The ASGI application: authenticate, route, check the role and the body size, then run or forward the operation.

The credential is checked before the body is read. It is plain ASGI, because one layer of Starlette's
BaseHTTPMiddleware costs more than a whole handler. problems.py converts the errors that handlers raise.

An *operation* is a handler with its declaration (operations.py), whose `served_by` says which node responds. The *log*
is the Raft log, which only some nodes have. For example, a submit that reaches gpu2 is forwarded to the leader, whereas
`job exec` is handled by gpu2 itself. A caller's *standing* says whether that person is suspended, removed or past their
end date (standings.py). The three `make_*` functions differ in how they authenticate and limit streams.
"""

import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from ipaddress import ip_address

import structlog
import trio
from msgspec.structs import replace
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import check_role, job_for_caller
from gpulayer.api.http.auth import TokenValidator, caller_of, digest_in
from gpulayer.api.http.caller import ACTOR, Caller
from gpulayer.api.http.cancellation import cancel_after
from gpulayer.api.http.compression import accepts_gzip, compressing
from gpulayer.api.http.feature_gate import require_leader_support
from gpulayer.api.http.job_callers import confirmed, forwarded_job_caller, local_job_caller
from gpulayer.api.http.local_callers import local_caller
from gpulayer.api.http.openapi import describe
from gpulayer.api.http.operation_table import PEER_CALLS, SUBJECT_OPERATIONS
from gpulayer.api.http.operations import Operation, operation
from gpulayer.api.http.page import is_page_request, page_response
from gpulayer.api.http.problems import BINARY, MethodNotAllowed, bug_response, error_response, no_such_path
from gpulayer.api.http.request_context import BODY, CALLER, PEER_REQUEST, VIEWS, WAIT_FOR_REVOCATION, ViewFactory
from gpulayer.api.http.socket_tokens import is_token_required, token_or_account
from gpulayer.api.http.standings import Standings, depends_on_standing
from gpulayer.api.http.to_leader import ELECTION_SECONDS, POLL_SECONDS, NoLeader, forward, may_elect
from gpulayer.api.http.upload_relay import UPLOAD_HEADERS, other_upload_node, relay_upload
from gpulayer.api.scheduling.leaders_view import catch_up_with_leader
from gpulayer.core.fair_slots import FairSlots
from gpulayer.model.access.headers import ACCESS_ENDS_HEADER, END_DATE_HEADER, IGNORED, TOKEN_HEADER
from gpulayer.model.access.logins import NOTICE_SECONDS
from gpulayer.model.access.people import ROLES_WITH_JOBS
from gpulayer.model.errors import GpulayerError, InvalidRequest, StorageFailed, Unreachable
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Json, invalid, shown
from gpulayer.wire.peer.messages import RequestHead

# Allows a megabyte at 35 kB/s.
BODY_SECONDS_MAX = 30.0
# The TCP port and the peer port each accept 512 connections. The rest is left to short requests.
STREAMS_MAX = 448
_ROUTE = "gpulayer.route"
_PUBLIC_PATHS = frozenset(each.path for each in SUBJECT_OPERATIONS if each.role == "public")

log = structlog.get_logger()

type Authenticate = Callable[[Scope, Headers], Awaitable[Caller | None]]
"""Returns the caller or raises. Returns None on a public path."""


@operation("GET", "/v1/openapi.json", role="read", users="all", served_by="any_node")
async def openapi(request: Request) -> Json:
    """Describe this API as an OpenAPI 3.1 document."""
    return openapi_document()


OPERATIONS = (*SUBJECT_OPERATIONS, *PEER_CALLS, openapi)
CLIENT_OPERATIONS = tuple(each for each in OPERATIONS if each.role != "peer")


@cache
def openapi_document() -> Json:
    return describe(CLIENT_OPERATIONS)


def make_app(node: NodeFacade, *, trusted: bool, over_tls: bool = False) -> ASGIApp:
    """Return the application for clients.

    `trusted` is for the unix socket, which needs no token. `over_tls` skips the Host header check, because a
    browser then verifies the name against the certificate.
    """
    tokens = TokenValidator(node)
    if trusted:  # server.py limits the connections of each account
        return _Application(node, tokens, partial(_authenticate_at_socket, node, tokens), streams=None)
    return _Application(
        node, tokens, partial(_authenticate_by_token, tokens, over_tls=over_tls), streams=FairSlots(STREAMS_MAX)
    )


def make_job_app(node: NodeFacade) -> ASGIApp:
    """Return the application for the sockets of all attempts. server.py limits the connections of each."""
    tokens = TokenValidator(node)
    return _Application(node, tokens, partial(_authenticate_at_job_socket, node, tokens), streams=None)


def make_peer_app(node: NodeFacade) -> ASGIApp:
    """Return the application for requests that other nodes send or forward."""
    return _Application(node, TokenValidator(node), partial(_authenticate_peer, node), streams=FairSlots(STREAMS_MAX))


# --- authentication ---------------------------------------------------------------------------------------------------


async def _authenticate_at_socket(node: NodeFacade, tokens: TokenValidator, scope: Scope, headers: Headers) -> Caller:
    account = await local_caller(scope["state"]["uid"], scope["state"]["user_gid"])
    if scope["path"] in _PUBLIC_PATHS:
        return account
    return await token_or_account(node, tokens, headers, account, is_read=scope["method"] == "GET")


async def _authenticate_at_job_socket(
    node: NodeFacade, tokens: TokenValidator, scope: Scope, headers: Headers
) -> Caller:
    # A job inherits $GPULAYER_TOKEN from a shell, and must still be itself at its own socket.
    if is_token_required(headers):
        return await tokens.validate(digest_in(headers))
    return local_job_caller(node, scope["state"]["attempt"])


async def _authenticate_by_token(
    tokens: TokenValidator, scope: Scope, headers: Headers, *, over_tls: bool
) -> Caller | None:
    if not over_tls:
        _check_host(headers.get("host", ""))
    if scope["path"] in _PUBLIC_PATHS or is_page_request(scope, headers):
        return None
    return await tokens.validate(digest_in(headers))


async def _authenticate_peer(node: NodeFacade, scope: Scope, headers: Headers) -> Caller:
    """Authenticate a request from a node that the link has verified. A forwarded token is checked here."""
    head: RequestHead = scope[PEER_REQUEST]
    if head.role in ("node", "admin"):
        return Caller(role="admin", name=head.user, is_node=head.role == "node")
    if head.role == "user":
        return Caller(role="user", name=head.user)
    if head.role == "job":
        return forwarded_job_caller(head)
    return caller_of(head.token_digest, node)


# --- routing --------------------------------------------------------------------------------------------------------


class _Application:
    """The entry point of every request."""

    def __init__(
        self, node: NodeFacade, tokens: TokenValidator, authenticate: Authenticate, *, streams: FairSlots | None
    ) -> None:
        self._node = node
        self._tokens = tokens
        self._standings = Standings(node)
        self._streams = streams
        self._authenticate = authenticate
        self._views = ViewFactory(node)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        has_started = False

        async def watched_send(message: Message) -> None:
            nonlocal has_started
            has_started = True
            if message["type"] == "http.response.start":
                _log_response(scope, message["status"])
                if notices := _notice_headers(scope.get(CALLER)):
                    message = {**message, "headers": [*message["headers"], *notices]}
            await send(message)

        try:
            await self._answer(scope, receive, watched_send, lambda: has_started)
            if not has_started and PEER_REQUEST not in scope:  # a peer retries at the next leader
                raise Unreachable(
                    f"the daemon on {self._node.node_name} stopped before it responded",
                    hint="the request may still commit; check its result before retrying",
                    code="no_answer",
                )
        except Exception as error:  # noqa: BLE001
            # A response that has already started is cut instead, so that the client notices.
            if isinstance(error, GpulayerError):
                answer = error_response(error)
            else:
                answer = bug_response(error, scope["method"], scope["path"])
            if not has_started:
                await _refuse(answer, scope, receive, watched_send)

    async def _answer(self, scope: Scope, receive: Receive, send: Send, has_started: Callable[[], bool]) -> None:
        """Handle one request. Sends nothing if the daemon stops or the client disconnects meanwhile."""
        headers = Headers(scope=scope)
        caller = await self._authenticate(scope, headers)
        if is_page_request(scope, headers):
            await page_response(scope, headers)(scope, receive, send)
            return
        operation, scope["path_params"] = _route(scope, OPERATIONS if caller and caller.is_node else CLIENT_OPERATIONS)
        scope[_ROUTE] = operation.path
        check_role(caller, operation)
        if int(length := headers.get("content-length", "0")) > BODY_BYTES_MAX:
            raise _too_large(length)
        body, has_more = await _read_body(headers, receive, operation)
        if operation.is_duplex:
            body, _, rest = body.partition(b"\n")
            receive = _with_message_put_back({"type": "http.request", "body": rest, "more_body": has_more}, receive)
        scope[VIEWS] = self._views
        scope[BODY] = body
        # After the body, so that a slow one does not outlast a suspension.
        if caller is not None and depends_on_standing(caller, operation):
            caller = await self._admitted(caller)
            scope[WAIT_FOR_REVOCATION] = partial(self._wait_until_refused, caller)
        scope[CALLER] = caller
        ACTOR.set(caller.name if caller else "")
        if operation.compresses and accepts_gzip(headers):
            send = compressing(send)
        with self._stream_slot(operation, caller):
            if operation.served_by == "any_node":
                await self._confirm_token(operation, caller)
                await self._serve_without_log(operation, scope, headers, receive, send)
            else:
                await self._serve_from_log(operation, scope, receive, send, has_started)

    async def _admitted(self, caller: Caller) -> Caller:
        end_date_utc = (await self._standings.admit(caller)).end_date_utc
        if end_date_utc is None:
            return caller
        ends_at_utc = min(end_date_utc, caller.access_ends_at_utc or math.inf)
        return replace(caller, access_ends_at_utc=ends_at_utc, end_date_utc=end_date_utc)

    async def _wait_until_refused(self, caller: Caller) -> None:
        async with trio.open_nursery() as nursery:
            cancel_after(nursery, partial(self._standings.wait_until_refused, caller))
            if caller.digest:
                cancel_after(nursery, partial(self._tokens.wait_for_revocation, caller))

    def _stream_slot(self, operation: Operation, caller: Caller | None) -> AbstractContextManager[None]:
        if self._streams is None or caller is None or not operation.is_stream:
            return nullcontext()
        return self._streams.slot(caller.name, f"streams at {self._node.node_name}")

    async def _confirm_token(self, operation: Operation, caller: Caller | None) -> None:
        """Do not rely on a cached approval for a change that this node makes without the leader."""
        if operation.method == "GET" or caller is None or not caller.digest:
            return
        try:
            await self._tokens.confirm(caller, is_patient=not operation.is_for_outages)
        except Unreachable as error:
            # A caller can cause the second error, and must not gain from that.
            if not operation.is_for_outages or error.code == "too_many_requests":
                raise

    async def _serve_without_log(
        self, operation: Operation, scope: Scope, headers: Headers, receive: Receive, send: Send
    ) -> None:
        if operation.headers == UPLOAD_HEADERS and (target := other_upload_node(self._node, scope, headers)):
            response = await relay_upload(self._node, target, scope, headers)
            await response(scope, receive, send)
        else:
            await _respond(operation, scope, receive, send)

    async def _serve_from_log(
        self, operation: Operation, scope: Scope, receive: Receive, send: Send, has_started: Callable[[], bool]
    ) -> None:
        """Respond from this node's log if that is current enough, and otherwise forward the request."""
        caller: Caller = scope[CALLER]
        if operation.allows_stale and _takes_stale(scope) and self._node.cluster.has_log:
            await catch_up_with_leader(self._node)
            await _respond(operation, scope, receive, _with_age(self._node.cluster.age_seconds, send))
            return
        until = trio.current_time() + ELECTION_SECONDS
        while True:
            try:
                if await self._may_answer(operation, scope):
                    if caller.digest:  # its approval may be cached, or older than a slow body
                        caller_of(caller.digest, self._node)
                    await _respond(operation, scope, receive, send)
                else:
                    require_leader_support(self._node, operation.id, scope[BODY])
                    await self._forward(caller, scope, receive, send)
                return
            except Unreachable as error:
                # Leadership changed before the request took effect, so retry. This node may be the leader now.
                if has_started() or error.code != "no_leader" or PEER_REQUEST in scope:
                    raise
                if trio.current_time() > until or not may_elect(self._node.peers.table()):
                    if operation.served_by != "leader_if_any":
                        raise
                    await _respond(operation, scope, receive, send)
                    return
                await trio.sleep(POLL_SECONDS)

    async def _may_answer(self, operation: Operation, scope: Scope) -> bool:
        """Return whether this node can serve the request itself.

        A read first confirms with a quorum that the local log is current. The leader does too, because it may have been
        replaced without knowing.
        """
        node = self._node
        is_read = scope["method"] in ("GET", "HEAD")
        if not node.cluster.leads and not (node.cluster.has_log and operation.served_by == "log_replica"):
            return False
        if is_read:
            try:
                await node.cluster.read()
            except Unreachable, StorageFailed:
                if PEER_REQUEST in scope:
                    raise
                return False
        return True

    async def _forward(self, caller: Caller, scope: Scope, receive: Receive, send: Send) -> None:
        if PEER_REQUEST in scope:
            raise NoLeader(
                f"{self._node.node_name} is not the leader either, and a request is forwarded only once",
                hint="try again in a few seconds",
            )
        await forward(self._node, scope, scope[BODY], receive, send, caller)


def _notice_headers(caller: Caller | None) -> list[tuple[bytes, bytes]]:
    """Return the headers from which a client warns its user about their credential."""
    if caller is None or caller.job is not None:
        return []
    headers = []
    if caller.has_ignored_token:
        headers.append((TOKEN_HEADER.encode(), IGNORED.encode()))
    if caller.access_ends_at_utc is not None and caller.access_ends_at_utc <= time.time() + NOTICE_SECONDS:
        headers.append((ACCESS_ENDS_HEADER.encode(), b"%d" % caller.access_ends_at_utc))
        if caller.access_ends_at_utc == caller.end_date_utc and caller.role in ROLES_WITH_JOBS:
            headers.append((END_DATE_HEADER.encode(), b"%d" % caller.access_ends_at_utc))
    return headers


def _log_response(scope: Scope, status: int) -> None:
    """Log the route's pattern instead of the path, into which a client may have put a secret by mistake."""
    log.debug("api.responded", method=scope["method"], route=scope.get(_ROUTE, ""), status=status)


def _route(scope: Scope, operations: tuple[Operation, ...]) -> tuple[Operation, dict[str, str]]:
    """Return the request's operation and its path parameters."""
    method = "GET" if scope["method"] == "HEAD" else scope["method"]
    allowed: list[str] = []
    for each in operations:
        if (parameters := each.match(scope["path"])) is not None:
            if each.method == method:
                return each, parameters
            allowed.append(each.method)
    if allowed:
        raise MethodNotAllowed(method[:20], scope["path"][:200], sorted(allowed))
    raise no_such_path(scope["path"])


async def _respond(operation: Operation, scope: Scope, receive: Receive, send: Send) -> None:
    caller: Caller | None = scope[CALLER]
    views: ViewFactory = scope[VIEWS]
    parameters = scope["path_params"]
    if caller and caller.job and operation.served_by != "any_node":
        caller = confirmed(views.node.cluster.state, caller, operation)
        scope = {**scope, CALLER: caller}
    # A node that serves a request from its own knowledge may not know the owner, so those handlers resolve the name.
    if caller and "job" in parameters and operation.served_by != "any_node":
        text = job_for_caller(views.node.cluster.state, caller, operation, parameters["job"])
        scope = {**scope, "path_params": {**parameters, "job": text}}
    response = await operation.respond(Request(scope, receive, send))
    await response(scope, receive, send)


def _takes_stale(scope: Scope) -> bool:
    """Return whether the request has `stale=ok`."""
    given = [pair for pair in scope["query_string"].split(b"&") if pair.partition(b"=")[0] == b"stale"]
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
    """Reject host names other than localhost, to prevent DNS rebinding by a web page. Addresses cannot be rebound."""
    name = host.rsplit(":", 1)[0] if not host.endswith("]") else host
    if name.lower() != "localhost" and not _is_address(name):
        raise InvalidRequest(
            f"the Host header {shown(host)} is not accepted over plain HTTP",
            hint="use the node's IP address or localhost in the URL",
        )


def _is_address(name: str) -> bool:
    try:
        ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True


def _too_large(length: str) -> InvalidRequest:
    return InvalidRequest(
        f"the body has {length} bytes, and the limit is {BODY_BYTES_MAX}",
        hint="put large values into a file and pass its path",
        code="too_large",
    )


def _with_message_put_back(first: Message, receive: Receive) -> Receive:
    """Return `receive` with one message put back."""
    pending = [first]

    async def receive_all() -> Message:
        return pending.pop() if pending else await receive()

    return receive_all


async def _read_body(headers: Headers, receive: Receive, operation: Operation) -> tuple[bytes, bool]:
    """Read the whole body, or at least the first line of a duplex one. Also return whether more follows."""
    parts: list[bytes] = []
    size = 0
    with trio.move_on_after(BODY_SECONDS_MAX):
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise InvalidRequest("the connection closed before the end of the body", hint="send the request again")
            part = message.get("body", b"")
            size += len(part)
            if size > BODY_BYTES_MAX:
                raise _too_large(f"more than {BODY_BYTES_MAX}")
            parts.append(part)
            has_more = message.get("more_body", False)
            if not has_more or (operation.is_duplex and b"\n" in part):
                body = b"".join(parts)
                if body:
                    _check_media_type(
                        headers.get("content-type", ""),
                        BINARY if operation.raw_body == BINARY else "application/json",
                    )
                return body, has_more
    raise InvalidRequest(
        f"the body did not arrive within {BODY_SECONDS_MAX:g}s", hint="send the request again", code="request_timeout"
    )


def _check_media_type(content_type: str, expected: str) -> None:
    """Require the operation's media type. This also prevents cross-site form posts: browsers preflight both types."""
    media_type, _, parameters = content_type.partition(";")
    charset = parameters.strip().lower().removeprefix("charset=").strip('"')
    if media_type.strip().lower() != expected or charset not in ("", "utf-8"):
        raise InvalidRequest(
            f"Content-Type {shown(content_type)} is not supported",
            hint=f"send Content-Type: {expected}",
            code="unsupported_media_type",
        )


async def _refuse(response: Response, scope: Scope, receive: Receive, send: Send) -> None:
    if BODY not in scope and _has_body(Headers(scope=scope)):
        response.headers["Connection"] = "close"  # the rest of the body is unread
    await response(scope, receive, send)


def _has_body(headers: Headers) -> bool:
    return "transfer-encoding" in headers or headers.get("content-length", "0") != "0"
