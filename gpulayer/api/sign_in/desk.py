"""One node's side of sign-ins. The callers are unauthenticated, so what they cost the leader and the log is bounded."""

import math
from weakref import WeakKeyDictionary

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.api.http.problems import JSON
from gpulayer.api.sign_in import flow
from gpulayer.api.sign_in.provider import ProviderFailed
from gpulayer.api.sign_in.turns import Turns
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.wire.api.responses.people import SignedInJson
from gpulayer.wire.api.sign_in import FinishSignInBody

log = structlog.get_logger()

OFFER_SECONDS = 1.0
LOG_PAUSE_SECONDS = 10.0
# Sign-ins in progress. Each is also the most failures in a second (turns.py).
PER_CLIENT_MAX = 2
PER_ADDRESS_MAX = 4
PER_NODE_MAX = 12
PER_CLUSTER_MAX = 16


class Desk:
    def __init__(self) -> None:
        self._arrivals = Turns(PER_CLIENT_MAX, PER_ADDRESS_MAX, PER_NODE_MAX)
        self._exchanges = Turns(PER_CLUSTER_MAX)
        self._asking = trio.Lock()
        self._offer: flow.SignInOffer | Unreachable = flow.SignInOffer()
        self._asked_at = self._logged_at = -math.inf
        self._unlogged = 0

    async def offer(self, node: NodeFacade) -> flow.SignInOffer:
        """Return the leader's offer, which is at most OFFER_SECONDS old. Raises Unreachable."""
        if node.cluster.leads:
            return flow.offer_in(node.cluster.state)
        async with self._asking:
            if trio.current_time() - self._asked_at > OFFER_SECONDS:
                self._offer = await _offer_of_leader(node)
                self._asked_at = trio.current_time()
        if isinstance(found := self._offer, Unreachable):
            raise Unreachable(found.message, hint=found.hint, code=found.code)
        return found

    async def finish(self, node: NodeFacade, body: FinishSignInBody, address: str, client: str) -> SignedInJson:
        """Finish a sign-in that arrives at this node. `client` tells apart the callers behind a proxy's address."""
        async with self._arrivals.turn(f"{address} {client}", address, ""):
            if not (await self.offer(node)).issuer:
                raise flow.not_configured()
            return await _finish.on_leader(node, body)

    async def finish_as_leader(self, node: NodeFacade, body: FinishSignInBody) -> SignedInJson:
        try:
            async with self._exchanges.turn(""):
                return await flow.finish(node.cluster, body, node.env)
        except GpulayerError as error:
            self._log_failure(error)
            raise

    def _log_failure(self, error: GpulayerError) -> None:
        if trio.current_time() - self._logged_at < LOG_PAUSE_SECONDS:
            self._unlogged += 1
            return
        reason = error.message
        if isinstance(error, ProviderFailed) and error.description:
            reason += f": {error.description}"
        log.warning("sign_in.failed", code=error.code, reason=reason, unlogged_before=self._unlogged)
        self._logged_at = trio.current_time()
        self._unlogged = 0


_desks: WeakKeyDictionary[NodeFacade, Desk] = WeakKeyDictionary()


def desk_of(node: NodeFacade) -> Desk:
    """Return the desk that a node's sockets and its peer port share."""
    if node not in _desks:
        _desks[node] = Desk()
    return _desks[node]


async def _offer_of_leader(node: NodeFacade) -> flow.SignInOffer | Unreachable:
    try:
        return await _current_offer.on_leader(node, None)
    except Unreachable:
        # The original names nodes, which a stranger need not learn.
        return Unreachable("nobody can sign in while the cluster has no leader", hint="try again in a few seconds")


@peer_call("sign-in", method="GET", is_for_leader=True)
async def _current_offer(node: NodeFacade, _: None) -> flow.SignInOffer:
    return flow.offer_in(node.cluster.state)


@peer_call("sign-in", is_for_leader=True, media_type=JSON)
async def _finish(node: NodeFacade, body: FinishSignInBody) -> SignedInJson:
    return await desk_of(node).finish_as_leader(node, body)
