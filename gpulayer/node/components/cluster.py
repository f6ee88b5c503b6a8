"""Implement the API's `Cluster` on this node's Raft server."""

import trio
from msgspec.structs import replace

from gpulayer.api.components.changes import Changes
from gpulayer.api.components.cluster import LogMember, LogStatus
from gpulayer.api.http.caller import ACTOR
from gpulayer.core.cluster.applied import Accepted, error_of
from gpulayer.core.cluster.commands import Command
from gpulayer.core.cluster.nodes.feature_levels import REFUSAL_CODE, is_paused, pause_rejection, rejection
from gpulayer.core.placement.explaining.explainer import Verdict
from gpulayer.model.errors import Refused
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.components.peers import MeshPeers
from gpulayer.node.config import Config
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.runtime.pki.secret_keys import open_value, seal_value
from gpulayer.runtime.storage.raft_db import LogStats


class RaftCluster:
    def __init__(
        self, config: Config, context: NodeContext, own_record: OwnRecord, peers: MeshPeers, changes: Changes
    ) -> None:
        self._config = config
        self._context = context
        self._own_record = own_record
        self._peers = peers
        self._changes = changes
        self._observed: tuple[ClusterState, int, ClusterState] | None = None

    @property
    def state(self) -> ClusterState:
        return self._context.raft.last_known

    @property
    def observed_state(self) -> ClusterState:
        """The state with each node's current capabilities, which are committed only a little later."""
        state = self.state
        view = self._changes.version
        made = self._observed
        if made is None or made[0] is not state or made[1] != view:
            nodes = dict(state.nodes)
            for id, node in state.nodes.items():
                facts = self._own_record.facts() if id == self._context.own else self._context.record(id).facts
                if facts is not None and facts.capabilities != node.capabilities:
                    nodes[id] = replace(node, capabilities=facts.capabilities)
            made = self._observed = state, view, replace(state, nodes=nodes)
        return made[2]

    @property
    def age_seconds(self) -> float:
        return self._context.raft.age_seconds

    @property
    def leads(self) -> bool:
        return self._context.leads or self.is_stuck

    @property
    def is_stuck(self) -> bool:
        """Whether this is a sole voter with failed storage, whose state is therefore final and still readable."""
        return self._context.raft.failed is not None and self._context.raft.is_alone

    @property
    def leader(self) -> NodeId | None:
        return self._context.leader

    @property
    def has_log(self) -> bool:
        return self._context.has_log

    async def read(self) -> None:
        if not self.is_stuck:
            await self._context.raft.read()

    async def propose(self, command: Command) -> Accepted:
        try:
            return await self._context.raft.propose(command, by=ACTOR.get())
        except Refused as error:
            # The log does not know the nodes' versions, so its refusal cannot name them.
            if error.code != REFUSAL_CODE:
                raise
            nodes = self._peers.table().nodes.values()
            if is_paused(self.state):
                raise error_of(pause_rejection(nodes)) from None
            if named := rejection(command, self.state.feature_level, nodes):
                raise error_of(named) from None
            raise

    def time_utc(self) -> float:
        return self._context.raft.now_utc()

    def seal(self, value: str) -> Sealed:
        return seal_value(value, self.state, self._config.secrets_keys, self._config.name)

    def secret(self, owner: str, name: str, pin: int | None = None) -> str | None:
        return open_value(self.state, owner, name, self._config.secrets_keys, self._config.name, pin)

    def delivery_problem(self, destination: str) -> str:
        loop = self._context.leader_loop
        return "" if loop is None else loop.notifier.problems.get(destination, "")

    def deliver_now(self, destination: str) -> None:
        if (loop := self._context.leader_loop) is not None:
            loop.notifier.send_now(destination)

    def rotation_waits_for(self) -> list[NodeId]:
        loop = self._context.leader_loop
        return list(self.state.nodes) if loop is None else loop.ca_rotator.waiting_for()

    def has_vote(self, node: NodeId) -> bool:
        return node in self.state.voters | self.state.outgoing

    async def when_placed(self, attempt: AttemptId) -> tuple[Verdict, ...] | None:
        return await self._context.raft.when_placed(attempt)

    def log_status(self) -> LogStatus | None:
        raft = self._context.raft
        replicated = raft.replicated
        store = raft.store
        if replicated is None or store is None:
            return None
        consensus = replicated.consensus
        stats = store.stats()
        now = trio.current_time()
        return LogStatus(
            role="failed" if raft.failed is not None else consensus.role,
            last_index=consensus.log.last,
            last_term=consensus.log.last_term,
            members={
                node: LogMember(
                    match=progress.durable,  # unsynced entries would be lost with the daemon
                    answered_seconds_ago=now - progress.acked_at if progress.acked_at is not None else None,
                )
                for node, progress in consensus.followers.items()
            },
            remarks=self._context.leader_loop.members.explain() if self._context.leader_loop is not None else {},
            first_index=stats.first_index,
            snapshot_index=stats.snapshot_index,
            last_write_seconds=stats.last_commit_seconds,
            waiting_write_seconds=stats.oldest_pending_seconds,
        )

    def store_stats(self) -> LogStats | None:
        store = self._context.raft.store
        return store.stats() if store is not None else None

    async def recover(self) -> None:
        await self._context.raft.recover()
