"""The dimensions of a model, from which its memory is estimated."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
_Positive: TypeAlias = Annotated[int, Meta(ge=1, le=2**31)]
_Bytes: TypeAlias = Annotated[int, Meta(ge=0, le=2**50)]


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
