"""Leave the cluster gracefully: announce it to live members until enough of them acknowledge.

The node keeps responding while they spread the rumour. If it exited earlier, its host would refuse their packets, and
two refusals would declare it dead.
"""

import math
from collections.abc import Callable

from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import Ack, Departed, Left
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.model.units import NEVER, Instant

# Twice the required acks, so that a lost packet causes no delay.
NOTIFIED_PER_ROUND = 6
# Gossip rounds that a rumour needs to spread, per power of ten of members.
SPREAD_ROUNDS = 2


class Departure:
    """The state of this node's leave announcement."""

    def __init__(self, members: Members, outbox: Outbox, profile: Profile) -> None:
        self._members = members
        self._outbox = outbox
        self._profile = profile
        self._rumour: Left | None = None
        self._next_seq: Callable[[], int] | None = None
        self._asked: dict[int, NodeId] = {}
        self._heard: set[NodeId] = set()
        self._next_at: Instant = NEVER
        self._ends_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return min(self._next_at, self._ends_at)

    def begin(self, rumour: Left, now: Instant, next_seq: Callable[[], int]) -> None:
        self._rumour = rumour
        self._next_seq = next_seq
        self._ends_at = Instant(now + self._profile.leave_timeout)
        self.tick(now, is_first=True)

    def receive_ack(self, ack: Ack, source: Run, now: Instant) -> None:
        if self._rumour is not None and self._asked.pop(ack.seq, None) == source.node == ack.node:
            self._heard.add(source.node)
            self._leave_it_to_others(now)

    def tick(self, now: Instant, *, is_first: bool = False) -> None:
        if self._rumour is None or self._next_seq is None or self._ends_at == NEVER:
            return
        if self._ends_at <= now or not self._members.live:
            self._finish()
        elif is_first or (self._next_at <= now and not self._leave_it_to_others(now)):
            self._next_at = Instant(now + self._profile.gossip_interval)
            for node in self._outbox.some_live(NOTIFIED_PER_ROUND, without=self._heard):
                seq = self._next_seq()
                self._asked[seq] = node
                ping = self._members.ping_of(seq, self._members.all[node].run)
                self._outbox.datagram(node, [self._rumour, ping], now)
                if not is_first:
                    # The first round was not enough, so datagrams may be blocked.
                    self._outbox.frame(node, [self._rumour, ping])

    def _leave_it_to_others(self, now: Instant) -> bool:
        """Stop announcing if enough members have acknowledged, and return whether that happened."""
        if self._next_at == NEVER or len(self._heard) < min(self._profile.leave_acks, len(self._members.live)):
            return False
        rounds = SPREAD_ROUNDS * math.ceil(math.log10(self._members.count + 1))
        self._next_at = NEVER
        self._ends_at = Instant(min(self._ends_at, now + rounds * self._profile.gossip_interval))
        return True

    def _finish(self) -> None:
        self._next_at = self._ends_at = NEVER
        self._asked.clear()
        self._outbox.do(Departed(acknowledged=len(self._heard)))

    def check(self) -> None:
        assert (self._rumour is None) == (self._members.own.state != "left")
        assert self._rumour is not None or not self._asked
