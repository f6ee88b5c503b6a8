"""The side of a join that asks to be admitted."""

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio
from msgspec.structs import replace

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.config import Seed
from gpulayer.node.membership.join import Applicant
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.wire.peer.join_token import JoinTokenText
from gpulayer.wire.peer.messages import PROTOCOL, Hello, Use
from tests.node.membership.gatehouse import HAS, KEYS, VOTER, Gatehouse, gatehouse

SECONDS_MAX = 60.0
NODE = NodeId("n-0000000000000002")


@contextmanager
def bound() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def port_of(sock: socket.socket) -> int:
    return int(sock.getsockname()[1])


@dataclass
class Cluster:
    house: Gatehouse
    port: int
    protocol: tuple[int, int] = PROTOCOL

    @property
    def seed(self) -> Seed:
        return Seed("127.0.0.1", self.port)

    @property
    def token(self) -> JoinTokenText:
        return self.house.token


def _nothing(*_: object) -> None:
    pass


@asynccontextmanager
async def serving(path: Path, *, port: int = 0, protocol: tuple[int, int] = PROTOCOL) -> AsyncIterator[Cluster]:
    """Run a voter that listens for peers, as the daemon does."""
    path.mkdir(exist_ok=True)  # noqa: ASYNC240
    async with gatehouse(path) as house, trio.open_nursery() as nursery:
        state = house.voter.state.value
        assert state.authority is not None
        files = TrustFiles(path)
        files.write(
            certificate_pem=x509.issue(state.authority, VOTER, state.cluster_id, KEYS.public_pem, ["127.0.0.1"]),
            private_key_pem=KEYS.private_pem,
            ca_certificate_pem=state.authority.certificate_pem,
            key_ring=state.key_ring,
        )
        contexts = files.contexts()

        def hello(use: Use) -> Hello:
            run = Run(node=VOTER, epoch=1, run_id=1)
            return Hello(
                supported_level=SUPPORTED_LEVEL,
                use=use,
                protocol=protocol,
                cluster_id=state.cluster_id,
                run=run,
                addresses=(),
            )

        async def no_bulk(*_: Any) -> None:
            raise AssertionError("a joiner opens no stream")

        links = PeerLinks(
            hello=hello,
            contexts=lambda: contexts,
            is_allowed=lambda *_: True,
            on_up=_nothing,
            on_down=_nothing,
            on_frame=_nothing,
            on_join=house.admit,
            on_bulk=no_bulk,
        )
        listening = socket.create_server(("127.0.0.1", port))
        port = port_of(listening)
        await nursery.start(links.run, [listening])
        yield Cluster(house, port)
        nursery.cancel_scope.cancel()


def applicant(peer_port: int, **changes: Any) -> Applicant:
    made = Applicant(
        node=NODE,
        name="n2",
        name_is_derived=True,
        advertise="127.0.0.1",
        peer_port=peer_port,
        capabilities=HAS,
        keys=KEYS,
    )
    return replace(made, **changes)
