"""Queue rumours, and choose those that go into each packet.

A rumour is piggybacked on outgoing packets a bounded number of times, least sent first. An urgent (liveness) rumour
also triggers its own packets until it is done, and any other only for its first sends. Receiving a non-urgent rumour
again counts as sending it (feedback; Demers et al. 1987, §1.4).
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import get_args

from gpulayer.core.gossip.messages import Alive, Dead, Delta, Left, Message, Newer, Rumour, Suspect, Vouch
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant

# Enough for every member and its record at once. Beyond this, the most-sent rumour is dropped.
RUMOURS_MAX = 8192
# How many rumours that do not fit are skipped before a packet counts as full.
MISFITS_MAX = 16
# Smaller than any message, so a packet with less room is full.
LEAST_BYTES = 8
# Dedicated packets for a non-urgent rumour. More than one lets it multiply, and probe packets reach the rest.
ROUTINE_PACKETS = 2
# A vouch expires quickly, because a late one would wrongly restart a suspicion timer.
VOUCH_LIFE = 2.0

_Key = tuple[NodeId, str]
_RUMOURS = get_args(Rumour)


@dataclass(slots=True)
class _Item:
    """A queued rumour."""

    message: Rumour
    size: int
    sent: int
    """How often it has been sent."""
    is_urgent: bool
    times: int
    """Its transmission limit, or 0 for the default that depends on the cluster size."""
    expires: Instant


class RumourQueue:
    """The rumour queue. `size_of` returns a message's encoded size."""

    def __init__(self, profile: Profile, size_of: Callable[[Message], int]) -> None:
        self._size_of = size_of
        # Cached by cluster size, which rarely changes.
        self._transmissions = lru_cache(maxsize=64)(profile.transmissions)
        self._items: dict[_Key, _Item] = {}
        self._tiers: list[dict[_Key, None]] = [{}]
        """Keys by transmission count, oldest first within each tier."""
        self._subjects: dict[NodeId, set[_Key]] = {}
        self._fresh: set[_Key] = set()
        """Rumours that trigger their own packets."""

    def __len__(self) -> int:
        return len(self._items)

    @property
    def is_pressing(self) -> bool:
        """Whether packets should be sent just to carry rumours."""
        return bool(self._fresh)

    def add(self, rumour: Rumour, now: Instant, *, is_urgent: bool = True, times: int = 0) -> None:
        """Queue a rumour that the caller found to be new, and drop those that it supersedes.

        `times` limits its transmissions; 0 selects the default for the cluster size.
        """
        key = _key(rumour)
        for other in list(self._subjects.get(key[0], ())):
            if other == key or _overtakes(rumour, self._items[other].message):
                self._remove(other)
        if len(self._items) >= RUMOURS_MAX:
            self._remove(next(iter(next(tier for tier in reversed(self._tiers) if tier))))
        expires = Instant(now + VOUCH_LIFE) if isinstance(rumour, Vouch) else NEVER
        self._items[key] = _Item(rumour, self._size_of(rumour), 0, is_urgent, times, expires)
        self._tiers[0][key] = None
        self._subjects.setdefault(key[0], set()).add(key)
        self._fresh.add(key)

    def received_again(self, rumour: Rumour, members: int) -> None:
        """Count a received duplicate as a transmission, unless the rumour is urgent."""
        item = self._items.get(_key(rumour))
        if item is not None and not item.is_urgent and item.message == rumour:
            self._sent(_key(rumour), item, members)

    def forget(self, node: NodeId) -> None:
        for key in list(self._subjects.get(node, ())):
            self._remove(key)

    def pending(self, node: NodeId, kind: type[Rumour]) -> Rumour | None:
        """Return the queued rumour of this kind about `node`, if any."""
        for key in self._subjects.get(node, ()):
            if isinstance(self._items[key].message, kind):
                return self._items[key].message
        return None

    def pack(
        self, room: int, members: int, now: Instant, without: tuple[Message, ...] = (), *, is_reachable: bool = True
    ) -> list[Rumour]:
        """Return the least-sent rumours that fit in `room` bytes. They count as sent if `is_reachable`.

        `members` is the number of live members, and `without` is what the packet already contains.
        """
        if not self._items:
            return []
        sent = [message for message in without if isinstance(message, _RUMOURS)]
        picked: list[tuple[_Key, _Item]] = []
        misfits = 0
        for tier in self._tiers:
            for key in list(tier):
                if room < LEAST_BYTES or misfits >= MISFITS_MAX:
                    break
                item = self._items[key]
                if item.expires <= now:
                    self._remove(key)
                elif item.size > room:
                    misfits += 1
                elif not sent or item.message not in sent:
                    room -= item.size
                    picked.append((key, item))
        if is_reachable:
            for key, item in picked:
                self._sent(key, item, members)
        return [item.message for _, item in picked]

    def check(self) -> None:
        assert len(self._items) <= RUMOURS_MAX, len(self._items)
        assert sum(map(len, self._tiers)) == len(self._items), "a rumour is in no tier, or in two"
        assert sum(map(len, self._subjects.values())) == len(self._items), "the subject index is out of sync"
        assert self._fresh <= self._items.keys(), self._fresh - self._items.keys()
        for key, item in self._items.items():
            assert key in self._tiers[item.sent], (key, item)

    def _sent(self, key: _Key, item: _Item, members: int) -> None:
        if item.sent + 1 >= self._limit(item, members):
            self._remove(key)
            return
        del self._tiers[item.sent][key]
        item.sent += 1
        if item.sent == len(self._tiers):
            self._tiers.append({})
        self._tiers[item.sent][key] = None
        if not item.is_urgent and item.sent >= ROUTINE_PACKETS:
            self._fresh.discard(key)

    def _limit(self, item: _Item, members: int) -> int:
        return item.times or max(1, self._transmissions(members))

    def _remove(self, key: _Key) -> None:
        item = self._items.pop(key)
        del self._tiers[item.sent][key]
        self._fresh.discard(key)
        of_subject = self._subjects[key[0]]
        of_subject.discard(key)
        if not of_subject:
            del self._subjects[key[0]]


def _key(rumour: Rumour) -> _Key:
    """Return a rumour's key: its subject and kind, plus the reporter for suspicions, which are counted."""
    match rumour:
        case Alive(run=run):
            return run.node, "alive"
        case Suspect(node=node, reporter=reporter):
            return node, f"suspect {reporter}"
        case _:
            return rumour.node, type(rumour).__name__


def _overtakes(new: Rumour, old: Rumour) -> bool:
    """Return whether `new` supersedes `old` (SWIM §4.2). Among record rumours, an Alive includes a Newer."""
    if isinstance(old, Newer):
        return isinstance(new, Alive) and _version(old) <= _version(new)
    if isinstance(new, Delta | Newer) or isinstance(old, Delta):
        return False
    match new:
        case Alive():
            if isinstance(old, Left):
                return old.epoch < new.run.epoch
            return not isinstance(old, Alive) and _order(old) < _order(new)
        case Suspect():
            if isinstance(old, Alive):
                return _order(old) <= _order(new)
            return isinstance(old, Suspect | Vouch) and _order(old) < _order(new)
        case Dead() | Left():
            return True
        case Vouch():
            return False


def _version(rumour: Alive | Newer) -> tuple[int, int, int]:
    epoch = rumour.run.epoch if isinstance(rumour, Alive) else rumour.epoch
    return epoch, rumour.gc_version, rumour.version


def _order(rumour: Alive | Suspect | Dead | Left | Vouch) -> tuple[int, int]:
    epoch = rumour.run.epoch if isinstance(rumour, Alive) else rumour.epoch
    return epoch, rumour.incarnation
