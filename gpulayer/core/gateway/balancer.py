"""Choose a replica of one service for each request, and count the requests in flight. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from msgspec import Struct

from gpulayer.model.gateway import Policy, Target


def _block_ends() -> tuple[int, ...]:
    ends = [0]
    while ends[-1] < 1 << 22:
        ends.append(ends[-1] + max(64, ends[-1] // 32))
    return tuple(ends)


BLOCK_ENDS: Final = _block_ends()
"""The tokens in the first N blocks of a prompt. Later blocks are longer, so that 4 million tokens are 280 blocks."""


class Demand(Struct, frozen=True, array_like=True):
    """What a balancer knows about a request. It contains no user text, and is sent to the node that chooses."""

    blocks: tuple[int, ...] = ()
    """Chained hashes of the prompt's blocks."""
    tokens: int = 0
    """The estimated length of the prompt."""
    session: int | None = None
    """A hash of the session key."""


NO_DEMAND = Demand()


class Lease(Struct):
    """One request at one replica."""

    key: str
    """The `Target.key` of the replica."""
    pending: int = 0
    """The estimated uncached prompt tokens, until the first byte of the response."""
    is_released: bool = False


class Balancer:
    """`seed` differs between gateways, so that they break ties differently."""

    def __init__(self, policy: Policy, seed: int = 0) -> None:
        self.policy = policy
        self._keys: list[str] = []
        self._load: dict[str, int] = {}
        self._turn = seed

    def set_targets(self, targets: Sequence[Target]) -> None:
        """Replace the replicas. Leases of removed replicas can still be released."""
        self._keys = [target.key for target in targets]

    def needs_global_view(self, demand: Demand) -> bool:
        """Return whether this choice is better made by the one balancer that sees the requests of all gateways."""
        return len(self._keys) > 1 and self.policy != "round-robin" and demand.session is None

    def choose(self, demand: Demand, excluded: Collection[str] = (), *, is_partial: bool = False) -> Lease | None:
        """Choose a replica, or return None if there is none. `is_partial`: other balancers also send requests."""
        keys = [key for key in self._keys if key not in excluded]
        if not keys:
            return None
        self._turn += 1
        start = self._turn % len(keys)
        order = keys[start:] + keys[:start]
        return self.assign(order[0] if self.policy == "round-robin" else min(order, key=self.load), 0)

    def assign(self, key: str, pending: int) -> Lease:
        """Count a request whose replica another balancer has chosen."""
        self._load[key] = self.load(key) + 1
        return Lease(key, pending)

    def first_byte(self, lease: Lease) -> None:
        """Note that the response has begun, so its prompt has been processed."""
        lease.pending = 0

    def release(self, lease: Lease) -> None:
        """Note that the request has ended. A second call does nothing."""
        if not lease.is_released:
            lease.is_released = True
            self._load[lease.key] -= 1
            if not self._load[lease.key]:
                del self._load[lease.key]

    def load(self, key: str) -> int:
        """Return the requests in flight at a replica."""
        return self._load.get(key, 0)
