"""Run the leader's main core (core/leader/core.py), and propose its commands, most of which are placement plans.

A proposal that fails goes back to the core as an event, and the core decides again.
"""

import structlog
import trio

from gpulayer.core.leader.core import ClosedNodesChanged, Leader, LeaderEvent, ProposalFailed, Propose
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.plan import Planner
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.units import Duration
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks, StartSoon
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.drive import Inbox, drive, now

log = structlog.get_logger()


class PlacementDriver:
    def __init__(
        self,
        raft: RaftServer,
        callbacks: LeaderCallbacks,
        start_soon: StartSoon,
        planner: Planner,
        observed_seconds: float,
    ) -> None:
        self._raft = raft
        self._callbacks = callbacks
        self._start_soon = start_soon
        self._leader = Leader(
            log_end=raft.state.value.index,
            observed_interval=Duration(observed_seconds),
            planner=planner,
            utc_offset=raft.now_utc() - now(),
        )
        self.inbox: Inbox[LeaderEvent] = Inbox()
        self._plan_trouble = ""
        """The code of the last failure to commit a plan, so that it is logged only once."""

    async def run(self) -> None:
        await drive(self._leader, self.inbox, self._perform)

    def closed_nodes_changed(self) -> None:
        self.inbox.put_nowait(ClosedNodesChanged(closed_nodes=self._callbacks.closed_nodes()))

    async def lend_view(self) -> None:
        """Let the explanations on this node see the traffic, for as long as it leads."""
        planner = self._leader.planner
        own = planner.view_of = lambda state: self._leader.view(state, now())
        try:
            await trio.sleep_forever()
        finally:
            if planner.view_of is own:  # the next term may have begun already
                planner.view_of = lambda state: View(max(state.time_utc, self._raft.now_utc()))

    def _perform(self, effect: Propose) -> None:
        if effect.if_there - {self._raft.own}:
            self._start_soon(self._propose_if_there, effect)
        else:
            self._start_soon(self._plan_answered, self._raft.propose_nowait(effect.command))

    async def _propose_if_there(self, effect: Propose) -> None:
        """Propose a command only if the daemons of the nodes that it depends on respond right now."""
        unanswered = set()

        async def ask(node: NodeId) -> None:
            if not await self._callbacks.daemon_answers(node):
                unanswered.add(node)

        async with trio.open_nursery() as nursery:
            for node in effect.if_there:
                nursery.start_soon(ask, node)
        if unanswered:
            log.info("plan.made_again", unanswered=sorted(unanswered))
            self.inbox.put_nowait(ProposalFailed(command=effect.command, unanswered=frozenset(unanswered)))
        else:
            await self._plan_answered(self._raft.propose_nowait(effect.command))

    async def _plan_answered(self, proposal: Proposal) -> None:
        try:
            await proposal.wait()
            self._plan_trouble = ""
        except GpulayerError as error:
            if self._raft.failed is None:
                if error.code != self._plan_trouble:
                    log.warning("plan.not_committed", reason=error.message)
                self._plan_trouble = error.code
            else:
                # The storage failure is permanent and already logged. Stop placing.
                self.closed_nodes_changed()
            self.inbox.put_nowait(ProposalFailed(command=proposal.command))
