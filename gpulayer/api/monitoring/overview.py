"""Stream an overview of all nodes, GPUs and jobs. All readers of a daemon share one computation."""

from collections.abc import AsyncIterator, Sequence
from time import thread_time
from weakref import WeakKeyDictionary

import trio
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.ndjson import Follow, Item, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import ViewFactory, caller_of_request, views_of
from gpulayer.api.http.to_leader import NoLeader
from gpulayer.api.overview_builder import OverviewBuilder
from gpulayer.wire.api.overview import OverviewJson, changes, for_user

# A document is sent at least this often, so that a reader notices a silent node. It also carries the GPUs' use.
HEARTBEAT_SECONDS = 2.0
# After a computation, the next one waits this many times its duration, within the limits.
PAUSE_FACTOR = 40.0
PAUSE_SECONDS_MIN = 0.5
PAUSE_SECONDS_MAX = 1.0


class _Query(Struct, frozen=True):
    follow: Follow = False


class _SharedOverview:
    """The latest overview of one daemon. It is computed only when a reader asks for it."""

    def __init__(self) -> None:
        self._builder = OverviewBuilder()
        self._lock = trio.Lock()
        self._latest: OverviewJson | None = None
        self._previous: OverviewJson | None = None
        self._last_change: tuple[OverviewJson, Item] | None = None
        self._version = -1
        self._pause_until = self._expires_at = 0.0

    async def latest(self, views: ViewFactory, *, may_lag: bool) -> OverviewJson:
        async with self._lock:
            now, has_changed = trio.current_time(), views.node.changes.version != self._version
            is_paused = may_lag and now < self._pause_until
            if self._latest is None or now >= self._expires_at or (has_changed and not is_paused):
                began, current = thread_time(), views.now()
                made = await self._builder.build(current)
                self._previous = self._latest
                self._latest = made
                self._last_change = None
                pause = min(max((thread_time() - began) * PAUSE_FACTOR, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX)
                self._version = current.version
                self._pause_until = now + pause
                self._expires_at = now + HEARTBEAT_SECONDS
            return self._latest

    async def wait_until_outdated(self, node: NodeFacade, sent: OverviewJson) -> None:
        if sent is self._latest:
            version = self._version
            pause_until = self._pause_until
            with trio.move_on_at(self._expires_at):
                await trio.sleep_until(pause_until)
                await node.changes.wait(version)

    def encoded(self, sent: OverviewJson | None, latest: OverviewJson, user: str | None) -> Item:
        """Encode what a reader lacks. A reader that fell behind gets one document, however much it missed."""
        if sent is None:
            return _encode(latest, user)
        if sent is not self._previous or latest is not self._latest:
            return _encode(changes(sent, latest), user)
        if self._last_change is None:
            change = changes(sent, latest)
            self._last_change = change, Item.of(change)
        change, shared = self._last_change
        return shared if user is None else _encode(change, user)


def _encode(document: OverviewJson, user: str | None) -> Item:
    return Item.of(document if user is None else for_user(document, user))


_shared: WeakKeyDictionary[NodeFacade, _SharedOverview] = WeakKeyDictionary()


@operation(
    "GET",
    "/v1/overview",
    role="read",
    users="all",
    served_by="leader_if_any",
    responses={200: Content(stream=OverviewJson)},
    compresses=True,
)
async def overview(request: Request, query: _Query) -> Response:
    """Show all nodes, GPUs and jobs with their use, and with `follow` stream the changes.

    Without a leader, the node reports what it knows. A stream is cut when the reader should reconnect to a new leader.
    """
    caller = caller_of_request(request)
    # No job has an agent as its user, so an agent sees no commands here.
    return Stream(request, _documents(views_of(request), caller.agent or caller.user, follow=query.follow))


async def _documents(views: ViewFactory, user: str | None, *, follow: bool) -> AsyncIterator[Sequence[Item]]:
    node = views.node
    sent = None
    shared = _shared.get(node) or _shared.setdefault(node, _SharedOverview())
    while True:
        latest = await shared.latest(views, may_lag=follow)
        if latest is not sent:
            yield [shared.encoded(sent, latest, user)]
        if not follow:
            return
        sent = latest
        await shared.wait_until_outdated(node, sent)
        if not node.cluster.leads and node.peers.table().leader not in (None, node.node_id):
            raise NoLeader("another node is the leader now", hint="reconnect")
