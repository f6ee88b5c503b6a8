"""Choose what to evict from a store that several owners share."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush


def eviction_order[T](oldest_first: Iterable[tuple[T, str, int]]) -> Iterator[T]:
    """Order (item, owner, size) so that each is the oldest of the owner who has the most left.

    An owner therefore loses nothing while another has more. Between equal owners, the older item goes first.
    """
    queues: defaultdict[str, deque[tuple[int, T, int]]] = defaultdict(deque)
    totals: Counter[str] = Counter()
    for age, (item, owner, size) in enumerate(oldest_first):
        queues[owner].append((age, item, size))
        totals[owner] += size
    largest = [(-totals[owner], queue[0][0], owner) for owner, queue in queues.items()]
    heapify(largest)
    while largest:
        negative_total, _, owner = heappop(largest)
        _, item, size = queues[owner].popleft()
        yield item
        if queues[owner]:
            heappush(largest, (negative_total + size, queues[owner][0][0], owner))
