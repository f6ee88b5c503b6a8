"""Decide what a node removes from its disk. Pure.

There is one rule for sandboxes, weights, setups, caches and bundles:

1. While there is room, only what has outlived its retention goes.
2. When room is short, items go in the order of their rank (ranks.py), and the least recently used first.
3. Results go last, each from the owner who holds most. A sandbox that is still growing counts towards its owner, so a
   job that writes without end takes nothing from those who hold less.
4. No result or upload goes unless that ends the shortage. A fresh result goes only if the shortage is urgent.
5. A model's last copy goes after the old results and before the others, and also only if that ends the shortage.
6. Needed files never go (core/views/needed_files.py).

Every function takes time in proportion to the number of items, apart from sorting them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from msgspec import Struct

from gpulayer.core.disk.items import Item, Store, Unit
from gpulayer.core.disk.ranks import Cost
from gpulayer.model.jobs.retention import RemovalCause
from gpulayer.model.scheduling.fair_share import eviction_order


class Shortage(Struct, frozen=True, kw_only=True):
    cause: RemovalCause
    unit: Unit
    amount: int
    among: tuple[Store, ...] = ()
    """If set, only these stores count, as for storage.weights_max."""
    least: int | None = None
    """What the node needs in order to work at all. If `amount` is out of reach, results still go for this much."""
    deferred: int = 0
    """The part of `amount` that is needed only later, or perhaps never. No result goes for it yet."""

    def is_urgent(self, freed: int) -> bool:
        return self.least is None or freed < self.least


class Victim(NamedTuple):
    item: Item
    cause: RemovalCause
    keeps_logs: bool = False


class Choice(NamedTuple):
    victims: list[Victim]
    is_enough: bool


def expired(items: Iterable[Item], now_utc: float) -> list[Victim]:
    removable = (each for each in items if each.cost <= Cost.RESULT)
    return [Victim(each, "expired") for each in removable if each.expires_at_utc and each.expires_at_utc <= now_utc]


def choose(items: Sequence[Item], shortages: Iterable[Shortage], up_to: Cost) -> Choice:
    """Return what to remove, of at most the cost `up_to`. What goes for one shortage counts towards the next."""
    victims = list[Victim]()
    is_enough = True
    for shortage in shortages:
        gone = {(each.item.store, each.item.name) for each in victims}
        freed = sum(_freed(each, shortage.unit) for each in victims if _counts(each.item, shortage))
        left = [each for each in items if _counts(each, shortage) and (each.store, each.name) not in gone]
        choice = _for_shortage(left, shortage, freed, up_to)
        victims += choice.victims
        is_enough = is_enough and choice.is_enough
    return Choice(victims, is_enough)


def removable(items: Sequence[Item], unit: Unit = "bytes") -> list[Item]:
    """Return all that could go, in the order in which it would."""
    return [*_caches(items, Cost.SPARE), *_results(items, unit, is_urgent=True)]


def _counts(item: Item, shortage: Shortage) -> bool:
    return not shortage.among or item.store in shortage.among


def _freed(victim: Victim, unit: Unit) -> int:
    return victim.item.size.of(unit) - (victim.item.logs.of(unit) if victim.keeps_logs else 0)


def _for_shortage(items: Sequence[Item], shortage: Shortage, freed: int, up_to: Cost) -> Choice:
    unit = shortage.unit
    caches = _first(_caches(items, up_to), unit, shortage.amount - freed)
    freed += _total(caches, unit)
    victims = [Victim(each, shortage.cause) for each in caches]
    if freed >= shortage.amount or up_to <= Cost.SPARE:
        return Choice(victims, is_enough=freed >= shortage.amount)

    results = _results(items, unit, is_urgent=shortage.is_urgent(freed))
    results = list(takewhile(lambda each: _rank(each) <= up_to, results))
    reachable = freed + _total(results, unit)
    if reachable >= shortage.amount:
        goal = shortage.amount - shortage.deferred
    elif shortage.least is not None and reachable >= shortage.least:
        goal = shortage.least
    else:
        goal = 0  # removing results would not help
    victims += _sparing(_first(results, unit, goal - freed), shortage, goal - freed)
    return Choice(victims, is_enough=reachable >= shortage.amount)


def _rank(item: Item) -> Cost:
    return Cost.OLD_RESULT if item.cost is Cost.RESULT and item.is_old else item.cost


def _caches(items: Iterable[Item], up_to: Cost) -> list[Item]:
    most = min(up_to, Cost.SPARE)
    return sorted((each for each in items if each.cost <= most), key=lambda each: (each.cost, *age_of(each)))


def _results(items: Sequence[Item], unit: Unit, *, is_urgent: bool) -> list[Item]:
    """Return the uploads, results and last copies that may go, in order."""
    unprotected = sorted((each for each in items if each.cost is Cost.UNPROTECTED), key=age_of)
    last_copies = sorted((each for each in items if each.cost is Cost.LAST_COPY), key=age_of)
    forgotten = sorted((each for each in items if each.cost is Cost.FORGOTTEN), key=age_of)
    results = sorted((each for each in items if each.cost is Cost.RESULT), key=age_of)
    growing: Counter[str] = Counter()
    for each in items if unit != "count" else ():
        if size := each.growing.of(unit):
            growing[each.owner] += size

    # None stands for an owner's growing sandboxes. If it is their turn, every other owner holds less, and nothing more
    # may go. The disk guard then stops a replica that goes on.
    held: list[tuple[Item | None, str, int]] = [(each, each.owner, each.size.of(unit)) for each in results]
    held += [(None, owner, size) for owner, size in sorted(growing.items())]
    old = list[Item]()
    newer = list[Item]()
    for result in eviction_order(held):
        if result is None:
            break
        # A flood of tiny sandboxes must cost only its own owner.
        goes_early = _rank(result) is Cost.OLD_RESULT and unit != "count"
        (old if goes_early else newer).append(result)
    # Likewise, a result that may not go yet shields the newer results of owners who hold less.
    in_turn = takewhile(lambda each: is_urgent or not each.is_fresh, newer)
    return [*unprotected, *forgotten, *old, *last_copies, *in_turn]


def _sparing(chosen: list[Item], shortage: Shortage, needed: int) -> list[Victim]:
    """Spare what the last and perhaps very large result has made unnecessary: old ones, its owner's, and logs."""
    if not chosen:
        return []
    unit = shortage.unit
    last = chosen[-1]
    surplus = _total(chosen, unit) - needed
    victims = []
    for item in reversed(chosen):
        # The other owners held more when their turn came, and forgotten results are cheaper.
        is_peer_of_last = item.owner == last.owner and item.cost == last.cost
        # Weights are never spared, because they may share their blobs with later ones.
        may_stay = item.cost.is_result and (is_peer_of_last or item.is_old or last.cost is Cost.LAST_COPY)
        size = item.size.of(unit)
        logs = item.logs.of(unit)
        if may_stay and size <= surplus:
            surplus -= size
            continue
        keeps_logs = may_stay and item.cost is Cost.RESULT and 0 < logs < size and logs <= surplus
        surplus -= logs if keeps_logs else 0
        victims.append(Victim(item, shortage.cause, keeps_logs))
    return victims[::-1]


def _first(ordered: Iterable[Item], unit: Unit, amount: int) -> list[Item]:
    """Return the shortest beginning that frees `amount`, or everything."""
    chosen = []
    for item in ordered:
        if amount <= 0:
            break
        chosen.append(item)
        amount -= item.size.of(unit)
    return chosen


def _total(items: Iterable[Item], unit: Unit) -> int:
    return sum(each.size.of(unit) for each in items)


def age_of(item: Item) -> tuple[float, str]:
    return item.used_at_utc, item.name
