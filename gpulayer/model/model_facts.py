"""What a model's files say about it, as far as serving it depends on that."""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

Format: TypeAlias = Literal["safetensors", "pytorch", "gguf"]
Task: TypeAlias = Literal["chat", "completion", "embedding", "rerank"]

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
_Positive: TypeAlias = Annotated[int, Meta(ge=1, le=2**31)]
_Bytes: TypeAlias = Annotated[int, Meta(ge=0, le=2**50)]
_Text: TypeAlias = Annotated[str, Meta(max_length=1024)]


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


class ModelFacts(Struct, frozen=True, kw_only=True):
    format: Format
    task: Task = "completion"
    architecture: _Text = ""
    shape: Shape | None = None
    """None for an architecture that is not understood."""
    quantization: _Text = ""
    weight_bytes: _Bytes
    patterns: Annotated[tuple[_Text, ...], Meta(max_length=1000)]
    """They select the files that an engine reads."""
    main_file: _Text = ""
    """The GGUF file, or the first of its parts."""
    has_code: bool = False
    adapter_of: _Text | None = None
    """For a LoRA adapter, its base model."""
    adapter_rank: _Count = 0
