"""Limit how often a node gossips the states of its batch tasks, because every other node pays for each change.

A few changes go out at once, so a single job is known everywhere. Those of a sweep go only to the leader, and gossip
catches up at an interval that grows with the cluster. Each node thus receives a bounded number of changes per second.
"""

from __future__ import annotations

import math

# The start and the end of one job.
BURST = 6
INTERVAL_SECONDS_PER_NODE = 2.0
INTERVAL_SECONDS_MIN = 10.0
# Without a leader, gossip is the only source. A large cluster first gives the election some time.
ELECTION_SECONDS_PER_NODE = 0.05


class TaskBudget:
    def __init__(self) -> None:
        self._changes_left = float(BURST)
        self._refilled_at = -math.inf
        self._led_at = -math.inf

    def spend(self, now: float, *, members: int, has_leader: bool) -> bool:
        """Return whether a change may be gossiped now, and count it if so."""
        if has_leader:
            self._led_at = now
        elif now - self._led_at >= members * ELECTION_SECONDS_PER_NODE:
            return True
        interval = max(INTERVAL_SECONDS_MIN, members * INTERVAL_SECONDS_PER_NODE)
        self._changes_left = min(BURST, self._changes_left + (now - self._refilled_at) / interval)
        self._refilled_at = now
        if self._changes_left < 1:
            return False
        self._changes_left -= 1
        return True
