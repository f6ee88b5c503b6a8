"""Forward requests to the leader, at most one hop, and send this node's own requests to other nodes.

Forwarded responses are not buffered: a slow client slows the leader's handler, and a disconnect cancels it.

For example, a submit reaches gpu2, which does not lead. `forward` sends it to the leader with the caller's identity.
If that leader dies before it responds, the request is repeated at the next one, but only if it has an Idempotency-Key.
Otherwise the job could be submitted twice. `ask_leader` and `ask_node` are for a node's own requests, and return whole
bodies. peer_calls.py adds their types.
"""

import json

import structlog
import trio
from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.peers import Peers
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.cancellation import cancel_with_request
from gpulayer.api.http.problems import JSON, NotAuthenticated
from gpulayer.core.diagnosis.outage import hosts_to_switch_on
from gpulayer.core.fair_slots import LIMIT_CODE
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.units import counted, format_duration
from gpulayer.wire.api.errors import error_from_json
from gpulayer.wire.peer.messages import RequestHead

log = structlog.get_logger()

# The headers that handlers read. Authorization is never forwarded.
REQUEST_HEADERS = ("accept", "content-type", "gpulayer-git", "idempotency-key", "last-event-id")
RESPONSE_HEADERS = frozenset(
    {
        *("allow", "cache-control", "content-length", "content-type", "location", "retry-after"),
        *("gpulayer-version", "www-authenticate", "x-accel-buffering"),
    }
)
# An election takes about a second. Requests that arrive during one wait for its result.
ELECTION_SECONDS = 5.0
POLL_SECONDS = 0.05
REPLACED_POLL_SECONDS = 0.1
NOT_LEADING_STATUS = 503
# Bounds responses to this node's own requests. The largest are log batches with 256 KiB of text.
ANSWER_BYTES_MAX = 16 * 2**20


class NoLeader(Unreachable):
    """No node can commit or confirm a read at the moment."""

    default_code = "no_leader"


async def wait_for_leader(node: NodeFacade, *, beside: NodeId | None = None) -> NodeId:
    """Return the leader, other than `beside`, waiting for an election if necessary. Raises NoLeader."""
    with trio.move_on_after(ELECTION_SECONDS):
        while True:
            if node.lifecycle.removal_notice:
                raise NoLeader(
                    node.lifecycle.removal_notice,
                    hint=(
                        "run gpulayer leave --stop-all on this host; to rejoin, run the command that gpulayer token "
                        "create --join prints on a member"
                    ),
                )
            seen = node.changes.version
            leader = node.peers.table().leader
            if leader is not None and leader not in (beside, node.node_id):
                return leader
            if node.cluster.leads or not may_elect(node.peers.table()):
                break
            node.peers.search_for_leader()
            with trio.move_on_after(POLL_SECONDS):
                await node.changes.wait(seen)
    raise _no_leader(node.peers.table())


def may_elect(table: Table) -> bool:
    """Return whether an election can succeed, which it cannot if quorum has been lost for some time."""
    voters = [node for node in table.nodes.values() if node.is_voter]
    away = [node for node in voters if _is_away(node) and node.age_seconds > ELECTION_SECONDS]
    return not voters or 2 * len(away) < len(voters)


def _is_away(node: NodeView) -> bool:
    return node.state not in ("alive", "suspect")


def why_no_answer(table: Table, seconds: float) -> str:
    """Explain why a request to the leader timed out after `seconds`."""
    return _no_leader(table).message if table.leader is None else f"the leader has not responded for {seconds:g}s"


def why_no_leader(table: Table) -> str:
    """Explain why this node responds in place of the leader."""
    leader = table.nodes.get(table.leader) if table.leader not in (None, table.seen_by) and table.leader else None
    return _no_leader(table).message if leader is None else f"the leader {leader.name} cannot be reached"


def _no_leader(table: Table) -> NoLeader:
    voters = [node for node in table.nodes.values() if node.is_voter]
    if not voters:
        return NoLeader(
            "this node does not know the cluster's leader yet",
            hint="try again in a few seconds; gpulayer node list shows the nodes that it sees",
        )
    away = [node for node in voters if _is_away(node)]
    if switch_on := hosts_to_switch_on(away, len(voters)):
        shutdowns = "; ".join(f"{node.name} was {node.reason}" for node in away)
        return NoLeader(f"the cluster has lost quorum: {shutdowns}", hint=switch_on)
    absences = "; ".join(
        f"{node.name} is {node.state}" + (f": {node.reason}" if node.reason else f" for {_ago(node.age_seconds)}")
        for node in away
    )
    if 2 * len(away) >= len(voters):
        names = ", ".join(node.name for node in away)
        return NoLeader(
            f"the cluster has lost quorum: {len(away)} of {counted(len(voters), 'voter')} "
            f"{'is' if len(away) == 1 else 'are'} down ({absences})",
            hint=(
                f"start gpulayer up on {names}, or run gpulayer cluster recover if they are permanently gone. "
                "Replicas keep running, and job endpoints, job logs and job list --stale still work"
            ),
        )
    return NoLeader(
        "the cluster has no leader at the moment" + (f" ({absences})" if absences else ""),
        hint="try again in a few seconds; replicas keep running, and gpulayer job endpoints still works",
    )


def _ago(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))


def own_request(
    method: str, path: str, body: bytes = b"", *, query: str = "", media_type: str = JSON, user: str = ""
) -> RequestHead:
    """Return a request that this node sends with its own rights. `user` only names the person for whom it acts."""
    headers = (("content-type", media_type),) if body else ()
    return RequestHead(method=method, path=path, query=query, headers=headers, role="node", body=body, user=user)


async def ask_leader(node: NodeFacade, head: RequestHead, *, is_patient: bool = False) -> bytes:
    """Send a request to the leader, following a change of leadership. Returns the body, or raises its error.

    By default, the request is repeated only after a `no_leader` error. With `is_patient`, it is also repeated if the
    leader dies or is replaced before it responds, so it must be idempotent.
    """
    deadline = trio.current_time() + ELECTION_SECONDS
    asked: NodeId | None = None
    while True:
        leader = await wait_for_leader(node, beside=asked)
        try:
            if is_patient:
                return await _ask_until_replaced(node, leader, head)
            return await ask_node(node.peers, leader, head)
        except Unreachable as error:
            may_retry = error.code != LIMIT_CODE if is_patient else error.code == "no_leader"
            if not may_retry or trio.current_time() > deadline:
                raise
        await trio.sleep(POLL_SECONDS)
        # Retry the same node if it is still the known leader: it may not have taken office yet.
        asked = leader if node.cluster.leader != leader else None


async def _ask_until_replaced(node: NodeFacade, leader: NodeId, head: RequestHead) -> bytes:
    failure: GpulayerError = _leader_changed_error()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_give_up_when_replaced, node, leader, trio.Event(), nursery.cancel_scope)
        try:
            return await ask_node(node.peers, leader, head)
        except GpulayerError as error:
            failure = error
        finally:
            nursery.cancel_scope.cancel()
    raise failure


async def ask_node(peers: Peers, asked: NodeId, head: RequestHead) -> bytes:
    """Send a request to a node. Returns the body, or raises its error or Unreachable."""
    parts: list[bytes] = []
    size = 0
    async with peers.ask(asked, head) as answer:
        async for part in answer.parts():
            size += len(part)
            if size > ANSWER_BYTES_MAX:
                raise Unreachable(
                    f"the response of {asked} to {head.path} exceeds {ANSWER_BYTES_MAX} bytes",
                    hint="report this as a bug",
                )
            parts.append(part)
        status = answer.status
    content = b"".join(parts)
    if status >= 400:
        raise error_in(content, status)
    return content


def error_in(content: bytes, status: int) -> GpulayerError:
    try:
        document = json.loads(content)
    except ValueError:
        document = None
    error = error_from_json(document, status)
    return (
        NotAuthenticated(error.message, hint=error.hint, code=error.code, field=error.field) if status == 401 else error
    )


async def forward(node: NodeFacade, scope: Scope, body: bytes, receive: Receive, send: Send, caller: Caller) -> None:
    """Forward a request and stream the response back, cut if the leader's is. Raises only before sending."""
    head = _head(scope, body, caller)
    failed: GpulayerError | None = None
    has_ended = False
    async with trio.open_nursery() as nursery:
        cancel_with_request(nursery, scope, receive)
        try:
            has_ended = await _forward_with_retries(node, head, send, nursery)
        except GpulayerError as error:
            failed = error
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed
    if has_ended:
        # Send this outside the nursery, because the server turns it into a disconnect.
        await send({"type": "http.response.body", "body": b"", "more_body": False})


async def _forward_with_retries(node: NodeFacade, head: RequestHead, send: Send, nursery: trio.Nursery) -> bool:
    """Relay the request, retrying at the next leader where that is safe. Returns False if the response was cut."""
    deadline = trio.current_time() + ELECTION_SECONDS
    asked: NodeId | None = None
    while True:
        leader = await wait_for_leader(node, beside=asked)
        try:
            return await _relay(node, leader, head, send, nursery)
        except Unreachable as error:
            if (error.code == "no_answer" and not _may_be_repeated(head)) or trio.current_time() > deadline:
                raise _forwarding_error(node.peers.table(), leader, error) from error
            # The request was not sent, was refused by a former leader, or is idempotent.
            asked = leader
            await trio.sleep(POLL_SECONDS)
            if node.peers.table().leader == leader:
                asked = None


def _may_be_repeated(head: RequestHead) -> bool:
    """Return whether the request is idempotent: a read, or a submit with an idempotency key."""
    has_key = any(name == "idempotency-key" for name, _ in head.headers)
    is_submit = head.path in ("/v1/jobs", "/v1/runs")
    return head.method in ("GET", "HEAD") or head.path == "/v1/cluster/backup" or (has_key and is_submit)


async def _relay(node: NodeFacade, leader: NodeId, head: RequestHead, send: Send, nursery: trio.Nursery) -> bool:
    """Relay all but the final chunk. Returns False if the response was cut; raises Unreachable if it never began."""
    has_started = trio.Event()
    waiting = trio.CancelScope()
    nursery.start_soon(_give_up_when_replaced, node, leader, has_started, waiting)
    try:
        with waiting:
            async with node.peers.ask(leader, head) as answer:
                if answer.status == NOT_LEADING_STATUS and ("x-gpulayer-leads", "no") in answer.headers:
                    raise Unreachable("it is no longer the leader", code="no_leader")
                kept = [
                    (key.encode(), value.encode("latin-1")) for key, value in answer.headers if key in RESPONSE_HEADERS
                ]
                start = {"type": "http.response.start", "status": answer.status, "headers": kept}
                # Hold back a fixed-length response until its body arrives, so that a retry stays possible.
                is_whole = any(name == b"content-length" for name, _ in kept)
                if not is_whole:
                    _begin(has_started, waiting)
                    await send(start)
                async for part in answer.parts():
                    if not has_started.is_set():
                        _begin(has_started, waiting)
                        await send(start)
                    if part:
                        await send({"type": "http.response.body", "body": part, "more_body": True})
    except Unreachable as error:
        if not has_started.is_set():
            raise
        log.warning("api.stream_cut", path=head.path, reason=str(error))
        return False
    finally:
        is_replaced = waiting.cancelled_caught
        has_started.set()
    if is_replaced:
        raise _leader_changed_error()
    return True


def _begin(has_started: trio.Event, waiting: trio.CancelScope) -> None:
    """Commit to this response, unless the wait for it was cancelled at the same moment."""
    if waiting.cancel_called:
        raise _leader_changed_error()
    has_started.set()


def _leader_changed_error() -> Unreachable:
    return Unreachable("the leader changed during the request", code="no_answer")


async def _give_up_when_replaced(
    node: NodeFacade, leader: NodeId, has_started: trio.Event, waiting: trio.CancelScope
) -> None:
    """Cancel the wait when another node becomes leader, because a host without power never resets the connection."""
    while not has_started.is_set():
        with trio.move_on_after(REPLACED_POLL_SECONDS):
            await has_started.wait()
        if not has_started.is_set() and node.cluster.leader not in (leader, None):
            waiting.cancel()
            return


def _forwarding_error(table: Table, leader: NodeId, error: Unreachable) -> Unreachable:
    if error.code == LIMIT_CODE:
        return Unreachable(error.message, hint=error.hint, code=LIMIT_CODE)
    seen = table.nodes.get(leader)
    name = seen.name if seen is not None else leader
    if error.code == "no_answer":
        return Unreachable(
            f"the leader {name} became unreachable before it responded",
            hint="the request may still commit; check its result before retrying",
            code="no_answer",
        )
    last_seen = f" (last seen {_ago(seen.age_seconds)} ago)" if seen is not None and seen.age_seconds >= 1 else ""
    return NoLeader(
        f"cannot reach the leader {name}{last_seen}: {error.message}",
        hint=f"check that gpulayer up runs on {name} and that this node can reach its peer port",
    )


def _head(scope: Scope, body: bytes, caller: Caller) -> RequestHead:
    """A token is forwarded as its digest. A caller without one came through a unix socket."""
    headers = Headers(scope=scope)
    if caller.job:
        role = "job"
    elif caller.digest:
        role = "token"
    else:
        role = caller.role
    return RequestHead(
        method=scope["method"],
        path=scope["raw_path"].decode("ascii"),
        query=scope["query_string"].decode("latin-1"),
        headers=tuple((key, value) for key in REQUEST_HEADERS for value in headers.getlist(key)),
        role=role,
        job_has_account=caller.job_has_account,
        job_attempt=str(caller.job or ""),
        token_digest=caller.digest,
        user="" if caller.digest else caller.name,
        body=body,
    )
