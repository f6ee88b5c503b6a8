"""Whom a node asks for its orders: the leader, and who that is while nobody has said so.

Pure. A member of the log knows it from its own copy. Any other node asks the voters in turn; each of them answers with
orders, or names the leader, or knows of none just now, for an election takes a second.
"""

from __future__ import annotations

from collections.abc import Collection

from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Duration, Instant

# A voter that leads answers within milliseconds.
ANSWER_SECONDS = Duration(1.0)
# Between two rounds in which nobody knew: an election is over at some moment of these.
PAUSE_SECONDS = Duration(0.2)


class LeaderSearch:
    """`look` after everything that it was told, and at the deadline."""

    def __init__(self, first: NodeId | None, *, own: NodeId | None = None) -> None:
        """`first`: whom it followed last. `own`: the node that searches."""
        self.asked: NodeId | None = None
        self.leader: NodeId | None = None
        """Who leads, by the word of itself or of another voter."""
        self.deadline: Instant = NEVER
        self._first, self._own = first, own
        self._agreed: NodeId | None = None
        self._tried: dict[NodeId, Instant] = {}
        self._missed: NodeId | None = None
        """To whom there was no way, last."""

    def agreed(self, leader: NodeId | None) -> None:
        """By the copy of the log that lies here; None: there is none, or it does not know."""
        if self._agreed is not None and leader is None and self.leader == self._agreed:
            self.asked = self.leader = None
        self._agreed = leader

    def confirmed(self, node: NodeId) -> bool:
        """It has given orders. Whether that is news; said with each of its words."""
        if node != self.asked or (self.leader, self.deadline) == (node, NEVER):
            return False
        self.leader, self.deadline = node, NEVER
        self._tried.clear()
        return True

    def denied(self, node: NodeId, leader: NodeId | None) -> None:
        """It does not lead, and knows who does, or not."""
        if node == self.asked:
            # Who stands by names the one that led last, also to that one, whose log is lost.
            self.leader = leader if leader not in (node, self._own) else None
            self.asked = None

    def unreached(self, node: NodeId) -> None:
        """There is no way to it."""
        self._missed = node
        if node == self.asked:
            self.asked = None
        if node == self.leader:
            self.leader = None

    def look(self, voters: Collection[NodeId], now: Instant) -> None:
        """`voters`: those that may be there."""
        if self._agreed is not None:
            self._look_at_agreed(self._agreed, now)
            return
        if self.asked is not None and now < self.deadline:
            return
        if self.asked is not None:
            self.unreached(self.asked)
        candidates = {*voters, *([self._first] if self._first is not None and not voters else [])}
        if self.leader is not None:
            candidates.add(self.leader)
        fresh = [node for node in candidates if now - self._tried.get(node, Instant(-NEVER)) >= PAUSE_SECONDS]
        if not fresh:
            self.asked, self.deadline = None, Instant(now + PAUSE_SECONDS)
            return

        def merit(node: NodeId) -> tuple[object, ...]:
            """The least is best: whoever was named first, then whoever was not asked for longest."""
            return node != self.leader, node == self._missed, self._tried.get(node, -NEVER), node

        chosen = min(fresh, key=merit)
        self._tried[chosen] = now
        self.asked, self.deadline = chosen, Instant(now + ANSWER_SECONDS)

    def _look_at_agreed(self, leader: NodeId, now: Instant) -> None:
        """A standby holds no election: by its log one leads still whose host refuses every try at once."""
        self.leader, self.deadline = leader, NEVER
        if self.asked == leader:
            return
        again_at = Instant(self._tried.get(leader, -NEVER) + PAUSE_SECONDS)
        if self._missed == leader and now < again_at:
            self.asked, self.deadline = None, again_at
        else:
            self.asked, self._tried[leader] = leader, now
