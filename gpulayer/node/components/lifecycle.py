"""Implement the API's `Lifecycle`: report this node's readiness and warnings, and take it out of the cluster.

api/components/lifecycle.py documents each method. *Warnings* are for the operator to read, whereas *outages* are the
faults that stop work on this node, such as having no leader. The *mesh* is the node's gossip and links to its peers.
Only the temporary node of `submit --target local` has none.

For `gpulayer leave`, api/nodes/leave.py calls `hand_over` if this node leads. After the removal it calls `note_left`,
so that the cluster's keys and log get deleted, and then `leave`, which stops the daemon. A node that was removed in its
absence learns that from a peer (`removal_notice`). A *standby* replicates the Raft log without voting.
"""

import os
from dataclasses import dataclass, field

import structlog
import trio

from gpulayer.api.components.changes import Changes
from gpulayer.core.cluster.nodes.feature_levels import is_paused, pause_rejection
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import DISK_LOW
from gpulayer.model.reasons.nodes import NO_CURRENT_ORDERS
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import counted
from gpulayer.node.components.cluster import RaftCluster
from gpulayer.node.components.peers import MeshPeers
from gpulayer.node.config import Config
from gpulayer.node.gateway.manager import Gateway
from gpulayer.node.leader.closed_nodes import ClosedNodes
from gpulayer.node.membership.certificates import Certificates
from gpulayer.node.membership.wipe import note_left
from gpulayer.node.node_context import NodeContext
from gpulayer.node.worker.leaderless import Leaderless
from gpulayer.node.worker.replica_host import ReplicaHost
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.host.environments import should_have_cgroups
from gpulayer.runtime.storage.backup_mark import has_backup, mark_backup
from gpulayer.runtime.storage.data_dir import DataDir
from gpulayer.runtime.storage.usage_ledger import UsageLedger

log = structlog.get_logger()

# A shim normally answers `quit` at once. A hung one must not block the daemon's exit.
LEAVE_SECONDS = 15.0
ORDERS_POLL_SECONDS = 0.02
# Two elections.
HAND_OVER_SECONDS = 3.0
HAND_OVER_AGAIN_SECONDS = 0.3
# Longer than an election or a restart.
LEADERLESS_SECONDS = 10.0


@dataclass(kw_only=True)
class NodeLifecycle:
    config: Config
    data: DataDir
    context: NodeContext
    cluster: RaftCluster
    peers: MeshPeers
    host: ReplicaHost
    closed_nodes: ClosedNodes
    usage: UsageLedger
    gateway: Gateway
    certificates: Certificates
    leaderless: Leaderless
    changes: Changes
    is_ready: bool = False
    has_left: bool = False
    backup_problem: str = ""
    stop_requested: trio.Event = field(default_factory=trio.Event)

    def set_backup_problem(self, problem: str) -> None:
        self.backup_problem = problem

    @property
    def not_ready(self) -> str:
        raft = self.context.raft
        if raft.failed is not None and self.cluster.is_stuck:
            return f"storage failed: {raft.failed.message}"
        if raft.stalled is not None and raft.is_alone:
            return raft.stalled.message
        if (mesh := self.context.mesh) is not None and mesh.removal_notice:
            return mesh.removal_notice
        return "" if self.is_ready else "starting"

    @property
    def warnings(self) -> tuple[str, ...]:
        found = [*self.config.warnings]
        if should_have_cgroups(os.getpid()):
            found += self.host.supervisor.warnings
        else:
            found += self.host.supervisor.accounts.warnings
        found += self.host.devices.warnings
        if self.host.devices.inventory.gpu_detect == "error":
            found += self.host.devices.inventory.undetected
        raft = self.context.raft
        leader_session = self.context.leader_session
        found += self._storage_warnings()
        if self._knows_of_pause() and self.context.mesh is not None:
            pause = pause_rejection(self.context.mesh.table().nodes.values())
            found.append(f"{pause.message}; {pause.hint}")
        found += self.host.own_record.disk_warnings()
        if raft.leads and self.backup_problem:
            found.append(f"the last automatic backup {self.backup_problem}")
        found += [f"voter: this node cannot vote: {text}" for text in sorted({*raft.rejections.values()})]
        if self.usage.warning:
            found.append(self.usage.warning)
        if leader_session is not None:
            found += leader_session.warnings
        if self.context.mesh is not None:
            found += self.context.mesh.warnings
        if raft.is_alone and (leader_loop := self.context.leader_loop) is not None:
            is_drained = (own := self.context.state.nodes.get(raft.own)) is not None and "draining" in own.marks
            if is_drained and (remark := leader_loop.members.explain().get(raft.own)):
                found.append(f"this node {remark}")
        if not raft.is_alone and self.leaderless.seconds >= LEADERLESS_SECONDS and not self.removal_notice:
            found += [f"{each.text}; {each.hint}" for each in self.outages]
        return tuple(found)

    def _knows_of_pause(self) -> bool:
        """A node that does not lead may have no log. But its pin tells, because the level waits for every pin."""
        if self.context.raft.leads:
            return is_paused(self.context.state)
        session = self.context.leader_session
        return session is not None and session.is_current and self.host.own_record.pinned_level < OLDEST_LIVE_LEVEL

    def _storage_warnings(self) -> list[str]:
        raft = self.context.raft
        if raft.failed is not None:
            return [f"voter: storage failed: {raft.failed.message}"]
        if raft.stalled is not None:
            return [f"voter: {raft.stalled.message}"]
        nearly_full = f"the disk of {self.data.path} is nearly full"
        if raft.leads and raft.store is not None and raft.store.disk_low:
            return [f"{nearly_full}: new work is refused until space is freed"]
        if self._has_flag(DISK_LOW):
            return [f"{nearly_full}: this node gets no new replicas until space is freed"]
        return []

    @property
    def outages(self) -> list[Reason]:
        if self.removal_notice:
            hint = "run gpulayer leave --stop-all, and then join it again with a new token"
            return [Reason(code="not_a_member", text=self.removal_notice, hint=hint)]
        found = list(filter(None, [self.certificates.problem or self.leaderless.reason]))
        if not found and self.context.leads and (full := self.context.raft.refusal(ends_something=False)):
            found.append(Reason(code=full.code, text=full.message, hint=full.hint))
        if (peers := self.context.raft_peers) is not None and peers.history.problem:
            found.append(peers.history.problem)
        if stopped := self.host.agent.stopped_services():
            text = f"the last boot has ended {counted(len(stopped), 'service replica')}, which no leader has restarted"
            hint = "unless one was cancelled or a key was revoked meanwhile, run gpulayer node start-services"
            found.append(NO_CURRENT_ORDERS.reason(text, hint=hint))
        return found

    @property
    def has_backup(self) -> bool:
        return has_backup(self.data.path)

    def note_backup(self) -> None:
        mark_backup(self.data.path)

    def start_services(self) -> list[str]:
        if self.removal_notice:
            raise Refused(self.removal_notice, hint="run gpulayer leave --stop-all")
        self.leaderless.serve()
        return sorted({each.job_name for each in self.host.agent.stopped_services()})

    def _has_flag(self, flag: int) -> bool:
        own = self.context.mesh.gossip.member(self.context.own) if self.context.mesh is not None else None
        return own is not None and bool(own.flags & flag)

    @property
    def leader_name(self) -> str:
        if self.context.leads:
            return self.config.name if not self.not_ready else ""
        table = self.peers.table()
        return table.nodes[table.leader].name if table.leader is not None else ""

    @property
    def removal_notice(self) -> str:
        return self.context.mesh.removal_notice if self.context.mesh is not None else ""

    def end_all_here(self) -> None:
        assert self.removal_notice, "only a removed node may drop its assignments"
        if self.context.leader_session is not None:
            self.context.leader_session.forget_orders()

    async def close_gateway(self) -> None:
        await self.gateway.close_for_now()

    async def hand_over(self) -> None:
        raft = self.context.raft
        replicated = raft.replicated
        if replicated is None:
            return
        if replicated.consensus.config.electors == {self.context.own}:
            await self._give_the_vote_away(replicated.consensus.config.learners)
        with trio.move_on_after(HAND_OVER_SECONDS):
            while raft.status.value.role == "leader":
                if self.context.own in replicated.consensus.config.voters:
                    raft.hand_over()  # retried: a transfer may be in progress, or the successor busy
                with trio.move_on_after(HAND_OVER_AGAIN_SECONDS):
                    await raft.status.wait_for(lambda status: status.role != "leader")
            while self.context.leads:
                await self.changes.wait(self.changes.version)
            return
        raise Refused(
            f"{self.config.name} is the leader, and no other node could take over within {HAND_OVER_SECONDS:g} s",
            hint="run gpulayer cluster status to see which voters are missing",
        )

    async def _give_the_vote_away(self, standbys: frozenset[NodeId]) -> None:
        """Move the sole voter's vote to a standby."""
        error: GpulayerError = Refused(
            f"{self.config.name} has the cluster's log, and no reachable node has a copy",
            hint=(
                "run gpulayer cluster status to see the standbys. If the other nodes are permanently gone, leaving "
                "would end the cluster: stop the jobs and the daemon, and delete its data directory"
            ),
        )
        # Skip standbys that are leaving too, or the cluster would lose its only voter.
        for standby in sorted(standbys & self.cluster.state.nodes.keys() - self.closed_nodes.leaving()):
            try:
                await self.context.raft.change_members(frozenset({standby}), standbys - {standby} | {self.context.own})
                return
            except Refused:
                continue
        raise error

    def note_left(self) -> str:
        if self.context.mesh is None or self.context.leads:
            return ""  # a cluster's last node keeps its keys and its log
        self.has_left, path = True, self.data.path
        try:
            note_left(path)
        except OSError as error:
            log.warning("leave.not_noted", path=str(path), reason=error.strerror)
            name = self.config.name
            return f"the cluster's keys and log remain on {name} ({error.strerror}): delete {path} manually"
        return ""

    async def leave(self) -> None:
        # The log may show the replicas as released before their shims were told to exit.
        with trio.move_on_after(LEAVE_SECONDS):
            await self.host.supervisor.wait_for_nothing()
            while self.context.leads and self.context.orders:  # noqa: ASYNC110  # they lag behind the log by a write
                await trio.sleep(ORDERS_POLL_SECONDS)
        # Workers outlive the daemon, and a route to a URL needs no replica.
        await self.close_gateway()
        if self.context.mesh is not None and self.has_left:
            await self.context.mesh.leave()
            failpoint("leave.after_goodbye")
        self.stop()

    def stop(self) -> None:
        self.stop_requested.set()
