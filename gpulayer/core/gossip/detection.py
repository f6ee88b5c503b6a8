"""Detect failed members: probe them, suspect those that do not respond, and declare them dead on timeout.

This is SWIM (Das, Gupta, Motivala 2002) with Lifeguard (Dadgar, Phillips, Currey 2018), plus three extensions:
- A member that hears from a suspect vouches for it, which restarts the suspicion's timer.
- Refusals (port unreachable, connection refused) seen by two members prove that a daemon is down.
- After a local stall, no member is blamed for missing acks.
"""

import math
from collections.abc import Callable, Sequence
from random import Random
from typing import Literal

from gpulayer.core.gossip.address_conflicts import AddressConflicts
from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.local_health import LocalHealth
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import Ack, CloseLink, Dead, Message, Nack, Ping, PingRequest, Suspect, Vouch
from gpulayer.core.gossip.paths import Paths
from gpulayer.core.gossip.probe import Probes, Round
from gpulayer.core.gossip.relaying import Relaying
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.suspicion import VOUCH_INTERVAL, Suspicion, Suspicions
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import IMPAIRED, DeathCause, Member, MemberState, Run
from gpulayer.model.units import NEVER, Instant

# After a round in which it could not send, a node declares nobody dead for this many probe intervals.
HELD_PROBES = 2


class Detection:
    """The failure detector. `rng` chooses the witnesses, and `order` the probe targets and relays."""

    def __init__(
        self,
        members: Members,
        suspicions: Suspicions,
        spread: RumourQueue,
        outbox: Outbox,
        health: LocalHealth,
        profile: Profile,
        *,
        rng: Random,
        order: Random,
        is_linked: Callable[[NodeId], bool],
    ) -> None:
        self._members = members
        self._suspicions = suspicions
        self._spread = spread
        self._outbox = outbox
        self._health = health
        self._strain = health.strain
        self._is_linked = is_linked
        self._profile = profile
        self._random = rng
        self.probes = Probes(profile, order)
        self._relaying = Relaying(members, outbox, self.probes)
        self._paths = Paths(outbox)
        self._conflicts = AddressConflicts(members, outbox, profile)
        self.datagram_at: Instant = Instant(0.0)
        """When the last datagram arrived from any member."""
        self._hold_until: Instant = Instant(0.0)
        """No member is declared dead before this. Set after a stall or a period of silence."""
        self._deaf_from: Instant = NEVER
        """Set after a round in which no member was heard: when one was last heard."""

    @property
    def deadline(self) -> Instant:
        if self._members.own.state != "alive" or not self._suspicions:
            return self.probes.deadline
        death = NEVER if self._is_deaf else self._suspicions.deadline(self._members.count)
        return min(self.probes.deadline, max(death, self._hold_until), self._suspicions.pings_at(), self._impaired_at())

    # --- time -------------------------------------------------------------------------------------------------------

    def tick(self, now: Instant) -> None:
        self._relaying.tick(now)
        for round_ in self.probes.due(now):
            if round_.is_indirect:
                self._end_round(round_, now)
            else:
                self._ask_around(round_, now)
        if self._members.own.state != "alive":
            return
        self._begin_turn(now)
        for suspicion in self._suspicions:
            while suspicion.pings and suspicion.pings[0] <= now:
                suspicion.pings.popleft()
                self._ping_as_witness(suspicion, now)
        if now >= self._hold_until and not self._is_deaf:
            for suspicion in self._suspicions:
                if self._suspicions.ends_at(suspicion, self._members.count) <= now:
                    if suspicion.is_asked or now < self.datagram_at + self._profile.probe_interval:
                        self._declare_dead(suspicion, now)
                    else:
                        self._ask_before_its_end(suspicion, now)
        self._mark_impaired(now)

    def paused(self, seconds: float, now: Instant, *, is_clock_stopped: bool) -> None:
        """Handle a local stall. Acks may have been missed, so no member is blamed for overdue probes."""
        self.probes.cancel_overdue(now)
        if not is_clock_stopped:
            self._suspicions.shift(seconds)
        recovered_at = Instant(now + self._profile.probe_interval)
        self._hold_until = max(self._hold_until, recovered_at)  # a node that cannot send holds for longer
        self._health.worse()
        if seconds > self._profile.suspicion_bounds(self._members.count)[0]:
            # The peers have declared us dead by now, so let our refutation go out before we probe.
            self.probes.next_at = max(self.probes.next_at, recovered_at)

    # --- rounds -----------------------------------------------------------------------------------------------------

    def joined(self, node: NodeId, now: Instant) -> None:
        self.probes.joined(node)
        if self.probes.next_at == NEVER and self._members.own.state == "alive":
            self.probes.schedule(now, self._health.probe_interval * self._random.random())

    def stop(self) -> None:
        """Stop probing because this node is leaving. Pings are still answered."""
        self.probes.next_at = NEVER

    def probe_now(self, node: NodeId, now: Instant) -> Round | None:
        """Probe a member out of turn, because there is a sign that it may be down."""
        member = self._members.get(node)
        if member is None or not self._members.is_live(node) or self._members.own.state != "alive":
            return None
        return self.probes.of(node) or self._begin(member, now)

    def _begin_turn(self, now: Instant) -> None:
        if now < self.probes.next_at:
            return
        live = self._members.live
        if not live:
            self.probes.next_at = NEVER
            return
        self.probes.schedule(now, self._health.probe_interval)
        neighbour = self.probes.neighbour_in_turn(self._members.own.id, live)
        target = neighbour or self.probes.next_target(live, lambda node: self._is_known_to_live(node, now))
        if target is not None:
            self._begin(self._members.all[target], now)

    def _is_known_to_live(self, node: NodeId, now: Instant) -> bool:
        member = self._members.all[node]
        if member.state != "alive" or now - member.last_seen_at >= self._profile.probe_interval:
            return False
        return self.probes.has_proof(node, self._members.own.version[1], now)

    def _begin(self, member: Member, now: Instant) -> Round | None:
        round_ = self.probes.begin(
            member,
            now,
            self._health.probe_interval,
            announced_version=self._members.own.version[1],
            strain=self._strain.factor,
        )
        if round_ is not None:
            self._outbox.counters["probes"] += 1
            round_.sent += 1
            self._outbox.datagram(member.id, [self._members.ping_of(round_.seq, member.run)], now)
        return round_

    def _ask_around(self, round_: Round, now: Instant) -> None:
        """After a missed direct ack, probe through relays, at the member's other addresses, and over TCP."""
        member = self._members.get(round_.target.node)
        if member is None or member.run != round_.target or not self._members.is_live(member.id):
            self.probes.end(round_)
            return
        round_.asked_at = now
        request = PingRequest(seq=round_.seq, target=member.id, epoch=member.run.epoch, addresses=member.addresses)
        for relay in self.probes.relays_for(member.id, self._members.live):
            round_.relays[relay] = False
            round_.sent += 1
            self._outbox.datagram(relay, [request], now)
        ping = self._members.ping_of(round_.seq, member.run)
        for address in self._outbox.other_addresses_of(member.id):
            round_.sent += 1
            self._outbox.datagram(member.id, [ping], now, address)
        self._ping_by_link(member.id, ping, may_open=True)
        if round_.is_refused_by_stream:
            self._refused(member, now)

    def _ping_by_link(self, node: NodeId, ping: Ping, *, may_open: bool) -> None:
        """Under overload, open no link for a probe: a handshake costs both ends as much as dozens of pings."""
        uses_link = self._is_linked(node) or node in self._outbox.over_stream
        if uses_link or (may_open and self._strain.lag == 1):
            self._outbox.frame(node, [ping])

    def _end_round(self, round_: Round, now: Instant) -> None:
        self.probes.end(round_)
        member = self._members.get(round_.target.node)
        if member is None or member.run != round_.target or not self._members.is_live(member.id):
            return
        self._outbox.counters["probes_failed"] += 1
        if round_.is_our_fault:
            self._health.worse()
            # The peers will declare us dead and stop sending us refutations of our suspicions.
            self._hold_until = max(self._hold_until, Instant(now + HELD_PROBES * self._health.probe_interval))
            self._outbox.warn("cannot_send", "", "cannot send to any member: no route, or not permitted", now)
            return
        if self._members.well > 2 and self._members.any_member_seen_at < round_.asked_at:
            self._health.worse()
            self._outbox.counters["rounds_deaf"] += 1
            if self._deaf_from == NEVER:
                self._deaf_from = self._members.any_member_seen_at
                self._outbox.note(self._members.own.id, "no member is reachable; suspending failure detection", now)
            return
        if not self._conflicts.excuse(member.id, now):
            self._health.worse(self._missing_nacks(round_))
            self._accuse(member, "timeout", now)

    @property
    def _is_deaf(self) -> bool:
        """Whether several members should be alive but none was heard during a round, which points to a local fault."""
        return self._deaf_from != NEVER and self._members.well > 2

    def saw_any_member(self, now: Instant) -> None:
        """Record a packet or frame from any member."""
        if self._deaf_from != NEVER:
            self._suspicions.shift(now - self._deaf_from)
            self._deaf_from = NEVER
            self._hold_until = max(self._hold_until, Instant(now + self._profile.probe_interval))
        self._members.any_member_seen_at = now

    def _missing_nacks(self, round_: Round) -> int:
        """Return a failed round's penalty to local health: one for each healthy relay that sent no nack (Lifeguard).

        Suspect relays do not count, because they are as likely to be down as the target, especially in a partition.
        """
        silent = [node for node, nacked in round_.relays.items() if not nacked]
        missing = sum((member := self._members.get(node)) is not None and member.state == "alive" for node in silent)
        return missing if missing or len(silent) < len(round_.relays) else 1

    # --- responses --------------------------------------------------------------------------------------------------

    def receive_ping(self, ping: Ping, source: Run, at: Address | None, now: Instant) -> None:
        own = self._members.own
        if (ping.target, ping.epoch) != (own.id, own.run.epoch):
            # The ping is for a previous node or run at this address. Tell the sender who is here now.
            self._outbox.counters["pings_for_others"] += 1
            self._answer(source.node, [self._members.rumour_of(own.id)], at, now)
            return
        ack = Ack(seq=ping.seq, node=own.id, epoch=own.run.epoch, incarnation=own.incarnation, version=own.version[1])
        self._answer(source.node, [ack], at, now)

    def receive_ping_request(self, request: PingRequest, source: Run, now: Instant) -> None:
        self._relaying.receive_request(request, source, now)

    def receive_ack(self, ack: Ack, source: Run, at: Address | None, now: Instant) -> None:
        if self._relaying.pass_on(ack, source, now):
            return
        if at is not None and (seconds := self.probes.round_trip(ack.seq, source.node, now)) is not None:
            self._strain.acked(source.node, seconds, now)
        round_ = self.probes.get(ack.seq)
        if round_ is None or (round_.target.node, round_.target.epoch) != (ack.node, ack.epoch):
            return
        if source == round_.target:
            self._paths.answered(source.node, now, by_stream=at is None)
            if at is not None:
                self.probes.proved(round_, now)
        elif source.node in round_.relays:
            self._paths.answered(ack.node, now, by_stream=False)
            # The relay has just heard from the target.
            self._receive_vouch(ack.node, source.node, now, is_direct=True)
        else:
            return
        self.probes.end(round_)
        self._health.better()

    def receive_nack(self, nack: Nack, source: Run) -> None:
        round_ = self.probes.get(nack.seq)
        if round_ is not None and source.node in round_.relays:
            round_.relays[source.node] = True

    def heard(self, node: NodeId, now: Instant) -> None:
        """Record a packet or frame that came directly from the member's current run."""
        self._members.heard(node, now)
        self._conflicts.heard(node, now)
        suspicion = self._suspicions.get(node)
        if suspicion is None:
            return
        is_refused = bool(suspicion.refused)
        if not self._receive_vouch(node, self._members.own.id, now, is_direct=True):
            return
        vouch = Vouch(
            node=node, epoch=suspicion.run.epoch, incarnation=suspicion.incarnation, witness=self._members.own.id
        )
        self._spread_vouch(vouch, suspicion, now, is_refused=is_refused)
        if is_refused:
            # The refusal grace period may end before the next gossip round.
            self._outbox.gossip(now, without=(node,))

    # --- refusals ---------------------------------------------------------------------------------------------------

    def datagram_refused(self, address: Address, now: Instant) -> None:
        for member in self._live_at(address):
            self._refused(member, now)

    def stream_refused(self, node: NodeId, now: Instant) -> None:
        """Handle a refused connection. A firewall can cause that too, so it counts only together with a missed ack."""
        round_ = self.probe_now(node, now)
        if round_ is None:
            return
        round_.is_refused_by_stream = True
        if round_.is_indirect:
            self._refused(self._members.all[node], now)

    def send_failed(self, address: Address, now: Instant) -> None:
        for member in self._live_at(address):
            for round_ in self.probes.with_packets_to(member.id):
                round_.failed.add(address)
                if not round_.is_indirect and round_.target == member.run:
                    self._ask_around(round_, now)  # the send failed, so there is no ack to wait for

    def _live_at(self, address: Address) -> list[Member]:
        return [m for n in self._members.live if address in (m := self._members.all[n]).addresses]

    def _refused(self, member: Member, now: Instant) -> None:
        """Handle a host's report that its daemon is not listening: suspect it, and ask the relays at once."""
        if self._members.own.state != "alive" or self._conflicts.excuse(member.id, now):
            return
        self._relaying.refused(self._suspect(member, "refused"), now)
        round_ = self.probe_now(member.id, now)
        if round_ is not None and not round_.is_indirect:
            self._ask_around(round_, now)
        self._accuse(self._members.all[member.id], "refused", now)

    # --- suspicions -------------------------------------------------------------------------------------------------

    def _suspect(self, member: Member, cause: Literal["refused", "timeout"]) -> Suspect:
        return Suspect(
            node=member.id,
            epoch=member.run.epoch,
            incarnation=member.incarnation,
            cause=cause,
            reporter=self._members.own.id,
            reporter_health=self._health.score,
        )

    def _accuse(self, member: Member, cause: Literal["refused", "timeout"], now: Instant) -> None:
        """Suspect a member based on our own probe."""
        held = self._suspicions.get(member.id)
        if held is None:
            if not self._suspicions.may_begin(self._members.count, now):
                self._outbox.counters["accusations_suppressed"] += 1
                self._outbox.warn(
                    "suspects_too_many", "", "too many members are unresponsive; assuming a local fault", now
                )
                self._health.worst()
                return
            self._suspicions.begun(now)
        self.receive_suspect(self._suspect(member, cause), now)

    def receive_suspect(self, rumour: Suspect, now: Instant, *, merged: MemberState | None = None) -> None:
        """Apply a suspicion of a live member's current run, at its incarnation or a higher one.

        `merged` is its state in a peer's table. That is not an observation, and is not gossiped.
        """
        before = self._members.all[rumour.node]
        own = self._members.own.id
        needed = min(2, self._members.count - 1)
        change = self._suspicions.observe(rumour, before.run, needed, now, merged=merged)
        if change == "nothing":
            return
        suspicion = self._suspicions.get(rumour.node)
        assert suspicion is not None
        self._members.suspect(rumour.node, rumour.incarnation, now)
        # Further reports would not shorten anyone's timeout.
        reports = suspicion.refused if rumour.reporter in suspicion.refused else suspicion.confirmed
        if merged is None and len(reports) <= max(needed, self._profile.confirmations):
            self._spread.add(rumour, now)
        if change == "confirmed":
            self._outbox.note(rumour.node, f"suspicion confirmed by {rumour.reporter} ({rumour.cause})", now)
            return
        self._outbox.counters["suspicions"] += 1
        why = {"refused": "refused by its host", "timeout": "no response"}[rumour.cause]
        if merged is not None:
            why = f"{merged} in that member's table"
        self._outbox.changed(before, rumour.node, f"suspected by {rumour.reporter}: {why}", now)
        # A merged suspicion is not gossiped, so no other member would act as witness.
        if rumour.reporter == own or merged or self._random.random() < self._profile.witnesses / self._members.count:
            least, _ = self._profile.suspicion_bounds(self._members.count)
            suspicion.pings.extend(Instant(now + self._strain.factor * least * part / 3) for part in range(3))

    def receive_vouch(self, rumour: Vouch, source: Run, now: Instant) -> None:
        if rumour.witness in (self._members.own.id, rumour.node) or rumour.witness not in self._members.all:
            return
        suspicion = self._suspicions.get(rumour.node)
        if suspicion is None or suspicion.run.epoch != rumour.epoch or rumour.incarnation < suspicion.incarnation:
            return
        is_refused = bool(suspicion.refused)
        if self._receive_vouch(rumour.node, rumour.witness, now, is_direct=source.node == rumour.witness):
            self._spread_vouch(rumour, suspicion, now, is_refused=is_refused)

    def _spread_vouch(self, vouch: Vouch, suspicion: Suspicion, now: Instant, *, is_refused: bool) -> None:
        """Spread one vouch per interval, however many members hear from the suspect."""
        if is_refused or now >= suspicion.vouch_spread_at + VOUCH_INTERVAL:
            suspicion.vouch_spread_at = now
            self._spread.add(vouch, now)

    def _receive_vouch(self, node: NodeId, witness: NodeId, now: Instant, *, is_direct: bool) -> bool:
        suspicion = self._suspicions.get(node)
        if suspicion is None:
            return False
        news = self._suspicions.vouch(node, suspicion.incarnation, witness, now, is_direct=is_direct)
        if news:
            self._outbox.note(node, f"vouched for by {witness}", now)
        return news

    def _ping_as_witness(self, suspicion: Suspicion, now: Instant) -> None:
        """Ping a suspect. The packet carries the suspicion, and any response makes us vouch for it."""
        member = self._members.get(suspicion.node)
        if member is None or not self._members.is_live(member.id):
            return
        ping = self._members.ping_of(self.probes.next_seq(), member.run)
        self._outbox.datagram(member.id, [ping], now)
        # The suspect may only be slow, and a handshake with every witness would then keep it from refuting.
        is_last_chance = not suspicion.pings and not suspicion.vouches
        self._ping_by_link(member.id, ping, may_open=bool(suspicion.refused) or is_last_chance)

    def _ask_before_its_end(self, suspicion: Suspicion, now: Instant) -> None:
        """Ping a suspect before declaring it dead. No datagrams are arriving, so we may have missed its refutation."""
        suspicion.is_asked = True
        suspicion.timer_from = Instant(suspicion.timer_from + self._profile.probe_interval)
        self._ping_as_witness(suspicion, now)

    def _declare_dead(self, suspicion: Suspicion, now: Instant) -> None:
        member = self._members.all[suspicion.node]
        # Count only unsuspected members as possible reporters, since a suspect may be down too. Once the refusals were
        # enough, new members do not change that.
        is_refused = suspicion.refused_at != NEVER or len(suspicion.refused) >= min(2, self._members.well)
        cause: DeathCause = "daemon" if is_refused else "silent"
        rumour = Dead(
            node=member.id,
            epoch=member.run.epoch,
            incarnation=member.incarnation,
            cause=cause,
            reporter=self._members.own.id,
        )
        self.receive_dead(rumour, now)

    def receive_dead(self, rumour: Dead, now: Instant) -> None:
        """Apply the death of a live member's current run, at its incarnation or a higher one."""
        before = self._members.all[rumour.node]
        self._suspicions.end(rumour.node)
        self.probes.forget(rumour.node)
        self._members.bury(rumour.node, rumour.incarnation, rumour.cause, now)
        self._spread.add(rumour, now)
        self._outbox.counters["deaths"] += 1
        self._paths.forget(rumour.node)
        self._conflicts.forget(rumour.node)
        why = {"daemon": "its host is up, but its daemon is down", "silent": "no response"}[rumour.cause]
        self._outbox.changed(before, rumour.node, f"declared dead by {rumour.reporter}: {why}", now)
        self._outbox.do(CloseLink(node=rumour.node))

    def alive_again(self, before: Member, now: Instant) -> None:
        """End the suspicion of a member that refuted it."""
        node = before.id
        if before.state in ("suspect", "dead"):
            self._strain.returned(node, now - before.suspected_at, self._members.count, now)
        if self._suspicions.get(node) is not None:
            self._strain.refuted(node, now)
        self._suspicions.end(node)

    def gone(self, node: NodeId) -> None:
        """Clear the state of a member that left, was forgotten or restarted."""
        self._suspicions.end(node)
        self.probes.forget(node)
        self._paths.forget(node)
        self._conflicts.forget(node)

    # --- partly reachable members -------------------------------------------------------------------------------------

    def _impaired_at(self) -> Instant:
        waiting = [
            s.since + self._profile.impaired_after
            for s in self._suspicions
            if s.vouches and not self._members.all[s.node].flags & IMPAIRED
        ]
        return Instant(min(waiting, default=math.inf))

    def _mark_impaired(self, now: Instant) -> None:
        if now < self._impaired_at():
            return
        for suspicion in self._suspicions:
            before = self._members.all[suspicion.node]
            is_due = suspicion.vouches and suspicion.since + self._profile.impaired_after <= now
            if is_due and self._members.mark(suspicion.node, IMPAIRED):
                self._outbox.changed(before, suspicion.node, "impaired: only partly reachable for a long time", now)

    def _answer(self, to: NodeId, messages: Sequence[Message], at: Address | None, now: Instant) -> None:
        """Reply over the transport that the request used."""
        if at is None:
            self._outbox.frame(to, messages)
        else:
            self._outbox.datagram(to, messages, now, at)

    def check(self) -> None:
        self.probes.check()
        self._suspicions.check()
        self._health.check()
        for suspicion in self._suspicions:
            member = self._members.get(suspicion.node)
            assert member is not None, suspicion
            assert member.state == "suspect", (suspicion, member)
            assert (member.run, member.incarnation) == (suspicion.run, suspicion.incarnation), (suspicion, member)
        suspects = self._members.suspects
        assert len(suspects) == len(self._suspicions), (suspects, len(self._suspicions))
