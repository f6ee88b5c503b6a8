"""Declare a call between daemons once, on its handler, and make it on one node, on several, or on the leader.

    @peer_call("retention/job-sizes")
    async def job_sizes(node: NodeFacade, jobs: list[JobId]) -> dict[JobId, int]:
        return await node.disk.bytes_of_jobs(jobs)

    answers = await job_sizes.on_each(node, dict.fromkeys(nodes_that_are(node, "alive"), jobs))

The handler's annotations are the types of the request and of the response, which travel as JSON. A call on the own node
runs the handler directly. List the handler's module in operation_table.py, so that the other nodes can reach it.

The previous release makes and serves these calls too, so a call's path and bytes must not change.
"""

import json
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple, cast, get_type_hints
from urllib.parse import urlencode

import msgspec
import trio
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.problems import BINARY, JSON
from gpulayer.api.http.to_leader import ask_leader, ask_node, own_request
from gpulayer.model.errors import GpulayerError, InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.wire.api.fields import dump_structs
from gpulayer.wire.peer.messages import RequestHead

LOCAL_PREFIX = "/v1/local/"
PEER_SECONDS_MAX = 8.0
# A suspect node is probably down, so a user waits only this long for it.
SUSPECT_SECONDS_MAX = 0.4
NODES_AT_A_TIME_MAX = 64
# In a path, it stands for the request, which is then a string.
_KEY = "{key}"
_SEE_NODES = "see gpulayer node list"


class Done(msgspec.Struct, frozen=True):
    """The response of a call that has nothing to report."""


class Answers[Answer](NamedTuple):
    """Every node that was asked is in one of the two. A node with an error may have files, and may have acted."""

    found: dict[NodeId, Answer]
    errors: dict[NodeId, GpulayerError]

    def require(self, node: NodeId) -> None:
        if node in self.errors:
            raise self.errors[node]


@dataclass(frozen=True)
class PeerCall[Question, Answer]:
    handler: Callable[[NodeFacade, Question], Awaitable[Answer]]
    path: str
    method: Literal["GET", "POST", "DELETE"] = "POST"
    """Only POST has a body. The others send their request in the path or, if it is a Struct, as the query."""
    is_for_leader: bool = False
    seconds: float = PEER_SECONDS_MAX
    """How long to wait for another node. `on_leader` has no limit of its own."""
    is_patient: bool = True
    """If not, the wait ends soon after the node has become suspect."""
    asks_dead_nodes: bool = False
    """If not, a call on a node that gossip knows to be down fails at once."""
    media_type: str = BINARY
    request_key: str = ""
    """If set, the body is an object with the request under this key."""
    response_key: str = ""

    async def on(self, node: NodeFacade, asked: NodeId, question: Question) -> Answer:
        """Make the call on one node. The own one has no time limit. Raises the handler's error, or Unreachable."""
        if asked == node.node_id:
            return await self.handler(node, question)
        if not self.asks_dead_nodes:
            _require_up(node, asked)
        result: bytes | GpulayerError = _too_slow(self.seconds)

        async def give_up_if_suspect() -> None:
            nonlocal result
            result = await _wait_until_suspect(node, asked)
            nursery.cancel_scope.cancel()

        with trio.move_on_after(self.seconds):
            async with trio.open_nursery() as nursery:
                if not self.is_patient:
                    nursery.start_soon(give_up_if_suspect)
                try:
                    result = await ask_node(node.peers, asked, self.head(question))
                except GpulayerError as error:
                    result = error  # raised below, outside the nursery's exception group
                nursery.cancel_scope.cancel()
        if isinstance(result, GpulayerError):
            raise result
        return self._answer_in(result)

    async def on_each(
        self, node: NodeFacade, questions: Mapping[NodeId, Question], *, within_seconds: float = math.inf
    ) -> Answers[Answer]:
        """Make the call on several nodes at once. `within_seconds` bounds the whole, including the own node."""
        found: dict[NodeId, Answer] = {}
        errors: dict[NodeId, GpulayerError] = {}
        # A node that waited for its turn until the end would never get the request.
        limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX if within_seconds == math.inf else math.inf)

        async def ask(asked: NodeId) -> None:
            try:
                async with limit:
                    found[asked] = await self.on(node, asked, questions[asked])
            except GpulayerError as error:
                errors[asked] = error
            except OSError as error:  # on another node, it would have become an error response
                errors[asked] = StorageFailed(str(error), hint=f"check the disk of {node.node_name}")

        with trio.move_on_after(within_seconds):
            async with trio.open_nursery() as nursery:
                for asked in questions:
                    nursery.start_soon(ask, asked)
        late = questions.keys() - found.keys() - errors.keys()
        return Answers(found, errors | dict.fromkeys(late, _too_slow(within_seconds)))

    async def on_leader(self, node: NodeFacade, question: Question) -> Answer:
        """Make the call on the leader, after an election if necessary. Raises the handler's error, or Unreachable."""
        if not node.cluster.leads:
            try:
                return self._answer_in(await ask_leader(node, self.head(question)))
            except Unreachable as error:
                has_won_election = error.code == "no_leader" and node.cluster.leads
                if not has_won_election:
                    raise
        if self.method == "GET":
            await node.cluster.read()  # as application.py does for another node: the leader may have been replaced
        return await self.handler(node, question)

    def head(self, question: Question) -> RequestHead:
        if self.method == "POST":
            body = dump_structs({self.request_key: question} if self.request_key else question)
            return own_request("POST", self.path, body, media_type=self.media_type)
        if _KEY in self.path:
            return own_request(self.method, self.path.format(key=question))
        return own_request(self.method, self.path, query=urlencode(msgspec.to_builtins(question) or {}))

    async def serve(self, node: NodeFacade, request: Request, body: bytes) -> object:
        """Run the handler for another node, and return the document of the response."""
        try:
            question = self._question_in(request, body)
        except (ValueError, LookupError, TypeError) as error:
            raise InvalidRequest(f"malformed peer request: {error!s:.80}", hint="upgrade the older node") from None
        answer = await self.handler(node, question)
        return {self.response_key: answer} if self.response_key else answer

    def _question_in(self, request: Request, body: bytes) -> Question:
        kind, _ = self.types
        if self.method == "POST":
            return cast(Question, _decoded(body, self.request_key, kind))
        given = request.path_params.get("key") or dict(request.query_params) or None
        return cast(Question, msgspec.convert(given, kind, strict=False))

    def _answer_in(self, body: bytes) -> Answer:
        _, kind = self.types
        try:
            return cast(Answer, _decoded(body, self.response_key, kind))
        except (ValueError, LookupError, TypeError) as error:
            raise Unreachable("its response is malformed", hint="upgrade the older node") from error

    @cached_property
    def types(self) -> tuple[Any, Any]:
        """The types of the request and of the response."""
        _, question, answer = get_type_hints(self.handler, include_extras=True).values()
        return question, answer


class _Declaration:
    """The decorator that `peer_call` returns. It is a class, so that mypy infers the types from the handler."""

    def __init__(self, details: dict[str, Any]) -> None:
        self._details = details

    def __call__[Question, Answer](
        self, handler: Callable[[NodeFacade, Question], Awaitable[Answer]]
    ) -> PeerCall[Question, Answer]:
        return PeerCall(handler, **self._details)


def peer_call(name: str, **details: Any) -> _Declaration:
    """Declare a handler as a call. `name` is its path below /v1/local, and `details` are further fields of PeerCall."""
    return _Declaration({"path": LOCAL_PREFIX + name, **details})


# Declares a call for which a user waits. Its body is {"of": REQUEST}.
urgent_call = partial(peer_call, is_patient=False, media_type=JSON, request_key="of")


def nodes_that_are(node: NodeFacade, *states: str) -> list[NodeId]:
    """Return this node, and the others that gossip sees in one of these states."""
    return [each.id for each in node.peers.table().nodes.values() if each.is_self or each.state in states]


def _decoded(body: bytes, key: str, kind: Any) -> object:
    document = json.loads(body)  # msgspec's parser refuses the lone surrogate of a file name that is not UTF-8
    return msgspec.convert(document[key] if key else document, kind, str_keys=True)


def _require_up(node: NodeFacade, asked: NodeId) -> None:
    seen = node.peers.table().nodes.get(asked)
    if seen is None:
        raise Unreachable("it is no longer a member of the cluster", hint="gpulayer node list shows the nodes")
    if seen.state not in ("alive", "suspect"):
        raise Unreachable("it has left" if seen.state == "left" else f"it is {seen.state_text}", hint=_SEE_NODES)


async def _wait_until_suspect(node: NodeFacade, asked: NodeId) -> Unreachable:
    while True:
        await trio.sleep(SUSPECT_SECONDS_MAX)
        seen = node.peers.table().nodes.get(asked)
        if seen is not None and seen.state != "alive":
            return Unreachable(f"it is {seen.state_text}", hint=_SEE_NODES)


def _too_slow(seconds: float) -> Unreachable:
    return Unreachable(f"no response within {seconds:g}s", hint=_SEE_NODES)
