"""Estimate the memory that an engine needs on each GPU, in bytes. Pure.

The constants are upper bounds of what vLLM and llama.cpp reported in public logs (docs/serve.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from gpulayer.core.serving.engines import Engine
from gpulayer.model.model_facts import ModelFacts
from gpulayer.model.model_shape import Shape

GIB = 2**30
KV_ELEMENT_BYTES: Mapping[str, float] = {"fp8": 1, "q8_0": 34 / 32, "q4_0": 18 / 32, "f32": 4, "float32": 4}
# Engines repack these in memory.
_WEIGHT_FACTORS: Mapping[str, float] = {"mxfp4": 1.10, "Llama4ForConditionalGeneration": 1.06}
_USUAL_WEIGHT_FACTOR = 1.01
# vLLM runs three Python processes, each with PyTorch.
_CPU_POOL_WORKING = 3 * GIB


class Need(NamedTuple):
    """What one GPU holds."""

    weights: int
    working: int
    """Activations, the driver's context, buffers for communication, CUDA graphs, and the states of sequences."""
    per_token: float

    def tokens_in(self, available: float) -> int:
        """Return the size of the KV cache that fits beside the rest, or a negative number."""
        return int((available - self.weights - self.working) // max(1, self.per_token))

    def total(self, tokens: int) -> int:
        return int(self.weights + self.working + tokens * self.per_token)


def kv_bytes_per_token(shape: Shape, *, tensor_parallel: int = 1, element_bytes: float = 2, is_padded: bool) -> float:
    """`is_padded`: vLLM makes groups of equal size from the layers of each type, and fills up the last group."""
    full, sliding = shape.layers - shape.sliding_layers - shape.stateful_layers, shape.sliding_layers
    if is_padded and full and sliding:
        group = min(full, sliding)
        full, sliding = (-(-each // group) * group for each in (full, sliding))
    elements = shape.latent or 2 * max(1, shape.kv_heads // tensor_parallel) * shape.head_dim
    return (full + sliding) * elements * element_bytes


def can_split(shape: Shape | None, engine: Engine, gpus: int) -> bool:
    if shape is None or gpus == 1 or engine.memory != "pool":
        return True
    shares_kv = shape.latent or shape.kv_heads % gpus == 0 or gpus % shape.kv_heads == 0
    padded_vocabulary = -(-shape.vocabulary // 64) * 64
    return bool(shares_kv) and shape.heads % gpus == 0 and padded_vocabulary % gpus == 0


def need_of(facts: ModelFacts, engine: Engine, gpus: int, *, element_bytes: float = 2, is_tight: bool = False) -> Need:
    """`gpus` is 0 on a CPU. `is_tight` means without CUDA graphs."""
    shape, parts = facts.shape, max(1, gpus)
    factor = _WEIGHT_FACTORS.get(facts.quantization) or _WEIGHT_FACTORS.get(facts.architecture, _USUAL_WEIGHT_FACTOR)
    weights = int(facts.weight_bytes * factor / parts)
    if shape is None:
        return Need(weights, GIB, 0)
    states = 4 * shape.state_elements * engine.concurrency // parts
    if engine.memory == "pool" and not gpus:
        per_token = kv_bytes_per_token(shape, element_bytes=element_bytes, is_padded=True)
        return Need(weights, _CPU_POOL_WORKING + states, per_token)
    if engine.memory == "context":
        per_token = kv_bytes_per_token(shape, element_bytes=element_bytes, is_padded=False) / parts
        # The logits of a batch of 512 tokens.
        return Need(weights, (3 * GIB // 4 if gpus else GIB // 2) + shape.vocabulary * 512 * 4 + states, per_token)
    # The logits of the largest batch dominate the activations.
    working = 0.85 + shape.vocabulary * 1.4e-5 + (1.9 if gpus > 1 else 0)
    graphs = 0 if is_tight else 0.45 + 0.02 * shape.layers + (0.65 if shape.has_experts else 0)
    per_token = kv_bytes_per_token(shape, tensor_parallel=gpus, element_bytes=element_bytes, is_padded=True)
    return Need(weights, int((working + graphs) * GIB) + states, per_token)


def tensor_split(engine: Engine, gpus: int, nodes: int) -> int:
    """Return among how many GPUs each layer is divided."""
    return gpus * nodes if engine.group_split == "tensors" else gpus


def need_in_group(need: Need, shape: Shape | None, engine: Engine, nodes: int) -> Need:
    """Return what a GPU holds on the node with the most layers. `need` is for all layers."""
    if nodes == 1 or engine.group_split == "tensors":
        return need
    part = 1 / nodes if shape is None else -(-shape.layers // nodes) / shape.layers
    return Need(int(need.weights * part), need.working, need.per_token * part)
