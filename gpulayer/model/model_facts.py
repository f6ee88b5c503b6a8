"""What a model's files say about it, as far as serving it depends on that."""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from gpulayer.model.model_shape import Shape

Format: TypeAlias = Literal["safetensors", "pytorch", "gguf"]
Task: TypeAlias = Literal["chat", "completion", "embedding", "rerank", "transcription"]

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
_Bytes: TypeAlias = Annotated[int, Meta(ge=0, le=2**50)]
_Text: TypeAlias = Annotated[str, Meta(max_length=1024)]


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
    projector_file: _Text = ""
    """The GGUF file that encodes images for the model (mmproj). `weight_bytes` includes it."""
    has_vision: bool = False
    has_code: bool = False
    code_repositories: Annotated[tuple[_Text, ...], Meta(max_length=4)] = ()
    """The other repositories, as ORG/NAME, from which the model loads code."""
    adapter_of: _Text | None = None
    """For a LoRA adapter, its base model."""
    adapter_rank: _Count = 0
