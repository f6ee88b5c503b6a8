"""Run SWIM gossip for one node: membership, failure detection and replication of node records.

Pure: events in, effects out, with time and randomness supplied by the caller. This module routes events to its parts:
- members.py: the member table;
- detection.py: probes and suspicions;
- strain.py: slowing down under overload;
- merge.py and refutation.py: rumours about other members and about this node;
- broadcast.py: the rumour queue;
- record_sync.py: record replication and anti-entropy;
- contacts.py and tcp_health.py: peer discovery, links and TCP reachability;
- departure.py: graceful leave.

A stalled process misses acks. Every step therefore first checks whether it is late, and if so blames no peer.
"""

from collections.abc import Callable, Mapping
from random import Random
from typing import assert_never

from gpulayer.core.base import Tick
from gpulayer.core.gossip import messages as msg
from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.contacts import Contacts
from gpulayer.core.gossip.departure import Departure
from gpulayer.core.gossip.detection import Detection
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.local_health import LocalHealth
from gpulayer.core.gossip.members import Members, MergeResult
from gpulayer.core.gossip.merge import RumourMerger
from gpulayer.core.gossip.record_sync import RecordSync
from gpulayer.core.gossip.records import Records
from gpulayer.core.gossip.refutation import Refuter
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.suspicion import Suspicions
from gpulayer.core.gossip.tcp_health import TcpHealth
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member, Run
from gpulayer.model.units import NEVER, Instant

_RECEIVED_AGAIN = (msg.Alive, msg.Delta, msg.Newer)


class Gossip:
    """One node's gossip state machine.

    `own` is this run, and `addresses` its up to four addresses, the preferred one first. `random` is the only source of
    randomness. `size_of` returns a message's encoded size, and `room` is a packet's capacity in bytes. `incarnation`,
    `key_ids` and `protocol` go into its first Alive.
    """

    def __init__(
        self,
        *,
        own: Run,
        addresses: tuple[Address, ...],
        profile: Profile,
        random: Random,
        size_of: Callable[[msg.Message], int],
        room: int,
        incarnation: int = 0,
        key_ids: tuple[int, ...] = (),
        protocol: tuple[int, int] = (1, 1),
    ) -> None:
        def stream() -> Random:
            return Random(random.getrandbits(64))

        member = Member(
            run=own, incarnation=incarnation, state="alive", addresses=addresses[:4], key_ids=key_ids, protocol=protocol
        )
        self._profile = profile
        self._random = stream()
        self._members = Members(member, profile)
        self._suspicions = Suspicions(profile)
        self._spread = RumourQueue(profile, size_of)
        self._health = LocalHealth(profile)
        self._strain = self._health.strain
        self._records = Records(own, profile)
        self._outbox = Outbox(
            self._members, self._suspicions, self._spread, profile, size_of=size_of, room=room, rng=stream()
        )
        self._detection = Detection(
            self._members,
            self._suspicions,
            self._spread,
            self._outbox,
            self._health,
            profile,
            rng=stream(),
            order=stream(),
            is_linked=lambda node: self._contacts.is_linked(node),  # created below
        )
        self._record_sync = RecordSync(
            self._members,
            self._outbox,
            self._spread,
            self._records,
            profile,
            size_of=size_of,
            rng=stream(),
            strain=self._strain,
        )
        self._contacts: Contacts = Contacts(self._members, self._outbox, profile, stream(), self._strain)
        self._departure = Departure(self._members, self._outbox, profile)
        self._refuter = Refuter(self._members, self._spread, self._record_sync, self._outbox, self._health)
        self._tcp_health = TcpHealth(self._members, self._contacts, self._outbox, self._refuter)
        self._merger = RumourMerger(
            self._members, self._detection, self._spread, self._record_sync, self._outbox, self._refuter
        )
        self._gossip_at: Instant = Instant(0.0)
        """The earliest time for the next packet that carries only rumours."""
        self._due: Instant = NEVER
        """The deadline after the last step."""
        self._awake_at: Instant = Instant(0.0)
        """Stalls before this instant have been handled."""
        self._now: Instant = Instant(0.0)

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def own(self) -> Member:
        return self._members.own

    @property
    def deadline(self) -> Instant:
        return self._due

    @property
    def health(self) -> int:
        """The local health score: 0 is healthy, and from Profile.health_unreliable peers ignore our confirmations."""
        return self._health.score

    @property
    def last_seen_at(self) -> Instant:
        """When the last packet or frame arrived from any peer, or 0.0 if none has."""
        return self._members.any_member_seen_at

    @property
    def is_isolated(self) -> bool:
        """Whether peers are known or expected, but none has been heard recently."""
        return self._contacts.is_isolated(self._now)

    def members(self) -> Mapping[NodeId, Member]:
        """Return all members: this node, and dead and departed ones until their removal or expiry."""
        return self._members.all

    def member(self, node: NodeId) -> Member | None:
        return self._members.get(node)

    def record(self, node: NodeId) -> Mapping[str, bytes]:
        """Return a node's record. After a restart, the old run's record stays until the new one is complete."""
        return self._records.values(node)

    def is_stale(self, node: NodeId) -> bool:
        """Return whether record() is missing or belongs to an older run."""
        return self._records.is_stale(node)

    def announced_version(self, node: NodeId) -> int:
        """Return the announced version that record() has not reached yet, or 0 if it is up to date."""
        return self._records.announced_version(node)

    def behind_since(self, node: NodeId) -> Instant | None:
        """Return since when record() has been behind the announced version, or None."""
        return self._record_sync.behind_since(node)

    def history(self, node: NodeId) -> tuple[tuple[Instant, str], ...]:
        """Return the recent local history of a member."""
        return self._outbox.story(node)

    def counters(self) -> Mapping[str, int]:
        """Return the counters since startup, and the current strain and numbers of rumours and suspicions."""
        current = {"rumours": len(self._spread), "suspected": len(self._suspicions), "strain": self._strain.factor}
        return {**self._outbox.counters, **current}

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        for part in (
            self._members,
            self._spread,
            self._detection,
            self._records,
            self._record_sync,
            self._merger,
            self._contacts,
            self._tcp_health,
            self._departure,
        ):
            part.check()

    def saw_other_traffic(self, run: Run, now: Instant) -> None:
        """Count non-gossip traffic from `run` as proof of life. This is frequent, so it bypasses step()."""
        member = self._members.get(run.node)
        if member is not None and member.run == run and member.state == "alive":
            self._members.heard(run.node, now)
            self._detection.saw_any_member(now)

    # --- events -------------------------------------------------------------------------------------------------------

    def step(self, event: msg.GossipEvent, now: Instant) -> list[msg.GossipEffect]:
        """Handle one event, and return the effects in execution order. `now` must never decrease."""
        assert now >= self._now, (now, self._now)
        self._now = now
        strain = self._strain.factor
        self._notice_late_wake(now)
        match event:
            case msg.Received():
                self._receive(event, now)
            case Tick():
                self._tick(now)
            case msg.LinkUp():
                self._link_up(event, now)
            case msg.LinkDown():
                self._link_down(event, now)
            case msg.DatagramRefused(address=address):
                self._detection.datagram_refused(address, now)
            case msg.SendFailed(address=address):
                self._detection.send_failed(address, now)
            case msg.SetOwn(values=values):
                self._record_sync.set_own(values, now)
            case msg.SetSelf():
                self._refuter.set(event, now)
            case msg.SetRegistry():
                self._set_registry(event, now)
            case msg.SetLeader(node=node):
                self._record_sync.leader = node
                self._contacts.set_leader(node, now)
                self._strain.led_by(node, now)
            case msg.SetSeeds(addresses=addresses):
                self._contacts.set_seeds(addresses, now)
            case msg.Suspended(seconds=seconds):
                self._paused(seconds, now, is_clock_stopped=True)
            case msg.LeaveWanted():
                self._leave(now)
            case _:
                assert_never(event)
        if self._strain.factor != strain:
            self._suspicions.stretch(self._strain.factor, now)
            self._outbox.do(msg.StrainChanged(factor=self._strain.factor))
        effects = self._outbox.take()
        kinds = {type(effect) for effect in effects}
        if msg.MemberChanged in kinds:
            self._contacts.noticed(now)
            for effect in effects:
                if isinstance(effect, msg.MemberChanged) and effect.after.state == "dead":
                    self._record_sync.announce_held_version(effect.after.id, now)
        if msg.SendFrame in kinds or msg.CloseLink in kinds:
            for effect in effects:
                if isinstance(effect, msg.SendFrame):
                    self._contacts.used(effect.to, now)
                elif isinstance(effect, msg.CloseLink):
                    self._contacts.link_down(effect.node, now)
        due = self._next_deadline()
        # An overdue deadline keeps its time, and one that this event made due is due now.
        self._due = max(due, min(self._due, now))
        return effects

    def _next_deadline(self) -> Instant:
        gossip = self._gossip_at if self._spread.is_pressing and self._members.count > 1 else NEVER
        return Instant(
            min(
                gossip,
                self._detection.deadline,
                self._record_sync.deadline,
                self._contacts.deadline,
                self._tcp_health.deadline,
                self._departure.deadline,
                self._members.reap_at,
            )
        )

    def _tick(self, now: Instant) -> None:
        self._strain.timer_ran(now - self._due if now > self._due else 0.0, now)
        self._suspicions.stretch(self._strain.factor, now)  # before any expires
        for node in self._members.reap(now):
            self._forget(node, "tombstone expired", now)
        self._detection.tick(now)
        self._record_sync.tick(now)
        self._contacts.tick(now)
        self._tcp_health.tick(now)
        self._departure.tick(now)
        if self._spread.is_pressing and self._members.count > 1 and self._gossip_at <= now:
            self._gossip_at = Instant(now + self._profile.gossip_interval * self._strain.lag)
            self._outbox.gossip(now)

    def _notice_late_wake(self, now: Instant) -> None:
        late = now - max(self._due, self._awake_at)
        if late > self._profile.late_wake:
            self._paused(late, now, is_clock_stopped=False)

    def _paused(self, seconds: float, now: Instant, *, is_clock_stopped: bool) -> None:
        self._awake_at = now
        self._outbox.counters["pauses"] += 1
        self._outbox.note(self.own.id, f"this process was stalled for {seconds:.1f} s", now)
        self._detection.paused(seconds, now, is_clock_stopped=is_clock_stopped)
        least, _ = self._profile.suspicion_bounds(self._members.count)
        if seconds > least and self.own.state == "alive" and self._members.live:
            self._refuter.announce(self.own, now)
            self._record_sync.open_sync(self._outbox.some_live(1)[0], now)

    # --- packets ------------------------------------------------------------------------------------------------------

    def _receive(self, event: msg.Received, now: Instant) -> None:
        source = event.source
        at = event.at
        if self._members.is_let_go(source):
            self._outbox.counters["packets_of_removed"] += 1
            return
        if source.node == self.own.id:
            if source != self.own.run:
                self._refuter.notice_double(source, now)
            return
        self._detection.saw_any_member(now)
        if at is None:
            self._contacts.used(source.node, now)
        else:
            self._detection.datagram_at = now
        member = self._members.get(source.node)
        if member is not None and source.epoch < member.run.epoch:
            self._outbox.counters["packets_of_old_runs"] += 1
            if any(isinstance(message, msg.Ping) for message in event.messages):
                self._outbox.send(source.node, [self._members.rumour_of(source.node)], now, at)
            return
        self._heard(source, at, now)
        joined = 0
        for message in event.messages:
            if isinstance(message, _RECEIVED_AGAIN):
                self._spread.received_again(message, self._members.count)
            if at is not None and isinstance(message, msg.Alive) and self._members.get(message.run.node) is None:
                joined += 1
                if joined > self._profile.new_members_per_packet:
                    self._outbox.counters["newcomers_dropped"] += 1
                    continue
            self._receive_message(message, source, at, now)
        if member is None or member.run != source:
            self._heard(source, at, now)

    def _heard(self, source: Run, at: Address | None, now: Instant) -> None:
        member = self._members.get(source.node)
        if member is None or member.run != source:
            return
        if at is not None:
            self._outbox.observed_at(source.node, at)
        self._detection.heard(source.node, now)
        if member.state != "alive":
            # Do not reopen the link to a member that is leaving.
            self._merger.notify_subject(member, at, now, by_link=at is None and member.state != "left")

    def _receive_message(self, message: msg.Message, source: Run, at: Address | None, now: Instant) -> None:
        match message:
            case msg.Ping():
                self._headline(source, message.version, source, now)
                self._detection.receive_ping(message, source, at, now)
            case msg.Ack():
                self._headline(Run(message.node, message.epoch, 0), message.version, source, now)
                self._departure.receive_ack(message, source, now)
                self._detection.receive_ack(message, source, at, now)
            case msg.PingRequest():
                self._detection.receive_ping_request(message, source, now)
            case msg.Nack():
                self._detection.receive_nack(message, source)
            case msg.Alive():
                self._merger.receive_alive(message, source, now)
            case msg.Suspect() | msg.Dead() | msg.Left():
                self._merger.receive_accusation(message, source, at, now)
            case msg.Vouch():
                self._detection.receive_vouch(message, source, now)
            case msg.Delta():
                if not self._is_copy(source, of=message.node):
                    self._record_sync.receive_delta(message, source.node, now)
            case msg.Newer():
                if not self._is_copy(source, of=message.node):
                    self._record_sync.receive_newer(message, source.node, now)
            case msg.Pull():
                self._record_sync.receive_pull(message, source.node, at, now)
            case msg.SyncBuckets():
                self._record_sync.receive_buckets(message, source.node, at, now)
            case msg.SyncDigests():
                self._record_sync.receive_digests(message, source.node, at, now)
            case msg.SyncMembers():
                self._merger.receive_members(message, source, now)
            case _:
                assert_never(message)

    def _is_copy(self, source: Run, *, of: NodeId) -> bool:
        """Return whether `source` is a clone of the member `of`. A clone reuses its versions for different values."""
        return source.node == of and (member := self._members.get(of)) is not None and member.run != source

    def _headline(self, run: Run, version: int, source: Run, now: Instant) -> None:
        """Handle the record version that is piggybacked on a probe."""
        member = self._members.get(run.node)
        if member is None or member.run.epoch != run.epoch or version <= member.version[1]:
            return
        if not self._is_copy(source, of=run.node):
            self._record_sync.receive_version(run.node, run.epoch, (member.version[0], version), source.node, now)

    # --- this node ----------------------------------------------------------------------------------------------------

    def _leave(self, now: Instant) -> None:
        own = self.own
        if own.state == "left":
            return
        self._members.leave(own.id, own.incarnation, now)
        self._outbox.changed(own, own.id, "leaving", now)
        self._spread.forget(own.id)
        rumour = msg.Left(node=own.id, epoch=own.run.epoch, incarnation=own.incarnation)
        self._spread.add(rumour, now)
        self._detection.stop()
        self._departure.begin(rumour, now, self._detection.probes.next_seq)

    # --- links and registry -------------------------------------------------------------------------------------------

    def _link_up(self, event: msg.LinkUp, now: Instant) -> None:
        node = event.run.node
        if self._members.is_let_go(event.run):
            self._outbox.do(msg.CloseLink(node=node))
            return
        if node == self.own.id:
            if event.run != self.own.run:
                self._refuter.notice_double(event.run, now)
            return
        # Only a link that joins two parts of the cluster needs a sync. A new leader cannot afford one for each link.
        is_acquainted = self._is_acquainted_with(event.run, now)
        self._detection.saw_any_member(now)
        rumour = self._members.admit(node)
        member = self._members.get(node)
        if rumour is not None and rumour.run == event.run:
            self._merger.receive_alive(rumour, event.run, now)
        elif member is None or member.run.epoch < event.run.epoch:
            # This is enough for a provisional member. The rest arrives with its first Alive.
            alive = msg.Alive(run=event.run, incarnation=0, addresses=event.addresses)
            if self._members.meet(alive, now) is MergeResult.JOINED:
                self._merger.joined(member, node, now)
                self._record_sync.receive_version(node, event.run.epoch, (0, 0), node, now)
        self._contacts.link_up(node, now, is_ours=event.is_ours)
        self._tcp_health.opened(now)
        self._heard(event.run, None, now)
        if event.is_ours and not is_acquainted:
            self._record_sync.meet(event.run, now)
        else:
            self._outbox.frame(node, [self._members.rumour_of(self.own.id)])

    def _is_acquainted_with(self, run: Run, now: Instant) -> bool:
        member = self._members.get(run.node)
        if member is None or member.run != run or self._contacts.is_isolated(now):
            return False
        return self._members.is_live(run.node) and not self._records.is_stale(run.node)

    def _link_down(self, event: msg.LinkDown, now: Instant) -> None:
        if event.node is None:
            return
        self._contacts.link_down(event.node, now)
        member = self._members.get(event.node)
        if member is None or not self._members.is_live(event.node):
            return
        if event.why == "refused":
            self._detection.stream_refused(event.node, now)
        elif event.why == "closed" and self._checks_closed_link(event.node):
            self._detection.probe_now(event.node, now)
        elif event.why in ("timeout", "failed"):
            self._tcp_health.failed(event.node, now)

    def _checks_closed_link(self, node: NodeId) -> bool:
        """Every node sees the leader's link close. In a large cluster, their probes would delay the election."""
        members = self._members.count
        if node != self._record_sync.leader or members <= self._profile.slow_leader_above:
            return True
        return self._random.random() < self._profile.leader_witnesses / members

    def _set_registry(self, event: msg.SetRegistry, now: Instant) -> None:
        dropped, admitted = self._members.set_registry(event.nodes, event.in_leave_grace)
        for node in dropped:
            self._members.forget(node)
            self._outbox.do(msg.CloseLink(node=node))
            self._forget(node, "removed from the cluster", now)
        for alive in admitted:
            self._merger.receive_alive(alive, alive.run, now)

    def _forget(self, node: NodeId, why: str, now: Instant) -> None:
        """Clean up after a member that was dropped from the table."""
        self._detection.gone(node)
        self._spread.forget(node)
        self._record_sync.forget(node)
        self._merger.forget(node)
        self._tcp_health.forget(node)
        self._outbox.forgotten(node, why, now)
