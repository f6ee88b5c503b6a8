"""Estimate the KV cache of one request on one GPU, as each engine allocates it. Pure.

A layer keeps the whole context, a window of recent tokens, or a state of fixed size. Engines differ in how much they
hold beyond that. The rules of vLLM and llama.cpp are tested against those programs (docs/reference/performance.md).
"""

from bisect import bisect_right
from typing import NamedTuple, assert_never

from msgspec.structs import replace

from gpulayer.core.serving.engines import CacheRules
from gpulayer.model.serving.model_shape import CacheLayers, Shape

TOKENS_MAX = 2**31
_STATE_ELEMENT_BYTES = 4
_VLLM_BLOCK_TOKENS = 64
# The current state, the one that is copied from, and a checkpoint for the prefix cache.
_VLLM_STATES = 3
# The defaults of --swa-full-tokens-ratio and --mamba-full-memory-ratio.
_SGLANG_WINDOW_RATIO, _SGLANG_STATE_RATIO = 0.8, 0.9
_LLAMA_PADDING_TOKENS = 256


class Window(NamedTuple):
    tokens: int
    per_token: float


class Cache(NamedTuple):
    """In bytes."""

    per_token: float = 0
    """Of the layers that keep the whole context."""
    windows: tuple[Window, ...] = ()
    fixed: float = 0
    """States, and the output of an encoder."""

    def of(self, tokens: int) -> int:
        """Return the cache of a request of this length."""
        return int(tokens * self.per_token) + self.bounded(tokens)

    def bounded(self, tokens: int) -> int:
        """Return the part of it that stops growing."""
        return int(self.fixed + sum(min(tokens, each.tokens) * each.per_token for each in self.windows))

    def tokens_in(self, available: float) -> int:
        """Return the length of the longest request that fits, or -1."""
        return bisect_right(range(TOKENS_MAX + 1), available, key=self.of) - 1

    def times(self, factor: float, *, bounded: float = 1) -> Cache:
        """`bounded` is a further factor for the windows and the states."""
        windows = tuple(Window(each.tokens, each.per_token * factor * bounded) for each in self.windows)
        return Cache(self.per_token * factor, windows, self.fixed * factor * bounded)


def layers_of(shape: Shape) -> tuple[CacheLayers, ...]:
    if shape.caches:
        return shape.caches
    # Without the layers' own shapes, a window may be the whole context.
    heads, elements = (1, shape.latent) if shape.latent else (shape.kv_heads, 2 * shape.head_dim)
    return (CacheLayers(count=max(1, shape.layers - shape.stateful_layers), heads=heads, elements=elements),)


def cache_of(
    shape: Shape, rules: CacheRules, *, tensor_parallel: int = 1, element_bytes: float = 2, pending_tokens: int = 0
) -> Cache:
    """`pending_tokens` are being computed at one time, and a window cannot drop the tokens that they attend to."""
    layers = layers_of(shape)

    def per_token(each: CacheLayers) -> float:
        heads = max(1, each.heads // tensor_parallel)
        return each.count * heads * each.elements * (each.element_bytes or element_bytes) / each.compression

    states = _STATE_ELEMENT_BYTES * shape.state_elements / tensor_parallel
    state_layers = shape.stateful_layers or (shape.layers if states else 0)
    # Compressed layers are packed into common blocks, and no engine keeps their raw tokens for the whole context.
    is_packed = any(each.compression > 1 for each in layers)
    state_bytes = states / max(1, state_layers)
    if rules == "vllm" and not is_packed:
        layers, state_layers = _in_equal_groups(layers, state_layers)
    full = sum(per_token(each) for each in layers if not each.window)
    windows = tuple(Window(each.window + pending_tokens, per_token(each)) for each in layers if each.window)
    sliding = sum(each.per_token for each in windows)
    encoder = shape.encoder_tokens * full
    match "vllm" if is_packed else rules:
        case "vllm":
            # A window begins and ends inside a block.
            ends = 2 * _VLLM_BLOCK_TOKENS * sliding
            widest = max(per_token(each) / each.count for each in layers)
            return Cache(full, windows, encoder + ends + _paged_states(state_bytes, state_layers, widest, full))
        case "llama.cpp":
            padded = (Window(_rounded_up(each.tokens, _LLAMA_PADDING_TOKENS), each.per_token) for each in windows)
            return Cache(full, tuple(padded), encoder + states)
        case "sglang":
            # It divides its memory among the kinds of layers in fixed proportions.
            attention = full + sliding * _SGLANG_WINDOW_RATIO if full else sliding
            return Cache(attention * (1 + _SGLANG_STATE_RATIO if states else 1), (), encoder)
        case "plain":
            return Cache(full + sliding, (), encoder + states)
        case unknown:
            assert_never(unknown)


def _in_equal_groups(layers: tuple[CacheLayers, ...], state_layers: int) -> tuple[tuple[CacheLayers, ...], int]:
    """vLLM makes groups of one size from each kind of layer, and fills up the last group (kv_cache_planning.py)."""
    is_uniform = len({each.window for each in layers}) == 1 and not state_layers
    if is_uniform:
        return layers, 0
    counts = [each.count for each in layers]
    if state_layers:
        counts.append(state_layers)
    group = max(counts) if max(counts) < 1.5 * min(counts) else min(counts)
    padded = tuple(replace(each, count=_rounded_up(each.count, group)) for each in layers)
    return padded, _rounded_up(state_layers, group)


def _paged_states(state_bytes: float, state_layers: int, layer_per_token: float, full_per_token: float) -> float:
    """vLLM lengthens the blocks of attention until one holds a layer's state, and stores states in such blocks."""
    block_tokens = _rounded_up(state_bytes / layer_per_token, _VLLM_BLOCK_TOKENS)
    states = _VLLM_STATES * state_layers * block_tokens * layer_per_token
    # Blocks are now so long that two more count: the request's last one, and one that vLLM keeps empty.
    return states + 2 * block_tokens * full_per_token


def _rounded_up(number: float, unit: int) -> int:
    return int(-(-number // unit)) * unit
