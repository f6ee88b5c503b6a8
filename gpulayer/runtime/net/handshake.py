"""Exchange and validate the hello frames that open a connection between two daemons.

The dialing side sends a hello; the accepting side validates it and replies with its own, which the dialer validates. A
side that rejects a hello sends the reason in a goodbye, so both sides know it.
"""

import select
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from ipaddress import ip_address
from typing import TypeAlias

import structlog
import trio
from msgspec import Struct

from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.history import OLDEST_LIVE_LEVEL, release_of
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream, Limits, LinkEnded, address_of, connect, secure
from gpulayer.runtime.pki.x509 import Contexts, Identity, client_context, fetch_authority
from gpulayer.wire.peer.frames import FRAME_BYTES_MAX, JOIN_BYTES_MAX
from gpulayer.wire.peer.messages import Goodbye, Hello, JoinAccepted, JoinRejected, JoinRequest, PeerFrame, Use

log = structlog.get_logger()

HELLO_ADDRESSES_MAX = 4
TEXT_MAX = 64
# Reaching an unexpected node is not an error, because addresses are shared and reassigned.
WRONG_NODE_CODES = ("self", "other_node")
# Temporary rejections by a healthy peer.
TEMPORARY_CODES = ("restarting", "busy", "too_many")

IsAllowed: TypeAlias = Callable[[NodeId, OrderStamp], bool]
"""Takes a node id and the `member_as_of` stamp in its certificate."""


class Refusal(Struct, frozen=True, kw_only=True):
    """A connection that this node (`by_us`) or the peer rejected.

    Codes: foreign_cluster, identity, not_a_member, other_node, protocol, bad_certificate, certificate_expired,
    bad_frame, no_tls, tls_version, tls, too_many, busy, old_run, self (connected to itself) and duplicate_id (a cloned
    data directory).
    """

    code: str
    text: str
    hint: str
    node: NodeId | None
    address: Address
    by_us: bool


class HandshakeConfig(Struct, frozen=True, kw_only=True):
    """The callbacks and limits that govern handshakes; PeerLinks documents them."""

    hello: Callable[[Use], Hello]
    contexts: Callable[[], Contexts]
    is_allowed: IsAllowed
    unwelcome: Callable[[Hello, FrameStream], Goodbye | None]
    """Returns a reason to reject an otherwise valid peer for now."""
    doubts: Callable[[Hello, Address], Awaitable[Goodbye | None]]
    """Like `unwelcome`, for checks that need I/O."""
    refused: Callable[[Refusal], None]
    limits: Limits


def objection(hello: Hello, stream: FrameStream, own: Hello, is_allowed: IsAllowed) -> Goodbye | None:
    """Validate the peer's hello, and return the goodbye that rejects it, if any. Join requests are validated later."""
    node, (lowest, highest), (least, most) = hello.run.node, hello.protocol, own.protocol
    identity = stream.identity
    if not _is_well_formed(hello):
        return Goodbye(code="bad_frame", message="malformed hello")
    if identity is None and hello.use != "join":
        return Goodbye(code="identity", message="a node certificate from this cluster is required")
    if lowest > most or highest < least:
        return Goodbye(
            code="protocol",
            message=(
                f"node {own.run.node} (gpulayer {own.gpulayer_version}) supports peer protocol {least}-{most}, but "
                f"node {node} (gpulayer {hello.gpulayer_version}) supports {lowest}-{highest}"
            ),
            hint="upgrade the older node",
        )
    is_applicant = hello.use == "join" and not hello.supported_level  # its request has the level
    if hello.supported_level < OLDEST_LIVE_LEVEL and not is_applicant:
        oldest = release_of(OLDEST_LIVE_LEVEL)
        return Goodbye(
            code="protocol",
            message=f"node {node} runs gpulayer {hello.gpulayer_version}, and node {own.run.node} runs "
            f"{own.gpulayer_version}, which works only beside {oldest}",
            hint=f"upgrade all other nodes now, or install {oldest} on every node first",
        )
    if hello.use == "join":
        return None
    if hello.cluster_id != own.cluster_id:
        return Goodbye(
            code="foreign_cluster",
            message=f"node {node} is in cluster {hello.cluster_id}, but node {own.run.node} is in {own.cluster_id}",
            hint="check whether the address used to belong to another cluster",
        )
    if identity != Identity(hello.cluster_id, node):
        return Goodbye(
            code="identity",
            message=f"the hello is from node {node}, but the certificate is for {identity}",
            hint="restart that node; if that does not help, rejoin it",
        )
    if hello.supported_level < own.required_level:
        return Goodbye(
            code="protocol",
            message=f"the cluster is at feature level {own.required_level}, but node {node} "
            f"(gpulayer {hello.gpulayer_version}) supports only level {hello.supported_level}",
            hint=f"upgrade that node to gpulayer {own.gpulayer_version}",
        )
    if hello.run == own.run:
        return Goodbye(code="self", message=f"node {node} connected to itself")
    if node == own.run.node:
        return Goodbye(
            code="duplicate_id",
            message=f"two daemons are running as node {node} (epochs {hello.run.epoch} and {own.run.epoch})",
            hint="one data directory is a copy of the other: restart one of the daemons with --abandon-state",
        )
    if not is_allowed(node, stream.member_as_of):
        return Goodbye(
            code="not_a_member",
            message=f"node {node} is not in the registry of cluster {own.cluster_id}",
            hint=(
                "the node was removed: run gpulayer leave --stop-all on it to stop its "
                "replicas, then rejoin it with a new token"
            ),
        )
    return None


class Dialer:
    """Opens authenticated connections to peers."""

    def __init__(self, config: HandshakeConfig) -> None:
        self._config = config

    async def dial(
        self, addresses: Sequence[Address], use: Use, wanted: NodeId | None, *, seconds: float
    ) -> FrameStream:
        """Connect to node `wanted` (None for any node) at the first address that reaches it.

        `seconds` is the TCP connect timeout. Raises LinkEnded: `timeout` if any address timed out, and `refused` only
        if none did and no node of this cluster was reached.
        """
        left = list(addresses)
        found = list[LinkEnded]()
        while left:
            try:
                plain, address = await connect(left, seconds=seconds)
            except LinkEnded as ended:
                found.append(ended)
                break
            left.remove(address)
            try:
                return await self._greeted(plain, address, use, wanted)
            except LinkEnded as ended:
                found.append(ended)
        raise _summary(wanted, found)

    async def _greeted(
        self, plain: trio.SocketStream, address: Address, use: Use, wanted: NodeId | None
    ) -> FrameStream:
        limits = self._config.limits
        # The acceptor may queue a connection for as long as the handshake may then take. Every node dials a new leader.
        # If they gave up sooner, each would do so just as its turn came, and the leader would complete no handshake.
        seconds = 2 * limits.hello_seconds if use == "peer" else limits.hello_seconds
        with trio.move_on_after(seconds):
            try:
                stream = await secure(
                    plain,
                    self._config.contexts().client,
                    address,
                    server_side=False,
                    write_seconds=limits.write_seconds,
                )
                await self._greet(stream, self._config.hello(use), wanted)
                return stream
            except LinkEnded as ended:
                if ended.code not in (LinkEnded.default_code, *WRONG_NODE_CODES, *TEMPORARY_CODES):
                    self._config.refused(
                        Refusal(
                            code=ended.code,
                            text=ended.message,
                            hint=ended.hint,
                            node=wanted,
                            address=address,
                            by_us=ended.is_ours,
                        )
                    )
                raise
        raise LinkEnded("timeout", f"{address} accepted the connection but did not respond within {seconds:g} s")

    async def _greet(self, stream: FrameStream, own: Hello, wanted: NodeId | None) -> None:
        try:
            hello = await exchange_hello(stream, own)
            rejection = objection(hello, stream, own, self._config.is_allowed)
            if rejection is None and hello.use != own.use:
                rejection = Goodbye(
                    code="bad_frame", message=f"expected a hello for {own.use}, but got one for {hello.use}"
                )
            if rejection is None and wanted is not None and hello.run.node != wanted:
                rejection = Goodbye(code="other_node", message=f"expected node {wanted} at this address")
            if rejection is not None:
                await stream.aclose(rejection)
                raise LinkEnded(
                    "failed",
                    f"{stream.remote}: {rejection.message}",
                    hint=rejection.hint,
                    code=rejection.code,
                    is_ours=True,
                )
        except BaseException:
            stream.close()
            raise


async def exchange_hello(stream: FrameStream, own: Hello) -> Hello:
    """Send the dialer's hello and return the unvalidated reply.

    Raises LinkEnded. A goodbye becomes `failed` with the goodbye's code, unless the rejection is temporary.
    """
    await stream.send_frame(own)
    try:
        answer = await stream.receive_frame()
    except LinkEnded as ended:
        if ended.why == "goodbye" and ended.code in TEMPORARY_CODES:
            raise
        if ended.why in ("goodbye", "closed"):
            detail = ended.message if ended.why == "goodbye" else "closed the connection before sending a hello"
            raise LinkEnded("failed", f"{stream.remote}: {detail}", hint=ended.hint, code=ended.code) from ended
        raise
    if not isinstance(answer, Hello):
        raise LinkEnded("failed", f"{stream.remote} sent {type(answer).__name__} instead of a hello", code="bad_frame")
    stream.hello = answer
    stream.reader.bytes_max = FRAME_BYTES_MAX
    return answer


class Acceptor:
    """Authenticates inbound connections, with a limit on concurrent handshakes."""

    def __init__(self, config: HandshakeConfig) -> None:
        self._config = config
        self._handshakes = trio.CapacityLimiter(config.limits.handshakes_max)
        self._sources: dict[str, trio.CapacityLimiter] = {}
        self.arrivals = 0

    async def greet(self, plain: trio.SocketStream) -> FrameStream | None:
        """Complete the handshake and return the stream, or close the connection and return None."""
        try:
            remote = address_of(plain.socket.getpeername())
        except OSError:  # already disconnected
            plain.socket.close()
            return None
        limits = self._config.limits
        source = self._sources.setdefault(remote.host, trio.CapacityLimiter(limits.handshakes_per_source_max))
        # One source may use at most half of the queue.
        if self.arrivals >= limits.arrivals_max or _users(source) >= limits.arrivals_max // 2:
            plain.socket.close()
            return None
        self.arrivals += 1
        try:
            with trio.move_on_after(limits.hello_seconds) as timeout:
                # Take the per-source slot first, so that a busy source holds no global slot while it waits.
                async with source, self._handshakes:
                    if not _has_given_up(plain):
                        timeout.deadline = trio.current_time() + limits.hello_seconds
                        return await self._greeted(plain, remote)
            plain.socket.close()
            return None
        except LinkEnded as ended:
            if ended.code != LinkEnded.default_code:
                self._config.refused(
                    Refusal(
                        code=ended.code,
                        text=ended.message,
                        hint=ended.hint,
                        node=None,
                        address=remote,
                        by_us=ended.is_ours,
                    )
                )
            return None
        finally:
            self.arrivals -= 1
            if not _users(source):
                self._sources.pop(remote.host, None)

    async def _greeted(self, plain: trio.SocketStream, remote: Address) -> FrameStream | None:
        limits = self._config.limits
        stream = await secure(
            plain, self._config.contexts().server, remote, server_side=True, write_seconds=limits.write_seconds
        )
        try:
            stream.reader.kind = Hello
            with trio.move_on_after(limits.header_seconds):
                await stream.receive_header()
            if not stream.reader.has_header:
                stream.close()
                return None
            hello = await stream.receive_frame()
            assert isinstance(hello, Hello), "the reader accepts only a hello"
            own = self._config.hello(hello.use)
            rejection = objection(hello, stream, own, self._config.is_allowed) or self._config.unwelcome(hello, stream)
            if rejection is None and hello.use != "join":
                rejection = await self._config.doubts(hello, remote)
            if rejection is not None:
                await self._reject(stream, hello, rejection)
                return None
            stream.hello = hello
            if hello.use == "join":
                stream.reader.kind = JoinRequest
                stream.reader.bytes_max = JOIN_BYTES_MAX
            else:
                stream.reader.kind = PeerFrame
                stream.reader.bytes_max = FRAME_BYTES_MAX
            await stream.send_frame(own)
            return stream
        except BaseException:
            stream.close()
            raise

    async def _reject(self, stream: FrameStream, hello: Hello, rejection: Goodbye) -> None:
        if rejection.code not in (*WRONG_NODE_CODES, *TEMPORARY_CODES):
            self._config.refused(
                Refusal(
                    code=rejection.code,
                    text=rejection.message,
                    hint=rejection.hint,
                    node=stream.identity.node if stream.identity else None,
                    address=stream.remote,
                    by_us=True,
                )
            )
        await stream.aclose(rejection)


async def ask_to_join(
    address: Address, pinned: str, request: JoinRequest, *, limits: Limits | None = None
) -> JoinAccepted | JoinRejected:
    """Send a join request and return the response. The token goes only to a node certified by the `pinned` CA.

    Raises Unreachable, or PermissionDenied (`wrong_authority`) if the node is in another cluster.
    """
    limits = limits or Limits()
    try:
        authority_pem = await trio.to_thread.run_sync(
            partial(fetch_authority, address.host, address.port, pinned, seconds=limits.connect_seconds),
            abandon_on_cancel=True,
        )
    except PermissionDenied as denied:
        raise PermissionDenied(
            f"{address} is not in the cluster that issued the join token; the token was not sent",
            hint=(
                "pass --join a node of the token's cluster, or get a token for this cluster by running gpulayer "
                "token create --join on one of its nodes"
            ),
            code=denied.code,
        ) from denied
    context = client_context(authority_pem, check_names=False)
    plain, _ = await connect((address,), seconds=limits.connect_seconds)
    hello = Hello(
        use="join",
        protocol=request.protocol,
        cluster_id="",
        run=Run(node=request.node, epoch=0, run_id=0),
        addresses=(),
        gpulayer_version=request.gpulayer_version,
    )
    stream = None
    try:
        with trio.move_on_after(limits.hello_seconds):
            stream = await secure(plain, context, address, server_side=False, write_seconds=limits.write_seconds)
            await exchange_hello(stream, hello)
        if stream is None or stream.hello is None:
            raise LinkEnded("timeout", f"{address} did not respond within {limits.hello_seconds:g} s")
        with trio.move_on_after(limits.join_answer_seconds):
            await stream.send_frame(request)
            answer = await stream.receive_frame()
            if not isinstance(answer, JoinAccepted | JoinRejected):
                raise LinkEnded("failed", f"{address} sent an unexpected {type(answer).__name__}", code="bad_frame")
            await stream.aclose()
            return answer
        raise LinkEnded("timeout", f"{address} did not answer the join request within {limits.join_answer_seconds:g} s")
    except LinkEnded as ended:
        if ended.code == "foreign_cluster":
            raise PermissionDenied(
                f"{address} presented the token's CA, but its certificate was not issued by that CA",
                hint="the connection is being intercepted; investigate before using this network",
                code="wrong_authority",
            ) from ended
        raise
    finally:
        if stream is not None:
            stream.close()
        plain.socket.close()


def _has_given_up(plain: trio.SocketStream) -> bool:
    """Return whether the dialer has closed. An overloaded node must not spend its time on such handshakes."""
    poller = select.poll()
    poller.register(plain.socket.fileno(), select.POLLRDHUP)
    return bool(poller.poll(0))


def _users(limiter: trio.CapacityLimiter) -> int:
    return limiter.borrowed_tokens + limiter.statistics().tasks_waiting


def _is_well_formed(hello: Hello) -> bool:
    try:
        for address in hello.addresses:
            if "%" in address.host:  # a scope is meaningless on another host
                return False
            ip_address(address.host)
    except ValueError:
        return False
    return (
        len(hello.addresses) <= HELLO_ADDRESSES_MAX
        and all(0 < address.port < 65536 for address in hello.addresses)
        and min(hello.run.epoch, hello.run.run_id, hello.datagrams_sent, hello.key_ring_version, *hello.protocol) >= 0
        and hello.protocol[0] <= hello.protocol[1]
        and max(map(len, (hello.run.node, hello.cluster_id, hello.gpulayer_version))) <= TEXT_MAX
    )


def _summary(wanted: NodeId | None, found: Sequence[LinkEnded]) -> LinkEnded:
    """Combine the failures of a node's addresses into one error."""
    if not found:
        return LinkEnded("failed", f"node {wanted} has no address", hint="wait until it has advertised one")
    # Handshake failures come first, and the failure to connect to the remaining addresses comes last.
    telling = [ended for ended in found if ended.code not in WRONG_NODE_CODES] or list(found)
    chosen = next((ended for ended in telling if ended.why == "timeout"), telling[0])
    return LinkEnded(chosen.why, "; ".join(ended.message for ended in found), hint=chosen.hint, code=chosen.code)
