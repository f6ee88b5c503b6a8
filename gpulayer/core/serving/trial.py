"""Fit a model on one allocation: its context, its KV cache, and the requests that run at a time. Pure."""

from dataclasses import dataclass
from functools import cached_property

import msgspec

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.kv_cache import TOKENS_MAX
from gpulayer.core.serving.memory import (
    CHECKPOINTS,
    GIB,
    POOLING_TASKS,
    SEQUENCES,
    SHARE_SEQUENCES,
    Load,
    Need,
    need_in_group,
    need_of,
    tensor_split,
)
from gpulayer.core.serving.size import MIB, Hardware, Rank, Size, part_of_device
from gpulayer.core.serving.weights_placement import bytes_on_gpus, bytes_on_host, reservation_for
from gpulayer.core.serving.wishes import Wishes
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.units import MILLI

FRACTION = 0.92
TIGHT_FRACTION = 0.95
# A share must hold a long context. It is also the limit of an engine about whose cache nothing is known.
LONG_CONTEXT = 32768
# Texts are cut into passages before they are embedded or ranked, so a share with this context is enough for that.
PASSAGE_CONTEXT = 8192
CPU_CONTEXT = 8192
# A further GPU is taken to reach the first of these, and only the last is worth giving up speed for.
GOOD_CONTEXT, USABLE_CONTEXT, SHORTEST_CONTEXT = 16384, 4096, 2048
_PROMISED_CONTEXTS = 4
# Graphics processes that hold more are foreign, and take the whole GPU.
_DESKTOP_BYTES_MAX = 4 * GIB
# An encoder's buffers grow with the square of this.
_WHOLE_INPUT_TOKENS = 2048


@dataclass(frozen=True)
class Trial:
    """One allocation for a model, and what would fit on it."""

    hardware: Hardware
    facts: ModelFacts
    engine: Engine
    wishes: Wishes
    nodes: int
    gpus_milli: int
    is_tight: bool = False

    def fitting(self) -> Size | None:
        if self.room < 0 or self.room < (self.wishes.cache_bytes or 0):
            return None
        if self.facts.shape is None:
            return self._size(Rank.GOOD, self.wishes.context)
        longest = self._longest_context
        # The user's slots share the room, and a pool's requests take turns in it.
        slots = (self.wishes.sequences or 1) if self.engine.has_slots else 1
        held = self.need.cache.tokens_in((self.wishes.cache_bytes or self.room) / slots)
        context = longest if longest <= held or self.wishes.context else held // 1024 * 1024
        shortest = USABLE_CONTEXT if self.can_be_tight and not self.is_tight else SHORTEST_CONTEXT
        if not min(longest, shortest) <= context <= held:
            return None
        if self.is_share and self.wishes.gpus_milli is None and (self.is_tight or held < self._tokens_for_a_share):
            return None
        if self.is_tight or self.is_share:
            return self._size(Rank.TIGHT if self.is_tight else Rank.SHARE, context)
        return self._size(Rank.GOOD if context >= min(longest, GOOD_CONTEXT) else Rank.USABLE, context)

    def spilled(self) -> Size | None:
        """The engine measures its GPUs, so it needs them whole, and nobody else may place its layers."""
        if not self.engine.spill_arguments or self.gpus_milli < MILLI or self.wishes.offload is not None:
            return None
        size = self._size(Rank.SPILLED, self._context_at_most(GOOD_CONTEXT))
        is_too_large_for_host = size.host_memory_mib >= self._host_mib_max
        return None if is_too_large_for_host or self.need.working >= self.usable_bytes else size

    def forced(self) -> Size:
        return self._size(Rank.FORCED, self._context_at_most(GOOD_CONTEXT if self.wishes.savings else USABLE_CONTEXT))

    @property
    def gpus(self) -> int:
        return -(-self.gpus_milli // MILLI)

    @property
    def split(self) -> int:
        return tensor_split(self.engine, self.gpus, self.nodes)

    @property
    def is_share(self) -> bool:
        return 0 < self.gpus_milli < MILLI

    @property
    def can_be_tight(self) -> bool:
        return bool(self.gpus and self.engine.tight_arguments)

    @property
    def fraction(self) -> float:
        usual = (TIGHT_FRACTION if self.is_tight else FRACTION) * part_of_device(self.gpus_milli)
        return self.wishes.fraction or usual

    @property
    def usable_bytes(self) -> int:
        return int(self.hardware.memory_mib * MIB * self.fraction)

    @property
    def room(self) -> int:
        """What remains for the KV cache."""
        return self.usable_bytes - self.need.weights - self.need.working

    @cached_property
    def load(self) -> Load:
        sequences = self.wishes.sequences or (SEQUENCES if self.gpus_milli >= MILLI else SHARE_SEQUENCES)
        batch_tokens = self.wishes.batch_tokens or self._usual_batch_tokens()
        return Load(sequences, batch_tokens, self.nodes, self.is_share, self.wishes.keeps_whole_windows)

    @cached_property
    def need(self) -> Need:
        weights = bytes_on_gpus(self.facts, self.wishes, self.gpus * self.nodes)
        facts = msgspec.structs.replace(self.facts, weight_bytes=weights)
        element_bytes = self.wishes.element_bytes
        need = need_of(
            facts, self.engine, self.split, element_bytes=element_bytes, is_tight=self.is_tight, load=self.load
        )
        return need_in_group(need, facts.shape, self.engine, self.nodes)

    def _usual_batch_tokens(self) -> int:
        if self.engine.memory == "context":
            return self._longest_context if self._reads_whole_inputs else 512
        # Each token of a step lengthens every window. vLLM's 8,192 on an H100 would cost Gemma 4 31B 13 GiB.
        is_large = self.gpus_milli >= MILLI and self.hardware.memory_mib >= 70 * 1024
        # Some models take all the tokens of an image or a video in one step.
        return 4096 if is_large or self.facts.has_vision else 2048

    @property
    def _reads_whole_inputs(self) -> bool:
        """Whether an input must fit in one step."""
        in_parts = self.facts.shape is not None and self.facts.shape.pools_last_token
        return self.engine.has_slots and self.facts.task in POOLING_TASKS and not in_parts

    @property
    def _longest_context(self) -> int:
        if self.wishes.context:
            return self.wishes.context
        if self._reads_whole_inputs:
            limit = self.wishes.batch_tokens or _WHOLE_INPUT_TOKENS
        elif not self.gpus:
            limit = CPU_CONTEXT
        else:
            limit = TOKENS_MAX if self.engine.memory == "pool" or self.engine.has_slots else LONG_CONTEXT
        return min(limit, self.facts.shape.context if self.facts.shape else limit)

    def _context_at_most(self, limit: int) -> int | None:
        return self.wishes.context or (min(self._longest_context, limit) if self.facts.shape else None)

    @property
    def _tokens_for_a_share(self) -> int:
        """A share is chosen only if whole GPUs would not serve much better."""
        longest = self._longest_context
        if self.facts.task in POOLING_TASKS:
            return min(longest, PASSAGE_CONTEXT)
        if self.engine.memory == "context" and not self.engine.has_slots:
            return longest
        # Two short contexts, or the whole of a long one, but no more than two long ones.
        return min(2 * longest, max(longest, LONG_CONTEXT), 2 * LONG_CONTEXT)

    @property
    def _host_mib_max(self) -> int:
        return int(self.hardware.host_memory_mib * FRACTION) or TOKENS_MAX

    def _size(self, rank: Rank, context: int | None) -> Size:
        cache_bytes, tokens, sequences = self._promise(context)
        # Declared engines have always had this value for their placeholder.
        whole_input = min(context or _WHOLE_INPUT_TOKENS, _WHOLE_INPUT_TOKENS)
        size = Size(
            rank=rank,
            gpus_milli=self.gpus_milli,
            hardware=self.hardware,
            fraction=self.fraction,
            need=self.need,
            context=context,
            tokens=tokens,
            nodes=self.nodes,
            cache_bytes=cache_bytes,
            sequences=sequences,
            batch_tokens=whole_input if self.engine.cache_rules == "plain" else self.load.batch_tokens,
            is_tight=self.is_tight,
            yielded_bytes=self._yielded_bytes(),
        )
        return size._replace(host_memory_mib=self._host_memory_mib(size))

    def _yielded_bytes(self) -> int:
        """Return the room that a growing desktop may take, because the engine then shortens its context."""
        if not self.hardware.deducted_mib or self.is_share or self.wishes.cache_bytes:
            return 0
        if not self.engine.fitted_context or self.facts.task not in ("chat", "completion"):
            return 0
        spare = self.room - self.need.cache.of(self.wishes.context or USABLE_CONTEXT)
        return max(0, min(spare, _DESKTOP_BYTES_MAX - self.hardware.deducted_mib * MIB))

    def _promise(self, context: int | None) -> tuple[int, int, int]:
        """Return the bytes of the KV cache, its tokens, and how many requests run at a time."""
        cache = self.need.cache
        engine = self.engine
        wishes = self.wishes
        if self.facts.shape is None or context is None:
            # Half of a share's room is left for working memory, which is unknown too.
            guess = max(self.room // 2, MIB) if self.is_share else min(GIB, max(self.room, MIB))
            sequences = 1 if engine.has_slots else engine.concurrency
            return wishes.cache_bytes or guess, 0, wishes.sequences or sequences
        one = max(1, cache.of(context))
        if engine.has_slots:
            slots = wishes.sequences or max(1, min(engine.concurrency, self.room // one))
            return slots * one, slots * context, slots
        if engine.memory == "context":
            return one, context, wishes.sequences or engine.concurrency
        # On whole GPUs the engine takes all that it finds, and on a share it gets only what is promised.
        wanted = self.room if self.is_share else cache.of(_PROMISED_CONTEXTS * context)
        has_states = self.facts.shape.state_elements > 0
        if has_states or self.facts.shape.encoder_tokens:  # even a short request takes much
            wanted = max(wanted, engine.concurrency * cache.of(min(context, SHORTEST_CONTEXT)))
        cache_bytes = wishes.cache_bytes or max(one, min(self.room, wanted))
        sequences = self.load.sequences
        if has_states and engine.cache_rules == "vllm" and wishes.sequences is None:
            # vLLM does not start without a block for each sequence. A request's fixed part has at least five, so this
            # holds even if the real cache is half the estimate.
            sequences = max(1, min(sequences, int(2 * cache_bytes / cache.fixed)))
        return cache_bytes, cache.tokens_in(cache_bytes), sequences

    def _host_memory_mib(self, size: Size) -> int:
        if not self.gpus:
            return 0
        weights = bytes_on_host(self.facts, self.wishes, self.gpus)
        # What does not fit goes to the host, if the engine spills or an option moves an unknown amount there.
        moves_unknown_amount = self.wishes.offload is not None and not weights
        if size.rank == Rank.SPILLED or moves_unknown_amount:
            weights += size.excess_bytes * self.gpus
        if not weights:
            return 0
        bounded = self.need.cache.bounded(size.context or 0) * self.gpus * size.sequences
        checkpoints = CHECKPOINTS * bounded if self.engine.has_slots else 0
        return min(self._host_mib_max, (reservation_for(weights, self.engine, self.gpus) + checkpoints) // MIB + 1)
