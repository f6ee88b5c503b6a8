"""Choose a replica of one service for each request, and count the requests in flight. Pure.

    round-robin   the next replica
    least         the fewest requests in flight
    prefix        the least work: prompt tokens that wait there, requests in flight, and this prompt's uncached tokens
    session       rendezvous hashing of the session key, so that all balancers agree; `least` without a key
    gpu           the fewest requests in flight, weighted by GPU utilization

Ties go to each replica in turn. The caller releases every lease.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from math import inf
from operator import attrgetter
from typing import Final

from msgspec import Struct

from gpulayer.core.gateway.prefixes import BLOCK_ENDS, SentPrefixes, SharedPrefixes
from gpulayer.model.serving.gateway import Policy, Target

REQUEST_TOKENS: Final = 100
"""A request in flight counts as this many waiting prompt tokens."""
MISS_WEIGHT: Final = 4
"""An uncached token of the new request counts this many times: it also delays later requests and evicts a token."""
BRANCH_DISCOUNT: Final = 0.4
"""Each earlier branch from a prefix lowers its miss weight toward 1, because later requests will use a second copy."""
SATURATION_TOKENS: Final = 1000
"""The miss weight rises by 1 for each this many tokens in the shortest backlog: a full service needs every hit."""
LONG_PROMPT_TOKENS: Final = 50_000
"""A backlog counts twice for a prompt with this many new tokens, because later requests wait for both."""
STARVED_ROUNDS: Final = 5
"""A replica that was passed over for this many requests per replica is offered the shared prefixes that it lacks."""
GPU_IDLE_WEIGHT: Final = 50
"""Added to the utilization, which is seconds old: an idle replica gets at most 3 times the requests of a busy one."""
# A remembered block takes about 80 bytes, so these are 1.3 MB for a replica and 20 MB for a service.
REPLICA_BLOCKS_MAX: Final = 1 << 14
SERVICE_BLOCKS_MAX: Final = 1 << 18
_CHOSEN_AT: Final = attrgetter("chosen_at")
_SENT: Final = attrgetter("sent")
_MASK: Final = (1 << 64) - 1


class RoutingHints(Struct, frozen=True, array_like=True):
    """What a balancer knows about a request. It contains no user text, and is sent to the node that chooses."""

    blocks: tuple[int, ...] = ()
    """Chained hashes of the prompt's blocks."""
    tokens: int = 0
    """The estimated length of the prompt."""
    session: int | None = None
    """A hash of the session key."""


NO_HINTS = RoutingHints()


class Lease(Struct):
    """One request at one replica."""

    key: str
    """The `Target.key` of the replica."""
    pending: int = 0
    """The estimated uncached prompt tokens, until the first byte of the response."""
    is_released: bool = False


@dataclass(slots=True)
class _Replica:
    key: str
    load: int = 0
    pending: int = 0
    chosen_at: int = 0
    """The turn at which it last got a request."""
    salt: int = 0
    gpu_weight: int = GPU_IDLE_WEIGHT
    sent: SentPrefixes = field(default_factory=SentPrefixes)
    is_listed: bool = False


class Balancer:
    """`seed` differs between gateways, so that they break ties differently."""

    def __init__(self, policy: Policy, seed: int = 0) -> None:
        self.policy = policy
        self._listed: list[_Replica] = []
        self._replicas: dict[str, _Replica] = {}
        """The listed replicas, and the others that have requests in flight."""
        self._shared = SharedPrefixes()
        self._blocks_max = REPLICA_BLOCKS_MAX
        self._turn = seed

    def set_targets(self, targets: Sequence[Target]) -> None:
        """Replace the replicas. Leases of removed replicas can still be released."""
        by_key = {target.key: target for target in targets}
        for replica in self._listed:
            if replica.key not in by_key:
                replica.is_listed, replica.sent = False, SentPrefixes()
                self._forget_if_unused(replica)
        self._listed = [self._replica(key) for key in by_key]
        self._blocks_max = min(REPLICA_BLOCKS_MAX, SERVICE_BLOCKS_MAX // max(1, len(by_key)))
        percents = [target.gpu_percent for target in targets if target.gpu_percent is not None]
        typical = sum(percents) // max(1, len(percents))
        instances: Counter[int] = Counter()
        for key, target in sorted(by_key.items()):
            replica = self._replicas[key]
            replica.is_listed = True
            replica.gpu_weight = GPU_IDLE_WEIGHT + (typical if target.gpu_percent is None else target.gpu_percent)
            # The salt follows the replica's index, so that a restart on another port moves no other replica's sessions.
            name = f"{target.replica}.{instances[target.replica]}"
            instances[target.replica] += 1
            replica.salt = int.from_bytes(blake2b(name.encode(), digest_size=8).digest())
            replica.sent.trim(self._blocks_max)

    def needs_global_view(self, hints: RoutingHints) -> bool:
        """Return whether this choice is better made by the one balancer that sees the requests of all gateways."""
        return len(self._listed) > 1 and self.policy != "round-robin" and hints.session is None

    def choose(self, hints: RoutingHints, excluded: Collection[str] = (), *, is_partial: bool = False) -> Lease | None:
        """Choose a replica, or return None if there is none. `is_partial`: other balancers also send requests."""
        order = [replica for replica in self._listed if replica.key not in excluded] if excluded else self._listed
        if not order:
            return None
        self._turn += 1
        start = self._turn % len(order)
        order = order[start:] + order[:start]
        if self.policy == "prefix":
            return self._choose_by_prefix(order, hints, is_partial)
        if self.policy == "round-robin":
            return self._lease(order[0], 0)
        if self.policy == "session" and hints.session is not None:
            return self._lease(_home(order, hints.session), 0)
        if self.policy == "gpu":
            return self._lease(_cheapest(order, [(each.load + 1) * each.gpu_weight for each in order]), 0)
        return self._lease(_cheapest(order, [each.load for each in order]), 0)

    def assign(self, key: str, pending: int) -> Lease:
        """Count a request whose replica another balancer has chosen."""
        return self._lease(self._replica(key), pending)

    def first_byte(self, lease: Lease) -> None:
        """Note that the response has begun, so its prompt has been processed."""
        if lease.pending:
            self._replicas[lease.key].pending -= lease.pending
            lease.pending = 0

    def release(self, lease: Lease) -> None:
        """Note that the request has ended. A second call does nothing."""
        if not lease.is_released:
            lease.is_released = True
            self.first_byte(lease)
            replica = self._replicas[lease.key]
            replica.load -= 1
            self._forget_if_unused(replica)

    def load(self, key: str) -> int:
        """Return the requests in flight at a replica."""
        replica = self._replicas.get(key)
        return 0 if replica is None else replica.load

    def _choose_by_prefix(self, order: list[_Replica], hints: RoutingHints, is_partial: bool) -> Lease:
        # Ties go to the replica that has waited longest: a rotation could give every new conversation to one replica.
        order.sort(key=_CHOSEN_AT)
        blocks = hints.blocks[: len(BLOCK_ENDS) - 1]
        matches = SentPrefixes.match_each(map(_SENT, order), blocks)
        longest = max(matches)
        is_shared = self._shared.note(blocks, longest)
        if is_partial:
            savings = zip(order, self._savings_by_hash(order, blocks), strict=True)
            costs = [each.pending + REQUEST_TOKENS * each.load - saved for each, saved in savings]
            index = costs.index(min(costs))
        else:
            earlier = self._shared.branches(blocks[longest - 1]) - 1 if longest else 0
            index = self._least_work(order, matches, longest, hints.tokens, earlier, is_shared)
        cached = BLOCK_ENDS[matches[index]]
        uncached = hints.tokens - cached if hints.tokens > cached else 0
        order[index].sent.add(blocks, uncached, self._blocks_max)
        return self._lease(order[index], uncached)

    def _least_work(
        self, order: list[_Replica], matches: list[int], longest: int, tokens: int, branches: int, is_shared: bool
    ) -> int:
        """Return the index of the replica at which a prompt adds the least delay, to itself and to later requests."""
        # Plain loops, because they are faster than min, sum and zip for a few replicas.
        total_load = 0
        shortest = order[0].pending
        for each in order:
            total_load += each.load
            if each.pending < shortest:
                shortest = each.pending
        known = BLOCK_ENDS[longest]
        new_tokens = tokens - known if tokens > known else 0
        per_pending = 1 + new_tokens / LONG_PROMPT_TOKENS
        # Requests in flight predict follow-up requests, which would wait for this prompt's new tokens.
        per_request = REQUEST_TOKENS + new_tokens / (1 + total_load / len(order))
        per_hit = 1 + (MISS_WEIGHT - 1) / (1 + BRANCH_DISCOUNT * branches) + shortest / SATURATION_TOKENS
        # Without this offer, the first replicas to cache a system prompt would get every later request.
        starved_at = self._turn - STARVED_ROUNDS * len(order)
        best = 0
        lowest = inf
        for index, each in enumerate(order):
            cached = known if is_shared and each.chosen_at <= starved_at else BLOCK_ENDS[matches[index]]
            cost = per_pending * each.pending + per_request * each.load - per_hit * cached
            if cost < lowest:
                best = index
                lowest = cost
        return best

    def _savings_by_hash(self, order: list[_Replica], blocks: Sequence[int]) -> list[int]:
        """Return each replica's likely cached tokens, if all balancers hash the first block that is not shared."""
        shared = self._shared.match(blocks)
        home = _home(order, blocks[shared]) if shared < len(blocks) else None
        return [BLOCK_ENDS[len(blocks)] - BLOCK_ENDS[shared] if each is home else 0 for each in order]

    def _replica(self, key: str) -> _Replica:
        if key not in self._replicas:
            self._replicas[key] = _Replica(key, chosen_at=self._turn)
        return self._replicas[key]

    def _lease(self, replica: _Replica, pending: int) -> Lease:
        replica.load += 1
        replica.pending += pending
        replica.chosen_at = self._turn
        return Lease(replica.key, pending)

    def _forget_if_unused(self, replica: _Replica) -> None:
        if not replica.load and not replica.is_listed:
            del self._replicas[replica.key]


def _cheapest(order: list[_Replica], costs: list[int]) -> _Replica:
    return order[costs.index(min(costs))]


def _home(order: list[_Replica], value: int) -> _Replica:
    """Return the replica with the best rendezvous score for a hash."""
    products = [(each.salt ^ value) * 0x9E3779B97F4A7C15 & _MASK for each in order]
    return _cheapest(order, [(product ^ product >> 32) * 0xD6E8FEB86659FD93 & _MASK for product in products])
