"""Choose the smallest allocation on which a model serves well, and its context length. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.memory import Need, can_split, need_in_group, need_of, tensor_split
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.units import MILLI

MIB = 2**20
SHARES_MILLI = (125, 250, 500)
FRACTION, TIGHT_FRACTION = 0.92, 0.95
# A share must hold two contexts of this length. It is also the default of an engine that allocates its whole context.
LONG_CONTEXT = 32768
CPU_CONTEXT = 8192
# A further GPU is taken to reach the first of these, and only the last is worth giving up speed for.
GOOD_CONTEXT, USABLE_CONTEXT, SHORTEST_CONTEXT = 16384, 4096, 2048
_PROMISED_CONTEXTS = 4


class Hardware(NamedTuple):
    """Equal devices of one node, or its host memory."""

    kind: str
    model: str
    memory_mib: int
    count: int  # type: ignore[assignment]
    host_memory_mib: int = 0
    """Of the node that has the devices. 0 if it is unknown."""
    compute_capability: str = ""


class Wishes(NamedTuple):
    """What the user has decided."""

    gpus_milli: int | None = None
    context: int | None = None
    element_bytes: float = 2
    nodes: int | None = None


class Size(NamedTuple):
    rank: int
    """Lower is better: a share, a good context, a usable one, or a tight fit."""
    gpus_milli: int
    hardware: Hardware
    fraction: float
    """Of the whole device."""
    need: Need
    context: int | None
    """None for an unknown architecture."""
    tokens: int
    """The KV cache that is promised."""
    nodes: int = 1
    """How many nodes make one replica. Each has `gpus_milli`."""
    host_memory_mib: int = 0
    """The host memory to reserve beside the GPUs, for weights that they do not hold."""

    @property
    def is_tight(self) -> bool:
        return self.rank == 3

    @property
    def memory_mib(self) -> int:
        """The smallest device, or share of one, that keeps the promise."""
        return int(self.need.total(self.tokens) / (TIGHT_FRACTION if self.is_tight else FRACTION) / MIB) + 1


def sizes_on(hardware: Hardware, facts: ModelFacts, engine: Engine, wishes: Wishes, nodes: int = 1) -> Iterator[Size]:
    """Yield each allocation that fits on this many nodes with that hardware."""
    for milli in _allocations(hardware, engine, wishes):
        gpus = -(-milli // MILLI)
        split = tensor_split(engine, gpus, nodes)
        if not can_split(facts.shape, engine, split or 1) or (
            nodes > 1 and 0 < milli < MILLI and not wishes.gpus_milli
        ):
            continue
        for is_tight in (False, True) if gpus and engine.tight_arguments else (False,):
            fraction = (TIGHT_FRACTION if is_tight else FRACTION) * (min(milli, MILLI) or MILLI) / MILLI
            need = need_of(facts, engine, split, element_bytes=wishes.element_bytes, is_tight=is_tight)
            need = need_in_group(need, facts.shape, engine, nodes)
            room = need.tokens_in(hardware.memory_mib * MIB * fraction)
            if room < 0:
                continue
            if facts.shape is None:
                yield Size(1, milli, hardware, fraction, need, wishes.context, 0, nodes)
                break
            is_pool = engine.memory == "pool" and gpus
            longest = wishes.context or min(
                facts.shape.context, 2**31 if is_pool else LONG_CONTEXT if gpus else CPU_CONTEXT
            )
            context = longest if longest <= room or wishes.context else room // 1024 * 1024
            shortest = SHORTEST_CONTEXT if is_tight or not (gpus and engine.tight_arguments) else USABLE_CONTEXT
            if not min(longest, shortest) <= context <= room:
                continue
            is_share = 0 < milli < MILLI
            if (
                is_share
                and wishes.gpus_milli is None
                and (is_tight or room < (1 + bool(is_pool)) * min(longest, LONG_CONTEXT))
            ):
                break
            rank = 3 if is_tight else 0 if is_share else 1 if context >= min(longest, GOOD_CONTEXT) else 2
            contexts = _PROMISED_CONTEXTS if engine.memory == "pool" else 1
            tokens = max(context, min(room // 1024 * 1024, contexts * context))
            yield Size(rank, milli, hardware, fraction, need, context, tokens, nodes)
            break


def forced_size(hardware: Hardware, facts: ModelFacts, engine: Engine, wishes: Wishes, nodes: int = 1) -> Size | None:
    """Return the size for an explicit choice of the user that does not fit by the estimate, or None to refuse it."""
    if wishes.gpus_milli is None and wishes.context is None:
        return None
    for milli in reversed(_allocations(hardware, engine, wishes)):
        split = tensor_split(engine, -(-milli // MILLI), nodes)
        if can_split(facts.shape, engine, split or 1):
            need = need_of(facts, engine, split, element_bytes=wishes.element_bytes)
            need = need_in_group(need, facts.shape, engine, nodes)
            fraction = FRACTION * (min(milli, MILLI) or MILLI) / MILLI
            context = wishes.context or SHORTEST_CONTEXT
            return Size(4, milli, hardware, fraction, need, context, context, nodes)
    return None


def _allocations(hardware: Hardware, engine: Engine, wishes: Wishes) -> list[int]:
    if hardware.kind == "cpu":
        return [] if wishes.gpus_milli else [0]
    if wishes.gpus_milli is not None:
        return [wishes.gpus_milli] if 0 < wishes.gpus_milli <= hardware.count * MILLI else []
    return [*(SHARES_MILLI if engine.uses_shares else ()), *range(MILLI, (hardware.count + 1) * MILLI, MILLI)]


def cost_of(size: Size) -> tuple[int, int, int, int]:
    """Order sizes: the fewest nodes and GPUs, and the least memory, among those that serve equally well."""
    return size.rank, size.nodes, max(size.gpus_milli, MILLI), size.gpus_milli * size.hardware.memory_mib
