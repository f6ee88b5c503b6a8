"""Implement the API's `Peers` on this node's mesh. A private node has no mesh, and sees only itself."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager

import trio
from msgspec.structs import replace

from gpulayer.api.components.peers import PeerAnswer
from gpulayer.core.views.node_table import make_table
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import TaskStates
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.wire.peer.messages import RequestHead


class MeshPeers:
    def __init__(self, name: str, context: NodeContext, own_record: OwnRecord) -> None:
        self._node = context.own
        self._name = name
        self._context = context
        self._own_record = own_record

    def table(self) -> Table:
        if self._context.mesh is not None:
            table = self._context.mesh.table()
        else:
            table = make_table(
                own=self._node,
                members={},
                records={self._node: self._own_record.now()},
                registry={id: node.name for id, node in self._context.raft.last_known.nodes.items()},
                now=trio.current_time(),
                last_seen_at=trio.current_time(),
                is_isolated=False,
                leader=self._node if self._context.leads else None,
            )
        own = table.nodes.get(self._node)
        if own is None:
            return table
        # Gossip lags slightly behind this node's own record.
        record = self._own_record.now()
        fresh = replace(own, name=self._name, facts=record.facts, load=record.load, replicas=record.replicas)
        nodes = {**table.nodes, self._node: fresh}
        # Trust the log over gossip: a new voter may fail before it has announced its role.
        if electors := self._context.raft.electors:
            wrong = [node for node in nodes.values() if node.is_voter != (node.id in electors)]
            nodes |= {node.id: replace(node, is_voter=not node.is_voter) for node in wrong}
        return replace(table, nodes=nodes)

    def statuses(self) -> Mapping[AttemptId, ReplicaStatus]:
        if self._context.mesh is None:
            return self._own_record.statuses()
        found: dict[AttemptId, ReplicaStatus] = {}
        for node in self._context.mesh.table().nodes.values():
            if not node.is_self:
                found.update({attempt: replica.status for attempt, replica in node.replicas.items()})
        return {**found, **self._own_record.statuses()}

    def tasks_ahead_of_gossip(self) -> list[TaskStates]:
        return [] if self._context.mesh is None else self._context.mesh.peers.tasks_ahead_of_gossip()

    def take_tasks(self, tasks: TaskStates) -> None:
        assert self._context.mesh is not None, "they came from a peer"
        self._context.mesh.peers.take_tasks(tasks)

    def search_for_leader(self) -> None:
        self._context.session.hurry()

    def ask(self, node: NodeId, head: RequestHead) -> AbstractAsyncContextManager[PeerAnswer]:
        if self._context.bulk is None:
            raise Unreachable(
                "this node has no peer connections", hint="retry once it has started; a private node never has peers"
            )
        return self._context.bulk.ask(node, head)

    async def host_answers(self, node: NodeId) -> bool:
        return await self._context.host_answers(node)

    def expect_datagram(self, content: bytes) -> AbstractContextManager[trio.Event]:
        assert self._context.mesh is not None, "only called for a peer"
        return self._context.mesh.socket.expecting(content)
