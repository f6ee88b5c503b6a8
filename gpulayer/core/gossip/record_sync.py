"""Replicate node records: push small changes, pull large ones, and run periodic anti-entropy.

records.py has the rules for a record, and anti_entropy.py those for a comparison. This module chooses times, peers and
transports.

A node announces a new version only once it has that version itself. Receivers pull from the announcer, so a large
record spreads along a tree instead of being fetched from its owner by everyone.
"""

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from gpulayer.core.gossip.anti_entropy import FRAME_ROOM, compare, differing, digest_messages, hashes_of
from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import (
    Alive,
    Delta,
    Digest,
    Message,
    Newer,
    Pull,
    RecordChanged,
    SyncBuckets,
    SyncDigests,
    SyncMembers,
)
from gpulayer.core.gossip.records import Applied, Records
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.strain import Strain
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member, Run
from gpulayer.model.units import NEVER, Instant

# The first retry delay of a pull, which then doubles. After the last try, anti-entropy takes over. It is short, because
# one lost pull among hundreds determines the convergence time.
PULL_RETRY = 0.25
PULL_TRIES_MAX = 6
# Later tries use a link, because a path may drop only large datagrams.
PULL_TRIES_BY_DATAGRAM = 3
# Pulls sent per step. The rest pause briefly, to let the responses arrive.
PULLS_PER_STEP = 64
PULL_PAUSE = 0.02
# Each may be answered with several datagrams.
PULLS_PER_DATAGRAM = 8
# The time that join rumours need to spread, at any supported cluster size.
SYNC_SOON = 1.0
# The minimum interval between syncs on new links. A peer that closes each link at once would otherwise cause a loop.
MEET_AGAIN = 1.0
MEMBERS_PER_MESSAGE = 64
# The leader pushes its own record to this many members. All others push theirs to the leader.
LEADER_PUSHES = 2
# The limit on records in one sync response. The rest is pulled.
SYNC_RECORDS_BYTES_MAX = 4 * 1024 * 1024
# While records change, every sync finds differences. A table of up to this many members is compared in datagrams,
# because a link would cost each sync a handshake.
SYNC_BY_DATAGRAM_UP_TO = 256
DIGESTS_PER_DATAGRAM = 32


@dataclass(slots=True)
class _Pull:
    """A scheduled pull of one record."""

    source: NodeId
    """The member that announced the new version."""
    due: Instant
    tries: int = 0


class RecordSync:
    """Record replication. `rng` chooses the pull jitter and the sync times."""

    def __init__(
        self,
        members: Members,
        outbox: Outbox,
        spread: RumourQueue,
        records: Records,
        profile: Profile,
        *,
        size_of: Callable[[Message], int],
        rng: Random,
        strain: Strain,
    ) -> None:
        self._strain = strain
        self._members = members
        self._outbox = outbox
        self._spread = spread
        self._records = records
        self._profile = profile
        self._size_of = size_of
        self._random = rng
        self.leader: NodeId | None = None
        self._pulls: dict[NodeId, _Pull] = {}
        self._untold: set[NodeId] = set()
        """Members with a new record version, which we announce once we have it."""
        self._behind: dict[NodeId, Instant] = {}
        """Since when each member's record has been incomplete here."""
        self._met: dict[NodeId, tuple[Run, Instant]] = {}
        """The run and time of the last sync on an outbound link, by member."""
        self._sync_seq = 0
        self._sync_at: Instant = NEVER
        self._digests: dict[NodeId, Digest] = {}
        self._hashes: tuple[int, ...] = ()
        self._digested = (-1, -1)
        """The revisions of members and records from which `_digests` and `_hashes` were computed."""

    @property
    def deadline(self) -> Instant:
        pull = min([pull.due for pull in self._pulls.values()]) if self._pulls else NEVER
        return Instant(min(pull, self._sync_at, self._records.deadline))

    def tick(self, now: Instant) -> None:
        if self._records.deadline <= now and self._records.tick(now):
            self._announce_own_version(now)
        due = [node for node, pull in self._pulls.items() if pull.due <= now]
        self._pull(due[:PULLS_PER_STEP], now)
        for node in due[PULLS_PER_STEP:]:
            self._pulls[node].due = Instant(now + PULL_PAUSE)
        if self._sync_at <= now:
            self._sync_at = NEVER
            if others := self._outbox.some_live(1):
                self.schedule_sync(now)
                self.open_sync(others[0], now)

    # --- our record ---------------------------------------------------------------------------------------------------

    def set_own(self, values: Mapping[str, bytes | None], now: Instant) -> None:
        own = self._members.own
        before = self._records.own_version
        keys, why = self._records.set_own_as_fits(values, now)
        if why:
            self._outbox.warn("record_too_large", own.id, why, now)
        if not keys:
            return
        self._outbox.do(RecordChanged(node=own.id, keys=keys, is_complete=True))
        self._announce_own_version(now)
        deltas = self._records.deltas(own.id, before, FRAME_ROOM)
        for node in self._first_recipients():
            self._outbox.frame(node, [self._members.rumour_of(own.id), *deltas])
        # Extend a delta that is still being gossiped, or members that missed it could not apply the new one.
        pending = self._spread.pending(own.id, Delta)
        if isinstance(pending, Delta):
            base = (min(before[0], pending.gc_version), pending.from_version)
            longer = self._records.deltas(own.id, base, FRAME_ROOM)
            deltas = longer if self._rides_along(longer) else deltas
        if self._rides_along(deltas):
            self._spread.add(deltas[0], now, is_urgent=False, times=self._profile.delta_owner_transmissions)

    def _first_recipients(self) -> list[NodeId]:
        """Return the members that get our changes immediately, so that the changes outlive this daemon.

        The choice is stable, because each delta builds on the previous one.
        """
        if self.leader == self._members.own.id:
            well = (node for node in self._members.live if node not in self._members.suspects)
            return heapq.nsmallest(LEADER_PUSHES, well)
        return [self.leader] if self.leader is not None and self._members.is_live(self.leader) else []

    def outbid(self, version: tuple[int, int], now: Instant) -> None:
        """Handle a peer that has a newer version of our own record."""
        if self._records.outbid(version):
            self._announce_own_version(now)

    def _announce_own_version(self, now: Instant) -> None:
        self._members.receive_own_version(self._records.own_version)
        self._spread.add(self._members.newer_of(self._members.own.id), now, is_urgent=False)

    def _rides_along(self, deltas: Sequence[Delta]) -> bool:
        return len(deltas) == 1 and self._outbox.fits(deltas[0], self._profile.delta_bytes_max)

    # --- peers' records -----------------------------------------------------------------------------------------------

    def receive_newer(self, newer: Newer, source: NodeId, now: Instant) -> None:
        version = newer.gc_version, newer.version
        if newer.node != self._members.own.id:
            self.receive_version(newer.node, newer.epoch, version, source, now)
        elif newer.epoch == self._members.own.run.epoch:
            self.outbid(version, now)

    def receive_version(self, node: NodeId, epoch: int, version: tuple[int, int], source: NodeId, now: Instant) -> None:
        """Handle `source`'s announcement of a member's record version."""
        member = self._members.get(node)
        if member is None or member.run.epoch != epoch or node == self._members.own.id:
            return
        if self._members.receive_version(node, epoch, version):
            self._untold.add(node)
        applied = self._records.announced(node, epoch, version)
        pull = self._pulls.get(node)
        is_in_vain = pull is not None and member.state != "alive" and (pull.source == node or pull.tries > 1)
        has_better_source = is_in_vain and pull is not None and source not in (node, pull.source)
        # No try follows the last one, so an announcement during its long wait must not be lost.
        is_exhausted = pull is not None and pull.tries >= PULL_TRIES_MAX
        if applied.wanted is not None and (pull is None or has_better_source or is_exhausted):
            # The delay also lets a delta in the same packet be applied first.
            self._schedule_pull(node, source, now)
        self._settle(node, applied, now)

    def receive_delta(self, delta: Delta, source: NodeId, now: Instant) -> None:
        member = self._members.get(delta.node)
        if member is None or member.run.epoch != delta.epoch or delta.node == self._members.own.id:
            return
        if self._members.receive_version(delta.node, delta.epoch, (delta.gc_version, delta.max_version)):
            self._untold.add(delta.node)
        was_asked = delta.node in self._pulls and self._pulls[delta.node].tries > 0
        applied = self._records.apply(delta, now)
        if applied.refused:
            self._outbox.warn("record_refused", delta.node, applied.refused, now)
            return
        if applied.changed or applied.is_new_run:
            self._outbox.do(RecordChanged(node=delta.node, keys=applied.changed, is_complete=applied.is_complete))
            if not (delta.reset or was_asked) and self._rides_along([delta]):
                self._spread.add(delta, now, is_urgent=False, times=self._profile.delta_transmissions)
        pull = self._pulls.get(delta.node)
        if applied.wanted is not None and pull is None:
            self._schedule_pull(delta.node, source, now)
        elif pull is not None and pull.tries and not applied.is_complete:
            pull.due = max(pull.due, Instant(now + PULL_RETRY))
        self._settle(delta.node, applied, now)

    def receive_pull(self, pull: Pull, source: NodeId, at: Address | None, now: Instant) -> None:
        deltas = self._records.answer(pull, FRAME_ROOM)
        parts = min(pull.parts, self._profile.pull_parts)
        if at is None or not self._outbox.in_parts(source, deltas, at, parts):
            self._give(source, deltas, at, now)

    def announce_held_version(self, node: NodeId, now: Instant) -> None:
        """Announce the version that we hold. Repeated when the owner dies, since its probes no longer announce it."""
        member = self._members.get(node)
        if member is not None and member.state != "left" and (newer := self._held_version(member)) is not None:
            self._spread.add(newer, now, is_urgent=False)

    def _held_version(self, member: Member) -> Newer | None:
        node = member.id
        epoch = member.run.epoch
        gc_version, version = self._records.version_at(node, epoch)
        return Newer(node=node, epoch=epoch, gc_version=gc_version, version=version) if version else None

    def keep_quiet_about(self, node: NodeId) -> None:
        """Do not announce the version that we are about to get."""
        self._untold.discard(node)

    def forget(self, node: NodeId) -> None:
        self._met.pop(node, None)
        self._records.forget(node)
        self._pulls.pop(node, None)
        self._untold.discard(node)
        self._behind.pop(node, None)

    def behind_since(self, node: NodeId) -> Instant | None:
        """Return since when a member's record has been behind the announced version, or None."""
        return self._behind.get(node)

    def _settle(self, node: NodeId, applied: Applied, now: Instant) -> None:
        if not applied.is_complete:
            if self._records.announced_version(node):
                self._behind.setdefault(node, now)
            return
        self._behind.pop(node, None)
        self._pulls.pop(node, None)
        if node in self._untold:
            self._untold.discard(node)
            self.announce_held_version(node, now)

    def _schedule_pull(self, node: NodeId, source: NodeId, now: Instant) -> None:
        """A pull joins another that waits for the same source, so that both need one datagram."""
        # A pull from the owner has a longer delay, which the others should not inherit.
        waiting = (
            pull.due for of, pull in self._pulls.items() if pull.source == source and of != source and not pull.tries
        )
        self._pulls[node] = _Pull(source, next(waiting, None) or Instant(now + self._jitter(node, source)))

    def _jitter(self, node: NodeId, source: NodeId) -> float:
        """Return the delay before a pull. It is longer for the owner, which everyone may be pulling from."""
        most = self._profile.pull_jitter * self._strain.lag
        if self.leader == self._members.own.id:
            return 0.0
        return self._random.uniform(0.0, most if source == node else most / 10)

    def _pull(self, nodes: Iterable[NodeId], now: Instant) -> None:
        by_source: dict[NodeId, list[Pull]] = {}
        for node in nodes:
            member = self._members.get(node)
            pull = self._pulls[node]
            if member is None or pull.tries >= PULL_TRIES_MAX or (source := self._next_source(node, pull)) is None:
                del self._pulls[node]
                continue
            pull.due = Instant(now + PULL_RETRY * 2**pull.tries * self._strain.lag)
            pull.tries += 1
            self._outbox.counters["pulls"] += 1
            parts = self._profile.pull_parts if pull.tries < PULL_TRIES_BY_DATAGRAM else 1
            request = replace(self._records.pull(node, member.run.epoch), parts=parts)
            if pull.tries <= PULL_TRIES_BY_DATAGRAM:
                by_source.setdefault(source, []).append(request)
            else:
                self._outbox.frame(source, [request])
                # If it is not an overload, the path drops large datagrams, and so those of a sync too.
                if self._strain.factor == 1:
                    self.meet(self._members.all[source].run, now)
        for source, requests in by_source.items():
            for begin in range(0, len(requests), PULLS_PER_DATAGRAM):
                self._outbox.send(source, requests[begin : begin + PULLS_PER_DATAGRAM], now)

    def _next_source(self, node: NodeId, pull: _Pull) -> NodeId | None:
        """Try the announcer, then the owner, then any member."""
        preferred = ([pull.source, node], [node], [])[min(pull.tries, 2)]
        if (source := next(filter(self._members.is_live, preferred), None)) is not None:
            return source
        others = self._outbox.some_live(1, without=(node,))
        return next(filter(self._members.is_live, [*others, node]), None)

    # --- anti-entropy -------------------------------------------------------------------------------------------------

    def joined(self, now: Instant) -> None:
        """Schedule an early sync after a join, because rumours can miss members when many join at once."""
        soon = Instant(now + SYNC_SOON * self._strain.lag * self._random.uniform(1.0, 2.0))
        self._sync_at = min(self._sync_at, soon)

    def schedule_sync(self, now: Instant) -> None:
        """Schedule the next periodic sync, unless one is scheduled."""
        if self._sync_at == NEVER:
            interval = self._profile.sync_interval * self._strain.lag
            self._sync_at = Instant(now + interval * self._random.uniform(0.8, 1.2))

    def meet(self, run: Run, now: Instant) -> None:
        """Sync with a member to which we have just opened a link."""
        known, at = self._met.get(run.node, (None, now))
        if known != run or at + MEET_AGAIN <= now:
            self._met[run.node] = run, now
            self.open_sync(run.node, now, by_link=True)

    def open_sync(self, to: NodeId, now: Instant, *, by_link: bool = False) -> None:
        """Start a sync. The tables are usually equal, which one datagram can show without opening a link."""
        self._sync_seq += 1
        self._outbox.counters["syncs"] += 1
        opening = SyncBuckets(seq=self._sync_seq, hashes=self._table()[1])
        if by_link:
            self._outbox.frame(to, [self._members.rumour_of(self._members.own.id), opening])
        else:
            self._outbox.send(to, [opening], now)

    def receive_buckets(self, opening: SyncBuckets, source: NodeId, at: Address | None, now: Instant) -> None:
        if buckets := differing(self._table()[1], opening.hashes):
            self._outbox.counters["syncs_differing"] += 1
            self._give_digests(source, opening.seq, buckets, at, now, is_answer=False)

    def receive_digests(self, listed: SyncDigests, source: NodeId, at: Address | None, now: Instant) -> None:
        found = compare(self._table()[0], listed.digests, listed.buckets)
        members = self._whole(found.members_lacking)
        if at is None:
            self._give(source, [*members, *self._deltas_for(found.records_lacking)], at, now)
        else:
            # The peer pulls what it still lacks then. Its pulls allow a response in several datagrams.
            versions = [self._held_version(self._members.all[pull.node]) for pull in found.records_lacking]
            self._give(source, members, at, now)
            self._give(source, [each for each in versions if each is not None], at, now)
        if not listed.is_answer and (found.members_wanted or found.records_wanted):
            self._give_digests(source, listed.seq, listed.buckets, at, now, is_answer=True)

    def _give_digests(
        self, to: NodeId, seq: int, buckets: Iterable[int], at: Address | None, now: Instant, *, is_answer: bool
    ) -> None:
        digests = self._table()[0].values()
        if at is not None and len(digests) <= SYNC_BY_DATAGRAM_UP_TO:
            for message in digest_messages(seq, digests, buckets, is_answer=is_answer, most=DIGESTS_PER_DATAGRAM):
                self._give(to, [message], at, now)
        else:
            self._give(to, digest_messages(seq, digests, buckets, is_answer=is_answer), at, now)

    def _deltas_for(self, pulls: Iterable[Pull]) -> list[Delta]:
        found: list[Delta] = []
        room = SYNC_RECORDS_BYTES_MAX
        for pull in pulls:
            if room <= 0:
                break
            deltas = self._records.answer(pull, FRAME_ROOM)
            room -= sum(map(self._size_of, deltas))
            found.extend(deltas)
        return found

    def _table(self) -> tuple[dict[NodeId, Digest], tuple[int, ...]]:
        """Return the table's digests and bucket hashes, cached until the table changes."""
        revision = self._members.revision, self._records.revision
        if self._digested != revision:
            self._digested = revision
            self._digests = {}
            for node, member in self._members.all.items():
                if self._members.is_provisional(node):
                    continue
                epoch = member.run.epoch
                gc_version, version = self._records.version_at(node, epoch)
                self._digests[node] = Digest(node, epoch, member.incarnation, member.state, gc_version, version)
            self._hashes = hashes_of(self._digests.values())
        return self._digests, self._hashes

    def _last_rumour_of(self, member: Member) -> Alive:
        """Return a member's Alive for a sync. A departed one's final incarnation prevents a late revival."""
        rumour = self._members.rumour_of(member.id)
        return replace(rumour, incarnation=member.incarnation) if member.state == "left" else rumour

    def _whole(self, nodes: Iterable[NodeId]) -> list[SyncMembers]:
        listed = [
            (self._last_rumour_of(member), member.state, member.cause)
            for node in nodes
            if (member := self._members.all.get(node)) is not None
        ]
        return [
            SyncMembers(members=tuple(listed[begin : begin + MEMBERS_PER_MESSAGE]))
            for begin in range(0, len(listed), MEMBERS_PER_MESSAGE)
        ]

    def _give(self, to: NodeId, messages: Sequence[Message], at: Address | None, now: Instant) -> None:
        """Reply over the request's transport, or over a link if the messages do not fit in a datagram."""
        if not messages:
            return
        if at is not None:
            self._outbox.send(to, messages, now, at)
        else:
            self._outbox.frame(to, messages)

    def check(self) -> None:
        own = self._members.own
        assert self._records.own_version == own.version, (self._records.own_version, own.version)
        assert own.id not in self._pulls
        assert own.id not in self._untold
        assert self._behind.keys() <= self._members.all.keys(), self._behind.keys() - self._members.all.keys()
        assert self._pulls.keys() <= self._members.all.keys(), self._pulls.keys() - self._members.all.keys()
