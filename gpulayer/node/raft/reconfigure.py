"""Apply the voter changes that core/leader/nodes/voter_selection.py chooses, while this node is the leader."""

from collections.abc import Callable, Collection, Mapping
from typing import cast

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.leader.nodes.voter_selection import (
    POLL_INTERVAL,
    Candidate,
    ChangeCommitted,
    ChangeDeclined,
    ChangeVoters,
    Follower,
    View,
    ViewObserved,
    VoterSelector,
    VotersEvent,
    VoterWish,
)
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import MemberState
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import NodeState, NodeView, Table
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.drive import now
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

# A change takes two commits: the joint configuration and the final one.
CHANGED_SECONDS_MAX = 10.0
POLL_SECONDS_MIN = 0.1
_BY_GOSSIP: Mapping[NodeState, MemberState] = {
    "alive": "alive",
    "suspect": "suspect",
    "unsupervised": "dead",
    "silent": "dead",
    "lost": "dead",
    "left": "left",
}


class VoterManager:
    """Maintains the set of voters and standbys."""

    def __init__(
        self,
        raft: RaftServer,
        *,
        table: Callable[[], Table],
        leaving: Callable[[], Collection[NodeId]],
        distrusted: Callable[[], Collection[NodeId]],
        on_lending: Callable[[], None],
    ) -> None:
        """`leaving` returns the nodes about to leave, and `distrusted` those whose disk was wiped or rolled back."""
        self._raft = raft
        self._table = table
        self._leaving = leaving
        self._distrusted = distrusted
        self._on_lending = on_lending
        self.is_host_stopping = False
        self._core: VoterSelector | None = None

    def explain(self) -> Mapping[NodeId, str]:
        """Return why each non-voter does not vote, and why each unwanted voter still does."""
        return self._core.explain() if self._core is not None else {}

    async def run(self) -> None:
        self._core = core = VoterSelector(self._raft.own, now())
        while True:
            view = self._view()
            if view is not None:
                for change in core.step(ViewObserved(view=view), now()):
                    core.step(await self._changed(change), now())
                self._hand_over_if_in_trouble(view)
            if core.deadline - now() > POLL_SECONDS_MIN:
                await next_tick(POLL_INTERVAL)
            else:
                await trio.sleep(POLL_SECONDS_MIN)

    async def _changed(self, change: ChangeVoters) -> VotersEvent:
        log.info("members.change", kind=change.kind, voters=sorted(change.voters), reason=change.why)
        if change.kind == "lend":
            self._on_lending()
        try:
            await self._raft.change_members(change.voters, change.learners)
            with trio.fail_after(CHANGED_SECONDS_MAX):
                await self._raft.state.wait_for(
                    lambda state: (
                        not state.outgoing and (state.voters, state.standbys) == (change.voters, change.learners)
                    )
                )
        except (GpulayerError, trio.TooSlowError) as error:
            log.info("members.not_changed", reason=str(error) or "timed out")
            return ChangeDeclined()
        return ChangeCommitted()

    def _hand_over_if_in_trouble(self, view: View) -> None:
        """Transfer leadership to a healthy voter if this node's disk accepts no more writes."""
        trouble = self._raft.trouble
        able = [
            node.id
            for node in view.nodes
            if node.id in view.config.voters - {self._raft.own} and node.state == "alive" and not node.conditions
        ]
        if trouble and able:
            log.warning("leader.hands_over", reason=trouble)
            self._raft.hand_over(min(able))

    def _view(self) -> View | None:
        replicated = self._raft.replicated
        if replicated is None or not self._raft.leads:
            return None
        consensus = replicated.consensus
        state = replicated.state
        seen = self._table().nodes
        distrusted = self._distrusted()
        followers = {
            node: Follower(
                silent_since=progress.acked_at if progress.acked_at is not None else progress.since,
                caught_up_since=progress.caught_up_since,
                lag=max(0, consensus.commit - progress.match),
                is_distrusted=node in distrusted,
            )
            for node, progress in consensus.followers.items()
        }
        config = consensus.config
        if any(node not in followers for node in config.members - {self._raft.own}):
            return None
        leaving = self._leaving()
        stopping = self._stopping(state, seen)
        nodes = [_candidate(node, seen.get(node.id), stopping) for node in state.nodes.values()]
        return View(
            config=config,
            is_changing=config.is_joint or consensus.log.config_index > consensus.commit,
            has_majority=consensus.has_quorum or config.is_alone,
            nodes=tuple(replace(node, state="left") if node.id in leaving else node for node in nodes),
            followers=followers,
        )

    def _stopping(self, state: ClusterState, seen: Mapping[NodeId, NodeView]) -> set[NodeId]:
        # A mere restart of this daemon is over sooner than the vote would be back.
        announced = {id for id, each in seen.items() if "restarting" in each.conditions and not each.is_self}
        return announced | ({self._raft.own} if self.is_host_stopping else set())


def _candidate(node: Node, seen: NodeView | None, stopping: Collection[NodeId]) -> Candidate:
    if seen is None:
        return Candidate(id=node.id, name=node.name, state=None)
    facts = seen.facts
    return Candidate(
        id=node.id,
        name=node.name,
        wish=cast(VoterWish, facts.voter) if facts is not None else "auto",
        labels=facts.capabilities.labels if facts is not None else (),
        state=None if facts is None and not seen.is_self else _BY_GOSSIP[seen.state],
        conditions=seen.conditions,
        is_stopping=node.id in stopping,
        is_usual_voter=facts is not None and facts.is_usual_voter,
    )
