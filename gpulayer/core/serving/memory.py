"""Estimate the memory that an engine needs on each GPU, in bytes. Pure.

The constants are upper bounds of what vLLM and llama.cpp reported in public logs (docs/reference/performance.md).
"""

from collections.abc import Mapping
from typing import NamedTuple

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.kv_cache import TOKENS_MAX, Cache, cache_of, layers_of
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.serving.model_shape import Shape

GIB = 2**30
POOLING_TASKS = ("embedding", "rerank")
# How many requests a pool's engine runs at a time, on whole GPUs and on a share.
SEQUENCES, SHARE_SEQUENCES = 256, 64
# llama.cpp keeps this many copies of each request's windows and states in host memory, to reuse a prefix.
CHECKPOINTS = 2

# Engines repack these in memory.
_WEIGHT_FACTORS: Mapping[str, float] = {"mxfp4": 1.10, "Llama4ForConditionalGeneration": 1.06}
USUAL_WEIGHT_FACTOR = 1.01
# For the driver's context, and whatever else PyTorch does not count.
CONTEXT_GIB = 0.85
# vLLM runs three Python processes, each with PyTorch.
_CPU_POOL_WORKING = 3 * GIB


class Load(NamedTuple):
    """How the engine is set to run, as far as its memory depends on that."""

    sequences: int = SEQUENCES
    batch_tokens: int = 512
    """The tokens that it computes in one step."""
    stages: int = 1
    """The nodes among which the layers are divided."""
    is_share: bool = False
    keeps_whole_windows: bool = False


class Need(NamedTuple):
    """What one GPU holds."""

    weights: int
    working: int
    """Activations, the driver's context, buffers for communication, and CUDA graphs."""
    cache: Cache

    @property
    def per_token(self) -> float:
        return self.cache.per_token

    def tokens_in(self, available: float) -> int:
        """Return the length of the longest request that fits beside the rest, or a negative number."""
        return self.cache.tokens_in(available - self.weights - self.working)

    def total(self, tokens: int) -> int:
        return self.weights + self.working + self.cache.of(tokens)


def can_split(shape: Shape | None, engine: Engine, gpus: int) -> bool:
    if shape is None or gpus == 1 or engine.memory != "pool":
        return True
    shares_kv = all(each.heads % gpus == 0 or gpus % each.heads == 0 for each in layers_of(shape))
    padded_vocabulary = -(-shape.vocabulary // 64) * 64
    return shares_kv and shape.heads % gpus == 0 and padded_vocabulary % gpus == 0


def need_of(
    facts: ModelFacts,
    engine: Engine,
    gpus: int,
    *,
    element_bytes: float = 2,
    is_tight: bool = False,
    load: Load = Load(),  # noqa: B008  (immutable)
) -> Need:
    """`gpus` is 0 on a CPU. `is_tight` means without CUDA graphs."""
    factor = _WEIGHT_FACTORS.get(facts.quantization) or _WEIGHT_FACTORS.get(facts.architecture, USUAL_WEIGHT_FACTOR)
    weights = int(facts.weight_bytes * factor / max(1, gpus))
    if (shape := facts.shape) is None:
        return Need(weights, GIB, Cache())
    if engine.memory == "context":
        working = _context_working(facts, shape, gpus, load)
    else:
        working = _pool_working(facts, shape, gpus, load, is_tight=is_tight) if gpus else _CPU_POOL_WORKING
    return Need(weights, working, _cache_on_each(shape, engine, gpus, element_bytes, load))


def _cache_on_each(shape: Shape, engine: Engine, gpus: int, element_bytes: float, load: Load) -> Cache:
    rules = engine.cache_rules
    parts = max(1, gpus)
    # A pool's scheduler prepares one more step while each stage computes one.
    steps = load.stages + 1 if engine.memory == "pool" else 1
    pending = TOKENS_MAX if load.keeps_whole_windows else steps * load.batch_tokens
    if engine.memory == "context":
        cache = cache_of(shape, rules, element_bytes=element_bytes, pending_tokens=pending)
        if not engine.has_slots:
            return cache.times(1 / parts)
        cache = cache.times(1 / parts, bounded=1 if gpus else 1 + CHECKPOINTS)
        # Every device also holds a mask of the step's tokens by the context's, in float32 and in float16.
        return cache._replace(per_token=cache.per_token + 6 * load.batch_tokens)
    if shape.has_fp8_cache and gpus and element_bytes == 2:
        element_bytes = 1
    return cache_of(shape, rules, tensor_parallel=parts, element_bytes=element_bytes, pending_tokens=pending)


def _context_working(facts: ModelFacts, shape: Shape, gpus: int, load: Load) -> int:
    program = 3 * GIB // 4 if gpus else GIB // 2
    logits = shape.vocabulary * load.batch_tokens * 4
    image_encoder = GIB // 2 if facts.projector_file else 0
    return program + logits + image_encoder


def _pool_working(facts: ModelFacts, shape: Shape, gpus: int, load: Load, *, is_tight: bool) -> int:
    gib = CONTEXT_GIB + (1.9 if gpus > 1 else 0)
    if facts.task not in POOLING_TASKS:
        # The logits of the largest batch dominate the activations.
        gib += shape.vocabulary * 1.4e-5 * min(1, load.sequences / SEQUENCES)
    if not is_tight:
        gib += 0.45 + 0.02 * shape.layers + (0.65 if shape.has_experts else 0)
    if load.is_share:
        # The engine measures nothing here, and a share has no spare room for the driver's context or an image encoder.
        gib += 0.5 + (2 if facts.has_vision else 0)
    return int(gib * GIB)


def tensor_split(engine: Engine, gpus: int, nodes: int) -> int:
    """Return among how many GPUs each layer is divided."""
    return gpus * nodes if engine.group_split == "tensors" else gpus


def need_in_group(need: Need, shape: Shape | None, engine: Engine, nodes: int) -> Need:
    """Return what a GPU holds on the node with the most layers. `need` is for all layers."""
    if nodes == 1 or engine.group_split == "tensors":
        return need
    part = 1 / nodes if shape is None else -(-shape.layers // nodes) / shape.layers
    return Need(int(need.weights * part), need.working, need.cache.times(part))
