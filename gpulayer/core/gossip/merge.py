"""Merge incoming membership rumours, gossip the accepted ones, and correct peers that sent stale ones.

members.py orders the rumours, and detection.py applies accusations.
"""

from collections import OrderedDict
from typing import assert_never

from msgspec.structs import replace

from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.detection import Detection
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Accusation, Members, MergeResult
from gpulayer.core.gossip.messages import Alive, CloseLink, Dead, Left, MemberChanged, Suspect, SyncMembers
from gpulayer.core.gossip.record_sync import RecordSync
from gpulayer.core.gossip.refutation import Refuter
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DUPLICATE, Member, Run
from gpulayer.model.units import Instant

# How many accusations of unknown nodes are kept until those nodes join. The oldest is dropped first.
UNKNOWN_ACCUSED_MAX = 64
# The minimum interval between unsolicited notices to an accused member.
NOTIFY_INTERVAL = 0.2
# In members.
NOTICES_BY_ALL_UP_TO = 16
URGENT_JOINS_UP_TO = 32


class RumourMerger:
    """Handles the Alive, Suspect, Dead, Left and SyncMembers messages."""

    def __init__(
        self,
        members: Members,
        detection: Detection,
        spread: RumourQueue,
        copies: RecordSync,
        outbox: Outbox,
        own: Refuter,
    ) -> None:
        self._members = members
        self._detection = detection
        self._spread = spread
        self._record_sync = copies
        self._outbox = outbox
        self._own = own
        self._strangers: OrderedDict[NodeId, Accusation] = OrderedDict()
        self._notified_at: dict[NodeId, Instant] = {}
        """When each member was last notified of an accusation."""

    def receive_alive(self, alive: Alive, source: Run, now: Instant, *, is_passed_on: bool = True) -> None:
        node = alive.run.node
        if node == self._members.own.id:
            self._own.receive_alive(alive, now)
            return
        before = self._members.get(node)
        news = self._members.receive_alive(alive, now)
        match news:
            case MergeResult.JOINED:
                self.joined(before, node, now)
            case MergeResult.CHANGED:
                assert before is not None
                self._detection.alive_again(before, now)
                text = "alive" if before.state == "alive" else f"alive again: refuted being {before.state}"
                self._outbox.changed(before, node, f"{text} (incarnation {alive.incarnation})", now)
                if before.state not in ("alive", "suspect"):
                    self._detection.joined(node, now)
            case MergeResult.STALE:
                member = self._members.all[node]
                # A suspect's witnesses tell it. In a large cluster, notices from all who get hearsay would swamp it.
                has_witnesses = member.state == "suspect" and self._members.count > NOTICES_BY_ALL_UP_TO
                if source != alive.run and not has_witnesses:
                    self.notify_subject(member, None, now)
            case MergeResult.CLONE:
                assert before is not None
                self._notice_clone(before, alive, now)
                return
            case MergeResult.FULL:
                self._outbox.warn("members_too_many", "", f"the member table is full; ignoring {node}", now)
                return
            case MergeResult.OLD | MergeResult.PENDING:
                self._outbox.counters[f"words_{news.name.lower()}"] += 1
                return
            case MergeResult.KNOWN:
                pass
            case _:
                assert_never(news)
        if news in (MergeResult.JOINED, MergeResult.CHANGED) and is_passed_on:
            # Nobody waits for a newcomer to a large cluster, so it spreads like a record, mostly on probes.
            is_urgent = before is not None or self._members.count <= URGENT_JOINS_UP_TO
            self._spread.add(self._members.rumour_of(node), now, is_urgent=is_urgent)
        self._record_sync.receive_version(node, alive.run.epoch, (alive.gc_version, alive.version), source.node, now)
        if news is MergeResult.JOINED and (unknown := self._strangers.pop(node, None)):
            self.receive_accusation(unknown, source, None, now)

    def joined(self, before: Member | None, node: NodeId, now: Instant) -> None:
        """Handle a new member, or a new run, which replaces the old one in any state."""
        after = self._members.all[node]
        if before is not None:
            self._detection.gone(node)
            self._spread.forget(node)
            self._notified_at.pop(node, None)
            if before.state in ("alive", "suspect"):
                text = f"restarted with epoch {after.run.epoch}"
                self._outbox.note(node, text, now)
                self._outbox.do(MemberChanged(before=before, after=replace(before, state="left"), text=text))
        self._outbox.changed(None, node, f"joined (epoch {after.run.epoch})", now)
        self._detection.joined(node, now)
        self._record_sync.joined(now)

    def receive_accusation(self, rumour: Accusation, source: Run, at: Address | None, now: Instant) -> None:
        if rumour.node == self._members.own.id:
            self._own.receive_accusation(rumour, source, at, now)
            return
        if isinstance(rumour, Suspect) and rumour.reporter not in self._members.all:
            self._outbox.counters["accusations_refused"] += 1
            return
        member = self._members.get(rumour.node)
        if member is None:
            self._keep_unknown_peer(rumour, now)
            return
        if rumour.epoch != member.run.epoch or self._members.accuses_too_far(rumour, member):
            is_about_an_earlier_run = rumour.epoch < member.run.epoch
            if not is_about_an_earlier_run:
                self._outbox.counters["accusations_refused"] += 1
            return
        if isinstance(rumour, Left):
            # A departed member sends nothing more, so a higher incarnation disproves the rumour.
            if member.state != "left" and rumour.incarnation >= member.incarnation:
                self._left(member, rumour, now)
        elif self._members.is_live(rumour.node) and rumour.incarnation >= member.incarnation:
            if isinstance(rumour, Dead):
                self._detection.receive_dead(rumour, now)
            else:
                self._detection.receive_suspect(rumour, now)

    def _left(self, before: Member, rumour: Left, now: Instant) -> None:
        self._detection.gone(before.id)
        self._members.leave(before.id, rumour.incarnation, now)
        self._spread.add(rumour, now)
        self._outbox.changed(before, before.id, "left voluntarily", now)
        self._outbox.do(CloseLink(node=before.id))

    def _keep_unknown_peer(self, rumour: Accusation, now: Instant) -> None:
        """Keep an accusation of an unknown node, and forward it once so that it can reach the node and be refuted."""
        if not self._members.is_admitted(rumour.node) or self._strangers.get(rumour.node) == rumour:
            return
        is_first = rumour.node not in self._strangers
        self._strangers[rumour.node] = rumour
        if len(self._strangers) > UNKNOWN_ACCUSED_MAX:
            self._strangers.popitem(last=False)
        if is_first:
            for node in self._outbox.some_live(1):
                self._outbox.datagram(node, [rumour], now)

    def receive_members(self, table: SyncMembers, source: Run, now: Instant) -> None:
        """Merge a peer's table. A member that is dead there only becomes suspect here, so that it can refute."""
        # What a newcomer learns about a large cluster is news to nobody else.
        is_news = sum(alive.run.node not in self._members.all for alive, _, _ in table.members) <= URGENT_JOINS_UP_TO
        for alive, state, _ in table.members:
            self.receive_alive(alive, source, now, is_passed_on=is_news and state == "alive")
            if not is_news:
                self._record_sync.keep_quiet_about(alive.run.node)
            member = self._members.get(alive.run.node)
            if member is None or member.run != alive.run or state == "alive" or member.id == self._members.own.id:
                continue
            if state == "left":
                # The peer's entry is the newer one, but we may have a later Alive, so use our incarnation.
                rumour = Left(node=member.id, epoch=member.run.epoch, incarnation=member.incarnation)
                self.receive_accusation(rumour, source, None, now)
            elif self._members.is_live(member.id) and alive.incarnation >= member.incarnation:
                suspect = Suspect(
                    node=member.id,
                    epoch=member.run.epoch,
                    incarnation=alive.incarnation,
                    cause="timeout",
                    reporter=source.node,
                )
                self._detection.receive_suspect(suspect, now, merged=state)

    def notify_subject(self, member: Member, at: Address | None, now: Instant, *, by_link: bool = False) -> None:
        """Notify a member that seems unaware of being suspect or gone."""
        if now < self._notified_at.get(member.id, Instant(-NOTIFY_INTERVAL)) + NOTIFY_INTERVAL:
            return
        self._notified_at[member.id] = now
        if by_link:
            self._outbox.frame(member.id, [])
        else:
            self._outbox.datagram(member.id, [], now, at)

    def _notice_clone(self, held: Member, alive: Alive, now: Instant) -> None:
        """Handle two runs with one id and epoch: notify both, and flag the member as unschedulable."""
        if self._members.mark(held.id, DUPLICATE):
            self._outbox.changed(held, held.id, "two daemons claim its id", now)
        self._outbox.warn("duplicate_id", held.id, f"two daemons claim to be {held.id}", now)
        if now < self._notified_at.get(held.id, Instant(-NOTIFY_INTERVAL)) + NOTIFY_INTERVAL:
            return
        self._notified_at[held.id] = now
        self._outbox.datagram(held.id, [alive], now)
        for address in alive.addresses[:1]:
            self._outbox.datagram(held.id, [self._members.rumour_of(held.id)], now, address)

    def forget(self, node: NodeId) -> None:
        """Clean up after a member that was dropped from the table."""
        self._notified_at.pop(node, None)

    def check(self) -> None:
        assert len(self._strangers) <= UNKNOWN_ACCUSED_MAX
        assert not self._strangers.keys() & self._members.all.keys()
        assert self._notified_at.keys() <= self._members.all.keys(), self._notified_at.keys() - self._members.all.keys()
