"""Discover and reconnect to peers, and close idle links.

An isolated node contacts its seeds and former members, with exponential backoff. Otherwise it periodically
contacts one dead member or unknown seed, indefinitely, so that a partition heals even after each side has declared the
other dead.
"""

from collections import OrderedDict
from random import Random

from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import CloseLink, Contact
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.strain import Strain
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.units import NEVER, Instant

# The backoff while isolated. The cap is low, so that a node finds a seed soon after the seed starts.
ALONE_DELAY = 0.5
ALONE_DELAY_MAX = 4.0
# The most addresses contacted at once while isolated. Beyond that, each round takes a random sample.
CALLS_MAX = 32
# The first round has only this many, and each further one twice as many. One peer tells a node of all others, and
# dozens of handshakes would make it miss its probes. Only after a restart are many of its addresses likely to be down.
FIRST_CALLS = 2
# About this many members contact a dead one in each interval. If it is only slow, more handshakes would keep it so.
CALLERS = 8
SEEDS_MAX = 256
# The limit on outbound links. Beyond it, the least recently used one is closed.
LINKS_MAX = 64
LEADER_DELAY = 0.5
LEADER_DELAY_MAX = 5.0


class Contacts:
    """Peer discovery and link upkeep. `rng` chooses the next contact and the jitter."""

    def __init__(self, members: Members, outbox: Outbox, profile: Profile, rng: Random, strain: Strain) -> None:
        self._strain = strain
        self._members = members
        self._outbox = outbox
        self._profile = profile
        self._random = rng
        self._seeds: tuple[Address, ...] = ()
        self._alone_delay = ALONE_DELAY
        self._was_isolated = False
        self._calls = FIRST_CALLS if members.own.run.epoch == 1 else CALLS_MAX
        """How many addresses the next round contacts, if this node is isolated then."""
        self._next_at: Instant = NEVER
        self._links: set[NodeId] = set()
        self._ours: OrderedDict[NodeId, Instant] = OrderedDict()
        """Outbound links with their last use, least recently used first."""
        self._leader: NodeId | None = None
        self._leader_at: Instant = NEVER
        self._leader_delay = LEADER_DELAY

    @property
    def deadline(self) -> Instant:
        idle = self._longest_idle
        close_at = NEVER if idle is None else idle[1] + self._profile.link_idle
        silence = NEVER if self._was_isolated or self._members.count == 1 else self._silent_from
        return Instant(min(self._next_at, self._leader_at, close_at, silence))

    @property
    def is_alone(self) -> bool:
        """Whether no other member is considered alive."""
        return not any(self._members.all[node].state == "alive" for node in self._members.live)

    def is_isolated(self, now: Instant) -> bool:
        """Return whether peers are known or expected, but none is alive or none has been heard recently."""
        if len(self._members.all) == 1 and not self.has_seeds:
            return False
        return self.is_alone or now >= self._silent_from

    @property
    def has_seeds(self) -> bool:
        """Whether any seed is not this node itself."""
        return any(seed not in self._members.own.addresses for seed in self._seeds)

    def set_seeds(self, addresses: tuple[Address, ...], now: Instant) -> None:
        before = self._seeds
        self._seeds = addresses[:SEEDS_MAX]
        if self.is_isolated(now) and set(before) != set(self._seeds):
            self._alone_delay = ALONE_DELAY
            self._next_at = now
        else:
            self.noticed(now)

    def set_leader(self, node: NodeId | None, now: Instant) -> None:
        if node != self._leader:
            self._leader = node
            self._leader_delay = LEADER_DELAY
            self._leader_at = now if self._wants_leader else NEVER

    def noticed(self, now: Instant) -> None:
        """Reschedule contacts after a change in the table or a period of silence."""
        is_isolated = self.is_alone or now >= self._silent_from
        if is_isolated and not self._was_isolated:
            self._alone_delay = ALONE_DELAY
            self._next_at = now
        elif self._next_at == NEVER and (self._seeds or self._members.gone):
            self._next_at = self._later(now)
        self._was_isolated = is_isolated
        if not is_isolated:
            self._calls = FIRST_CALLS
        if self._leader_at == NEVER and self._wants_leader:
            self._leader_at = Instant(now + self._leader_delay)

    def tick(self, now: Instant) -> None:
        if self._members.count > 1 and not self._was_isolated and self._silent_from <= now:
            self.noticed(now)
        if self._next_at <= now:
            self._call(now)
        if self._leader_at <= now:
            self._leader_at = NEVER
            if self._wants_leader and self._leader is not None:
                self._leader_at = Instant(now + self._leader_delay)
                self._leader_delay = min(self._leader_delay * 2, LEADER_DELAY_MAX)
                self._outbox.frame(self._leader, [self._members.rumour_of(self._members.own.id)])
        idle = self._longest_idle
        if idle is not None and idle[1] + self._profile.link_idle <= now:
            self.close(idle[0])

    def link_up(self, node: NodeId, now: Instant, *, is_ours: bool) -> None:
        self._links.add(node)
        self._ours.pop(node, None)
        if is_ours:
            self._ours[node] = now
        if node == self._leader:
            self._leader_delay = LEADER_DELAY
            self._leader_at = NEVER
        ours = [one for one in self._ours if one != self._leader]
        if len(ours) > LINKS_MAX:
            self.close(ours[0])

    def link_down(self, node: NodeId, now: Instant) -> None:
        self._links.discard(node)
        self._ours.pop(node, None)
        if self._wants_leader and self._leader_at == NEVER:
            self._leader_at = Instant(now + self._leader_delay)

    @property
    def has_links(self) -> bool:
        return bool(self._links)

    def is_linked(self, node: NodeId) -> bool:
        return node in self._links

    def used(self, node: NodeId, now: Instant) -> None:
        if node in self._ours:
            self._ours[node] = now
            self._ours.move_to_end(node)

    def close(self, node: NodeId) -> None:
        if node in self._links:
            self._links.remove(node)
            self._ours.pop(node, None)
            self._outbox.do(CloseLink(node=node))

    def check(self) -> None:
        assert self._ours.keys() <= self._links, self._ours.keys() - self._links
        assert len(self._ours) <= LINKS_MAX + 1
        assert len(self._seeds) <= SEEDS_MAX
        assert not (self.is_alone and self._members.gone and self._next_at == NEVER), (
            "isolated, but no contact is scheduled"
        )

    @property
    def _silent_from(self) -> Instant:
        """The time by which some live member should have been heard again."""
        timeout = (self._profile.suspicion_min + self._profile.probe_interval) * self._strain.factor
        return Instant(self._members.any_member_seen_at + timeout)

    @property
    def _wants_leader(self) -> bool:
        leader = self._leader
        return leader is not None and self._members.is_live(leader) and leader not in self._links

    @property
    def _longest_idle(self) -> tuple[NodeId, Instant] | None:
        """The least recently used outbound link, excluding the one to the leader."""
        for node, used in self._ours.items():
            if node != self._leader:
                return node, used
        return None

    def _call(self, now: Instant) -> None:
        own = self._members.own
        met = {address for member in self._members.all.values() for address in member.addresses}
        gone = [m.addresses[0] for m in self._members.gone if m.state == "dead" and m.addresses]
        self._was_isolated = self.is_alone or now >= self._silent_from
        if self._was_isolated:
            live = [m.addresses[0] for n in self._members.live if (m := self._members.all[n]).addresses]
            found = sorted({*self._seeds, *gone, *live} - set(own.addresses))
            for address in self._random.sample(found, min(self._calls, len(found))):
                self._outbox.do(Contact(address=address))
            self._calls = min(self._calls * 2, CALLS_MAX)
            self._next_at = Instant(now + self._alone_delay * self._random.uniform(0.8, 1.2))
            self._alone_delay = min(self._alone_delay * 2, ALONE_DELAY_MAX)
        else:
            found = sorted({*gone, *(set(self._seeds) - met)})
            self._calls = FIRST_CALLS
            if self._random.random() * self._members.count < CALLERS * len(found):
                self._outbox.do(Contact(address=self._random.choice(found)))
            self._next_at = self._later(now)
        if not found and not self._members.gone:
            self._next_at = NEVER

    def _later(self, now: Instant) -> Instant:
        return Instant(now + self._profile.reconnect_interval * self._random.uniform(0.9, 1.1))
