"""A model of LLM replicas with prefix caches, for bench_routing. It has not been checked against a GPU.

A replica has a first-come-first-served prefill queue, any number of decoding requests, and an LRU cache of blocks of
512 tokens. While it has work it runs steps. A step takes up to 8,192 uncached prompt tokens from the queue and gives
each decoding request one token; it lasts 10 ms + 0.2 ms per decoding request + 0.1 ms per prompt token. A prompt is
looked up when it is first taken from, and is cached when it is complete, which also yields the first token.
"""

import heapq
import itertools
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

BLOCK_TOKENS = 512
STEP_TOKENS_MAX = 8192
STEP_SECONDS, DECODE_SECONDS, PREFILL_SECONDS = 0.010, 0.0002, 0.0001


class Clock:
    """An event queue in simulated time."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = itertools.count()

    def after(self, seconds: float, action: Callable[..., None], *arguments: object) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action, arguments))

    def run_until(self, limit: float) -> None:
        while self._events and self._events[0][0] <= limit:
            self.now, _, action, arguments = heapq.heappop(self._events)
            action(*arguments)
        self.now = limit


class BlockCache:
    def __init__(self, blocks_max: float) -> None:
        self._blocks_max = blocks_max
        self._blocks: OrderedDict[int, None] = OrderedDict()

    def tokens_of(self, blocks: Sequence[int]) -> int:
        return BLOCK_TOKENS * sum(1 for _ in itertools.takewhile(self._blocks.__contains__, blocks))

    def store(self, blocks: Sequence[int]) -> None:
        for block in reversed(blocks):  # the end of a prompt is evicted first
            self._blocks[block] = None
            self._blocks.move_to_end(block)
        while len(self._blocks) > self._blocks_max:
            self._blocks.popitem(last=False)


@dataclass(slots=True)
class Generation:
    blocks: Sequence[int]
    input_tokens: int
    output_tokens: int
    on_first_token: Callable[[int], None]
    """Called with the prompt tokens that were cached."""
    on_end: Callable[[], None]
    cached_tokens: int | None = None
    prefilled_tokens: int = 0


class Replica:
    def __init__(self, clock: Clock, cache: BlockCache) -> None:
        self._clock, self._cache = clock, cache
        self._queue: deque[Generation] = deque()
        self._ending: defaultdict[int, list[Generation]] = defaultdict(list)
        self._step = self._decoding = 0
        self._is_running = False

    def accept(self, generation: Generation) -> None:
        self._queue.append(generation)
        if not self._is_running:
            self._start_step()

    def _start_step(self) -> None:
        taken, complete = 0, []
        while self._queue and taken < STEP_TOKENS_MAX:
            head = self._queue[0]
            if head.cached_tokens is None:
                head.cached_tokens = min(self._cache.tokens_of(head.blocks), head.input_tokens - 1)
                head.prefilled_tokens = head.cached_tokens
            tokens = min(STEP_TOKENS_MAX - taken, head.input_tokens - head.prefilled_tokens)
            taken += tokens
            head.prefilled_tokens += tokens
            if head.prefilled_tokens == head.input_tokens:
                complete.append(self._queue.popleft())
        self._is_running = bool(taken or self._decoding)
        if self._is_running:
            seconds = STEP_SECONDS + DECODE_SECONDS * self._decoding + PREFILL_SECONDS * taken
            self._clock.after(seconds, self._end_step, complete)

    def _end_step(self, complete: list[Generation]) -> None:
        self._step += 1
        for generation in complete:
            self._cache.store(generation.blocks)
            generation.on_first_token(generation.cached_tokens or 0)
            self._ending[self._step + max(1, generation.output_tokens) - 1].append(generation)
            self._decoding += 1
        for generation in self._ending.pop(self._step, ()):
            generation.on_end()
            self._decoding -= 1
        self._start_step()
