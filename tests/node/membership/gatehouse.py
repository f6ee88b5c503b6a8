"""The side of a join that admits a node."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdmitNode, CreateCluster, CreateJoinToken, FoundTrust
from gpulayer.model.access.trust import Authority
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Capabilities
from gpulayer.node.membership.admission import Admission
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.pki import x509
from gpulayer.wire.peer.join_secret import JoinSecret
from gpulayer.wire.peer.join_token import JoinTokenText
from gpulayer.wire.peer.messages import PROTOCOL, JoinAccepted, JoinRejected, JoinRequest
from tests.node.voters import sole_voter

VOTER = NodeId("n-0000000000000001")
HERE = Address("127.0.0.1", 50000)
KEYS = x509.new_key_pair()
HAS = Capabilities(cpus_milli=4000, memory_mib=1024)


@dataclass
class Gatehouse:
    """A voter on loopback, with a scripted view of its peers."""

    voter: RaftServer
    token: JoinTokenText
    alive: set[NodeId] = field(default_factory=set)
    peers: tuple[tuple[NodeId, Address], ...] = ((VOTER, Address("127.0.0.1", 7451)),)
    advertise: str = "127.0.0.1"
    secret: JoinSecret | None = None

    async def admit(self, request: JoinRequest, observed: Address = HERE) -> JoinAccepted | JoinRejected:
        async def answers(node: NodeId) -> bool:
            return node in self.alive

        admission = Admission(
            voter=VOTER,
            voter_name="n1",
            advertise=self.advertise,
            state=lambda: self.voter.state.value,
            propose=self.voter.propose,
            answers=answers,
            peers=lambda: self.peers,
            secret=self.secret,
        )
        return await admission.admit(request, observed)

    async def refused(self, request: JoinRequest, observed: Address = HERE) -> JoinRejected:
        index = self.voter.state.value.index
        answer = await self.admit(request, observed)
        assert isinstance(answer, JoinRejected), answer
        assert self.voter.state.value.index == index, "what is refused leaves no trace in the log"
        assert answer.hint
        return answer

    async def accepted(self, request: JoinRequest, observed: Address = HERE) -> JoinAccepted:
        answer = await self.admit(request, observed)
        assert isinstance(answer, JoinAccepted), answer
        return answer


@asynccontextmanager
async def gatehouse(path: Path, *, uses: int = 3) -> AsyncIterator[Gatehouse]:
    async with sole_voter(path / "log.db", VOTER) as voter:
        founded = voter.state.value.authority
        authority = founded or x509.new_authority("c-1")
        token = JoinTokenText(secret=b"s" * 32, pin=x509.pin(authority.certificate_pem))
        if founded is None:
            await _found(voter, authority, token, uses)
        yield Gatehouse(voter, token)


async def _found(voter: RaftServer, authority: Authority, token: JoinTokenText, uses: int) -> None:
    for command in (
        CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL),
        AdmitNode(node=VOTER, name="n1", advertise="127.0.0.1", capabilities=HAS),
        FoundTrust(authority=authority, key=x509.new_gossip_key(b"k" * 32)),
        CreateJoinToken(token=TokenId("t-1"), digest=token.digest, uses=uses, expires_at_utc=time.time() + 60),
    ):
        await voter.propose(command)


def request(house: Gatehouse, port: int, **changes: Any) -> JoinRequest:
    made = JoinRequest(
        protocol=PROTOCOL,
        gpulayer_version="0",
        supported_level=OLDEST_LIVE_LEVEL,
        node=NodeId("n-0000000000000002"),
        name="n2",
        name_is_derived=False,
        advertise="127.0.0.1",
        peer_address=Address("127.0.0.1", port),
        api_names=("127.0.0.1",),
        capabilities=HAS,
        public_key_pem=KEYS.public_pem,
        token=house.token.text,
    )
    return replace(made, **changes)
