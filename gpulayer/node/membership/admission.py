"""Handle a join request on the leader: probe the node, commit it to the registry, and issue its certificate.

The rules are in core/membership/joining.py and core/cluster/nodes/registry.py. The token is checked first, so that an
unauthenticated request cannot make the leader connect anywhere or wait. A node that proves the join secret is admitted
with a single-use token that the leader creates for it.
"""

import errno
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from hashlib import sha256
from ipaddress import ip_address
from typing import Literal

import msgspec
import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.core.cluster.access.credentials import create_join_token
from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import Command, CreateJoinToken, JoinNode
from gpulayer.core.cluster.nodes.registry import join_node
from gpulayer.core.membership.joining import (
    certificate_names,
    check_identity,
    is_routable,
    protocols_overlap,
    renewal_names,
)
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.access.trust import JOIN_SECONDS, KeyRing
from gpulayer.model.errors import GpulayerError, InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import without_desktops
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.pki import x509
from gpulayer.wire.peer.join_secret import JoinSecret, is_same_proof
from gpulayer.wire.peer.join_token import parse_join_token
from gpulayer.wire.peer.messages import PROTOCOL, JoinAccepted, JoinRejected, JoinRequest, Renewal

log = structlog.get_logger()

REACH_SECONDS = 2.0
# Long enough for gossip to notice that a reinstalled host's former daemon is dead.
UNCONFIRMED_SECONDS = 8.0
AT_A_TIME_MAX = 16
# Peers listed in the response. Gossip discovers the rest.
PEERS_LISTED_MAX = 16
# Errors that mean there is no route at all. EHOSTUNREACH is not one: the host may be slow to answer ARP.
_UNROUTABLE = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EINVAL})


class Admission(Struct, frozen=True, kw_only=True):
    """The leader's handler for join requests."""

    voter: NodeId
    voter_name: str
    advertise: str
    """The leader's own address."""
    state: Callable[[], ClusterState]
    propose: Callable[[Command], Awaitable[Accepted]]
    """Raises the command's rejection, or StorageFailed."""
    answers: Callable[[NodeId], Awaitable[bool]]
    """Returns whether the node is currently alive."""
    peers: Callable[[], tuple[tuple[NodeId, Address], ...]]
    """Returns each member's address, the leader's first."""
    secret: JoinSecret | None = None
    now_utc: Callable[[], float] = time.time
    """Returns the cluster's time."""
    limiter: trio.CapacityLimiter = msgspec.field(default_factory=lambda: trio.CapacityLimiter(AT_A_TIME_MAX))

    async def admit(self, request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
        """Accept or reject a request that came from `observed`. A bad request never raises."""
        async with self.limiter:
            try:
                answer = await self._decide(request, observed)
            except (StorageFailed, Unreachable) as error:
                answer = JoinRejected(code="no_leader", message=error.message, hint=error.hint)
            except GpulayerError as error:
                code = error.code if error.code in _CODES else "refused"
                answer = JoinRejected(code=code, message=error.message, hint=error.hint)
        if isinstance(answer, JoinRejected):
            log.warning(
                "join.rejected", node=request.node, name=request.name, observed=str(observed), code=answer.code,
                reason=answer.message,
            )  # fmt: skip
        else:
            log.info("join.accepted", node=request.node, name=answer.name, observed=str(observed))
        return answer

    async def _decide(self, request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
        if not protocols_overlap(PROTOCOL, request.protocol):
            return _another_protocol(request)
        check_identity(request.node, request.advertise, request.peer_address)
        if request.renewal is not None:
            return await self._renewed(request, request.renewal)
        if request.supported_level < OLDEST_LIVE_LEVEL:
            message = f"this host runs gpulayer {request.gpulayer_version}, which cannot work beside {__version__}"
            return JoinRejected(code="protocol", message=message, hint=f"install {__version__} on it, and join again")
        state = self.state()
        creation = self._token_for_secret(request) if request.secret_proof else None
        command = _command(request, creation.digest if creation is not None else _digest_of(request.token))
        if creation is not None:
            state = create_join_token(state, creation).state
        foreseen = join_node(state, command).result
        if isinstance(foreseen, Rejected):
            return _of(foreseen)
        self._certificate(request, foreseen.name)  # do not spend a token use on an invalid key
        if request.node in self.state().nodes and await self._stays(request.node):
            return _cloned(request, self.state().nodes[request.node].name)
        namesake = await self._live_at(request)
        if namesake is not None:
            return namesake
        before = self._away_at(request)
        trouble, is_final = await self._trouble_reaching(request, observed)
        if is_final:
            return JoinRejected(
                code="unreachable",
                message=trouble,
                hint="start the node with --bind, and --advertise an address that the other nodes can reach",
            )
        if creation is not None:
            await self.propose(creation)
        accepted = await self.propose(command)
        state = self.state()
        assert state.authority is not None
        return JoinAccepted(
            cluster_id=state.cluster_id,
            node=request.node,
            name=accepted.name,
            certificate_pem=self._certificate(request, accepted.name),
            ca_certificate_pem=state.authority.certificate_pem,
            key_ring=state.key_ring,
            voter=self.voter,
            peers=self.peers()[:PEERS_LISTED_MAX],
            warnings=tuple(filter(None, (trouble, before))),
            feature_level=state.feature_level,
            secret_proof=self._proof("response", request) if creation is not None else "",
        )

    async def _renewed(self, request: JoinRequest, renewal: Renewal) -> JoinAccepted | JoinRejected:
        """Certify a member's key again. The response has nothing secret, so a replayed request gains nothing."""
        state = self.state()
        x509.check_issued(renewal.certificate_pem, "".join(state.trusted_pems))
        key_pem = x509.check_signed(renewal.certificate_pem, request.signed_part, renewal.signature)
        known = state.nodes.get(request.node)
        is_own = x509.identity_of(renewal.certificate_pem) == x509.Identity(state.cluster_id, request.node)
        if known is None or not is_own or state.authority is None:
            hint = "run gpulayer token create --join on a member, and add --abandon-state to the command that it prints"
            return JoinRejected(code="refused", message="this node was removed from its cluster", hint=hint)
        is_elsewhere = dict(self.peers()).get(known.id) != request.peer_address
        if is_elsewhere and await self.answers(known.id):
            return _cloned(request, known.name)
        names = renewal_names(state, known.id, x509.checked_names(request.api_names))
        return JoinAccepted(
            cluster_id=state.cluster_id,
            node=known.id,
            name=known.name,
            certificate_pem=x509.issue(
                state.authority, known.id, state.cluster_id, key_pem, names, member_as_of=OrderStamp.of(state)
            ),
            ca_certificate_pem=state.authority.certificate_pem,
            key_ring=KeyRing(),
            voter=self.voter,
            peers=(),
        )

    def _proof(self, side: Literal["request", "response"], request: JoinRequest) -> str:
        """Return the proof of the join secret, or an empty string if this node has none."""
        authority = self.state().authority
        if self.secret is None or authority is None:
            return ""
        return self.secret.join_proof(side, x509.pin(authority.certificate_pem), request)

    def _token_for_secret(self, request: JoinRequest) -> CreateJoinToken:
        """Return the command that creates a token for this request. Raise InvalidRequest if its proof is wrong."""
        if not is_same_proof(request.secret_proof, self._proof("request", request)):
            raise InvalidRequest(
                f"the leader {self.voter_name} has another join secret, or none",
                hint="give every node the same join_secret_file, and restart the nodes whose file has changed",
                code="bad_token",
            )
        return CreateJoinToken(
            token=TokenId("t-" + secrets.token_hex(4)),
            digest=secrets.token_hex(32),
            uses=1,
            expires_at_utc=self.now_utc() + JOIN_SECONDS,
            node=request.node if request.node in self.state().nodes else None,
        )

    def _certificate(self, request: JoinRequest, name: str) -> str:
        """Issue the node's certificate as of the current state. Raise InvalidRequest."""
        state = self.state()
        assert state.authority is not None, "a join token without an authority"
        requested = x509.checked_names((*request.api_names, request.advertise))
        names = certificate_names(state, request.node, name=name, advertise=request.advertise, requested=requested)
        return x509.issue(
            state.authority,
            request.node,
            state.cluster_id,
            request.public_key_pem,
            names,
            member_as_of=OrderStamp.of(state),
        )

    async def _live_at(self, request: JoinRequest) -> JoinRejected | None:
        """Return a rejection if another live member has the same address."""
        for node, address in self.peers():
            if node != request.node and address == request.peer_address and await self._stays(node):
                known = self.state().nodes.get(node)
                return JoinRejected(
                    code="refused",
                    message=f"{address} is already in use by the running node {known.name if known else node}",
                    hint="give this node its own address with --advertise, or another --peer-port",
                )
        return None

    async def _stays(self, node: NodeId) -> bool:
        """Return whether the node stays alive for longer than gossip needs to detect a failure."""
        with trio.move_on_after(UNCONFIRMED_SECONDS):
            while await self.answers(node):  # noqa: ASYNC110 (nobody tells when it does not)
                await trio.sleep(0.2)
            return False
        return True

    def _away_at(self, request: JoinRequest) -> str:
        """Return a warning about former members at the same address, usually this host before a reinstall."""
        gone = {node for node, address in self.peers() if address == request.peer_address} - {request.node}
        names = sorted(node.name for node in self.state().nodes.values() if node.id in gone)
        if not names:
            return ""
        return (
            f"{', '.join(names)} previously used {request.peer_address}; if that was this host before a "
            f"reinstall, delete the old entry with gpulayer node remove {names[0]}"
        )

    async def _trouble_reaching(self, request: JoinRequest, observed: Address) -> tuple[str, bool]:
        """Return why the node's peer port is unreachable (or an empty string), and whether that is permanent."""
        there = request.peer_address
        if not is_routable(there, source=observed.host, leader=self.advertise):
            return f"the node advertises {there}, which other hosts cannot reach", True
        reason, is_final = await _refusal_to_connect(there)
        return (f"{self.voter_name} cannot reach {there}: {reason}" if reason else ""), is_final


_CODES = frozenset(
    {
        *("bad_token", "token_expired", "token_used_up", "duplicate_id", "duplicate_name"),
        *("protocol", "unreachable", "no_leader", "refused"),
    }
)


def _digest_of(token: str) -> str:
    """Return a token's digest, or raise InvalidRequest. A malformed token gets the code of an unknown one."""
    try:
        return parse_join_token(token).digest
    except InvalidRequest as error:
        raise InvalidRequest(error.message, hint=error.hint, code="bad_token") from None


def _command(request: JoinRequest, token_digest: str) -> JoinNode:
    return JoinNode(
        node=request.node,
        name=request.name,
        name_is_derived=request.name_is_derived,
        advertise=str(ip_address(request.advertise)),
        capabilities=replace(request.capabilities, accelerators=without_desktops(request.capabilities.accelerators)),
        token_digest=token_digest,
        key_digest=sha256(request.public_key_pem.encode()).hexdigest(),
        keeps_known_ids=True,
        supported_level=request.supported_level,
    )


def _of(refused: Rejected) -> JoinRejected:
    code = refused.code if refused.code in _CODES else "refused"
    return JoinRejected(code=code, message=refused.message, hint=refused.hint)


def _another_protocol(request: JoinRequest) -> JoinRejected:
    low, high = request.protocol
    return JoinRejected(
        code="protocol",
        message=(
            f"gpulayer {request.gpulayer_version} supports peer protocols {low} to {high}, but this cluster supports "
            f"{PROTOCOL[0]} to {PROTOCOL[1]}"
        ),
        hint="install the version that gpulayer --version shows on the cluster's nodes",
    )


def _cloned(request: JoinRequest, name: str) -> JoinRejected:
    return JoinRejected(
        code="duplicate_id",
        message=f"node {request.node} is already a running member, named {name}",
        hint=(
            "this data directory is a clone, as from a disk image: start with --abandon-state, and build images "
            "without a data directory"
        ),
    )


async def _refusal_to_connect(there: Address) -> tuple[str, bool]:
    """Try to connect. Return the reason for a failure (or an empty string), and whether it is permanent."""
    family = socket.AF_INET6 if ":" in there.host else socket.AF_INET
    try:
        with trio.fail_after(REACH_SECONDS), trio.socket.socket(family, socket.SOCK_STREAM) as sock:
            await sock.connect((there.host, there.port))
    except trio.TooSlowError:
        return f"no response within {REACH_SECONDS:g} s; check for a firewall between them", False
    except OSError as error:
        return error.strerror or str(error), error.errno in _UNROUTABLE
    return "", False
