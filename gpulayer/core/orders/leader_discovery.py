"""Find the leader, from which a node requests its assignments. Pure.

A Raft member knows the leader from its own log. Any other node asks the voters in turn. Each one responds with
assignments, with the leader's id, or with no leader if an election is in progress. In a large cluster, a node first
waits for the new leader to announce itself by gossip.
"""

from binascii import crc32
from collections.abc import Collection

from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Duration, Instant

# A leader responds within milliseconds.
ANSWER_SECONDS = Duration(1.0)
# The pause between unsuccessful rounds, while an election finishes.
PAUSE_SECONDS = Duration(0.2)
# In a larger cluster, the handshakes of all nodes would delay the election. They wait for it, and ask different voters.
CROWD = 16
ANNOUNCEMENT_SECONDS_MAX = Duration(10.0)
# They leave an announced leader some time for waiting requests, and then take turns with their handshakes.
TURN_SECONDS = Duration(0.04)
TURNS_SECONDS_MAX = Duration(4.0)
FIRST_TURN = 0.3
# There, a node also waits twice as long after each request that was not answered, instead of dialing every voter.
CROWD_ANSWER_SECONDS_MAX = Duration(8.0)


class LeaderSearch:
    """The search for the leader. Call `look` after every other call, and at the deadline."""

    def __init__(self, first: NodeId | None, *, own: NodeId | None = None) -> None:
        """`first` is the last known leader, and `own` is the local node."""
        self.asked: NodeId | None = None
        self.leader: NodeId | None = None
        """The leader, according to itself or another voter."""
        self.deadline: Instant = NEVER
        self._first = first
        self._own = own
        self._agreed: NodeId | None = None
        self._tried: dict[NodeId, Instant] = {}
        self._has_lost_leader = False
        self._not_before = Instant(-NEVER)
        self._answer_seconds = ANSWER_SECONDS
        self._missed: NodeId | None = None
        """The node that was most recently unreachable."""
        self._awaits_announcement_until = Instant(-NEVER)
        self._announced: frozenset[NodeId] = frozenset()
        self._turn_at = Instant(-NEVER)

    def leader_elected(self, leader: NodeId | None) -> None:
        """Set the leader according to the local Raft server, or None if there is no server or it knows of no leader."""
        if self._agreed is not None and leader is None and self.leader == self._agreed:
            self.asked = self.leader = None
        self._agreed = leader

    def confirmed(self, node: NodeId) -> bool:
        """Record a message from a node that acts as leader. Return whether that is new information."""
        if node != self.asked or (self.leader, self.deadline) == (node, NEVER):
            return False
        self.leader = node
        self.deadline = NEVER
        self._tried.clear()
        self._answer_seconds = ANSWER_SECONDS
        return True

    def denied(self, node: NodeId, leader: NodeId | None) -> None:
        """Record that a node is not the leader, and which node it named instead."""
        if node == self.asked:
            # A standby names the last leader it knew, even to that same node after it has lost its log.
            self.leader = leader if leader not in (node, self._own) else None
            self.asked = None

    def unreached(self, node: NodeId) -> None:
        """Record that a node is unreachable."""
        self._missed = node
        if node == self.asked:
            self.asked = None
        if node == self.leader:
            self.leader = None
            self._has_lost_leader = True

    def poll(
        self,
        voters: Collection[NodeId],
        now: Instant,
        members: int = 1,
        *,
        announced: Collection[NodeId] | None = None,
        is_urgent: bool = False,
    ) -> None:
        """Choose the node to ask next, among the `voters` that may be alive. `members` is the cluster's size.

        `announced` are the nodes that lead according to gossip, or None if the last leader did not announce itself.
        `is_urgent` means that a request or a lease is waiting for the leader.
        """
        if self._agreed is not None:
            self._ask_known_leader(self._agreed, now)
            return
        if self.asked is not None and now < self.deadline:
            return
        if self.asked is not None:
            self.unreached(self.asked)
            if members > CROWD:
                self._answer_seconds = min(Duration(2 * self._answer_seconds), CROWD_ANSWER_SECONDS_MAX)
        if self._has_lost_leader and members > CROWD:
            self._not_before = Instant(now + PAUSE_SECONDS)
            self._awaits_announcement_until = Instant(now + ANNOUNCEMENT_SECONDS_MAX)
            self._announced = frozenset()
        self._has_lost_leader = False
        if now < self._not_before:
            self.deadline = self._not_before
            return
        candidates = {*voters, *([self._first] if self._first is not None and not voters else [])}
        if announced is not None and now < self._awaits_announcement_until and not is_urgent:
            candidates = self._in_turn(announced, now, members)
        if self.leader is not None:
            candidates.add(self.leader)
        fresh = [node for node in candidates if now - self._tried.get(node, Instant(-NEVER)) >= PAUSE_SECONDS]
        if not fresh:
            self.asked, self.deadline = None, Instant(now + PAUSE_SECONDS)
            return

        def merit(node: NodeId) -> tuple[object, ...]:
            """Rank the named leader first, then the node that was asked least recently."""
            spread = crc32(f"{self._own}{node}".encode()) if members > CROWD else 0
            return node != self.leader, node == self._missed, self._tried.get(node, -NEVER), spread, node

        chosen = min(fresh, key=merit)
        self._tried[chosen] = now
        self.asked, self.deadline = chosen, Instant(now + self._answer_seconds)

    def _in_turn(self, announced: Collection[NodeId], now: Instant, members: int) -> set[NodeId]:
        """Return the announced leaders, once this node's turn to dial has come."""
        if not self._announced.issuperset(announced):
            self._announced = frozenset(announced)
            position = FIRST_TURN + (1 - FIRST_TURN) * crc32(f"{self._own}".encode()) / 2**32
            self._turn_at = Instant(now + position * min(TURNS_SECONDS_MAX, members * TURN_SECONDS))
        return set(announced) if now >= self._turn_at else set()

    def _ask_known_leader(self, leader: NodeId, now: Instant) -> None:
        """Ask the leader from the local log, with a pause between failures: a standby may keep naming a dead leader."""
        self.leader = leader
        self.deadline = NEVER
        if self.asked == leader:
            return
        again_at = Instant(self._tried.get(leader, -NEVER) + PAUSE_SECONDS)
        if self._missed == leader and now < again_at:
            self.asked = None
            self.deadline = again_at
        else:
            self.asked = leader
            self._tried[leader] = now
