"""List, set, test and remove the destinations of notifications."""

from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.core.cluster.commands import Announce, RemoveDestination, SetDestination
from gpulayer.model.errors import NotFound
from gpulayer.model.state.notification import TEST, Destination, Outbox
from gpulayer.wire.api.description import DestinationRequestBody
from gpulayer.wire.api.fields import nearest, shown
from gpulayer.wire.api.responses.administration import DestinationJson, DestinationsJson


@operation("GET", "/v1/notifications", role="read", users="all")
async def destinations(request: Request) -> DestinationsJson:
    """List the destinations, without their URLs."""
    node = node_of(request)
    return {"destinations": [_document(node, each) for _, each in sorted(node.cluster.state.destinations.items())]}


@operation("POST", "/v1/notifications/{destination}", role="admin", errors=(404, 409, 507))
async def set_destination(request: Request, body: DestinationRequestBody) -> DestinationJson:
    """Create or replace a destination. What waits for it is kept."""
    node = node_of(request)
    made = body.named(request.path_params["destination"], caller_of_request(request).name)
    await node.cluster.propose(SetDestination(destination=made))
    return _document(node, made)


@operation("POST", "/v1/notifications/{destination}/test", role="admin", status=202, errors=(404, 409, 507))
async def test_destination(request: Request) -> DestinationJson:
    """Queue a test event for a destination, and try to deliver it at once."""
    node = node_of(request)
    found = _named(request)
    await node.cluster.propose(
        Announce(kind=TEST, text=f"a test of the destination {found.name}", destination=found.name)
    )
    node.cluster.deliver_now(found.name)
    return _document(node, found)


@operation(
    "DELETE", "/v1/notifications/{destination}", role="admin", responses={204: Content()}, errors=(404, 409, 507)
)
async def remove_destination(request: Request) -> Response:
    """Remove a destination, and what waits for it."""
    await node_of(request).cluster.propose(RemoveDestination(name=_named(request).name))
    return Response(status_code=204)


def _named(request: Request) -> Destination:
    name = request.path_params["destination"]
    known = node_of(request).cluster.state.destinations
    if name not in known:
        hint = nearest(name, known) if known else "create one with gpulayer notification set"
        raise NotFound(f"there is no destination {shown(name)}", hint=hint)
    return known[name]


def _document(node: NodeFacade, destination: Destination) -> DestinationJson:
    outbox = node.cluster.state.outboxes.get(destination.name, Outbox())
    return {
        "name": destination.name,
        "format": destination.format,
        "events": list(destination.events),
        "pending": len(outbox.notices) + sum(outbox.omitted.values()),
        "delivered_at_utc": outbox.delivered_at_utc or None,
        "problem": node.cluster.delivery_problem(destination.name) or None,
    }
