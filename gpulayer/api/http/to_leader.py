"""What only the leader can answer is passed on to it, once, and its answer streamed back. Also: what this node itself
has to ask another one.

Nothing of an answer is kept here but the part that is on its way: a client that reads slowly slows the other node down,
one that goes away ends its work there.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

import structlog
import trio
from starlette.datastructures import Headers
from starlette.types import Receive, Scope, Send

from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.problems import NotAuthenticated
from gpulayer.core.cluster.applied import counted
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.node_view import NodeSeen, Table
from gpulayer.model.units import format_duration
from gpulayer.wire.api.bodies import error_from_json
from gpulayer.wire.peer.messages import RequestHead

log = structlog.get_logger()

# What the other node's handlers look at. Above all not Authorization: a secret goes no further than where it was sent.
REQUEST_HEADERS = ("accept", "content-type", "idempotency-key", "last-event-id")
RESPONSE_HEADERS = frozenset(
    {
        *("allow", "cache-control", "content-length", "content-type", "location", "retry-after"),
        *("www-authenticate", "x-accel-buffering"),
    }
)
# An election takes a second, and what was asked in it is answered after it.
ELECTION_SECONDS = 5.0
LOOKS_SECONDS = 0.05
REPLACED_LOOKS_SECONDS = 0.1
NOT_LEADING_STATUS = 503
# Of a question of our own. The largest answers are batches of log lines, of a quarter of a megabyte of text.
ANSWER_BYTES_MAX = 16 * 2**20


class NoLeader(Unreachable):
    """Nobody can commit anything now, or say what is committed."""

    default_code = "no_leader"


async def wait_for_leader(node: NodeFacade, *, beside: NodeId | None = None) -> NodeId:
    """Whom to ask for what was agreed; an election is waited for. NoLeader, with what is known, where there is none.
    `beside`: not this one, which was asked and does not lead."""
    with trio.move_on_after(ELECTION_SECONDS):
        while True:
            if node.disowned:
                raise NoLeader(
                    node.disowned,
                    hint="gpulayer leave --stop-all, here, ends what still runs on this host, and the daemon; then the "
                    "command that gpulayer token create --join prints on a member lets it in again",
                )
            seen = node.version_of_view
            leader = node.table().leader
            if leader is not None and leader not in (beside, node.node_id):
                return leader
            if node.leads or not may_elect(node.table()):
                break
            with trio.move_on_after(LOOKS_SECONDS):
                await node.wait_for_change(seen)
    raise _no_leader(node.table())


def may_elect(table: Table) -> bool:
    """Whether it is worth to wait for a leader: not where most voters have long been away."""
    voters = [node for node in table.nodes.values() if node.is_voter]
    away = [node for node in voters if _is_away(node) and node.age_seconds > ELECTION_SECONDS]
    return not voters or 2 * len(away) < len(voters)


def _is_away(node: NodeSeen) -> bool:
    return node.state not in ("alive", "suspect")


def why_no_answer(table: Table, seconds: float) -> str:
    """Of a leader that was waited for so long."""
    return _no_leader(table).message if table.leader is None else f"the leader has not answered for {seconds:g}s"


def _no_leader(table: Table) -> NoLeader:
    voters = [node for node in table.nodes.values() if node.is_voter]
    if not voters:
        return NoLeader(
            "this node does not know yet which node of its cluster leads",
            hint="try again in a few seconds; gpulayer node list shows whom it sees",
        )
    away = [node for node in voters if _is_away(node)]
    told = "; ".join(
        f"{node.name} is {node.state}" + (f": {node.reason}" if node.reason else f" since {_ago(node.age_seconds)}")
        for node in away
    )
    if 2 * len(away) >= len(voters):
        names = ", ".join(node.name for node in away)
        return NoLeader(
            f"nobody leads the cluster: {len(away)} of its {counted(len(voters), 'voter')} "
            f"{'is' if len(away) == 1 else 'are'} away ({told})",
            hint="what runs goes on; gpulayer job endpoints, job logs and job list --stale answer here. See to "
            f"gpulayer up on {names}; if they are gone for good, gpulayer cluster recover goes on without them",
        )
    return NoLeader(
        "nobody leads the cluster just now" + (f" ({told})" if told else ""),
        hint="what runs goes on, and gpulayer job endpoints answers here; try again in a few seconds",
    )


def _ago(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))


async def ask_leader(node: NodeFacade, head: RequestHead) -> bytes:
    """The whole answer to a question of this node's own; raises what the leader says is wrong. Where the role has just
    changed hands, whoever has it now is asked."""
    deadline = trio.current_time() + ELECTION_SECONDS
    asked: NodeId | None = None
    while True:
        leader = await wait_for_leader(node, beside=asked)
        try:
            return await ask_node(node, leader, head)
        except Unreachable as error:
            if error.code != "no_leader" or trio.current_time() > deadline:
                raise
        await trio.sleep(LOOKS_SECONDS)
        # Asked again if it is still the one: it may not know yet that it leads.
        asked = leader if node.leader != leader else None


async def ask_node(node: NodeFacade, asked: NodeId, head: RequestHead) -> bytes:
    """The whole answer; raises what the other node says is wrong, and Unreachable where it says nothing."""
    parts: list[bytes] = []
    size = 0
    async with node.ask(asked, head) as answer:
        async for part in answer.parts():
            size += len(part)
            if size > ANSWER_BYTES_MAX:
                raise Unreachable(
                    f"the answer of {asked} to {head.path} is longer than {ANSWER_BYTES_MAX} bytes", hint="report this"
                )
            parts.append(part)
        status = answer.status
    content = b"".join(parts)
    if status >= 400:
        raise _error_in(content, status)
    return content


def _error_in(content: bytes, status: int) -> GpulayerError:
    try:
        document = json.loads(content)
    except ValueError:
        document = None
    error = error_from_json(document, status)
    return NotAuthenticated(error.message, hint=error.hint, code=error.code) if status == 401 else error


async def pass_on(
    node: NodeFacade, scope: Scope, body: bytes, receive: Receive, send: Send, *, role: str, token_digest: str
) -> None:
    """Answers the request with what the leader answers. Raises NoLeader while nothing has been sent; a stream that
    breaks off there is cut here, so that its client knows that there is more."""
    head = _head(scope, body, role, token_digest)
    failed: GpulayerError | None = None
    has_ended = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_when_gone, receive, nursery.cancel_scope)
        nursery.start_soon(_cancel_when_stopping, scope.get("state", {}), nursery.cancel_scope)
        try:
            has_ended = await _passed_on(node, head, send, nursery)
        except GpulayerError as error:
            failed = error
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed
    if has_ended:
        # Not within the nursery: the server makes a disconnect of it.
        await send({"type": "http.response.body", "body": b"", "more_body": False})


async def _passed_on(node: NodeFacade, head: RequestHead, send: Send, nursery: trio.Nursery) -> bool:
    """To whoever leads; to the next one where it turns out that nothing was begun there. False: it broke off."""
    deadline = trio.current_time() + ELECTION_SECONDS
    asked: NodeId | None = None
    while True:
        leader = await wait_for_leader(node, beside=asked)
        try:
            return await _relay(node, leader, head, send, nursery)
        except Unreachable as error:
            if (error.code == "no_answer" and not _may_be_repeated(head)) or trio.current_time() > deadline:
                raise _not_passed_on(node.table(), leader, error) from error
            # It was not even asked, or says that it leads no more, or it does no harm to ask twice.
            asked = leader
            await trio.sleep(LOOKS_SECONDS)
            if node.table().leader == leader:
                asked = None


def _may_be_repeated(head: RequestHead) -> bool:
    """Whether it is all the same if it was done already: a read, or a submit whose first answer is kept by its key."""
    has_key = any(name == "idempotency-key" for name, _ in head.headers)
    return head.method in ("GET", "HEAD") or head.path == "/v1/cluster/backup" or (has_key and head.path == "/v1/jobs")


async def _relay(node: NodeFacade, leader: NodeId, head: RequestHead, send: Send, nursery: trio.Nursery) -> bool:
    """All but the last chunk. False where the answer broke off; Unreachable where it did not even begin."""
    has_started = trio.Event()
    waiting = trio.CancelScope()
    nursery.start_soon(_give_up_when_replaced, node, leader, has_started, waiting)
    try:
        with waiting:
            async with node.ask(leader, head) as answer:
                if answer.status == NOT_LEADING_STATUS and ("x-gpulayer-leads", "no") in answer.headers:
                    raise Unreachable("it does not lead any more", code="no_leader")
                kept = [
                    (key.encode(), value.encode("latin-1")) for key, value in answer.headers if key in RESPONSE_HEADERS
                ]
                start = {"type": "http.response.start", "status": answer.status, "headers": kept}
                # What comes whole is told once it is here: until then it can be asked again elsewhere.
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
        raise _replaced()
    return True


def _begin(has_started: trio.Event, waiting: trio.CancelScope) -> None:
    """From here on the answer is this one. It may have come in the moment in which it was given up."""
    if waiting.cancel_called:
        raise _replaced()
    has_started.set()


def _replaced() -> Unreachable:
    return Unreachable("another node leads since it was asked", code="no_answer")


async def _give_up_when_replaced(
    node: NodeFacade, leader: NodeId, has_started: trio.Event, waiting: trio.CancelScope
) -> None:
    """A host without power answers nothing, not even that it is gone."""
    while not has_started.is_set():
        with trio.move_on_after(REPLACED_LOOKS_SECONDS):
            await has_started.wait()
        if not has_started.is_set() and node.leader not in (leader, None):
            waiting.cancel()
            return


def _not_passed_on(table: Table, leader: NodeId, error: Unreachable) -> Unreachable:
    seen = table.nodes.get(leader)
    name = seen.name if seen is not None else leader
    if error.code == "no_answer":
        return Unreachable(
            f"{name}, which leads the cluster, went away before it had answered",
            hint="it may have done what was asked; look before you ask again",
            code="no_answer",
        )
    said = f", heard last {_ago(seen.age_seconds)} ago" if seen is not None and seen.age_seconds >= 1 else ""
    return NoLeader(
        f"{name}, which leads the cluster, cannot be reached{said}: {error.message}",
        hint=f"see to gpulayer up on {name}, and that its peer port is open to this node",
    )


def _head(scope: Scope, body: bytes, role: str, token_digest: str) -> RequestHead:
    headers = Headers(scope=scope)
    return RequestHead(
        method=scope["method"],
        path=scope["raw_path"].decode("ascii"),
        query=scope["query_string"].decode("latin-1"),
        headers=tuple((key, value) for key in REQUEST_HEADERS for value in headers.getlist(key)),
        role=role,
        token_digest=token_digest,
        body=body,
    )


async def _cancel_when_gone(receive: Receive, cancel_scope: trio.CancelScope) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
    cancel_scope.cancel()


async def _cancel_when_stopping(state: Mapping[str, trio.Event], cancel_scope: trio.CancelScope) -> None:
    shutdown = state.get("shutdown")
    if shutdown is not None:
        await shutdown.wait()
        cancel_scope.cancel()
