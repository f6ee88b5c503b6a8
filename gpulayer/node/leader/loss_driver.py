"""Run the core that decides when a silent node is lost (core/leader/nodes/node_loss.py), and perform its effects.

For example, gossip declares gpu3 dead. The core has its host probed, which tells a stopped daemon from a dead host, and
later proposes to give up its replicas. The same core grants the *leases* of `--stop-after`, because a replica must not
move while its node may still hold one.
"""

from typing import assert_never

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import MarkLost
from gpulayer.core.gateway.tunnels import name_of_run
from gpulayer.core.leader.core import ProposalFailed, Propose
from gpulayer.core.leader.nodes.node_loss import (
    TRY_INTERVAL,
    FailoverPauseChanged,
    GiveLease,
    HostProbed,
    HostsClassified,
    LeaseAsked,
    LossDetector,
    LossEffect,
    LossEvent,
    ProbeHost,
)
from gpulayer.core.orders.messages import (
    LeaseGiven,
)
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks, StartSoon
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.runtime.net.tcp_probe import probe_tcp, probe_tunnel
from gpulayer.wire.peer.messages import (
    HostTryWanted,
)

log = structlog.get_logger()

# For one node in each round, and for the list in the leader's record.
ENTRANCES_TRIED = 64
REFUSING_MAX = 512


class LossDriver:
    def __init__(self, raft: RaftServer, callbacks: LeaderCallbacks, start_soon: StartSoon) -> None:
        self._raft = raft
        self._callbacks = callbacks
        self._start_soon = start_soon
        self.detector = LossDetector(raft.own, now())
        self.inbox: Inbox[LossEvent] = Inbox()
        self.hosts = HostsClassified()
        """The core's latest verdict on the hosts of silent nodes."""
        self._refusing: dict[NodeId, set[Address]] = {}

    async def run(self) -> None:
        await drive(self.detector, self.inbox, self._perform)

    def _perform(self, effect: LossEffect) -> None:
        match effect:
            case ProbeHost(node=node, by=by) if by == self._raft.own:
                self._start_soon(self._try_host, node)
            case ProbeHost(node=node, by=by):
                self._callbacks.send(by, HostTryWanted(node=node))
            case Propose(command=command):
                if isinstance(command, MarkLost):
                    log.warning(
                        "node.loss_commands",
                        node=command.node,
                        attempts=len(command.attempts),
                        reason=command.reason.text,
                    )
                self._start_soon(self._loss_answered, self._raft.propose_nowait(command))
            case GiveLease(node=node, serial=serial):
                self._callbacks.send(node, LeaseGiven(serial=serial))
            case FailoverPauseChanged():
                self._callbacks.report_throttle(effect)
            case HostsClassified():
                self._publish(effect)
            case _:
                assert_never(effect)

    async def grant_lease(self, node: NodeId, serial: int) -> None:
        """Confirm leadership before a lease is granted, so that no other leader can have moved the node's work."""
        try:
            await self._raft.read()
        except GpulayerError as error:
            log.debug("lease.not_given", node=node, reason=error.message)  # the node retries
        else:
            self.inbox.put_nowait(LeaseAsked(node=node, serial=serial))

    async def _try_host(self, node: NodeId) -> None:
        has_answered = await self._callbacks.host_answers(node)
        self.inbox.put_nowait(HostProbed(node=node, by=self._raft.own, has_answered=has_answered))
        if node in self.hosts.up:
            await self._try_replicas(node)

    async def _try_replicas(self, node: NodeId) -> None:
        """Probe the replicas of a node whose daemon is down, because nothing else reports that one has died."""
        if (seen := self._callbacks.table().nodes.get(node)) is None:
            return
        entrances = {entrance: each for each in seen.replicas.values() if (entrance := seen.entrance_of(each))}
        found = set[Address]()

        async def probe(entrance: Address) -> None:
            replica = entrances[entrance]
            if replica.is_closed and seen.chooser is not None:
                result = await probe_tunnel(seen.chooser, name_of_run(replica.status), self._callbacks.peer_tls())
            else:
                result = await probe_tcp(entrance.host, entrance.port)
            if result == "refused":
                found.add(entrance)

        with trio.move_on_after(TRY_INTERVAL):
            async with trio.open_nursery() as nursery:
                for entrance in sorted(entrances)[:ENTRANCES_TRIED]:
                    nursery.start_soon(probe, entrance)
        if found != self._refusing.get(node, set()):
            self._refusing[node] = found
            self._publish(self.hosts)

    def _publish(self, hosts: HostsClassified) -> None:
        self._refusing = {node: found for node, found in self._refusing.items() if node in hosts.up}
        entrances = sorted(entrance for found in self._refusing.values() for entrance in found)
        self.hosts = replace(hosts, refusing=tuple(entrances[:REFUSING_MAX]))
        self._callbacks.on_hosts_changed()

    async def _loss_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.info("node.not_given_up", reason=error.message)
            self.inbox.put_nowait(ProposalFailed(command=proposal.command))
