"""Declare an API operation once, on its handler. The router and the OpenAPI document are derived from the declarations.

    @operation("POST", "/v1/jobs/{job}/scale", role="submit", status=202, errors=(404, 409))
    async def scale(request: Request, body: ScaleBody) -> ScaledJson:
        '''Change a service's number of replicas.'''

The handler's name is the operation id, and the first line of its docstring is the summary. Its optional `query` and
`body` parameters are Structs, parsed before it is called. Its return type is the JSON response. A handler that returns
a Response declares `responses` itself.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from types import ModuleType
from typing import Any, Literal, get_type_hints

from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import compile_path

from gpulayer.api.http.peer_calls import PeerCall
from gpulayer.api.http.request_context import body_of, json_response, node_of
from gpulayer.model.state.cluster import Role
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.request_structs import NothingBody, parse_body, parse_query

type Access = Role | Literal["public", "peer", "job"]
"""The least role of a token. `public` needs no token. `peer` is only for other nodes, and `job` for jobs' sockets."""
type Users = Literal[
    "none",
    "own",  # only on a `{job}` of their own
    "all",  # the handler leaves out what belongs to others
]
"""How the role `user` may use an operation."""
type Jobs = Literal[
    "none",
    "self",  # only with its own id as `{job}`
    "siblings",  # only on the batch jobs of its owner and account; without a `{job}`, it shows no other job
]
"""How a job may use an operation through its socket, whatever the role of its owner."""
type ServedBy = Literal[
    "leader",  # other nodes forward the request
    "any_node",  # from its own knowledge, without the log
    "log_replica",  # any node with the log, once that is current; at once with ?stale=ok
    "leader_unless_stale",  # needs replica statuses, which the leader learns first (docs/contributing/decisions/0028)
    "leader_if_any",  # without a leader, the receiving node responds with what it knows
]
type Handler = Callable[..., Awaitable[Any]]


class Content(Struct, frozen=True, kw_only=True):
    """The forms that one response can take."""

    json: Any = None
    """The type of a JSON body, or a tuple of alternatives."""
    stream: Any = None
    """The type of each document of an NDJSON or SSE stream."""
    text: str = ""
    """The media type of a text body."""
    headers: tuple[str, ...] = ()
    description: str = ""


@dataclass(frozen=True)
class Operation:
    method: Literal["GET", "POST", "DELETE"]
    path: str
    role: Access
    handler: Handler
    users: Users = "none"
    consumers: bool = False
    """The role `consumer` may call it. The handler then returns only what belongs to the caller."""
    agents: bool = False
    """An agent may call it, although it neither only reads nor concerns a `{job}` of its own."""
    jobs: Jobs = "none"
    served_by: ServedBy = "leader"
    status: int = 200
    responses: Mapping[int, Content] = field(default_factory=dict)
    errors: tuple[int, ...] = ()
    """Error statuses in addition to those that any request may get."""
    headers: Mapping[str, Json] = field(default_factory=dict)
    """The schemas of the request headers that the handler reads."""
    raw_body: str = ""
    """The name of the body's schema, if the handler parses the body itself; BINARY if it is not JSON."""
    ignores_query: bool = False
    compresses: bool = False
    """Compress the response for a client that accepts gzip."""
    is_duplex: bool = False
    """The JSON body is one line, after which the handler reads the rest (model/jobs/replicas/session.py)."""
    is_for_outages: bool = False
    """Without a leader, accept a token that was valid recently, although the request is not a read."""

    @property
    def id(self) -> str:
        return self.handler.__name__

    @property
    def is_open_to_agents(self) -> bool:
        only_reads = self.method == "GET" and self.role == "read" and self.users == "all"
        return self.agents or only_reads or self.users == "own"

    @property
    def allows_stale(self) -> bool:
        return self.served_by in ("log_replica", "leader_unless_stale")

    @cached_property
    def is_stream(self) -> bool:
        """Whether a request may stay open for as long as its client likes."""
        return self.is_duplex or any(content.stream is not None for content in self.responses.values())

    @cached_property
    def types(self) -> Mapping[str, Any]:
        """The handler's `query`, `body` and `return` types."""
        has_body = self.method == "POST" and not self.raw_body
        return {"query": NothingBody, "body": NothingBody if has_body else None, **self._hints}

    @cached_property
    def _hints(self) -> Mapping[str, Any]:
        return get_type_hints(self.handler, include_extras=True)

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return compile_path(self.path)[0]

    def match(self, path: str) -> dict[str, str] | None:
        """Return the path parameters, or None if this operation has another path."""
        found = self._pattern.match(path)
        return None if found is None else found.groupdict()

    async def respond(self, request: Request) -> Response:
        """Parse the request, call the handler and encode its result."""
        parsed = {}
        if not self.ignores_query:
            given = request.query_params.multi_items() if request.scope["query_string"] else ()
            pairs = [pair for pair in given if pair[0] != "stale" or not self.allows_stale]
            parsed["query"] = parse_query(self.types["query"], pairs)
        if self.types["body"] is not None:
            parsed["body"] = parse_body(self.types["body"], body_of(request))
        result = await self.handler(request, **{name: parsed[name] for name in parsed if name in self._hints})
        return result if isinstance(result, Response) else json_response(result, self.status)


def operation(
    method: Literal["GET", "POST", "DELETE"], path: str, *, role: Access, **details: Any
) -> Callable[[Handler], Operation]:
    """Declare a handler as an operation. `details` are further fields of Operation."""
    return lambda handler: Operation(method, path, role, handler, **details)


def operations_in(*modules: object) -> tuple[Operation, ...]:
    return tuple(each for module in modules for each in vars(module).values() if isinstance(each, Operation))


def calls_in(*modules: ModuleType) -> tuple[Operation, ...]:
    """Return the operations that serve the calls which these modules declare."""
    calls = ((each, module) for module in modules for each in vars(module).values() if isinstance(each, PeerCall))
    return tuple(_operation_for(call) for call, module in calls if call.handler.__module__ == module.__name__)


def _operation_for(call: PeerCall[Any, Any]) -> Operation:
    async def serve(request: Request) -> object:
        return await call.serve(node_of(request), request, body_of(request))

    serve.__name__ = f"peer_{call.handler.__name__}"
    served_by: ServedBy = "leader" if call.is_for_leader else "any_node"
    return Operation(
        call.method, call.path, "peer", serve, served_by=served_by, raw_body=call.media_type, ignores_query=True
    )
