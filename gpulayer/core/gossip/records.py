"""Store this node's record, which only it writes, and a cached copy of every other node's.

A record maps keys to values. Every set and delete takes the owner's next version, so (epoch, gc_version, max_version)
only grows, and one number identifies what a copy lacks (van Renesse, Dumitriu, Gough, Thomas: "Efficient Reconciliation
and Flow Control for Anti-Entropy Protocols", 2008).

- A delete leaves a tombstone. Only the owner expires tombstones, by raising gc_version. A copy that is behind
  gc_version may have missed a delete, and gets the whole record again (`reset`).
- Deltas are split between versions. The parts are buffered as a *series* and applied together, so a copy is always a
  state that its owner once had. Otherwise, an entry rewritten between two parts would be in neither, and copies at the
  same version could differ permanently after the owner's death.
- A new run's record replaces the old run's only once it is complete.

This module knows nothing about liveness. It provides the Deltas and Pulls that record_sync.py sends.
"""

from collections import deque
from collections.abc import Mapping
from types import MappingProxyType

from msgspec import Struct

from gpulayer.core.gossip.messages import Delta, Pull, RecordEntry
from gpulayer.core.gossip.record_version import (
    DELTA_BYTES,
    VERSION_MAX,
    RecordCopy,
    Series,
    broken_bound_of,
    malformed,
    parts,
)
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.model.nodes.record import RECORDS_BYTES_MAX
from gpulayer.model.units import NEVER, Instant

# A series that makes no progress for this long is dropped, since its sender is gone.
SERIES_SECONDS_MAX = 60.0
_NOTHING: Mapping[str, bytes] = MappingProxyType({})


class Applied(Struct, frozen=True, kw_only=True):
    """The result of a delta or a version announcement."""

    changed: tuple[str, ...] = ()
    """The sorted keys that changed or were deleted."""
    is_complete: bool = False
    """The copy has reached the latest announced version of the latest run."""
    is_new_run: bool = False
    """The first record of a new run was installed. `changed` may still be empty."""
    wanted: Pull | None = None
    """The Pull to send for what is still missing."""
    refused: str = ""
    """The limit that was exceeded, in which case nothing changed."""


_NO_NEWS = Applied(is_complete=True)
_STILL_BEHIND = Applied()


class _Peer:
    """The local state of one peer's record."""

    __slots__ = ("announced", "counted", "held", "node", "series")

    def __init__(self, node: NodeId) -> None:
        self.node = node
        self.held: RecordCopy | None = None
        self.series: Series | None = None
        self.announced = (0, 0)
        """The latest announced (epoch, max_version)."""
        self.counted = 0
        """Its share of `Records._bytes`."""

    @property
    def bytes(self) -> int:
        return (self.held.bytes if self.held else 0) + (self.series.bytes if self.series else 0)

    @property
    def is_complete(self) -> bool:
        return self.held is not None and (self.held.epoch, self.held.max_version) >= self.announced


class Records:
    """All records on one node. A version is (gc_version, max_version) unless stated otherwise."""

    def __init__(self, own: Run, profile: Profile) -> None:
        self._run = own
        self._profile = profile
        self._own = RecordCopy(own.epoch)
        self._tombstones: deque[tuple[float, int]] = deque()
        """The (time, version) of our own tombstones, in order. Some keys may have been set again since."""
        self._peers: dict[NodeId, _Peer] = {}
        self._unfinished: dict[NodeId, _Peer] = {}
        """The peers that have an incomplete series."""
        self._bytes = 0
        self.revision = 0
        """Increases whenever a record's version changes."""

    # --- our record ---------------------------------------------------------------------------------------------------

    @property
    def own_version(self) -> tuple[int, int]:
        return self._own.version

    def set_own(self, values: Mapping[str, bytes | None], now: Instant) -> tuple[str, ...]:
        """Set keys in our record (None deletes), and return those that changed, in version order.

        Raises Refused, without changing anything, if a limit would be exceeded.
        """
        own = self._own
        changes: dict[str, bytes | None] = {}
        for key, value in values.items():
            present = own.entries.get(key)
            if value != (present.value if present else None):
                if why := broken_bound_of(key, value):
                    raise _too_large(why)
                changes[key] = value
        if not changes:
            return ()
        entries = [
            RecordEntry(key, own.max_version + n, value) for n, (key, value) in enumerate(changes.items(), start=1)
        ]
        after = own.after(entries, own.gc_version, own.max_version + len(entries))
        if after.broken_bound():
            # Drop the tombstones. They only save lagging peers a full copy.
            after = own.after(entries, after.max_version, after.max_version)
        if why := after.broken_bound():
            raise _too_large(why)
        if (room := RECORDS_BYTES_MAX - self._bytes + own.bytes) < after.bytes:
            raise _too_large(f"{after.bytes} bytes, but only {room} are left under the limit for all records")
        self._set_own_copy(after)
        if own.gc_version < after.gc_version:
            self._tombstones.clear()
        else:
            self._tombstones.extend((now, entry.version) for entry in entries if entry.value is None)
        return tuple(changes)

    def set_own_as_fits(self, values: Mapping[str, bytes | None], now: Instant) -> tuple[tuple[str, ...], str]:
        """Set as many keys as fit. Return the changed keys, and why the others were refused (empty if none were).

        Deletes go first, then updates, then new keys, so that an overflow never keeps a dead endpoint listed.
        """
        items = sorted(values.items(), key=lambda item: (item[1] is not None, item[0] not in self._own.entries))
        changed: list[str] = []
        why = ""
        # Bisect refused batches, so that a few excess keys cost few attempts.
        waiting = [items]
        while waiting:
            part = waiting.pop()
            try:
                changed += self.set_own(dict(part), now)
            except Refused as exc:
                if len(part) == 1:
                    why = why or str(exc)
                else:
                    middle = len(part) // 2
                    waiting += [part[middle:], part[:middle]]
        return tuple(changed), why

    def outbid(self, version: tuple[int, int]) -> bool:
        """Move our version above one that a peer holds for our run, and return whether that was needed.

        A higher version comes from a clone of our data directory. Superseding it makes every peer fetch our whole
        record.
        """
        gc_version, max_version = version
        if gc_version <= self._own.gc_version and max_version <= self._own.max_version:
            return False
        if not 0 <= gc_version <= max_version < VERSION_MAX:
            return False
        above = max(max_version, self._own.max_version) + 1
        self._set_own_copy(self._own.after((), above, above))
        self._tombstones.clear()
        return True

    @property
    def deadline(self) -> Instant:
        """When tick() is next due."""
        if not self._unfinished and not self._tombstones:
            return NEVER
        due = [peer.series.moved_at + SERIES_SECONDS_MAX for peer in self._unfinished.values() if peer.series]
        if self._tombstones:
            due.append(self._tombstones[0][0] + self._profile.record_tombstone)
        return Instant(min(due, default=NEVER))

    def tick(self, now: Instant) -> bool:
        """Expire stalled series and old tombstones. Return whether own_version changed and must be announced."""
        for peer in list(self._unfinished.values()):
            if peer.series and peer.series.moved_at + SERIES_SECONDS_MAX <= now:
                self._put(peer, peer.held, None)
        keep = self._profile.record_tombstone
        if not self._tombstones or self._tombstones[0][0] + keep > now:
            return False
        # Include tombstones of half the age, so that at most two collections per period are gossiped.
        gc_version = self._own.gc_version
        while self._tombstones and self._tombstones[0][0] + keep / 2 <= now:
            gc_version = self._tombstones.popleft()[1]
        self._set_own_copy(self._own.after((), gc_version, self._own.max_version))
        return True

    # --- all records --------------------------------------------------------------------------------------------------

    def values(self, node: NodeId) -> Mapping[str, bytes]:
        """Return an immutable view of a record. After a restart, the old run's stays until the new one is complete."""
        copy = self._copy(node)
        return copy.values if copy else _NOTHING

    def is_stale(self, node: NodeId) -> bool:
        """Return whether values() is missing or belongs to an older run."""
        copy = self._copy(node)
        return copy is None or (node in self._peers and copy.epoch < self._peers[node].announced[0])

    def announced_version(self, node: NodeId) -> int:
        """Return the announced version that has not arrived yet, or 0 if the copy is complete."""
        peer = self._peers.get(node)
        return 0 if peer is None or peer.is_complete else peer.announced[1]

    def version_of(self, node: NodeId) -> tuple[int, int, int]:
        """Return the (epoch, gc_version, max_version) of values(), or zeros. It is usable as a cache key."""
        copy = self._copy(node)
        return (copy.epoch, *copy.version) if copy else (0, 0, 0)

    def version_at(self, node: NodeId, epoch: int) -> tuple[int, int]:
        """Return the held version of this run's record, or (0, 0)."""
        copy = self._copy(node)
        return copy.version if copy and copy.epoch == epoch else (0, 0)

    def deltas(self, node: NodeId, have: tuple[int, int], bytes_max: int) -> list[Delta]:
        """Return the held entries above `have` as deltas, in version order.

        Each delta has at most `bytes_max` bytes on the wire, unless it consists of one larger entry.
        """
        copy = self._copy(node)
        if copy is None or copy.max_version == 0:
            return []
        have_gc, have_max = have
        # A copy at or past gc_version has not missed any delete whose tombstone is gone.
        reset = have_max == 0 or max(have) < copy.gc_version
        begin = 0 if reset else min(have_max, copy.max_version)
        if begin == copy.max_version and have_gc >= copy.gc_version:
            return []
        found: list[Delta] = []
        for part, is_last in parts(copy.above(begin), bytes_max - DELTA_BYTES):
            end = copy.max_version if is_last else part[-1].version
            found.append(
                Delta(
                    node=node,
                    epoch=copy.epoch,
                    gc_version=copy.gc_version,
                    from_version=begin,
                    to_version=end,
                    entries=tuple(part),
                    reset=reset and not found,
                    max_version=copy.max_version,
                )
            )
            begin = end
        return found

    def answer(self, pull: Pull, bytes_max: int) -> list[Delta]:
        """Return the deltas for a Pull, which may refer to another run than the held one."""
        copy = self._copy(pull.node)
        if copy is None or copy.epoch < pull.epoch:
            return []
        return self.deltas(pull.node, pull.have if copy.epoch == pull.epoch else (0, 0), bytes_max)

    # --- peers' records -----------------------------------------------------------------------------------------------

    def announced(self, node: NodeId, epoch: int, version: tuple[int, int]) -> Applied:
        """Record an announced version, and return the Pull for anything missing. A gc_version of 0 means unknown."""
        gc_version, max_version = version
        if node == self._run.node:
            return Applied(is_complete=True)
        if not 0 <= gc_version <= max_version <= VERSION_MAX:
            return Applied(refused=f"{node}'s record: invalid version {max_version} with gc_version {gc_version}")
        peer = self._peer(node)
        if peer is None:
            return Applied(refused=self._too_many(node))
        peer.announced = max(peer.announced, (epoch, max_version))
        held = peer.held
        if held and (held.epoch, held.max_version) >= (epoch, max_version):
            if held.epoch == epoch:
                self._follow(peer, held, gc_version)
            return _NO_NEWS if peer.is_complete else _STILL_BEHIND
        return Applied(wanted=self.pull(node, epoch) if max_version else None)

    def pull(self, node: NodeId, epoch: int) -> Pull:
        """Return the Pull for everything above the held copy, or above the series in progress."""
        peer = self._peers.get(node)
        if peer and peer.series and peer.series.epoch == epoch:
            return Pull(node=node, epoch=epoch, have=(peer.series.gc_version, peer.series.to_version))
        return Pull(node=node, epoch=epoch, have=self.version_at(node, epoch))

    def apply(self, delta: Delta, now: Instant) -> Applied:
        """Apply a delta if it advances (epoch, gc_version, max_version). The limits are enforced for any input."""
        node = delta.node
        if node == self._run.node:
            return Applied(is_complete=True)
        if why := malformed(delta):
            return Applied(refused=f"{node}'s record: {why}")
        peer = self._peer(node)
        if peer is None:
            return Applied(refused=self._too_many(node))
        peer.announced = max(peer.announced, (delta.epoch, delta.max_version))
        held = peer.held
        if held and (delta.epoch, delta.max_version) <= (held.epoch, held.max_version):
            # A late or duplicate delta may still carry a newer gc_version.
            if delta.epoch == held.epoch:
                self._follow(peer, held, delta.gc_version)
            return Applied(is_complete=peer.is_complete)
        base = held if held and held.epoch == delta.epoch else None
        series = self._series_for(peer, base, delta)
        if series is None:
            return Applied(wanted=self._way_on(peer, base, delta))
        series.add(delta, now)
        if series.is_complete:
            return self._commit(peer, series)
        why = series.broken_bound() or self._broken_total(peer, (held.bytes if held else 0) + series.bytes)
        self._put(peer, held, None if why else series)
        return Applied(refused=f"{node}'s record: {why}" if why else "")

    def forget(self, node: NodeId) -> None:
        """Drop the record of a member that was forgotten."""
        peer = self._peers.get(node)
        if peer:
            self._put(peer, None, None)
            del self._peers[node]

    def check(self) -> None:
        """Assert the invariants."""
        assert self._own.epoch == self._run.epoch
        assert self._run.node not in self._peers
        assert len(self._peers) <= self._profile.members_max
        assert self._bytes == self._own.bytes + sum(peer.bytes for peer in self._peers.values())
        assert self._bytes <= RECORDS_BYTES_MAX
        assert self._unfinished == {node: peer for node, peer in self._peers.items() if peer.series}
        self._own.check()
        for peer in self._peers.values():
            held = peer.held
            series = peer.series
            if held:
                held.check()
                assert (held.epoch, held.max_version) <= peer.announced
            if series:
                assert not series.broken_bound()
                assert not series.is_complete
                assert (series.epoch, series.view) <= peer.announced
                assert held is None or (held.epoch, held.max_version) < (series.epoch, series.view)
        made = [version for _, version in self._tombstones]
        assert made == sorted(set(made))

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _copy(self, node: NodeId) -> RecordCopy | None:
        if node == self._run.node:
            return self._own
        peer = self._peers.get(node)
        return peer.held if peer else None

    def _peer(self, node: NodeId) -> _Peer | None:
        """Return a peer's state, creating it if needed, or None if the table is full."""
        peer = self._peers.get(node)
        if peer is None and len(self._peers) < self._profile.members_max:
            peer = self._peers[node] = _Peer(node)
        return peer

    def _series_for(self, peer: _Peer, base: RecordCopy | None, delta: Delta) -> Series | None:
        """Return the series that this delta continues or starts, or None if there is a gap."""
        begun = None
        if base and delta.from_version <= base.max_version and delta.gc_version <= base.max_version:
            begun = Series(delta.epoch, is_whole=False, from_version=base.max_version)
        elif delta.from_version == 0:
            begun = Series(delta.epoch, is_whole=True, from_version=0)
        if begun and delta.to_version == delta.max_version:
            return begun  # a complete update in one delta
        if peer.series and peer.series.goes_on_with(delta):
            return peer.series
        if peer.series and peer.series.epoch > delta.epoch:
            return None  # an older run must not displace a newer one
        return begun

    def _way_on(self, peer: _Peer, base: RecordCopy | None, delta: Delta) -> Pull | None:
        """Return the Pull that fills the gap before a delta."""
        series = peer.series
        if series and series.epoch > delta.epoch:
            return None
        if series and series.epoch == delta.epoch and delta.max_version < series.view:
            # The sender is behind the series, so pull from the held copy's version instead.
            return Pull(node=delta.node, epoch=delta.epoch, have=base.version if base else (0, 0))
        return self.pull(delta.node, delta.epoch)

    def _commit(self, peer: _Peer, series: Series) -> Applied:
        """Apply a complete series to the held copy."""
        held = peer.held
        base = held if held and held.epoch == series.epoch else None
        is_whole = base is None or series.is_whole
        start = RecordCopy(series.epoch, base.gc_version if base else 0) if base is None or is_whole else base
        after = start.after(series.entries.values(), series.gc_version, series.view)
        left = peer.series
        if left and (left.epoch, left.to_version) <= (after.epoch, after.max_version):
            left = None
        if why := after.broken_bound() or self._broken_total(peer, after.bytes + (left.bytes if left else 0)):
            self._put(peer, held, None)
            return Applied(refused=f"{peer.node}'s record: {why}")
        before = held.values if held else _NOTHING
        self._put(peer, after, left)
        touched = {*before, *after.values} if is_whole else set(series.entries)
        return Applied(
            changed=tuple(sorted(key for key in touched if before.get(key) != after.values.get(key))),
            is_complete=peer.is_complete,
            is_new_run=base is None,
        )

    def _follow(self, peer: _Peer, held: RecordCopy, gc_version: int) -> None:
        """Drop the tombstones that the owner has collected, up to `gc_version`."""
        assert gc_version <= held.max_version, (gc_version, held.max_version)
        if held.gc_version < gc_version:
            self._put(peer, held.after((), gc_version, held.max_version), peer.series)

    def _put(self, peer: _Peer, held: RecordCopy | None, series: Series | None) -> None:
        self.revision += 1
        peer.held = held
        peer.series = series
        if series:
            self._unfinished[peer.node] = peer
        else:
            self._unfinished.pop(peer.node, None)
        self._bytes += peer.bytes - peer.counted
        peer.counted = peer.bytes

    def _set_own_copy(self, own: RecordCopy) -> None:
        self.revision += 1
        self._bytes += own.bytes - self._own.bytes
        self._own = own

    def _broken_total(self, peer: _Peer, bytes_wanted: int) -> str:
        room = RECORDS_BYTES_MAX - self._bytes + peer.counted
        return (
            f"{bytes_wanted} bytes, but only {room} are left under the limit for all records"
            if bytes_wanted > room
            else ""
        )

    def _too_many(self, node: NodeId) -> str:
        return f"{node}'s record: already holding {len(self._peers)} records (limit {self._profile.members_max})"


def _too_large(why: str) -> Refused:
    return Refused(
        f"part of this node's record cannot be published: {why}",
        hint="run fewer replicas on this node",
        code="record_too_large",
    )
