"""Run the core that decides when a silent node is lost (core/leader/nodes/node_loss.py), and perform its effects.

For example, gossip declares gpu3 dead. The core has its host probed, which tells a stopped daemon from a dead host, and
later proposes to give up its replicas. The same core grants the *leases* of `--stop-after`, because a replica must not
move while its node may still hold one.
"""

from __future__ import annotations

from typing import assert_never

import structlog

from gpulayer.core.cluster.commands import MarkLost
from gpulayer.core.leader.core import ProposalFailed, Propose
from gpulayer.core.leader.nodes.node_loss import (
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
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks, StartSoon
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.drive import Inbox, drive, now
from gpulayer.wire.peer.messages import (
    HostTryWanted,
)

log = structlog.get_logger()


class LossDriver:
    def __init__(self, raft: RaftServer, callbacks: LeaderCallbacks, start_soon: StartSoon) -> None:
        self._raft = raft
        self._callbacks = callbacks
        self._start_soon = start_soon
        self.detector = LossDetector(raft.own, now())
        self.inbox: Inbox[LossEvent] = Inbox()
        self.hosts = HostsClassified()
        """The core's latest verdict on the hosts of silent nodes."""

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
                self.hosts = effect
                self._callbacks.on_hosts_changed()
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

    async def _loss_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
        except GpulayerError as error:
            log.info("node.not_given_up", reason=error.message)
            self.inbox.put_nowait(ProposalFailed(command=proposal.command))
