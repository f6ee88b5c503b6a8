"""Estimate which prompt prefixes each replica has cached, from the prompts that were sent to it. Pure.

A prompt is a sequence of chained block hashes, so a replica that holds a block also holds all blocks before it.
"""

from collections.abc import Iterable, Sequence
from typing import Final


def _block_ends() -> tuple[int, ...]:
    ends = [0]
    while ends[-1] < 1 << 22:
        ends.append(ends[-1] + max(64, ends[-1] // 32))
    return tuple(ends)


BLOCK_ENDS: Final = _block_ends()
"""The tokens in the first N blocks of a prompt. Later blocks are longer, so that 4 million tokens are 281 blocks."""
CACHE_TOKENS: Final = 4_000_000
"""The assumed size of a replica's cache. Too high a guess costs little, and too low a guess loses hits."""
BRANCHES_MAX: Final = 4096
BRANCH_COUNT_MAX: Final = 64
"""The count at which a prefix stops gaining popularity, unless it needs more to be shared."""


class SentPrefixes:
    """The blocks that were recently sent to one replica."""

    __slots__ = ("_clock", "_sent_at")

    def __init__(self) -> None:
        self._clock = 0
        """The uncached tokens sent so far. They are what pushes older blocks out of the replica's cache."""
        self._sent_at: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._sent_at)

    def match(self, blocks: Sequence[int]) -> int:
        """Return the number of leading blocks that the replica probably holds."""
        sent_at = self._sent_at
        oldest = self._clock - CACHE_TOKENS
        low = 0
        high = len(blocks)
        while low < high:
            middle = (low + high) >> 1
            if sent_at.get(blocks[middle], oldest) > oldest:
                low = middle + 1
            else:
                high = middle
        return low

    @staticmethod
    def match_each(replicas: Iterable[SentPrefixes], blocks: Sequence[int]) -> list[int]:
        """Return `match` for each replica. Most hold the same blocks, so the previous result is tried first."""
        matches = []
        count = 0
        last = None
        following = blocks[0] if blocks else None
        for each in replicas:
            sent_at = each._sent_at
            oldest = each._clock - CACHE_TOKENS
            if (last is not None and sent_at.get(last, oldest) <= oldest) or (
                following is not None and sent_at.get(following, oldest) > oldest
            ):
                count = each.match(blocks)
                last = blocks[count - 1] if count else None
                following = blocks[count] if count < len(blocks) else None
            matches.append(count)
        return matches

    def add(self, blocks: Sequence[int], uncached_tokens: int, blocks_max: int) -> None:
        """Note that a prompt was sent."""
        self._clock += uncached_tokens + 1
        self._sent_at.update(dict.fromkeys(blocks, self._clock))
        if len(self._sent_at) > blocks_max:
            self.trim(blocks_max)

    def trim(self, blocks_max: int) -> None:
        """Forget the oldest quarter of the blocks if there are more than `blocks_max`."""
        if len(self._sent_at) > blocks_max:
            cutoff = sorted(self._sent_at.values())[-1 - blocks_max * 3 // 4]
            self._sent_at = {block: at for block, at in self._sent_at.items() if at > cutoff}


class SharedPrefixes:
    """Distinguish a prefix that many requests branch from, such as a system prompt, from one conversation's history."""

    __slots__ = ("_branches",)

    def __init__(self) -> None:
        self._branches: dict[int, int] = {}

    def note(self, blocks: Sequence[int], known: int) -> bool:
        """Count a prompt whose first `known` blocks were seen before, and return whether that prefix is shared."""
        if not known:
            return False
        if len(self._branches) >= BRANCHES_MAX:
            self._branches = {block: count // 2 for block, count in self._branches.items() if count > 1}
        last = blocks[known - 1]
        count = self._branches.get(last, 0)
        if count < _COUNTS_MAX[known]:
            count = self._branches[last] = count + 1
        return count >= _BRANCHES_NEEDED[known]

    def branches(self, block: int) -> int:
        """Return the number of recent prompts whose known prefix ended with this block."""
        return self._branches.get(block, 0)

    def match(self, blocks: Sequence[int]) -> int:
        """Return the number of blocks in the longest shared prefix of a prompt."""
        count = self._branches.get
        return next((n for n in range(len(blocks), 0, -1) if count(blocks[n - 1], 0) >= _BRANCHES_NEEDED[n]), 0)


# A long prefix needs more evidence: it costs more to copy, and several short turns can end within its last block.
_BRANCHES_NEEDED: Final = [4 + tokens // 512 for tokens in BLOCK_ENDS]
_COUNTS_MAX: Final = [max(BRANCH_COUNT_MAX, 2 * needed) for needed in _BRANCHES_NEEDED]
