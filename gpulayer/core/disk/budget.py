"""Decide what a node removes from its disk. Pure.

There is one rule for sandboxes, weights, setups, caches and bundles:

1. While there is room, only what has outlived its retention goes.
2. When room is short, items go in the order of their rank (ranks.py), and the least recently used first.
3. Nothing goes for room unless it can be fetched or built again. The node refuses new work instead (levels.py).

Every function takes time in proportion to the number of items, apart from sorting them.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct

from gpulayer.core.disk.items import Item, Store, Unit
from gpulayer.core.disk.ranks import FOR_A_JOB, Cost


class Shortage(Struct, frozen=True, kw_only=True):
    unit: Unit
    amount: int
    among: tuple[Store, ...] = ()
    """If set, only these stores count, as for storage.weights_max."""


class Choice(NamedTuple):
    victims: list[Item]
    is_enough: bool


def expired(items: Iterable[Item], now_utc: float) -> list[Item]:
    removable = (each for each in items if each.cost <= FOR_A_JOB)
    return [each for each in removable if each.expires_at_utc and each.expires_at_utc <= now_utc]


def beyond_retention(items: Iterable[Item], before_utc: float) -> list[Item]:
    """Return the results and uploads that nothing has used since then. A local run is not the cluster's to delete."""
    results = (each for each in items if each.cost is Cost.RESULT and each.store != "local_results")
    return [each for each in results if each.used_at_utc < before_utc]


def choose(items: Sequence[Item], shortages: Iterable[Shortage], up_to: Cost) -> Choice:
    """Return what to remove, of at most the cost `up_to`. What goes for one shortage counts towards the next."""
    candidates = [each for each in items if each.cost <= min(up_to, FOR_A_JOB)]
    candidates.sort(key=lambda each: (each.cost, *age_of(each)))
    victims: dict[tuple[Store, str], Item] = {}
    is_enough = True
    for shortage in shortages:
        freed = sum(each.size.of(shortage.unit) for each in victims.values() if _counts(each, shortage))
        for item in candidates:
            if freed >= shortage.amount:
                break
            if _counts(item, shortage) and (item.store, item.name) not in victims:
                victims[item.store, item.name] = item
                freed += item.size.of(shortage.unit)
        is_enough = is_enough and freed >= shortage.amount
    return Choice(list(victims.values()), is_enough)


def _counts(item: Item, shortage: Shortage) -> bool:
    return not shortage.among or item.store in shortage.among


def age_of(item: Item) -> tuple[float, str]:
    return item.used_at_utc, item.name
