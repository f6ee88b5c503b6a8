"""Send the states of this node's batch tasks to the leader while gossip lags (core/gossip/task_budget.py).

A link delivers in order or closes, so a report needs no acknowledgement. It is repeated on each new link.
"""

import math
from collections.abc import Callable, Mapping, Set

import trio

from gpulayer.core.gossip.task_budget import TaskBudget
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.record import RECORD_BYTES_MAX, TaskStates
from gpulayer.node.membership.mesh import Mesh
from gpulayer.wire.peer.record import entries_of_tasks

# How often a node whose gossip lags behind its tasks checks whether it may catch up.
CATCH_UP_SECONDS = 1.0


class TaskReports:
    def __init__(self, node: NodeId, epoch: int, *, members: Callable[[], int]) -> None:
        self._members = members
        self._budget = TaskBudget()
        self._latest = TaskStates(node=node, epoch=epoch, serial=0, entries={})
        self._gossiped = self._latest
        self._sent: tuple[NodeId, int] | None = None
        """The leader, and the serial that it has got over the current link."""

    @property
    def is_ahead_of_gossip(self) -> bool:
        return self._latest is not self._gossiped

    @property
    def deadline(self) -> float:
        """When to call `publish` again, even without a change."""
        if not self.is_ahead_of_gossip:
            return math.inf
        return min(trio.current_time() + CATCH_UP_SECONDS, self._budget.outcome_due_at)

    def link_changed(self) -> None:
        self._sent = None

    def publish(
        self, mesh: Mesh, entries: dict[str, bytes], *, ended: Set[str], leader: NodeId | None
    ) -> Mapping[str, bytes]:
        """Take the tasks' entries and the keys of the ended ones. Return the entries for the gossiped record."""
        latest = self._latest
        if entries != latest.entries:
            latest = TaskStates(node=latest.node, epoch=latest.epoch, serial=latest.serial + 1, entries=entries)
            self._latest = latest
        if self.is_ahead_of_gossip:
            if self._may_gossip(ended, leader):
                self._gossiped = latest
            elif leader is not None and self._sent != (leader, latest.serial):
                self._sent = leader, latest.serial
                mesh.send(leader, latest)
        return entries_of_tasks(self._gossiped)

    def _may_gossip(self, ended: Set[str], leader: NodeId | None) -> bool:
        if leader == self._latest.node:
            return True  # no other node would know the leader's own tasks once it has died
        if sum(map(len, self._latest.entries.values())) > RECORD_BYTES_MAX:
            return True  # gossip publishes what fits, and warns about the rest
        return self._budget.spend(
            trio.current_time(), ended=ended, members=self._members(), has_leader=leader is not None
        )
