"""Relay pings for members whose direct probe failed (SWIM's ping-req)."""

from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import Ack, Nack, PingRequest, Suspect
from gpulayer.core.gossip.probe import Probes
from gpulayer.model.nodes.member import Run
from gpulayer.model.units import Instant


class Relaying:
    """The relay's side of indirect probes."""

    def __init__(self, members: Members, outbox: Outbox, probes: Probes) -> None:
        self._members = members
        self._outbox = outbox
        self._probes = probes

    def tick(self, now: Instant) -> None:
        """Send a nack for each relayed ping that timed out, to show the requester that we are reachable."""
        for relayed in self._probes.take_unanswered(now):
            self._outbox.datagram(relayed.asker.node, [Nack(seq=relayed.asked_seq)], now)

    def receive_request(self, request: PingRequest, source: Run, now: Instant) -> None:
        member = self._members.get(request.target)
        if request.target == self._members.own.id:
            return
        if member is None or member.run.epoch != request.epoch or member.state in ("dead", "left"):
            # We cannot probe the target. Send a nack, with the target's newer run if we know one.
            news = [self._members.rumour_of(member.id)] if member and member.run.epoch > request.epoch else []
            self._outbox.datagram(source.node, [Nack(seq=request.seq), *news], now)
            return
        relayed = self._probes.relay(source, request.seq, request.target, request.epoch, now)
        if relayed is not None:
            self._outbox.datagram(member.id, [self._members.ping_of(relayed.seq, member.run)], now)

    def pass_on(self, ack: Ack, source: Run, now: Instant) -> bool:
        """Forward an ack that answers a relayed ping. Return whether it did."""
        relayed = self._probes.take_relayed(ack.seq, source)
        if relayed is None:
            return False
        passed = Ack(
            seq=relayed.asked_seq, node=ack.node, epoch=ack.epoch, incarnation=ack.incarnation, version=ack.version
        )
        self._outbox.datagram(relayed.asker.node, [passed], now)
        return True

    def refused(self, rumour: Suspect, now: Instant) -> None:
        """Tell the requesters at once that the target's host refused our ping."""
        for relayed in self._probes.take_relayed_for(rumour.node):
            rumours = [rumour] if relayed.epoch == rumour.epoch else []
            self._outbox.datagram(relayed.asker.node, [*rumours, Nack(seq=relayed.asked_seq, refused=True)], now)
