"""Keep the member table, and order the rumours about each member by (epoch, incarnation, state).

Besides this node, the table has live members (alive or suspect) and gone ones (dead or left). Pending nodes, which are
known from rumours but not proven to be admitted, are kept separately. suspicion.py owns the failure timers.

A gone member is forgotten when its registry entry is removed, on all nodes at once. Tombstone expiry is only for
members without an entry: it happens at different times, so nodes would relearn the member from each other.
"""

from collections.abc import KeysView, Mapping
from enum import Enum, auto

from msgspec.structs import replace

from gpulayer.core.gossip.messages import Alive, Dead, Left, Newer, Ping, Suspect
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DeathCause, Member, Run
from gpulayer.model.units import NEVER, Instant

# A few pending nodes are normal when joins race. More would be a flood.
PENDING_MAX = 256
# How many removed nodes are remembered, so that rumours about them are ignored.
REMOVED_MAX = 4096

Accusation = Suspect | Dead | Left


class MergeResult(Enum):
    """The result of merging an Alive."""

    JOINED = auto()
    """A new member, or a new run of a known one."""
    CHANGED = auto()
    """A higher incarnation, which overrides any accusation."""
    KNOWN = auto()
    STALE = auto()
    """The member is suspect or dead at this or a higher incarnation, and should be told."""
    OLD = auto()
    """From an earlier run."""
    CLONE = auto()
    """From another run with the same epoch, which means a copied data directory."""
    PENDING = auto()
    """Not known to be admitted."""
    FULL = auto()


class Members:
    """The member table."""

    def __init__(self, own: Member, profile: Profile) -> None:
        self._profile = profile
        self._own = own.id
        self._members: dict[NodeId, Member] = {own.id: own}
        self._rumours: dict[NodeId, Alive] = {}
        """Each peer's latest Alive, to forward in its name. An accusation may have a higher incarnation."""
        self._live: dict[NodeId, None] = {}
        """Peers that are alive or suspect."""
        self.suspects: set[NodeId] = set()
        self._gone: dict[NodeId, None] = {}
        """Peers that are dead or have left."""
        self._pending: dict[NodeId, Alive] = {}
        self._provisional: set[NodeId] = set()
        """Members known only from a link. Their first Alive is accepted at any incarnation."""
        self._registry: frozenset[NodeId] | None = None
        self._linked: set[NodeId] = set()
        """Nodes whose certificate proved that they were admitted."""
        self._removed: dict[NodeId, None] = {}
        self._in_leave_grace: dict[NodeId, int] = {}
        """Recently removed nodes in their leave grace period, with the epoch that is still accepted."""
        self._reap_at: Instant = NEVER
        self._claims: dict[NodeId, tuple[tuple[Address, ...], Instant]] = {}
        """Each live member's primary address, and since when it has claimed it."""
        self._claimants: dict[tuple[Address, ...], set[NodeId]] = {}
        self._is_shared = False
        """Whether any address is claimed twice. Cached, because every packet checks it."""
        self.any_member_seen_at: Instant = Instant(0.0)
        """When the last authenticated packet or frame arrived, or 0.0 if none has."""
        self.revision = 0
        """Increases whenever a member's run, incarnation or state changes."""

    @property
    def own(self) -> Member:
        return self._members[self._own]

    @property
    def all(self) -> Mapping[NodeId, Member]:
        return self._members

    @property
    def live(self) -> KeysView[NodeId]:
        """Peers that are alive or suspect."""
        return self._live.keys()

    @property
    def count(self) -> int:
        """The number of live members including this node: N in the formulas."""
        return len(self._live) + 1

    @property
    def well(self) -> int:
        """The number of unsuspected live members, including this node."""
        return 1 + len(self._live) - len(self.suspects)

    @property
    def gone(self) -> list[Member]:
        """Peers that are dead or have left."""
        return [self._members[node] for node in self._gone]

    @property
    def reap_at(self) -> Instant:
        """When the first tombstone expires."""
        return self._reap_at

    def get(self, node: NodeId) -> Member | None:
        return self._members.get(node)

    def rumour_of(self, node: NodeId) -> Alive:
        """Return the Alive to gossip for a member, with the latest known version of its record."""
        member = self._members[node]
        if node == self._own:
            return Alive(
                run=member.run,
                incarnation=member.incarnation,
                addresses=member.addresses,
                gc_version=member.version[0],
                version=member.version[1],
                flags=member.flags,
                key_ids=member.key_ids,
                protocol=member.protocol,
            )
        rumour = self._rumours[node]
        if (rumour.gc_version, rumour.version) != member.version:
            rumour = self._rumours[node] = replace(rumour, gc_version=member.version[0], version=member.version[1])
        return rumour

    def ping_of(self, seq: int, target: Run) -> Ping:
        """Return a ping for `target` that carries our incarnation and record version."""
        own = self.own
        return Ping(
            seq=seq, target=target.node, epoch=target.epoch, incarnation=own.incarnation, version=own.version[1]
        )

    def newer_of(self, node: NodeId) -> Newer:
        """Return the announcement of a member's record version."""
        member = self._members[node]
        gc_version, version = member.version
        return Newer(node=node, epoch=member.run.epoch, gc_version=gc_version, version=version)

    def is_live(self, node: NodeId) -> bool:
        return node in self._live

    def address_rivals_of(self, node: NodeId) -> list[NodeId]:
        """Return the other live members that claim this member's address, sorted."""
        if not self._is_shared:
            return []
        member = self._members[node]
        own = self.own
        address = member.addresses[:1]
        if not address:
            return []
        ours = {own.id} if own.addresses[:1] == address else set()
        there = self._claimants.get(address, set())
        return sorted((there | ours) - {node}) if ours or len(there) > 1 else []

    def claimed_at(self, node: NodeId) -> Instant:
        """Return since when a live member has claimed its current address, or 0.0 for this node."""
        return self._claims[node][1] if node in self._claims else Instant(0.0)

    def is_provisional(self, node: NodeId) -> bool:
        return node in self._provisional

    def is_let_go(self, run: Run) -> bool:
        """Return whether a run was removed, so that messages from or about it are ignored."""
        return run.node in self._removed or self._in_leave_grace.get(run.node, run.epoch) != run.epoch

    def is_admitted(self, node: NodeId) -> bool:
        """Return whether a rumour may add this unknown node to the table."""
        if node in self._removed or node in self._in_leave_grace:
            return False
        return self._registry is None or node in self._registry or node in self._linked

    def check(self) -> None:
        own = self.own
        assert own.state in ("alive", "left"), own
        assert self._own not in self._live
        assert not self._pending.keys() & self._members.keys(), self._pending.keys() & self._members.keys()
        assert len(self._pending) <= PENDING_MAX
        assert len(self._removed) <= REMOVED_MAX
        assert len(self._members) <= self._profile.members_max
        assert self._provisional <= self._live.keys(), self._provisional
        assert self.suspects == {node for node in self._live if self._members[node].state == "suspect"}
        assert self._claims.keys() == self._live.keys()
        assert all(node in self._claimants[address] for node, (address, _) in self._claims.items())
        assert sum(map(len, self._claimants.values())) == len(self._claims)
        assert self._gone.keys() == self._members.keys() - self._live.keys() - {self._own}
        assert self._rumours.keys() == self._members.keys() - {self._own}
        for node, member in self._members.items():
            assert member.id == node, member
            assert (node in self._live) == (node != self._own and member.state in ("alive", "suspect")), member
            assert (member.cause is not None) == (member.state == "dead"), member
            assert len(member.addresses) <= 4, member
            if node != self._own:
                rumour = self._rumours[node]
                assert rumour.run == member.run, (rumour, member)
                assert rumour.incarnation <= member.incarnation, (rumour, member)

    # --- admission --------------------------------------------------------------------------------------------------

    def set_registry(
        self, nodes: frozenset[NodeId] | None, in_leave_grace: frozenset[NodeId] = frozenset()
    ) -> tuple[list[NodeId], list[Alive]]:
        """Set the registry. Return the members to forget, and the Alives of pending nodes that it now admits."""
        before = {*(self._registry or ()), *self._in_leave_grace}
        self._registry = nodes
        if nodes is None:
            return [], []
        for node in nodes.intersection(self._removed):
            del self._removed[node]
        self._in_leave_grace = {
            node: self._in_leave_grace.get(node) or (self._members[node].run.epoch if node in self._members else 0)
            for node in in_leave_grace - nodes - {self._own}
        }
        dropped = sorted(before - nodes - self._in_leave_grace.keys() - {self._own})
        for node in dropped:
            self._linked.discard(node)
            self._removed[node] = None
            self._pending.pop(node, None)
            if len(self._removed) > REMOVED_MAX:
                del self._removed[next(iter(self._removed))]
        admitted = [self._pending.pop(node) for node in sorted(nodes.intersection(self._pending))]
        return [node for node in dropped if node in self._members], admitted

    def admit(self, node: NodeId) -> Alive | None:
        """Admit a node that has an authenticated link and was not removed. Return its pending Alive, if any."""
        self._linked.add(node)
        return self._pending.pop(node, None)

    # --- rumours about peers ----------------------------------------------------------------------------------------

    def receive_alive(self, alive: Alive, now: Instant) -> MergeResult:
        """Merge a peer's Alive into the table."""
        node = alive.run.node
        assert node != self._own, alive
        held = self._members.get(node)
        if held is None:
            return self._receive_unknown(alive, now)
        if self.is_let_go(alive.run):
            return MergeResult.PENDING
        if alive.run.epoch < held.run.epoch:
            return MergeResult.OLD
        if alive.run.epoch > held.run.epoch:
            self._provisional.discard(node)
            self._join(alive, now)
            return MergeResult.JOINED
        if alive.run.run_id != held.run.run_id:
            return MergeResult.CLONE
        is_provisional = node in self._provisional
        known = self._rumours[node].incarnation
        # A provisional member is confirmed by a rumour of the incarnation that it already has.
        is_news = alive.incarnation >= known if is_provisional else alive.incarnation > known
        if not is_news:
            stale = held.state in ("suspect", "dead") and alive.incarnation <= held.incarnation
            return MergeResult.STALE if stale else MergeResult.KNOWN
        self._rumours[node] = alive
        self._provisional.discard(node)
        claimed = replace(
            held,
            addresses=alive.addresses[:4],
            flags=alive.flags,
            key_ids=alive.key_ids,
            protocol=alive.protocol,
            version=max(held.version, (alive.gc_version, alive.version)),
        )
        if held.state != "alive" and alive.incarnation <= held.incarnation:
            if held.state == "left":
                return MergeResult.KNOWN
            self._put(claimed, now)
            return MergeResult.STALE
        changed_at = held.changed_at if held.state == "alive" else now
        self._put(
            replace(claimed, incarnation=alive.incarnation, state="alive", cause=None, changed_at=changed_at), now
        )
        return MergeResult.CHANGED

    def receive_version(self, node: NodeId, epoch: int, version: tuple[int, int]) -> bool:
        """Record the announced version of a member's record. Return whether it is newer."""
        held = self._members.get(node)
        if held is None or held.run.epoch != epoch or version <= held.version:
            return False
        self._members[node] = replace(held, version=version)
        return True

    def meet(self, alive: Alive, now: Instant) -> MergeResult:
        """Add a provisional member from a new link. `alive` has only what the handshake shows."""
        news = self.receive_alive(alive, now)
        if news is MergeResult.JOINED:
            self._provisional.add(alive.run.node)
        return news

    def accuses_too_far(self, rumour: Accusation, held: Member) -> bool:
        """Return whether an accusation's incarnation is implausibly high, such as an irrefutable 2^64 - 1.

        The reference is the member's own incarnation, so that accusations cannot build on each other.
        """
        claimed = held.incarnation if held.id == self._own else self._rumours[held.id].incarnation
        return rumour.incarnation > claimed + self._profile.incarnation_jump_max

    def suspect(self, node: NodeId, incarnation: int, now: Instant) -> None:
        held = self._members[node]
        assert node in self._live, held
        assert incarnation >= held.incarnation, (held, incarnation)
        if held.state != "suspect":
            held = replace(held, changed_at=now, suspected_at=now)
        self._put(replace(held, state="suspect", incarnation=incarnation), now)

    def bury(self, node: NodeId, incarnation: int, cause: DeathCause, now: Instant) -> None:
        held = self._members[node]
        assert node in self._live, held
        assert incarnation >= held.incarnation, (held, incarnation)
        if held.state != "suspect":
            held = replace(held, suspected_at=now)
        self._put(replace(held, state="dead", incarnation=incarnation, cause=cause, changed_at=now), now)

    def leave(self, node: NodeId, incarnation: int, now: Instant) -> None:
        held = self._members[node]
        incarnation = max(incarnation, held.incarnation)
        left = replace(held, state="left", incarnation=incarnation, cause=None, changed_at=now)
        if node == self._own:
            self.set_own(left)
        else:
            self._put(left, now)

    def heard(self, node: NodeId, now: Instant) -> None:
        self._members[node] = replace(self._members[node], last_seen_at=now)

    def mark(self, node: NodeId, flags: int) -> bool:
        """Set local flags on a member until its next Alive. Return whether any flag is new."""
        held = self._members[node]
        if held.flags | flags == held.flags:
            return False
        self._members[node] = replace(held, flags=held.flags | flags)
        return True

    def unmark(self, node: NodeId, flags: int) -> bool:
        """Clear local flags, except those that the member sets itself. Return whether any was cleared."""
        held = self._members[node]
        own_rumour = self._rumours[node].flags
        after = held.flags & ~flags | own_rumour & flags
        self._members[node] = replace(held, flags=after)
        return after != held.flags

    # --- this node, and removal -------------------------------------------------------------------------------------

    def set_own(self, own: Member) -> None:
        assert own.run == self.own.run, own
        assert own.incarnation >= self.own.incarnation, own
        self._members[self._own] = own
        self._note_shared()
        self.revision += 1

    def receive_own_version(self, version: tuple[int, int]) -> None:
        assert version >= self.own.version, (version, self.own.version)
        self._members[self._own] = replace(self.own, version=version)

    def forget(self, node: NodeId) -> None:
        assert node != self._own
        self.revision += 1
        del self._members[node]
        del self._rumours[node]
        self._live.pop(node, None)
        self.suspects.discard(node)
        self._unclaim(node)
        self._gone.pop(node, None)
        self._provisional.discard(node)
        # A node outside the registry must prove its admission again with a new link.
        self._linked.discard(node)

    def reap(self, now: Instant) -> list[NodeId]:
        """Forget and return the members whose tombstone has expired."""
        if now < self._reap_at:
            return []
        registry = self._registry or frozenset()
        ends = {m.id: m.changed_at + self._profile.tombstone for m in self.gone if m.id not in registry}
        over = [node for node, end in ends.items() if end <= now]
        for node in over:
            self.forget(node)
            del ends[node]
        self._reap_at = Instant(min(ends.values(), default=NEVER))
        return over

    # --- helpers ----------------------------------------------------------------------------------------------------

    def _receive_unknown(self, alive: Alive, now: Instant) -> MergeResult:
        node = alive.run.node
        if not self.is_admitted(node):
            if not self.is_let_go(alive.run) and (node in self._pending or len(self._pending) < PENDING_MAX):
                known = self._pending.get(node)
                if known is None or (alive.run.epoch, alive.incarnation) > (known.run.epoch, known.incarnation):
                    self._pending[node] = alive
            return MergeResult.PENDING
        if len(self._members) >= self._profile.members_max:
            return MergeResult.FULL
        self._pending.pop(node, None)
        self._join(alive, now)
        return MergeResult.JOINED

    def _join(self, alive: Alive, now: Instant) -> None:
        self._rumours[alive.run.node] = alive
        self._put(
            Member(
                run=alive.run,
                incarnation=alive.incarnation,
                state="alive",
                addresses=alive.addresses[:4],
                flags=alive.flags,
                key_ids=alive.key_ids,
                protocol=alive.protocol,
                version=(alive.gc_version, alive.version),
                changed_at=now,
            ),
            now,
        )

    def _claim(self, member: Member, now: Instant) -> None:
        address = member.addresses[:1]
        if member.id in self._claims and self._claims[member.id][0] == address:
            return
        self._unclaim(member.id)
        self._claims[member.id] = address, now
        self._claimants.setdefault(address, set()).add(member.id)
        self._note_shared()

    def _unclaim(self, node: NodeId) -> None:
        address, _ = self._claims.pop(node, ((), 0.0))
        there = self._claimants.get(address, set())
        there.discard(node)
        if not there:
            self._claimants.pop(address, None)
        self._note_shared()

    def _note_shared(self) -> None:
        self._is_shared = len(self._claimants) < len(self._claims) or self.own.addresses[:1] in self._claimants

    def _put(self, member: Member, now: Instant) -> None:
        self.revision += 1
        self._members[member.id] = member
        if member.state == "suspect":
            self.suspects.add(member.id)
        else:
            self.suspects.discard(member.id)
        if member.state in ("alive", "suspect"):
            self._live[member.id] = None
            self._gone.pop(member.id, None)
            self._claim(member, now)
        else:
            self._live.pop(member.id, None)
            self._unclaim(member.id)
            self._gone[member.id] = None
            self._provisional.discard(member.id)
            self._reap_at = Instant(min(self._reap_at, member.changed_at + self._profile.tombstone))
