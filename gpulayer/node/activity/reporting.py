"""Send this node's activity to the leader when it changes, and keep what other nodes have sent.

A link delivers in order or closes, so reports need no acknowledgement: a node sends everything again on each new link
and to each new leader. Reports are kept even if this node does not lead, because it may be about to take office.
"""

import time
from collections.abc import Mapping

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.activity.history import STEP_SECONDS, History
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.activity import Activity, HistoryIndex
from gpulayer.node.node_context import NodeContext
from gpulayer.wire.peer.messages import ActivityReported


class Holdings(Struct, frozen=True):
    """The jobs in a node's history, and since when, on this node's monotonic clock, it is complete."""

    jobs: frozenset[JobId]
    complete_since: float


class ActivityReporter:
    def __init__(self, context: NodeContext, history: History) -> None:
        self.own = Activity()
        self._context = context
        self._history = history
        self._sent: tuple[Activity, Holdings] | None = None
        """What the leader has got over the current link."""
        self._activity: dict[NodeId, Activity] = {}
        self._holdings: dict[NodeId, Holdings] = {}

    def activity(self) -> Mapping[NodeId, Activity]:
        context = self._context
        if not context.leads or context.mesh is None:
            return {context.own: self.own}
        nodes = context.mesh.table().nodes
        others = {id: each for id, each in self._activity.items() if id in nodes and nodes[id].state == "alive"}
        return others | {context.own: self.own}

    def holdings(self, node: NodeId) -> Holdings | None:
        """Return what a node's history contains; None if it has not reported that."""
        if node == self._context.own:
            return Holdings(self._history.jobs, self._history.complete_from * STEP_SECONDS)
        return self._holdings.get(node)

    def publish(self, activity: Activity) -> None:
        """Take this node's latest figures, and report any change."""
        if activity != self.own:
            self.own = activity
        self._report()

    def leader_changed(self) -> None:
        self._sent = None
        self._report()

    def link_changed(self, node: NodeId, is_up: bool) -> None:
        if not is_up:
            self._activity.pop(node, None)
        if node == self._context.leader:
            self._sent = None
            if is_up:
                self._report()

    def _report(self) -> None:
        context = self._context
        leader = self._context.leader
        if leader is None or leader == context.own:
            return
        holdings = self.holdings(context.own)
        assert holdings is not None
        if self._sent == (self.own, holdings):
            return
        index = None
        if self._sent is None or self._sent[1] != holdings:
            index = HistoryIndex(jobs=holdings.jobs, complete_seconds=trio.current_time() - holdings.complete_since)
        self._sent = self.own, holdings
        context.send(leader, ActivityReported(activity=self.own, sent_at_utc=time.time(), history=index))

    def receive(self, node: NodeId, report: ActivityReported) -> None:
        if report.history is not None:
            self._holdings[node] = Holdings(report.history.jobs, trio.current_time() - report.history.complete_seconds)
        # Only the age of an idle time is used. Whole seconds keep the varying delay of a report from changing it.
        skew = round(time.time() - report.sent_at_utc)
        gpus = tuple(
            gpu if gpu.idle_since_utc is None else replace(gpu, idle_since_utc=gpu.idle_since_utc + skew)
            for gpu in report.activity.gpus
        )
        if (activity := replace(report.activity, gpus=gpus)) != self._activity.get(node):
            self._activity[node] = activity

    def forget_former_members(self) -> None:
        if self._holdings and self._context.mesh is not None:
            for node in self._holdings.keys() - self._context.state.nodes.keys():
                if self._context.mesh.gossip.member(node) is None:
                    del self._holdings[node]
                    self._activity.pop(node, None)
