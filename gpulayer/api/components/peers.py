"""The other nodes, as handlers see and reach them. node/components/peers.py implements the interface."""

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Protocol

import trio

from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import TaskStates
from gpulayer.runtime.net.channels import Channel
from gpulayer.wire.peer.messages import RequestHead


class PeerAnswer(Protocol):
    """A streamed response from another node."""

    @property
    def status(self) -> int: ...
    @property
    def headers(self) -> tuple[tuple[str, str], ...]: ...
    def parts(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives. Raises Unreachable if it is cut off."""
        ...

    async def send(self, data: bytes, *, is_last: bool) -> None:
        """Send more of a duplex request's body. Raises Unreachable."""
        ...

    def hand_over(self) -> Channel:
        """Continue in threads, after a response with CHANNEL_HEADER (api/http/handover.py)."""
        ...


class Peers(Protocol):
    def table(self) -> Table:
        """Return this node's view of all nodes, without any network request."""
        ...

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]:
        """Return the status of every replica, from gossip and from this node's agent."""
        ...

    def tasks_ahead_of_gossip(self) -> list[TaskStates]:
        """Return the states of tasks that this node has not got by gossip. Only the leader has all of them."""
        ...

    def take_tasks(self, tasks: TaskStates) -> None: ...

    def search_for_leader(self) -> None:
        """Ask a voter now. After an election, a node of a large cluster otherwise waits for its turn."""
        ...

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        """Send a request to another node over a bulk link.

        The block is entered when the response starts, and leaving it early cancels the remote handler. Raises
        Unreachable, with the code `no_answer` if the request was sent and may have taken effect.
        """
        ...

    async def host_answers(self, node: NodeId) -> bool:
        """Probe another node's host now. A refused connection counts as a response."""
        ...

    def expect_datagram(self, content: bytes) -> AbstractContextManager[trio.Event]:
        """Provide an event that is set when exactly this datagram arrives at the peer port."""
        ...
