"""The two ends of a peer link, with their certificates."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import trio
import trio.lowlevel
import trio.testing

from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.access.trust import Authority, KeyRing
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.runtime.net.frame_stream import FrameStream, Limits, Why
from gpulayer.runtime.net.handshake import Refusal
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.runtime.net.peer_sockets import bind_peer_sockets
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.x509 import Contexts
from gpulayer.wire.peer.messages import (
    PROTOCOL,
    GossipFrame,
    Hello,
    JoinAccepted,
    JoinRejected,
    JoinRequest,
    PeerFrame,
    RequestHead,
    ResponsePart,
    Use,
)
from tests.own_ports import free_port

CLUSTER = "c-1"
AUTHORITY = x509.new_authority(CLUSTER)
WAIT_SECONDS = 60.0


@dataclass
class End:
    """One daemon's links, and the callbacks that they made."""

    run: Run
    links: PeerLinks
    address: Address
    scope: trio.CancelScope
    ups: list[tuple[Hello, bool]] = field(default_factory=list)
    downs: list[tuple[NodeId | None, Why]] = field(default_factory=list)
    frames: list[tuple[NodeId, PeerFrame]] = field(default_factory=list)
    refusals: list[Refusal] = field(default_factory=list)
    joins: list[tuple[JoinRequest, Address]] = field(default_factory=list)
    contexts: Contexts | None = None

    @property
    def node(self) -> NodeId:
        return self.run.node

    def say(self, other: End, payload: bytes = b"x", *, urgent: bool = False) -> None:
        self.links.send(other.node, (other.address,), GossipFrame(payload=payload), urgent=urgent)

    def heard(self) -> list[bytes]:
        return [frame.payload for _, frame in self.frames if isinstance(frame, GossipFrame)]


def contexts_of(
    directory: Path,
    node: str,
    *,
    authority: Authority = AUTHORITY,
    cluster_id: str = CLUSTER,
    days: int = 30,
    member_as_of: OrderStamp = BEFORE_ALL,
    at: datetime | None = None,
) -> Contexts:
    keys = x509.new_key_pair()
    directory.mkdir(exist_ok=True)
    files = TrustFiles(directory)
    files.write(
        certificate_pem=x509.issue(
            authority,
            NodeId(node),
            cluster_id,
            keys.public_pem,
            ["127.0.0.1", "::1"],
            days,
            member_as_of=member_as_of,
            at=at,
        ),
        private_key_pem=keys.private_pem,
        ca_certificate_pem=authority.certificate_pem,
        key_ring=KeyRing(),
    )
    return files.contexts()


async def echo(run: Run, stream: FrameStream) -> None:
    """Echo frames until the peer disconnects, which raises LinkEnded."""
    while True:
        frame = await stream.receive_frame()
        assert isinstance(frame, RequestHead)
        await stream.send_frame(ResponsePart(data=frame.body, is_last=True))


@asynccontextmanager
async def end(
    directory: Path,
    node: str,
    *,
    limits: Limits | None = None,
    host: str = "127.0.0.1",
    port: int = 0,
    run: Run | None = None,
    contexts: Contexts | None = None,
    cluster_id: str = CLUSTER,
    protocol: tuple[int, int] = PROTOCOL,
    is_allowed: Callable[[NodeId], bool] = lambda node: True,
    on_bulk: Callable[[Run, FrameStream], Awaitable[None]] = echo,
    members_max: int = 4096,
) -> AsyncIterator[End]:
    run = run or Run(node=NodeId(node), epoch=1, run_id=hash(node) & 0xFFFF)
    contexts = contexts or contexts_of(directory / node, node)
    with ExitStack() as bound:
        sockets = bound.enter_context(bind_peer_sockets([host], port or free_port()))
        address = Address(host, sockets.port)

        def hello(use: Use) -> Hello:
            return Hello(
                supported_level=SUPPORTED_LEVEL,
                use=use,
                protocol=protocol,
                cluster_id=cluster_id,
                run=run,
                addresses=(address,),
            )

        async def join(request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
            it.joins.append((request, observed))
            return JoinRejected(code="bad_token", message="no such token")

        links = PeerLinks(
            hello=hello,
            contexts=lambda: it.contexts or contexts,
            is_allowed=lambda node, _: is_allowed(node),
            on_up=lambda hello, address, is_ours: it.ups.append((hello, is_ours)),
            on_down=lambda node, address, why: it.downs.append((node, why)),
            on_frame=lambda run, frame: it.frames.append((run.node, frame)),
            on_join=join,
            on_bulk=on_bulk,
            on_refused=lambda refusal: it.refusals.append(refusal),
            members_max=members_max,
            limits=limits,
        )
        it = End(run=run, links=links, address=address, scope=trio.CancelScope())

        async def serve(task_status: trio.TaskStatus[None]) -> None:
            # Around the yield, this scope would swallow a cancellation and make the test pass.
            with it.scope:
                await links.run(sockets.links, task_status=task_status)
            bound.close()

        async with trio.open_nursery() as nursery:
            await nursery.start(serve)
            yield it
            links.check()
            nursery.cancel_scope.cancel()


async def wait_for(condition: Callable[[], object]) -> None:
    with trio.fail_after(WAIT_SECONDS):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.005)


def request(body: bytes = b"") -> RequestHead:
    return RequestHead(method="GET", path="/", query="", headers=(), role="admin", body=body)


def join_request() -> JoinRequest:
    return JoinRequest(
        protocol=PROTOCOL,
        gpulayer_version="1",
        node=NodeId("n9"),
        name="n9",
        name_is_derived=True,
        advertise="127.0.0.1",
        peer_address=Address("127.0.0.1", 1),
        api_names=(),
        capabilities=Capabilities(cpus_milli=1000, memory_mib=1024),
        public_key_pem=x509.new_key_pair().public_pem,
        token="gpj_secret",
    )
