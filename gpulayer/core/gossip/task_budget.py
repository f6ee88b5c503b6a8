"""Limit how often a node gossips the states of its batch tasks, because every other node pays for each change.

A few changes go out at once, so a single job is known everywhere. Those of a sweep go only to the leader, and gossip
catches up at an interval that grows with the cluster. Each node thus receives a bounded number of changes per second.

An outcome that the leader does not commit promptly is gossiped regardless. Otherwise it would die with this host, and
the task would count as lost.
"""

import math
from collections.abc import Set

# The start and the end of one job.
BURST = 6
INTERVAL_SECONDS_PER_NODE = 2.0
INTERVAL_SECONDS_MIN = 10.0
# Without a leader, gossip is the only source. A large cluster first gives the election some time.
ELECTION_SECONDS_PER_NODE = 0.05
# A working leader commits an outcome within milliseconds, which takes the task out of the node's record.
COMMIT_SECONDS_MIN = 0.5
# The leader of a large cluster may be only busy, and the gossip of many outcomes would make it busier.
COMMIT_SECONDS_PER_NODE = 0.01


def commit_seconds(members: int) -> float:
    return max(COMMIT_SECONDS_MIN, members * COMMIT_SECONDS_PER_NODE)


class TaskBudget:
    def __init__(self) -> None:
        self._changes_left = float(BURST)
        self._refilled_at = -math.inf
        self._led_at = -math.inf
        self._outcomes_due: dict[str, float] = {}
        """When each ended task's outcome must be gossiped; infinite once it has been."""

    @property
    def outcome_due_at(self) -> float:
        return min(self._outcomes_due.values(), default=math.inf)

    def spend(self, now: float, *, ended: Set[str], members: int, has_leader: bool) -> bool:
        """Return whether the tasks' states may be gossiped now, and count that. `ended` names those with an outcome."""
        self._outcomes_due = {task: self._outcomes_due.get(task, now + commit_seconds(members)) for task in ended}
        if has_leader:
            self._led_at = now
            is_urgent = self.outcome_due_at <= now
        else:
            has_new_outcome = self.outcome_due_at < math.inf
            is_urgent = has_new_outcome or now - self._led_at >= members * ELECTION_SECONDS_PER_NODE
        if not is_urgent and not self._take_one(now, members):
            return False
        self._outcomes_due = dict.fromkeys(ended, math.inf)
        return True

    def _take_one(self, now: float, members: int) -> bool:
        interval = max(INTERVAL_SECONDS_MIN, members * INTERVAL_SECONDS_PER_NODE)
        self._changes_left = min(BURST, self._changes_left + (now - self._refilled_at) / interval)
        self._refilled_at = now
        if self._changes_left < 1:
            return False
        self._changes_left -= 1
        return True
