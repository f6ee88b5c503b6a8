"""The dimensions of a model, from which its memory is estimated."""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
_Positive: TypeAlias = Annotated[int, Meta(ge=1, le=2**31)]
_Bytes: TypeAlias = Annotated[int, Meta(ge=0, le=2**50)]


class CacheLayers(Struct, frozen=True, kw_only=True):
    """Layers that cache the same for each token."""

    count: _Positive
    heads: _Positive
    """Tensor parallelism divides them among GPUs. A latent cache has one, of which every GPU holds a copy."""
    elements: _Positive
    """Of one head and token: its key and its value."""
    window: _Count = 0
    """The most recent tokens, to which these layers attend. 0 is the whole context."""
    compression: _Positive = 1
    """The tokens that share one entry."""
    element_bytes: _Count = 0
    """0 if it follows the type of the KV cache."""


class Shape(Struct, frozen=True, kw_only=True):
    """The dimensions of a transformer."""

    layers: _Positive
    heads: _Positive
    kv_heads: _Positive
    head_dim: _Positive
    vocabulary: _Positive
    context: _Positive
    sliding_layers: _Count = 0
    stateful_layers: _Count = 0
    """Those without attention, which keep a fixed state per sequence instead of a KV cache."""
    state_elements: _Bytes = 0
    """That state, over all layers."""
    latent: _Count = 0
    """With latent attention (MLA), the elements that a layer caches per token."""
    has_experts: bool = False
    caches: Annotated[tuple[CacheLayers, ...], Meta(max_length=64)] = ()
    """Each kind of layer that has a KV cache. Without any, the fields above stand in."""
    has_fp8_cache: bool = False
    """The checkpoint asks for a KV cache of one byte per element."""
    encoder_tokens: _Count = 0
    """The length of an encoder's output, which the decoder caches for each request."""
    pools_last_token: bool = False
    """An embedding is that of the last token, so the input can be read in several batches."""
    active_experts_part: Annotated[float, Meta(gt=0, le=1)] = 1.0
    """The part of its experts that one token uses. It is read only from GGUF."""
