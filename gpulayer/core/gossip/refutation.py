"""Announce this node's own state, and refute accusations against it with a higher incarnation."""

from msgspec.structs import replace

from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.local_health import LocalHealth
from gpulayer.core.gossip.members import Accusation, Members
from gpulayer.core.gossip.messages import Alive, Left, SetSelf
from gpulayer.core.gossip.record_sync import RecordSync
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DUPLICATE, RESTARTING, Member, Run
from gpulayer.model.units import Instant


class Refuter:
    """The only source of new Alive rumours about this node."""

    def __init__(
        self, members: Members, spread: RumourQueue, copies: RecordSync, outbox: Outbox, health: LocalHealth
    ) -> None:
        self._members = members
        self._spread = spread
        self._record_sync = copies
        self._outbox = outbox
        self._health = health
        self._answered: tuple[NodeId, int, Instant] | None = None
        """The recipient, incarnation and time of the last refutation. One answers all the accusations in a packet."""

    def announce(self, claimed: Member, now: Instant, *, above: int = -1) -> None:
        """Announce `said` as our state, with an incarnation above both the current one and `above`."""
        incarnation = max(self._members.own.incarnation, above) + 1
        self._members.set_own(replace(claimed, incarnation=incarnation))
        self._spread.add(self._members.rumour_of(claimed.id), now)

    def set(self, event: SetSelf, now: Instant) -> None:
        own = self._members.own
        claimed = replace(
            own,
            flags=(own.flags | event.flags_on) & ~event.flags_off,
            addresses=own.addresses if event.addresses is None else event.addresses[:4],
            key_ids=own.key_ids if event.key_ids is None else event.key_ids,
        )
        if claimed == own or own.state == "left":
            return
        self.announce(claimed, now)
        self._outbox.changed(own, own.id, "announced updated node details", now)
        if event.flags_on & RESTARTING:
            # The process may exit before the next tick.
            self._outbox.gossip(now)

    def receive_accusation(self, rumour: Accusation, source: Run, at: Address | None, now: Instant) -> None:
        """Refute an accusation against this node: directly to the sender, and by gossip to all."""
        own = self._members.own
        if own.state == "left":
            return
        if rumour.epoch > own.run.epoch:
            self.notice_double(Run(own.id, rumour.epoch, 0), now)
            return
        if self._members.accuses_too_far(rumour, own):
            self._outbox.counters["accusations_refused"] += 1
            return
        if rumour.epoch == own.run.epoch and rumour.incarnation >= own.incarnation:
            self._health.worse()
            self._outbox.counters["refutations"] += 1
            self._outbox.note(own.id, f"refuted a {type(rumour).__name__.lower()} rumour from {source.node}", now)
            self.announce(own, now, above=rumour.incarnation)
            if (
                not isinstance(rumour, Left)
                and rumour.reporter != source.node
                and self._members.is_live(rumour.reporter)
            ):
                self._outbox.datagram(rumour.reporter, [self._members.rumour_of(own.id)], now)
        answer = (source.node, self._members.own.incarnation, now)
        if answer == self._answered:
            return
        self._answered = answer
        # Reply over the same transport, in case datagrams are blocked.
        if at is None:
            self._outbox.frame(source.node, [self._members.rumour_of(own.id)])
        else:
            self._outbox.send(source.node, [self._members.rumour_of(own.id)], now, at)

    def receive_alive(self, alive: Alive, now: Instant) -> None:
        """Handle an Alive about this node. One that we did not send comes from a clone."""
        own = self._members.own
        if alive.run.epoch >= own.run.epoch and alive.run != own.run:
            self.notice_double(alive.run, now)
        elif alive.run == own.run:
            self._record_sync.outbid((alive.gc_version, alive.version), now)
            if alive.incarnation > own.incarnation and own.state == "alive":
                # Only we increase our incarnation, so this comes from a copy of this process.
                self.announce(own, now, above=alive.incarnation)

    def notice_double(self, other: Run, now: Instant) -> None:
        """Report that another run uses this node's id."""
        own = self._members.own
        text = f"another daemon is using this node's id {own.id} (its epoch {other.epoch}, ours {own.run.epoch})"
        if other.epoch > own.run.epoch:
            # It may be our own earlier run, in which case no peer will ever accept this one.
            text += (
                f"; if there is none and the data directory was restored from a snapshot, write {other.epoch} to "
                "its `epoch` file and restart the daemon"
            )
        self._outbox.warn("duplicate_id", own.id, text, now)
        if not own.flags & DUPLICATE and own.state == "alive":
            self._outbox.note(own.id, text, now)
            self.announce(replace(own, flags=own.flags | DUPLICATE), now)
