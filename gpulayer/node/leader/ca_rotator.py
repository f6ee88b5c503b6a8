"""Carry each step of the CA's rotation to every node, from the leader."""

from collections.abc import Callable
from contextlib import suppress

import trio

from gpulayer.core.cluster.nodes.ca_rotation import next_step, waiting_for
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.wire.peer.messages import PeerFrame, TrustGiven, TrustHeld

POLL_SECONDS = 0.5
# A gateway's workers look for new certificates once a second.
SETTLE_SECONDS = 1.5


class CaRotator:
    def __init__(self, raft: RaftServer, send: Callable[[NodeId, PeerFrame], None]) -> None:
        self._raft = raft
        self._send = send
        self._held: dict[NodeId, tuple[tuple[str, ...], str]] = {}

    def held(self, node: NodeId, frame: TrustHeld) -> None:
        self._held[node] = frame.trusted_pems, frame.issuer_pem

    def waiting_for(self) -> list[NodeId]:
        return waiting_for(self._raft.state.value, self._held)

    async def run(self) -> None:
        while True:
            await self._raft.state.wait_for(lambda state: state.ca_rotation is not None)
            with suppress(GpulayerError):  # this node may no longer lead
                await self._raft.read()
                for node in self.waiting_for():
                    self._send(node, TrustGiven(trusted_pems=self._raft.state.value.trusted_pems))
                if (command := next_step(self._raft.state.value, self._held)) is not None:
                    await trio.sleep(SETTLE_SECONDS)
                    await self._raft.propose(command)
                    continue
            await trio.sleep(POLL_SECONDS)
